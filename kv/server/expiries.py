"""The index of the keys that have a time to live, in the order in which they expire.

A key's record holds its expiry as a time on the key's own clock (key_clock.py). There are two such clocks, so there are
two sorted lists. This file merges them by log time.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from raft_actors.kv.server.key_clock import KeyClock, counts_stops
from raft_actors.server.frozen import SortedKeys

_TIME_BYTES: Final = 8


class Expiries:
    """One entry for each key that expires. Used by one thread at a time."""

    def __init__(self, clock: KeyClock, rows: Iterable[tuple[bytes, int]]) -> None:
        """`rows` are keys with their stored expiries."""
        self.clock = clock
        by_log_time, by_key_clock = list[bytes](), list[bytes]()
        for key, expires_ms in rows:
            (by_key_clock if counts_stops(key) else by_log_time).append(_entry(key, expires_ms))
        self._by_log_time: Final = SortedKeys(sorted(by_log_time))
        self._by_key_clock: Final = SortedKeys(sorted(by_key_clock))

    def add(self, key: bytes, expires_ms: int) -> None:
        self._list_of(key).add(_entry(key, expires_ms))

    def remove(self, key: bytes, expires_ms: int) -> None:
        self._list_of(key).remove(_entry(key, expires_ms))

    def first(self) -> tuple[int, bytes] | None:
        """Returns the log time of the next expiry, which a stop may have put before 0, and its key."""
        first = None
        if (entry := self._by_log_time.first()) is not None:
            first = int.from_bytes(entry[:_TIME_BYTES]), entry[_TIME_BYTES:]
        if (entry := self._by_key_clock.first()) is not None:
            other = int.from_bytes(entry[:_TIME_BYTES]) - self.clock.stopped_ms, entry[_TIME_BYTES:]
            first = other if first is None else min(first, other)
        return first

    def overdue_count(self, now_ms: int) -> int:
        """Returns how many of the users' keys are due by this log time."""
        return self._by_key_clock.count_below(_entry(b"", now_ms + self.clock.stopped_ms + 1))

    def _list_of(self, key: bytes) -> SortedKeys:
        return self._by_key_clock if counts_stops(key) else self._by_log_time


def _entry(key: bytes, expires_ms: int) -> bytes:
    """Entries sort by time, then by key."""
    return expires_ms.to_bytes(_TIME_BYTES) + key
