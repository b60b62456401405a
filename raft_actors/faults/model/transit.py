"""Network fault injection: the queue of one process's messages that the fault rules have delayed or held.

wire.py passes in each request and reply (a call's two *legs*) with the time, and runs the deliveries that are
due. The process polls the fault injector actor with a `Report`, and gets its rules back as `Orders`.

A held message waits in the caller's process until the plan no longer holds it or a test releases it. A test can thus
hold back one reply, watch what the group does without it, and then deliver it.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from random import Random
from typing import Final, TypeAlias

from raft_actors.faults.model.plan import Plan, RuleCounts
from raft_actors.faults.model.rules import LOST_CALL_TIMEOUT_MS, Message, Node, Rule
from raft_actors.network.pending import Dropped, ignore_drop

Action: TypeAlias = Callable[[], None]

UNDER_WAY_MAX: Final = 10_000
"""Maximum number of delayed or held messages, far above the callers' own limits. Further messages fail at once."""


@dataclass(frozen=True, slots=True)
class HeldCall:
    """One leg of a call that is held until the heal, or until a test delivers or drops it."""

    number: int
    """Identifies the message within its process."""
    message: Message
    since_ms: int
    process: str = ""
    """The process that holds the message, named as in `Report`. The injector fills this in."""


@dataclass(slots=True)
class _Held:
    """A message that waits for a heal, with its callbacks."""

    seen: HeldCall
    delays_ms: tuple[int, ...]
    arrive: Action
    lost: Action


class Transit:
    """The messages that left one process. Not thread-safe."""

    def __init__(self, rng: Random) -> None:
        self.plan = Plan()
        self._rng = rng
        self._numbers = itertools.count(1)
        self._late: list[tuple[int, int, Action]] = []
        """A heap of (due time, sequence number to keep ties in order, callback)."""
        self._held: dict[int, _Held] = {}
        self._undecided: list[tuple[Message, int, Action, Action, Dropped]] | None = None
        """The messages that departed before the rules were known, as (message, size, arrive, lost, dropped). None
        once the rules are known."""

    def wait_for_rules(self) -> None:
        """Queues all messages from now on, until the next `set_rules` supplies the rules."""
        self._undecided = []

    def is_clear(self, message: Message) -> bool:
        """Returns whether the rules are known, and none matches the message. Any thread may call this at any time."""
        if self._undecided is not None:  # read first, because `set_rules` writes it last
            return False
        return not any(rule.matches(message) for rule in self.plan.rules)

    def depart(
        self,
        message: Message,
        size_bytes: int,
        now_ms: int,
        arrive: Action,
        lost: Action,
        dropped: Dropped = ignore_drop,
    ) -> bool:
        """Sends one leg of a call. Returns True if the caller must deliver it right away. Otherwise `due` later returns
        `arrive` once for each delivery, or `lost`. If a rule drops the message, `dropped` is called at once."""
        if self._undecided is not None:
            if len(self._undecided) >= UNDER_WAY_MAX:
                self._later(now_ms, lost)
            else:
                self._undecided.append((message, size_bytes, arrive, lost, dropped))
            return False
        outcome = self.plan.outcome(message, self._rng, size_bytes)
        if not outcome.held_until_healed and outcome.delays_ms == (0,):  # one delivery, without delay
            return True
        if len(self._late) + len(self._held) >= UNDER_WAY_MAX:
            self._later(now_ms, lost)
        elif outcome.held_until_healed:
            seen = HeldCall(next(self._numbers), message, now_ms)
            self._held[seen.number] = _Held(seen, outcome.delays_ms, arrive, lost)
        elif outcome.delays_ms:
            for delay_ms in outcome.delays_ms:
                self._later(now_ms + delay_ms, arrive)
        else:  # no delivery: the message is lost, and its caller is told so later
            if (told_ms := outcome.fails_after_ms) is None:
                told_ms = self._rng.randint(*LOST_CALL_TIMEOUT_MS)
            self._later(now_ms + told_ms, lost)
            dropped(told_ms)
        return False

    def set_rules(self, rules: Iterable[Rule], now_ms: int) -> None:
        """Replaces all rules with these, and releases the messages that they do not hold."""
        self.plan.set_rules(rules)
        undecided, self._undecided = self._undecided or (), None
        for message, size_bytes, arrive, lost, dropped in undecided:
            if self.depart(message, size_bytes, now_ms, arrive, lost, dropped):
                self._later(now_ms, arrive)
        for number, held in list(self._held.items()):
            if not self.plan.holds(held.seen.message):
                self.end_held(number, True, now_ms)

    def end_held(self, number: int, arrive: bool, now_ms: int) -> bool:
        """Delivers a held message, or drops it and notifies its caller. Returns False if it is not held here."""
        held = self._held.pop(number, None)
        if held is not None:
            for delay_ms in held.delays_ms if arrive else (0,):
                self._later(now_ms + delay_ms, held.arrive if arrive else held.lost)
        return held is not None

    def held(self) -> tuple[HeldCall, ...]:
        """Messages that wait, in the order in which they were sent."""
        return tuple(held.seen for held in self._held.values())

    def due(self, now_ms: int) -> list[Action]:
        """Removes and returns the actions that are due by now, in order."""
        found = []
        while self._late and self._late[0][0] <= now_ms:
            found.append(heapq.heappop(self._late)[2])
        return found

    @property
    def next_ms(self) -> int | None:
        """When the next action is due; None if none is scheduled."""
        return self._late[0][0] if self._late else None

    def _later(self, at_ms: int, do: Action) -> None:
        heapq.heappush(self._late, (at_ms, next(self._numbers), do))


@dataclass(frozen=True, slots=True, kw_only=True)
class Report:
    """What a process reports to the fault injector with each poll."""

    node: Node
    process: str
    """A random id of the process. Counts and the numbers of held messages restart with each new id."""
    pid: int
    node_id: str
    """Ray's id of the node where the process runs."""
    version: int
    """Version of the orders in force; 0 before the first orders."""
    counts: tuple[Mapping[str, int | str], ...] = ()
    """The rows of `Plan.counts`."""
    rule_counts: RuleCounts = field(default_factory=dict)
    """The result of `Plan.rule_counts`."""
    held: tuple[HeldCall, ...] = ()
    number: int = 0
    """Rises with each report of the process. Ray may run the injector's calls out of order."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Orders:
    """The injector's answer to a poll: the current rules, and which held messages to deliver or drop."""

    version: int
    seed: str = ""
    """Seed of this node's random generator."""
    rules: tuple[Rule, ...] = ()
    ended: Mapping[int, bool] = field(default_factory=dict)
    """This process's held messages to deliver (True) or drop (False), by number."""
