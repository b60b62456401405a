"""`store.election` and `store.barrier`.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). `enter` adds a contender that does nothing
further, like a process that has died. `clocks.pass_time` advances time; with `awake=False` the client is paused and
renews nothing. While `servers.holding` is set, requests wait unanswered until the test releases them.
"""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.kv.protocol import lease_requests
from raft_actors.kv.recipes import renewal
from raft_actors.kv.recipes.lease import HeldLease
from raft_actors.protocol.application_messages import LogFull
from tests.support import error_cases
from tests.support.kv.apis import outside
from tests.support.kv.clocks import Clocks
from tests.support.kv.waiters import LONG_S, contender_count, enter, until
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.quick


class TestAnElection:
    def test_the_next_candidate_leads_when_the_leader_finishes(self, store: kv.Client) -> None:
        election, terms = store.election("x"), list[int]()
        begun, may_end = threading.Event(), threading.Event()

        def lead(term: kv.types.Permit) -> int:
            terms.append(term.fence)
            begun.set()
            assert may_end.wait(LONG_S)
            return len(terms)

        with ThreadPoolExecutor(3) as threads:
            candidates = [threads.submit(store.election("x").run, lead) for _ in range(3)]
            assert begun.wait(LONG_S)
            until(lambda: contender_count(store) == 3)
            assert len(terms) == 1
            may_end.set()
            assert sorted(each.result(LONG_S) or 0 for each in candidates) == [1, 2, 3]
        assert terms == sorted(set(terms))
        with election.lead() as term:
            store.put("a", 1, fence=term)

    def test_cancel_ends_waiting_candidates_and_the_election_can_be_reused(self, store: kv.Client) -> None:
        """After `cancel()` kazoo's next `run()` returns at once without leading."""
        election = store.election("x")
        election.cancel()
        with store.lock("x"), ThreadPoolExecutor(2) as threads:
            running = threads.submit(election.run, lambda _: "led")
            leading = threads.submit(election.lead().acquire)
            until(lambda: contender_count(store) == 3)
            election.cancel()
            assert running.result(LONG_S) is None
            with pytest.raises(kv.errors.Cancelled):
                leading.result(LONG_S)
            until(lambda: contender_count(store) == 1)
        assert election.run(lambda _: "led") == "led"

    @pytest.mark.long
    def test_cancel_reaches_a_candidate_that_is_just_rejoining(
        self, store: kv.Client, clocks: Clocks, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        election = store.election("x")
        withdraw = HeldLease.withdraw

        def cancelled_meanwhile(lease: HeldLease) -> None:
            monkeypatch.setattr(HeldLease, "withdraw", withdraw)
            withdraw(lease)
            election.cancel()

        with store.lock("x"), ThreadPoolExecutor(1) as threads:
            running = threads.submit(election.run, lambda _: "led")
            until(lambda: contender_count(store) == 2)
            monkeypatch.setattr(HeldLease, "withdraw", cancelled_meanwhile)
            store.end_lease(store.contenders()[1].lease_id)
            clocks.pass_time(6)  # the next renewal discovers that the lease has ended
            try:
                assert running.result(LONG_S) is None
            finally:
                election.cancel()

    def test_a_waiting_candidate_outlasts_a_store_that_rejects_writes(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr("raft_actors.kv.recipes.wait_queue.PAUSE_S", 0.01)
        store.put("a", 1)
        servers.group.rejection = LogFull(is_disk=False, why="a long log")
        with pytest.raises(kv.errors.LogFull):  # a call with a timeout raises the cause
            store.lock("x").acquire(timeout_s=0.05)
        with ThreadPoolExecutor(2) as threads:
            running = threads.submit(store.election("x").run, lambda _: "led")
            cancelled = store.election("x")
            ended = threads.submit(cancelled.run, lambda _: "led")
            until(lambda: bool(cancelled.lead()._attempts))
            cancelled.cancel()
            assert ended.result(LONG_S) is None
            assert not running.done()
            servers.group.rejection = None
            assert running.result(LONG_S) == "led"

    def test_others_see_who_leads(self, store: kv.Client) -> None:
        seen = store.election("x").observe()
        assert next(seen) is None
        with ThreadPoolExecutor(1) as threads:
            for _ in range(3):
                waiting = threads.submit(next, seen)
                with store.election("x").lead() as term:
                    leader = waiting.result(LONG_S)
                    assert leader is not None
                    assert (leader.fence, leader.holder.process is not None) == (term.fence, True)
                    waiting = threads.submit(next, seen)
                assert waiting.result(LONG_S) is None
        seen.close()  # type: ignore[attr-defined]

    @pytest.mark.long
    def test_elections_work_in_coroutines(self, store: kv.Client) -> None:
        async def main() -> None:
            election = store.aio.election("x")

            async def lead(term: kv.types.AsyncPermit) -> int:
                return term.fence

            first = await election.run(lead)
            async with election.lead() as term:
                assert first is not None
                assert term.fence > first
                waiting = asyncio.create_task(election.run(lead))
                await asyncio.sleep(0.02)
                election.cancel()
                assert await waiting is None
                async for leader in election.observe():
                    assert leader is not None
                    assert leader.fence == term.fence
                    break

        asyncio.run(main())


class TestABarrier:
    def test_parties_pass_in_groups_of_the_barriers_size(self, store: kv.Client) -> None:
        barrier = store.barrier("x", parties=3)
        with ThreadPoolExecutor(6) as threads:
            meetings = [each.result(LONG_S) for each in [threads.submit(barrier.wait) for _ in range(6)]]
        groups = {meeting.number for meeting in meetings}
        assert len(groups) == 2
        for group in groups:
            assert sorted(meeting for meeting in meetings if meeting.number == group) == [0, 1, 2]
        until(lambda: contender_count(store) == 0)

    def test_a_party_that_timed_out_does_not_count(self, store: kv.Client) -> None:
        with pytest.raises(kv.Timeout, match="fewer than 2 arrived"):
            store.barrier("x", parties=2).wait(timeout_s=0.05)
        until(lambda: contender_count(store) == 0)
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(store.barrier("x", parties=2).wait)
            until(lambda: contender_count(store) == 1)
            assert store.contenders()[0].permits == 0
            with error_cases.SETTINGS_DIFFER.raises():
                store.barrier("x", parties=3).wait()
            with store.lock("x"):  # a lock with the same name is independent
                pass
            assert not waiting.done()
            assert asyncio.run(store.aio.barrier("x", parties=2).wait()).number == waiting.result(LONG_S).number

    @pytest.mark.long
    def test_a_party_that_times_out_and_retries_counts_once(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        store.put("a", 1)
        monkeypatch.setattr("raft_actors.kv.recipes.barrier.CONFIRM_S", 0.1)
        servers.holding, store._calls.timeout_s = True, 0.05
        with pytest.raises(kv.Timeout, match="has not answered"):
            store.barrier("x", parties=2).wait(timeout_s=0.05)
        store._calls.timeout_s = LONG_S
        with ThreadPoolExecutor(1) as threads:
            again = threads.submit(store.barrier("x", parties=2).wait, timeout_s=0.3)
            time.sleep(0.05)
            servers.holding = False
            while not servers._held.empty():
                servers.release()
            with pytest.raises(kv.Timeout, match="fewer than 2 arrived"):
                again.result(LONG_S)
        for _ in range(50):
            with pytest.raises(kv.Timeout):
                store.barrier("x", parties=2).wait(timeout_s=0.002)

    def test_a_party_that_died_and_came_back_counts_once(self, store: kv.Client) -> None:
        """Its old entry stays until the lease expires. The others must neither count that entry nor wait for it."""
        enter(store, "x", parties=3)
        with ThreadPoolExecutor(3) as threads:
            waiting = [threads.submit(store.barrier("x", parties=3).wait) for _ in range(2)]
            until(lambda: contender_count(store) == 3)
            time.sleep(0.1)
            assert not any(each.done() for each in waiting)
            meeting = store.barrier("x", parties=3).wait()
            assert {each.result(LONG_S).number for each in waiting} == {meeting.number}
        until(lambda: contender_count(store) == 1)

    def confirmed_beside_a_slow_party(self, servers: WatchedServers) -> bool:
        """Whether a waiter has seen that all have arrived, and has nothing more to do."""
        machine: Any = servers.group.machines[0]
        is_told = any(lease.renew_every_s < 1 for lease in renewal._renewer.held())
        return is_told and len(machine._waits.barriers._queues[b"x"].confirmed) == 1

    @pytest.mark.long
    def test_a_party_killed_three_seconds_ago_does_not_open_the_barrier(
        self, store: kv.Client, servers: WatchedServers, clocks: Clocks
    ) -> None:
        """The survivor's event loop stands still while the other party arrives and is killed."""

        async def main() -> None:
            waiting = asyncio.ensure_future(store.aio.barrier("x", parties=2).wait(timeout_s=0.3))
            while not (servers.group.machines[0].gauges()["leases"] or waiting.done()):
                await asyncio.sleep(0.001)
            outside(lambda: enter(store, "x", parties=2))
            clocks.pass_time(3, awake=False)
            with pytest.raises(kv.Timeout, match="fewer than 2 arrived"):
                await waiting

        asyncio.run(main())

    def test_a_silent_party_is_asked_to_confirm_again(
        self, store: kv.Client, servers: WatchedServers, clocks: Clocks
    ) -> None:
        slow = enter(store, "x", parties=2)
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(store.barrier("x", parties=2).wait, timeout_s=3 * LONG_S)
            until(lambda: self.confirmed_beside_a_slow_party(servers))
            clocks.pass_time(3, awake=False)
            store._calls.wait(lease_requests.confirm(slow.lease_id, "b"))
            assert waiting.result(LONG_S) == 1

    def test_a_party_that_waits_for_a_slow_one_stays_counted(
        self, store: kv.Client, servers: WatchedServers, clocks: Clocks
    ) -> None:
        slow, clocks.store = enter(store, "x", parties=2), store
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(store.barrier("x", parties=2).wait, timeout_s=3 * LONG_S)
            until(lambda: self.confirmed_beside_a_slow_party(servers))
            clocks.pass_time(3)
            assert store._calls.wait(lease_requests.confirm(slow.lease_id, "b")).holds
            assert waiting.result(LONG_S) == 1

    @pytest.mark.long
    def test_a_party_that_is_notified_late_has_still_passed(
        self, store: kv.Client, servers: WatchedServers, clocks: Clocks, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The others have counted this party, so it must not wait for the next round, even after `ttl_s`."""
        monkeypatch.setattr("raft_actors.kv.recipes.watch_hub.HOLD_MS", 0)
        monkeypatch.setattr("raft_actors.kv.recipes.watch_hub.LATE_S", 0.1)  # it soon asks again
        machine: Any = servers.group.machines[0]
        other = enter(store, "x", parties=3)
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(store.barrier("x", parties=3).wait)
            until(lambda: contender_count(store) == 2)
            enter(store, "x", parties=3)
            until(lambda: len(machine._waits.barriers._queues[b"x"].confirmed) == 2)
            servers.silence(*servers.group.members)
            clocks.now_s += 16
            checks: list[object] = []
            monkeypatch.setattr(kv.types.Barrier, "_report", lambda *_: checks.append(None))
            until(lambda: len(checks) > 1 or waiting.done())  # it has consulted the clock in between
            passed = store._calls.wait(lease_requests.confirm(other.lease_id, "b"))
            assert passed.holds
            servers.silence()
            assert waiting.result(LONG_S).number == passed.cohort
