"""A flush, a release and a Ray task raise the unread failures of their own submitted writes, and no others.

A write fails by appending a list to the int at "number". test_confirming_work.py has the rule of an acknowledgement.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import pickle
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.client import submitted
from raft_actors.common.clock import REAL
from raft_actors.kv.errors import TypeMismatch
from raft_actors.kv.testing import memory_store

NOTE = "Also, a submitted write whose future nobody has read failed with TypeMismatch"


@pytest.fixture
def store() -> Iterator[kv.Client]:
    with memory_store() as client:
        client.put("number", 1)
        yield client


@pytest.fixture
def sim() -> Iterator[Any]:
    with raft_actors.simulate(members=1, seed=1) as simulation:
        simulation.connect().put("number", 1)
        yield simulation


def fail(store: kv.Client) -> Future[int]:
    return store.submit_append("number", [1])


def in_thread(function: Callable[[], Any]) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


FLUSHES: dict[str, Callable[[kv.Client], object]] = {
    "blocking": lambda store: store.flush(),
    "another client": lambda _: kv.connect().flush(),
    "submitted": lambda store: store.submit_flush().result(),
    "read in another thread": lambda store: in_thread(store.submit_flush().result),
    "awaited": lambda store: asyncio.run(store.aio.flush()),
}


class TestAFlush:
    @pytest.mark.parametrize("flush", FLUSHES.values(), ids=FLUSHES)
    def test_raises_once_and_the_future_still_does(self, store: kv.Client, flush: Any) -> None:
        future = fail(store)
        with pytest.raises(TypeMismatch, match="nobody has read"):
            flush(store)
        flush(store)
        assert isinstance(future.exception(), TypeMismatch)

    @pytest.mark.parametrize("read", [lambda future: future.exception(), lambda future: future.add_done_callback(id)])
    def test_passes_after_the_errors_advice_or_with_a_callback(self, store: kv.Client, read: Any) -> None:
        read(fail(store))
        store.flush()

    def test_neither_raises_nor_uses_up_another_threads_failure(self, store: kv.Client) -> None:
        fail(store)
        in_thread(store.flush)
        with pytest.raises(TypeMismatch):
            store.flush()

    def test_each_request_gets_its_own(self, store: kv.Client) -> None:
        async def request(number: int) -> None:
            fail(store) if number % 2 else store.submit_put("k", number)
            await asyncio.sleep(0)
            await asyncio.shield(store.aio.flush())

        async def main() -> list[Any]:
            return await asyncio.gather(*map(request, range(6)), return_exceptions=True)

        assert [each is None for each in asyncio.run(main())] == [True, False] * 3

    def test_covers_ended_tasks_in_their_thread_and_block_but_not_beside_them(self, store: kv.Client) -> None:
        async def write() -> None:
            fail(store)

        async def main() -> None:
            await asyncio.create_task(write())
            await store.aio.flush()
            async with store.aio.lock("x"):
                await asyncio.create_task(write())
                with pytest.raises(TypeMismatch):
                    await store.aio.flush()

        asyncio.run(main())
        with pytest.raises(TypeMismatch):
            store.flush()

    def test_leaves_a_later_write_to_the_next(self, store: kv.Client) -> None:
        first = store.submit_flush()
        fail(store)
        second = store.submit_flush()
        assert (type(second.exception()), first.exception()) == (TypeMismatch, None)

    def test_raises_in_an_except_clause_too(self, store: kv.Client) -> None:
        fail(store)
        try:
            raise LookupError
        except LookupError:
            with pytest.raises(TypeMismatch):
                store.flush()

    def test_ignores_another_store_and_an_earlier_tests(self) -> None:
        with memory_store("jobs") as first, memory_store("other") as other:
            first.put("number", 1)
            future = fail(kv.connect("jobs"))
            first.put("number", 2)
            other.flush()
        with memory_store("jobs") as second:
            second.flush()
        assert isinstance(future.exception(), TypeMismatch)


@contextlib.contextmanager
def acquired(store: kv.Client) -> Iterator[None]:
    lock = store.lock("x")
    lock.acquire()
    try:
        yield
    finally:
        lock.release()


HOLDS: dict[str, Callable[[kv.Client], Any]] = {
    "lock": lambda store: store.lock("x"),
    "permit": lambda store: store.lock("x").acquire(),
    "semaphore": lambda store: store.semaphore("x", permits=2),
    "election": lambda store: store.election("x").lead(),
    "lease": lambda store: store.lease(),
    "release": acquired,
}


@pytest.mark.parametrize("hold", HOLDS.values(), ids=HOLDS)
class TestARelease:
    def test_comes_first_and_raises_once(self, store: kv.Client, hold: Any) -> None:
        with store.lock("outer"), pytest.raises(TypeMismatch, match="nobody has read"), hold(store):
            future = fail(store)
        assert store.contenders() == []
        store.flush()
        assert isinstance(future.exception(), TypeMismatch)

    def test_adds_a_note_to_an_exception_on_its_way(self, store: kv.Client, hold: Any) -> None:
        def work() -> None:
            with store.lock("outer"), hold(store):
                fail(store)
                raise LookupError

        with pytest.raises(LookupError, match=NOTE) as raised:
            work()
        assert (len(raised.value.__notes__), store.contenders()) == (1, [])
        with pytest.raises(TypeMismatch):  # an `except` clause may have dropped the note
            store.flush()

    def test_leaves_earlier_writes_and_other_threads_alone(self, store: kv.Client, hold: Any) -> None:
        fail(store)
        with ThreadPoolExecutor(1) as pool:
            with hold(store):
                pool.submit(fail, store).result()
                store.put("number", 2)
            assert isinstance(pool.submit(store.flush).exception(), TypeMismatch)
        with pytest.raises(TypeMismatch):
            store.flush()


def test_a_note_on_a_handled_exception_leaves_the_failure_to_the_flush(store: kv.Client) -> None:
    held = store.lock("x").acquire()
    fail(store)
    try:
        raise LookupError
    except LookupError:
        held.release()
    held.release()  # a repeated release reports nothing
    with pytest.raises(TypeMismatch):
        store.flush()


def test_the_loss_of_a_lock_wins(sim: Any) -> None:
    store = sim.connect()

    def work() -> None:
        with store.lock("x") as held:
            fail(store)
            sim.sleep(1)
            store.end_lease(held.id)

    with pytest.raises(kv.LeaseEnded, match=NOTE):
        work()


@pytest.mark.parametrize("is_job", [True, False])
def test_work_that_is_known_to_have_failed_leaves_no_failure_to_the_next(store: kv.Client, is_job: bool) -> None:
    def work() -> None:
        with store.queue("jobs").claim() if is_job else store.lock("x") as held:
            fail(store)
            store.put("number", 2)
            if is_job:
                raise LookupError
            store.end_lease(held.id)

    store.queue("jobs").put(1)
    with pytest.raises(LookupError if is_job else kv.LeaseEnded, match=NOTE):
        work()
    store.flush()
    with pytest.raises(kv.OperationError, match="nobody has read"):
        store.close()


def test_a_release_raises_if_an_except_clause_has_called_the_whole_work(store: kv.Client) -> None:
    try:
        raise LookupError
    except LookupError:
        with pytest.raises(TypeMismatch), acquired(store):
            fail(store)


def test_a_cancellation_wins(sim: Any) -> None:
    store = sim.connect()

    async def work() -> None:
        async with asyncio.timeout(1), store.aio.lock("x"):
            fail(store)
            await asyncio.sleep(5)

    with pytest.raises(TimeoutError) as raised:
        sim.gather(work())
    assert NOTE in raised.value.__context__.__notes__[0]
    assert store.contenders() == []


def test_a_block_raises_a_write_that_an_outage_has_cost(sim: Any) -> None:
    store = sim.connect("worker")

    def work() -> None:
        with store.lock("x"):
            sim.faults.isolate("worker")
            store.submit_put("result", 1, timeout_s=1)
            sim.sleep(2)
            sim.faults.heal()

    with pytest.raises(kv.errors.ServiceUnavailable) as raised:
        work()
    for error in (raised.value, pickle.loads(pickle.dumps(raised.value))):  # neither field may invite a repeat
        assert (error.outcome, error.retryable) == ("unknown", False)
    assert store.contenders() == []


def test_an_exception_in_a_clients_block_gets_a_note(store: kv.Client) -> None:
    def work() -> None:
        with kv.connect() as other:
            fail(other)
            raise LookupError

    with pytest.raises(LookupError, match="Also, 1 of the writes"):
        work()


def run_task(sim: Any, task: Any, way: str) -> Any:
    return sim.gather(sim.task(task if way == "sim.task" else lambda: ray.get(task.remote())))[0]


@pytest.mark.parametrize("way", ["sim.task", "remote"])
class TestASimulatedRayTask:
    def test_raises(self, sim: Any, way: str) -> None:
        @ray.remote
        def task() -> None:
            async def write() -> None:
                fail(kv.connect())

            asyncio.run(write())

        with pytest.raises(TypeMismatch, match="nobody has read"):
            run_task(sim, task, way)

    def test_adds_a_note_to_its_own_exception(self, sim: Any, way: str) -> None:
        @ray.remote
        def task() -> None:
            fail(kv.connect())
            raise LookupError

        with pytest.raises(LookupError, match=NOTE):
            run_task(sim, task, way)

    def test_is_retried_without_the_failure(self, sim: Any, way: str) -> None:
        @ray.remote(retry_exceptions=[TypeMismatch], max_retries=1)
        def task() -> int:
            if (attempt := kv.connect().counter("attempts").add(1)) == 1:
                fail(kv.connect())
            kv.connect().submit_put("result", attempt)
            return attempt

        assert (run_task(sim, task, way), sim.connect().get("result")) == (2, 2)

    def test_is_retried_without_its_fences(self, sim: Any, way: str) -> None:
        @ray.remote(retry_exceptions=[kv.LeaseEnded], max_retries=1)
        def task() -> int:
            store = kv.connect()
            if (attempt := store.counter("attempts").add(1)) == 1:
                store.end_lease(store.lock("x").acquire().id)
            kv.connect().put("result", attempt)
            return attempt

        assert (run_task(sim, task, way), sim.connect().get("result")) == (2, 2)


def test_a_simulated_actor_keeps_its_fences_and_the_failures_of_a_client_in_self(sim: Any) -> None:
    @ray.remote
    class Writer:
        def __init__(self) -> None:
            self.store = kv.connect()

        def write(self, is_kept: bool) -> None:
            fail(self.store if is_kept else kv.connect())
            time.sleep(1)

        def close(self) -> None:
            self.store.close()

        def lose(self) -> None:
            self.store.end_lease(self.store.lock("x").acquire().id)

        def put(self) -> None:
            kv.connect().put("k", 1)

    def job() -> None:
        writer, holder = Writer.remote(), Writer.remote()
        ray.get(writer.write.remote(True))
        with pytest.raises(TypeMismatch):
            ray.get(writer.write.remote(False))
        with pytest.raises(kv.OperationError, match="1 of the writes"):
            ray.get(writer.close.remote())
        ray.get(holder.lose.remote())
        with pytest.raises(kv.LeaseEnded):
            ray.get(holder.put.remote())

    sim.gather(sim.task(job))


def test_a_constructor_leaves_its_failures_to_the_close(sim: Any) -> None:
    @ray.remote
    class Writer:
        def __init__(self) -> None:
            self.store = kv.connect()
            fail(self.store)

        def put(self) -> None:
            kv.connect().put("k", 1)

        def close(self) -> None:
            self.store.close()

    def job() -> None:
        writer = Writer.remote()
        ray.get(writer.put.remote())
        with pytest.raises(kv.OperationError, match="1 of the writes"):
            ray.get(writer.close.remote())

    sim.gather(sim.task(job))


def test_an_error_says_that_further_writes_have_failed(store: kv.Client) -> None:
    for _ in range(3):
        fail(store)
    with pytest.raises(TypeMismatch, match="At least 3 such writes have failed"):
        store.flush()


def test_two_threads_that_connect_at_once_get_one_store() -> None:
    """Otherwise a lock of one client would not fence the other. The second connects at each line of the first."""

    def connect(group: str) -> submitted.SubmittedWrites:
        return submitted.SubmittedWrites(group, REAL, lambda *_: None)

    def race(group: str, step: int) -> list[submitted.SubmittedWrites]:
        steps, clients, outer = itertools.count(), [], sys.gettrace()

        def trace(*_: object) -> Any:
            if next(steps) == step:
                clients.append(connect(group))
            return trace

        sys.settrace(trace)
        try:
            clients.append(connect(group))
        finally:
            sys.settrace(outer)
        return clients

    for step in itertools.count():
        with submitted.apart("raced"):
            clients = race("raced", step)
        if len(clients) == 1:
            break
        assert clients[0].store is clients[1].store
    assert step > 10
