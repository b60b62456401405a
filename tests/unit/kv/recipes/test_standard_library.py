"""The store's locks, barriers and queues accept the arguments and raise the errors of `threading` and `asyncio`.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). Tests with the `api` fixture run twice: with
blocking calls, and with `store.aio`. While `servers.holding` is set, requests wait unanswered until the test releases
them.
"""

from __future__ import annotations

import asyncio
import pickle
import threading
from typing import Any

import pytest

from raft_actors import kv
from tests.support.kv.apis import Api
from tests.support.kv.waiters import LONG_S, contender_count, meanwhile, restore
from tests.support.kv.watched import WatchedServers

GIVING_UP = [((False,), {}), ((), {"blocking": False}), ((), {"timeout": 0}), ((True, 0.01), {}), ((False, -1), {})]


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
class TestAcquire:
    def test_acquire_returns_false_if_it_gives_up(self, store: kv.Client, api: Api, kind: str) -> None:
        lock = getattr(api.store, kind)("x")
        for arguments, options in GIVING_UP:
            assert api.run(lock.acquire, *arguments, **options).alive
            assert api.run(lock.acquire, *arguments, **options) is False
            api.run(lock.release)
            assert contender_count(store) == 0

    @pytest.mark.parametrize("timeout", [-1, LONG_S])
    def test_the_timeout_argument_overrides_the_handles_timeout(
        self, store: kv.Client, api: Api, kind: str, timeout: float
    ) -> None:
        with meanwhile(0.02, store.lock("x").acquire().release):
            assert api.run(getattr(api.store, kind)("x", timeout_s=0).acquire, timeout=timeout)

    def test_acquire_returns_false_during_the_pause_after_a_restore(
        self, api: Api, servers: WatchedServers, kind: str
    ) -> None:
        api.run(api.store.put, "k", 1)
        restore(servers, servers.group.save())
        for arguments, options in GIVING_UP:
            assert api.run(getattr(api.store, kind)("x").acquire, *arguments, **options) is False

    def test_contradictory_arguments_are_rejected(self, api: Api, kind: str) -> None:
        wrong: list[dict[str, Any]] = [
            {"blocking": False, "timeout": 1},
            {"blocking": False, "timeout_s": 1},
            {"timeout": 1, "timeout_s": 1},
            {"timeout": -2},
        ]
        for options in wrong:
            with pytest.raises(ValueError, match="timeout"):
                api.run(getattr(api.store, kind)("x").acquire, **options)


@pytest.mark.long
def test_a_store_that_does_not_answer_is_not_taken_for_a_held_lock(store: kv.Client, servers: WatchedServers) -> None:
    store.put("k", 1)
    servers.holding, store._calls.timeout_s = True, 0.05
    with pytest.raises(kv.Timeout) as failure:
        store.lock("x").acquire(False)
    assert failure.value.outcome == "unknown"


def test_a_barrier_takes_a_timeout_and_raises_the_standard_errors(api: Api) -> None:
    with pytest.raises(kv.Timeout) as failure:
        api.run(api.store.barrier("x", parties=2).wait, 0.01)
    for error in (failure.value, pickle.loads(pickle.dumps(failure.value))):
        assert isinstance(error, threading.BrokenBarrierError)
        assert isinstance(error, asyncio.BrokenBarrierError)
    assert api.run(api.store.barrier("y", parties=1).wait, timeout=LONG_S) == 0


def test_a_queue_raises_the_errors_of_asyncio(api: Api) -> None:
    jobs = api.store.queue("jobs", maxsize=1)

    async def enqueue(t: Any) -> None:
        t.enqueue(jobs, 2)

    for call in (jobs.get_nowait, lambda: jobs.get(timeout=0.01), lambda: jobs.get_nowait_batch(2)):
        with pytest.raises(asyncio.QueueEmpty):
            api.run(call)
    api.run(jobs.put, 1)
    for call in (lambda: jobs.put_nowait(2), lambda: jobs.put(2, timeout=0.01), lambda: jobs.put_nowait_batch([2])):
        with pytest.raises(asyncio.QueueFull):
            api.run(call)
    with pytest.raises(asyncio.QueueFull):
        api.transact(enqueue)
