"""Locks and semaphores that expire.

See also: who holds a permit (kv/server/leases.py), the life cycle of a lease (lease.py), notifications
(subscription.py).

A name has a wait queue in the store. Each contender in it is a lease, and the first `permits` of them hold the permits.
To acquire is to enter the queue with one command and, unless that already grants a permit, to ask for the position
again after each notification. To release is to end the lease. `WaitQueue._contend` is the whole algorithm.

Each acquisition has its own lease, so many threads and tasks may share one object. A contender that gives up is removed
as soon as the store answers; one whose outcome stays unknown is not renewed, and expires (hazards.md#abandoned-waiter).
Data under a lock is safe only if writes carry the lock's fence: a stalled holder may keep writing after another process
has acquired the lock (hazards.md#duplicate-fence).
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, NoReturn, TypeVar
from weakref import ReferenceType, ref

from raft_actors.errors import HeadUnreachable, LogFull, NoQuorum, Overloaded, SessionLost, Timeout
from raft_actors.kv.calls import Late, LoopWaiter, note_release
from raft_actors.kv.errors import ArgumentInvalid, Cancelled, LeaseEnded, UseAio
from raft_actors.kv.protocol.requests import StoreRequest
from raft_actors.kv.protocol.results import WaitPosition
from raft_actors.kv.recipes import renewal
from raft_actors.kv.recipes.handle import Handle, Store
from raft_actors.kv.recipes.lease import AsyncLease, BaseLease, HeldLease, Lease
from raft_actors.kv.recipes.subscription import Notifications

T = TypeVar("T")
P = TypeVar("P", bound=BaseLease)

OUTAGES: Final = (HeadUnreachable, LogFull, NoQuorum, Overloaded, SessionLost, Timeout)
"""Errors after which a caller without a timeout retries."""
PAUSE_S: Final = 1.0
"""Seconds to wait before a retry after such an error."""


# -- acquiring --------------------------------------------------------------------------------------------------------


@dataclass(slots=True, eq=False)
class _Attempt:
    """One call that acquires."""

    seconds: float
    """How long it may wait for its turn; infinite: until it is cancelled; 0: not at all."""
    lease: HeldLease
    """Its contender. A new one replaces one that is lost."""


class WaitQueue(Handle):
    """Base class of locks, semaphores and barriers."""

    def __init__(
        self, store: Store, name: str, permits: int, ttl_s: float, timeout_s: float | None, resize: bool = False
    ) -> None:
        super().__init__(store)
        self._name = name
        self._permits = permits
        self._ttl_s = ttl_s
        self._timeout_s = timeout_s
        self._resize = resize
        self._attempts: set[_Attempt] = set()
        """The attempts in progress. Removing an attempt cancels it."""

    async def _acquire(self, timeout_s: float | None, hand_over: Callable[[HeldLease, WaitPosition], T]) -> T:
        """Acquires a permit, and returns what `hand_over` makes of it. Any exception, Ctrl-C and a cancellation too,
        leaves nothing in the wait queue."""
        attempt = _Attempt(self._seconds(timeout_s), self._new_contender())
        try:
            self._attempts.add(attempt)
            position = await self._contend(attempt)
            return hand_over(attempt.lease, position)
        except BaseException as failure:
            attempt.lease.withdraw()  # first: Ctrl-C may come again
            self._attempts.discard(attempt)
            note_release(failure)
            raise

    async def _contend(self, attempt: _Attempt) -> WaitPosition:
        """Returns once the attempt's lease holds a permit."""
        until_s = time.monotonic() + attempt.seconds
        answer_by_s = until_s if attempt.seconds else time.monotonic() + self._calls.timeout_s
        while True:
            try:
                position = await self._enter(attempt, answer_by_s)
                if not position.holds:
                    position = await self._wait_for_turn(attempt.lease, until_s)
                await self._begin_holding(attempt.lease, until_s)
                self._finish(attempt)
                return position
            except LeaseEnded:  # the contender has expired or was revoked, or the attempt was cancelled
                self._start_over(attempt)
            except (Late, *OUTAGES) as failure:
                if attempt.seconds != math.inf:
                    self._give_up(attempt, failure)
                self._start_over(attempt)
                await self._waiter.sleep(PAUSE_S)

    async def _enter(self, attempt: _Attempt, until_s: float) -> WaitPosition:
        """Joins the end of the wait queue. From then on the contender is renewed."""
        entering = attempt.lease.request(self._enter_request(), until_s)
        position = await self._waiter.result(entering, until_s, partial(self._require_not_cancelled, attempt))
        attempt.lease.mark_granted(position.lease_id)
        self._require_not_cancelled(attempt)  # `cancel` may have come before this contender existed
        return position

    async def _wait_for_turn(self, lease: HeldLease, until_s: float) -> WaitPosition:
        """Asks for the contender's position after each notification, until it holds a permit."""
        with Notifications(self._waiter, self._stored_name(), until_s, lease) as notifications:
            while True:
                position = await notifications.wait_and_call(partial(self._position_request, lease.id))
                if position.holds:
                    return position

    async def _begin_holding(self, lease: HeldLease, until_s: float) -> None:
        """Puts the lease under the local clock, because a holder must know of its expiry before the store acts on it.

        If an outage has outlasted the TTL, waits for the renewal in flight: the store has kept the contender's turn.
        """
        until_s = min(until_s, time.monotonic() + lease.ttl_s)
        while lease.is_overdue() and time.monotonic() < until_s:
            await self._waiter.sleep(renewal.POLL_S)
        lease.expires_locally = True
        lease.require_alive()

    def _finish(self, attempt: _Attempt) -> None:
        """Takes the attempt out of the reach of `cancel`. Whichever of the two removes it has won."""
        try:
            self._attempts.remove(attempt)
        except KeyError:
            raise LeaseEnded.of() from None

    # -- not acquiring ------------------------------------------------------------------------------------------------

    def _start_over(self, attempt: _Attempt) -> None:
        """Withdraws the contender and prepares a new one. Raises `Cancelled`."""
        attempt.lease.withdraw()
        attempt.lease = self._new_contender()
        if attempt not in self._attempts:
            raise Cancelled(f"the attempt to get into {self._name!r} was cancelled, and nothing is held") from None

    def _give_up(self, attempt: _Attempt, failure: Exception) -> NoReturn:
        """Raises the error of an attempt that has a deadline. Only here does a deadline become an outcome."""
        if not isinstance(failure, Late | Timeout):
            raise failure
        entering = attempt.lease.granting
        if entering is not None and not entering.done():
            late = Timeout(
                f"the store has not answered within {attempt.seconds or self._calls.timeout_s:g} s, and a place in the "
                f"wait queue of {self._name!r} is given back as soon as it does: see `raft-kv status`",
                outcome="unknown",
            )
        else:
            late = Timeout(
                f"{self._obstacle()} within {attempt.seconds:g} s: `raft-kv locks` says who is there",
                outcome="not_done",
            )
        raise self._calls.shared.explained(late) from None

    def cancel(self) -> None:
        """Makes every call that waits on this object, in any thread or task, raise `Cancelled`. Holders keep their
        permits, and later attempts are not affected."""
        with contextlib.suppress(KeyError):  # the set is empty
            while True:
                self._attempts.pop().lease.mark_ended()

    def _require_not_cancelled(self, attempt: _Attempt) -> None:
        if attempt not in self._attempts:
            raise LeaseEnded.of()

    def _new_contender(self) -> HeldLease:
        """A contender excludes no other holder yet, so a local expiry would only cost it its turn."""
        return HeldLease(self._leases, self._ttl_s, expires_locally=False)

    # -- what a barrier does differently ------------------------------------------------------------------------------

    def _seconds(self, timeout_s: float | None) -> float:
        given = self._timeout_s if timeout_s is None else timeout_s
        return 0.0 if given == 0 else self._calls.seconds(given)

    def _enter_request(self) -> StoreRequest[WaitPosition]:
        return self._requests.enter(self._name, self._ttl_s, self._permits, self._leases.holder(), resize=self._resize)

    def _position_request(self, lease_id: int) -> StoreRequest[WaitPosition]:
        return self._requests.position(lease_id)

    def _stored_name(self) -> bytes:
        return str(self._name).encode()

    def _obstacle(self) -> str:
        return f"no permit of {self._name!r} was free"

    def __repr__(self) -> str:
        return f"<kv.{type(self).__name__} {self._name!r} of group {self._leases.group!r}, permits={self._permits}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._store, self._name, self._permits, self._ttl_s, self._timeout_s, self._resize)


# -- what a user holds ------------------------------------------------------------------------------------------------


class Permit(Lease):
    """A hold on a lock or semaphore. `store.put(key, value, fence=permit)`, also from a task, fails once it has ended.

    This process renews the permit until `release()`, the end of its block, or process exit.
    """

    _is_fence = True

    def release(self) -> None:
        """Releases the permit to the next waiter."""
        self.end()


class AsyncPermit(AsyncLease):
    """A `Permit` for a coroutine. If it is lost, the body of the block is cancelled, which raises `LeaseEnded`."""

    _is_fence = True

    async def release(self) -> None:
        """Releases the permit to the next waiter."""
        await self.end()


class _Semaphore(WaitQueue):
    """Base class of `Semaphore` and `AsyncSemaphore`: remembers which thread or task has which permit."""

    def __init__(
        self, store: Store, name: str, permits: int, ttl_s: float, timeout_s: float | None, resize: bool = False
    ) -> None:
        super().__init__(store, name, permits, ttl_s, timeout_s, resize)
        self._entered = _PermitsByOwner()
        """The permits of `with` blocks."""
        self._acquired = _PermitsByOwner()
        """The permits that `acquire` has returned."""

    def _remember(self, owner: object, permit: P) -> P:
        self._acquired.prune(owner, self._permits)
        return self._acquired.add(owner, permit)

    def _take_back(self, owner: object) -> Any:
        try:
            return self._acquired.take(owner)
        except IndexError:
            raise ArgumentInvalid(
                f"{self._name!r} is not held by an acquire() of this object, so nothing was released: a `with` block "
                "releases it by itself"
            ) from None


class _Lock(_Semaphore):
    """A lock is a semaphore of one permit."""

    def __init__(self, store: Store, name: str, ttl_s: float, timeout_s: float | None) -> None:
        super().__init__(store, name, 1, ttl_s, timeout_s)

    def __repr__(self) -> str:
        return f"<kv.{type(self).__name__} {self._name!r} of group {self._leases.group!r}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return type(self), (self._store, self._name, self._ttl_s, self._timeout_s)


class Semaphore(_Semaphore):
    """At most `permits` holders at a time, served in order. Any number of threads may share one object.

    Example:
        with store.semaphore("gpu", permits=4):
            train()
    """

    def acquire(self, *, timeout_s: float | None = None) -> Permit:
        """Waits for a permit. A caller whose lease is lost while it waits rejoins at the end of the wait queue.

        Args:
            timeout_s: Seconds to wait; by default this object's. 0: only if a permit is free. `math.inf`: for ever.

        Raises:
            Timeout: No permit was free in time.
            Cancelled: `cancel` was called.
        """
        thread = threading.current_thread()
        return self._calls.run(self._acquire(timeout_s, lambda lease, _: self._remember(thread, Permit(lease))))

    def release(self) -> None:
        """Releases the permit that `acquire` last returned in this thread. Raises `ArgumentInvalid` without one."""
        self._take_back(threading.current_thread()).release()

    def __enter__(self) -> Permit:
        thread = threading.current_thread()
        return self._calls.run(self._acquire(None, lambda lease, _: self._entered.add(thread, Permit(lease))))

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        permit = self._entered.take(threading.current_thread())
        permit.__exit__(kind, failure, traceback)

    async def __aenter__(self) -> NoReturn:
        """Raises `UseAio`. Python's own error would only say that this is not an async context manager."""
        raise UseAio("a coroutine takes the one of store.aio, nothing was sent: `async with store.aio.lock(...)`")

    async def __aexit__(self, *_: object) -> None:
        """Never called."""


class Lock(_Lock, Semaphore):
    """One holder at a time, served in order. Not reentrant: a holder that acquires it again waits for itself.

    Example:
        with store.lock("weights") as held:
            store.put("weights/latest", path, fence=held)
    """


class AsyncSemaphore(_Semaphore):
    """`async with store.aio.semaphore("gpu", permits=4):`, as `Semaphore`. If the permit is lost, the body is
    cancelled, and the block raises `LeaseEnded`. That includes an outage of the store that outlasts `ttl_s` from the
    last renewal: the holder cannot tell it from being cut off while another process takes the permit."""

    _waiter_class = LoopWaiter

    async def acquire(self, *, timeout_s: float | None = None) -> AsyncPermit:
        """Like `Semaphore.acquire`. A cancellation leaves nothing in the wait queue."""
        task = asyncio.current_task()
        return await self._acquire(timeout_s, lambda lease, _: self._remember(task, AsyncPermit(lease)))

    async def release(self) -> None:
        """Like `Semaphore.release`, for what this task acquired."""
        await self._take_back(asyncio.current_task()).release()

    async def __aenter__(self) -> AsyncPermit:
        permit = await self._acquire(None, lambda lease, _: AsyncPermit(lease))
        return self._entered.add(asyncio.current_task(), await permit.__aenter__())

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        permit = self._entered.take(asyncio.current_task())
        await permit.__aexit__(kind, failure, traceback)


class AsyncLock(_Lock, AsyncSemaphore):
    """`async with store.aio.lock("weights") as held:`, as `Lock`. If the lock is lost, the body is cancelled, and the
    block raises `LeaseEnded`."""


# -- which permit a release means -------------------------------------------------------------------------------------


class _PermitsByOwner:
    """The permits that threads or tasks acquired through one object and have not yet released through it."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._permits: list[tuple[ReferenceType[Any], BaseLease]] = []

    def add(self, owner: object, permit: P) -> P:
        self._permits.append((ref(owner), permit))
        return permit

    def take(self, owner: object) -> Any:
        """Pops the caller's newest permit. A caller without one (the end of a generator or an `ExitStack`, say) gets
        another's, so that the count stays right. Permits of finished threads and tasks go first: before Python 3.12,
        `asyncio.wait_for(lock.acquire(), 1)` acquires in a task of its own."""
        with self._lock:
            owners = [entered() for entered, _ in self._permits]
            own = [at for at, each in enumerate(owners) if each is owner]
            left = [at for at, each in enumerate(owners) if _is_over(each)]
            return self._permits.pop((own or left or [-1])[-1])[1]

    def prune(self, owner: object, count: int) -> None:
        """Drops permits that were released directly or lost by a vanished owner; `owner` keeps `count` lost ones.

        Other lost permits stay, or their owner's release would take another's permit. Removes entries one by one: a
        rebuilt list would miss what another thread or a signal handler adds meanwhile.
        """
        over = [entry for entry in self._permits if not entry[1]._held.should_renew()]  # `alive` would end it
        lost = [entry for entry in over if entry[0]() is owner and not entry[1]._held.is_released]
        for entry in over:
            if entry[1]._held.is_released or entry[0]() is None or entry in lost[:-count]:
                with contextlib.suppress(ValueError):  # another thread removed it first
                    self._permits.remove(entry)


def _is_over(owner: Any) -> bool:
    """Whether this thread or task has ended. None stands for one that was garbage-collected."""
    return owner is None or (owner.done() if isinstance(owner, asyncio.Task) else not owner.is_alive())
