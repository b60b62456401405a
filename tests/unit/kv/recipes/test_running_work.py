"""Closing a client, or exiting, must not release a lock, lease or claim while code is still running under it.

Another process could otherwise acquire it at the same time. `store` is a real client of in-memory servers
(tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from types import FrameType
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.recipes import lease as leases
from raft_actors.kv.recipes import renewal
from tests.support.kv.waiters import LONG_S, contender_count, until
from tests.support.kv.watched import WatchedServers

ACQUIRE: dict[str, Callable[[Any], Any]] = {
    "lock": lambda store: store.lock("x").acquire(),
    "semaphore": lambda store: store.semaphore("x", permits=2).acquire(),
    "election": lambda store: store.election("x").lead().acquire(),
    "lease": lambda store: store.lease(),
    "claim": lambda store: store.queue("jobs").claim(),
    "batch": lambda store: store.queue("jobs").claim_many(2),
}
ENTER = ACQUIRE | {
    "with lock": lambda store: store.lock("x"),
    "with semaphore": lambda store: store.semaphore("x", permits=2),
    "with election": lambda store: store.election("x").lead(),
}


@pytest.fixture(params=list(ACQUIRE))
def acquire(request: pytest.FixtureRequest) -> Callable[[Any], Any]:
    return ACQUIRE[request.param]


@pytest.fixture
def other(store: kv.Client, servers: WatchedServers) -> Iterator[kv.Client]:
    """A second client of the process, which keeps their sender open."""
    with kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as given:
        given.queue("jobs").put("job")
        yield given


@pytest.fixture(params=["close", "exit"])
def end(request: pytest.FixtureRequest, store: kv.Client) -> Callable[[], None]:
    return store.close if request.param == "close" else leases._end_all


@pytest.mark.parametrize("enter", ENTER.values(), ids=list(ENTER))
def test_a_lease_is_kept_until_its_block_ends(store: kv.Client, other: kv.Client, enter: Any, end: Any) -> None:
    def work() -> None:
        with enter(store) as held:
            end()
            assert (held.alive, renewal._renewer.held(), contender_count(other)) == (False, [], 1)

    with pytest.raises(kv.LeaseEnded):
        work()
    until(lambda: contender_count(other) == 0)


def test_a_thread_whose_join_was_interrupted_keeps_its_lease(
    store: kv.Client, other: kv.Client, acquire: Any, end: Any
) -> None:
    """Ray's handler of SIGTERM raises `SystemExit` in the main thread, which mostly waits for its workers."""
    interrupted, done = threading.Event(), threading.Event()

    def interrupt(_: int, frame: FrameType | None) -> None:
        if frame is not None and frame.f_code.co_name in ("join", "_wait_for_tstate_lock") and not interrupted.is_set():
            interrupted.set()
            raise SystemExit

    def work() -> None:
        held = acquire(store)
        while not interrupted.wait(0.01):
            signal.pthread_kill(main_id, signal.SIGUSR1)
        done.wait(LONG_S)
        held.end()

    main_id, thread = threading.get_ident(), threading.Thread(target=work)
    previous = signal.signal(signal.SIGUSR1, interrupt)
    try:
        thread.start()
        with pytest.raises(SystemExit):
            thread.join(LONG_S)
        end()
        assert contender_count(other) == 1
    finally:
        interrupted.set()
        done.set()
        until(lambda: thread not in threading.enumerate())
        signal.signal(signal.SIGUSR1, previous)
    until(lambda: contender_count(other) == 0)


def test_a_living_thread_keeps_its_lease(store: kv.Client, other: kv.Client, acquire: Any, end: Any) -> None:
    with ThreadPoolExecutor(1) as threads:
        held = threads.submit(acquire, store).result(LONG_S)
        end()
        assert (held.alive, contender_count(other)) == (False, 1)
        with pytest.raises(kv.LeaseEnded), held:
            pytest.fail("no block begins any more")
        threads.submit(held.end).result(LONG_S)
    until(lambda: contender_count(other) == 0)


@pytest.mark.parametrize("how", ["plainly", "for a block", "through another task", "from another task's call"])
def test_a_living_task_keeps_its_lease(store: kv.Client, other: kv.Client, acquire: Any, how: str) -> None:
    async def work(began: asyncio.Event, closed: asyncio.Event, given: Any) -> None:
        acquiring = given or acquire(store.aio)
        held = await (asyncio.shield(acquiring) if how == "through another task" else acquiring)
        began.set()
        if how == "for a block":
            with pytest.raises(kv.LeaseEnded):
                async with held:
                    await asyncio.Event().wait()
        else:
            await closed.wait()
            await held.end()

    async def main() -> None:
        began, closed = asyncio.Event(), asyncio.Event()
        given = acquire(store.aio) if how == "from another task's call" else None
        working = asyncio.create_task(work(began, closed, given))
        await began.wait()
        store.close()
        assert other._calls.submit(other._requests.contenders("", None)).result(LONG_S)  # the task has not run
        closed.set()
        await asyncio.wait_for(working, LONG_S)

    asyncio.run(main())
    until(lambda: contender_count(other) == 0)


@pytest.mark.parametrize("owner", ["the closing thread", "an ended thread", "an ended task"])
def test_a_lease_is_released_if_no_work_can_run_under_it(
    store: kv.Client, other: kv.Client, acquire: Any, owner: str
) -> None:
    held = []

    async def in_a_task() -> None:
        held.append(await acquire(store.aio))

    if owner == "an ended task":
        asyncio.run(in_a_task())
    elif owner == "an ended thread":
        thread = threading.Thread(target=lambda: held.append(acquire(store)))
        thread.start()
        thread.join(LONG_S)
    else:
        held.append(acquire(store))
    assert contender_count(other) == 1
    store.close()
    until(lambda: contender_count(other) == 0)
