"""The simulated network: delays, drops, duplicates or holds each message, as the fault plan decides.

As in Ray, a call ends at most once for its caller: with the first reply, or with a failure. A request may arrive more
than once, and each duplicate is handled.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeAlias

from raft_actors.core.types import MemberId
from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import LOST_CALL_TIMEOUT_MS, Message, Part, member_of_node
from raft_actors.faults.model.transit import HeldCall
from raft_actors.simulation.durations import RangeMs, Throughput, draw_us
from raft_actors.simulation.member.surroundings import BaseMember, PeerCall, SimulatedCall, TimedSurroundings
from raft_actors.simulation.observer import ObservedCall
from raft_actors.simulation.timeline import SimulatedProcess

Arrive: TypeAlias = Callable[[Any], object]
Lost: TypeAlias = Callable[[int], object]
"""Learns that a message never arrives, and after how many microseconds the caller finds out."""


class _Held(NamedTuple):
    seen: HeldCall
    deliver: Callable[[], None]
    lost: Lost


class SimulatedNetwork:
    """Carries the messages of peers and of clients. Implements `PeerNetwork`."""

    def __init__(self, world: TimedSurroundings, plan: Plan) -> None:
        self._world = world
        self._plan = plan
        self._timeline = world.timeline
        self._rng = world.rng
        self._link_ms = world.durations.link_ms
        self._mb_per_s = world.durations.link_mb_per_s
        self._links = defaultdict[object, Throughput](partial(Throughput, world.timeline, self._mb_per_s))
        self._held: dict[int, _Held] = {}
        self._held_numbers = itertools.count(1)

    # -- calls between peers ------------------------------------------------------------------------------------------

    def request(self, call: PeerCall, content: Any) -> None:
        dst = call.callee.member_id
        call.observed = ObservedCall(self._world.observer.call_began(call.src, dst, call.method, content, 0))
        message = Message(call.src, dst, call.method, Part.REQUEST)
        arrive, lost = partial(self._request_arrives, call), partial(self.lose, call)
        call.observed.copies = self.send(message, content, self._link_ms, None, arrive, lost)

    def _request_arrives(self, call: PeerCall, content: Any) -> None:
        call.observed.record.arrived(1000 * self._timeline.now_us)
        call.callee.arrives(call, content)

    def reply(self, call: PeerCall, content: Any) -> None:
        sent_ns = 1000 * self._timeline.now_us
        call.observed.record.replied(sent_ns, content)
        message = Message(call.callee.member_id, call.src, call.method, Part.REPLY)
        arrive = partial(self._reply_arrives, call, sent_ns)
        self.send(message, content, self._link_ms, call.caller, arrive, partial(self.lose, call))

    def _reply_arrives(self, call: PeerCall, sent_ns: int, content: Any) -> None:
        if call.observed.copies > 1:  # each copy gets a reply, and the run keeps the one that ends the call
            call.observed.record.replied(sent_ns, content)
        call.end("ok", content)

    def fail(self, call: PeerCall, *, is_callee_dead: bool = False) -> None:
        range_ms = self._world.durations.dead_call_ms if is_callee_dead else self._link_ms
        self._timeline.after(draw_us(self._rng, range_ms), call.caller, call.end, "unavailable", None)

    def notify(self, src: MemberId | str, callee: BaseMember, method: str, content: Any) -> None:
        """No caller waits for a one-way message, so its call ends when the message arrives or is dropped."""
        observed = ObservedCall(self._world.observer.call_began(src, callee.member_id, method, content, 0))

        def arrive(content: Any) -> None:
            observed.record.arrived(1000 * self._timeline.now_us)
            observed.ended("ok" if callee.notified(method, content) else "unavailable")

        message = Message(src, callee.member_id, method, Part.REQUEST)
        self.send(message, content, self._link_ms, None, arrive, lambda _: observed.ended("dropped"), is_awaited=False)

    # -- any message --------------------------------------------------------------------------------------------------

    def lose(self, call: SimulatedCall, delay_us: int) -> None:
        """The request or a reply never arrives, which the caller finds out after `delay_us`."""
        call.observed.lost(self._timeline.now_us, delay_us)
        self._timeline.after(delay_us, call.caller, call.end, "dropped", None)

    def send(
        self,
        message: Message,
        content: object,
        latency_ms: RangeMs,
        receiver: SimulatedProcess | None,
        arrive: Arrive,
        lost: Lost,
        *,
        is_awaited: bool = True,
    ) -> int:
        """Sends a request or a reply. `arrive(content)` becomes an event of `receiver`, once for each copy.

        Returns the number of copies."""
        size = len(content) if type(content) is bytes else 0
        effect = self._plan.outcome(message, self._rng, size)

        def deliver() -> None:
            for delay_ms in effect.delays_ms:
                delay_us = 1000 * delay_ms + draw_us(self._rng, latency_ms)
                if self._mb_per_s is not None:
                    delay_us += self._links[member_of_node(message.src), member_of_node(message.dst)].queue_us(size)
                self._timeline.after(delay_us, receiver, arrive, content)

        if effect.held_until_healed:
            seen = HeldCall(next(self._held_numbers), message, self._timeline.now_us // 1000)
            self._held[seen.number] = _Held(seen, deliver, lost)
        elif effect.delays_ms:
            deliver()
        elif not is_awaited:
            lost(0)
        elif effect.fails_after_ms is None:
            lost(draw_us(self._rng, LOST_CALL_TIMEOUT_MS))
        else:
            lost(1000 * effect.fails_after_ms + draw_us(self._rng, latency_ms))
        return len(effect.delays_ms)

    # -- held messages ------------------------------------------------------------------------------------------------

    def held(self) -> list[HeldCall]:
        """Returns the messages that wait, in the order in which they were sent."""
        return [held.seen for held in self._held.values()]

    def end_held(self, number: int, arrive: bool) -> bool:
        """Delivers a held message, or drops it and fails its call at once. Returns False if it is not held."""
        held = self._held.pop(number, None)
        if held is None:
            return False
        if arrive:
            held.deliver()
        else:
            held.lost(0)
        return True

    def plan_changed(self) -> None:
        """Delivers the held messages that the current rules no longer hold."""
        for seen in self.held():
            if not self._plan.holds(seen.message):
                self.end_held(seen.number, arrive=True)
