"""A priority queue of deadlines that can be changed or removed by key, for the store's state machine.

Deadlines are in *log time*: the timestamps of log entries, in milliseconds, which are equal on all members.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable


class Deadlines[K: (int, bytes)]:
    """One deadline for each key. Keys leave in the order of (deadline, key), however the index was built, so a restored
    replica behaves like the others."""

    def __init__(self, rows: Iterable[tuple[K, int]] = ()) -> None:
        self._due_ms: dict[K, int] = dict(rows)
        self._heap: list[tuple[int, K]] = []
        """(deadline, key) pairs. A changed or discarded deadline leaves a stale pair here, but never at the top."""
        self._rebuild()

    @property
    def next_due_ms(self) -> int | None:
        return self._heap[0][0] if self._heap else None

    def first_due(self, now_ms: int) -> K | None:
        """Returns the key that is longest overdue, if any."""
        return self._heap[0][1] if self._heap and self._heap[0][0] <= now_ms else None

    def set(self, key: K, due_ms: int) -> None:
        self._due_ms[key] = due_ms
        heapq.heappush(self._heap, (due_ms, key))
        self._drop_stale()

    def discard(self, key: K) -> None:
        if self._due_ms.pop(key, None) is not None:
            self._drop_stale()

    def pop_due(self, now_ms: int, count_max: int) -> list[K]:
        """Removes and returns up to `count_max` keys that are due, the longest overdue first."""
        due: list[K] = []
        while len(due) < count_max and (key := self.first_due(now_ms)) is not None:
            due.append(key)
            self.discard(key)
        return due

    def _drop_stale(self) -> None:
        """Pops stale pairs off the top, and rebuilds the heap once more than about half of it is stale."""
        while self._heap and self._due_ms.get(self._heap[0][1]) != self._heap[0][0]:
            heapq.heappop(self._heap)
        if len(self._heap) > 2 * len(self._due_ms) + 100:
            self._rebuild()

    def _rebuild(self) -> None:
        self._heap = [(due_ms, key) for key, due_ms in self._due_ms.items()]
        heapq.heapify(self._heap)
