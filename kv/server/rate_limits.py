"""Rate limiters in the state machine: token buckets by name.

Never:  clocks: time is the stamp of the entry that is applied (raft_actors/core/log_time.py); waiting for a token.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from typing import Final

from raft_actors.kv.errors import RateExceeded, TooManyLimiters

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
