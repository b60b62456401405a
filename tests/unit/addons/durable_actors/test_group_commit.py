"""Calls of a durable actor that end during a commit share the next one, and still take effect once each.

The tests run without Ray, and a second object of a class plays a restart. `call(id, method)` and `begin(id, method)`
make a call under a Ray task id. A fault in `rig.writes` strikes the next commit (tests/support/addons/durable.py).
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raft_actors import kv
from tests.support.addons.durable import DurableRig, Gate, begin, call, down, live, on_a_loop, passes, queued, settle
from tests.support.kv.waiters import LONG_S, until

EVENTS: list[str] = []


@pytest.fixture(autouse=True)
def _forget_events(rig: DurableRig) -> Iterator[None]:
    yield
    EVENTS.clear()


class Counting:
    def __init__(self) -> None:
        self.waits, self.count = 0, 0

    def __getstate__(self) -> dict[str, Any]:
        return self._state()

    @kv.exclusive  # so it fails if a dirty check is not known to hold the mutex
    def _state(self) -> dict[str, Any]:
        EVENTS.append("dirty check")
        return vars(self)

    def _add(self, fault: str = "") -> int:
        EVENTS.append("body")
        self.count += 1
        if fault == "unsaveable":
            self.generator = (each for each in ())
        elif fault == "subtract":
            self.count -= 2
        elif fault:
            kv.enqueue(self, fault, self.count)
        return self.count


@kv.durable
class Counter(Counting):
    async def add(self, fault: str = "", _: object = None) -> int:
        return self._add(fault)

    async def get(self) -> int:
        return self.count

    async def wait_for(self, count: int) -> int:
        if self.count < count:
            await asyncio.Event().wait()
        self.waits += 1
        return self.count

    async def add_and_wait(self) -> None:
        await self.wait_for(self._add() + 100)


async def busy(rig: DurableRig, fault: Any = passes) -> tuple[Counter, Gate, asyncio.Task[int]]:
    """Returns a counter at 2 whose methods have each run before, the gate that holds its commit, and that call."""
    counter, gate = Counter(), Gate(fault)
    assert [await counter.add(), await counter.get(), await counter.wait_for(1)] == [1, 1, 1]
    rig.writes.append(gate)
    first = begin("first", counter.add)
    await gate.reached()
    EVENTS.clear()
    rig.sent.clear()
    return counter, gate, first


@on_a_loop
async def test_twenty_calls_share_a_commit_and_each_is_remembered(rig: DurableRig) -> None:
    counter, gate, first = await busy(rig)
    calls = [begin(str(number), counter.add) for number in range(20)]
    await settle()
    assert not any(each.done() for each in calls)
    gate.open()
    assert await asyncio.gather(first, *calls) == list(range(2, 23))
    assert (EVENTS.count("dirty check"), rig.write_count) == (20, 1)
    restarted = Counter()
    assert [await begin(str(number), restarted.add) for number in range(20)] == list(range(3, 23))
    assert await restarted.get() == 22


@on_a_loop
async def test_calls_that_only_read_write_nothing(rig: DurableRig) -> None:
    counter, gate, first = await busy(rig)
    calls = [begin(str(number), counter.get) for number in range(5)]
    await settle()
    gate.open()
    assert await asyncio.gather(first, *calls) == [2] * 6
    assert rig.write_count == 0


@on_a_loop
async def test_calls_whose_changes_cancel_out_are_remembered(rig: DurableRig) -> None:
    counter, gate, first = await busy(rig)
    calls = [begin("up", counter.add), begin("down", counter.add, "subtract")]
    await settle()
    gate.open()
    assert await asyncio.gather(first, *calls) == [2, 3, 2]
    restarted = Counter()
    assert (await begin("up", restarted.add), await restarted.get()) == (3, 2)


@on_a_loop
async def test_an_open_call_does_not_get_the_error_of_later_calls(rig: DurableRig, store: kv.Client) -> None:
    await store.aio.queue("full", maxsize=1).put("there")
    counter, gate, first = await busy(rig)
    calls = [begin("open", counter.add_and_wait), begin("good", counter.add), begin("bad", counter.add, "full")]
    await settle()
    gate.open()
    waited, good, bad, _ = await asyncio.gather(*calls, first, return_exceptions=True)
    assert (type(waited), good, isinstance(bad, kv.Full)) == (kv.Interrupted, 4, True)


@pytest.mark.long
@pytest.mark.parametrize(("fault", "error"), [("unsaveable", kv.errors.TypeMismatch), ("full", kv.Full)])
@pytest.mark.parametrize("position", range(3))
@on_a_loop
async def test_only_the_call_that_causes_a_failure_gets_it(
    rig: DurableRig, store: kv.Client, fault: str, error: type[Exception], position: int
) -> None:
    await store.aio.queue("full", maxsize=1).put("there")
    counter, gate, first = await busy(rig)
    calls = [begin(str(number), counter.add, fault if number == position else "q") for number in range(3)]
    await settle()
    gate.open()
    results = await asyncio.gather(*calls, first, return_exceptions=True)
    assert isinstance(results.pop(position), error)
    assert set(results) == {2, 3, 4}
    assert (await store.aio.queue("q").get_nowait_batch(2), await Counter().get()) == ([3, 4], 4)


@on_a_loop
async def test_a_call_that_cannot_run_again_is_not_undone_by_a_later_one(rig: DurableRig) -> None:
    counter, gate, first = await busy(rig)
    calls = [begin("uncopied", counter.add, "", bytearray()), begin("bad", counter.add, "unsaveable")]
    await settle()
    gate.open()
    assert (await asyncio.gather(first, *calls, return_exceptions=True))[:2] == [2, 3]


@on_a_loop
async def test_a_call_that_only_waits_is_not_taken_for_an_author(rig: DurableRig) -> None:
    counter, gate, first = await busy(rig)
    added, waiting = begin("add", counter.add), begin("wait", counter.wait_for, 4)
    await settle()
    gate.open()
    assert await asyncio.gather(first, added) == [2, 3]
    restarted = Counter()
    await restarted.add()
    assert await asyncio.gather(begin("wait", restarted.wait_for, 4), return_exceptions=True) == [4]
    rig.crash(counter)
    await asyncio.gather(waiting, return_exceptions=True)


@on_a_loop
async def test_a_repeat_of_an_old_call_commits_no_item_without_its_change(rig: DurableRig) -> None:
    counter, gate, first = await busy(rig)
    gate.open()
    await first
    rig.writes.append(gate := Gate())
    calls = [begin("held", counter.add)]
    await gate.reached()
    calls += [begin("shared", counter.add, "q"), begin("first", counter.add)]
    await settle()
    gate.open()
    assert await asyncio.gather(*calls) == [3, 4, 2]
    assert await Counter().get() == 4


@on_a_loop
async def test_the_change_of_a_cancelled_call_is_committed_without_another_call(
    rig: DurableRig, store: kv.Client
) -> None:
    counter, gate, first = await busy(rig)
    cancelled = begin("cancelled", counter.add, "q")
    await settle()
    cancelled.cancel()
    await settle()
    gate.open()
    assert (await first, await store.aio.queue("q").get(timeout=LONG_S)) == (2, 3)


@on_a_loop
async def test_in_an_outage_the_calls_fail_with_the_commit_in_flight(rig: DurableRig) -> None:
    counter, gate, first = await busy(rig, down)
    calls = [begin(str(number), counter.add) for number in range(3)]
    await asyncio.to_thread(until, lambda: queued(counter) == 4)
    gate.open()
    assert {type(each) for each in await asyncio.gather(first, *calls, return_exceptions=True)} == {kv.NoQuorum}
    assert await counter.get() == 1


@pytest.mark.parametrize("later", ["duplicate", "long body"])
def test_threads_get_their_answers_whatever_comes_next(rig: DurableRig, later: str) -> None:
    release = threading.Event()

    @kv.durable
    class Threaded(Counting):
        def add(self) -> int:
            return self._add()

        def block(self) -> bool:
            return release.wait(3 * LONG_S)

    counter, gate = Threaded(), Gate()
    counter.add()
    rig.writes.append(gate)
    with ThreadPoolExecutor(3) as threads:
        first = threads.submit(call, "first", counter.add)
        asyncio.run(gate.reached())
        shared = threads.submit(call, "shared", counter.add)
        until(lambda: queued(counter) == 2)
        last = threads.submit(call, "shared", counter.add) if later == "duplicate" else threads.submit(counter.block)
        until(lambda: queued(counter) > 2 if later == "duplicate" else bool(live(counter).running))
        gate.open()
        assert (first.result(LONG_S), shared.result(LONG_S)) == (2, 3)
        release.set()
        assert last.result(LONG_S) == (3 if later == "duplicate" else True)
    assert EVENTS.count("body") == 3
