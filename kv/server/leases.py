"""Leases in the state machine: keys that disappear with their owner (hazards.md#idle-log-time,
hazards.md#abandoned-waiter, hazards.md#starved-renewal, hazards.md#stalled-group, hazards.md#old-lease).

Never:  the keys themselves and the numbers of writes (machine.py), clocks: time is the stamp of the entry that is
        applied (raft_actors/core/log_time.py).

A holder must know that its lease has expired before another process may act on that. It counts `ttl_ms` from before it
sent the request that granted or renewed the lease; the store counts 3 % more, from the entry that carries the request.
So the store never expires a lease first if the clocks of holder and leader drift by at most 1 %.

A restore or a recovery makes all leases void at once, and pauses grants (hazards.md#holder-of-another-life). The keys
of void leases go in bounded steps, like those of expired ones.

The first `permits` places of a line hold its permits. A barrier is a line that releases that many places at once, which
then leave it. Only places confirmed since the newest arrival count: otherwise a process that crashed and restarted
would count twice until its old place expired.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raft_actors.kv.errors import GrantsPaused, LeaseEnded, LeaseFull, PermitsDiffer, TooManyLeases
from raft_actors.kv.protocol.encoded import ITEM
from raft_actors.kv.protocol.leases import BARRIER
from raft_actors.kv.protocol.results import Contender

GRACE_PERCENT: Final = 3
LEASES_MAX: Final = 100_000
LEASE_KEYS_MAX: Final = 10_000
"""The most keys that one lease holds, or that expire in one log entry, so that expiry never stalls a member."""


class LeaseRow(NamedTuple):
    """A lease as a snapshot stores it. Its keys are not listed: each key names its lease."""

    lease_id: int
    ttl_ms: int
    """0: the lease is void."""
    deadline_ms: int
    """Log time."""
    holder: bytes
    wait_queue: bytes
    permits: int
    """Permits of the line, or of the barrier that it has passed; 0: neither."""
    rank: int
    cohort: int
    """See `Passed`. 0: the lease has passed no barrier, and `rank` is 1 if it has confirmed its presence at one."""


class Passed(NamedTuple):
    """A lease has passed a barrier, together with others."""

    rank: int
    """The lease's position in its cohort, from 0, in order of arrival."""
    parties: int
    """The size of the cohort."""
    cohort: int
    """The id of the cohort's newest lease, which identifies this meeting uniquely."""


@dataclass(slots=True)
class _Lease:
    ttl_ms: int
    deadline_ms: int
    holder: bytes
    wait_queue: bytes = b""
    """The name of the lease's line; empty: none."""
    passed: Passed | None = None
    keys: set[bytes] = field(default_factory=set)


@dataclass(slots=True)
class _WaitQueue:
    """The holders and waiters of a lock, a semaphore or a barrier."""

    permits: int
    contenders: list[int] = field(default_factory=list)
    """Lease ids, ascending, which is the order of arrival."""
    confirmed: set[int] = field(default_factory=set)
    """Leases at a barrier whose holders have confirmed their presence."""


class EndedLease(NamedTuple):
    """What a lease leaves behind."""

    wait_queue: bytes
    keys: list[bytes]
    """Ascending."""
    is_void: bool = False
    """Whether a restore or a recovery has ended it, through no fault of its holder."""


class LeaseTable:
    """All leases and lines of a store. Used by one thread at a time."""

    def __init__(self, rows: Iterable[LeaseRow] = (), paused_until_ms: int = 0) -> None:
        self.paused_until_ms = paused_until_ms
        """Log time until which no permit and no claim is granted; 0: there is no pause."""
        self._void: dict[int, _Lease] = {}
        """Leases of an earlier life of the store whose keys are still there, ascending."""
        self._wait_queues: dict[bytes, _WaitQueue] = {}
        self._leases: dict[int, _Lease] = {}
        for row in rows:
            if not row.ttl_ms:
                self._void[row.lease_id] = _Lease(0, 0, row.holder)
                continue
            passed = Passed(row.rank, row.permits, row.cohort) if row.cohort else None
            self._leases[row.lease_id] = _Lease(row.ttl_ms, row.deadline_ms, row.holder, row.wait_queue, passed)
            if row.wait_queue:
                wait_queue = self._wait_queues.setdefault(row.wait_queue, _WaitQueue(row.permits))
                wait_queue.contenders.append(row.lease_id)
                wait_queue.confirmed.update([row.lease_id] * row.rank)
        self._barriers = {name for name in self._wait_queues if name.startswith(BARRIER)}
        self._deadlines = [(lease.deadline_ms, lease_id) for lease_id, lease in self._leases.items()]
        """A heap. Renewals leave stale deadlines in it, but the top entry is always current."""
        heapq.heapify(self._deadlines)

    def __len__(self) -> int:
        return len(self._leases)

    @property
    def lock_count(self) -> int:
        """Number of locks, semaphores and elections that have a holder or a waiter."""
        return len(self._wait_queues) - len(self._barriers)

    def rows(self) -> list[LeaseRow]:
        rows = [LeaseRow(lease_id, 0, 0, lease.holder, b"", 0, 0, 0) for lease_id, lease in self._void.items()]
        for lease_id, lease in sorted(self._leases.items()):
            rank, parties, cohort = lease.passed or (0, 0, 0)
            permits = parties
            if lease.wait_queue:
                wait_queue = self._wait_queues[lease.wait_queue]
                rank, permits = int(lease_id in wait_queue.confirmed), wait_queue.permits
            rows.append(
                LeaseRow(
                    lease_id, lease.ttl_ms, lease.deadline_ms, lease.holder, lease.wait_queue, permits, rank, cohort
                )
            )
        return rows

    @property
    def next_due_ms(self) -> int | None:
        """Log time at which the pause ends, or the next lease if it is not renewed; None: there is neither."""
        if self._void:
            return 0
        due_ms = [self.paused_until_ms] if self.is_paused else []
        return min(due_ms + [deadline_ms for deadline_ms, _ in self._deadlines[:1]], default=None)

    def require_room(self, ending: Iterable[int] = ()) -> None:
        """Raises `TooManyLeases` unless there is room for one more, or one of the leases `ending` makes room."""
        if len(self._leases) + len(self._void) >= LEASES_MAX and not any(each in self._leases for each in ending):
            raise TooManyLeases.of(leases_max=LEASES_MAX)

    def grant(self, lease_id: int, ttl_ms: int, holder: bytes, now_ms: int) -> None:
        """Begin a lease. Raises `TooManyLeases`."""
        self.require_room()
        self._leases[lease_id] = lease = _Lease(ttl_ms, 0, holder)
        self._count_from(lease_id, lease, now_ms)

    def renew(self, lease_ids: Iterable[int], now_ms: int) -> list[int]:
        """Restarts the TTL of these leases. Returns the ids of those that have already ended."""
        ended = []
        for lease_id in lease_ids:
            lease = self._leases.get(lease_id)
            if lease is None:
                ended.append(lease_id)
            else:
                self._count_from(lease_id, lease, now_ms)
        self._drop_stale_deadlines()
        return ended

    def _count_from(self, lease_id: int, lease: _Lease, now_ms: int) -> None:
        lease.deadline_ms = now_ms + lease.ttl_ms * (100 + GRACE_PERCENT) // 100
        heapq.heappush(self._deadlines, (lease.deadline_ms, lease_id))

    def end(self, lease_id: int) -> EndedLease | None:
        """Forget the lease; None: it has ended already."""
        lease = self._leases.pop(lease_id, None)
        self._drop_stale_deadlines()
        if lease is None:
            return None
        if lease.wait_queue:
            wait_queue = self._wait_queues[lease.wait_queue]
            del wait_queue.contenders[bisect_left(wait_queue.contenders, lease_id)]
            wait_queue.confirmed.discard(lease_id)
            if not wait_queue.contenders:
                del self._wait_queues[lease.wait_queue]
                self._barriers.discard(lease.wait_queue)
        return EndedLease(lease.wait_queue, sorted(lease.keys))

    def end_due(self, now_ms: int) -> Iterator[EndedLease]:
        """Yields the void leases, then ends the expired ones, the longest overdue first.

        Stops at about `LEASE_KEYS_MAX` leases and keys in total; the rest wait for the next entry.
        """
        room = LEASE_KEYS_MAX + 1
        while self._void:
            lease_id, lease = self._void.popitem()
            room -= 1 + len(lease.keys)
            if room < 0:
                self._void[lease_id] = lease
                break
            yield EndedLease(b"", sorted(lease.keys), is_void=True)
        while self._deadlines and self._deadlines[0][0] <= now_ms:
            lease_id = self._deadlines[0][1]
            room -= 1 + len(self._leases[lease_id].keys)
            if room < 0:
                return
            if (ended := self.end(lease_id)) is not None:
                yield ended

    def _drop_stale_deadlines(self) -> None:
        """Pops stale deadlines off the heap, and rebuilds the heap when it is mostly stale."""
        while self._deadlines and not self._is_in_force(*self._deadlines[0]):
            heapq.heappop(self._deadlines)
        if len(self._deadlines) > 2 * len(self._leases) + 100:
            self._deadlines = [(lease.deadline_ms, lease_id) for lease_id, lease in self._leases.items()]
            heapq.heapify(self._deadlines)

    def _is_in_force(self, deadline_ms: int, lease_id: int) -> bool:
        lease = self._leases.get(lease_id)
        return lease is not None and lease.deadline_ms == deadline_ms

    # -- another life of the store ------------------------------------------------------------------------------------

    def end_all(self, now_ms: int, pause_ms: int) -> None:
        """Makes all leases void, and begins the pause. `end_due` yields what they leave behind."""
        self._void.update(self._leases)
        self._leases, self._deadlines, self._wait_queues, self._barriers = {}, [], {}, set()
        self.paused_until_ms = now_ms + pause_ms if pause_ms else 0

    @property
    def is_paused(self) -> bool:
        return self.paused_until_ms > 0

    def require_no_pause(self, now_ms: int) -> None:
        """Raises `GrantsPaused`."""
        if self.is_paused:
            raise GrantsPaused.of(wait_ms=self.paused_until_ms - now_ms)

    def end_pause(self, now_ms: int) -> bool:
        """Ends the pause if it is due. Returns whether it did."""
        if is_due := 0 < self.paused_until_ms <= now_ms:
            self.paused_until_ms = 0
        return is_due

    # -- lines --------------------------------------------------------------------------------------------------------

    def check_permits(self, name: bytes, permits: int) -> None:
        """Raises `PermitsDiffer` if the line exists with another number of permits."""
        wait_queue = self._wait_queues.get(name)
        if wait_queue is not None and wait_queue.permits != permits:
            raise PermitsDiffer.of(permits=wait_queue.permits, given=permits)

    def stand(self, lease_id: int, name: bytes, permits: int) -> int:
        """Appends the newest lease to the line, and sets the line's permits. Returns the last lease to notify, or 0:
        the last holder if a permit may have been granted; at a barrier, the last lease that passed or must confirm.
        """
        wait_queue = self._wait_queues.setdefault(name, _WaitQueue(permits))
        has_more = permits > wait_queue.permits
        wait_queue.permits = permits
        wait_queue.contenders.append(lease_id)
        self._leases[lease_id].wait_queue = name
        if not name.startswith(BARRIER):
            return self.last_in(name) if has_more or len(wait_queue.contenders) <= permits else 0
        self._barriers.add(name)
        wait_queue.confirmed = {lease_id}
        return self.confirm(lease_id) or (lease_id if len(wait_queue.contenders) >= permits else 0)

    def confirm(self, lease_id: int) -> int:
        """Marks this place at a barrier as present. Returns the newest lease that passes as a result; 0: none."""
        lease = self._leases.get(lease_id)
        if lease is None or not lease.wait_queue.startswith(BARRIER):
            return 0
        name, wait_queue = lease.wait_queue, self._wait_queues[lease.wait_queue]
        wait_queue.confirmed.add(lease_id)
        if len(wait_queue.confirmed) < wait_queue.permits:
            return 0
        together, wait_queue.confirmed = sorted(wait_queue.confirmed), set()
        for rank, each in enumerate(together):
            self._leases[each].wait_queue, self._leases[each].passed = (
                b"",
                Passed(rank, wait_queue.permits, together[-1]),
            )
        wait_queue.contenders = [each for each in wait_queue.contenders if self._leases[each].wait_queue]
        if not wait_queue.contenders:
            del self._wait_queues[name]
            self._barriers.discard(name)
        return together[-1]

    def position(self, lease_id: int) -> tuple[int, int, int]:
        """Returns the number of places ahead, the line's permits (0 at a barrier), and 0; or `Passed` once the lease
        has passed a barrier. Raises `LeaseEnded`, also for a lease that is in no line."""
        lease = self._leases.get(lease_id)
        if lease is not None and lease.passed is not None:
            return lease.passed
        if lease is None or not lease.wait_queue:
            raise LeaseEnded.of()
        wait_queue = self._wait_queues[lease.wait_queue]
        return (
            bisect_left(wait_queue.contenders, lease_id),
            0 if lease.wait_queue.startswith(BARRIER) else wait_queue.permits,
            0,
        )

    def wait_queue(self, lease_id: int) -> bytes:
        """Returns the name of the lease's line; empty: none."""
        lease = self._leases.get(lease_id)
        return b"" if lease is None else lease.wait_queue

    def last_in(self, name: bytes) -> int:
        """The newest lease that has a permit of this line; 0: none has one."""
        wait_queue = self._wait_queues.get(name)
        if wait_queue is None or name.startswith(BARRIER):
            return 0
        return wait_queue.contenders[min(wait_queue.permits, len(wait_queue.contenders)) - 1]

    def holds(self, lease_id: int) -> bool:
        """Whether the lease holds a permit, has passed a barrier, or claims a queue item."""
        lease = self._leases.get(lease_id)
        if lease is None or not (lease.wait_queue or lease.passed):
            return lease is not None and any(key.startswith(ITEM) for key in lease.keys)
        before_count, permits, _ = self.position(lease_id)
        return before_count < permits

    def contenders(self, prefix: bytes, now_ms: int, count_max: int) -> list[Contender]:
        """Lists the places in the lines with this prefix, in order. An empty prefix adds leases in no line, last."""
        found = [
            (lease.wait_queue, lease_id)
            for lease_id, lease in self._leases.items()
            if lease.wait_queue.startswith(prefix)
        ]
        contenders = []
        for name, lease_id in heapq.nsmallest(count_max, found, key=lambda each: (not each[0], *each)):
            before_count, permits, _ = self.position(lease_id) if name else (0, 0, 0)
            contenders.append(Contender(name, permits, before_count, lease_id, *self.holder(lease_id, now_ms)))
        return contenders

    # -- keys ---------------------------------------------------------------------------------------------------------

    def check(self, lease_id: int, keys: Iterable[bytes]) -> None:
        """Raises `LeaseEnded`, or `LeaseFull` if the lease has no room for these keys."""
        lease = self._leases.get(lease_id)
        if lease is None:
            raise LeaseEnded.of()
        if len(lease.keys) + sum(key not in lease.keys for key in keys) > LEASE_KEYS_MAX:
            raise LeaseFull.of(keys_max=LEASE_KEYS_MAX)

    def queue_keys(self, lease_id: int) -> list[bytes]:
        """Returns the keys of the lease's claimed items, or of its waiter, ascending."""
        lease = self._leases.get(lease_id)
        return [] if lease is None else sorted(key for key in lease.keys if key.startswith(ITEM))

    def holder(self, lease_id: int, now_ms: int) -> tuple[int, bytes]:
        """Returns the lease's remaining milliseconds and its holder's description."""
        lease = self._leases.get(lease_id) or self._void[lease_id]
        return 0 if lease_id in self._void else max(0, lease.deadline_ms - now_ms), lease.holder

    def move(self, key: bytes, before: int, after: int) -> None:
        """Moves the key from the lease `before`, which may have ended, to the lease `after`; 0: no lease."""
        if (lease := self._leases.get(before) or self._void.get(before)) is not None:
            lease.keys.discard(key)
        if after:
            (self._leases.get(after) or self._void[after]).keys.add(key)
