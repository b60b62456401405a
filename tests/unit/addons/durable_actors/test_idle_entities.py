"""An idle entity costs its host no CPU time and little memory, and is watched again as soon as it has work."""

from __future__ import annotations

import asyncio
import gc
import threading
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from statistics import median
from unittest.mock import Mock

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import watchdog
from raft_actors.addons.durable_actors.commit import live as live_module
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.entities.host import host
from raft_actors.kv.testing import ManualClock, memory_store
from tests.support.addons.advised import warnings
from tests.support.addons.durable import DurableRig, live, on_a_loop, settle
from tests.support.kv.waiters import LONG_S
from tests.support.storage.memory import tracing

GATE = threading.Event()
WORKING = threading.Event()


def wait_at_gate() -> None:
    WORKING.set()
    GATE.wait(LONG_S)


@kv.durable
class Worker:
    def __init__(self, _: str = "") -> None:
        self.count = 0

    def add(self) -> None:
        self.count += 1

    def work(self) -> None:
        wait_at_gate()


class Rounds:
    """Takes the place of the watchdog's thread and clock."""

    def __init__(self) -> None:
        self._now_s = 0.0

    def monotonic(self) -> float:
        return self._now_s

    def run(self, *times_s: float) -> None:
        for now_s in times_s:
            self._now_s = now_s
            watchdog._check_due()


@pytest.fixture
def rounds(rig: DurableRig, monkeypatch: pytest.MonkeyPatch) -> Iterator[Rounds]:
    rounds = Rounds()
    monkeypatch.setattr(live_module, "AUTOSAVE_S", 3600)  # its timer would make an object due again
    GATE.clear()
    WORKING.clear()
    # The lock keeps an earlier test's watchdog thread out, and the mock starts no new thread.
    with watchdog._CHANGED, monkeypatch.context() as patch:
        patch.setattr(watchdog, "start_daemon", Mock())
        patch.setattr(watchdog, "time", rounds)
        patch.setattr(watchdog, "_CHANGED", threading.Condition())
        patch.setattr(watchdog, "_WATCHES", {})
        patch.setattr(watchdog, "_DUE", set())
        yield rounds
    GATE.set()


def after_each_check(monkeypatch: pytest.MonkeyPatch, action: Callable[[LiveObject], object]) -> None:
    check = watchdog._Watch.check

    def check_and_act(watch: watchdog._Watch, checked: LiveObject, now_s: float) -> bool:
        has_work = check(watch, checked, now_s)
        action(checked)
        return has_work

    monkeypatch.setattr(watchdog._Watch, "check", check_and_act)


def test_the_watchdog_checks_an_object_once_after_its_call_and_no_idle_object(
    rounds: Rounds, monkeypatch: pytest.MonkeyPatch
) -> None:
    workers = [Worker() for _ in range(3)]
    rounds.run(0)
    checked: list[LiveObject] = []
    after_each_check(monkeypatch, checked.append)
    workers[-1].add()
    rounds.run(1, 2, 3)
    assert checked == [live(workers[-1])]


def test_a_call_that_begins_just_as_its_object_is_found_idle_is_watched(
    rounds: Rounds, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker = Worker()

    def begin_call(checked: LiveObject) -> None:
        pool.submit(worker.work)
        assert WORKING.wait(LONG_S)

    with ThreadPoolExecutor() as pool:
        with monkeypatch.context() as patch:
            after_each_check(patch, begin_call)
            rounds.run(0)
        rounds.run(1, 11)
        GATE.set()
    assert warnings() == {("work", "without a commit")}


@pytest.mark.parametrize("way", ["task", "pool"])
@on_a_loop
async def test_background_work_that_begins_in_an_idle_object_is_watched_and_timed_from_its_start(
    way: str, rounds: Rounds
) -> None:
    loop = asyncio.get_running_loop()
    triggers = [loop.create_future() for _ in range(3)]
    started: list[asyncio.Future[None]] = []

    class Poller(Worker):
        async def start(self) -> None:
            def begin_work(_: object) -> None:
                if way == "task":
                    started.append(asyncio.create_task(self.poll()))
                else:
                    started.append(loop.run_in_executor(None, self.work))

            for trigger in triggers:
                trigger.add_done_callback(begin_work)

        async def poll(self) -> None:
            await asyncio.to_thread(wait_at_gate)

    async def work_during(*times_s: float) -> None:
        GATE.clear()
        WORKING.clear()
        triggers.pop().set_result(None)
        assert await asyncio.to_thread(WORKING.wait, LONG_S)
        rounds.run(*times_s)
        GATE.set()
        await started.pop()
        await settle()

    poller = Poller()
    await poller.start()
    rounds.run(0)
    await work_during(1, 9)
    rounds.run(10)
    await work_during(20, 29)
    assert not warnings()
    rounds.run(30)
    await work_during(40, 50)
    assert warnings() == {("start", "nothing would restart")}


def test_the_watchdog_forgets_idle_objects_that_are_discarded_or_freed(rounds: Rounds) -> None:
    discarded = Worker()
    freed = Mock(is_discarded=False, running=set(), starters=list)
    watchdog.watch(freed)
    assert watchdog._check_due()
    live(discarded).discard()
    del freed
    gc.collect()
    assert not watchdog._check_due()


@pytest.mark.slow
def test_an_entity_that_was_called_once_keeps_little_memory() -> None:
    """The bytes include the entity's keys in the store. The median ignores the few calls that let a shared table grow,
    or during which garbage is collected."""
    totals_bytes = []
    with tracing(), memory_store():
        workers = kv.entities(Worker, "workers", hosts=1)
        for number in range(100):
            workers[str(number)].add.remote().result(LONG_S)
            total_bytes, _ = tracemalloc.get_traced_memory()
            totals_bytes.append(total_bytes)
    entity_bytes = median(after - before for before, after in pairwise(totals_bytes))
    assert entity_bytes < 46_500


@pytest.mark.slow
@pytest.mark.parametrize(("call_count", "trim_count"), [(64, 0), (300, 1)])
def test_a_host_returns_memory_once_after_a_large_burst_of_calls(
    call_count: int, trim_count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The calls come one by one, because Ray too shows a host only a few calls of a burst at a time."""
    trim_memory = Mock()
    counts_after_ticks: list[int] = []
    tick = host.Host._tick

    def tick_and_count(self: host.Host) -> None:
        tick(self)
        counts_after_ticks.append(trim_memory.call_count)

    monkeypatch.setattr(host.Host, "_tick", tick_and_count)
    monkeypatch.setattr(host, "trim_memory", trim_memory)
    monkeypatch.setattr(host, "TICK_S", 3600)  # so the host ticks only when the clock advances
    clock = ManualClock()
    with memory_store(clock=clock):
        workers = kv.entities(Worker, "workers", hosts=1)
        for _ in range(call_count):
            workers["ann"].add.remote().result(LONG_S)
        counts_after_ticks.clear()
        for _ in range(4):
            clock.advance(1)
    assert counts_after_ticks[0] == 0  # calls have ended just before this tick
    assert set(counts_after_ticks[1:]) == {trim_count}


def test_a_host_returns_the_memory_of_one_sleeping_entity_although_calls_continue(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(host, "trim_memory", trim_memory := Mock())
    monkeypatch.setattr(host, "TICK_S", 3600)  # so the host ticks only when the clock advances
    clock = ManualClock()
    with memory_store(clock=clock):
        workers = kv.entities(Worker, "workers", hosts=1, idle_s=10)
        workers["sleeper"].add.remote().result(LONG_S)
        trim_counts = []
        for _ in range(30):
            workers["busy"].add.remote().result(LONG_S)
            clock.advance(1)
            trim_counts.append(trim_memory.call_count)
    assert (trim_counts[8], trim_counts[12], trim_counts[-1]) == (0, 1, 1)
