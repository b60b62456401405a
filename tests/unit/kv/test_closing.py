"""`Client.close()` leaves no lock, lease or queue claim in the store, even if a request for one is still in flight.

The servers run in this process, and delay the answer to that request.
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.common.clock import REAL
from raft_actors.core.types import MemberId
from raft_actors.kv.protocol import queue_requests
from raft_actors.kv.recipes import lease as leases
from tests.support.kv.waiters import LONG_S, until
from tests.support.kv.watched import WatchedServers


class SlowServers(WatchedServers):
    """Holds back the answer to one command, or loses commands, until the test lets them pass."""

    def __init__(self) -> None:
        super().__init__()
        self.is_slow = False
        self.loses = False
        self.was_asked = threading.Event()
        self.go_on: Callable[[], None] = lambda: None

    def begin(
        self, member_id: MemberId, method: str, data: bytes, done: Callable[[bytes | None], None], operations: int = 0
    ) -> bool:
        def keep(answer: bytes | None) -> None:
            self.go_on = lambda: done(answer)
            self.was_asked.set()

        if not self.is_slow or method != "submit":
            return super().begin(member_id, method, data, done)
        if self.loses:
            keep(None)
            return True
        return super().begin(member_id, method, data, keep)


@pytest.fixture
def servers(monkeypatch: pytest.MonkeyPatch) -> SlowServers:
    """These servers continue when a closing client waits for them, and so never if it closes without waiting."""
    servers = SlowServers()

    def wait(_: float) -> None:
        if servers.is_slow:
            servers.is_slow = False
            servers.go_on()
        os.sched_yield()

    monkeypatch.setattr(REAL, "sleep", wait)
    monkeypatch.setattr(leases, "EXIT_S", LONG_S)
    return servers


def another_client(servers: SlowServers) -> kv.Client:
    servers.is_slow = False
    return kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers))


CALLS: dict[str, Callable[[Any], Any]] = {
    "lock": lambda store: store.lock("x").acquire(),
    "semaphore": lambda store: store.semaphore("x", permits=2).acquire(),
    "barrier": lambda store: store.barrier("x", parties=2).wait(),
    "claim": lambda store: store.queue("jobs", tries=1).claim(),
}


@pytest.mark.parametrize("call", CALLS)
class TestWhileAGrantIsInFlight:
    @pytest.fixture(autouse=True)
    def _slow(self, store: kv.Client, servers: SlowServers) -> None:
        store.queue("jobs").put("job")
        servers.is_slow = True

    def assert_nothing_is_left(self, servers: SlowServers) -> None:
        assert servers.group.machines[0].next_due_ms is None
        with another_client(servers) as other:
            assert other.queue("jobs").get_nowait() == "job"  # its one try is not used up

    def test_a_thread_leaves_nothing(self, store: kv.Client, servers: SlowServers, call: str) -> None:
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(CALLS[call], store)
            assert servers.was_asked.wait(LONG_S)
            store.close()
            with pytest.raises(kv.errors.ClientClosed):
                waiting.result(LONG_S)
        self.assert_nothing_is_left(servers)

    @pytest.mark.parametrize("is_cancelled", [False, True])
    def test_a_coroutine_leaves_nothing(
        self, store: kv.Client, servers: SlowServers, call: str, is_cancelled: bool
    ) -> None:
        """The coroutine cannot release anything itself: `close` blocks its loop."""

        async def main() -> None:
            waiting = asyncio.create_task(CALLS[call](store.aio))
            assert await asyncio.to_thread(servers.was_asked.wait, LONG_S)
            if is_cancelled:
                waiting.cancel()
                await asyncio.wait([waiting])
            store.close()
            with pytest.raises(asyncio.CancelledError if is_cancelled else kv.errors.ClientClosed):
                await waiting

        asyncio.run(main())
        self.assert_nothing_is_left(servers)

    def test_an_exit_leaves_nothing(self, store: kv.Client, servers: SlowServers, call: str) -> None:
        with ThreadPoolExecutor(1) as threads:
            threads.submit(CALLS[call], store)
            assert servers.was_asked.wait(LONG_S)
            leases._end_all()
            store._calls.close()  # as the next exit hook does
        self.assert_nothing_is_left(servers)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_a_release_in_flight_is_completed(store: kv.Client, servers: SlowServers, is_cancelled: bool) -> None:
    async def main() -> None:
        held = await store.aio.lock("x").acquire()
        servers.is_slow = servers.loses = True
        releasing = asyncio.create_task(held.release())
        assert await asyncio.to_thread(servers.was_asked.wait, LONG_S)
        if is_cancelled:  # the release continues in the background
            releasing.cancel()
            await asyncio.wait([releasing])
        store.close()
        await asyncio.wait([releasing])

    asyncio.run(main())
    assert servers.group.machines[0].next_due_ms is None


def test_close_sends_nothing_for_leases_that_have_ended(store: kv.Client, servers: SlowServers) -> None:
    jobs = store.queue("jobs")
    jobs.put("job")
    with store.lock("x") as held, store.lease() as lease, jobs.claim() as job:
        assert jobs.claim(timeout_s=0) is None
    before = servers.group.index
    store.close()
    assert servers.group.index == before
    assert not any(each.alive for each in (held, lease, job))


@pytest.mark.long
def test_an_unanswered_request_does_not_block_close(
    store: kv.Client, servers: SlowServers, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leases, "EXIT_S", 0.01)
    store.put("a", 1)
    servers.holding = True
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(store.lock("x").acquire)
        until(lambda: not servers._held.empty())
        store.close()
        with pytest.raises(kv.errors.ClientClosed):
            waiting.result(LONG_S)


@pytest.mark.parametrize("ending", ["close", "exit"])
def test_a_cancelled_get_puts_its_item_back_first(
    store: kv.Client, servers: SlowServers, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    """The store has removed the item, and the answer to the acknowledgement is on its way."""
    acknowledge = queue_requests.acknowledge

    def slow_down(*arguments: Any) -> Any:
        servers.is_slow = True
        return acknowledge(*arguments)

    async def main() -> None:
        getting = asyncio.create_task(store.aio.queue("jobs").get())
        assert await asyncio.to_thread(servers.was_asked.wait, LONG_S)
        getting.cancel()
        await asyncio.wait([getting])

    store.queue("jobs").put("job")
    with monkeypatch.context() as patched:
        patched.setattr(queue_requests, "acknowledge", slow_down)
        patched.setattr(leases.HeldLease, "_send_end", lambda lease, _: lease.mark_settled())  # no other wait helps
        asyncio.run(main())
        if ending == "exit":
            leases._end_all()
            store._calls.close()
        else:
            store.close()
    with another_client(servers) as other:
        assert other.queue("jobs").get_nowait() == "job"
