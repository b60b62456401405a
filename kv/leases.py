"""Leases as their holders see them. Keys written with a lease are deleted when it ends.

Never:  when a lease ends in the store, and which keys go with it (lease_table.py).

A holder counts from before it sent the request that granted or renewed its lease, and the store counts longer
(lease_table.py), so the holder knows of an expiry before the store acts on it. Every check reads a clock that keeps
running while the machine sleeps (schedule 21). No clock reveals that a virtual machine was frozen from outside.
"""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import logging
import math
import os
import socket
import threading
import time
from collections import defaultdict
from collections.abc import Generator, Iterable, Iterator
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Self, TypeVar
from weakref import ReferenceType, ref

from raft_actors.client.operation import OperationKind, OperationReport, Request, Result
from raft_actors.client.records import client_name
from raft_actors.client.sender import TIMEOUT_S_MAX, GroupClient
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
from raft_actors.kv.lease_commands import encode_renew
from raft_actors.kv.requests import RENEWED_PER_TTL, LeaseToken
from raft_actors.kv.results import decode_ended
from raft_actors.kv.values import plain
from raft_actors.kv.waiting import Calls, left_s

log = logging.getLogger(__name__)

T = TypeVar("T")

UNREACHABLE: Final = (KVError, ForkedProcess, RayNotInitialised)
"""Errors that prevent a release for now. They must not mask a block's exception; a forked child exits blocks, too."""
LOOK_S: Final = 0.5
"""Seconds between two checks by the renewal thread. A late check also reveals that this process stalled."""
POLL_S: Final = 0.001
"""Seconds between two checks by a closing client that waits for its releases."""
STALL_S: Final = 1.0
"""A check that is this many seconds late counts as a stall, which the error for a lost lease mentions."""
EXIT_S: Final = 1.0
"""Seconds that an exiting process waits for its leases to be released."""
CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # on macOS the latter goes on in sleep, too


def clock_s() -> float:
    """Returns the time in seconds on the clock that leases use."""
    return time.clock_gettime(CLOCK)


class Held(LeaseToken):
    """A lease that this process renews until the lease ends or the process exits."""

    loss_class: type[LeaseEnded] = LeaseEnded
    is_kept = True
    """Whether renewal continues when nothing refers to this object any more."""

    def __init__(self, leases: Leases, ttl_s: float) -> None:
        super().__init__(leases.group, 0)
        self.ttl_s: Final[float] = plain(ttl_s)
        self.leases: Final = leases
        self.ends_when_told = False
        """Whether to ignore the local clock and let the store decide. Suits a place that excludes no other holder."""
        self.granting: Future[Any] | None = None
        """The request for a place or a claim, once it is sent."""
        self.renew_at_s = 0.0
        self._until_s = 0.0
        self._is_over = False
        """Whether this process has seen the lease end, by its clock or from the store."""
        self.is_given_back = False
        """Whether the holder released the lease."""
        self._was_taken = False
        """Whether the release found that the store had already ended the lease, unknown to this process."""

    @property
    def alive(self) -> bool:
        """Whether the lease is still valid. Checks the clock; once False, it stays False."""
        return self.remaining_s > 0

    @property
    def remaining_s(self) -> float:
        """Seconds until the lease expires unless it is renewed; 0: it has ended."""
        until_s = math.inf if self.ends_when_told else self._until_s
        remaining_s = 0.0 if self._is_over else max(0.0, until_s - clock_s())
        self._is_over = self._is_over or not remaining_s
        return remaining_s

    def may_last(self) -> bool:
        """Whether the lease may still exist in the store, and so should be renewed."""
        return not self._is_over

    def awaits_renewal(self) -> bool:
        """Whether the lease is overdue by the local clock, but not yet known to have ended."""
        return self.may_last() and clock_s() >= self._until_s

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
        stalled_s = _renewer.stalled_s(self._until_s - self.ttl_s)
        why = f". This process ran no Python for {stalled_s:.1f} s" if stalled_s else ""
        return self.loss_class(sentence + why, outcome=outcome, stalled_s=stalled_s)

    def granted(self, lease_id: int, sent_s: float) -> None:
        """Records the grant for a request sent at `sent_s`, and starts renewing the lease."""
        self.id = lease_id
        self._until_s = sent_s + self.ttl_s
        self.renew_at_s = sent_s + self.ttl_s / RENEWED_PER_TTL
        _renewer.add(self)

    def renewed(self, sent_s: float) -> None:
        """Extends the lease, even past its local deadline: if the store stalled, so did log time, and no other process
        took over. But a lease that was already reported as ended stays ended."""
        if not self._is_over:
            self._until_s = max(self._until_s, sent_s + self.ttl_s)

    def end_here(self) -> None:
        """Marks the lease as ended and stops renewing it. The store has ended it, or will."""
        self._is_over = True
        _renewer.drop(self)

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
            self._is_over = self.is_given_back = False
            _renewer.add(self)
            raise
        except UNREACHABLE:
            self._end_later()
        except BaseException:  # Ctrl-C or a cancellation: the request may not have been sent
            self._end_later()
            raise
        else:
            self.settled()

    def settled(self) -> None:
        """Records that nothing is left to release, so that a closing client skips this lease."""
        _renewer.settle(self)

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
        """Like `Held.may_last`, but inside a block the clock counts too: the body must be cancelled on expiry."""
        return super().may_last() if self._body is None else self.alive

    def end_here(self) -> None:
        """Like `Held.end_here`, and notifies the body of the block at once."""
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
            _renewer.expect(lease)  # first: `end_all` either finds the lease, or has set `is_ending` in time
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
        _renewer.end([lease for lease in _renewer.unsettled() if lease.leases is self])


# -- renewing ---------------------------------------------------------------------------------------------------------


class _Renewer:
    """Renews all leases of a process, with one request per store. Its thread runs only while there are leases."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        """Guards the start and exit of the thread. Reentrant, like the lock of a `GroupClient`."""
        self._held: dict[ReferenceType[Held], Held | None] = {}
        """The leases to renew. The value is a strong reference if the lease `is_kept`."""
        self._unsettled: set[ReferenceType[Held]] = set()
        """The leases that the store may have: those to renew, and those whose grant or release is in flight."""
        self._thread: threading.Thread | None = None
        self._looked_s = 0.0
        self._stall_s, self._stalled_until_s = 0.0, 0.0
        """Duration and end time of this process's latest stall."""

    def held(self) -> list[Held]:
        held = []
        for reference in list(self._held):
            if (lease := reference()) is None:
                self._held.pop(reference, None)
            else:
                held.append(lease)
        return held

    def unsettled(self) -> list[Held]:
        return [lease for reference in list(self._unsettled) if (lease := reference()) is not None]

    def expect(self, lease: Held) -> None:
        self._unsettled.add(ref(lease, self._unsettled.discard))

    def settle(self, lease: Held) -> None:
        """Lock-free, like `drop`."""
        self._unsettled.discard(ref(lease))

    def add(self, lease: Held) -> None:
        self.expect(lease)
        with self._lock:
            if self._thread is None:
                self._looked_s = clock_s()
                thread = threading.Thread(target=self._run, name="raft-leases", daemon=True)
                thread.start()
                self._thread = thread  # set after the start: if that fails, the next lease tries again
            self._held[ref(lease)] = lease if lease.is_kept else None

    def drop(self, lease: Held) -> None:
        """Stops renewing the lease. Lock-free: a signal handler may be waiting for the calling sender thread."""
        self._held.pop(ref(lease), None)

    def stalled_s(self, since_s: float) -> float:
        """Returns the length in seconds of this process's latest stall after `since_s`; 0: none worth reporting."""
        late_s = clock_s() - self._looked_s - LOOK_S
        if self._thread is not None and late_s > STALL_S:  # the renewal thread has not run since the stall
            return late_s
        return self._stall_s if self._stalled_until_s > since_s else 0.0

    def _run(self) -> None:
        while True:
            time.sleep(LOOK_S)
            with self._lock:
                if not self._held:
                    self._thread = None
                    return
            try:
                self._look()
            except Exception:  # leases must not end because one client of several cannot be used
                log.exception("leases could not be renewed; they are tried again")

    def _look(self) -> None:
        now_s = clock_s()
        if now_s - self._looked_s > LOOK_S + STALL_S:
            self._stall_s, self._stalled_until_s = now_s - self._looked_s - LOOK_S, now_s
        self._looked_s = now_s
        for client, leases in _by_client(self.held()).items():
            if any(lease.renew_at_s <= now_s for lease in leases):
                self._renew(client, leases)

    def _renew(self, client: GroupClient, leases: list[Held]) -> None:
        """Renews these leases with one request, which times out when the next renewal is due."""
        sent_s = clock_s()
        for lease in leases:
            lease.renew_at_s = sent_s + lease.ttl_s / RENEWED_PER_TTL
        timeout_s = min(lease.ttl_s for lease in leases) / RENEWED_PER_TTL
        observe = partial(self._answered, leases, sent_s)
        client.begin(
            OperationKind.URGENT, encode_renew([lease.id for lease in leases]), timeout_s, bytes, observe=observe
        )

    @staticmethod
    def _answered(leases: Iterable[Held], sent_s: float, result: Result, report: OperationReport) -> None:
        """Handles the result of a renewal. Runs in the sender thread."""
        try:
            if isinstance(result, KVError):
                raise result
            ended = set(decode_ended(result))
        except KVError:
            for lease in leases:
                lease.renew_at_s = 0.0  # retry at the next check
            return
        for lease in leases:
            if lease.id in ended:
                lease.end_here()
            else:
                lease.renewed(sent_s)

    def end(self, leases: list[Held]) -> None:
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
        while any(ref(lease) in self._unsettled for lease in leases) and time.monotonic() < until_s:
            time.sleep(POLL_S)
            for lease in list(requested):
                if lease.granting is not None and lease.granting.done():
                    requested.remove(lease)
                    lease.leases.end_unused(lease, lease.granting)


def _by_client(leases: Iterable[Held]) -> dict[GroupClient, list[Held]]:
    """Groups the renewable leases by the client that sends for them. A closed client's leases are left to expire."""
    by_client: defaultdict[GroupClient, list[Held]] = defaultdict(list)
    for lease in leases:
        try:
            if lease.may_last():
                by_client[lease.leases.calls.shared.get()].append(lease)
            else:
                lease.end_here()
        except RaftActorsError:
            _renewer.drop(lease)
    return by_client


_renewer = _Renewer()


def _begin_anew() -> None:
    """Resets the renewer in a forked child, which has no renewal thread and must not end its parent's leases."""
    global _renewer  # noqa: PLW0603 - a fork is what makes a second one
    _renewer = _Renewer()


def _end_all() -> None:
    leave_ray()
    _renewer.end(_renewer.unsettled())


atexit.register(_end_all)  # registered after shared_client.py's hook, so it runs before the clients close
os.register_at_fork(after_in_child=_begin_anew)
