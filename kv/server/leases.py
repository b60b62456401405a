"""The state machine's table of leases: their deadlines, and the keys that are deleted when a lease ends, as in etcd.

machine.py grants, renews and ends leases here. Locks and claims on queue items are leases too. Deadlines are in *log
time*, the timestamps of log entries, so all members expire a lease at the same entry. A *void* lease has ended, but its
keys are not deleted yet.

A holder must know that its lease has expired before another process may act on that. The store counts `ttl_ms` and 3 %
more, from the entry that has granted or renewed the lease. Old logs must replay alike, so that margin never changes.
The allowance for the clocks' rates is the holder's, which gives the lease up earlier (kv/recipes/renewal.py).

A restore or a recovery makes all leases void at once, and pauses grants, so that the earlier holders learn of the end
before there are new holders. The keys of void leases go in bounded steps, like those of expired ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from raft_actors.kv.errors import GRANTS_PAUSED, LEASE_ENDED, LEASE_FULL, TOO_MANY_LEASES
from raft_actors.kv.protocol.encoded import ITEM
from raft_actors.kv.server.deadlines import Deadlines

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
    wait_queue: bytes = b""
    """The wait queue that it is in; empty: none. This field and the following belong to wait_queues.py."""
    permits: int = 0
    """The stored permits or parties of that wait queue, or the parties of the barrier that it has passed."""
    rank: int = 0
    """Its position among the parties with which it has passed a barrier."""
    cohort: int = 0
    """Identifies the round in which it has passed a barrier; 0: it has passed none."""
    wants_lock: bool = False
    """Whether it holds or waits for the lock, rather than for one permit."""
    is_holder: bool = False
    """Whether it holds the lock or a permit."""
    is_confirmed: bool = False
    """Whether it waits at a barrier, and has confirmed its presence."""


@dataclass(slots=True)
class _Lease:
    ttl_ms: int
    deadline_ms: int
    holder: bytes
    keys: set[bytes] = field(default_factory=set)
    """The clients' keys."""
    queue_keys: set[bytes] = field(default_factory=set)
    """The internal keys of the queue items that it has claimed, or of its place among a queue's waiters."""

    @property
    def lasts_ms(self) -> int:
        return self.ttl_ms * (100 + GRACE_PERCENT) // 100

    @property
    def key_count(self) -> int:
        return len(self.keys) + len(self.queue_keys)

    def keys_like(self, key: bytes) -> set[bytes]:
        """Returns the set in which this key belongs."""
        return self.queue_keys if key.startswith(ITEM) else self.keys


class EndedLease(NamedTuple):
    """What remains to be removed when a lease ends."""

    lease_id: int
    keys: list[bytes]
    """The clients' keys, ascending."""
    queue_keys: list[bytes]
    """Ascending."""
    is_void: bool = False
    """Whether it ended before this entry, for example by a restore, and only its keys were left."""

    @classmethod
    def of(cls, lease_id: int, lease: _Lease, *, is_void: bool = False) -> EndedLease:
        return cls(lease_id, sorted(lease.keys), sorted(lease.queue_keys), is_void)


class LeaseTable:
    """All leases of a store. Used by one thread at a time."""

    def __init__(self, rows: Iterable[LeaseRow] = (), paused_until_ms: int = 0) -> None:
        self.paused_until_ms = paused_until_ms
        """Log time until which no permit and no claim is granted; 0: there is no pause."""
        self._void: dict[int, _Lease] = {}
        """Leases that have ended, and whose keys are still there."""
        self._leases: dict[int, _Lease] = {}
        for row in rows:
            leases = self._leases if row.ttl_ms else self._void
            leases[row.lease_id] = _Lease(row.ttl_ms, row.deadline_ms, row.holder)
        self._deadlines = Deadlines((lease_id, lease.deadline_ms) for lease_id, lease in self._leases.items())

    def __len__(self) -> int:
        return len(self._leases)

    def __iter__(self) -> Iterator[int]:
        """Yields the ids of the leases that have not ended, ascending."""
        return iter(self._leases)

    def rows(self) -> list[LeaseRow]:
        rows = [LeaseRow(lease_id, 0, 0, lease.holder) for lease_id, lease in self._void.items()]
        rows += [LeaseRow(id_, each.ttl_ms, each.deadline_ms, each.holder) for id_, each in self._leases.items()]
        return sorted(rows)

    @property
    def next_due_ms(self) -> int | None:
        """Log time at which the pause ends or the next lease expires; None: neither. 0 while void leases remain."""
        if self._void:
            return 0
        return min(filter(None, (self.paused_until_ms, self._deadlines.next_due_ms)), default=None)

    def require_capacity(self, ending: Iterable[int] = ()) -> None:
        """Raises `OperationRejected` unless a new lease fits, once the same command has ended the leases `ending`.

        Ending a lease that has clients' keys may free no place, because that lease may stay as a void lease.
        """
        is_full = len(self._leases) + len(self._void) >= LEASES_MAX
        if is_full and not any(each in self._leases and not self._leases[each].keys for each in ending):
            raise TOO_MANY_LEASES.of(leases_max=LEASES_MAX)

    def grant(self, lease_id: int, ttl_ms: int, holder: bytes, now_ms: int) -> None:
        """Begin a lease. Raises `OperationRejected`."""
        self.require_capacity()
        self._leases[lease_id] = lease = _Lease(ttl_ms, 0, holder)
        self._restart_ttl(lease_id, lease, now_ms)

    def renew(self, lease_ids: Iterable[int], now_ms: int) -> list[int]:
        """Restarts the TTL of these leases. Returns the ids of those that have already ended."""
        ended = []
        for lease_id in lease_ids:
            lease = self._leases.get(lease_id)
            if lease is None:
                ended.append(lease_id)
            else:
                self._restart_ttl(lease_id, lease, now_ms)
        return ended

    def _restart_ttl(self, lease_id: int, lease: _Lease, now_ms: int) -> None:
        lease.deadline_ms = now_ms + lease.lasts_ms
        self._deadlines.set(lease_id, lease.deadline_ms)

    def renewed_ms(self, lease_id: int) -> int:
        """Returns the log time at which a lease that has not ended was granted or last renewed."""
        lease = self._leases[lease_id]
        return lease.deadline_ms - lease.lasts_ms

    def end(self, lease_id: int) -> EndedLease | None:
        """Forget the lease; None: it has ended already."""
        lease = self._leases.pop(lease_id, None)
        self._deadlines.discard(lease_id)
        return None if lease is None else EndedLease.of(lease_id, lease)

    def make_void(self, lease_id: int) -> None:
        """Ends the lease, and leaves its keys to `end_due`."""
        self._void[lease_id] = self._leases.pop(lease_id)
        self._deadlines.discard(lease_id)

    def end_due(self, now_ms: int) -> Iterator[EndedLease]:
        """Yields the void leases, then ends the expired ones, the longest overdue first.

        Stops at about `LEASE_KEYS_MAX` leases and keys in total; the rest wait for the next entry.
        """
        budget = LEASE_KEYS_MAX + 1
        for lease_id in sorted(self._void, reverse=True):
            budget -= 1 + self._void[lease_id].key_count
            if budget < 0:
                break
            yield EndedLease.of(lease_id, self._void.pop(lease_id), is_void=True)
        while (due_id := self._deadlines.first_due(now_ms)) is not None:
            budget -= 1 + self._leases[due_id].key_count
            if budget < 0:
                return
            if (ended := self.end(due_id)) is not None:
                yield ended

    # -- another generation of the store -------------------------------------------------------------------------------

    def end_all(self, now_ms: int, pause_ms: int) -> None:
        """Makes all leases void, and begins the pause. `end_due` yields what remains of them to be removed."""
        self._void.update(self._leases)
        self._leases, self._deadlines = {}, Deadlines[int]()
        self.paused_until_ms = now_ms + pause_ms if pause_ms else 0

    @property
    def is_paused(self) -> bool:
        return self.paused_until_ms > 0

    def pause_ms(self, now_ms: int) -> int:
        """Returns what is left of the pause; 0: there is none."""
        return max(0, self.paused_until_ms - now_ms)

    def require_no_pause(self, now_ms: int) -> None:
        """Raises `GrantsPaused`."""
        if self.is_paused:
            raise GRANTS_PAUSED.of(wait_ms=self.pause_ms(now_ms))

    def end_pause(self, now_ms: int) -> bool:
        """Ends the pause if it is due. Returns whether it did."""
        if is_due := 0 < self.paused_until_ms <= now_ms:
            self.paused_until_ms = 0
        return is_due

    # -- keys ---------------------------------------------------------------------------------------------------------

    def check(self, lease_id: int, keys: Iterable[bytes]) -> None:
        """Raises `LeaseEnded`, or `OperationRejected` if the lease has no capacity for these keys."""
        lease = self._leases.get(lease_id)
        if lease is None:
            raise LEASE_ENDED.of()
        if lease.key_count + sum(key not in lease.keys for key in keys) > LEASE_KEYS_MAX:
            raise LEASE_FULL.of(keys_max=LEASE_KEYS_MAX)

    def key_count(self, lease_id: int, *, with_queue_keys: bool) -> int:
        if (lease := self._leases.get(lease_id)) is None:
            return 0
        return lease.key_count if with_queue_keys else len(lease.keys)

    def any_queue_key(self, lease_id: int) -> bytes | None:
        """Returns one of `queue_keys`, without sorting them."""
        lease = self._leases.get(lease_id)
        return None if lease is None else next(iter(lease.queue_keys), None)

    def queue_keys(self, lease_id: int) -> list[bytes]:
        """Returns the keys of the lease's claimed items, or of its waiter, ascending."""
        lease = self._leases.get(lease_id)
        return [] if lease is None else sorted(lease.queue_keys)

    def holder(self, lease_id: int, now_ms: int) -> tuple[int, bytes]:
        """Returns the lease's remaining milliseconds and its holder's description."""
        lease = self._leases.get(lease_id) or self._void[lease_id]
        return 0 if lease_id in self._void else max(0, lease.deadline_ms - now_ms), lease.holder

    def move(self, key: bytes, before: int, after: int) -> None:
        """Moves the key from the lease `before`, which may have ended, to the lease `after`; 0: no lease."""
        if (lease := self._leases.get(before) or self._void.get(before)) is not None:
            lease.keys_like(key).discard(key)
        if after:
            (self._leases.get(after) or self._void[after]).keys_like(key).add(key)
