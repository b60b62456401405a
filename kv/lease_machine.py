"""What the commands of leases, lines, queues and rate limiters do: the part of the state machine that knows the time.

Never:  commands that put and read keys (machine.py), the order of permits and items (lease_table.py, queue_table.py).
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from itertools import chain, islice
from typing import Final, TypeAlias

from raft_actors.kv import lease_commands, results
from raft_actors.kv.change_log import Kind
from raft_actors.kv.commands import Opcode, decode_take
from raft_actors.kv.config import Limits
from raft_actors.kv.encoded import ITEM, Field, Rope
from raft_actors.kv.errors import ClaimLost, RateExceeded, TooManyLimiters
from raft_actors.kv.keyspace import Keyspace
from raft_actors.kv.lease_commands import CLAIM_VALUE_BYTES_MAX, DROP_DEAD, PLACES_MAX, RETRY_DEAD, TIDIED_MAX
from raft_actors.kv.lease_table import EndedLease, LeaseTable
from raft_actors.kv.queue_table import QueueTable, is_dead, keys_of

LIMITERS_MAX: Final = 100_000
NS_PER_MS: Final = 1_000_000


class RateTable:
    """Token buckets that refill in log time. A bucket's only state is the time at which it is full again.

    A full bucket equals an unused one, and is dropped. A caller that must wait reserves its tokens at once and learns
    how long to wait, so callers are served in order and never ask twice. Used by one thread at a time.
    """

    def __init__(self, rows: Iterable[tuple[bytes, int]] = ()) -> None:
        self._full_at_ns: dict[bytes, int] = dict(rows)
        """The log time at which each bucket is full, by name."""
        self._next = [(full_at_ns, name) for name, full_at_ns in self._full_at_ns.items()]
        """A heap with one time per bucket. The bucket's actual time may be later by now."""
        heapq.heapify(self._next)

    def rows(self, now_ms: int) -> list[tuple[bytes, int]]:
        """Returns the buckets that are not full, sorted by name, so that equal states give equal rows."""
        return sorted((name, at_ns) for name, at_ns in self._full_at_ns.items() if at_ns > now_ms * NS_PER_MS)

    def take(self, name: bytes, count: int, interval_ns: int, burst: int, wait_ms_max: int, now_ms: int) -> int:
        """Takes `count` tokens. Returns the milliseconds until they are available.

        interval_ns: time between two tokens. burst: tokens in a full bucket. Raises `TooManyLimiters`, or
        `RateExceeded` if the wait would exceed `wait_ms_max`; then nothing is taken.
        """
        now_ns = now_ms * NS_PER_MS
        self._forget_full(now_ns)
        full_at_ns = self._full_at_ns.get(name)
        if full_at_ns is None and len(self._full_at_ns) >= LIMITERS_MAX:
            raise TooManyLimiters.of(limiters_max=LIMITERS_MAX)
        after_ns = max(full_at_ns or 0, now_ns) + count * interval_ns
        wait_ms = -(min(0, now_ns + burst * interval_ns - after_ns) // NS_PER_MS)
        if wait_ms > wait_ms_max:
            raise RateExceeded.of(wait_ms=wait_ms)
        if full_at_ns is None:
            heapq.heappush(self._next, (after_ns, name))
        self._full_at_ns[name] = after_ns
        return wait_ms

    def _forget_full(self, now_ns: int) -> None:
        while self._next and self._next[0][0] <= now_ns:
            name = self._next[0][1]
            full_at_ns = self._full_at_ns[name]
            if full_at_ns > now_ns:
                heapq.heapreplace(self._next, (full_at_ns, name))
            else:
                heapq.heappop(self._next)
                del self._full_at_ns[name]


class LeaseMachine:
    """Base class of `KVMachine`; leases and queues share its keyspace. Methods raise `StoreRefusal`."""

    def __init__(self, limits: Limits) -> None:
        self.now_ms = 0
        """The stamp of the entry that is applied."""
        self._hold(limits, LeaseTable(), RateTable(), 0, {})

    def _hold(
        self, limits: Limits, leases: LeaseTable, rates: RateTable, write_count: int, values: dict[bytes, Rope]
    ) -> None:
        self._limits, self._leases, self._rates = limits, leases, rates
        self._keys = Keyspace(leases, write_count, values)
        self._queues = QueueTable(self._keys)

    @property
    def next_due_ms(self) -> int | None:
        """Log time of the next lease expiry, which needs a log entry (raft_actors/application/machine.py)."""
        return self._leases.next_due_ms

    def gauges(self) -> dict[str, int]:
        """Returns counts for monitoring."""
        waiting, claimed, dead = self._queues.totals()
        return {
            "keys": len(self._keys.values),
            "leases": len(self._leases),
            "locks": self._leases.lock_count,
            "queued": waiting,
            "claimed": claimed,
            "dead_letters": dead,
        }

    def begin_entry(self, index: int, stamp_ms: int) -> None:
        """Starts the entry at `index`. Leases that are due by its stamp expire before its commands run."""
        self.now_ms = stamp_ms
        for ended in self._leases.end_due(stamp_ms):
            self._clear(ended, Kind.EXPIRED)

    # -- commands ---------------------------------------------------------------------------------------------------

    def _take(self, command: bytes) -> bytes:
        return results.encode_number(self._rates.take(*decode_take(command), self.now_ms))

    def _grant(self, command: bytes) -> bytes:
        ttl_ms, holder = lease_commands.decode_grant(command)
        self._limits.check_ttl(ttl_ms)
        self._leases.grant(self._keys.write_count + 1, ttl_ms, holder, self.now_ms)
        return results.encode_number(self._keys.next_number())

    def _renew(self, command: bytes) -> bytes:
        return results.encode_fields(self._leases.renew(lease_commands.decode_renew(command), self.now_ms))

    def _end_lease(self, command: bytes) -> bytes:
        """Ends a lease. The result is like a delete's: the write's number, or 0 if the lease had already ended."""
        ended = self._leases.end(lease_commands.decode_for_lease(command))
        return results.encode_number(0 if ended is None else self._clear(ended, Kind.DELETED))

    def _clear(self, ended: EndedLease, kind: Kind, *, is_done: bool = False) -> int:
        """Cleans up after an ended lease: notifies its line and removes its keys. Returns the write number of its end.

        A claimed item returns to its queue, unless `is_done`."""
        number = self._keys.next_number()
        if ended.line:
            self._keys.tell(ended.line, self._leases.last_in(ended.line))
        for key in ended.keys:
            if not key.startswith(ITEM):
                self._keys.remove(key, kind)
            elif is_done:
                self._queues.done(key)
            else:
                self._queues.put_back(key)
        return number

    def _enter(self, command: bytes) -> bytes:
        line, ttl_ms, permits, resize, holder = lease_commands.decode_enter(command)
        self._limits.check_ttl(ttl_ms)
        if not resize:
            self._leases.check_permits(line, permits)
        lease_id = self._keys.write_count + 1
        self._leases.grant(lease_id, ttl_ms, holder, self.now_ms)
        last_in = self._leases.stand(lease_id, line, permits)
        self._keys.next_number()
        if last_in:
            self._keys.tell(line, last_in)
        return results.encode_standing(lease_id, *self._leases.standing(lease_id))

    def _confirm(self, command: bytes) -> bytes:
        """Like `_standing`, but at a barrier also marks the caller as present."""
        lease_id = lease_commands.decode_for_lease(command)
        line = self._leases.line(lease_id)
        if last_in := self._leases.confirm(lease_id):
            self._keys.next_number()
            self._keys.tell(line, last_in)
        return results.encode_standing(lease_id, *self._leases.standing(lease_id))

    def _enqueue(self, command: bytes) -> bytes:
        name, count_max, values = lease_commands.decode_enqueue(command)
        self._limits.check_batch(len(command))
        for value in values:
            self._limits.check_value(len(value) - 1)
        return results.encode_number(self._queues.put(name, values, self._keys.write_count + 1, count_max))

    def _claim(self, command: bytes) -> bytes:
        name, ttl_ms, tries_max, done, holder = lease_commands.decode_claim(command)
        self._limits.check_ttl(ttl_ms)
        if done:
            self._finish(done)
        if not self._queues.has_waiting(name):
            return lease_commands.encode_claimed(0, None)
        lease_id = self._keys.write_count + 1
        self._leases.grant(lease_id, ttl_ms, holder, self.now_ms)  # cannot fail after `_finish`, which made room
        self._keys.next_number()
        return lease_commands.encode_claimed(lease_id, self._queues.claim(name, lease_id, tries_max))

    def _acknowledge(self, command: bytes) -> bytes:
        return results.encode_number(self._finish(lease_commands.decode_for_lease(command)))

    def _finish(self, lease_id: int) -> int:
        """Acknowledges the claim's item. Only the current claim can do so (schedule 33)."""
        if self._leases.item(lease_id) is None or (ended := self._leases.end(lease_id)) is None:
            raise ClaimLost.of()
        return self._clear(ended, Kind.DELETED, is_done=True)

    def _unclaim(self, command: bytes) -> bytes:
        lease_id = lease_commands.decode_for_lease(command)
        if (key := self._leases.item(lease_id)) is not None:
            self._queues.uncount(key, lease_id)
        ended = self._leases.end(lease_id)
        return results.encode_number(0 if ended is None else self._clear(ended, Kind.DELETED))

    def _tidy(self, command: bytes) -> bytes:
        name, how = lease_commands.decode_tidy(command)
        if how == RETRY_DEAD:
            return results.encode_number(self._queues.retry(name, TIDIED_MAX))
        return results.encode_number(self._queues.drop(name, TIDIED_MAX, only_dead=how == DROP_DEAD))

    # -- queries ----------------------------------------------------------------------------------------------------

    def _standing(self, query: bytes) -> bytes:
        lease_id = lease_commands.decode_for_lease(query)
        return results.encode_standing(lease_id, *self._leases.standing(lease_id))

    def _places(self, query: bytes) -> bytes:
        places = self._leases.places(query[1:], self.now_ms, PLACES_MAX + 1)
        return results.encode_fields(chain.from_iterable(places))

    def _queue(self, query: bytes) -> bytes:
        """Returns a queue's counts and its first items, starting with the dead letters."""
        name, items_max = lease_commands.decode_queue_query(query)
        keys = islice((key for prefix in keys_of(name) for key in self._keys.walk(prefix, None)), items_max)
        return results.encode_fields(chain(self._queues.counts(name), *map(self._queue_row, keys)))

    def _queue_row(self, key: bytes) -> tuple[Field, ...]:
        """The arguments of `lease_commands._queue_item`."""
        item, lease_id = self._queues.item(key), self._keys.values[key].lease_id
        value = item.value if len(item.value) <= CLAIM_VALUE_BYTES_MAX else None
        claim = (lease_id, *self._leases.holder(lease_id, self.now_ms)) if lease_id else (0, 0, b"")
        return item.number, is_dead(key), item.tries, value, *claim

    def _claimed(self, query: bytes) -> bytes:
        """The item of a claim, encoded like the result of a get."""
        key = self._leases.item(lease_commands.decode_for_lease(query))
        if key is None:
            raise ClaimLost.of()
        return results.encode_found(Rope.of(self._queues.item(key).value, self._keys.values[key].version))


_Do: TypeAlias = Callable[[LeaseMachine, bytes], bytes]

LEASE_CHANGES: Final[dict[bytes, _Do]] = {
    bytes((Opcode.GRANT,)): LeaseMachine._grant,
    bytes((Opcode.RENEW,)): LeaseMachine._renew,
    bytes((Opcode.END_LEASE,)): LeaseMachine._end_lease,
    bytes((Opcode.ENTER,)): LeaseMachine._enter,
    bytes((Opcode.STANDING,)): LeaseMachine._confirm,
    bytes((Opcode.TAKE,)): LeaseMachine._take,
    bytes((Opcode.ENQUEUE,)): LeaseMachine._enqueue,
    bytes((Opcode.CLAIM,)): LeaseMachine._claim,
    bytes((Opcode.ACKNOWLEDGE,)): LeaseMachine._acknowledge,
    bytes((Opcode.TIDY,)): LeaseMachine._tidy,
    bytes((Opcode.UNCLAIM,)): LeaseMachine._unclaim,
}
"""Methods by the first byte of a command."""

LEASE_ANSWERS: Final[dict[bytes, _Do]] = {
    bytes((Opcode.STANDING,)): LeaseMachine._standing,
    bytes((Opcode.PLACES,)): LeaseMachine._places,
    bytes((Opcode.QUEUE,)): LeaseMachine._queue,
    bytes((Opcode.CLAIMED,)): LeaseMachine._claimed,
}
"""Methods by the first byte of a query."""
