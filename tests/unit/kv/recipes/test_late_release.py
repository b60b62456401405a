"""A caller that has lost its permit calls `release()` after another caller has acquired through the same object.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import asyncio
import gc
import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.pool import ThreadPool
from typing import Any

import pytest

from raft_actors import kv
from tests.support.kv.clocks import Clocks
from tests.support.kv.waiters import LONG_S, contender_count

pytestmark = pytest.mark.quick

KINDS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda store: store.lock("x"),
    "semaphore": lambda store: store.semaphore("x", permits=1),
    "election": lambda store: store.election("x").lead(),
}
each_kind = pytest.mark.parametrize("make", KINDS.values(), ids=KINDS)


@pytest.fixture(params=["expired", "revoked"])
def lose(request: pytest.FixtureRequest, store: kv.Client, clocks: Clocks) -> Callable[[Any], object]:
    """Ends a permit in the store. This process knows of an expiry, but learns of a revocation only at a renewal."""

    def expire(permit: Any) -> None:
        clocks.pass_time(2 * permit.ttl_s, awake=False)
        assert not permit.alive

    def revoke(permit: Any) -> None:
        store._calls.submit(store._requests.end_lease(permit.id)).result(LONG_S)

    return expire if request.param == "expired" else revoke


async def awaiting(call: Callable[[], Any]) -> Any:
    return await call()


async def gathered(call: Callable[[], Any]) -> Any:
    return (await asyncio.gather(call()))[0]


CALLS: dict[str, Callable[[Callable[[], Any]], Any]] = {
    "await": awaiting,
    "wait_for": lambda call: asyncio.wait_for(call(), LONG_S),
    "gather": gathered,
    "create_task": lambda call: asyncio.create_task(call()),
    "a helper's task": lambda call: asyncio.create_task(awaiting(call)),
}


class TestTasks:
    def run(self, lock: Any, lose: Any, acquire: Any, release: Any, *, first: str) -> bool:
        """A loses its permit, B acquires, and both release. Returns whether B's permit outlived the first release."""
        permits: asyncio.Queue[Any] = asyncio.Queue()
        may_release = {name: asyncio.Event() for name in "AB"}

        async def work(name: str) -> None:
            permits.put_nowait(await acquire())
            await may_release[name].wait()
            await release(lock.release)

        async def main() -> bool:
            tasks = {"A": asyncio.create_task(work("A"))}
            lose(await permits.get())
            await asyncio.sleep(0)
            gc.collect(0)  # a task that has only acquired is gone now
            tasks["B"] = asyncio.create_task(work("B"))
            held = await permits.get()
            may_release[first].set()
            await tasks[first]
            is_alive: bool = held.alive
            for event in may_release.values():
                event.set()
            await asyncio.gather(*tasks.values())
            return is_alive

        return asyncio.run(asyncio.wait_for(main(), LONG_S))

    @pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
    @each_kind
    def test_a_late_release_spares_the_new_holder(self, store: kv.Client, lose: Any, make: Any, call: Any) -> None:
        lock = make(store.aio)
        assert self.run(lock, lose, lambda: call(lock.acquire), call, first="A")
        assert contender_count(store) == 0

    @pytest.mark.parametrize("call", ["wait_for", "gather", "create_task"])
    @pytest.mark.parametrize("method", ["acquire", "try_acquire"])
    @pytest.mark.parametrize("first", "AB")
    def test_each_task_releases_its_own_permit(
        self, store: kv.Client, lose: Any, method: str, call: str, first: str, caplog: pytest.LogCaptureFixture
    ) -> None:
        lock = store.aio.lock("x")
        is_alive = self.run(lock, lose, lambda: CALLS[call](getattr(lock, method)), CALLS[call], first=first)
        assert (is_alive, contender_count(store), caplog.text) == (first == "A", 0, "")

    def test_a_task_that_has_awaited_another_tasks_call_releases_that_permit(self, store: kv.Client) -> None:
        semaphore = store.aio.semaphore("x", permits=2)

        async def work(acquiring: Any) -> tuple[bool, bool]:
            own = await acquiring
            other = await asyncio.create_task(awaiting(semaphore.acquire))
            await semaphore.release()
            return own.alive, other.alive

        async def main() -> tuple[bool, bool]:
            return await asyncio.create_task(work(semaphore.acquire()))

        assert asyncio.run(main()) == (False, True)

    def test_a_late_end_of_a_block_in_another_task_spares_the_new_holder(self, store: kv.Client, lose: Any) -> None:
        async def main() -> None:
            lock = store.aio.lock("x")
            lose(await asyncio.create_task(lock.__aenter__()))
            held = await asyncio.create_task(lock.__aenter__())
            with pytest.raises(kv.LeaseEnded):
                await lock.__aexit__(None, None, None)
            assert held.alive
            await lock.__aexit__(None, None, None)

        asyncio.run(main())
        assert contender_count(store) == 0


class TestThreads:
    @pytest.mark.parametrize("threads", ["000", "011", "012"], ids=["one thread", "the holder's", "a third"])
    @each_kind
    def test_a_late_release_in_a_pool_spares_the_new_holder(
        self, store: kv.Client, lose: Any, make: Any, threads: str, caplog: pytest.LogCaptureFixture
    ) -> None:
        lock = make(store)
        with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second, ThreadPoolExecutor(1) as third:
            losing, holding, releasing = ((first, second, third)[int(number)] for number in threads)
            lose(losing.submit(lock.acquire).result(LONG_S))
            held = holding.submit(lock.acquire).result(LONG_S)
            releasing.submit(lock.release).result(LONG_S)
            assert held.alive
            assert "stays held until the next release()" in caplog.text
            releasing.submit(lock.release).result(LONG_S)
        assert contender_count(store) == 0

    @pytest.mark.parametrize("is_block", [False, True])
    def test_any_kind_of_pool_is_recognised(self, store: kv.Client, lose: Any, is_block: bool) -> None:
        lock = store.lock("x")
        acquire = lock.__enter__ if is_block else lock.acquire
        release = (lambda: lock.__exit__(None, None, None)) if is_block else lock.release
        with ThreadPool(1) as pool:
            lose(pool.apply(acquire))
            held = pool.apply(acquire)
            with suppress(kv.LeaseEnded):
                pool.apply(release)
            assert held.alive
            pool.apply(release)
        assert contender_count(store) == 0

    @each_kind
    def test_two_calls_of_one_function_are_two_callers(self, store: kv.Client, lose: Any, make: Any) -> None:
        lock = make(store)

        def handle(request: str) -> Any:
            if request == "acquire":
                return lock.acquire()
            return lock.release()

        with ThreadPoolExecutor(1) as pool:
            lose(pool.submit(handle, "acquire").result(LONG_S))
            held = pool.submit(handle, "acquire").result(LONG_S)
            pool.submit(handle, "release").result(LONG_S)
            assert held.alive
            pool.submit(handle, "release").result(LONG_S)
        assert contender_count(store) == 0

    def test_local_variables_outlive_their_function_only_while_a_late_release_is_expected(
        self, store: kv.Client, lose: Any
    ) -> None:
        lock = store.lock("x")

        def job() -> tuple[Any, Callable[[], object]]:
            local = threading.Event()
            return lock.acquire(), weakref.ref(local)

        first, local = job()
        assert local() is None
        lose(first)
        second, local = job()
        lose(second)
        _, last_local = job()
        assert local() is None
        lock.release()
        assert last_local() is None

    def test_a_permit_is_remembered_after_its_thread_has_ended(self, store: kv.Client, lose: Any) -> None:
        lock = store.lock("x")
        thread = threading.Thread(target=lambda: lose(lock.acquire()))
        thread.start()
        thread.join(LONG_S)
        del thread
        with ThreadPoolExecutor(1) as pool:
            held = pool.submit(lock.acquire).result(LONG_S)
            lock.release()
        assert held.alive

    def test_a_job_that_acquires_and_releases_frees_the_lock_at_once(
        self, store: kv.Client, lose: Any, caplog: pytest.LogCaptureFixture
    ) -> None:
        """An earlier job of its thread has lost a permit, and never releases it."""
        lock = store.lock("x")

        def job() -> None:
            lock.acquire()
            lock.release()
            with lock:
                pass

        with ThreadPoolExecutor(1) as pool:
            lose(pool.submit(lock.acquire).result(LONG_S))
            pool.submit(job).result(LONG_S)
        assert (contender_count(store), caplog.text) == (0, "")

    def test_a_lost_permit_that_was_released_by_name_is_not_meant_again(self, store: kv.Client, lose: Any) -> None:
        lock = store.lock("x")
        with ThreadPoolExecutor(1) as pool:
            lost = pool.submit(lock.acquire).result(LONG_S)
            lose(lost)
            lost.release()
            pool.submit(lock.acquire).result(LONG_S)
            pool.submit(lock.release).result(LONG_S)
        assert contender_count(store) == 0

    def test_a_block_whose_permit_was_released_early_spares_the_new_holder(self, store: kv.Client) -> None:
        lock = store.lock("x")
        with ThreadPoolExecutor(1) as pool:
            pool.submit(lock.__enter__).result(LONG_S).release()
            held = pool.submit(lock.__enter__).result(LONG_S)
            pool.submit(lock.__exit__, None, None, None).result(LONG_S)
        assert held.alive
