"""`store.queue`: claiming and acknowledging items, and the methods that it shares with `ray.util.queue.Queue`.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). `state()[:3]` is (waiting, claimed, dead).
`clocks.pass_time` advances time; with `awake=False` the client is paused and renews nothing. While `servers.holding` is
set, requests wait unanswered until the test releases them.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import pickle
import queue
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.limits import ClientLimits
from raft_actors.client.operation import OperationKind
from raft_actors.client.sender import GroupClient
from raft_actors.kv.protocol import queue_requests
from raft_actors.kv.protocol.encoded import Encoded
from raft_actors.kv.protocol.queues import Purge
from raft_actors.kv.recipes import renewal
from raft_actors.kv.recipes.claim import HeldClaim
from tests.support import error_cases
from tests.support.kv.clocks import Clocks
from tests.support.kv.rows import Opaque
from tests.support.kv.waiters import LONG_S, contender_count, until
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.quick


def fail_with(value: str) -> float:
    assert value == "a"
    return 1 / 0


class TestClaims:
    def test_a_block_acknowledges_its_item_or_gives_it_back(self, store: kv.Client) -> None:
        jobs = store.queue("jobs", backoff_s=(0, 0))
        jobs.put_nowait_batch(["a", "b"])
        with pytest.raises(ZeroDivisionError), jobs.claim() as item:  # type: ignore[union-attr]
            fail_with(item.value)
        with jobs.claim() as item:  # type: ignore[union-attr]
            assert (item.value, item.tries) == ("a", 2)
        assert jobs.state()[:3] == (1, 0, 0)

    def test_one_call_acknowledges_and_claims(self, store: kv.Client) -> None:
        jobs = store.queue("jobs")
        jobs.put_nowait_batch([1, 2, 3])
        item, done = jobs.claim(), []
        while item is not None:
            done.append(item.value)
            item = jobs.claim(ack=item, timeout_s=0.05)
        assert done == [1, 2, 3]
        assert jobs.state()[:3] == (0, 0, 0)
        assert contender_count(store) == 0

    def test_claim_returns_none_at_the_timeout_or_an_item_as_soon_as_it_is_put(self, store: kv.Client) -> None:
        jobs = store.queue("jobs")
        began_s = time.monotonic()
        assert jobs.claim(timeout_s=0.1) is None
        assert time.monotonic() - began_s >= 0.1
        assert jobs.claim(timeout_s=0) is None
        with ThreadPoolExecutor(3) as threads:
            waiting = [threads.submit(jobs.claim) for _ in range(3)]
            time.sleep(0.05)
            for number in range(3):
                jobs.put(number)
            items = [each.result(LONG_S) for each in waiting]
        assert sorted(item.value for item in items if item is not None) == [0, 1, 2]

    def test_a_paused_consumer_loses_its_item(self, store: kv.Client, clocks: Clocks) -> None:
        jobs = store.queue("jobs")
        jobs.put("a")
        hung = jobs.claim()
        assert hung is not None
        renewal._renewer.drop(hung._held)
        clocks.pass_time(15.5, awake=False)
        store.put("x", 1)  # a write, because leases expire when a log entry is applied
        with jobs.claim() as item:  # type: ignore[union-attr]
            assert (item.value, item.tries) == ("a", 2)
            store.put("result", 1, fence=item)
            with pytest.raises(kv.ClaimLost):
                hung.ack()
            with pytest.raises(kv.NotHeld):
                store.put("result", 2, fence=pickle.loads(pickle.dumps(hung)))
            with pytest.raises(kv.ClaimLost):
                jobs.claim(ack=pickle.loads(pickle.dumps(hung)))
        assert store.get("result") == 1

    def test_an_item_claimed_after_the_caller_gave_up_is_returned(
        self, store: kv.Client, servers: WatchedServers
    ) -> None:
        jobs = store.queue("jobs")
        jobs.put("a")
        servers.holding, store._calls.timeout_s = True, 0.01
        with pytest.raises(kv.Timeout, match="goes back to the queue") as late:
            jobs.claim(timeout_s=0.01)
        assert late.value.outcome == "unknown"
        servers.holding, store._calls.timeout_s = False, LONG_S
        while not servers._held.empty():
            servers.release()
        until(lambda: jobs.state()[:3] == (1, 0, 0))

    def test_a_renewal_that_races_with_the_ack_is_no_loss(self, store: kv.Client, servers: WatchedServers) -> None:
        """The store ends the claim with the acknowledgement, whose answer comes later than that of a renewal."""
        jobs = store.queue("jobs")
        jobs.put("a")

        def work() -> None:
            with jobs.claim():  # type: ignore[union-attr]
                servers.holding = True

        with ThreadPoolExecutor(1) as threads:
            working = threads.submit(work)
            servers.wait_for_held()
            (item,) = renewal._renewer.held()
            item.mark_ended()  # as after a renewal
            servers.release_all()
            working.result(LONG_S)
        assert jobs.state()[:3] == (0, 0, 0)

    def test_an_item_that_could_not_be_acknowledged_is_given_back(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        jobs = store.queue("jobs")
        jobs.put("a")

        def reject(*_: object) -> None:
            raise kv.NoQuorum("nothing was sent")

        monkeypatch.setattr(queue_requests, "acknowledge", reject)
        item = jobs.claim()
        assert item is not None
        with pytest.raises(kv.NoQuorum):
            item.ack()
        assert item.alive
        with pytest.raises(kv.NoQuorum), item:
            pass
        assert jobs.state()[:3] == (1, 0, 0)

    def test_an_ack_is_not_rejected_when_the_client_is_overloaded(
        self, clocks: Clocks, servers: WatchedServers
    ) -> None:
        """Otherwise the item would be processed twice."""
        limits = ClientLimits(commands_max=2)
        client = GroupClient("test", servers, limits=limits)
        with kv.Client("test", make_client=lambda: client) as busy:
            jobs = busy.queue("jobs")
            jobs.put("a")
            with ThreadPoolExecutor(1) as threads, jobs.claim():  # type: ignore[union-attr]
                servers.holding = True
                load = [threads.submit(busy.submit_put, "a", number).result() for number in range(2)]
                with pytest.raises(kv.errors.Overloaded):
                    busy.put("a", 2)
                urgent = client._pools[OperationKind.URGENT]
                before = urgent.begun_count
                threads.submit(lambda: (until(lambda: urgent.begun_count > before), servers.release_all()))
            for each in load:
                each.result(LONG_S)
            assert jobs.state()[:3] == (0, 0, 0)

    def test_a_claim_is_not_renewed_after_an_ack_with_an_unknown_outcome(
        self, store: kv.Client, servers: WatchedServers
    ) -> None:
        jobs = store.queue("jobs")
        jobs.put_nowait_batch(["a", "b"])
        item = jobs.claim()
        assert item is not None
        servers.holding, store._calls.timeout_s = True, 0.01
        with pytest.raises(kv.Timeout):
            jobs.claim(ack=item, timeout_s=0.01)
        store._calls.timeout_s = LONG_S
        assert not item.alive
        assert not renewal._renewer.held()
        servers.holding = False
        while not servers._held.empty():
            servers.release()
        until(lambda: jobs.state()[:3] == (1, 0, 0))

    @pytest.mark.long
    def test_a_garbage_collected_claim_expires(self, store: kv.Client, clocks: Clocks) -> None:
        """For example, the consumer raised an exception and its process lives on."""
        clocks.store = store
        jobs, lease = store.queue("jobs"), store.lease().id
        jobs.put("a")
        assert jobs.claim() is not None
        gc.collect()
        clocks.pass_time(16)
        assert [each.id for each in renewal._renewer.held()] == [lease]
        store.put("x", 1)  # a write, because leases expire when a log entry is applied
        assert jobs.claim(timeout_s=0).tries == 2  # type: ignore[union-attr]

    def test_a_claim_that_expired_in_transit_is_made_again(
        self, store: kv.Client, servers: WatchedServers, clocks: Clocks
    ) -> None:
        """The TTL counts from before the request, so another consumer could already get the same item."""
        jobs = store.queue("jobs")
        jobs.put("a")
        servers.holding = True
        with ThreadPoolExecutor(1) as threads:
            claiming = threads.submit(jobs.claim)
            servers.wait_for_held()
            clocks.pass_time(20, awake=False)
            servers.release_all()
            item = claiming.result(LONG_S)
        assert item is not None
        assert (item.alive, item.value, item.tries) == (True, "a", 1)

    @pytest.mark.parametrize("how", ["block", "ack", "claim"])
    def test_an_ack_after_an_outage_takes_effect(self, store: kv.Client, clocks: Clocks, how: str) -> None:
        """60 s pass on the client's clock without a renewal. The store's clock stops during an outage, so the claim is
        still valid there."""
        jobs = store.queue("jobs")
        jobs.put("a")
        item = jobs.claim()
        assert item is not None
        with item if how == "block" else contextlib.nullcontext():
            clocks.now_s += 60
        if how == "ack":
            item.ack()
        elif how == "claim":
            assert jobs.claim(ack=item, timeout_s=0) is None
        assert jobs.empty()
        assert jobs.state().claimed == 0

    def test_a_released_item_wakes_a_waiting_consumer(self, store: kv.Client) -> None:
        jobs = store.queue("jobs")
        jobs.put("a")
        item = jobs.claim()
        assert item is not None
        with ThreadPoolExecutor(1) as threads:
            waiting = threads.submit(jobs.claim, timeout_s=1.2 * LONG_S)  # at its deadline it would ask anyway
            until(lambda: jobs.state().consumers == 1)
            item.release(delay_s=0)
            again = waiting.result(LONG_S)
        assert again is not None
        assert again.value == "a"

    def test_pickled_and_large_items_round_trip(self, store: kv.Client) -> None:
        jobs = store.queue("jobs")
        jobs.put(Opaque())
        jobs.put(b"x" * 100_000)
        assert jobs.get() == "opened"
        with jobs.claim() as item:  # type: ignore[union-attr]
            assert item.value == b"x" * 100_000

    def test_bad_input_is_rejected_by_name(self, store: kv.Client) -> None:
        with pytest.raises(kv.InvalidArgument, match="a name"):
            store.queue("").put(1)
        with pytest.raises(kv.InvalidArgument, match="maxsize"):
            store.queue("x", -1).put(1)
        with pytest.raises(kv.InvalidArgument, match="tries"):
            store.queue("x", tries=0).claim()
        with error_cases.VALUE_TOO_LARGE.raises():
            store.queue("x").put("x" * 2_000_000)
        with error_cases.LEASE_TTL_INVALID.raises():
            store.queue("x").claim(ttl_s=1)
        assert len(store.queue("x")) == 0


class TestMethodsOfRaysQueue:
    def test_the_methods_raise_the_same_errors(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        items = store.queue("x", maxsize=2)
        with pytest.raises(queue.Empty):
            items.get_nowait()
        with pytest.raises(kv.Empty):
            items.get(timeout=0.05)
        items.put(1)
        items.put_nowait(2)
        monkeypatch.setattr(items, "state", None)  # counting must not call `state()`, which fetches the items
        assert (items.full(), items.empty(), items.qsize(), items.size(), len(items)) == (True, False, 2, 2, 2)
        with pytest.raises(queue.Full):
            items.put_nowait(3)
        with pytest.raises(kv.Full):
            items.put(3, timeout=0.05)
        with pytest.raises(kv.Full):
            items.put(3, timeout=0)
        with pytest.raises(kv.Empty):
            items.get_nowait_batch(3)
        assert items.get_nowait_batch(2) == [1, 2]
        assert items.empty()
        with pytest.raises(kv.Empty):
            items.get(timeout=0)
        items.put(1, timeout=0)
        assert items.get(timeout=0) == 1
        with pytest.raises(ValueError, match="timeout"):
            items.get(timeout=-1)
        items.shutdown()

    def test_a_failed_get_nowait_batch_uses_no_try(self, store: kv.Client) -> None:
        """Repeatedly asking for more items than there are must not turn them into dead letters."""
        items = store.queue("x", tries=2)
        items.put_nowait_batch([1, 2])
        for _ in range(3):
            with pytest.raises(kv.Empty):
                items.get_nowait_batch(3)
            until(lambda: items.state()[:3] == (2, 0, 0))
        assert items.claim().tries == 1  # type: ignore[union-attr]

    def test_an_unreadable_item_uses_a_try(self, store: kv.Client) -> None:
        items = store.queue("x", tries=2, backoff_s=(0, 0))
        items.put_nowait_batch([1, Encoded(b"\x04no pickle")])
        for _ in range(2):
            with pytest.raises(kv.errors.ValueUnreadable):
                items.get_nowait_batch(2)
            until(lambda: items.state().claimed == 0)
        assert (items.state()[:3], items.get()) == ((1, 0, 1), 1)

    @pytest.mark.parametrize(("outcome", "is_taken"), [("not_done", False), ("unknown", True)])
    def test_get_raises_if_its_ack_definitely_failed(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch, outcome: Any, is_taken: bool
    ) -> None:
        """The item stays in the queue, so returning it would process it twice."""

        async def ack(*_: object) -> None:
            raise kv.Timeout("no answer", outcome=outcome)

        items = store.queue("x")
        items.put("a")
        with monkeypatch.context() as broken:
            broken.setattr(HeldClaim, "ack", ack)
            if is_taken:
                assert items.get() == "a"
                return
            with pytest.raises(kv.Timeout):
                items.get()
        assert items.get(timeout=LONG_S) == "a"

    def test_clear_ends_despite_concurrent_puts(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        items, purge = store.queue("x"), queue_requests.purge
        items.put_nowait_batch(range(5))

        def purge_beside_a_producer(step: Purge) -> Any:
            if step.first:
                items.put_nowait_batch(["new"] * 3)
            return purge(step)

        monkeypatch.setattr("raft_actors.kv.server.queues.PURGED_MAX", 2)
        monkeypatch.setattr(queue_requests, "purge", purge_beside_a_producer)
        assert items.clear() == 5
        assert items.get_nowait_batch(6) == ["new"] * 6

    def test_a_queue_can_be_sent_to_a_task(self, store: kv.Client) -> None:
        there = pickle.loads(pickle.dumps(store.queue("x", 3, tries=2)))
        assert type(there) is kv.types.Queue
        assert repr(there) == repr(store.queue("x", 3, tries=2))
        assert "maxsize=3, tries=2" in repr(there)

    def test_an_item_that_was_taken_is_gone(self, store: kv.Client) -> None:
        items = store.queue("x")
        items.put("a")
        assert items.get() == "a"
        assert items.state()[:3] == (0, 0, 0)
        assert contender_count(store) == 0

    @pytest.mark.long
    def test_put_waits_for_capacity_and_get_for_an_item(self, store: kv.Client) -> None:
        items = store.queue("x", maxsize=1)
        with ThreadPoolExecutor(2) as threads:
            putting = threads.submit(lambda: [items.put(number) for number in range(20)])
            assert [items.get(timeout=LONG_S) for _ in range(20)] == list(range(20))
            putting.result(LONG_S)

    def test_queues_work_in_coroutines(self, store: kv.Client) -> None:
        async def main() -> None:
            items = store.aio.queue("x")
            waiting = asyncio.create_task(items.get())
            await asyncio.sleep(0.02)
            await items.put("a")
            assert await waiting == "a"
            await store.queue("x").put_async("b")
            assert await store.queue("x").get_async() == "b"
            with pytest.raises(kv.errors.UseAio):
                store.queue("x").get()
            await items.put_nowait_batch(["c", "d"])
            item = await items.claim()
            assert item is not None
            async with item:
                assert item.value == "c"
            assert (await items.state())[:3] == (1, 0, 0)

        asyncio.run(main())

    def test_a_blocking_ack_in_a_coroutine_changes_nothing(self, store: kv.Client) -> None:
        store.queue("x").put("a")
        item = store.queue("x").claim()
        assert item is not None

        async def main() -> None:
            with pytest.raises(kv.errors.UseAio):
                item.ack()

        asyncio.run(main())
        item.ack()

    def test_every_method_exists_on_the_aio_queue(self, store: kv.Client) -> None:
        for name, call in vars(kv.types.Queue).items():
            if not name.startswith("_") and name not in ("maxsize", "put_async", "get_async"):
                twin = getattr(kv.types.AsyncQueue, name)
                assert inspect.iscoroutinefunction(twin) or twin.__annotations__["return"].startswith("Coroutine[")
                assert list(inspect.signature(twin).parameters) == list(inspect.signature(call).parameters)

        async def main() -> None:
            items = store.aio.queue("x", maxsize=3, tries=1)
            assert await items.empty()
            with pytest.raises(kv.Empty):
                await items.get_nowait()
            await items.put_nowait("a")
            await items.put_nowait_batch(["b", "c"])
            assert (await items.qsize(), await items.size(), await items.full()) == (3, 3, True)
            with pytest.raises(kv.Full):
                await items.put_nowait("d")
            with pytest.raises(kv.Empty):
                await items.get_nowait_batch(4)
            assert await items.get_nowait_batch(2) == ["a", "b"]
            for tidy in (items.retry_dead, items.drop_dead):
                await (await items.claim()).release(error="no")  # type: ignore[union-attr]
                assert await tidy() == 1
            await items.put("e")
            assert (await items.full(), await items.clear(), await items.empty()) == (False, 1, True)
            await items.shutdown()

        asyncio.run(main())

    def test_a_get_that_an_alarm_ends_loses_no_item(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A common way to limit a call is an alarm signal."""

        class TooLate(Exception):
            pass

        def ring(*_: object) -> None:
            raise TooLate

        def hold(*arguments: Any) -> Any:
            servers.holding = True
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            return acknowledge(*arguments)

        items, acknowledge = store.queue("x"), queue_requests.acknowledge
        items.put("a")
        monkeypatch.setattr(queue_requests, "acknowledge", hold)
        before = signal.signal(signal.SIGALRM, ring)
        try:
            with pytest.raises(TooLate):
                items.get()
        finally:
            signal.signal(signal.SIGALRM, before)
        servers.holding = False
        servers.release()
        until(lambda: items.state()[:3] == (1, 0, 0))

    @pytest.mark.long
    @pytest.mark.parametrize("count", [1, 10_000])
    def test_a_cancelled_get_loses_no_item(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch, count: int
    ) -> None:
        """As `asyncio.wait_for(items.get(), 1)` does, when the item is taken out and its answer is on its way."""

        async def main() -> None:
            items = store.aio.queue("x")
            acknowledge = queue_requests.acknowledge

            def hold(*arguments: Any) -> Any:
                servers.holding = True
                return acknowledge(*arguments)

            with monkeypatch.context() as patch:
                patch.setattr(queue_requests, "acknowledge", hold)
                getting = asyncio.create_task(items.get() if count == 1 else items.get_nowait_batch(count))
                while servers._held.empty() and not getting.done():
                    await asyncio.sleep(0.001)
            getting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await getting

        store.queue("x").put_nowait_batch(["a"] * count)
        asyncio.run(main())
        servers.holding = False
        servers.release()
        until(lambda: store.queue("x").state()[:3] == (count, 0, 0))
        assert store.queue("x").get(timeout=0) == "a"

    def test_a_cancelled_claim_takes_no_item_with_it(self, store: kv.Client) -> None:
        async def main() -> None:
            items = store.aio.queue("x")
            for steps in range(12):
                waiting = asyncio.create_task(items.claim())
                for _ in range(steps):
                    await asyncio.sleep(0.001)
                waiting.cancel()
                await asyncio.gather(waiting, return_exceptions=True)
            await items.put("a")
            for steps in range(12):
                waiting = asyncio.create_task(items.claim())
                for _ in range(steps):
                    await asyncio.sleep(0.0005)
                if not waiting.cancel():
                    await (await waiting).release(delay_s=0)  # type: ignore[union-attr]
                await asyncio.gather(waiting, return_exceptions=True)

        asyncio.run(main())
        until(lambda: store.queue("x").state()[1] == 0)
        assert store.queue("x").state().dead + len(store.queue("x")) == 1
