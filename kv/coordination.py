"""Coordination between processes: locks, queues, elections and the like, each created by one call.

Counters and rate limiters are one command each, so that any number of callers share them without a conflict.

Never:  how the other primitives work (locks.py, queues.py, leases.py, watch.py), arithmetic and buckets (machine.py,
        rate_limits.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Any, TypeAlias

from raft_actors.client.sender import TIMEOUT_S_MAX
from raft_actors.kv.leases import AsyncLease, Lease, Leases
from raft_actors.kv.locks import AsyncBarrier, AsyncElection, AsyncSemaphore, Barrier, Election, Semaphore
from raft_actors.kv.queues import TRIES, AsyncQueue, Queue
from raft_actors.kv.requests import LEASE_TTL_S, LeaseToken, Requests
from raft_actors.kv.results import Place
from raft_actors.kv.waiting import Asked, Calls, Handle, ResultOf, Steps, awaited, blocking, handle, pause
from raft_actors.kv.watch import SILENCE_S, AsyncWatch, Watch, is_there

Arguments: TypeAlias = tuple[Any, ...]
"""Arguments of the handle that a call makes."""


# -- counters and rate limiters ---------------------------------------------------------------------------------------


class Counter(Handle):
    """`store.counter("requests").add(1)`: an ordinary int under a key, visible to reads, watches and transactions."""

    def __init__(self, calls: Calls, key: str) -> None:
        self._calls = calls
        self._key = key

    @blocking
    def add(self, amount: int = 1, *, fence: LeaseToken | None = None, timeout_s: float | None = None) -> Asked[int]:
        """Adds `amount`, which may be negative. Returns the new value. A missing key counts as 0.

        fence: see `Client.put`.
        """
        return self._calls.requests.fenced(self._calls.requests.add(self._key, amount), fence), timeout_s

    @blocking
    def get(self, *, timeout_s: float | None = None) -> Asked[int]:
        """Returns the current value. Like `add`, raises `NotANumber` if the key holds anything but an int."""
        return self._calls.requests.count(self._key), timeout_s


class AsyncCounter(Handle):
    """A `Counter` for coroutines."""

    def __init__(self, calls: Calls, key: str) -> None:
        self._calls = calls
        self._key = key

    add = awaited(Counter.add)
    get = awaited(Counter.get)


class RateLimiter(Handle):
    """`store.rate_limiter("llm", per_s=10).take()` returns when the call may be made. Callers are served in order."""

    def __init__(self, calls: Calls, name: str, per_s: float, burst: int | None) -> None:
        self._calls = calls
        self._rate = name, per_s, burst

    @blocking
    def take(self, count: int = 1, *, timeout_s: float | None = None) -> Steps[None]:
        """Takes `count` tokens and waits until they are available. Raises `RateExceeded` at once, and takes none, if
        the wait would exceed `timeout_s`. A caller that stops waiting has still spent its tokens."""
        wait_s = 0.0 if timeout_s == 0 else min(self._calls.seconds(timeout_s), TIMEOUT_S_MAX)
        name, per_s, burst = self._rate
        request = self._calls.requests.take(name, count, per_s, burst, wait_s)
        if wait_ms := (yield ResultOf(self._calls, request)):
            yield from pause(wait_ms / 1000)


class AsyncRateLimiter(Handle):
    """A `RateLimiter` for coroutines."""

    def __init__(self, calls: Calls, name: str, per_s: float, burst: int | None) -> None:
        self._calls = calls
        self._rate = name, per_s, burst

    take = awaited(RateLimiter.take)


# -- the calls --------------------------------------------------------------------------------------------------------


class Coordination:
    """The coordination calls of the blocking client."""

    _requests: Requests
    _leases: Leases
    _calls: Calls
    _watch: type[Watch] = Watch

    # -- watching -----------------------------------------------------------------------------------------------------

    def watch(self, prefix: str = "", *, since: int | None = None, silence_s: float = SILENCE_S) -> Watch:
        """`for change in store.watch("engines/")`: yields the current keys, then every change, in order, for ever.

        since: resume after the change with this version instead. If the store no longer has those changes, the current
        keys follow with `after_gap`, and deletions in the gap are not reported. Raises `NoQuorum` if the store is
        silent for `silence_s` seconds, and `ValueUnreadable` for a bad value; iteration can continue after that value.
        """
        return Watch(self._calls, prefix, since, silence_s)

    @blocking
    def wait_for(
        self, key: str, predicate: Callable[[Any], bool] = is_there, *, timeout_s: float | None = None
    ) -> Steps[Any]:
        """Wait until `predicate(value)` is true, and return that value. None stands for a missing key, and without a
        predicate any other value will do. Raises `Timeout`."""
        until_s = self._calls.until_s(timeout_s)
        with closing(self._watch(self._calls, key, None, SILENCE_S, is_one_key=True)) as watch:
            return (yield partial(watch.run, watch.until(predicate), until_s))

    # -- leases, locks and elections ----------------------------------------------------------------------------------

    def lease(self, *, ttl_s: float = LEASE_TTL_S, timeout_s: float | None = None) -> Lease:
        """Acquires a lease, for keys that should disappear with this process: `store.put(key, value, lease=lease)`.

        This process renews the lease until `end()`, the end of a `with` block, or process exit. If the process crashes,
        freezes or is cut off, the lease expires `ttl_s` plus 3 % after its last renewal. `ttl_s` may be from 5 s to a
        day.
        """
        return self._leases.take(ttl_s, timeout_s)

    @handle(Semaphore)
    def lock(self, name: str, *, ttl_s: float = LEASE_TTL_S, timeout_s: float | None = None) -> Arguments:
        """`with store.lock("weights") as held:`: one holder at a time, served in order.

        If the holder crashes, freezes or is cut off, the next waiter acquires the lock after `ttl_s`. Acquiring raises
        `Timeout` if the lock is not free in time.
        """
        return self._leases, name, 1, ttl_s, timeout_s

    @handle(Semaphore)
    def semaphore(
        self,
        name: str,
        *,
        permits: int,
        resize: bool = False,
        ttl_s: float = LEASE_TTL_S,
        timeout_s: float | None = None,
    ) -> Arguments:
        """`with store.semaphore("gpu", permits=4):`: at most `permits` holders at a time.

        Acquiring raises `PermitsDiffer` if the semaphore is in use with another count; `resize` changes it instead.
        """
        return self._leases, name, permits, ttl_s, timeout_s, resize

    @handle(Election)
    def election(self, name: str, *, ttl_s: float = LEASE_TTL_S) -> Arguments:
        """`with store.election("scheduler").lead() as term:`: one leader at a time, others take over.

        If the leader crashes, freezes or is cut off, the next candidate leads after `ttl_s`. Uses the lock `name`.
        """
        return (self.lock(name, ttl_s=ttl_s, timeout_s=math.inf),)

    @handle(Barrier)
    def barrier(
        self, name: str, *, parties: int, ttl_s: float = LEASE_TTL_S, timeout_s: float | None = None
    ) -> Arguments:
        """`store.barrier("trainers", parties=4).wait()`: all callers continue once `parties` of them have arrived.

        A process that dies while it waits does not count. Raises `PermitsDiffer` if others wait for another number of
        parties.
        """
        return self._leases, name, parties, ttl_s, timeout_s

    @blocking
    def places(
        self, prefix: str = "", *, limit: int | None = None, timeout_s: float | None = None
    ) -> Asked[list[Place]]:
        """Lists the holders and waiters of the locks and semaphores with this name prefix, each line in order.

        With an empty prefix, the leases that are in no line follow. Raises `ResultTooLarge` if there are more than
        1,000, unless `limit` (1 to 1,000) asks for the first ones.
        """
        return self._requests.places(prefix, limit), timeout_s

    @blocking
    def end_lease(self, lease_id: int, *, timeout_s: float | None = None) -> Asked[bool]:
        """Revokes a lease or a lock; its holder may not notice at once. Returns whether the lease was still active."""
        return self._requests.end_lease(lease_id), timeout_s

    # -- queues, counters and rate limiters ---------------------------------------------------------------------------

    @handle(Queue)
    def queue(self, name: str, maxsize: int = 0, *, tries: int = TRIES) -> Arguments:
        """`store.queue("jobs")`: the calls of `ray.util.queue.Queue`; and `claim`, for items that must not be lost with
        their consumer.

        maxsize: the capacity in items; 0: unbounded. tries: the number of claims before an item becomes a dead letter.
        """
        return self._leases, name, maxsize, tries

    @handle(Counter)
    def counter(self, key: str) -> Arguments:
        """`store.counter("requests").add(1)`: a counter that any number of callers can update concurrently."""
        return self._calls, key

    @handle(RateLimiter)
    def rate_limiter(self, name: str, *, per_s: float, burst: int | None = None) -> Arguments:
        """`store.rate_limiter("llm", per_s=10).take()`: returns when the next call may be made.

        burst: how many calls may be made at once after a pause; by default one second's worth.
        """
        return self._calls, name, per_s, burst


class AsyncCoordination(Handle):
    """The calls of `Coordination` for coroutines, with the same arguments."""

    _requests: Requests
    _leases: Leases
    _calls: Calls
    _watch = AsyncWatch

    def watch(self, prefix: str = "", *, since: int | None = None, silence_s: float = SILENCE_S) -> AsyncWatch:
        """`async for change in store.aio.watch("engines/")`, as `Client.watch`."""
        return AsyncWatch(self._calls, prefix, since, silence_s)

    def lease(self, *, ttl_s: float = LEASE_TTL_S, timeout_s: float | None = None) -> AsyncLease:
        """`async with store.aio.lease() as lease:` or `await store.aio.lease()`: as `Client.lease`. If the lease is
        lost, the body of the block is cancelled, and the block raises `LeaseEnded`."""
        return AsyncLease(self._leases, ttl_s, timeout_s)

    wait_for = awaited(Coordination.wait_for)
    places = awaited(Coordination.places)
    end_lease = awaited(Coordination.end_lease)
    lock = handle(AsyncSemaphore)(Coordination.lock)
    semaphore = handle(AsyncSemaphore)(Coordination.semaphore)
    election = handle(AsyncElection)(Coordination.election)
    barrier = handle(AsyncBarrier)(Coordination.barrier)
    queue = handle(AsyncQueue)(Coordination.queue)
    counter = handle(AsyncCounter)(Coordination.counter)
    rate_limiter = handle(AsyncRateLimiter)(Coordination.rate_limiter)
