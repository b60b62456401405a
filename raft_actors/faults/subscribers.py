"""The fault injector's list of the processes that poll it for rules, which tells it whom a rule change waits for."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

from raft_actors.faults.model.rules import Node
from raft_actors.faults.model.transit import Report

TICK_S: Final = 0.1
AWAKE_TICKS: Final = 30
"""Ticks without a poll after which the injector stops waiting for a process."""
KNOWN_TICKS: Final = 600
"""Ticks without a poll after which the injector forgets a process and the orders about its held messages."""
NODES_MAX: Final = 4096
"""The most nodes whose subscribers are numbered separately. Those of further nodes share one counter."""


@dataclass(slots=True)
class Subscriber:
    """A process that asks for orders."""

    report: Report
    seen_tick: int
    """The tick at which the process last showed that it is alive."""
    stream: int
    """Part of this subscriber's random seed. Without it, all clients with one label would lose the same calls, and so
    would a member after each restart."""
    ended: dict[int, bool] = field(default_factory=dict)
    """By number: held messages to deliver (True) or drop (False). Each stays until the process stops reporting it."""


class Subscribers:
    """The processes that poll for orders: their last reports, and the held messages that each must deliver or drop.

        the process                           a rule change waits for it    its held messages are listed
        has polled within 3 s (is *awake*)    yes                           yes
        is paused by the injector             no                            yes
        has been silent for 3 s               no                            no; after 60 s it is forgotten

    Time is counted in the injector's own ticks, so a stall of its event loop makes no subscriber look silent.
    """

    def __init__(self, is_paused: Callable[[Node, int], bool]) -> None:
        """`is_paused(node, pid)` tells whether the injector has paused that process. The injector does not wait for a
        paused process, but counts it as awake as soon as it resumes."""
        self._is_process_paused = is_paused
        self._by_process: dict[str, Subscriber] = {}
        self._tick = 0
        self._streams: Counter[Node | None] = Counter()

    def tick(self) -> None:
        """Advances time by `TICK_S` and forgets the subscribers that have been silent too long."""
        self._tick += 1
        for process, subscriber in list(self._by_process.items()):
            if self._is_paused(subscriber):
                subscriber.seen_tick = self._tick  # silent only because the injector paused it
            elif self._tick - subscriber.seen_tick >= KNOWN_TICKS:
                del self._by_process[process]

    def record(self, report: Report) -> Subscriber:
        """Records a report. A new process replaces those of the same node that have stopped polling."""
        subscriber = self._by_process.get(report.process)
        if subscriber is None:
            for process, other in list(self._by_process.items()):
                if other.report.node == report.node and not self._is_polling(other):
                    del self._by_process[process]
            subscriber = self._by_process[report.process] = Subscriber(
                report, self._tick, self._next_stream(report.node)
            )
        subscriber.report = report
        subscriber.seen_tick = self._tick
        waiting = {held.number for held in report.held}
        subscriber.ended = {number: arrive for number, arrive in subscriber.ended.items() if number in waiting}
        return subscriber

    def _next_stream(self, node: Node) -> int:
        """Counts by node, so that a seed gives a member the same draws in whichever order the others subscribe."""
        counted = node if node in self._streams or len(self._streams) < NODES_MAX else None
        self._streams[counted] += 1
        return self._streams[counted]

    def answered(self, subscriber: Subscriber) -> None:
        """Marks the subscriber as seen: it could not poll again while its last poll was waiting here."""
        subscriber.seen_tick = self._tick

    def forget(self, process: str) -> None:
        self._by_process.pop(process, None)

    def forget_pid(self, node_id: str, pid: int) -> None:
        """Forgets all subscribers in a killed process, so that no caller waits for them."""
        for process, subscriber in list(self._by_process.items()):
            if (subscriber.report.node_id, subscriber.report.pid) == (node_id, pid):
                del self._by_process[process]

    def forget_member(self, member: int) -> None:
        self._by_process = {process: each for process, each in self._by_process.items() if each.report.node != member}

    def of(self, process: str) -> Subscriber | None:
        """Returns this process's subscriber, or None."""
        return self._by_process.get(process)

    def awake(self) -> list[Subscriber]:
        """Returns the subscribers that a rule change waits for."""
        return [subscriber for subscriber in self.alive() if not self._is_paused(subscriber)]

    def alive(self) -> list[Subscriber]:
        """Returns the awake subscribers and the paused ones, which still hold their messages."""
        return [subscriber for subscriber in self._by_process.values() if self._is_polling(subscriber)]

    def _is_polling(self, subscriber: Subscriber) -> bool:
        return self._tick - subscriber.seen_tick < AWAKE_TICKS

    def _is_paused(self, subscriber: Subscriber) -> bool:
        return self._is_process_paused(subscriber.report.node, subscriber.report.pid)
