"""Queues that lose no item: each item stays until a consumer acknowledges it (hazards.md#lost-item).

See also: a claimed item (claim.py), the order of items and when one goes to another consumer (kv/server/queues.py).

A claim is a lease. If its process crashes, the next consumer gets the item, so an item may be processed twice. Where
that matters, write the result with `fence=claim`: the store refuses it once another consumer may have the item.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Iterable, Sequence
from typing import Any, Final

from raft_actors.errors import Timeout
from raft_actors.kv.calls import Asked, Late, LoopWaiter, awaited, blocking, note_release
from raft_actors.kv.errors import ArgumentInvalid, ClaimLost, Empty, Full, KVError
from raft_actors.kv.protocol.queues import DROP_ALL, DROP_DEAD, RETRY_DEAD, TIDIED_MAX, QueueState, checked_maxsize
from raft_actors.kv.protocol.requests import LEASE_TTL_S, LeaseToken, check_count
from raft_actors.kv.protocol.values import plain
from raft_actors.kv.protocol.watch import QUEUE_NEWS, ROOM_NEWS
from raft_actors.kv.recipes.claim import AsyncClaim, BaseClaim, Claim, HeldClaim
from raft_actors.kv.recipes.handle import Handle, Store
from raft_actors.kv.recipes.subscription import Notifications

TRIES: Final = 5
"""How often an item is claimed before it is a dead letter."""


class _Queue(Handle):
    """Base class of `Queue` and `AsyncQueue`."""

    def __init__(self, store: Store, name: str, maxsize: int, tries: int) -> None:
        super().__init__(store)
        self._name = plain(name)
        self._maxsize = checked_maxsize(plain(maxsize))
        self._tries = plain(tries)

    def _notifications(self, mark: bytes, until_s: float) -> Notifications:
        """Subscribes to new items or to free room, depending on `mark`."""
        return Notifications(self._waiter, mark + str(self._name).encode(), until_s)

    def _deadline(self, block: bool, timeout: float | None) -> tuple[bool, float]:
        """Returns whether to wait, and the deadline. Like Ray's queue, waits for ever with None, and not with 0."""
        waits = block and timeout != 0
        return waits, self._calls.until_s((math.inf if timeout is None else timeout) if waits else None)

    async def _claim(self, done: LeaseToken | None, ttl_s: float, until_s: float, *, waits: bool) -> HeldClaim | None:
        """Claims the next item. Returns None if none arrives in time."""
        try:
            claim = await self._try_claim(done, ttl_s, until_s)
            return await self._wait_for_item(ttl_s, until_s) if claim is None and waits else claim
        except Late:
            late = Timeout(
                "the store has not answered in time, and any item that it delivers later is given back at once: see "
                "`raft-kv status`",
                outcome="unknown",
            )
            raise self._calls.shared.explained(late) from None
        except BaseException as failure:
            note_release(failure)
            raise

    async def _wait_for_item(self, ttl_s: float, until_s: float) -> HeldClaim | None:
        """Tries to claim after each notification, until the deadline."""
        with self._notifications(QUEUE_NEWS, until_s) as notifications:
            while True:
                try:
                    await notifications.wait()
                except Timeout:
                    return None
                with contextlib.suppress(Late):  # the store answered earlier, so report that no item came in time
                    if (claim := await self._try_claim(None, ttl_s, until_s)) is not None:
                        return claim

    async def _try_claim(self, done: LeaseToken | None, ttl_s: float, until_s: float) -> HeldClaim | None:
        """Claims the next item, if one is waiting. The same command acknowledges `done`."""
        claim = HeldClaim(self._leases, ttl_s, self._name)
        previous = done._held if isinstance(done, BaseClaim) else None
        if previous is not None and previous.should_renew():  # as in `ack`, the store decides whether it is too late
            done = LeaseToken(previous.leases.group, previous.id)
        request = self._requests.claim(self._name, ttl_s, self._tries, done, self._leases.holder())
        try:
            claiming = claim.request(request, until_s)
            with contextlib.nullcontext() if previous is None else previous.acknowledging():
                claimed = await self._waiter.result(claiming, until_s)
            if claimed is None:
                return None
            claim.mark_granted(claimed.lease_id)
            claim.tries, claim.value = claimed.tries, claimed.value
            if claim.value is None:  # too large for the result of a command
                found = await self._waiter.call(self._requests.claimed(claim.id))
                assert found is not None, "the store refuses a claim that has ended"
                claim.value = found.value
            claim.require_alive()
            return claim
        except BaseException as failure:
            claim.withdraw()
            if claim.id and isinstance(failure, ClaimLost):  # the claim expired before the answer arrived
                return await self._try_claim(None, ttl_s, until_s)
            raise

    async def _get(self, block: bool, timeout: float | None = None) -> Any:
        """Claims and acknowledges the next item, and returns its value."""
        waits, until_s = self._deadline(block, timeout)
        while True:
            claim = await self._claim(None, LEASE_TTL_S, until_s, waits=waits)
            if claim is None:
                raise Empty(f"no item was in the queue {self._name!r} in time: put one, or wait for longer")
            try:
                if values := await self._take([claim]):
                    return values[0]
            finally:
                claim.abandon()  # does nothing after an acknowledgement

    async def _get_many(self, count: int) -> list[Any]:
        """Takes `count` items and returns their values. Takes none if fewer are waiting."""
        count = plain(count)
        if type(count) is not int or count < 0:
            raise ArgumentInvalid(f"num_items={count!r:.80} must be a whole number of items to take")
        check_count(count, "items")
        claims: list[HeldClaim] = []
        try:
            while len(claims) < count:
                claim = await self._claim(None, LEASE_TTL_S, self._calls.until_s(None), waits=False)
                if claim is None:
                    raise Empty(f"the queue {self._name!r} has {len(claims)} items, not {count}: take fewer")
                claims.append(claim)
            return await self._take(claims)
        finally:
            for each in claims:
                each.abandon()  # does nothing after an acknowledgement

    async def _take(self, claims: Sequence[HeldClaim]) -> list[Any]:
        """Acknowledges the claims and returns their values, except where the claim was lost or the ack refused."""
        values = []
        for claim in claims:
            try:
                values.append(claim.decode())
            except BaseException:
                claim.is_unreadable = True
                raise
        taken: list[Any] = []
        for claim, value in zip(claims, values, strict=True):
            try:
                await claim.ack(self._waiter, None)
            except ClaimLost:
                continue
            except KVError as failure:
                if failure.outcome == "not_done":  # the item stays in the queue, for other consumers
                    if taken:
                        break
                    raise
                # unknown outcome: return the item, which may be gone from the queue; at worst it is delivered twice
            except BaseException:  # a cancellation, Ctrl-C, or what another signal handler raises
                for each in claims:
                    each.put_again()
                raise
            taken.append(value)
        return taken

    async def _put(
        self, items: Iterable[Any], block: bool, timeout: float | None = None, fence: LeaseToken | None = None
    ) -> None:
        waits, until_s = self._deadline(block, timeout)
        request = self._requests.fenced(self._requests.enqueue(self._name, items, self._maxsize), fence)
        try:
            await self._waiter.call(request)
        except Full:
            if not waits:
                raise
        else:
            return
        with self._notifications(ROOM_NEWS, until_s) as notifications:
            while True:
                try:
                    await notifications.wait()
                except Timeout:
                    raise Full(f"no item left the queue {self._name!r} in time: put it again later") from None
                with contextlib.suppress(Full):
                    await self._waiter.call(request)
                    return

    async def _count(self) -> QueueState:
        """Returns the queue's counts, without its items."""
        return await self._waiter.call(self._requests.queue(self._name, 0))

    async def _purge(self, how: int) -> int:
        total, is_all = 0, False
        while not is_all:  # stop at a partial batch, not an empty one: new items may keep arriving
            count = await self._waiter.call(self._requests.purge_queue(self._name, how))
            total, is_all = total + count, count < TIDIED_MAX
        return total

    def __repr__(self) -> str:
        return f"<kv.{type(self).__name__} {self._name!r} of group {self._leases.group!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._store, self._name, self._maxsize, self._tries)


class Queue(_Queue):
    """`store.queue("jobs")`: the interface of `ray.util.queue.Queue`, built on `claim`. The items live in the store, so
    any number of threads, tasks and actors can share the queue.

    Example:
        jobs = store.queue("jobs")
        jobs.put("job-17")
        with jobs.claim(timeout_s=60) as job:  # if this process dies, the next consumer gets the item
            print(job.value)
    """

    def __init__(self, store: Store, name: str, maxsize: int, tries: int) -> None:
        super().__init__(store, name, maxsize, tries)
        twin = AsyncQueue(store, name, maxsize, tries)
        self.put_async = twin.put
        self.get_async = twin.get

    def claim(
        self, *, ack: LeaseToken | None = None, ttl_s: float = LEASE_TTL_S, timeout_s: float | None = None
    ) -> Claim | None:
        """Claims the next item. It stays in the store until the claim is acknowledged.

        Args:
            ack: A claim to acknowledge in the same command.
            ttl_s: Seconds after which the next consumer gets the item if this process crashes, freezes or is cut off.
            timeout_s: Seconds to wait for an item; by default the client's. With 0 the call does not wait.

        Returns:
            The claim, or None if no item arrived in time.

        Raises:
            ClaimLost: The claim `ack` has ended. Nothing is claimed.
        """
        until_s = self._calls.until_s(timeout_s or None)
        held = self._calls.run(self._claim(ack, ttl_s, until_s, waits=timeout_s != 0))
        return None if held is None else Claim(held)

    @blocking
    async def put(
        self, item: Any, block: bool = True, timeout: float | None = None, *, fence: LeaseToken | None = None
    ) -> None:
        """Appends an item.

        Args:
            item: The item, any value that the store can hold.
            block: Whether to wait for room in a full queue.
            timeout: Seconds to wait if `block` is set; None: for ever.
            fence: A held lock, permit or claim. Once it is no longer held, the write raises `NotHeld` or `LeaseEnded`.

        Raises:
            Full: There is no room, or none came in time.
        """
        await self._put([item], block, timeout, fence)

    @blocking
    async def put_nowait(self, item: Any) -> None:
        """Appends an item without waiting for room.

        Args:
            item: The item, any value that the store can hold.

        Raises:
            Full: There is no room.
        """
        await self._put([item], block=False)

    @blocking
    async def put_nowait_batch(self, items: Iterable[Any]) -> None:
        """Appends all items or none.

        Args:
            items: The items, in order.

        Raises:
            Full: There is no room for all of them.
            TooManyKeys: There are more than 10,000 items.
        """
        await self._put(items, block=False)

    @blocking
    async def get(self, block: bool = True, timeout: float | None = None) -> Any:
        """Removes and returns the next item.

        The item is the caller's alone, and is lost if the caller crashes: use `claim` for work that must get done. If
        the call is cancelled while the item is being removed, the item goes to the back of the queue.

        Args:
            block: Whether to wait for an item.
            timeout: Seconds to wait if `block` is set; None: for ever.

        Raises:
            Empty: There is no item, or none came in time.
        """
        return await self._get(block, timeout)

    @blocking
    async def get_nowait(self) -> Any:
        """`get(block=False)`."""
        return await self._get(block=False)

    @blocking
    async def get_nowait_batch(self, num_items: int) -> list[Any]:
        """Removes several items without waiting.

        Args:
            num_items: How many to take.

        Returns:
            The items. They are fewer if a claim is lost or the store fails meanwhile; the others stay in the queue.

        Raises:
            Empty: Fewer are waiting. None is taken.
            TooManyKeys: `num_items` is above 10,000.
        """
        return await self._get_many(num_items)

    @blocking
    def state(self) -> Asked[QueueState]:
        """How many items wait, are claimed, and are dead letters; and the first 1,000 of them (see `has_more`)."""
        return self._requests.queue(self._name), None

    @blocking
    async def qsize(self) -> int:
        """How many items wait."""
        return (await self._count()).waiting

    size = __len__ = qsize

    @blocking
    async def empty(self) -> bool:
        """Whether no item waits."""
        return (await self._count()).waiting == 0

    @blocking
    async def full(self) -> bool:
        """Whether the queue has reached `maxsize`. Claimed items and dead letters count, too."""
        state = await self._count()
        return 0 < self._maxsize <= state.waiting + state.claimed + state.dead

    @blocking
    async def retry_dead(self) -> int:
        """Requeues all dead letters with their tries reset. Returns how many."""
        return await self._purge(RETRY_DEAD)

    @blocking
    async def drop_dead(self) -> int:
        """Deletes all dead letters. Returns how many."""
        return await self._purge(DROP_DEAD)

    @blocking
    async def clear(self) -> int:
        """Deletes all items that are not claimed. Returns how many."""
        return await self._purge(DROP_ALL)

    def shutdown(self, force: bool = False, grace_period_s: float = 5) -> None:
        """Does nothing: unlike Ray's queue, this queue keeps its items for the next user. `clear` deletes them.

        Args:
            force: Ignored; Ray's queue takes it.
            grace_period_s: Ignored; Ray's queue takes it.
        """


class AsyncQueue(_Queue):
    """`store.aio.queue("jobs")`: the same calls for coroutines."""

    _waiter_class = LoopWaiter

    async def claim(
        self, *, ack: LeaseToken | None = None, ttl_s: float = LEASE_TTL_S, timeout_s: float | None = None
    ) -> AsyncClaim | None:
        """Like `Queue.claim`."""
        until_s = self._calls.until_s(timeout_s or None)
        held = await self._claim(ack, ttl_s, until_s, waits=timeout_s != 0)
        return None if held is None else AsyncClaim(held)

    put = awaited(Queue.put)
    put_nowait = awaited(Queue.put_nowait)
    put_nowait_batch = awaited(Queue.put_nowait_batch)
    get = awaited(Queue.get)
    get_nowait = awaited(Queue.get_nowait)
    get_nowait_batch = awaited(Queue.get_nowait_batch)
    state = awaited(Queue.state)
    qsize = size = awaited(Queue.qsize)
    empty = awaited(Queue.empty)
    full = awaited(Queue.full)
    retry_dead = awaited(Queue.retry_dead)
    drop_dead = awaited(Queue.drop_dead)
    clear = awaited(Queue.clear)

    async def shutdown(self, force: bool = False, grace_period_s: float = 5) -> None:
        """Like `Queue.shutdown`."""
