"""Helpers for the tests of `FaultyWire`: `Call`, common fault rules, and `settle`.

The test plays the callee: it completes each call's future when it chooses, as Ray's thread would. Delayed messages are
delivered by the wire's own thread, and `settle` waits for them.
"""

from __future__ import annotations

from concurrent.futures import Future
from queue import Queue

from raft_actors.faults.model.rules import Cut, Delay, Drop, Duplicate, Node, Rule
from raft_actors.faults.model.wire import FaultyWire
from raft_actors.network.actors import Wire

DEADLINE_S = 20.0
"""A test that waits longer has failed."""

HERE = 0
THERE = 1
MARKER: Node = "marker"
MARKER_MS = 20
"""Longer than any delay that the rules here add to an earlier message."""

HOLD_REQUESTS = Cut(src=HERE, dst=THERE, held=True)
HOLD_REPLIES = Cut(src=THERE, dst=HERE, held=True)
LATE_REQUESTS = Delay(dst=THERE, ms=(1, 1))
LATE_REPLIES = Delay(src=THERE, ms=(1, 1))
LOST_REQUESTS = Drop(dst=THERE, probability=1.0, told_ms=(0, 0))
LOST_REPLIES = Drop(src=THERE, probability=1.0, told_ms=(0, 0))
TWICE = Duplicate(dst=THERE, probability=1.0, late_ms=(0, 0))


class Call:
    """One call.

    `begun` gets a future for each request that the callee receives, and `told` gets the caller's outcome.
    """

    def __init__(self, *answers: object) -> None:
        """`answers` has one answer for each request received; an exception is raised. If empty, the test answers."""
        self.begun: Queue[Future[object]] = Queue()
        self.told: Queue[Future[object]] = Queue()
        self._answers = list(answers)

    def begin(self) -> Future[object]:
        future: Future[object] = Future()
        self.begun.put(future)
        if self._answers:
            answer = self._answers.pop(0)
            if isinstance(answer, Exception):
                raise answer
            future.set_result(answer)
        return future

    def send(self, wire: Wire, dst: Node = THERE, size_bytes: int = 0) -> Call:
        wire.send(dst, "append_entries", size_bytes, self.begin, self.told.put)
        return self

    def next_begun(self) -> Future[object]:
        return self.begun.get(timeout=DEADLINE_S)

    def next_told(self) -> Future[object]:
        return self.told.get(timeout=DEADLINE_S)

    @property
    def is_silent(self) -> bool:
        """Whether no request or outcome has arrived beyond those that the test has taken."""
        return self.begun.empty() and self.told.empty()


def settle(wire: FaultyWire, *rules: Rule) -> None:
    """Sets the rules, and waits until all requests and replies in flight have arrived, except the held ones."""
    wire.set_rules([*rules, Delay(src=MARKER, ms=(MARKER_MS, MARKER_MS)), Delay(dst=MARKER, ms=(MARKER_MS, MARKER_MS))])
    Call(b"").send(wire, MARKER).next_told()
