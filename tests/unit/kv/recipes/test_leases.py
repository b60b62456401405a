"""`store.lease()` from the holder's side: renewal, expiry, release, and use in coroutines.

The servers run in this process. `clocks.pass_time` advances time; with `awake=False` the client is paused and renews
nothing. During an outage the store's log time stands still. While `servers.holding` is set, requests wait unanswered
until the test releases them. *Log time* is the clock that leaders stamp on log entries.
"""

from __future__ import annotations

import asyncio
import os
import pickle
import sys
import threading
import time
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest

from raft_actors import kv
from raft_actors.client.limits import ClientLimits
from raft_actors.client.sender import NOT_SENT, GroupClient
from raft_actors.common import clock
from raft_actors.common.clock import LEASE_CLOCK
from raft_actors.errors import UnsupportedEnvironment
from raft_actors.kv.recipes import lease as leases
from raft_actors.kv.recipes import renewal
from raft_actors.kv.server.machine import KVMachine
from tests.support.client.world import FakeGroup, FakeServers
from tests.support.kv.clocks import Clocks

pytestmark = pytest.mark.quick

LONG_S = 30.0
TTL_S = 10.0


@pytest.fixture
def servers() -> FakeServers:
    return FakeServers(FakeGroup(machine=lambda: KVMachine(kv.Limits())))


@pytest.fixture
def store(servers: FakeServers, clocks: Clocks) -> Iterator[kv.Client]:
    with client(servers) as given:
        clocks.store = given
        yield given


def client(servers: FakeServers, group: str = "test", **options: Any) -> kv.Client:
    limits = ClientLimits(commands_max=64)
    return kv.Client(group, timeout_s=LONG_S, make_client=lambda: GroupClient(group, servers, limits=limits), **options)


def until_none_is_left(servers: FakeServers) -> None:
    """Waits until the store has no lease left."""
    machine = servers.group.machines[0]
    assert isinstance(machine, KVMachine)
    deadline_s = time.monotonic() + LONG_S / 2
    while machine.next_due_ms is not None:
        assert time.monotonic() < deadline_s
        time.sleep(0.001)


class TestALease:
    def test_keys_are_deleted_when_the_block_ends(self, store: kv.Client) -> None:
        with store.lease() as lease:
            store.put("a", 1, lease=lease)
            store.append("b", "x", lease=lease)
            store.put_many({"c": 1, "d": 1}, lease=lease)
            store.commit(then={"e": 1}, lease=lease)
            store.transact(lambda t: (t.put("f", 1, lease=lease), t.put("stays", 1)))
            store.submit_put("g", 1, lease=lease).result()
            assert len(store.scan()) == 8
        assert store.scan() == {"stays": 1}
        assert not lease.alive

    def test_a_lease_is_renewed_while_its_process_lives(self, store: kv.Client, clocks: Clocks) -> None:
        lease = store.lease(ttl_s=TTL_S)
        store.put("a", 1, lease=lease)
        for _ in range(10):
            clocks.pass_time(TTL_S)
            assert lease.alive
            assert lease.remaining_s > TTL_S / 2
        assert store.put("b", 1) > 0
        assert store.get("a") == 1

    def test_the_holder_sees_the_expiry_before_the_store_deletes_the_keys(
        self, store: kv.Client, clocks: Clocks
    ) -> None:
        lease = store.lease(ttl_s=TTL_S)
        store.put("a", 1, lease=lease)
        clocks.pass_time(TTL_S * 5 / 6 - 0.01, awake=False)
        assert lease.alive
        clocks.pass_time(0.02, awake=False)
        assert (lease.alive, lease.remaining_s) == (False, 0)
        clocks.pass_time(TTL_S / 6, awake=False)
        store.put("b", 1)
        assert store.get("a") == 1
        clocks.pass_time(TTL_S * 0.03, awake=False)
        store.put("b", 1)
        assert store.get("a") is None

    @pytest.mark.linux("CLOCK_BOOTTIME")
    def test_a_sleeping_machine_loses_its_lease(self) -> None:
        """The clock of `time.monotonic` stands still while Linux sleeps."""
        assert LEASE_CLOCK == time.CLOCK_BOOTTIME

    def test_the_holder_counts_the_ttl_from_before_its_request(
        self, store: kv.Client, servers: FakeServers, clocks: Clocks
    ) -> None:
        """The store counts from the entry; an answer may come long after it."""
        lease = store.lease(ttl_s=TTL_S)
        clocks.pass_time(TTL_S / 2, awake=False)
        servers.holding = True
        renewal._renewer._poll()
        clocks.pass_time(TTL_S / 4, awake=False)
        servers.release()
        servers.holding = False
        store.get("a")
        assert lease.remaining_s == pytest.approx(TTL_S * (5 / 6 - 1 / 4))

    def test_a_late_renewal_does_not_revive_an_expired_lease(self, store: kv.Client, clocks: Clocks) -> None:
        """A renewal that was under way when the process stood still comes too late."""
        lease = store.lease(ttl_s=TTL_S)
        clocks.pass_time(TTL_S, awake=False)
        assert not lease.alive
        lease._held.mark_renewed(clocks.now_s)
        assert not lease.alive

    def test_the_error_after_an_expiry_says_that_the_process_was_paused(self, store: kv.Client, clocks: Clocks) -> None:
        lease = store.lease(ttl_s=TTL_S)
        clocks.pass_time(20, awake=False)
        with pytest.raises(kv.LeaseEnded, match=r"ran no Python for 19\.5 s") as caught:
            store.put("a", 1, lease=lease)
        assert (caught.value.outcome, caught.value.stalled_s) == ("not_done", 19.5)
        assert str(pickle.loads(pickle.dumps(caught.value))) == str(caught.value)
        renewal._renewer._poll()
        with pytest.raises(kv.LeaseEnded, match=r"ran no Python for 19\.5 s"):
            store.put("a", 1, lease=lease)
        assert store.scan() == {}

    def test_an_unanswered_lease_expires_for_its_holder(
        self, store: kv.Client, servers: FakeServers, clocks: Clocks
    ) -> None:
        lease = store.lease(ttl_s=TTL_S)
        servers.answering = False
        clocks.pass_time(TTL_S)
        with pytest.raises(kv.LeaseEnded) as caught:
            store.put("a", 1, lease=lease)
        assert "ran no Python" not in str(caught.value)
        servers.answering = True

    @pytest.mark.long
    def test_a_lease_survives_an_outage_longer_than_its_ttl(
        self, store: kv.Client, servers: FakeServers, clocks: Clocks
    ) -> None:
        """Log time stood still, so nobody else got anything. All holders live, and the store is back."""
        lease = store.lease(ttl_s=TTL_S)
        store.put("a", 1, lease=lease)
        clocks.pass_outage(3 * TTL_S)
        clocks.pass_time(3 * TTL_S)
        assert store.get("a") == 1
        assert lease.alive

    def test_renewals_of_one_process_share_a_command(
        self, store: kv.Client, servers: FakeServers, clocks: Clocks
    ) -> None:
        held = [store.lease(ttl_s=TTL_S) for _ in range(20)]
        before = servers.group.index
        clocks.pass_time(3 * TTL_S)
        assert all(lease.alive for lease in held)
        assert servers.group.index - before <= 10

    def test_a_renewal_does_not_wait_behind_a_load(
        self, store: kv.Client, servers: FakeServers, clocks: Clocks
    ) -> None:
        """Otherwise a healthy store would take the lease away from its busiest client."""
        lease = store.lease(ttl_s=TTL_S)
        store.put("a", 1, lease=lease)
        servers.answering = False
        waiting = [store.submit_put(f"load/{number}", number) for number in range(64)]
        with pytest.raises(kv.errors.Overloaded):
            store.put("b", 1)
        clocks.now_s += TTL_S / renewal.RENEWED_PER_TTL
        renewal._renewer._poll()
        assert lease._held.renew_at_s > clocks.now_s, "the renewal was rejected"
        servers.answering = True
        clocks.pass_time(TTL_S)
        store.lease(ttl_s=TTL_S).end()
        assert lease.alive
        assert not any(future.done() and future.exception() for future in waiting)


class TestTheRenewalThread:
    @pytest.fixture
    def renewer(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> renewal.ThreadedRenewer:
        """A renewer with its real thread and clock, in place of the manual one."""
        monkeypatch.setattr(renewal, "_renewer", renewer := renewal.ThreadedRenewer())
        return renewer

    def test_short_leases_share_one_thread(
        self, store: kv.Client, renewer: renewal.ThreadedRenewer, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The thread ends when it finds no lease. If it looked at once, each lock in a loop would start a thread."""
        monkeypatch.setattr(renewal, "POLL_S", 0.2)
        workers, began_s = set(), time.monotonic()
        for _ in range(20):
            with store.lease():
                workers.add(renewer._worker)
        assert len(workers) <= 1 + (time.monotonic() - began_s) / renewal.POLL_S

    def test_a_wall_clock_that_is_set_back_delays_no_renewal(
        self, store: kv.Client, renewer: renewal.ThreadedRenewer, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A Python without `sem_clockwait` times a wait for a queue or a lock by the wall clock."""

        class LateWakeup(clock.Wakeup):
            def wait(self, timeout_s: float | None) -> bool:
                return super().wait(3600)

        store.get("a")  # starts the sender thread, whose waits end on time
        monkeypatch.setattr(clock, "Wakeup", LateWakeup)
        monkeypatch.setattr(renewal, "POLL_S", 0.001)
        checks = threading.Semaphore(0)
        monkeypatch.setattr(renewer, "renew_due", checks.release)
        with store.lease():
            assert all(checks.acquire(timeout=LONG_S) for _ in range(3))


class TestEnding:
    def test_an_error_of_the_body_is_not_hidden(self, store: kv.Client, clocks: Clocks) -> None:
        def hold() -> float:
            with store.lease(ttl_s=TTL_S):
                clocks.pass_time(TTL_S, awake=False)
                return 1 / 0

        with pytest.raises(ZeroDivisionError) as caught:
            hold()
        assert "ended before its block did" in caught.value.__notes__[0]

    def test_a_block_that_outlived_its_lease_raises(self, store: kv.Client, clocks: Clocks) -> None:
        with pytest.raises(kv.LeaseEnded), store.lease(ttl_s=TTL_S):
            clocks.pass_time(TTL_S, awake=False)

    def test_a_lease_can_be_ended_early_and_twice(self, store: kv.Client) -> None:
        with store.lease() as lease:
            store.put("a", 1, lease=lease)
            lease.end()
            assert store.get("a") is None
            lease.end()
        with pytest.raises(kv.LeaseEnded):
            store.put("a", 1, lease=lease)

    @pytest.mark.long
    def test_a_release_during_an_outage_is_completed_afterwards(self, store: kv.Client, servers: FakeServers) -> None:
        """Others would wait until its time is over, though its holder has gone."""
        lease = store.lease()
        servers.answering = False
        lease.end(timeout_s=0.01)
        servers.answering = True
        until_none_is_left(servers)

    def test_a_lease_that_expired_locally_is_still_released_after_the_outage(
        self, store: kv.Client, servers: FakeServers, clocks: Clocks
    ) -> None:
        """Log time stood still, so the store still has the lease."""
        lease = store.lease(ttl_s=TTL_S)
        servers.answering = False
        clocks.now_s += TTL_S
        lease.end()
        servers.answering = True
        until_none_is_left(servers)

    def test_ctrl_c_during_the_release_does_not_keep_the_lease(
        self, store: kv.Client, servers: FakeServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Its request may not have left, or may end unanswered with no caller there to try again."""
        lease = store.lease()

        def interrupted(*_: Any) -> None:
            assert not lease.alive
            raise KeyboardInterrupt

        monkeypatch.setattr(lease._held.leases.calls, "wait", interrupted)
        with pytest.raises(KeyboardInterrupt):
            lease.end()
        assert renewal._renewer.held() == []
        until_none_is_left(servers)

    def test_a_blocking_end_in_a_coroutine_changes_nothing(self, store: kv.Client) -> None:
        lease = store.lease()

        async def main() -> None:
            with pytest.raises(kv.errors.UseAio):
                lease.end()

        asyncio.run(main())
        assert lease.alive
        assert renewal._renewer.held() == [lease._held]
        store.put("a", 1, lease=lease)

    def test_a_lease_fails_if_the_renewal_thread_cannot_start_and_the_next_retries(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def fail(_: Any) -> None:
            raise RuntimeError("can't start new thread")

        store.get("a")  # its sender has a thread by now
        with monkeypatch.context() as patched:
            patched.setattr(threading.Thread, "start", fail)
            with pytest.raises(RuntimeError):
                store.lease()
        assert renewal._renewer.held() == []
        store.lease()
        assert renewal._renewer._worker is not None

    def test_the_holder_notices_when_another_caller_ends_its_lease(self, store: kv.Client, clocks: Clocks) -> None:
        lease = store.lease(ttl_s=TTL_S)
        request = store._requests.end_lease(lease.id)
        assert store._calls.wait(request)
        clocks.pass_time(TTL_S / 3)
        store.get("a")  # the renewal's answer is there
        assert not lease.alive

    def test_close_releases_only_that_clients_leases(self, servers: FakeServers, clocks: Clocks) -> None:
        other = client(servers)
        kept = other.lease()
        other.put("kept", 1, lease=kept)
        with client(servers) as closing:
            closing.put("gone", 1, lease=closing.lease())
        assert other.scan() == {"kept": 1}
        other.close()

    def test_a_silent_store_does_not_block_the_exit(
        self, store: kv.Client, servers: FakeServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(leases, "EXIT_S", 0.05)
        store.lease()
        servers.answering = False
        leases._end_all()
        assert renewal._renewer.held() == []
        servers.answering = True

    def test_a_fork_renews_nothing_and_ends_nothing(self, store: kv.Client) -> None:
        lease = store.lease()
        child = os.fork()
        if child == 0:
            os._exit(len(renewal._renewer.held()) + len(leases._unsettled))
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert renewal._renewer.held() == [lease._held]

    def test_a_forked_child_that_leaves_the_block_keeps_its_exit_code(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The child cannot use Ray, so an attempt to release the lease would raise."""

        def reject(*_: object) -> None:
            raise UnsupportedEnvironment("Ray cannot be used here")

        with store.lease() as lease, monkeypatch.context() as forked:
            forked.setattr(lease._held.leases.calls, "wait", reject)
            with pytest.raises(SystemExit), lease:
                sys.exit(7)


class TestTokensAndArguments:
    def test_a_pickled_lease_writes_and_does_not_renew(self, store: kv.Client, clocks: Clocks) -> None:
        lease = store.lease(ttl_s=TTL_S)
        token = pickle.loads(pickle.dumps(lease))
        assert type(token) is kv.types.LeaseToken
        store.put("a", 1, lease=token)
        lease.end()
        assert store.get("a") is None
        with pytest.raises(kv.LeaseEnded):
            store.put("a", 1, lease=token)

    def test_a_lease_of_another_store_is_rejected(self, store: kv.Client, servers: FakeServers) -> None:
        with client(servers, "other") as other, pytest.raises(kv.InvalidArgument, match="of the store 'other'"):
            store.put("a", 1, lease=other.lease())
        with pytest.raises(kv.InvalidArgument, match=r"store\.lease\(\)"):
            store.put("a", 1, lease=3)  # type: ignore[arg-type]

    @pytest.mark.parametrize("ttl_s", [0, 4.9, -1, 86_401, float("nan"), "15", True])
    def test_an_invalid_ttl_is_rejected(self, store: kv.Client, ttl_s: Any) -> None:
        with pytest.raises(kv.InvalidArgument, match="ttl_s"):
            store.lease(ttl_s=ttl_s)


class TestInACoroutine:
    def test_entering_an_expired_lease_raises_and_cancels_nothing(self, store: kv.Client, clocks: Clocks) -> None:
        async def main() -> None:
            lease = await store.aio.lease(ttl_s=TTL_S)
            clocks.pass_time(TTL_S, awake=False)
            with pytest.raises(kv.LeaseEnded):
                async with lease:
                    pass
            await asyncio.sleep(0)

        asyncio.run(main())

    def test_keys_are_deleted_when_the_block_ends(self, store: kv.Client) -> None:
        async def main() -> None:
            async with store.aio.lease() as lease:
                await store.aio.put("a", 1, lease=lease)
                assert await store.aio.get("a") == 1
            assert await store.aio.get("a") is None
            held = await store.aio.lease()
            await store.aio.put_many({"a": 1}, lease=held)
            await held.end()
            assert await store.aio.scan() == {}

        asyncio.run(main())

    def test_losing_the_lease_cancels_the_block(self, store: kv.Client, clocks: Clocks) -> None:
        async def hold() -> None:
            async with store.aio.lease(ttl_s=TTL_S) as lease:
                await store.aio.put("a", 1, lease=lease)
                clocks.pass_time(TTL_S, awake=False)
                renewal._renewer._poll()
                await asyncio.sleep(LONG_S)

        async def main() -> str:
            with pytest.raises(kv.LeaseEnded) as caught:
                await hold()
            assert isinstance(caught.value.__cause__, asyncio.CancelledError)
            await asyncio.sleep(0)
            task = asyncio.current_task()
            assert task is not None
            return f"{task.cancelling()} cancellations left"

        assert asyncio.run(main()) == "0 cancellations left"

    def test_an_outside_cancellation_propagates(self, store: kv.Client) -> None:
        async def hold() -> None:
            async with store.aio.lease() as lease:
                await store.aio.put("a", 1, lease=lease)
                await asyncio.sleep(LONG_S)

        async def main() -> None:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.1):
                    await hold()
            assert await store.aio.get("a") is None

        asyncio.run(main())

    def test_ending_the_lease_early_cancels_nothing(self, store: kv.Client) -> None:
        async def main() -> int:
            async with store.aio.lease() as lease:
                await lease.end()
                await asyncio.sleep(0.01)
            return 7

        assert asyncio.run(main()) == 7

    def test_a_blocking_lease_in_a_coroutine_is_rejected(self, store: kv.Client) -> None:
        async def main() -> None:
            with pytest.raises(kv.errors.UseAio):
                store.lease()

        asyncio.run(main())

    def test_a_cancelled_end_stops_the_renewals(self, store: kv.Client, servers: FakeServers) -> None:
        """Otherwise the lease would be renewed for as long as its process lives."""

        async def main() -> None:
            lease = await store.aio.lease()
            servers.answering = False
            ending = asyncio.create_task(lease.end())
            await asyncio.sleep(0)
            assert not lease.alive  # the store may have ended it, whenever it says so
            ending.cancel()
            await asyncio.wait([ending])
            assert renewal._renewer.held() == []
            servers.answering = True

        asyncio.run(main())

    def test_a_cancelled_end_still_releases_the_lease(self, store: kv.Client, servers: FakeServers) -> None:
        """The cancellation withdraws the unsent request, so the release must be sent again."""

        async def main() -> None:
            lease = await store.aio.lease()
            with mock.patch.object(GroupClient, "_wake_if_inbox_waits"):  # the sender sleeps on
                ending = asyncio.create_task(lease.end())
                await asyncio.sleep(0)
                ending.cancel()
                with pytest.raises(asyncio.CancelledError) as cancelled:
                    await ending
            assert cancelled.value.__notes__ == [NOT_SENT]

        asyncio.run(main())
        until_none_is_left(servers)

    @pytest.mark.long
    def test_a_release_during_an_outage_is_completed_afterwards(self, store: kv.Client, servers: FakeServers) -> None:
        async def main() -> None:
            lease = await store.aio.lease()
            servers.answering = False
            await lease.end(timeout_s=0.01)

        asyncio.run(main())
        servers.answering = True
        until_none_is_left(servers)

    def test_a_renewal_that_races_with_the_release_cancels_nothing(
        self, store: kv.Client, servers: FakeServers
    ) -> None:
        async def main() -> int:
            async with store.aio.lease() as lease:
                servers.holding = True
                ending = asyncio.create_task(lease.end())
                await asyncio.sleep(0)
                lease._held.mark_ended()  # as if the store had applied a renewal after the release
                await asyncio.sleep(0.01)
                servers.holding = False
                servers.release()
                await ending
            return 7

        assert asyncio.run(main()) == 7

    @pytest.mark.long
    def test_many_leases_can_be_released_at_once(self, store: kv.Client, servers: FakeServers) -> None:
        """A release that was rejected as overload would leave the lease and its keys until the TTL."""

        async def main() -> None:
            held: list[kv.types.AsyncLease] = []
            for _ in range(2):
                held += await asyncio.gather(*(store.aio.lease() for _ in range(700)))
            await asyncio.gather(*(lease.end() for lease in held))

        asyncio.run(main())
        machine = servers.group.machines[0]
        assert isinstance(machine, KVMachine)
        assert machine.next_due_ms is None

    def test_async_with_reuses_an_awaited_lease(self, store: kv.Client) -> None:
        async def main() -> None:
            lease = await store.aio.lease()
            lease_id = lease.id
            async with lease:
                assert lease.id == lease_id
            assert lease._timer is not None
            assert lease._timer.cancelled()

        asyncio.run(main())
