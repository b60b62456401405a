"""A restore ends all leases, and pauses new grants until surviving holders have had time to notice.

Otherwise an old and a new holder could use one lock at once. `store` is a real client of in-memory servers
(tests/unit/kv/conftest.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv.errors import GrantsPaused
from raft_actors.kv.protocol.commands import PAUSE_MS, encode_skip
from raft_actors.kv.recipes import renewal
from raft_actors.kv.server.leases import LEASE_KEYS_MAX
from tests.support.kv.clocks import Clocks
from tests.support.kv.store import Store
from tests.support.kv.waiters import LONG_S, contender_count, restore, until
from tests.support.kv.watched import WatchedServers

SKIP = encode_skip(10**15, from_a_state=True)
ACQUIRE: dict[str, Callable[[Any], Any]] = {
    "lock": lambda store: store.lock("x", ttl_s=300).acquire(),
    "semaphore": lambda store: store.semaphore("x", permits=2, ttl_s=300).acquire(),
    "lease": lambda store: store.lease(ttl_s=300),
    "claim": lambda store: store.queue("jobs").claim(ttl_s=300),
}


def hold(store: kv.Client, kind: str, api: str) -> Any:
    async def awaited() -> Any:
        return await ACQUIRE[kind](store.aio)

    return asyncio.run(awaited()) if api == "aio" else ACQUIRE[kind](store)


@pytest.mark.parametrize("api", ["blocking", "aio"])
@pytest.mark.parametrize("kind", ACQUIRE)
class TestAHolder:
    @pytest.fixture
    def held(self, store: kv.Client, servers: WatchedServers, clocks: Clocks, kind: str, api: str) -> Any:
        clocks.store = store
        store.queue("jobs").put("job")
        saved = servers.group.save()
        held = hold(store, kind, api)
        restore(servers, saved)
        return held

    def test_a_holder_notices_within_five_seconds(self, held: Any, clocks: Clocks) -> None:
        clocks.pass_time(5)
        until(lambda: not held.alive)

    @pytest.mark.parametrize("other", ["lock", "claim"])
    def test_a_holder_notices_when_another_call_of_its_process_meets_the_pause(
        self, store: kv.Client, held: Any, clocks: Clocks, other: str
    ) -> None:
        with pytest.raises(GrantsPaused):
            store.lock("y").try_acquire() if other == "lock" else store.queue("jobs").claim(fence=None, timeout_s=0)
        clocks.pass_time(renewal.POLL_S)
        until(lambda: not held.alive)

    def test_a_holder_notices_from_a_rejected_write(self, store: kv.Client, held: Any, kind: str) -> None:
        with pytest.raises(kv.LeaseEnded if kind == "lease" else kv.NotHeld):
            store.put("a", 1, **{"lease" if kind == "lease" else "fence": held})
        assert (held.alive, held.remaining_s) == (False, 0)


@pytest.mark.long
@pytest.mark.parametrize("api", ["blocking", "aio"])
def test_a_consumer_waits_out_the_pause(store: kv.Client, servers: WatchedServers, api: str) -> None:
    jobs = store.queue("jobs", tries=1)
    jobs.put("job")
    with jobs.claim():
        saved = servers.group.save()
    restore(servers, saved)
    index = servers.group.index
    with ThreadPoolExecutor(1) as threads:
        claiming = threads.submit(hold, store, "claim", api)
        until(lambda: servers.group.index > index)
        assert (jobs.qsize(), claiming.done()) == (1, False)
        servers.group.stamp_ms += PAUSE_MS
        job = claiming.result(LONG_S)
    assert (job.value, job.tries) == ("job", 1)


def test_a_plain_lease_is_no_fence_and_lives_on(store: kv.Client) -> None:
    with store.lease() as lease:
        with pytest.raises(kv.NotHeld):
            store.put("a", 1, fence=lease)
        assert lease.alive


def test_locks_leases_and_claims_in_the_backup_are_not_restored(store: kv.Client, servers: WatchedServers) -> None:
    jobs = store.queue("jobs", tries=1)
    jobs.put("job")
    with store.lock("x", ttl_s=3600), store.lease(ttl_s=3600) as lease, jobs.claim(ttl_s=3600):
        store.put("worker", 1, lease=lease)
        saved = servers.group.save()
    restore(servers, saved, pause_ms=0)
    assert (contender_count(store), store.get("worker")) == (0, None)
    with store.lock("x", timeout_s=0), jobs.claim(timeout_s=0) as job:
        assert (job.value, job.tries) == ("job", 1)


@pytest.mark.long
def test_leases_end_at_once_and_their_keys_go_in_steps() -> None:
    store = Store()
    leases = [store.grant() for _ in range(3)]
    for lease in leases:
        store.put_many({f"{lease}/{number}": 1 for number in range(LEASE_KEYS_MAX // 2 + 1)}, lease=lease)
    store.apply(SKIP)
    assert store.renew(*leases) == leases
    assert (len(store.machine), store.machine.next_due_ms) == (LEASE_KEYS_MAX + 2, 0)
    store.put(f"{leases[0]}/0", "the successor's")
    twin = Store()
    twin.machine.restore(map(memoryview, store.snapshot()))
    for stamp_ms, count, due_ms in ((1, LEASE_KEYS_MAX // 2 + 1, 0), (2, 1, PAUSE_MS), (PAUSE_MS, 1, None)):
        for each in (store, twin):
            each.pass_time(stamp_ms)
            assert (len(each.machine), each.machine.next_due_ms) == (count, due_ms)
        assert b"".join(store.snapshot()) == b"".join(twin.snapshot())
