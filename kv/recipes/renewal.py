"""The clock for leases, and the thread that renews all leases of a process.

A holder counts five sixths of the TTL, from before it sent the request that granted or renewed its lease. So it knows
of an expiry before the store acts on it, even if the leader's clock runs 20 % faster. Every check reads a clock that
keeps running while the machine is suspended. No clock can reveal that a virtual machine was frozen from outside.

`Renewer` decides what to renew: as soon as one lease of a store is due, it renews all leases of that store together.
`ThreadedRenewer` adds the thread that checks every `POLL_S`. A late check shows that the process has *stalled*, for
example in a long call that held the GIL, and the error for a lost lease then says so.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterable
from functools import partial
from itertools import batched
from typing import Final, Protocol
from weakref import ReferenceType, ref

from raft_actors.client.operation import OperationKind, OperationReport, RawRequest, Result
from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import SharedClient
from raft_actors.common.clock import REAL, ClientRuntime, Worker
from raft_actors.core.types import RATE_PERCENT_MAX
from raft_actors.errors import OperationError, RaftActorsError, Superseded
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX
from raft_actors.kv.protocol.leases import encode_renew
from raft_actors.kv.protocol.requests import RENEWED_PER_TTL
from raft_actors.kv.protocol.results import decode_ended

log = logging.getLogger(__name__)

POLL_S: Final = 0.5
"""Seconds between two checks by the renewal thread. A late check also reveals that this process stalled."""
INTERVAL_S_MAX: Final = 5.0 - POLL_S
"""A renewal is due after this many seconds whatever the TTL, so that one is sent at least every 5 s: renewals are how a
holder learns of a revocation or a restore."""
FAILOVER_S: Final = 3.0 + POLL_S
"""Seconds that a lease should have left when its renewal is due: enough to replace a frozen leader."""
TIMEOUT_S_MAX: Final = 30.0
"""The longest timeout of a renewal, so that only a few are in flight during an outage."""
STALL_S: Final = 1.0
"""A check that is this many seconds late is treated as a stall, which the error for a lost lease mentions."""


class Renewable(Protocol):
    """What the renewal thread needs of a lease."""

    id: int
    ttl_s: float
    shared: SharedClient
    renew_at_s: float
    is_kept: bool

    @property
    def renew_every_s(self) -> float: ...

    def should_renew(self) -> bool: ...

    def mark_renewed(self, sent_s: float) -> None: ...

    def mark_ended(self) -> None: ...


def trusted_s(ttl_s: float) -> float:
    """Returns the seconds for which a holder trusts a lease: until a leader with the fastest allowed clock has counted
    the whole TTL."""
    return ttl_s * 100 / RATE_PERCENT_MAX


def interval_s(ttl_s: float) -> float:
    """Returns the seconds after which a lease with this TTL is due for renewal. A short one is due up to twice as
    soon, so that it survives a failover."""
    usual_s = ttl_s / RENEWED_PER_TTL
    return min(usual_s, INTERVAL_S_MAX, max(usual_s / 2, trusted_s(ttl_s) - FAILOVER_S))


def process_renewer() -> Renewer:
    """Returns the renewer of this process's leases on Ray."""
    return _renewer


def renewer_of(runtime: ClientRuntime) -> Callable[[], Renewer]:
    """Returns the function that gives a new client its renewer. A simulated client is a process of its own."""
    if runtime is REAL:
        return process_renewer
    renewer = ThreadedRenewer(runtime)
    return lambda: renewer


class Renewer:
    """Renews leases on one clock, with one request per store, whenever `renew_due` is called."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock_s: Final = clock
        """Returns the time in seconds by which these leases are judged."""
        self._held: dict[ReferenceType[Renewable], Renewable | None] = {}
        """The leases to renew. The value is a strong reference if the lease `is_kept`."""
        self._is_due = False
        """Whether `renew_soon` has asked to renew all leases at the next check."""

    def held(self) -> list[Renewable]:
        """Returns the leases to renew, and forgets those that were garbage-collected."""
        held = []
        for reference in list(self._held):
            if (lease := reference()) is None:
                self._held.pop(reference, None)
            else:
                held.append(lease)
        return held

    def add(self, lease: Renewable) -> None:
        """Renews the lease from now on."""
        self._held[ref(lease)] = lease if lease.is_kept else None

    def drop(self, lease: Renewable) -> None:
        """Stops renewing the lease. Lock-free: a signal handler may be waiting for the calling sender thread."""
        self._held.pop(ref(lease), None)

    def renew_soon(self) -> None:
        """Renews all leases at the next check, because the store may have ended them."""
        self._is_due = True

    def stalled_s(self, since_s: float) -> float:
        """Returns the length in seconds of this process's latest stall after `since_s`; 0: none worth reporting."""
        return 0.0

    def renew_due(self) -> None:
        """Begins the renewals that are due. Does not wait."""
        now_s = self.clock_s()
        is_due, self._is_due = self._is_due, False
        for client, leases in self._by_client().items():
            if is_due or any(lease.renew_at_s <= now_s for lease in leases):
                for some in batched(leases, CALL_KEYS_MAX, strict=False):
                    self._renew(client, list(some))

    def _renew(self, client: GroupClient, leases: list[Renewable]) -> None:
        """Renews these leases with one request."""
        sent_s = self.clock_s()
        for lease in leases:
            lease.renew_at_s = sent_s + lease.renew_every_s
        timeout_s = min(min(lease.ttl_s for lease in leases) / RENEWED_PER_TTL, TIMEOUT_S_MAX)
        command = encode_renew([lease.id for lease in leases])
        renewal = RawRequest(command, OperationKind.URGENT, len(leases), is_renewal=True)
        client.begin(renewal, timeout_s, partial(self._answered, leases, sent_s))

    @staticmethod
    def _answered(leases: Iterable[Renewable], sent_s: float, result: Result, report: OperationReport) -> None:
        """Handles the result of a renewal. Runs in the sender thread."""
        try:
            if isinstance(result, OperationError):
                raise result
            ended = set(decode_ended(result))
        except Superseded:  # another store has replaced this one, and may give these locks to others
            ended = {lease.id for lease in leases}
        except OperationError:
            for lease in leases:
                lease.renew_at_s = 0.0  # retry at the next check
            return
        for lease in leases:
            if lease.id in ended:
                lease.mark_ended()
            else:
                lease.mark_renewed(sent_s)

    def _by_client(self) -> dict[GroupClient, list[Renewable]]:
        """Groups the renewable leases by their sender. Those of a closed client are left to expire."""
        by_client: defaultdict[GroupClient, list[Renewable]] = defaultdict(list)
        for lease in self.held():
            try:
                if lease.should_renew():
                    by_client[lease.shared.get()].append(lease)
                else:
                    lease.mark_ended()
            except RaftActorsError:
                self.drop(lease)
        return by_client


class ThreadedRenewer(Renewer):
    """The renewer of a process, on its runtime's clock. Its thread runs only while there are leases."""

    def __init__(self, runtime: ClientRuntime = REAL) -> None:
        super().__init__(runtime.lease_clock_s)
        self._runtime = runtime
        self._lock = threading.RLock()
        """Guards the start and exit of the thread. Reentrant, like the lock of a `GroupClient`."""
        self._worker: Worker | None = None
        self._polled_s = 0.0
        """When the thread last checked the leases."""
        self._stall_s, self._stalled_until_s = 0.0, 0.0
        """Duration and end time of this process's latest stall."""

    def add(self, lease: Renewable) -> None:
        with self._lock:
            if self._worker is None:
                self._polled_s = self.clock_s()
                # The delay lets a series of short leases share the thread, which ends when it finds no lease.
                self._worker = self._runtime.start_polling("raft-leases", self._step, POLL_S)
            super().add(lease)

    def stalled_s(self, since_s: float) -> float:
        late_s = self.clock_s() - self._polled_s - POLL_S
        if self._worker is not None and late_s > STALL_S:  # the renewal thread has not run since the stall
            return late_s
        return self._stall_s if self._stalled_until_s > since_s else 0.0

    def _step(self) -> float | None:
        with self._lock:
            if self._worker is None or not self._worker.is_current:
                return None  # this thread is an orphan: Ctrl-C came before `add` recorded it
            if not self._held:
                self._worker = None
                return None
        try:
            self._poll()
        except Exception:  # leases must not end because one client of several cannot be used
            log.exception(
                "leases could not be renewed because of the error below; the renewal is retried automatically, "
                "and the leases expire if it keeps failing"
            )
        return POLL_S

    def _poll(self) -> None:
        now_s = self.clock_s()
        if now_s - self._polled_s > POLL_S + STALL_S:
            self._stall_s, self._stalled_until_s = now_s - self._polled_s - POLL_S, now_s
        self._polled_s = now_s
        self.renew_due()


_renewer = ThreadedRenewer()


def _reset_after_fork() -> None:
    """Resets the renewer in a forked child, which has no renewal thread and must not renew its parent's leases."""
    global _renewer  # noqa: PLW0603 - a fork is what makes a second one
    _renewer = ThreadedRenewer()


os.register_at_fork(after_in_child=_reset_after_fork)
