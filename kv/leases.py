"""Leases as their holders see them. Keys written with a lease are deleted when it ends.

Never:  deadlines and renewals (renewal.py), when a lease ends in the store and which keys go with it (lease_table.py).
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import os
import socket
import time
from collections.abc import Generator, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Self, TypeVar
from weakref import ReferenceType, ref

from raft_actors.client.operation import OperationKind, Request
from raft_actors.client.records import client_name
from raft_actors.client.sender import TIMEOUT_S_MAX
from raft_actors.connection import leave_ray
from raft_actors.errors import (
    ClientClosed,
    ForkedProcess,
    Outcome,
    RaftActorsError,
    RayNotInitialised,
    TooManyCallbacks,
)
from raft_actors.kv.encoded import pack
from raft_actors.kv.errors import KVError, LeaseEnded, UseAio
from raft_actors.kv.renewal import RenewedLease, clock_s
from raft_actors.kv.waiting import Calls, left_s

T = TypeVar("T")

UNREACHABLE: Final = (KVError, ForkedProcess, RayNotInitialised)
"""Errors that prevent a release for now. They must not mask a block's exception; a forked child exits blocks, too."""
POLL_S: Final = 0.001
"""Seconds between two checks by a closing client that waits for its releases."""
EXIT_S: Final = 1.0
"""Seconds that an exiting process waits for its leases to be released."""
_unsettled: Final[set[ReferenceType[Held]]] = set()
"""The leases that the store may have: those that are renewed, and those whose grant or release is in flight. It has no
lock, because a signal handler may be waiting for the sender thread that changes it."""


class Held(RenewedLease):
    """A lease that this process has requested and must release."""

    loss_class: type[LeaseEnded] = LeaseEnded

    def __init__(self, leases: Leases, ttl_s: float) -> None:
        super().__init__(leases.calls, ttl_s)
        self.leases: Final = leases
        self.granting: Future[Any] | None = None
        """The request for a place or a claim, once it is sent."""
        self.is_given_back = False
        """Whether the holder released the lease."""
        self._was_taken = False
        """Whether the release found that the store had already ended the lease, unknown to this process."""

    def require(self, group: str) -> int:
        """Like `LeaseToken.require`, but also raises `LeaseEnded`."""
        lease_id = super().require(group)
        if not self.alive:
            raise self.lost()
        return lease_id

    def loss(self) -> LeaseEnded | None:
        """Returns the error to raise at the end of the block; None if the lease is valid or was released in time."""
        if self.alive or (self.is_given_back and not self._was_taken):
            return None
        return self._lost(self.loss_class.in_block, "unknown")

    def lost(self) -> LeaseEnded:
        """Returns the error to raise when the ended lease is used."""
        return self._lost(self.loss_class.sentence, "not_done")

    def _lost(self, sentence: str, outcome: Outcome) -> LeaseEnded:
        stalled_s = self.stalled_s()
        why = f". This process ran no Python for {stalled_s:.1f} s" if stalled_s else ""
        return self.loss_class(sentence + why, outcome=outcome, stalled_s=stalled_s)

    def granted(self, lease_id: int, sent_s: float) -> None:
        """Like `RenewedLease.granted`. From now on a closing client releases the lease."""
        self.id = lease_id  # first: a closing client needs it
        self.expect()
        super().granted(lease_id, sent_s)

    def forsake(self) -> None:
        """Releases the lease without waiting for the store."""
        if self.give_back():
            self.leases.end_soon(self, self.unused(self.id))

    @contextlib.contextmanager
    def _releasing(self) -> Iterator[None]:
        """Wraps the request that ends the lease, and retries it in the background if no answer arrives."""
        try:
            yield
        except UseAio:  # nothing was sent
            self.is_given_back = False
            self.resume()
            raise
        except UNREACHABLE:
            self._end_later()
        except BaseException:  # Ctrl-C or a cancellation: the request may not have been sent
            self._end_later()
            raise
        else:
            self.settled()

    def expect(self) -> None:
        """Records that the store may have this lease, so that a closing client releases it."""
        _unsettled.add(ref(self, _unsettled.discard))

    def settled(self) -> None:
        """Records that nothing is left to release, so that a closing client skips this lease."""
        _unsettled.discard(ref(self))

    def _end_later(self) -> None:
        """Ends the lease in the background. The store has not confirmed its end, so others might wait for expiry."""
        self.leases.end_soon(self, self.leases.requests.end_lease(self.id).data)

    def unused(self, lease_id: int) -> bytes:
        """Returns the command that ends a lease that was never used."""
        return self.leases.requests.end_lease(lease_id).data

    def give_back(self) -> bool:
        """Marks the lease as released; returns False if it had already ended. Call this before asking the store, which
        may end the lease at once, whether or not the caller waits for the answer."""
        was_alive = self.alive
        self.is_given_back = self.is_given_back or was_alive
        self.end_here()
        if not self.is_given_back:  # expired by the local clock, but perhaps not in a store that stalled
            self._end_later()
        return was_alive


class Lease(Held):
    """A lease: keys written with it are deleted when it ends. This process renews it until `end()`, the end of its
    `with` block, or process exit. Thread-safe."""

    def end(self, *, timeout_s: float | None = None) -> None:
        """Releases the lease and deletes its keys. Retries in the background if the store does not answer."""
        if self.give_back():
            with self._releasing():
                self._was_taken = not self.leases.calls.wait(self.leases.requests.end_lease(self.id), timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        loss = self.loss()
        self.end()
        _tell_loss(loss or self.loss(), failure)


class AsyncLease(Held):
    """A `Lease` for coroutines: `async with store.aio.lease() as lease:` or `lease = await store.aio.lease()`. If the
    lease is lost, the body of the block is cancelled, and the block raises `LeaseEnded`."""

    def __init__(self, leases: Leases, ttl_s: float, timeout_s: float | None = None) -> None:
        super().__init__(leases, ttl_s)
        self._timeout_s = timeout_s
        self._body: asyncio.Task[Any] | None = None
        self._cancelled_before = 0
        self._was_cancelled = False
        self._timer: asyncio.TimerHandle | None = None

    def __await__(self) -> Generator[Any, None, Self]:
        return self._begin().__await__()

    async def _begin(self) -> Self:
        if not self.id:  # already granted if it was awaited before `async with`
            sent_s = clock_s()
            self.granted(await self.leases.calls.perform(self.leases.grant(self.ttl_s), self._timeout_s), sent_s)
        return self

    async def end(self, *, timeout_s: float | None = None) -> None:
        """Like `Lease.end`."""
        if self.give_back():
            request = self.leases.requests.end_lease(self.id)
            with self._releasing():
                self._was_taken = not await self.leases.calls.perform(request, timeout_s)

    def may_last(self) -> bool:
        """Whether the lease should be renewed. In a block the clock counts too: the body is cancelled on expiry."""
        return super().may_last() if self._body is None else self.alive

    def end_here(self) -> None:
        """Like `RenewedLease.end_here`, and notifies the body of the block at once."""
        super().end_here()
        if (body := self._body) is not None:  # read once: the body's thread may leave the block meanwhile
            with contextlib.suppress(RuntimeError):  # its loop is closed
                body.get_loop().call_soon_threadsafe(self._look)

    async def __aenter__(self) -> Self:
        await self
        if self.loss() is not None:  # a cancellation would arrive at the next `await`, perhaps after the block
            raise self.lost()
        self._body = asyncio.current_task()
        assert self._body is not None, "a coroutine without a task"
        self._cancelled_before = self._body.cancelling()
        self._look()
        return self

    def _look(self) -> None:
        """Cancels the body if the lease is lost; while it is valid, schedules another check for its expiry."""
        if self._body is None or self._was_cancelled:
            return
        if self._timer is not None:
            self._timer.cancel()
        if remaining_s := self.remaining_s:
            self._timer = asyncio.get_running_loop().call_later(remaining_s, self._look)
        elif not self.is_given_back:
            self._was_cancelled = self._body.cancel()

    async def __aexit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        body, self._body = self._body, None
        if self._timer is not None:
            self._timer.cancel()
        loss = self.loss()
        is_ours = self._was_cancelled and body is not None and body.uncancel() <= self._cancelled_before
        await self.end()
        if is_ours and isinstance(failure, asyncio.CancelledError):
            raise loss or self.lost() from failure
        _tell_loss(loss or self.loss(), failure)


def _tell_loss(loss: LeaseEnded | None, failure: BaseException | None) -> None:
    """Raises `loss`, unless that would mask an exception from the block's body."""
    if loss is not None and failure is None:
        raise loss
    if loss is not None and failure is not None and not isinstance(failure, LeaseEnded):
        failure.add_note(str(loss))


class Leases:
    """Acquires and releases the leases of one client."""

    def __init__(self, calls: Calls, label: str | None) -> None:
        self.calls: Final = calls
        self.group: Final = calls.requests.group
        self.requests: Final = calls.requests
        self.is_ending = False
        """Whether all leases are being released, because the client is closing or the process is exiting."""
        self._label = label

    def take(self, ttl_s: float, timeout_s: float | None) -> Lease:
        lease, sent_s = Lease(self, ttl_s), clock_s()
        lease.granted(self.calls.wait(self.grant(ttl_s), timeout_s), sent_s)
        return lease

    def grant(self, ttl_s: float) -> Request[int]:
        return self.requests.grant(ttl_s, self.holder())

    def holder(self) -> bytes:
        """Describes this holder for display: host, process, label, and the time (microseconds since 1970)."""
        return pack(socket.gethostname(), os.getpid(), self._label or client_name(), time.time_ns() // 1000)

    def begin(self, request: Request[T], until_s: float, lease: Held) -> Future[T]:
        """Requests this place or claim. From now on a closing client releases it, even if its caller cannot."""
        try:
            lease.expect()  # first: `end_all` either finds the lease, or has set `is_ending` in time
            lease.granting = self._request(request, until_s, lease.ttl_s)
        except BaseException:
            lease.settled()
            raise
        return lease.granting

    def _request(self, request: Request[T], until_s: float, ttl_s: float) -> Future[T]:
        """Requests a lease for a caller that waits until `until_s`. The request may take `ttl_s` longer, so that a
        lease granted after the caller gave up can still be released."""
        if self.is_ending:
            raise ClientClosed("the store's client is being closed, and takes nothing any more", outcome="not_done")
        return self.calls.submit(request, min(left_s(until_s) + ttl_s, TIMEOUT_S_MAX))

    def forsake(self, lease: Held, granting: Future[Any]) -> None:
        """Abandons a requested lease: releases it as soon as the grant arrives. Does not wait."""
        lease.end_here()
        with contextlib.suppress(TooManyCallbacks):  # the lease then expires
            granting.add_done_callback(partial(self.end_unused, lease))

    def end_unused(self, lease: Held, granted: Future[Any]) -> None:
        """Releases the lease that this finished request has granted, if any. Does not wait."""
        if granted.exception() is None and granted.result() is not None:
            self.end_soon(lease, lease.unused(granted.result().lease_id))
        else:
            lease.settled()

    def end_soon(self, lease: Held, command: bytes) -> None:
        """Sends the command that ends the lease, without waiting."""
        try:
            client = self.calls.shared.get()
            client.begin(OperationKind.URGENT, command, lease.ttl_s, bytes, observe=lambda *_: lease.settled())
        except RaftActorsError:  # the lease then expires
            lease.settled()

    def end_all(self) -> None:
        """Releases all leases of this client. Waits at most `EXIT_S`."""
        self.is_ending = True
        _end([lease for lease in _unsettled_leases() if lease.leases is self])


def _unsettled_leases() -> list[Held]:
    return [lease for reference in list(_unsettled) if (lease := reference()) is not None]


def _end(leases: list[Held]) -> None:
    """Releases these leases, each as soon as it is granted, and waits at most `EXIT_S` for the store.

    It polls, because this call may block the thread or the loop of a caller, or the thread of the callbacks.
    """
    until_s = time.monotonic() + EXIT_S
    requested = []
    for lease in leases:
        lease.leases.is_ending = True  # set first, or a waiter for a lock would rejoin its line
        lease.end_here()
        if lease.id:
            lease.leases.end_soon(lease, lease.leases.requests.end_lease(lease.id).data)
        else:
            requested.append(lease)
    while any(ref(lease) in _unsettled for lease in leases) and time.monotonic() < until_s:
        time.sleep(POLL_S)
        for lease in list(requested):
            if lease.granting is not None and lease.granting.done():
                requested.remove(lease)
                lease.leases.end_unused(lease, lease.granting)


def _end_all() -> None:
    leave_ray()
    _end(_unsettled_leases())


atexit.register(_end_all)  # registered after shared_client.py's hook, so it runs before the clients close
os.register_at_fork(after_in_child=_unsettled.clear)  # a child must not end its parent's leases
