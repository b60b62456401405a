"""Lets a server write a snapshot of a large state in small steps, while commands keep changing that state.

For example, a snapshot of a million keys is half written when a put changes the last key. `Frozen`, a copy-on-write
view, keeps the key's old value until the snapshot reaches it. So the snapshot shows one moment, and nothing is copied
in advance. `SortedKeys` is the sorted set of keys that the view walks. The client sessions (sessions.py) and the
key-value store (kv/server) use both.
"""

from __future__ import annotations

import heapq
from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from operator import itemgetter
from typing import Final

BLOCK_KEYS_MAX: Final = 1024
"""A larger block is split in two. With any size from 256 to 4,096, a change takes 2 to 4 us at a million keys."""


class SortedKeys:
    """A sorted set of bytes, as a list of short sorted lists.

    Adding and removing cost O(block + number of blocks); walking costs O(1) a key. One sorted list of a million keys
    would move 4 MB on average for each new key (95 us).
    """

    def __init__(self, ascending: Sequence[bytes] = ()) -> None:
        """Start from keys that are strictly ascending already."""
        step = BLOCK_KEYS_MAX // 2
        self._blocks = [list(ascending[at : at + step]) for at in range(0, len(ascending), step)] or [[]]
        """Only the first block may be empty."""
        self._bounds = [b"", *(block[0] for block in self._blocks[1:])]
        """The inclusive lower bound of each block. All keys of earlier blocks are below it."""

    def __iter__(self) -> Iterator[bytes]:
        for block in self._blocks:
            yield from block

    def add(self, key: bytes) -> None:
        """Add a key that is not there."""
        number = len(self._blocks) - 1 if key > self._bounds[-1] else bisect_right(self._bounds, key) - 1
        block = self._blocks[number]
        insort(block, key)
        if len(block) > BLOCK_KEYS_MAX:
            upper = block[BLOCK_KEYS_MAX // 2 :]
            del block[BLOCK_KEYS_MAX // 2 :]
            self._blocks.insert(number + 1, upper)
            self._bounds.insert(number + 1, upper[0])

    def remove(self, key: bytes) -> None:
        """Remove a key that is there."""
        number = bisect_right(self._bounds, key) - 1
        block = self._blocks[number]
        at = bisect_left(block, key)
        assert block[at : at + 1] == [key], "removing a key that is not there"
        del block[at]
        if not block and number > 0:
            del self._blocks[number], self._bounds[number]

    def first(self) -> bytes | None:
        """Returns the lowest key, or None if there is none."""
        return next((block[0] for block in self._blocks[:2] if block), None)

    def count_below(self, key: bytes) -> int:
        """Returns the number of keys below this one. Costs O(number of blocks)."""
        number = bisect_right(self._bounds, key) - 1
        return sum(map(len, self._blocks[:number])) + bisect_left(self._blocks[number], key)

    def block_from(self, key: bytes) -> list[bytes]:
        """Returns a copy of up to one block of keys from `key` on, ascending; empty only if there are no such keys."""
        number = bisect_right(self._bounds, key) - 1
        for block in self._blocks[number : number + 2]:
            rest = block[bisect_left(block, key) :]
            if rest:
                return rest
        return []

    def walk_from(self, key: bytes) -> Iterator[bytes]:
        """Yields all keys from `key` on, ascending. The set must not change during the iteration."""
        number = bisect_right(self._bounds, key) - 1
        for block in self._blocks[number : number + 1]:
            yield from block[bisect_left(block, key) :]
        for later in range(number + 1, len(self._blocks)):
            yield from self._blocks[later]


class Frozen[V]:
    """Keys and their values at one moment, read in order while they keep changing. Copy on write, key by key.

    Freezing copies nothing, whatever the number of keys. From then on the live collection calls `before_change` before
    it changes a key, and this view keeps the old value unless it has read the key already. So the extra memory is at
    most the old values of the changed keys, and one block. Reading walks the live keys, block by block:

    - A key that was not changed is read from the live collection.
    - A key that was changed or removed is read from `_kept`. `_changed` gives its position in the order.
    - A key that was added after freezing is kept as None, and skipped.

    A view is read once, by the thread that changes the collection.
    """

    def __init__(self, keys: SortedKeys, find: Callable[[bytes], V | None], until: bytes | None = None) -> None:
        """`keys`: the keys of the live collection. `find`: returns a key's current value, or None; values are never
        mutated. `until`: an upper bound of the keys when frozen; later keys above it are ignored."""
        self._keys = keys
        self._find = find
        self._until = until
        self._passed: bytes | None = None
        """The last key read. All lower keys have been read too."""
        self._kept: dict[bytes, V | None] = {}
        """The old values of the unread keys that have changed. None: the key did not exist when the view was frozen."""
        self._changed: list[bytes] = []
        """A heap of the keys in `_kept` that existed when the view was frozen."""

    def before_change(self, key: bytes) -> None:
        """Keep the key's old value if the view still needs it. Call this before each write or removal."""
        if key in self._kept or (self._passed is not None and key <= self._passed):
            return
        if self._until is not None and key > self._until:
            return
        stored = self._kept[key] = self._find(key)
        if stored is not None:
            heapq.heappush(self._changed, key)

    def items(self) -> Iterator[tuple[bytes, V]]:
        """Yields the frozen keys and values, ascending. The live collection may change between two items."""
        return chain.from_iterable(self.runs())

    def runs(self) -> Iterator[list[tuple[bytes, V]]]:
        """Yields the items block by block, which costs a quarter of reading key by key."""
        keys = self._block_from(b"")
        while keys:
            self._passed = keys[-1]
            yield self._read(keys)
            keys = self._block_from(keys[-1] + b"\0")  # the lowest possible key after the last one
        yield self._changed_until(None)

    def _block_from(self, key: bytes) -> list[bytes]:
        block = self._keys.block_from(key)
        return block if self._until is None else block[: bisect_right(block, self._until)]

    def _read(self, keys: list[bytes]) -> list[tuple[bytes, V]]:
        """Returns the frozen items up to the last of these live keys, including items that were removed since."""
        kept = self._kept
        unchanged = [key for key in keys if key not in kept] if kept else keys
        found = [(key, stored) for key in unchanged if (stored := self._find(key)) is not None]
        changed = self._changed_until(keys[-1])
        return sorted(found + changed, key=itemgetter(0)) if changed else found

    def _changed_until(self, last: bytes | None) -> list[tuple[bytes, V]]:
        """Pop the old values of the changed or removed keys up to `last`. None pops all that remain."""
        found = []
        while self._changed and (last is None or self._changed[0] <= last):
            key = heapq.heappop(self._changed)
            stored = self._kept.pop(key)
            assert stored is not None, "only keys that were there are in the heap"
            found.append((key, stored))
        return found
