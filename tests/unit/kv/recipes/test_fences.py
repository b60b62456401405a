"""The block of a lock fences its calls. `store` is a real client of in-memory servers (tests/unit/kv/conftest.py)."""

from __future__ import annotations

import asyncio
import contextvars
import gc
import pickle
import weakref
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.config import Limits
from raft_actors.kv.protocol.leases import encode_fenced_many
from raft_actors.kv.testing import memory_store
from tests.support.kv.apis import Api, done, outside
from tests.support.kv.clocks import Clocks
from tests.support.kv.waiters import LONG_S
from tests.support.kv.watched import WatchedServers

Lose = Callable[[Any], object]

EXCLUSIVE: dict[str, Callable[[Any], Any]] = {
    "lock": lambda store: store.lock("x"),
    "semaphore of one": lambda store: store.semaphore("x", permits=1),
    "election": lambda store: store.election("x").lead(),
    "acquired permit": lambda store: store.lock("x").acquire(),
}


async def put_in(t: Any) -> None:
    t.put("a", "late")


async def read_in(t: Any) -> None:
    await done(t.get("a"))


CALLS: dict[str, Callable[..., Any]] = {
    "put": lambda api, **fence: api.run(api.store.put, "a", "late", **fence),
    "append": lambda api, **fence: api.run(api.store.append, "a", "late", **fence),
    "delete": lambda api, **fence: api.run(api.store.delete, "a", **fence),
    "delete_prefix": lambda api, **fence: api.run(api.store.delete_prefix, "a", **fence),
    "put_many": lambda api, **fence: api.run(api.store.put_many, {"a": "late"}, **fence),
    "commit": lambda api, **fence: api.run(api.store.commit, then={"a": "late"}, **fence),
    "compare": lambda api, **fence: api.run(api.store.commit, compare=kv.version_of("a") > 0, **fence),
    "transact": lambda api, **fence: api.transact(put_in, **fence),
    "transaction": lambda api, **fence: api.block(put_in, **fence),
    "reading transaction": lambda api, **fence: api.block(read_in, **fence),
    "add": lambda api, **fence: api.run(api.store.counter("n").add, **fence),
    "enqueue": lambda api, **fence: api.run(api.store.queue("q").put, 1, **fence),
    "put_nowait": lambda api, **fence: api.run(api.store.queue("q").put_nowait, 1, **fence),
    "put_nowait_batch": lambda api, **fence: api.run(api.store.queue("q").put_nowait_batch, [1], **fence),
}


@pytest.fixture(params=["expired", "revoked"])
def lose(request: pytest.FixtureRequest, store: kv.Client, clocks: Clocks) -> Lose:
    """Ends a permit in the store. This process knows of an expiry, but not of a revocation."""

    def expire(permit: Any) -> None:
        clocks.pass_time(2 * permit.ttl_s, awake=False)
        assert not permit.alive

    return expire if request.param == "expired" else lambda permit: revoke(store, permit)


def revoke(store: kv.Client, permit: Any) -> None:
    assert store._calls.submit(store._requests.end_lease(permit.id)).result(LONG_S)


@contextmanager
def lost_block(lock: Any, lose: Lose) -> Iterator[Any]:
    """A block whose lock is lost from its beginning. Only the block's end may raise `LeaseEnded`."""
    with pytest.raises(kv.LeaseEnded, match="before its block did"), lock as held:  # noqa: PT012
        lose(held)
        yield held


class TestALostLock:
    @pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
    def test_rejects_every_call_that_takes_a_fence(self, store: kv.Client, api: Api, lose: Lose, call: Any) -> None:
        with lost_block(store.lock("x"), lose):
            outside(store.put, "a", "successor")
            with pytest.raises(kv.LeaseEnded, match="the lock 'x' of the enclosing") as raised:
                call(api)
            assert (raised.value.outcome, store.scan(), store.queue("q").qsize()) == ("not_done", {"a": "successor"}, 0)
            call(api, fence=None)  # as the error advises
        store.put("a", "after the block")

    @pytest.mark.parametrize("make", EXCLUSIVE.values(), ids=EXCLUSIVE)
    def test_of_any_kind_rejects_a_submitted_write(self, store: kv.Client, lose: Lose, make: Any) -> None:
        with lost_block(make(store), lose), pytest.raises(kv.LeaseEnded):
            store.submit_put("a", "late").result(LONG_S)
        assert store.scan() == {}

    def test_rejects_the_write_of_an_elected_function(self, store: kv.Client, lose: Lose) -> None:
        with pytest.raises(kv.LeaseEnded, match="enclosing"):
            store.election("x").run(lambda term: (lose(term), store.put("a", "late")))
        assert store.scan() == {}

    def test_is_known_to_its_holder_after_a_rejection_and_ends_no_other_lease(self, store: kv.Client) -> None:
        with store.lease() as lease, lost_block(store.lock("x"), lambda held: revoke(store, held)) as held:
            with pytest.raises(kv.LeaseEnded):
                store.put("a", 1, lease=lease)
            assert (held.alive, lease.alive) == (False, True)

    def test_rejects_the_writes_of_another_client_of_its_store_only(self, kv_store: kv.Client) -> None:
        with (
            kv.Client("other", make_client=lambda: GroupClient("other", WatchedServers())) as other,
            lost_block(kv_store.lock("x"), lambda held: kv_store.end_lease(held.id)),
        ):
            other.put("a", 1)
            with pytest.raises(kv.LeaseEnded):
                kv.connect().put("a", 1)

    def test_leaves_reads_acks_releases_and_other_threads_alone(self, store: kv.Client) -> None:
        jobs = store.queue("jobs")
        jobs.put_nowait_batch([1, 2])
        job = jobs.claim()
        with lost_block(store.lock("x"), lambda held: revoke(store, held)), ThreadPoolExecutor(1) as thread:
            thread.submit(store.put, "a", 1).result()
            store.lock("y").acquire().release()
            job.ack()
            assert (jobs.qsize(), store.get("a"), store.lock("y").locked()) == (1, 1, False)

    def test_of_a_larger_semaphore_a_claim_or_a_lease_rejects_nothing(self, store: kv.Client) -> None:
        store.queue("jobs").put(1)
        for holder in (store.semaphore("x", permits=2), store.queue("jobs").claim(), store.lease()):
            with suppress(kv.LeaseEnded), holder as held:
                revoke(store, held)
                store.counter("n").add()
        revoke(store, store.semaphore("y", permits=2).acquire())
        assert store.counter("n").add() == 4


def test_an_overdue_lock_that_the_store_still_has_passes(store: kv.Client, clocks: Clocks) -> None:
    with suppress(kv.LeaseEnded), store.lock("x"):
        clocks.now_s += 25  # an outage, in which the store's clock stands still
        store.put("a", 1)
    assert store.get("a") == 1


def test_a_write_after_an_early_release_is_not_fenced(store: kv.Client) -> None:
    with store.lock("x") as held:
        held.release()
        store.put("a", 1)


class TestSeveralFences:
    @pytest.mark.parametrize("lost", range(3))
    def test_every_enclosing_lock_counts(self, store: kv.Client, api: Api, lost: int) -> None:
        with pytest.raises(kv.LeaseEnded, match="before its block did"), ExitStack() as blocks:  # noqa: PT012
            held = [blocks.enter_context(store.lock(f"x{n}", ttl_s=20 - 5 * n)) for n in range(3)]
            api.run(api.store.put, "a", "early")
            api.block(read_in)
            revoke(store, held[lost])
            with pytest.raises(kv.LeaseEnded, match=f"'x{lost}'"):
                api.run(api.store.put, "a", "late")
            assert [each.alive for each in held] == [n != lost for n in range(3)]
        assert store.get("a") == "early"

    def test_a_lost_inner_lock_no_longer_counts_after_its_block(self, store: kv.Client) -> None:
        with store.lock("outer"):
            with lost_block(store.lock("inner"), lambda held: revoke(store, held)):
                pass
            store.put("a", 1)

    def test_an_explicit_fence_is_added_and_keeps_its_errors(self, store: kv.Client) -> None:
        other, lost = store.lock("y").acquire(), store.lock("z").acquire()
        revoke(store, lost)
        with lost_block(store.lock("x"), lambda _: None) as held:
            for fence in (pickle.loads(pickle.dumps(lost)), lost):
                with pytest.raises(kv.NotHeld) as raised:
                    store.put("a", 1, fence=fence)
                assert raised.value.code == "NotHeld"
            assert (held.alive, lost.alive) == (True, False)
            revoke(store, held)
            with pytest.raises(kv.LeaseEnded, match="'x'"):
                store.put("a", 1, fence=other)
        assert (store.scan(), other.alive) == ({}, True)

    def test_the_blocks_own_permit_keeps_its_errors(self, store: kv.Client) -> None:
        with lost_block(store.lock("x"), lambda held: revoke(store, held)) as held, pytest.raises(kv.NotHeld):
            store.put("a", 1, fence=held)

    def test_hundreds_of_locks_can_enclose_a_write(self) -> None:
        with memory_store() as store, ExitStack() as blocks:
            for number in range(300):
                blocks.enter_context(store.lock(str(number)))
            store.put("a", 1)

    def test_fences_never_make_a_command_too_large_for_a_log_entry(self) -> None:
        largest = bytes(Limits().batch_bytes_max)
        assert len(encode_fenced_many(range(128), largest, limits=Limits())) < len(largest) + 2048
        with pytest.raises(kv.errors.SizeLimitExceeded):
            encode_fenced_many(range(129), largest, limits=Limits())


class TestTasks:
    @pytest.mark.parametrize("is_lost", [False, True])
    def test_a_child_that_outlives_the_block_is_rejected_only_after_a_loss(
        self, store: kv.Client, is_lost: bool
    ) -> None:
        async def main() -> list[Any]:
            ended = asyncio.Event()

            async def write(key: str) -> None:
                await ended.wait()
                await store.aio.put(key, 1)

            stranger = asyncio.create_task(write("stranger"))
            with suppress(kv.LeaseEnded):
                async with store.aio.lock("x") as held:
                    child = asyncio.create_task(write("child"))
                    if is_lost:
                        revoke(store, held)
            ended.set()
            return await asyncio.gather(stranger, child, write("parent"), return_exceptions=True)

        assert [isinstance(each, kv.LeaseEnded) for each in asyncio.run(main())] == [False, is_lost, False]
        assert set(store.scan()) == {"stranger", "parent"} | (set() if is_lost else {"child"})

    def test_a_child_of_a_lost_block_writes_once_it_has_acquired_that_lock_again(self, store: kv.Client) -> None:
        async def child() -> None:
            async with store.aio.lock("another"):
                with pytest.raises(kv.LeaseEnded, match="acquire the lock again"):
                    await store.aio.put("a", "late")
            async with store.aio.lock("x"):
                await store.aio.put("b", 1)

        async def main() -> None:
            with suppress(kv.LeaseEnded):
                async with store.aio.lock("x") as held:
                    revoke(store, held)
                    context = contextvars.copy_context()
            await asyncio.create_task(child(), context=context)

        asyncio.run(main())
        assert store.scan() == {"b": 1}

    def test_overlapping_blocks_keep_no_earlier_lock_in_memory(self, store: kv.Client) -> None:
        earlier, leases = ExitStack(), []
        for number in range(5):
            later = ExitStack()
            leases.append(weakref.ref(later.enter_context(store.lock(str(number)))._held))
            earlier.close()
            earlier = later
        gc.collect()
        assert leases[0]() is None
        earlier.close()

    @pytest.mark.parametrize("way", ["task", "shield", "to_thread", "finally"])
    def test_work_that_the_cancellation_does_not_stop_is_rejected(self, store: kv.Client, way: str) -> None:
        async def main() -> None:
            async with store.aio.lock("x") as held:
                revoke(store, held)
                if way == "to_thread":
                    await asyncio.to_thread(store.put, "a", "late")
                elif way == "finally":
                    try:
                        await store.aio.put("a", "late")
                    finally:
                        await store.aio.put("a", "later")
                else:
                    await (asyncio.create_task if way == "task" else asyncio.shield)(store.aio.put("a", "late"))

        with pytest.raises(kv.LeaseEnded):
            asyncio.run(main())
        assert store.scan() == {}

    def test_a_block_that_ends_in_another_context_leaves_no_fence_behind(self, store: kv.Client) -> None:
        blocks = ExitStack()
        revoke(store, blocks.enter_context(store.lock("x")))
        with pytest.raises(kv.LeaseEnded):
            contextvars.Context().run(blocks.close)
        store.put("a", 1)

    def test_generators_may_leave_their_blocks_in_any_order(self, store: kv.Client) -> None:
        def holding(name: str) -> Iterator[Any]:
            with store.lock(name) as held:
                yield held

        first, second = holding("x"), holding("y")
        _, held = next(first), next(second)
        assert list(first) == []
        revoke(store, held)
        with pytest.raises(kv.LeaseEnded, match="'y'"):
            store.put("a", 1)
        with pytest.raises(kv.LeaseEnded):
            list(second)
        store.put("a", 1)
