"""Contract tests that both the in-memory store and a store on Ray must pass.

A subclass supplies the fixtures `store` and `elapse`. `elapse(seconds)` returns when at least that much of the store's
time has passed. The tests may share one store, so each uses its own keys.
"""

from __future__ import annotations

import asyncio
import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors import kv
from raft_actors.kv.testing import crash
from tests.support import error_cases
from tests.support.kv.waiters import LONG_S, until

Elapse = Callable[[float], None]


class StoreContract:
    def test_connect_start_and_an_unpickled_client_reach_the_same_store(self, store: kv.Client) -> None:
        started = kv.start(store.group)
        for client in (started, kv.connect(store.group), pickle.loads(pickle.dumps(store))):
            with client:
                client.append("found", "x")
        assert (store.get("found"), store.began, started.began) == ("xxx", "created", "running")

    def test_values_are_copies_and_versions_rise(self, store: kv.Client) -> None:
        value = {"a": [1]}
        version = store.put("value", value)
        value["a"].append(2)
        assert store.get_versioned("value") == kv.types.Versioned(value={"a": [1]}, version=version)
        assert store.put("value", range(3), if_version=version) > version > 10**15
        for consistency in ("linearizable", "lease"):
            assert store.get("value", consistency=consistency) == range(3)
        with pytest.raises(kv.VersionMismatch):
            store.put("value", 3, if_version=version)

    def test_limits_and_the_quota_hold(self, store: kv.Client) -> None:
        with error_cases.VALUE_TOO_LARGE.raises():
            store.put("large", bytes(2**20 + 1))
        store.put_many({f"large/{number}": bytes(2**20) for number in range(7)})
        assert store.delete_prefix("large/") == 7
        before = store.quota().state_bytes_max
        store.set_quota(1)
        with pytest.raises(kv.StoreFull):
            store.put("large", 1)
        store.set_quota(before)

    def test_a_transaction_conflicts_with_a_write(self, store: kv.Client) -> None:
        def conflict() -> None:
            with ThreadPoolExecutor(1) as other, store.transaction() as t:
                t.put("conflict", t.get("conflict", 0) + 1)
                other.submit(store.put, "conflict", 7).result()

        with pytest.raises(kv.Conflict):
            conflict()
        assert store.get("conflict") == 7

    def test_a_lock_excludes_threads(self, store: kv.Client) -> None:
        def add(_: int) -> None:
            with kv.connect(store.group, timeout_s=LONG_S) as own, own.lock("threads") as held:
                own.put("threads", own.get("threads", 0) + 1, fence=held)

        with ThreadPoolExecutor(4) as threads:
            list(threads.map(add, range(20)))
        assert store.get("threads") == 20

    def test_coroutines_can_wait_on_a_queue_and_a_barrier(self, store: kv.Client) -> None:
        async def consume() -> int:
            await store.aio.barrier("aio", parties=2).wait()
            async with await store.aio.queue("aio").claim() as claim:
                return claim.value

        async def main() -> None:
            consuming = asyncio.create_task(consume())
            await store.aio.barrier("aio", parties=2).wait()
            await store.aio.queue("aio").put(7)
            assert await consuming == 7
            with pytest.raises(kv.errors.UseAio):
                store.get("aio")

        asyncio.run(main())

    def test_a_watch_reports_a_put_and_its_expiry(self, store: kv.Client, elapse: Elapse) -> None:
        with store.watch("expires") as watch:
            store.put("expires", 1, ttl_s=0.1)
            elapse(0.1)
            assert "expires" not in store
            assert [next(watch).kind for _ in range(2)] == ["put", "expired"]

    def test_a_failing_item_backs_off_and_becomes_a_dead_letter(self, store: kv.Client, elapse: Elapse) -> None:
        jobs = store.queue("failing", tries=2, backoff_s=(0.1, 0.1))
        jobs.put("job")
        jobs.put("later", delay_s=3600)
        for tries in (1, 2):
            claim = jobs.claim(timeout_s=0)
            assert claim.tries == tries
            claim.release(error="no")
            elapse(0.1)
        assert [(each.value, each.error) for each in jobs.dead_letters()] == [("job", "no")]
        with pytest.raises(kv.Empty):
            jobs.get(timeout=0.01)

    def test_leases_of_crashed_holders_expire_while_live_holders_keep_theirs(
        self, store: kv.Client, elapse: Elapse
    ) -> None:
        jobs, dying = store.queue("crashes"), kv.connect(store.group)
        jobs.put("job")
        with ThreadPoolExecutor(1) as thread, store.lock("living", ttl_s=5) as living:
            dying.put("crashes", 1, lease=dying.lease(ttl_s=5))
            held, claim = store.lock("crashes", ttl_s=5).acquire(), jobs.claim(ttl_s=5)
            waiting = thread.submit(store.lock("crashes", timeout_s=6 * LONG_S).acquire)
            until(lambda: len(store.contenders("crashes")) == 2)
            for holder in (dying, held, claim):
                crash(holder)
            held.release()
            with pytest.raises(kv.ClaimLost):
                claim.ack()
            with pytest.raises(kv.errors.ClientClosed):
                dying.get("crashes")
            assert ("crashes" in store, len(store.contenders("crashes")), jobs.state().claimed) == (True, 2, 1)
            elapse(5.15)
            assert ("crashes" in store, jobs.claim(timeout_s=0).tries) == (False, 2)
            waiting.result(LONG_S).release()
            store.put("living", 1, fence=living)
