"""The simulated network: delays, drops, duplicates or holds each message, as the fault plan decides.

As in Ray, a call ends at most once for its caller: with the first reply, or with a failure. A request may arrive more
than once, and each duplicate is handled.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raft_actors.core.types import MemberId
from raft_actors.faults.model.plan import Plan
from raft_actors.faults.model.rules import UNTOLD_MS, Message, Part
from tests.simulation.group.world import Call
from tests.simulation.sim.options import Options
from tests.simulation.sim.timeline import Process, Timeline

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember

_UNTOLD_US: Final = (UNTOLD_MS[0] * 1000, UNTOLD_MS[1] * 1000)

Arrive: TypeAlias = Callable[[object], object]


class Network:
    """Carries messages as a plan says."""

    def __init__(self, timeline: Timeline, rng: random.Random, plan: Plan, options: Options) -> None:
        self.plan = plan
        self._timeline = timeline
        self._rng = rng
        self._least_us, most_us = options.network_us
        self._span_us = most_us - self._least_us
        self._dead_call_ms = options.dead_call_ms
        self._held: list[tuple[Message, tuple[int, ...], Process | None, Arrive, object]] = []

    def request(self, call: Call, content: Any) -> None:
        call.caller.open_calls[call] = self._timeline.now_us
        message = Message(call.caller.member.member_id, call.callee.member_id, call.method, Part.REQUEST)
        self.send(message, None, partial(call.callee.arrives, call), content, partial(self._fail_after, call))

    def reply(self, call: Call, content: Any) -> None:
        message = Message(call.callee.member_id, call.caller.member.member_id, call.method, Part.REPLY)
        self.send(message, call.caller, partial(_end, call), content, partial(self._fail_after, call))

    def fail(self, call: Call, *, is_callee_dead: bool = False) -> None:
        self._fail_after(call, self.dead_call_us() if is_callee_dead else self.latency_us())

    def _fail_after(self, call: Call, delay_us: int) -> None:
        self._timeline.after(delay_us, call.caller, _end, call, None)

    def notify(self, src: MemberId | str, callee: FaultyMember, method: str, content: Any) -> None:
        message = Message(src, callee.member_id, method, Part.REQUEST)
        self.send(message, None, partial(callee.notified, method), content, None)

    def send(
        self,
        message: Message,
        process: Process | None,
        arrive: Arrive,
        content: object,
        lost: Callable[[int], object] | None,
    ) -> None:
        """Sends a request or a reply: `arrive(content)` happens to `process` (None: whoever is there) once for each
        copy.

        `lost(delay_us)`: it never arrives, and the caller learns that so much later.
        """
        timeline = self._timeline
        size_bytes = len(content) if type(content) is bytes else 0
        outcome = self.plan.outcome(message, self._rng, size_bytes)
        delays_ms = outcome.delays_ms
        if outcome.held_until_healed:
            self._held.append((message, delays_ms, process, arrive, content))
        elif delays_ms:
            for delay_ms in delays_ms:
                timeline.after(delay_ms * 1000 + self.latency_us(), process, arrive, content)
        elif lost is not None:
            told_ms = outcome.fails_after_ms
            lost(self._rng.randint(*_UNTOLD_US) if told_ms is None else told_ms * 1000 + self.latency_us())

    def latency_us(self) -> int:
        """How long a message takes where nothing is wrong."""
        return self._least_us + int(self._rng.random() * self._span_us)

    def dead_call_us(self) -> int:
        """How long it takes until a call to a dead process fails."""
        return self._rng.randint(*self._dead_call_ms) * 1000

    def let_go(self) -> None:
        """Releases the held messages that the current rules no longer hold."""
        held, self._held = self._held, []
        for item in held:
            message, delays_ms, process, arrive, content = item
            if self.plan.holds(message):
                self._held.append(item)
            else:
                for delay_ms in delays_ms:
                    self._timeline.after(delay_ms * 1000 + self.latency_us(), process, arrive, content)


def _end(call: Call, content: Any) -> None:
    if call.caller.open_calls.pop(call, None) is not None:
        call.ended(content)
