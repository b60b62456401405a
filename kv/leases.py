"""Leases as their holders see them: keys that are put with one go when it ends.

Never:  when a lease ends in the store, and which keys go with it (lease_table.py).

A holder counts from before it sent the request that granted or renewed its lease, and the store counts longer
(lease_table.py): so a holder knows that its lease is over before the store acts on it. It reads the clock at each
look, and one that goes on while the machine sleeps (schedule 21). No clock tells of a virtual machine that is frozen
from outside.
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
from collections.abc import Generator, Iterable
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
"""Why a lease cannot be given back now. No reason to hide what ends the block: a forked child leaves it, too."""
LOOK_S: Final = 0.5
"""Between two looks of the thread that renews. It notices by them, too, that this process stood still."""
STALL_S: Final = 1.0
"""A look that comes so much too late is worth a word when a lease is lost."""
EXIT_S: Final = 1.0
"""So long a process that ends waits for its leases to be given back."""
CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)  # on macOS the latter goes on in sleep, too


def clock_s() -> float:
    """By the clock that leases go by."""
    return time.clock_gettime(CLOCK)


class Held(LeaseToken):
    """A lease that this process renews, until it is ended or the process is."""

    loss_class: type[LeaseEnded] = LeaseEnded
    is_kept = True
    """Whether it is renewed, too, when nothing refers to it any more."""

    def __init__(self, leases: Leases, ttl_s: float) -> None:
        super().__init__(leases.group, 0)
        self.ttl_s: Final[float] = plain(ttl_s)
        self.leases: Final = leases
        self.ends_when_told = False
        """It is over only when the store says so. For a place that keeps no other out, as one at a barrier."""
        self.renew_at_s = 0.0
        self._until_s = 0.0
        self._is_over = False
        """Somebody here was told so, by the clock or by the store."""
        self.is_given_back = False
        """Its holder wanted no more of it."""
        self._was_taken = False
        """It had ended in the store when it was given back, and this process did not know."""

    @property
    def alive(self) -> bool:
        """Whether the lease lasts. Looks at the clock; False for ever once it was False."""
        return self.remaining_s > 0

    @property
    def remaining_s(self) -> float:
        """Seconds for which it lasts if it is not renewed any more; 0: it has ended."""
        until_s = math.inf if self.ends_when_told else self._until_s
        remaining_s = 0.0 if self._is_over else max(0.0, until_s - clock_s())
        self._is_over = self._is_over or not remaining_s
        return remaining_s

    def may_last(self) -> bool:
        """Whether to renew it."""
        return not self._is_over

    def awaits_renewal(self) -> bool:
        """Whether its time is over by the clock here, and the store has not said so."""
        return self.may_last() and clock_s() >= self._until_s

    def require(self, group: str) -> int:
        """The id, like that of a token; raises `LeaseEnded`, too."""
        lease_id = super().require(group)
        if not self.alive:
            raise self.lost()
        return lease_id

    def loss(self) -> LeaseEnded | None:
        """What the end of its block raises; None: it lasts, or was given back in time."""
        if self.alive or (self.is_given_back and not self._was_taken):
            return None
        return self._lost(self.loss_class.in_block, "unknown")

    def lost(self) -> LeaseEnded:
        """What its next use raises."""
        return self._lost(self.loss_class.sentence, "not_done")

    def _lost(self, sentence: str, outcome: Outcome) -> LeaseEnded:
        stalled_s = _renewer.stalled_s(self._until_s - self.ttl_s)
        why = f". This process ran no Python for {stalled_s:.1f} s" if stalled_s else ""
        return self.loss_class(sentence + why, outcome=outcome, stalled_s=stalled_s)

    def granted(self, lease_id: int, sent_s: float) -> None:
        """The store has granted it, for a request that was sent then."""
        self.id = lease_id
        self._until_s = sent_s + self.ttl_s
        self.renew_at_s = sent_s + self.ttl_s / RENEWED_PER_TTL
        _renewer.add(self)

    def renewed(self, sent_s: float) -> None:
        """The store has renewed it. It may have stood still for longer than a lease lasts, and log time with it: then
        no other process was in. But a holder that was told that it is over is not told otherwise."""
        if not self._is_over:
            self._until_s = max(self._until_s, sent_s + self.ttl_s)

    def end_here(self) -> None:
        """It is over in the store, or will be; it is not renewed."""
        self._is_over = True
        _renewer.drop(self)

    def forsake(self) -> None:
        """Give it back without waiting for the store."""
        if self.give_back():
            self.leases.end_soon(self, self.unused(self.id))

    def _end_later(self) -> None:
        """The store has not said that it has ended: others would wait until its time is over."""
        self.leases.end_soon(self, self.leases.requests.end_lease(self.id).data)

    def unused(self, lease_id: int) -> bytes:
        """The command that ends it before it was of any use."""
        return self.leases.requests.end_lease(lease_id).data

    def give_back(self) -> bool:
        """Before the store is asked to end it: the store may do so at once, whether its answer is waited for or not.
        False: it was over."""
        was_alive = self.alive
        self.is_given_back = self.is_given_back or was_alive
        self.end_here()
        if not self.is_given_back:  # it is over by the clock here, and perhaps not in a store that stood still
            self._end_later()
        return was_alive


class Lease(Held):
    """Keys that are put with it go when it ends. This process renews it until `end()`, the end of its `with` block, or
    its own end. Thread-safe."""

    def end(self, *, timeout_s: float | None = None) -> None:
        """Give it back: its keys go now, or without an answer of the store as soon as it can be reached."""
        if self.give_back():
            try:
                self._was_taken = not self.leases.calls.wait(self.leases.requests.end_lease(self.id), timeout_s)
            except UseAio:  # nothing was sent
                self._is_over = self.is_given_back = False
                _renewer.add(self)
                raise
            except UNREACHABLE:
                self._end_later()
            except BaseException:  # Ctrl-C: the request may not have left, or may end unanswered
                self._end_later()
                raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, failure: BaseException | None, traceback: object) -> None:
        loss = self.loss()
        self.end()
        _tell_loss(loss or self.loss(), failure)


class AsyncLease(Held):
    """`async with store.aio.lease() as lease:` or `lease = await store.aio.lease()`: the same for a coroutine. If the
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
        if not self.id:  # else it was awaited before its block
            sent_s = clock_s()
            self.granted(await self.leases.calls.perform(self.leases.grant(self.ttl_s), self._timeout_s), sent_s)
        return self

    async def end(self, *, timeout_s: float | None = None) -> None:
        """Like `Lease.end`."""
        if self.give_back():
            request = self.leases.requests.end_lease(self.id)
            try:
                self._was_taken = not await self.leases.calls.perform(request, timeout_s)
            except UNREACHABLE:
                self._end_later()
            except asyncio.CancelledError:  # the request may have been withdrawn
                self._end_later()
                raise

    def may_last(self) -> bool:
        """Whether to renew it, like any lease; but the body of its block has to be told when it is over."""
        return super().may_last() if self._body is None else self.alive

    def end_here(self) -> None:
        """End it here, like any lease; the body hears of it at once."""
        super().end_here()
        if (body := self._body) is not None:  # its thread may leave the block meanwhile
            with contextlib.suppress(RuntimeError):  # its loop is closed
                body.get_loop().call_soon_threadsafe(self._look)

    async def __aenter__(self) -> Self:
        await self
        if self.loss() is not None:  # a cancellation would come at the next `await`, perhaps behind the block
            raise self.lost()
        self._body = asyncio.current_task()
        assert self._body is not None, "a coroutine without a task"
        self._cancelled_before = self._body.cancelling()
        self._look()
        return self

    def _look(self) -> None:
        """Cancel the body if the lease is over; else look again when it would be."""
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
    """Raise it, but never hide what the body raised."""
    if loss is not None and failure is None:
        raise loss
    if loss is not None and failure is not None and not isinstance(failure, LeaseEnded):
        failure.add_note(str(loss))


class Leases:
    """Takes the leases of one client."""

    def __init__(self, calls: Calls, label: str | None) -> None:
        self.calls: Final = calls
        self.group: Final = calls.requests.group
        self.requests: Final = calls.requests
        self.is_ending = False
        """All are given back, because the client is closed or the process ends."""
        self._label = label

    def take(self, ttl_s: float, timeout_s: float | None) -> Lease:
        lease, sent_s = Lease(self, ttl_s), clock_s()
        lease.granted(self.calls.wait(self.grant(ttl_s), timeout_s), sent_s)
        return lease

    def grant(self, ttl_s: float) -> Request[int]:
        return self.requests.grant(ttl_s, self.holder())

    def holder(self) -> bytes:
        """What people are told of one: host, process, label, and since when (microseconds since 1970)."""
        return pack(socket.gethostname(), os.getpid(), self._label or client_name(), time.time_ns() // 1000)

    def begin(self, request: Request[T], until_s: float, ttl_s: float) -> Future[T]:
        """Ask for a lease for which somebody waits until then. The answer is of use for longer: one that he gave up is
        then given back."""
        if self.is_ending:
            raise ClientClosed("the store's client is being closed, and takes nothing any more", outcome="not_done")
        return self.calls.submit(request, min(left_s(until_s) + ttl_s, TIMEOUT_S_MAX))

    def forsake(self, lease: Held, granting: Future[Any]) -> None:
        """No caller waits for this lease any more: it ends as soon as it is known. Does not wait."""
        lease.end_here()

        def told(granted: Future[Any]) -> None:
            if granted.exception() is None and granted.result() is not None:
                self.end_soon(lease, lease.unused(granted.result().lease_id))

        with contextlib.suppress(TooManyCallbacks):  # then it ends with its time
            granting.add_done_callback(told)

    def end_soon(self, lease: Held, command: bytes) -> None:
        """Have the store end it by this command, without waiting."""
        with contextlib.suppress(RaftActorsError):  # then it ends with its time
            self.calls.shared.get().begin(OperationKind.URGENT, command, lease.ttl_s, bytes)

    def end_all(self) -> None:
        """Give back what was taken here. Does not wait for long."""
        _renewer.end([lease for lease in _renewer.held() if lease.leases is self])


# -- renewing ---------------------------------------------------------------------------------------------------------


class _Renewer:
    """One thread for all leases of a process, while it has any. It renews those of a store together."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        """For the beginning and the end of the thread. Reentrant, as that of a `GroupClient`."""
        self._held: dict[ReferenceType[Held], Held | None] = {}
        """Each with itself if it is kept."""
        self._thread: threading.Thread | None = None
        self._looked_s = 0.0
        self._stall_s, self._stalled_until_s = 0.0, 0.0
        """The newest time for which this process stood still, and its end."""

    def held(self) -> list[Held]:
        held = []
        for reference in list(self._held):
            if (lease := reference()) is None:
                self._held.pop(reference, None)
            else:
                held.append(lease)
        return held

    def add(self, lease: Held) -> None:
        with self._lock:
            if self._thread is None:
                self._looked_s = clock_s()
                thread = threading.Thread(target=self._run, name="raft-leases", daemon=True)
                thread.start()
                self._thread = thread  # now that it runs: if it could not start, the next lease tries again
            self._held[ref(lease)] = lease if lease.is_kept else None

    def drop(self, lease: Held) -> None:
        """Renew it no more. Takes no lock: a sender thread calls it, for which a signal handler may wait."""
        self._held.pop(ref(lease), None)

    def stalled_s(self, since_s: float) -> float:
        """For how long this process stood still after this moment, if it did; 0: not for long."""
        late_s = clock_s() - self._looked_s - LOOK_S
        if self._thread is not None and late_s > STALL_S:  # it has not looked since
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
        """One renewal for all of them. It is tried for as long as the next one is not due."""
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
        """In the sender thread."""
        try:
            if isinstance(result, KVError):
                raise result
            ended = set(decode_ended(result))
        except KVError:
            for lease in leases:
                lease.renew_at_s = 0.0  # with the next look
            return
        for lease in leases:
            if lease.id in ended:
                lease.end_here()
            else:
                lease.renewed(sent_s)

    def end(self, leases: list[Held]) -> None:
        """Give these back, and wait `EXIT_S` at most."""
        until_s = clock_s() + EXIT_S
        ending = []
        for client, of_client in _by_client(leases).items():
            for lease in of_client:
                lease.leases.is_ending = True  # first: who waits for a lock would enter its line anew
                lease.end_here()
                request = lease.leases.requests.end_lease(lease.id)
                ending.append(client.begin(OperationKind.URGENT, request.data, EXIT_S, bytes))
        for future in ending:
            with contextlib.suppress(KVError, TimeoutError):
                future.result(max(0.001, until_s - clock_s()))


def _by_client(leases: Iterable[Held]) -> dict[GroupClient, list[Held]]:
    """Those that may last, by who sends for their store. One whose client is closed ends by itself."""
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
    """A fork has no thread that renews, and must not end what its parent holds."""
    global _renewer  # noqa: PLW0603 - a fork is what makes a second one
    _renewer = _Renewer()


def _end_all() -> None:
    leave_ray()
    _renewer.end(_renewer.held())


atexit.register(_end_all)  # after shared_client.py, and so called before that closes all clients
os.register_at_fork(after_in_child=_begin_anew)
