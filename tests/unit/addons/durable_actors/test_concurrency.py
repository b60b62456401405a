"""Overlapping calls of a durable actor: whose changes a commit holds, and what a rejected commit undoes.

The tests run without Ray, and a second object of a class plays a restart. `call(id, method)` and `begin(id, method)`
make a call under a Ray task id. A fault in `rig.writes` strikes the next commit (tests/support/addons/durable.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import lifecycle
from raft_actors.addons.durable_actors.commit import live as live_module
from raft_actors.addons.durable_actors.scheduling import mutex
from raft_actors.addons.durable_actors.scheduling.waiting import BackgroundThread
from raft_actors.addons.durable_actors.state.objects.primitives import PrimitiveReducer
from tests.support.addons.durable import (
    DurableRig,
    Exited,
    Gate,
    after,
    answer_lost,
    begin,
    call,
    down,
    live,
    on_a_loop,
    passes,
    queued,
    request_lost,
    settle,
)
from tests.support.kv.waiters import LONG_S, until

pytestmark = pytest.mark.usefixtures("rig")

SLOTS_KIND: Any = asyncio.Semaphore
RUNS: list[str] = []


@kv.durable(keep_calls=5)
class Counter:
    def __init__(self) -> None:
        self.count = 0
        self.go = asyncio.Event()
        self.jobs = asyncio.Queue[Any]()
        self.lock, self.slots = asyncio.Lock(), SLOTS_KIND(2)
        self.table = kv.Table({"job": {"tags": list[int]()}})

    async def add(self, queue: str = "") -> int:
        RUNS.append("add")
        self.count += 1
        if queue:
            kv.enqueue(self, queue, self.count)
        return self.count

    async def add_around(self) -> int:
        self.count += 1
        try:
            await self.go.wait()
        finally:
            self.count += 10
        return self.count

    @kv.exclusive
    async def do_alone(self, body: Callable[[Any], Any]) -> Any:
        return await body(self)

    async def do(self, body: Callable[[Any], Any]) -> Any:
        return await body(self)

    async def take(self) -> Any:
        job = await asyncio.wait_for(self.jobs.get(), LONG_S)
        await self.go.wait()
        return job

    def run(self, body: Callable[[Any], Any]) -> Any:
        return body(self)

    async def get(self) -> int:
        return self.plain_get()

    def plain_get(self) -> int:
        return self.count

    async def fail(self) -> None:
        raise ValueError(self.count)

    @kv.stale
    async def peek(self) -> int:
        return self.count


@pytest.fixture(autouse=True)
def _no_runs() -> None:
    RUNS.clear()


def open_the_way(self: Any) -> None:
    self.go.set()


async def eventually(holds: Callable[[], bool]) -> None:
    await asyncio.to_thread(until, holds)


async def hold(rig: DurableRig, counter: Counter, gate: Gate, queue: str = "") -> asyncio.Task[Any]:
    """Returns a call whose commit is in flight."""
    rig.writes.append(gate)
    first = begin("first", counter.add, queue)
    await gate.reached()
    return first


async def restarted(rig: DurableRig, counter: Counter, *calls: asyncio.Task[Any]) -> Counter:
    rig.crash(counter)
    assert all(isinstance(each, Exited) for each in await asyncio.gather(*calls, return_exceptions=True))
    return Counter()


# -- overlapping calls and crashes ------------------------------------------------------------------------------------


@on_a_loop
async def test_calls_overlap_and_wait_for_one_another() -> None:
    counter = Counter()
    calls = [begin(name, counter.add_around) for name in "aba"]
    await settle()
    assert await counter.get() == 2
    counter.run(open_the_way)
    assert await asyncio.gather(*calls) == [12, 22, 12]
    assert await begin("b", Counter().add_around) == 22


@on_a_loop
async def test_only_a_partly_committed_call_is_interrupted(rig: DurableRig) -> None:
    counter = Counter()
    calls = [begin("took", counter.take), begin("waits", counter.take), begin("added", counter.add_around)]
    await settle()
    counter.run(lambda self: self.jobs.put_nowait("job"))
    await settle()
    for number in range(10):  # more than `keep_calls`
        await begin(str(number), counter.add)
    calls.append(begin("unsaved", counter.add_around))
    await settle()
    counter = await restarted(rig, counter, *calls)
    counter.run(lambda self: (self.go.set(), self.jobs.put_nowait("next")))
    for name, method in (("took", counter.take), ("added", counter.add_around)):
        with pytest.raises(kv.Interrupted, match="a part of its changes") as raised:
            await begin(name, method)
        assert raised.value.outcome == "unknown"
    assert (await begin("waits", counter.take), await begin("unsaved", counter.add_around)) == ("next", 22)


@on_a_loop
async def test_an_exclusive_call_blocks_open_calls_and_is_never_partly_committed(rig: DurableRig) -> None:
    counter, outside = Counter(), asyncio.Event()

    async def body(self: Any) -> int:
        self.go.set()
        await asyncio.gather(self.add(), self.add())
        await outside.wait()
        return int(await self.add())

    held = begin("held", counter.add_around)
    calls = [held, begin("alone", counter.do_alone, body), begin("later", counter.get)]
    await settle()
    assert (counter.count, rig.write_count) == (3, 2)
    outside.set()
    assert (await asyncio.gather(*calls))[1] == 4


@on_a_loop
async def test_an_exclusive_call_blocks_the_child_tasks_of_open_calls() -> None:
    async def body(self: Any) -> int:
        self.jobs.put_nowait("job")
        await settle()
        return int(self.jobs.qsize())

    counter = Counter()
    taking = begin("a", counter.do, lambda self: asyncio.gather(self.jobs.get()))
    await settle()
    assert (await counter.do_alone(body), await taking) == (1, ["job"])


@on_a_loop
async def test_an_exclusive_call_may_depend_on_the_background_task_of_a_library() -> None:
    requests, tasks = asyncio.Queue[asyncio.Future[int]](), list[Any]()

    async def serve() -> None:
        (await requests.get()).set_result(7)

    async def ask(_: Any) -> int:
        requests.put_nowait(answer := asyncio.get_running_loop().create_future())
        return int(await answer)

    counter = Counter()
    counter.run(lambda _: tasks.append(asyncio.create_task(serve())))
    assert await counter.do_alone(ask) == 7


@contextlib.asynccontextmanager
async def a_slot(self: Any) -> AsyncIterator[None]:
    async with self.slots:
        yield


async def in_blocks(self: Any) -> None:
    async with a_slot(self), self.lock:
        await self.go.wait()


async def by_hand(self: Any) -> None:
    await self.slots.acquire()
    await self.lock.acquire()
    await self.go.wait()
    self.lock.release()
    self.slots.release()


@pytest.mark.parametrize("body", [in_blocks, by_hand])
@on_a_loop
async def test_a_lock_that_an_open_call_holds_is_saved_as_free_and_is_no_change(body: Any, rig: DurableRig) -> None:
    counter = Counter()
    calls = [begin(name, counter.do, body) for name in "abc"]
    await settle()
    await counter.add()
    counter = await restarted(rig, counter, *calls)
    assert counter.run(lambda self: (self.go.set(), self.slots._value, self.lock.locked())) == (None, 2, False)
    await asyncio.gather(*(begin(name, counter.do, body) for name in "abc"))


@contextlib.contextmanager
def acquired(semaphore: Any) -> Iterator[None]:
    semaphore.acquire()
    yield
    semaphore.release()


@pytest.mark.parametrize("kind", [threading.Semaphore, threading.BoundedSemaphore])
@pytest.mark.parametrize("block", [lambda semaphore: semaphore, acquired])
@on_a_loop
async def test_a_threading_permit_that_an_open_call_holds_is_saved_as_free(
    kind: Any, block: Any, rig: DurableRig
) -> None:
    async def body(self: Any) -> None:
        with block(self.slots):
            await self.go.wait()

    counter = Counter()
    counter.run(lambda self: setattr(self, "slots", kind(1)))
    holding = begin("a", counter.do, body)
    await settle()
    await counter.add()
    counter = await restarted(rig, counter, holding)
    assert counter.run(lambda self: (self.go.set(), type(self.slots), self.slots._value)) == (None, kind, 1)
    await begin("a", counter.do, body)
    assert Counter().slots._value == 1


@on_a_loop
async def test_a_new_semaphore_is_saved_as_free_also_by_a_block_inside_it(store: kv.Client) -> None:
    async def body(self: Any) -> Any:
        self.new = asyncio.Semaphore(1)
        async with self.new, kv.atomic(self):
            self.count += 1
        async with self.new:
            return await asyncio.to_thread(lambda: kv.read_durable(store, "it")["new"]._value)

    assert await Counter().do(body) == 1


@on_a_loop
async def test_a_permit_that_a_task_acquires_and_a_call_releases_is_saved_once(store: kv.Client) -> None:
    @kv.durable(key="window")
    class Window:
        def __init__(self) -> None:
            self.slots = asyncio.Semaphore(3)
            self.sender = asyncio.create_task(self.send())

        async def send(self) -> None:
            while True:
                await self.slots.acquire()

        async def acknowledge(self) -> None:
            self.slots.release()

    window = Window()
    for _ in range(5):
        await asyncio.sleep(0)
        await window.acknowledge()
    saved = await asyncio.to_thread(kv.read_durable, store, "window")
    assert saved["slots"]._value == 3


async def take_and_wait(self: Any) -> None:
    taken = self.slots.acquire()
    if asyncio.iscoroutine(taken):
        await taken
    await self.go.wait()


@pytest.mark.parametrize("kind", [asyncio.Semaphore, asyncio.BoundedSemaphore, threading.Semaphore])
@on_a_loop
async def test_a_permit_that_another_call_releases_exists_once_and_neither_call_runs_again(
    kind: Any, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(globals(), "SLOTS_KIND", kind)
    counter = Counter()
    assert type(counter.slots) is kind
    taking = begin("a", counter.do, take_and_wait)
    await settle()
    call("b", counter.run, lambda self: self.slots.release())
    counter = await restarted(rig, counter, taking)
    assert counter.slots._value == 2
    counter.run(lambda self: self.go.set())
    with pytest.raises(kv.Interrupted):  # it would take a permit that no call releases
        await begin("a", counter.do, take_and_wait)
    call("b", counter.run, lambda self: self.slots.release())
    assert Counter().slots._value == 2


@on_a_loop
async def test_the_release_of_a_permit_from_before_a_restart_leaves_an_open_calls_permit_free(rig: DurableRig) -> None:
    await Counter().do(lambda self: self.slots.acquire())
    counter = Counter()
    taking = begin("a", counter.do, take_and_wait)
    await settle()
    counter.run(lambda self: self.slots.release())
    counter = await restarted(rig, counter, taking)
    assert counter.slots._value == 2
    counter.run(lambda self: self.go.set())
    await begin("a", counter.do, take_and_wait)


@pytest.mark.parametrize("kind", [asyncio.Semaphore, asyncio.BoundedSemaphore, threading.BoundedSemaphore])
@on_a_loop
async def test_a_semaphore_that_its_creator_acquires_at_once_loses_no_permit(kind: Any, rig: DurableRig) -> None:
    """The first dirty check meets it with one of two permits."""
    may_release = asyncio.Event()

    async def create_and_use(self: Any) -> None:
        self.slots = kind(2)
        if asyncio.iscoroutine(taken := self.slots.acquire()):
            await taken
        await may_release.wait()
        self.slots.release()

    counter = Counter()
    creating = begin("a", counter.do, create_and_use)
    await settle()
    taking = begin("b", counter.do, take_and_wait)
    await settle()
    may_release.set()
    await creating
    assert (await restarted(rig, counter, taking)).slots._value == 2


@on_a_loop
async def test_a_semaphore_whose_creator_returns_with_a_permit_loses_none(rig: DurableRig) -> None:
    async def create_and_take(self: Any) -> None:
        self.slots = asyncio.Semaphore(2)
        await self.slots.acquire()

    counter = Counter()
    await counter.do(create_and_take)
    taking = begin("a", counter.do, take_and_wait)
    await settle()
    counter.run(lambda self: self.slots.release())
    assert (await restarted(rig, counter, taking)).slots._value == 2


@pytest.mark.parametrize(
    ("kind", "release_count"), [(asyncio.Semaphore, 1), (asyncio.BoundedSemaphore, 1), (asyncio.BoundedSemaphore, 2)]
)
@on_a_loop
async def test_a_semaphore_that_release_2_2_has_saved_with_a_permit_out_keeps_both(
    kind: Any, release_count: int, rig: DurableRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    reduce = PrimitiveReducer.reduce

    def reduce_without_limit(reducer: PrimitiveReducer, primitive: Any) -> tuple[Any, ...]:
        reduction = reduce(reducer, primitive)
        reduction[-1].pop("_raft_actors_limit", None)
        return reduction

    with monkeypatch.context() as old_release:
        old_release.setattr(PrimitiveReducer, "reduce", reduce_without_limit)
        counter = Counter()
        counter.run(lambda self: setattr(self, "slots", kind(2)))
        await counter.do(lambda self: self.slots.acquire())
    counter = Counter()
    taking = begin("a", counter.do, take_and_wait)
    await settle()
    for _ in range(release_count):
        counter.run(lambda self: self.slots.release())
    assert (await restarted(rig, counter, taking)).slots._value == 2


@on_a_loop
async def test_a_lock_that_another_call_has_released_and_a_third_has_left_acquired_is_state(rig: DurableRig) -> None:
    counter = Counter()
    counter.run(lambda self: setattr(self, "slots", asyncio.Lock()))
    taking = begin("a", counter.do, take_and_wait)
    await settle()
    counter.run(lambda self: self.slots.release())
    await counter.do(lambda self: self.slots.acquire())
    assert (await restarted(rig, counter, taking)).slots.locked()


@pytest.mark.parametrize("counts", [(0, 1), (1, 2)], ids=["begins empty", "has exceeded its first count"])
@on_a_loop
async def test_a_signal_that_an_open_call_has_taken_is_saved_beside_a_later_one(
    counts: tuple[int, int], store: kv.Client
) -> None:
    async def consume(self: Any) -> None:
        await self.signals.acquire()
        await self.go.wait()

    counter = Counter()
    first_count, count = counts
    counter.run(lambda self: setattr(self, "signals", asyncio.Semaphore(first_count)))
    counter.run(lambda self: self.signals.release())
    counter = Counter()
    consuming = begin("a", counter.do, consume)
    await settle()
    counter.run(lambda self: self.signals.release())
    saved = await asyncio.to_thread(kv.read_durable, store, "it")
    counter.run(open_the_way)
    await consuming
    assert saved["signals"]._value == count + 1


@on_a_loop
async def test_a_permit_that_is_handed_to_a_waiter_is_free_and_one_that_a_call_has_left_acquired_is_state() -> None:
    async def acquire(self: Any) -> None:
        await self.slots.acquire()

    counter = Counter()
    await asyncio.gather(counter.do(acquire), counter.do(acquire), counter.do(lambda self: self.lock.acquire()))
    Counter()
    counter = Counter()
    assert (counter.slots.locked(), counter.lock.locked()) == (True, True)
    waiter = begin("a", counter.do, acquire)
    await settle()
    counter.run(lambda self: self.slots.release())
    assert Counter().slots._value == 1
    with pytest.raises(Exited):
        await waiter


@on_a_loop
async def test_an_entry_stays_live_until_its_call_has_ended(store: kv.Client) -> None:
    async def tag(self: Any) -> None:
        tags = self.table["job"]["tags"]
        await self.go.wait()
        tags.append(1)

    counter = Counter()
    tagging = begin("a", counter.do, tag)
    await settle()
    await counter.add()
    counter.run(open_the_way)
    await tagging
    assert Counter().table == {"job": {"tags": [1]}}


@on_a_loop
async def test_a_method_in_a_thread_is_part_of_its_call(rig: DurableRig) -> None:
    has_added, may_end = threading.Event(), threading.Event()

    def add(self: Any) -> None:
        self.count += 1
        has_added.set()
        may_end.wait(LONG_S)

    counter = Counter()
    adding = begin("a", counter.do, lambda self: asyncio.to_thread(self.run, add))
    await settle()
    await eventually(has_added.is_set)
    await counter.get()
    may_end.set()
    with pytest.raises(kv.Interrupted):
        await begin("a", (await restarted(rig, counter, adding)).get)


@on_a_loop
@pytest.mark.parametrize("enqueues", [False, True])
async def test_a_method_in_an_executor_is_part_of_its_call_although_it_has_no_context(
    rig: DurableRig, enqueues: bool
) -> None:
    may_add = threading.Event()

    def add(self: Any) -> None:
        may_add.wait(LONG_S)
        if enqueues:
            kv.enqueue(self, "jobs", 1)
        else:
            self.count += 1

    counter = Counter()
    adding = begin("a", counter.do, lambda self: asyncio.get_running_loop().run_in_executor(None, self.run, add))
    await eventually(lambda: live(counter).has_background_work)
    await counter.get()
    may_add.set()
    await adding
    assert await begin("a", (await restarted(rig, counter)).add) is None


class Pausing:
    """Lets something happen while a dirty check pickles this object."""

    action: Callable[[], object] | None = None

    def __reduce__(self) -> tuple[Any, ...]:
        action, self.action = self.action, None
        if action is not None:
            action()
        return Pausing, ()


@on_a_loop
@pytest.mark.parametrize("place", ["attribute", "entry"])
async def test_a_change_by_a_thread_during_a_dirty_check_is_saved_with_its_call(rig: DurableRig, place: str) -> None:
    may_change, has_ended, may_return = threading.Event(), threading.Event(), threading.Event()

    def change(self: Any) -> None:
        may_change.wait(LONG_S)
        if place == "entry":
            self.table["late"] = 1
        else:
            self.count += 1

    def in_a_thread(self: Any) -> None:
        self.run(change)
        has_ended.set()
        may_return.wait(LONG_S)

    async def pause(self: Any) -> None:
        self.table["pause"].action = lambda: (may_change.set(), has_ended.wait(LONG_S))

    counter = Counter()
    counter.run(lambda self: self.table.update(pause=Pausing()))
    changing = begin("a", counter.do, lambda self: asyncio.to_thread(in_a_thread, self))
    await eventually(lambda: live(counter).has_background_work)
    await counter.do(pause)
    await counter.get()
    may_return.set()
    await changing
    counter = await restarted(rig, counter)
    assert counter.count + counter.table.get("late", 0) == 1
    assert await begin("a", counter.add) is None


@on_a_loop
async def test_a_cancelled_call_commits_what_it_has_changed() -> None:
    counter = Counter()
    cancelled = begin("a", counter.add_around)
    await settle()
    cancelled.cancel()
    with pytest.raises(asyncio.CancelledError):
        await cancelled
    assert Counter().count == 11


@on_a_loop
async def test_a_result_and_an_exception_are_as_they_were_when_their_method_ended(rig: DurableRig) -> None:
    async def append(self: Any, *, fails: bool = False) -> Any:
        (tags := self.table["job"]["tags"]).append(1)
        if fails:
            raise KeyError(tags)
        return SimpleNamespace(tags=tags)

    counter, gate = Counter(), Gate()
    await hold(rig, counter, gate)
    calls = [begin(name, counter.do, partial(append, fails=name == "b")) for name in "abc"]
    await settle()
    gate.open()
    first, second, third = await asyncio.gather(*calls, return_exceptions=True)
    assert (first, second.args, third) == (SimpleNamespace(tags=[1]), ([1, 1],), SimpleNamespace(tags=[1, 1, 1]))


# -- shared commits and rejections ------------------------------------------------------------------------------------


@on_a_loop
async def test_calls_that_end_during_a_commit_share_the_next_and_none_answers_early(rig: DurableRig) -> None:
    counter, gate = Counter(), Gate()
    first = await hold(rig, counter, gate)
    readers = [begin(f"r{n}", method) for n, method in enumerate((counter.peek, counter.get, counter.fail))]
    others = [begin(name, counter.add) for name in ("a", "b", "first", "c", "a")]
    rig.sent.clear()
    await settle()
    assert not any(task.done() for task in (first, *readers, *others))
    gate.open()
    assert await asyncio.gather(first, *others, *readers[:2]) == [1, 2, 3, 1, 4, 2, 1, 1]
    with pytest.raises(ValueError, match="1"):
        await readers[2]
    assert (rig.write_count, len(RUNS)) == (1, 4)


@on_a_loop
async def test_a_rejection_fails_its_own_call_and_the_later_ones_run_again(rig: DurableRig, store: kv.Client) -> None:
    await store.aio.queue("full", maxsize=1).put("there")
    counter, gate = Counter(), Gate()
    first = await hold(rig, counter, gate)
    calls = [begin(str(n), counter.add, queue) for n, queue in enumerate(["", "q", "full", "", "full", "q"])]
    reader = begin("r", counter.peek)
    await settle()
    gate.open()
    results = await asyncio.gather(first, *calls, return_exceptions=True)
    assert [isinstance(result, kv.Full) for result in results] == [False] * 3 + [True, False, True, False]
    assert [result for result in results if isinstance(result, int)] == [1, 2, 3, 4, 5]
    assert await reader <= 5
    assert len(RUNS) == 7 + 3  # none runs a third time
    assert await store.aio.queue("q").get_nowait_batch(2) == [3, 5]


@on_a_loop
async def test_after_a_rejection_open_calls_run_again_or_raise(rig: DurableRig, store: kv.Client) -> None:
    await store.aio.queue("full", maxsize=1).put("there")
    counter = Counter()
    committed, without_id = begin("committed", counter.add_around), asyncio.create_task(counter.add_around())
    waiter, uncopied = begin("waiter", counter.take), begin("uncopied", counter.do, lambda _: counter.go.wait())
    await settle()
    await counter.get()
    with pytest.raises(kv.Full):
        await counter.add("full")
    for task, error in ((committed, kv.Interrupted), (without_id, kv.Interrupted), (uncopied, kv.Conflict)):
        with pytest.raises(error):
            await task
    await counter.do(lambda self: (self.go.set(), self.jobs.put("job"))[1])
    assert (await waiter, await counter.get()) == ("job", 2)  # the `finally` of the cancelled calls has no effect


@on_a_loop
async def test_the_call_that_has_made_a_rejected_change_gets_the_error(store: kv.Client) -> None:
    async def enqueue(self: Any) -> None:
        kv.enqueue(self, "full", 1)
        await self.go.wait()

    async def open_a_future(self: Any) -> None:
        self.future = asyncio.get_running_loop().create_future()
        await self.future

    await store.aio.queue("full", maxsize=1).put("there")
    counter = Counter()
    for body, error in ((enqueue, kv.Full), (open_a_future, kv.errors.TypeMismatch)):
        guilty = begin("a", counter.do, body)
        await settle()
        assert await counter.get() == 0
        with pytest.raises(error):
            await guilty


@on_a_loop
async def test_an_outage_that_meets_only_a_read_interrupts_nothing(rig: DurableRig) -> None:
    counter = Counter()
    adding = begin("a", counter.add_around)
    await counter.do(lambda _: settle())
    rig.reads.append(down)
    with pytest.raises(kv.NoQuorum):
        await counter.get()
    await counter.do(lambda self: asyncio.sleep(0, self.go.set()))
    assert await adding == 11


@on_a_loop
async def test_calls_do_not_wait_for_the_store_one_after_another(rig: DurableRig) -> None:
    counter, gate = Counter(), Gate(down)
    rig.writes.append(down)
    with pytest.raises(kv.NoQuorum):
        await counter.add()
    rig.reads.append(gate)
    calls = [begin(name, counter.add) for name in "abc"]
    await gate.reached()
    gate.open()
    failures = await asyncio.gather(*calls, return_exceptions=True)
    assert [(type(each), each.outcome) for each in failures] == [(kv.NoQuorum, "not_done")] * 3
    assert await counter.add() == 1


@on_a_loop
async def test_a_process_that_can_start_no_thread_fails_that_call_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    def submit(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    counter = Counter()
    with monkeypatch.context() as patch:
        patch.setattr(BackgroundThread, "submit", submit)
        with pytest.raises(RuntimeError, match="thread"):
            await counter.add()
    assert await counter.add() == 1


@on_a_loop
async def test_a_body_that_keeps_others_waiting_is_logged_by_name_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(mutex, "SLOW_S", 0.01)
    counter, pause = Counter(), asyncio.Event()
    calls = [begin("a", counter.do_alone, lambda _: pause.wait()), begin("b", counter.get), begin("c", counter.get)]
    await eventually(lambda: bool(caplog.records))
    with pytest.raises(kv.errors.UseAio):
        counter.plain_get()
    pause.set()
    assert await asyncio.gather(*calls) == [True, 0, 0]
    assert caplog.text.count("Counter.do_alone has kept") == 1


@on_a_loop
async def test_only_a_burst_of_callers_waits_for_more_calls(rig: DurableRig) -> None:
    counter, gate = Counter(), Gate()
    commits = live(counter).committer
    commits._gathering._gap_s = 100 * LONG_S
    assert await counter.add() == 1  # a lone caller waits for no gap
    calls = [await hold(rig, counter, gate), begin("a", counter.add), begin("b", counter.add)]
    await settle()
    gate.open()
    await asyncio.gather(*calls)
    await asyncio.to_thread(until, lambda: not commits._is_duty_taken)
    commits._gathering._gap_s = 100 * LONG_S
    rig.sent.clear()
    quicker = begin("c", counter.add)
    assert not (await asyncio.wait([quicker], timeout=0.05))[0]
    assert (await counter.add(), await quicker, rig.write_count) == (6, 5, 1)
    assert await counter.add() == 7  # the other caller does not come again


# -- background work --------------------------------------------------------------------------------------------------


@pytest.fixture
def quick_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_module, "AUTOSAVE_S", 0.01)
    monkeypatch.setattr(lifecycle, "REBUILD_S", 0.01)


@pytest.mark.long
@pytest.mark.usefixtures("quick_timers")
@on_a_loop
async def test_a_background_task_is_saved_by_a_timer_and_begins_again_with_a_new_object(
    rig: DurableRig, store: kv.Client
) -> None:
    outside = asyncio.Queue[int]()

    @kv.durable(transient=("task",))
    class Worker:
        def __init__(self) -> None:
            self.done = list[int]()
            self.task = asyncio.create_task(self._work())

        async def _work(self) -> None:
            while True:
                number = await outside.get()
                self.done.append(number)

    worker = Worker()
    outside.put_nowait(1)
    await eventually(lambda: kv.read_durable(store, "it") == {"done": [1]})
    first_task = worker.task
    rig.writes.append(down)
    outside.put_nowait(2)
    await eventually(lambda: worker.task is not first_task)
    outside.put_nowait(3)
    await eventually(lambda: kv.read_durable(store, "it") == {"done": [1, 3]})
    assert first_task.cancelled()
    live(worker).timers.close()  # or the timer could start a task while the loop closes


@on_a_loop
async def test_a_task_that_outlives_its_call_may_keep_a_part_of_an_entry() -> None:
    async def tag(self: Any) -> None:
        tags = self.table["job"]["tags"]
        await self.go.wait()
        tags.append(1)

    counter, tasks = Counter(), list[Any]()
    counter.run(lambda self: tasks.append(asyncio.create_task(tag(self))))
    await settle()
    await counter.do(lambda self: asyncio.sleep(0, self.go.set()))
    await asyncio.gather(*tasks)
    await counter.get()
    assert Counter().table == {"job": {"tags": [1]}}


@on_a_loop
async def test_a_block_runs_alone_and_commits_at_its_end(store: kv.Client) -> None:
    counter, outside = Counter(), asyncio.Event()

    async def body(self: Any) -> Any:
        async with kv.atomic(self):
            self.count += 1
            await outside.wait()
            self.count += 1
        return await asyncio.to_thread(kv.read_durable, store, "it")

    calls = [begin("a", counter.do, body), begin("b", counter.get)]
    await settle()
    with pytest.raises(kv.errors.UseAio), kv.atomic(counter):
        pass
    outside.set()
    stored, count = await asyncio.gather(*calls)
    assert (stored["count"], count) == (2, 2)


@kv.durable
class Threaded:
    def __init__(self) -> None:
        self.count = 0

    def add(self, meanwhile: Callable[[], None] = lambda: None) -> int:
        count = self.count
        meanwhile()
        self.count = count + 1
        return self.count

    def in_a_thread(self, body: Callable[[Any], Any]) -> threading.Thread:
        thread = threading.Thread(target=self._run, args=(body,))
        thread.start()
        return thread

    def _run(self, body: Callable[[Any], Any]) -> None:
        body(self)


@pytest.mark.usefixtures("quick_timers")
def test_a_thread_that_changes_the_state_outside_a_block_is_logged(
    store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    def in_a_block(self: Any) -> None:
        with kv.atomic(self):
            self.count += 1

    def outside(self: Any) -> None:
        has_returned.wait(LONG_S)
        self.count += 1
        until(lambda: kv.read_durable(store, "it") == {"count": 2})

    counter, has_returned = Threaded(), threading.Event()
    counter.in_a_thread(in_a_block).join()
    assert (kv.read_durable(store, "it"), caplog.text) == ({"count": 1}, "")
    thread = counter.in_a_thread(outside)
    has_returned.set()
    thread.join()
    assert "a thread of Threaded has changed a saved attribute" in caplog.text


@pytest.mark.usefixtures("quick_timers")
@pytest.mark.parametrize("is_in_init", [True, False])
@pytest.mark.parametrize("create", [lambda work: threading.Thread(target=work), partial(threading.Timer, 0)])
def test_the_change_of_a_thread_that_runs_a_closure_is_saved_and_logged(
    create: Any, is_in_init: bool, store: kv.Client, caplog: pytest.LogCaptureFixture
) -> None:
    may_change = threading.Event()

    @kv.durable
    class Ticking:
        def __init__(self) -> None:
            self.count = 0
            if is_in_init:
                self.start()

        def start(self) -> None:
            def work() -> None:
                may_change.wait(LONG_S)
                self.count += 1

            create(work).start()

    ticking = Ticking()
    if not is_in_init:
        ticking.start()
    may_change.set()
    until(lambda: kv.read_durable(store, "it") == {"count": 1})
    assert "a thread of Ticking has changed a saved attribute" in caplog.text
    assert "kv.send(self.method, delay_s=...)" in caplog.text
    until(lambda: not live(ticking).has_background_work)


def test_the_thread_of_a_discarded_object_cannot_change_the_next(rig: DurableRig) -> None:
    counter, has_failed, errors = Threaded(), threading.Event(), list[Any]()

    def late(self: Any) -> None:
        has_failed.wait(LONG_S)
        self.count += 10
        with pytest.raises(kv.Conflict) as raised, kv.atomic(self):
            pass
        errors.append(raised.value)

    thread = counter.in_a_thread(late)
    rig.writes.append(down)
    with pytest.raises(kv.NoQuorum):
        counter.add()
    assert counter.add() == 1
    has_failed.set()
    thread.join()
    assert (counter.add(), len(errors)) == (2, 1)


def test_a_body_that_is_running_when_a_commit_fails_is_undone_too(rig: DurableRig) -> None:
    counter, is_running = Threaded(), threading.Event()
    first_object = live(counter)

    def meanwhile() -> None:
        is_running.set()
        until(lambda: first_object.is_discarded)

    rig.writes.append(after(lambda: is_running.wait(LONG_S), down))
    with ThreadPoolExecutor(2) as pool:
        first = pool.submit(counter.add)
        until(lambda: queued(counter) == 1)
        second = pool.submit(counter.add, meanwhile)
    assert (type(first.exception()), type(second.exception()), counter.add()) == (kv.NoQuorum, kv.Conflict, 1)


def test_threads_take_turns_and_share_commits(rig: DurableRig) -> None:
    counter, gate = Threaded(), Gate()
    rig.writes.append(gate)
    rig.sent.clear()
    with ThreadPoolExecutor(6) as pool:
        tickets = live(counter).scheduler.mutex._tickets
        calls = [pool.submit(call, "first", counter.add, lambda: until(lambda: len(tickets) == 6))]
        until(lambda: bool(tickets))
        calls += [pool.submit(call, name, counter.add) for name in "abcde"]
        until(lambda: queued(counter) == 6)
        gate.open()
        assert sorted(each.result() for each in calls) == [1, 2, 3, 4, 5, 6]
    assert rig.write_count <= 2


@pytest.mark.long
@pytest.mark.parametrize("seed", range(4))
@on_a_loop
async def test_each_call_takes_effect_once_under_random_faults_and_restarts(seed: int, rig: DurableRig) -> None:
    remembering: Any = kv.durable(type("Remembering", (Counter,), {}))
    rng, counters = random.Random(seed), [remembering()]

    async def as_ray_calls(call_id: str) -> Any:
        """Repeats the call at the newest process after a death, and sometimes because its answer is lost."""
        while True:
            try:
                result = await begin(call_id, attempt, rng.choice(counters[-2:]))
            except kv.errors.ServiceUnavailable:
                continue
            if result is not None and rng.random() < 0.8:
                return result

    async def attempt(counter: Counter) -> int | None:
        try:
            return await counter.add("q")
        except Exited:
            return None

    async def caller(name: int) -> list[int]:
        results = []
        for count in range(10):
            rig.writes.append(rng.choice([passes, passes, answer_lost, request_lost, down]))
            if rng.random() < 0.1:
                counters.append(remembering())
            results.append(await as_ray_calls(f"{name}-{count}"))
        return results

    results = [result for each in await asyncio.gather(*map(caller, range(6))) for result in each]
    assert sorted(results) == list(range(1, 61)) == await kv.connect().aio.queue("q").get_nowait_batch(60)
    assert await kv.connect().aio.queue("q").qsize() == 0
