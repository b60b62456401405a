"""`ActiveFaults` tracks faults that have a duration, such as a paused process.

Each fault must be undone exactly once, either by `end()` or by its own timer. The fake faults here only put their name
in the queue `undone` when they are undone.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from queue import Queue

import pytest

from raft_actors.faults.node_agent import ActiveFaults

pytestmark = pytest.mark.quick

DEADLINE_S = 20.0


def fake_fault(undone: Queue[str], name: str) -> Callable[[], Callable[[], None]]:
    """Returns a fault that changes nothing, and puts `name` in the queue when it is undone."""
    return lambda: lambda: undone.put(name)


def test_ending_a_fault_twice_undoes_it_once() -> None:
    active, undone = ActiveFaults(), Queue[str]()
    active.begin("stop 1", fake_fault(undone, "stop 1"), 60.0)
    assert active.lasts("stop 1")
    assert active.end("stop 1") == 0
    assert not active.lasts("stop 1")
    assert active.end("stop 1") is None
    assert undone.qsize() == 1


def test_an_expired_fault_is_undone_and_end_reports_how_long_ago() -> None:
    active, undone = ActiveFaults(), Queue[str]()
    began_ns = time.monotonic_ns()
    active.begin("stop 1", fake_fault(undone, "stop 1"), 0.02)
    assert undone.get(timeout=DEADLINE_S) == "stop 1"
    active.begin("a clock", fake_fault(undone, "later"), 0.05)
    undone_ns = time.monotonic_ns()  # `begin` waited for the lock, so the first fault's end time is recorded
    assert undone.get(timeout=DEADLINE_S) == "later"
    asked_ns = time.monotonic_ns()
    ago_ns = active.end("stop 1")
    assert ago_ns is not None
    assert ago_ns >= asked_ns - undone_ns, "the time of the expiry, and not of the call"
    assert ago_ns <= time.monotonic_ns() - began_ns - 0.02e9
    assert active.end("stop 1") is None


def test_a_second_fault_on_the_same_target_first_undoes_the_earlier_fault() -> None:
    """Otherwise the second fault would save the first fault's limit as the value to restore."""
    active, limit = ActiveFaults(), [7]

    def reject() -> Callable[[], None]:
        before = limit[0]
        limit[0] = 0

        def undo() -> None:
            limit[0] = before

        return undo

    for _ in range(2):
        active.begin("disk 1", reject, 60.0)
        assert limit == [0]
    active.end_all()
    assert limit == [7]


def test_a_new_fault_replaces_only_its_namesake_and_end_all_undoes_the_rest() -> None:
    active, undone = ActiveFaults(), Queue[str]()
    active.begin("slow 1", fake_fault(undone, "first"), 60.0)
    active.begin("slow 1", fake_fault(undone, "second"), 60.0)
    active.begin("slow 2", fake_fault(undone, "of another"), None)
    assert undone.get_nowait() == "first"
    active.end_all()
    assert {undone.get_nowait(), undone.get_nowait()} == {"second", "of another"}
    assert undone.empty()


def test_the_timer_of_an_ended_fault_does_not_end_the_next_fault() -> None:
    """A pause of a minute, ended after a second, must not end another pause a minute after the first one began."""
    active, undone = ActiveFaults(), Queue[str]()
    active.begin("stop 1", fake_fault(undone, "first"), 0.05)
    active.end("stop 1")
    active.begin("stop 1", fake_fault(undone, "second"), 60.0)
    assert undone.get_nowait() == "first"
    active.begin("a clock", fake_fault(undone, "later than the first one's time"), 0.1)
    assert undone.get(timeout=DEADLINE_S) == "later than the first one's time"
    assert active.end("stop 1") == 0


def test_a_race_between_end_and_the_timer_undoes_the_fault_once() -> None:
    for _ in range(50):
        active, undone = ActiveFaults(), Queue[str]()
        active.begin("stop 1", fake_fault(undone, "undone"), 0.001)
        active.end("stop 1")
        assert undone.get(timeout=DEADLINE_S) == "undone"
        assert undone.empty()
