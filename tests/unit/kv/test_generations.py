"""A client keeps running while its store is restored from a backup or recreated (a new *generation*).

Each scan, transaction, watch, version or permit from before must either raise a clear error or start afresh. `store` is
a real client of in-memory servers (tests/unit/kv/conftest.py). Tests with the `api` fixture run twice: with blocking
calls, and with `store.aio`. `await done(x)` awaits `x` only with `store.aio`. `outside(f)` runs `f` outside the current
transaction.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import end_clients
from raft_actors.kv import client
from raft_actors.kv.protocol import queue_requests
from raft_actors.kv.protocol.requests import LeaseToken, Requests
from raft_actors.kv.recipes import queue_calls
from raft_actors.kv.server import keyspace, queues
from tests.support.kv.apis import Api, done, outside
from tests.support.kv.waiters import LONG_S, contender_count, recreate, restore, until
from tests.support.kv.watched import WatchedServers

GoBack = Callable[[], None]


@pytest.fixture(params=["restored", "recreated"])
def reset_store(request: pytest.FixtureRequest, store: kv.Client, servers: WatchedServers) -> GoBack:
    """Returns a function that empties the store, by restoring it (which keeps the session) or by recreating it."""
    store.delete("opens the session")
    saved = servers.group.save()

    def replace_store() -> None:
        with servers.lock:
            restore(servers, saved, pause_ms=0) if request.param == "restored" else recreate(servers)
            servers.pass_time()

    return replace_store


def before_second(monkeypatch: pytest.MonkeyPatch, request: str, action: Callable[[], object]) -> None:
    """Runs the action before the client builds its second request of this kind."""
    builder = Requests if hasattr(Requests, request) else queue_requests
    build, built = getattr(builder, request), []

    def counted(*given: Any) -> Any:
        built.append(request)
        if len(built) == 2:
            action()
        return build(*given)

    monkeypatch.setattr(builder, request, counted)


class TestACallOfSeveralRequests:
    @pytest.mark.parametrize("consistency", ["linearizable", "lease", "stale"])
    @pytest.mark.parametrize("has_noticed", [False, True])
    def test_a_scan_mixes_no_two_states(
        self, store: kv.Client, api: Api, reset_store: GoBack, consistency: str, has_noticed: bool
    ) -> None:
        store.put_many({"a": "old", "b": "old"})
        items = api.store.scan_iter(limit=1, consistency=consistency)
        assert api.next(items) == ("a", "old")
        reset_store()
        if has_noticed:
            store.put("b", "new")
        with pytest.raises(kv.errors.GenerationChanged, match="read from the beginning") as caught:
            api.next(items)
        assert pickle.loads(pickle.dumps(caught.value)).outcome == "not_done"

    def test_a_scan_that_begins_afterwards_is_not_affected(self, store: kv.Client, servers: WatchedServers) -> None:
        store.put_many({"a": 1, "b": 2})
        restore(servers, servers.group.save())
        assert dict(store.scan_iter(limit=1)) == {"a": 1, "b": 2}

    @pytest.mark.parametrize("call", ["peek", "dead_letters", "names"])
    def test_a_listing_mixes_no_two_states(
        self, store: kv.Client, api: Api, reset_store: GoBack, monkeypatch: pytest.MonkeyPatch, call: str
    ) -> None:
        monkeypatch.setattr(queue_calls, "ITEMS_SHOWN_MAX", 1)
        monkeypatch.setattr(client, "NAMES_MAX", 1)
        jobs = store.queue("jobs", tries=1)
        jobs.put_nowait_batch([1, 2])
        jobs.claim().release(count_try=True)
        before_second(monkeypatch, call, reset_store)
        with pytest.raises(kv.errors.GenerationChanged):
            api.run(getattr(api.store if call == "names" else api.store.queue("jobs"), call))

    @pytest.mark.parametrize("call", ["delete_prefix", "purge"])
    def test_a_deletion_whose_first_step_is_undone_does_not_succeed(
        self, store: kv.Client, servers: WatchedServers, api: Api, monkeypatch: pytest.MonkeyPatch, call: str
    ) -> None:
        monkeypatch.setattr(keyspace, "STEP_WORK_MAX", 1)
        monkeypatch.setattr(queues, "PURGED_MAX", 1)
        store.put_many({"a/1": 1, "a/2": 2})
        store.queue("jobs").put_nowait_batch([1, 2])
        before_second(monkeypatch, call, partial(restore, servers, servers.group.save()))
        delete = partial(api.store.delete_prefix, "a/") if call == "delete_prefix" else api.store.queue("jobs").delete
        with pytest.raises(kv.errors.GenerationChanged, match="partly done") as caught:
            api.run(delete)
        assert caught.value.outcome == "unknown"

    @pytest.mark.parametrize("reads_again", [False, True])
    def test_a_transaction_runs_again(self, store: kv.Client, api: Api, reset_store: GoBack, reads_again: bool) -> None:
        store.put("a", 10)
        seen: list[int] = []

        async def copy(t: Any) -> None:
            seen.append(await done(t.get("a", 0)))
            if len(seen) == 1:
                outside(reset_store)
            if reads_again:
                await done(t.get("c"))
            t.put("b", seen[-1])

        api.transact(copy)
        assert (seen, store.get("b")) == ([10, 0], 0)


class TestAFlush:
    """`flush` promises that all earlier writes are archived, so it must raise if a restore may have lost some."""

    @pytest.mark.parametrize("writes_again", [False, True])
    def test_flush_reports_lost_writes_once(self, api: Api, reset_store: GoBack, writes_again: bool) -> None:
        api.run(api.store.put, "a", "lost")
        reset_store()
        if writes_again:
            api.run(api.store.put, "b", "kept")
        with pytest.raises(kv.errors.GenerationChanged, match="may be lost"):
            api.run(api.store.flush)
        api.run(api.store.flush)

    @pytest.mark.parametrize("is_recovery", [False, True])
    def test_flush_reports_a_recovery_by_the_same_process_but_not_a_deletion(
        self, store: kv.Client, servers: WatchedServers, reset_store: GoBack, is_recovery: bool
    ) -> None:
        """Recovering and deleting a store both call `end_clients`. A recovery may lose writes that the user wants to
        keep, so the next flush must raise, even if another client has seen the new generation first."""
        store.put("a", "lost")
        end_clients(store.group, keep_unflushed=is_recovery)
        reset_store()
        with kv.Client(store.group, make_client=lambda: GroupClient(store.group, servers)) as other_client:
            other_client.get("a")
        with pytest.raises(kv.errors.GenerationChanged) if is_recovery else nullcontext():
            store.flush()
        store.flush()
        end_clients(store.group)

    def test_flush_does_not_report_flushed_writes_or_a_lock(self, store: kv.Client, reset_store: GoBack) -> None:
        with store.lock("x"):
            store.put("a", "flushed")
            store.flush()
        reset_store()
        store.put("b", "kept")
        store.flush()

    def test_flush_without_own_writes_reports_a_restore_since_the_last_call(
        self, store: kv.Client, reset_store: GoBack
    ) -> None:
        store.flush()
        reset_store()
        with pytest.raises(kv.errors.GenerationChanged):
            store.flush()


class TestAWaiter:
    def test_a_watch_reports_the_difference(self, store: kv.Client, api: Api, reset_store: GoBack) -> None:
        store.put("a", 1)
        changes = api.run(api.store.watch)
        assert api.next(changes).key == "a"
        reset_store()
        store.put("b", 2)
        told = [api.next(changes) for _ in range(2)]
        changes.close()
        assert [(each.key, each.kind) for each in told] == [("a", "deleted"), ("b", "put")]
        assert told[0].after_gap

    def test_a_watch_does_not_resume_from_a_lost_version(self, store: kv.Client, reset_store: GoBack) -> None:
        version = store.put("a", 1)
        reset_store()
        store.put("b", 2)
        with pytest.raises(kv.HistoryGone):
            store.watch(since=version)

    def test_wait_for_sees_a_value_that_comes_back(self, store: kv.Client, servers: WatchedServers, api: Api) -> None:
        store.put("a", "old")
        saved = servers.group.save()
        store.put("a", "lost")
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(api.run, api.store.wait_for, "a", "old".__eq__, timeout_s=LONG_S)
            until(lambda: any(map(len, servers.watchers.values())))
            restore(servers, saved)
            servers.pass_time()
            assert waiting.result(LONG_S / 2) == "old"

    def test_a_lock_waiter_queues_again(self, store: kv.Client, api: Api, reset_store: GoBack) -> None:
        lost = store.lock("x").acquire()
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(api.run, api.store.lock("x").acquire, timeout_s=LONG_S)
            until(lambda: contender_count(store) == 2)
            reset_store()
            assert waiting.result(LONG_S).fence > lost.fence

    def test_a_barrier_party_counts_once_or_gets_lease_ended(
        self, store: kv.Client, api: Api, reset_store: GoBack
    ) -> None:
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(api.run, api.store.barrier("b", parties=2).wait, timeout_s=LONG_S)
            until(lambda: contender_count(store) == 1)
            reset_store()
            until(lambda: waiting.done() or contender_count(store) == 1)
            if waiting.done():  # it was asking at that moment, and the barrier may have opened
                assert isinstance(waiting.exception(), kv.LeaseEnded)
            else:
                assert (store.barrier("b", parties=2).wait(timeout_s=LONG_S), waiting.result(LONG_S)) == (1, 0)

    def test_a_consumer_waits_again(self, store: kv.Client, api: Api, reset_store: GoBack) -> None:
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(api.run, api.store.queue("jobs").claim, timeout_s=LONG_S)
            until(lambda: store.queue("jobs").state().consumers == 1)
            reset_store()
            # The producer shares the consumer's session, which a new store lacks. If the next claim overtook the put,
            # the client would repeat the put, and then rightly report an unknown outcome.
            until(lambda: store.queue("jobs").state().consumers == 1)
            store.queue("jobs").put("job")
            assert waiting.result(LONG_S / 2).value == "job"


class TestAHandleOrANumber:
    def test_a_lost_version_matches_no_new_write(self, store: kv.Client, reset_store: GoBack) -> None:
        version = store.put("a", "lost")
        reset_store()
        store.put("a", "new")
        with pytest.raises(kv.VersionMismatch):
            store.put("a", "late", if_version=version)

    def test_an_old_permit_is_rejected_as_a_fence(self, store: kv.Client, reset_store: GoBack) -> None:
        token: LeaseToken = pickle.loads(pickle.dumps(store.lock("x").acquire()))
        reset_store()
        with store.lock("x"), pytest.raises(kv.NotHeld):
            store.put("a", 1, fence=token)

    def test_a_claim_acknowledges_no_other_item(self, store: kv.Client, reset_store: GoBack) -> None:
        jobs = store.queue("jobs")
        jobs.put("lost")
        lost = jobs.claim()
        reset_store()
        jobs.put("new")
        with jobs.claim() as job:
            with pytest.raises(kv.ClaimLost):
                lost.ack()
            assert (job.value, jobs.state().claimed) == ("new", 1)

    def test_a_queues_cursor_misses_no_new_item(self, store: kv.Client, reset_store: GoBack) -> None:
        jobs = store.queue("jobs")
        jobs.put_nowait_batch(["lost"] * 3)
        cursor = max(jobs.peek())
        reset_store()
        jobs.put("new")
        assert list(jobs.peek(start_after=cursor).values()) == ["new"]

    def test_handles_keep_their_settings_and_nothing_else(self, store: kv.Client, reset_store: GoBack) -> None:
        counter, jobs = store.counter("n"), store.queue("jobs", maxsize=1)
        limiter = store.rate_limiter("r", per_s=0.001, burst=1)
        for _ in range(2):
            assert counter.add() == 1
            jobs.put_nowait(1)
            limiter.take(timeout_s=0)
            with pytest.raises(kv.Full):
                jobs.put_nowait(2)
            with pytest.raises(kv.RateExceeded):
                limiter.take(timeout_s=0)
            reset_store()

    @pytest.mark.parametrize("consistency", ["lease", "stale"])
    def test_a_read_never_returns_a_value_from_before_the_restore(
        self, store: kv.Client, reset_store: GoBack, consistency: Any
    ) -> None:
        store.put("a", "lost")
        assert store.get("a", consistency=consistency) == "lost"
        reset_store()
        assert store.get("a", consistency=consistency) is None


def test_a_stores_flush_is_never_shed(store: kv.Client) -> None:
    """It waits for the bucket, so failing it early would make room for nothing."""
    assert not store._requests.flush(lambda: None).is_sheddable
