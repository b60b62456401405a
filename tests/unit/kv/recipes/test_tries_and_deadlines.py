"""Locks, semaphores and barriers: `try_acquire`, races at the deadline, the pause after a restore, and settings.

At a deadline the store decides whether the caller got in, and not the caller's clock. `store` is a real client of
in-memory servers (tests/unit/kv/conftest.py). Tests with the `api` fixture run twice: with blocking calls, and with
`store.aio`. While `servers.holding` is set, requests wait unanswered until the test releases them.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import pickle
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest.mock import Mock

import pytest

from raft_actors import kv
from raft_actors.kv.calls import LoopWaiter
from raft_actors.kv.errors import GrantsPaused
from raft_actors.kv.protocol.commands import PAUSE_MS
from raft_actors.kv.recipes import renewal, shared_tries, wait_queue
from raft_actors.kv.recipes.watch_hub import Hub
from raft_actors.protocol.application_messages import LogFull
from tests.support import error_cases
from tests.support.kv.clocks import Clocks
from tests.support.kv.waiters import LONG_S, contender_count, enter, restore, until
from tests.support.kv.watched import WatchedServers

PERMITS: dict[str, Callable[..., Any]] = {
    "lock": lambda api: api.lock("x"),
    "semaphore": lambda api: api.semaphore("x", permits=1),
}
WAITS: dict[str, Callable[..., Any]] = {
    "lock": lambda api, **how: api.lock("x").acquire(**how),
    "semaphore": lambda api, **how: api.semaphore("x", permits=1).acquire(**how),
    "barrier": lambda api, **how: api.barrier("x", parties=2).wait(**how),
}
FULL = LogFull(is_disk=False, why="")
each_permit = pytest.mark.parametrize("make", PERMITS.values(), ids=list(PERMITS))
each_wait = pytest.mark.parametrize("wait", WAITS.values(), ids=list(WAITS))


@pytest.fixture(params=["blocking", "aio"])
def api(request: pytest.FixtureRequest, store: kv.Client) -> Any:
    return store.aio if request.param == "aio" else store


def done(result: Any) -> Any:
    """The result of a blocking call, or of its coroutine twin."""
    return asyncio.run(result) if inspect.iscoroutine(result) else result


def at_the_deadline(monkeypatch: pytest.MonkeyPatch, event: Callable[[], object]) -> None:
    """Lets the event happen once: after a caller's deadline has passed, and before it gives up."""
    give_up = wait_queue.WaitQueue._give_up

    def late(*arguments: Any) -> Any:
        monkeypatch.setattr(wait_queue.WaitQueue, "_give_up", give_up)
        with ThreadPoolExecutor(1) as threads:
            threads.submit(event).result(LONG_S)
        return give_up(*arguments)

    monkeypatch.setattr(wait_queue.WaitQueue, "_give_up", late)


@each_permit
class TestTryAcquire:
    def test_a_failed_try_is_one_command_and_changes_nothing(
        self, store: kv.Client, servers: WatchedServers, api: Any, make: Any
    ) -> None:
        assert not done(make(api).locked())
        held = done(make(api).try_acquire())
        assert done(make(api).locked())
        state, index = list(servers.group.machines[0].snapshot()), servers.group.index
        assert done(make(api).try_acquire()) is None
        with pytest.raises(kv.Timeout, match="no permit of the lock or semaphore 'x' was free") as rejected:
            done(make(api).acquire(timeout_s=0))
        assert rejected.value.outcome == "not_done"
        assert (list(servers.group.machines[0].snapshot()), servers.group.index) == (state, index + 2)
        done(held.release())
        assert not done(make(api).locked())

    @pytest.mark.long
    def test_exactly_one_of_many_concurrent_tries_succeeds(self, store: kv.Client, api: Any, make: Any) -> None:
        """In each round 32 callers try a free lock at the same moment."""
        with ThreadPoolExecutor(32) as threads:
            for _ in range(5):
                [held] = filter(None, threads.map(lambda _: done(make(api).try_acquire()), range(32)))
                assert contender_count(store) == 1
                done(held.release())


class TestTriesAtTheSameTime:
    @pytest.fixture(autouse=True)
    def unhurried(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(shared_tries, "SHARED_S", LONG_S)

    def test_concurrent_tries_share_a_command(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        """The first caller sends one at once, and the others share the next."""
        submit = Mock(wraps=store._calls.submit)
        monkeypatch.setattr(store._calls, "submit", submit)

        async def main() -> None:
            permits = await asyncio.gather(*(store.aio.lock("x").try_acquire() for _ in range(32)))
            assert len(list(filter(None, permits))) == 1

        asyncio.run(main())
        assert submit.call_count == 2
        assert shared_tries._forming == shared_tries._in_flight == {}

    @pytest.mark.parametrize("first_ends", ["rejected", "cancelled"])
    def test_a_try_does_not_use_the_answer_to_an_earlier_command(self, store: kv.Client, first_ends: str) -> None:
        """The lock may have been released between that command and this call."""

        async def main() -> None:
            waiter, answer = LoopWaiter(store._calls), asyncio.get_running_loop().create_future()
            first = asyncio.create_task(shared_tries.try_together(waiter, "x", lambda: answer))
            await asyncio.sleep(0)
            late = asyncio.create_task(store.aio.lock("x").try_acquire())
            await asyncio.sleep(0)
            answer.set_result(None) if first_ends == "rejected" else first.cancel()
            assert await late is not None

        asyncio.run(main())

    def test_a_caller_that_is_cancelled_decides_nothing_for_the_others(self, store: kv.Client) -> None:
        async def main() -> None:
            waiter, answer = LoopWaiter(store._calls), asyncio.get_running_loop().create_future()
            in_flight = asyncio.create_task(shared_tries.try_together(waiter, "x", lambda: answer))
            first, second = (asyncio.create_task(store.aio.lock("x").try_acquire()) for _ in range(2))
            await asyncio.sleep(0)
            first.cancel()
            assert await second is not None
            in_flight.cancel()

        asyncio.run(main())


class TestADeadline:
    @each_wait
    def test_a_short_timeout_still_waits_for_the_stores_first_answer(
        self, store: kv.Client, servers: WatchedServers, api: Any, wait: Any
    ) -> None:
        with ThreadPoolExecutor(2) as threads:
            if wait is WAITS["barrier"]:
                threads.submit(wait, store)
                until(lambda: contender_count(store) == 1)
            store.put("a", 1)
            servers.holding = True
            waiting = threads.submit(lambda: done(wait(api, timeout_s=0.005)))
            until(lambda: not servers._held.empty())
            time.sleep(0.02)
            servers.holding = False
            while not servers._held.empty():
                servers.release()
            assert waiting.result(LONG_S)

    @each_wait
    def test_a_long_timeout_outlasts_a_rejecting_store(
        self, servers: WatchedServers, api: Any, wait: Any, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        if wait is WAITS["barrier"]:
            store.barrier("x").configure(parties=1)
            wait = lambda api, **how: api.barrier("x").wait(**how)  # noqa: E731
        pauses = []

        async def pause(*_: object) -> None:
            pauses.append(servers.group.rejection)
            servers.group.rejection = None

        monkeypatch.setattr(wait_queue.WaitQueue, "_pause", pause)
        servers.group.rejection = FULL
        done(wait(api, timeout_s=LONG_S))
        assert pauses == [FULL]

    @each_permit
    def test_a_release_at_the_deadline_lets_the_waiter_acquire(
        self, store: kv.Client, api: Any, make: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        at_the_deadline(monkeypatch, make(store).acquire().release)
        store.put("a", 1, fence=done(make(api).acquire(timeout_s=0.1)))

    def test_an_arrival_at_the_deadline_lets_both_parties_pass(
        self, store: kv.Client, api: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        second = []
        with ThreadPoolExecutor(1) as threads:

            def arrive() -> None:
                second.append(threads.submit(store.barrier("x", parties=2).wait, timeout_s=LONG_S))
                until(lambda: contender_count(store) == 2)

            at_the_deadline(monkeypatch, arrive)
            first = done(api.barrier("x", parties=2).wait(timeout_s=0.1))
            assert (first, second[0].result(LONG_S), first.number) == (0, 1, second[0].result().number)
        assert (first.rank, pickle.loads(pickle.dumps(first)).number, f"{first}") == (0, first.number, "0")

    @pytest.mark.long
    @each_wait
    def test_an_unanswered_withdrawal_has_an_unknown_outcome(
        self, store: kv.Client, servers: WatchedServers, api: Any, wait: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def fail() -> None:
            store._calls.timeout_s, servers.answering = 0.05, False

        enter(store, "x")
        at_the_deadline(monkeypatch, fail)
        with pytest.raises(kv.Timeout, match="has not answered") as late:
            done(wait(api, timeout_s=0.1))
        assert late.value.outcome == "unknown"
        store._calls.timeout_s, servers.answering = LONG_S, True
        until(lambda: contender_count(store) == 1)


class TestAPartyThatLosesItsLease:
    def test_a_party_joins_again_if_it_cannot_have_been_counted(self, store: kv.Client, api: Any) -> None:
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(lambda: done(api.barrier("x", parties=2).wait()))
            until(lambda: contender_count(store) == 1)
            store.end_lease(store.contenders()[0].lease_id)
            store.barrier("x").configure(parties=1)
            store.barrier("x").wait()  # notifies those who wait
            assert waiting.result(LONG_S) == 0

    @pytest.mark.parametrize("error", [kv.LeaseEnded, kv.errors.Cancelled])
    def test_the_outcome_is_unknown_if_the_party_may_have_been_counted(
        self, store: kv.Client, api: Any, error: type[kv.OperationError]
    ) -> None:
        enter(store, "x", parties=2)
        barrier = api.barrier("x", parties=2)
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(lambda: done(barrier.wait()))
            until(lambda: len(renewal._renewer.held()) == 1)
            barrier.cancel() if error is kv.errors.Cancelled else renewal._renewer.held()[0].mark_ended()
            with pytest.raises(error, match="may have opened") as failure:
                waiting.result(LONG_S)
        assert failure.value.outcome == "unknown"

    def test_a_cancellation_notes_that_the_barrier_may_have_opened(self, store: kv.Client) -> None:
        async def main() -> None:
            waiting = asyncio.create_task(store.aio.barrier("x", parties=2).wait())
            await asyncio.to_thread(until, lambda: len(renewal._renewer.held()) == 1)
            waiting.cancel()
            with pytest.raises(asyncio.CancelledError, match="may have opened"):
                await waiting

        enter(store, "x", parties=2)
        asyncio.run(main())


@pytest.mark.long
@each_wait
def test_a_long_wait_logs_who_holds_the_lock(
    store: kv.Client, api: Any, wait: Any, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """For example, a restarted actor waits for the lock of its previous process."""
    monkeypatch.setattr(wait_queue, "REPORT_S", 0.5)
    monkeypatch.setattr("raft_actors.kv.recipes.subscription.POLL_S", 0.02)
    wait_queue._newest_report.cache_clear()
    held = store.lock("x").acquire()
    store._calls.timeout_s = 0.4
    with ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(lambda: done(wait(api)))
        until(lambda: "beginning with" in caplog.text or waiting.done())
        store._calls.timeout_s = LONG_S
        assert not waiting.done()
        held.release()
        if wait is WAITS["barrier"]:
            wait(store)
        else:
            assert f"holds with lease {held.id}" in caplog.text
        waiting.result(LONG_S)
    assert {record.levelno for record in caplog.records} == {logging.WARNING}


@pytest.mark.long
@pytest.mark.parametrize("kind", ["lock", "barrier"])
def test_a_burst_of_callers_in_one_process_costs_the_same_for_each_waiter(
    store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    count, wakes, hand = 200, [], Hub._pass_to_reader
    monkeypatch.setattr(Hub, "_pass_to_reader", lambda *arguments: (wakes.append(1), hand(*arguments))[1])

    async def work() -> None:
        if kind == "barrier":
            await store.aio.barrier("x", parties=count).wait()
        else:
            async with store.aio.lock("x"):
                pass

    async def main() -> None:
        await asyncio.wait_for(asyncio.gather(*(work() for _ in range(count))), 3 * LONG_S)

    asyncio.run(main())
    assert len(wakes) <= 4 * count
    assert sum(operations for _, operations in servers.group.batches) <= 7 * count


class TestAfterARestore:
    @pytest.fixture(autouse=True)
    def _restored(self, store: kv.Client, servers: WatchedServers) -> None:
        store.put("a", 1)
        restore(servers, servers.group.save())

    @each_permit
    def test_a_try_says_why_it_fails(self, api: Any, make: Any, store: kv.Client) -> None:
        handle = make(api)
        for call in (handle.try_acquire, lambda: handle.acquire(timeout_s=0), lambda: handle.acquire(timeout_s=0.05)):
            with pytest.raises(GrantsPaused, match="for 15 s more") as paused:
                done(call())
            assert (isinstance(paused.value, kv.Timeout), paused.value.outcome) == (True, "not_done")
        assert (done(handle.locked()), contender_count(store)) == (True, 0)

    @each_permit
    def test_waiters_are_woken_in_order(self, api: Any, make: Any, store: kv.Client, clocks: Clocks) -> None:
        clocks.store = store
        with ThreadPoolExecutor(2) as threads:
            waiting = []
            for count in (1, 2):
                waiting.append(threads.submit(lambda: done(make(api).acquire(timeout_s=LONG_S))))
                until(lambda count=count: len(renewal._renewer.held()) == count)
            clocks.pass_time(PAUSE_MS / 1000 - 0.5)
            store.put("a", 2)
            assert not any(each.holds for each in store.contenders())
            clocks.pass_time(0.5)
            store.put("a", 3)  # as the empty entry that a leader writes when something is due
            for each in waiting:
                done(each.result(LONG_S / 2).release())

    def test_barriers_and_plain_leases_continue(self, store: kv.Client) -> None:
        with store.lease():
            assert store.barrier("x", parties=1).wait(timeout_s=0) == 0


class TestSettings:
    def test_an_idle_semaphore_keeps_only_configured_settings(self, store: kv.Client, api: Any) -> None:
        held = done(api.semaphore("x", permits=2).acquire())
        assert store.names() == [("semaphore", "x", {"permits": 2})]
        second = done(api.semaphore("x").try_acquire())
        with error_cases.SETTINGS_DIFFER.raises():
            done(api.semaphore("x", permits=3).try_acquire())
        done(held.release())
        done(second.release())
        assert store.names() == []
        done(api.semaphore("x").configure(permits=3))
        assert done(api.semaphore("x").settings()) == {"permits": 3}
        with error_cases.SETTINGS_DIFFER.raises():
            done(api.semaphore("x", permits=2).acquire())
        assert [done(api.semaphore("x").delete()) for _ in range(2)] == [True, False]
        assert store.names() == []

    def test_a_default_is_never_stored(self, api: Any) -> None:
        assert done(api.semaphore("x").try_acquire())
        assert done(api.semaphore("x").try_acquire()) is None
        assert done(api.semaphore("x", permits=2).try_acquire())

    def test_a_handle_in_use_follows_a_change(self, store: kv.Client, api: Any) -> None:
        old = api.semaphore("x", permits=3)
        done(done(old.acquire()).release())
        store.semaphore("x").configure(permits=1)
        assert done(old.try_acquire())
        assert done(old.try_acquire()) is None
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(lambda: done(old.acquire()))
            until(lambda: contender_count(store) == 2)
            store.semaphore("x").configure(permits=2)
            assert waiting.result(LONG_S).alive

    def test_a_lock_takes_all_permits_of_its_name(self, store: kv.Client, api: Any) -> None:
        held = done(api.lock("x").acquire())
        store.semaphore("x").configure(permits=5)
        assert done(api.semaphore("x").try_acquire()) is None
        done(held.release())
        assert done(api.semaphore("x").try_acquire())
        assert done(api.lock("x").try_acquire()) is None

    def test_a_barrier_handle_without_parties_uses_the_stored_number(self, store: kv.Client, api: Any) -> None:
        follower = api.barrier("x")
        with error_cases.SETTING_MISSING.raises():
            done(follower.wait())
        with ThreadPoolExecutor(2) as threads:
            waiting = [threads.submit(store.barrier("x", parties=3).wait)]
            until(lambda: contender_count(store) == 1)
            waiting.append(threads.submit(lambda: done(follower.wait())))
            until(lambda: contender_count(store) == 2)
            assert store.names() == [("barrier", "x", {"parties": 3})]
            done(api.barrier("x").configure(parties=2))
            assert [each.result(LONG_S) for each in waiting] == [0, 1]
        assert done(follower.settings()) == {"parties": 2}
        assert done(follower.delete())
        with pytest.raises(kv.Timeout, match="fewer than 3 arrived"):  # it has kept what it learned
            done(follower.wait(timeout_s=0))
