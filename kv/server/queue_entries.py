"""Stores the contents of the durable queues as internal keys of the key-value store.

A queue *entry* is an item, or a *waiter*: a blocked consumer or producer. As keys, entries are covered by snapshots and
the quota without further code. queues.py decides when an entry changes its state, for example from waiting to claimed.

An entry's key holds all that is known of it except an item's value. So the keys of one state are in the order of
delivery, and a change of state copies no value. Two indexes are keys too, and only the counts are derived:

    ITEM <queue> _END <state> <number> <tries> <due time> <tag length> <tag> <error>    an entry, with the item's value
    ITEM _END "d" <due time> <the entry's key>       index of the delays and reservations, by the time when they end
    ITEM _END "k" <queue> _END <the item's key=>     index of the deduplication keys that unfinished items have taken

An *unfinished* item is waiting, delayed or claimed. A claimed item and a waiter are written with their lease.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from itertools import islice, takewhile
from struct import Struct
from typing import Final, NamedTuple

from raft_actors.kv.protocol.encoded import ITEM, ValueKind
from raft_actors.kv.protocol.names import decode_name
from raft_actors.kv.server.key_records import read_numbers
from raft_actors.kv.server.keyspace import Keyspace, counted_bytes

_END: Final = b"\xff"
"""Ends a queue's name, which is UTF-8 and so has no such byte."""
_HEAD: Final = Struct(">BQBQH")
"""After `ITEM`, the name and `_END`: state, number, tries, due time, length of the tag; then tag and error."""
_INDEXES: Final = ITEM + _END
_DUE: Final = _INDEXES + b"d"
"""Prefix of the index of due times. A due time of 8 bytes follows, and the key of the entry that is due."""
_TAKEN: Final = _INDEXES + b"k"
"""Prefix of the index of deduplication keys. A queue's name follows, `_END`, and the `key=` of an unfinished item."""
NO_VALUE: Final = bytes((ValueKind.BYTES,))
"""The encoded value of waiters and index keys: empty bytes."""


class EntryState(IntEnum):
    """What an entry is. The numbers are in snapshots: never give one another meaning."""

    DEAD = 0
    CLAIMED = 1
    WAITING = 2
    DELAYED = 3
    CONSUMER = 4
    CONSUMER_WITH_RESERVATION = 5
    PRODUCER = 6
    PRODUCER_WITH_RESERVATION = 7
    LATE = 8
    """A waiter whose reservation has expired unused. Nothing is reserved for it, but it is served as if it still had a
    reservation when its command arrives."""


UNFINISHED: Final = (EntryState.CLAIMED, EntryState.WAITING, EntryState.DELAYED)
ITEM_STATES: Final = (EntryState.DEAD, *UNFINISHED)
_ZERO_COUNTS: Final = (0,) * len(EntryState)


class QueueEntry(NamedTuple):
    """An item or a waiter."""

    name: bytes
    state: int
    number: int
    """The write number at which the item was added or the waiter first joined. It orders the entries of one state."""
    tries: int = 0
    due_ms: int = 0
    """The log time at which a delay or a reservation ends; 0: none."""
    tag: bytes = b""
    """An item's `key=`, or a waiter's process."""
    error: bytes = b""

    def key(self) -> bytes:
        name, state, number, tries, due_ms, tag, error = self
        return b"".join((ITEM, name, _END, _HEAD.pack(state, number, tries, due_ms, len(tag)), tag, error))

    def index_keys(self) -> list[bytes]:
        keys = [_DUE + self.due_ms.to_bytes(8, "big") + self.key()] if self.due_ms else []
        if self.tag and self.state in UNFINISHED:
            keys.append(_TAKEN + self.name + _END + self.tag)
        return keys

    def size_bytes(self, value: bytes) -> int:
        """Returns what the entry counts towards the quota, with this encoded value."""
        indexed = sum(counted_bytes(len(key), 0) for key in self.index_keys()) if self.due_ms or self.tag else 0
        return counted_bytes(len(self.key()), len(value) - 1) + indexed

    def to(self, state: EntryState, due_ms: int = 0) -> QueueEntry:
        """Returns the same entry in another state."""
        return QueueEntry(self.name, state, self.number, self.tries, due_ms, self.tag)


def parse_entry(key: bytes) -> QueueEntry:
    head_at = key.index(_END, 1) + 1
    state, number, tries, due_ms, tag_bytes = _HEAD.unpack_from(key, head_at)
    rest = key[head_at + _HEAD.size :]
    return QueueEntry(key[1 : head_at - 1], state, number, tries, due_ms, rest[:tag_bytes], rest[tag_bytes:])


def is_index(key: bytes) -> bool:
    """Whether this key under `ITEM` belongs to an index, and so is no entry."""
    return key.startswith(_INDEXES)


def is_well_formed(key: bytes, *, is_leased: bool) -> bool:
    """Whether a snapshot may have this key under `ITEM`."""
    if is_index(key):
        return not is_leased
    if len(key[1:].partition(_END)[2]) < _HEAD.size:
        return False
    entry = parse_entry(key)
    try:
        decode_name(entry.name)
        needs_lease = EntryState(entry.state) not in (EntryState.DEAD, EntryState.WAITING, EntryState.DELAYED)
    except ValueError:
        return False
    return needs_lease == is_leased and entry.key() == key


class Entries:
    """The entries of all queues. Used by one thread at a time."""

    def __init__(self, keys: Keyspace) -> None:
        self._keys = keys
        self._counts: dict[bytes, list[int]] = {}
        """For each queue that has entries, how many are in each state."""
        self.totals: Final = list(_ZERO_COUNTS)
        """How many entries of all queues together are in each state."""
        for key in keys.walk(ITEM, None):
            if not is_index(key):
                self._count(parse_entry(key), 1)

    # -- reading ------------------------------------------------------------------------------------------------------

    def names(self) -> Iterable[bytes]:
        return self._counts

    def counts(self, name: bytes) -> Sequence[int]:
        """How many entries of the queue are in each state."""
        return tuple(self._counts.get(name, _ZERO_COUNTS))

    def walk(self, name: bytes, state: EntryState, first: int = 0) -> Iterator[QueueEntry]:
        """Yields the entries in this state from the number `first` on. Nothing may change meanwhile."""
        prefix = ITEM + name + _END + bytes((state,))
        return map(parse_entry, self._keys.walk(prefix, prefix + first.to_bytes(8, "big")))

    def first(self, name: bytes, state: EntryState, count: int) -> list[QueueEntry]:
        return list(islice(self.walk(name, state), count)) if count > 0 else []

    def first_with_tag(self, name: bytes, state: EntryState, tag: bytes, count: int) -> list[QueueEntry]:
        """Returns the first `count` waiters of the process `tag`. It may read the keys of all waiters in that state."""
        keys = (key for key in self._keys.walk(ITEM + name + _END + bytes((state,)), None) if key.endswith(tag))
        return list(map(parse_entry, islice(keys, count)))

    def value(self, entry: QueueEntry) -> bytes:
        return self._keys.value(entry.key())

    def lease_id(self, entry: QueueEntry) -> int:
        _, lease_id, _, _ = read_numbers(self._keys.records[entry.key()])
        return lease_id

    def is_taken(self, name: bytes, key: bytes) -> bool:
        """Whether an unfinished item has this `key=`."""
        return _TAKEN + name + _END + key in self._keys.records

    def candidates(self, name: bytes, key: bytes) -> Iterator[QueueEntry]:
        """Yields unfinished items, among them the one with this `key=` if it exists. That item comes first or second,
        unless it is a dead letter that was retried: then all older items may come before it.

        The index of deduplication keys does not store the item's number, but the index key's version reveals it.
        Suppose that `add` writes an item as write 100, which is also the item's number. The index key is then write
        101, or 102 if a due time comes in between, and is not rewritten while the item is unfinished. So the first pass
        covers only the two numbers below the version. A retried dead letter, or an item that was put back, keeps its
        number but gets a new index key, so a second pass starts from 0.
        """
        if version := self._keys.version(_TAKEN + name + _END + key):
            for first in (max(0, version - 2), 0):
                for state in UNFINISHED:
                    yield from takewhile(lambda entry: entry.number < version, self.walk(name, state, first))

    @property
    def next_due_ms(self) -> int | None:
        key = next(self._keys.walk(_DUE, None), None)
        return None if key is None else int.from_bytes(key[len(_DUE) : len(_DUE) + 8], "big")

    def pop_due(self, now_ms: int) -> QueueEntry | None:
        """Takes the entry that is longest overdue out of the index, and returns it. The caller must move it."""
        while (due_ms := self.next_due_ms) is not None and due_ms <= now_ms:
            index_key = next(self._keys.walk(_DUE, None))
            self._keys.remove(index_key)
            key = index_key[len(_DUE) + 8 :]
            if key.startswith(ITEM) and not is_index(key) and key in self._keys.records:  # else a forged snapshot
                return parse_entry(key)
        return None

    # -- changing -----------------------------------------------------------------------------------------------------

    def add(self, entry: QueueEntry, value: bytes = NO_VALUE, lease_id: int = 0) -> None:
        self._keys.write(entry.key(), value, lease_id)
        for key in entry.index_keys():
            self._keys.write(key, NO_VALUE)
        self._count(entry, 1)

    def remove(self, entry: QueueEntry) -> bytes:
        """Removes the entry, and returns its value."""
        key = entry.key()
        value = self._keys.value(key)
        self._keys.remove(key)
        for key in entry.index_keys():
            self._keys.remove(key)
        self._count(entry, -1)
        return value

    def move(self, entry: QueueEntry, changed: QueueEntry, lease_id: int = 0) -> bytes:
        """Replaces the entry, and returns their value. An index key that both have stays."""
        key, before, after = entry.key(), entry.index_keys(), changed.index_keys()
        value = self._keys.value(key)
        self._keys.remove(key)
        self._keys.write(changed.key(), value, lease_id)
        if before != after:
            for key in before:
                if key not in after:
                    self._keys.remove(key)
            for key in after:
                if key not in before:
                    self._keys.write(key, NO_VALUE)
        self._count(changed, 1)
        self._count(entry, -1)
        return value

    def _count(self, entry: QueueEntry, change: int) -> None:
        counts = self._counts.get(entry.name) or self._counts.setdefault(entry.name, list(_ZERO_COUNTS))
        counts[entry.state] += change
        self.totals[entry.state] += change
        if change < 0 and not any(counts):
            del self._counts[entry.name]
