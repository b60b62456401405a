"""A member's process: returning freed heap memory to the OS, keeping GC pauses short, and measuring stalls."""

from __future__ import annotations

import gc
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import psutil
import pytest

from raft_actors.common import process
from raft_actors.common.process import GIVE_BACK_BYTES, KEPT_S, FreedMemory, StallGauge, give_memory_back
from tests.support.peer.running import LONG_S, wait_for

NAME = "give memory back"


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == NAME]


class TestPeriodicHeapTrim:
    def test_the_heap_is_trimmed_periodically_until_stopped(self, monkeypatch: pytest.MonkeyPatch) -> None:
        trims: list[int] = []
        monkeypatch.setattr(psutil, "heap_trim", lambda: trims.append(1), raising=False)
        stop = give_memory_back(every_s=0.001)
        wait_for(lambda: len(trims) >= 3)
        (thread,) = threads()
        stop.set()
        thread.join(LONG_S)
        assert not threads()

    def test_no_thread_starts_if_heap_trim_is_unavailable(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.delattr(psutil, "heap_trim", raising=False)
        give_memory_back(every_s=0.001)
        assert not threads()


class TestTrimAfterTheStateShrank:
    MUCH = 2 * GIVE_BACK_BYTES

    def due(self, *held: int) -> list[int]:
        """Feeds `FreedMemory` a series of state sizes, and returns the positions at which a trim is due."""
        freed = FreedMemory()
        return [place for place, size in enumerate(held) if freed.is_due(size)]

    def test_a_trim_is_due_once_when_the_state_stops_shrinking(self) -> None:
        assert self.due(0, self.MUCH, self.MUCH // 2, 10, 0, 0, 0, 0) == [5]

    def test_a_trim_is_due_again_after_the_state_grew_and_shrank_again(self) -> None:
        assert self.due(self.MUCH, 0, 0, self.MUCH, self.MUCH, 0, 0) == [2, 6]

    def test_a_trim_waits_for_a_snapshot_that_still_holds_the_memory(self) -> None:
        freed = FreedMemory()
        looks = [(0, False), (self.MUCH, True), (0, True), (0, True), (0, False), (0, False)]
        assert [freed.is_due(held, is_kept=is_kept) for held, is_kept in looks] == [False] * 4 + [True, False]

    def test_no_trim_is_due_if_relatively_little_was_freed(self) -> None:
        assert self.due(GIVE_BACK_BYTES - 1, 0, 0) == []
        assert self.due(20 * self.MUCH, 18 * self.MUCH, 18 * self.MUCH) == []
        assert self.due(20 * self.MUCH, 15 * self.MUCH, 15 * self.MUCH) == [2]


def test_a_state_that_is_overwritten_does_not_stay_in_the_young_generation(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each new value frees an old one, so Python sees no reason to collect, and its next collection would be long."""
    monkeypatch.setattr(gc, "freeze", lambda: None)  # a real freeze would affect all of pytest's objects
    state = [[number] for number in range(10 * process.YOUNG_MAX)]
    for number in range(len(state)):
        state[number] = [number]
        if number % 1_000 == 0:
            process.freeze_old_objects()
    assert len(gc.get_objects(generation=0)) < 2 * process.YOUNG_MAX


def test_counting_the_young_objects_does_not_disturb_a_thread_that_builds_a_tuple(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The profiler's hook stands for another thread, which may run after any call."""
    monkeypatch.setattr(gc, "freeze", lambda: None)
    may_end, is_building = threading.Event(), threading.Event()

    def items() -> Iterator[int]:
        yield 1
        is_building.set()
        assert may_end.wait(LONG_S)

    def switch_threads(_: object, event: str, function: object) -> None:
        if event == "c_return" and function is gc.get_objects:
            may_end.set()
            wait([built], LONG_S)

    gc.disable()
    try:
        with ThreadPoolExecutor(1) as thread:
            built = thread.submit(tuple, items())
            assert is_building.wait(LONG_S)
            sys.setprofile(switch_threads)
            process.freeze_old_objects()
            sys.setprofile(None)
            may_end.set()
    finally:
        gc.enable()
    assert built.result() == (1,)


def test_the_longest_stall_is_reported_for_a_limited_time(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = 100.0
    monkeypatch.setattr(process, "time", SimpleNamespace(monotonic=lambda: now_s, process_time=lambda: now_s / 10))
    gauge = StallGauge()
    for late_s in (0.25, 0.5, 0.125):
        gauge.check(due_s=now_s - late_s)
    assert gauge.ms_max == 500
    now_s += KEPT_S + 1
    assert gauge.check(due_s=now_s - 0.125) == (125, 6100)
    assert gauge.ms_max == 125
