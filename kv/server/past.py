"""Keeps recently overwritten values, so that all reads of a transaction see the store at one moment (as in MVCC).

The store numbers its writes, and *read point* n is the state after write n. keyspace.py records here what each write
has replaced, and `PastView` undoes the writes after a point.

For example, write 12 changes "a" from 1 to 2, and write 15 deletes "a". A read at point 10 finds that write 12 is the
key's first write after that point, and returns what write 12 has replaced: 1.

This history is bounded and not replicated. A server starts to keep it at a transaction's first read, and stops once all
points that it has given to readers have been dropped.

Without this history, a transaction would have to recheck all its earlier reads at each further read. That would cost n²
checks, and starve beside a busy writer.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import deque
from collections.abc import Iterator
from itertools import groupby, takewhile
from typing import Final, Protocol

from raft_actors.kv.protocol.encoded import Rope
from raft_actors.server.frozen import SortedKeys

BYTES_MAX: Final = 16 * 1024 * 1024
"""Limit on the memory of the replaced values, in bytes."""
WRITE_BYTES: Final = 500
"""Memory of one replaced value beyond the bytes of key and value."""


class KeyView(Protocol):
    """The clients' keys at one point."""

    def get(self, key: bytes) -> Rope | None: ...

    def joined(self, key: bytes) -> Rope | None: ...

    def walk(self, prefix: bytes, after: bytes | None) -> Iterator[bytes]: ...


class Past:
    """What each write after `complete_from` has replaced."""

    def __init__(self, complete_from: int) -> None:
        self.complete_from = complete_from
        self.newest_point = complete_from
        """The highest point that a reader has been given."""
        self._before: dict[int, Rope | None] = {}
        """By the number of a write: the key's value before it."""
        self._numbers: dict[bytes, list[int]] = {}
        """The numbers of each key's writes, ascending. The first half may be of writes that were dropped."""
        self._removed_at: dict[bytes, int] = {}
        """The number of each key's last removal."""
        self._removed = SortedKeys([])
        """The keys of `_removed_at` in order, so that a scan of an earlier point finds keys that no longer exist."""
        self._writes: deque[tuple[int, bytes, int]] = deque()
        """Number, key and size of each write, oldest first."""
        self._size_bytes = 0

    def add(self, number: int, key: bytes, before: Rope | None, *, is_removal: bool) -> None:
        """Records a write, and drops the oldest ones beyond the limit."""
        self._before[number] = before
        self._numbers.setdefault(key, []).append(number)
        if is_removal:
            if key not in self._removed_at:
                self._removed.add(key)
            self._removed_at[key] = number
        size_bytes = WRITE_BYTES + len(key) + (0 if before is None else before.size_bytes)
        self._writes.append((number, key, size_bytes))
        self._size_bytes += size_bytes
        while self._size_bytes > BYTES_MAX:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        number, key, size_bytes = self._writes.popleft()
        self._size_bytes -= size_bytes
        self.complete_from = number
        del self._before[number]
        numbers = self._numbers[key]
        if numbers[-1] == number:
            del self._numbers[key]
        elif numbers[middle := len(numbers) // 2] <= number:  # trim half at once: each trim shifts the whole list
            del numbers[:middle]
        if self._removed_at.get(key) == number:
            del self._removed_at[key]
            self._removed.remove(key)

    def value(self, key: bytes, present: Rope | None, point: int) -> Rope | None:
        """Returns what the key held at the point, given what it holds now."""
        numbers = self._numbers.get(key, ())
        first_later = bisect_right(numbers, point)
        return self._before[numbers[first_later]] if first_later < len(numbers) else present

    def removed(self, prefix: bytes, after: bytes | None) -> Iterator[bytes]:
        """Yields the keys with this prefix after `after` that were removed lately, ascending."""
        keys = self._removed.walk_from(prefix if after is None else max(prefix, after))
        return (key for key in takewhile(lambda key: key.startswith(prefix), keys) if key != after)


class PastView:
    """A `KeyView` of an earlier point. It is valid until the next write."""

    def __init__(self, present: KeyView, past: Past, point: int) -> None:
        self._present = present
        self._past = past
        self._point = point

    def get(self, key: bytes) -> Rope | None:
        return self._past.value(key, self._present.get(key), self._point)

    def joined(self, key: bytes) -> Rope | None:
        stored = self.get(key)
        return None if stored is None else stored.join()

    def walk(self, prefix: bytes, after: bytes | None) -> Iterator[bytes]:
        """Yields the keys that existed at the point. Each of them exists now, or was removed since, or both."""
        keys = heapq.merge(self._present.walk(prefix, after), self._past.removed(prefix, after))
        return (key for key, _ in groupby(keys) if self.get(key) is not None)
