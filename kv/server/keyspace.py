"""The state machine's sorted map from keys to values, with versions, expiry and the size quota.

machine.py makes every change of a key through `Keyspace`. One counter numbers all writes, like the revision in etcd,
and a key's version is the number of its last write. Each change is also reported to watches (change_log.py), to
transactions that read at an earlier write number (past.py), and to snapshots in progress.

The size is a formula over the keys and values, never a measurement, so that all members reject the same writes. A
command that may grow the state adds up `growth_bytes` over its changes, and calls `require_capacity` before it changes
anything. `write` itself rejects nothing: a claim or an expiry must pass a full store.

An encoded value begins with one byte for its kind. That byte does not count towards the size, hence the `len(value) -
1` below. Keys from `INTERNAL` upwards belong to the store itself, such as queue items and settings. Watches and
transactions do not see them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final
from weakref import ReferenceType, ref

from raft_actors.kv.config import STATE_BYTES_LARGEST
from raft_actors.kv.errors import HISTORY_GONE, STORE_FULL
from raft_actors.kv.protocol.encoded import INTERNAL, Rope
from raft_actors.kv.protocol.watch import WAIT_QUEUE, Kind
from raft_actors.kv.server.change_log import ChangeLog, Watched
from raft_actors.kv.server.expiries import Expiries
from raft_actors.kv.server.key_clock import KeyClock
from raft_actors.kv.server.key_records import (
    BODY_AT,
    HEAD,
    LONG_BYTES,
    Block,
    Record,
    make_record,
    read_numbers,
    to_record,
    to_rope,
)
from raft_actors.kv.server.leases import LeaseTable
from raft_actors.kv.server.past import KeyView, Past, PastView
from raft_actors.server.frozen import Frozen, SortedKeys

NUMBER_MAX: Final = 2**53 - 1
"""The highest write number that `skip` jumps to. Larger ones are not exact as floats, as in JavaScript and pandas."""

KEY_OVERHEAD_BYTES: Final = 200
"""The memory that a key takes beyond its bytes and its value's: Python's objects, and the slots in the dict and the
order. `python -m benchmarks.state_size` compares it with a process's growth."""
EXPIRY_OVERHEAD_BYTES: Final = 90
"""The memory that an expiry takes beyond the copy of the key in the index."""
OVERDRAFT_BYTES_MIN: Final = 64 * 2**20
OVERDRAFT_DIVISOR: Final = 10
"""The quota may be overdrawn by 64 MiB or a tenth of the quota, whichever is more. These numbers decide the results of
commands in old logs, so they never change."""

STEP_WORK_MAX: Final = 10_000
"""The work of one step of `delete_prefix`, in the unit of `_work`."""
WORK_BYTES: Final = 4096
"""Hashing or freeing this many bytes takes about as long as removing a small key."""
_PUT: Final = Kind.PUT.value
"""`Kind.PUT` as a plain int, so that the garbage collector ignores the change that holds it."""


def counted_bytes(key_bytes: int, body_bytes: int, *, expires: bool = False) -> int:
    """Returns what a key with a value of this size counts towards the quota."""
    return KEY_OVERHEAD_BYTES + key_bytes + body_bytes + (EXPIRY_OVERHEAD_BYTES + key_bytes if expires else 0)


class Keyspace:
    """Values by key. Used by one thread at a time."""

    def __init__(
        self, leases: LeaseTable, write_count: int = 0, blocks: Iterable[Block] = (), clock: KeyClock | None = None
    ) -> None:
        """`blocks` must be in key order, and their leases in `leases`. Registers each leased key with its lease."""
        self.records: Final[dict[bytes, Record]] = {}
        self.write_count = write_count
        """Number of the newest write, or the last one that was skipped; 0 before the first."""
        self.size_bytes = 0
        """The sum of `counted_bytes` over all keys."""
        self.size_bytes_max = STATE_BYTES_LARGEST
        """The quota, which the machine sets."""
        self._leases = leases
        self.expiries: Final = Expiries(clock or KeyClock(), chain.from_iterable(map(self._load, blocks)))
        """The keys that expire, and their clock. A write or a removal takes the key's entry out."""
        self.order: Final = SortedKeys(list(self.records))
        """All keys, ascending."""
        self._changes = ChangeLog(write_count)
        """Recent changes, for this replica's watchers."""
        self._past: Past | None = None
        """Replaced values, for this replica's transactions; None while none can need them."""
        self._frozen: list[ReferenceType[Frozen[Record]]] = []
        """Weak references to the snapshots being read; some may be dead."""

    def _load(self, block: Block) -> list[tuple[bytes, int]]:
        """Adds the keys of a snapshot's block. Returns those that expire, each with its expiry."""
        self.records.update(zip(block.keys, block.records, strict=True))
        # The sum of `counted_bytes` over the block, without a call for each key. A packed record is `BODY_AT` + body.
        self.size_bytes += len(block.keys) * (KEY_OVERHEAD_BYTES - BODY_AT) + sum(map(len, block.keys + block.records))
        if max(map(len, block.records)) >= HEAD.size + LONG_BYTES:  # a snapshot packs even long values: make them ropes
            self.records.update(zip(block.keys, map(to_record, map(to_rope, block.records)), strict=True))
        for key, lease_id in block.leased:
            self._leases.move(key, 0, lease_id)
        self.size_bytes += sum(EXPIRY_OVERHEAD_BYTES + len(key) for key, _ in block.expiring)
        return block.expiring

    def next_number(self) -> int:
        """Assigns a number to a write that changes no key."""
        self.write_count += 1
        return self.write_count

    def skip(self, beyond: int, leap: int) -> int:
        """Raises the write count to `beyond`, or by `leap` if it has already reached `beyond`. Returns the new count.

        A restored store does this, so that it reuses no version of an earlier generation.
        """
        number = beyond if beyond > self.write_count else self.write_count + leap
        before, self.write_count = self.write_count, max(self.write_count, min(number, NUMBER_MAX))
        self._changes.skip(before, self.write_count)
        self._past = None  # the numbers that were skipped are points of another generation
        return self.write_count

    # -- the quota --------------------------------------------------------------------------------------------------

    def growth_bytes(self, key: bytes, value: bytes | None, *, expires: bool = False) -> int:
        """Returns by how much `size_bytes` would change if the key got this encoded value, or with None were
        removed."""
        after = 0 if value is None else counted_bytes(len(key), len(value) - 1, expires=expires)
        if (record := self.records.get(key)) is None:
            return after
        _, _, expires_ms, body_bytes = read_numbers(record)
        return after - counted_bytes(len(key), body_bytes, expires=expires_ms > 0)

    def measure(self, keys: Iterable[bytes]) -> tuple[int, int]:
        """Returns the bytes of these existing keys' values, and what the keys count towards the quota."""
        value_bytes = quota_bytes = 0
        for key in keys:
            _, _, expires_ms, body_bytes = read_numbers(self.records[key])
            value_bytes += body_bytes
            quota_bytes += counted_bytes(len(key), body_bytes, expires=expires_ms > 0)
        return value_bytes, quota_bytes

    def require_capacity(self, growth_bytes: int, *, may_overdraw: bool = False) -> None:
        """Raises `StoreFull` if a command with this net effect would grow the state beyond the quota, or with
        `may_overdraw` beyond the quota and the overdraft."""
        overdraft_bytes = max(OVERDRAFT_BYTES_MIN, self.size_bytes_max // OVERDRAFT_DIVISOR) if may_overdraw else 0
        if growth_bytes > 0 and self.size_bytes + growth_bytes > self.size_bytes_max + overdraft_bytes:
            raise STORE_FULL.of(
                state_bytes=self.size_bytes, growth_bytes=growth_bytes, state_bytes_max=self.size_bytes_max
            )

    # -- changing ---------------------------------------------------------------------------------------------------

    def write(self, key: bytes, value: bytes, lease_id: int = 0, expires_ms: int = 0) -> int:
        """Stores the encoded value. Returns the number of this write, which is the key's new version.

        `expires_ms` is a time on the key's own clock (key_clock.py); 0: never.
        """
        if self._frozen:
            self._before_change(key)
        version = self.write_count = self.write_count + 1
        before = self.records.get(key)
        if before is None:
            version_before = lease_before = 0
            self.order.add(key)
            self.size_bytes += KEY_OVERHEAD_BYTES + len(key) + len(value) - 1
        else:
            version_before, lease_before, expires_before_ms, bytes_before = read_numbers(before)
            self.size_bytes += len(value) - 1 - bytes_before
            if expires_before_ms:
                self._remove_expiry(key, expires_before_ms)
        if expires_ms:
            self.expiries.add(key, expires_ms)
            self.size_bytes += EXPIRY_OVERHEAD_BYTES + len(key)
        if lease_id or lease_before:
            self._leases.move(key, lease_before, lease_id)
        self.records[key] = record = make_record(value, version, lease_id, expires_ms)
        if key < INTERNAL:
            self._changes.add(version, key, version_before, _PUT, record, len(value))
            if self._past is not None:
                self._keep_replaced(self._past, key, before)
        return version

    def append(self, key: bytes, body: bytes, lease_id: int) -> int:
        """Appends `body` to an existing key's value. The key keeps its expiry. Returns the new version."""
        self._before_change(key)
        stored = to_rope(self.records[key])
        self.write_count += 1
        self.size_bytes += len(body)
        if stored.lease_id != lease_id:
            self._leases.move(key, stored.lease_id, lease_id)
        grown = stored.append(body, self.write_count, lease_id)
        self.records[key] = record = to_record(grown)
        # The change log counts only memory that no earlier change holds. That is the new value's last part, because the
        # other parts are shared with the old value. If the old value had a single part, the whole new value is counted.
        unshared_bytes = grown.size_bytes if len(stored.parts) == 1 else len(grown.parts[-1])
        self._changes.add(self.write_count, key, stored.version, _PUT, record, unshared_bytes)
        if self._past is not None:
            self._keep_replaced(self._past, key, stored)
        return self.write_count

    def remove(self, key: bytes, kind: Kind = Kind.DELETED) -> int:
        """Removes the key. Returns the number of this write, or 0 if the key is missing."""
        record = self.records.get(key)
        if record is None:
            return 0
        self._before_change(key)
        self.write_count += 1
        version, lease_id, expires_ms, body_bytes = read_numbers(record)
        self.size_bytes -= KEY_OVERHEAD_BYTES + len(key) + body_bytes
        if expires_ms:
            self._remove_expiry(key, expires_ms)
        del self.records[key]
        self.order.remove(key)
        if lease_id:
            self._leases.move(key, lease_id, 0)
        if key < INTERNAL:
            self._changes.add(self.write_count, key, version, kind, None, 0)
            if self._past is not None:
                self._keep_replaced(self._past, key, record)
        return self.write_count

    def remove_prefix(self, prefix: bytes, after: bytes | None, newest: int) -> tuple[int, bytes | None]:
        """Removes a bounded number of the keys in `walk(prefix, after)`, except those with a version above `newest`.

        Returns how many, and the key after which to continue; None if all were visited.
        """
        doomed: list[bytes] = []
        budget, last = STEP_WORK_MAX, None
        for key in self.walk(prefix, after):
            version, _, _, body_bytes = read_numbers(self.records[key])
            if version <= newest:
                doomed.append(key)
            budget -= _work(key, body_bytes)
            if budget <= 0:
                last = key
                break
        for key in doomed:
            self.remove(key)
        return len(doomed), last

    @property
    def next_due_ms(self) -> int | None:
        """Log time at which the next key expires; None: no key does."""
        first = self.expiries.first()
        return None if first is None else max(0, first[0])

    def expire(self, now_ms: int, budget: int) -> None:
        """Removes the keys that are due, the longest overdue first, until `budget` units of `_work` are used up."""
        while budget > 0 and (first := self.expiries.first()) is not None and first[0] <= now_ms:
            key = first[1]
            *_, body_bytes = read_numbers(self.records[key])
            budget -= _work(key, body_bytes)
            self.remove(key, Kind.EXPIRED)

    def _remove_expiry(self, key: bytes, expires_ms: int) -> None:
        self.expiries.remove(key, expires_ms)
        self.size_bytes -= EXPIRY_OVERHEAD_BYTES + len(key)

    def _keep_replaced(self, past: Past, key: bytes, before: Record | None) -> None:
        """Keeps what the last write has replaced. Stops keeping history once it covers no point that a reader has."""
        past.add(self.write_count, key, None if before is None else to_rope(before), is_removal=key not in self.records)
        if past.complete_from > past.newest_point:
            self._past = None

    def _before_change(self, key: bytes) -> None:
        """Lets each snapshot that is being read keep what this key holds now."""
        if self._frozen:
            readers = [frozen for reference in self._frozen if (frozen := reference()) is not None]
            self._frozen = list(map(ref, readers))
            for frozen in readers:
                frozen.before_change(key)

    # -- watchers and snapshots -------------------------------------------------------------------------------------

    def watched(self) -> Watched:
        """Returns the state that a server answers watchers from."""
        return Watched(self.write_count, self._changes)

    def notify(self, wait_queue: bytes) -> None:
        """Notifies the callers that wait under this name, by logging a change of a pseudo-key that they watch.

        The change has the newest write number. So the command must have taken a number before, or a watcher that is
        already at that number would miss the change.
        """
        self._changes.add(self.write_count, WAIT_QUEUE + wait_queue, 0, Kind.DELETED, None, 0)

    def freeze(self) -> Frozen[Record]:
        """Returns a view of the current keys and values, which stays unchanged for as long as it is referenced."""
        frozen: Frozen[Record] = Frozen(self.order, self.records.get)
        self._frozen.append(ref(frozen))
        return frozen

    # -- reading ----------------------------------------------------------------------------------------------------

    def get(self, key: bytes) -> Rope | None:
        record = self.records.get(key)
        return None if record is None else to_rope(record)

    def value(self, key: bytes) -> bytes:
        """Returns the encoded value of a key that is there."""
        record = self.records[key]
        return record[HEAD.size :] if isinstance(record, bytes) else b"".join(record.parts)

    def versioned(self, key: bytes) -> tuple[int, bytes]:
        """Returns the key's version and its encoded value in one piece, or `(0, b"")` if the key is missing."""
        if isinstance(record := self.records.get(key), bytes):
            return HEAD.unpack_from(record)[0], record[HEAD.size :]
        stored = self.joined(key)
        return (0, b"") if stored is None else (stored.version, stored.parts[0])

    def pin(self) -> int:
        """Returns the present point, and keeps it readable for as long as the limit of past.py allows."""
        if self._past is None:
            self._past = Past(self.write_count)
        self._past.newest_point = self.write_count
        return self.write_count

    def at(self, point: int) -> KeyView:
        """Returns the keys as they were at a pinned point. Raises `HistoryGone`."""
        if self._past is None or not self._past.complete_from <= point <= self.write_count:
            raise HISTORY_GONE.of()
        return self if point == self.write_count else PastView(self, self._past, point)

    def version(self, key: bytes) -> int:
        """Returns the key's version, or 0 if it is missing."""
        record = self.records.get(key)
        return 0 if record is None else read_numbers(record)[0]

    def count(self, prefix: bytes) -> int:
        """Returns the number of clients' keys with this prefix, without visiting them. No byte of UTF-8 is as high as
        `INTERNAL`, so all those keys sort below `prefix + INTERNAL`."""
        return self.order.count_below(prefix + INTERNAL) - self.order.count_below(prefix)

    def joined(self, key: bytes) -> Rope | None:
        """Returns the value in one part, and stores it that way, so that the next read need not join it again."""
        stored = self.get(key)
        if stored is None or len(stored.parts) == 1:
            return stored
        joined = self.records[key] = stored.join()
        return joined

    def walk(self, prefix: bytes, after: bytes | None) -> Iterator[bytes]:
        """Yields the keys with this prefix that sort after `after`, ascending. An empty prefix skips internal keys."""
        for key in self.order.walk_from(prefix if after is None else max(prefix, after)):
            if not key.startswith(prefix) or (not prefix and key >= INTERNAL):
                return
            if key != after:
                yield key


def _work(key: bytes, body_bytes: int) -> int:
    """Returns the cost of removing the key, which counts against a budget of work: 1 for a small key."""
    return 1 + (len(key) + body_bytes) // WORK_BYTES
