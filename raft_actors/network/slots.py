"""Limits the number of unanswered Ray calls to one actor. Each call holds a slot until it ends.

Raft peers (peer/replication/window.py) and clients (client/pending_operations.py) ask `is_free` before they send.

Ray keeps a call to a stopped or unreachable process and runs it later; `ray.get(timeout=)` does not take it back. So
the end of a call frees its slot, and its deadline does not: otherwise a process that is stopped for a minute collects a
minute of messages, and runs them all when it wakes. But a lost call never ends. So when all calls are overdue, one more
goes out now and then to probe the actor.

An actor that has answered a later call is not stopped. So if the overtaken call is unusually slow as well, it is
probably lost: it frees its slot, and the caller repeats it. The call may still run and be answered, so it counts as
open until it ends.
"""

from __future__ import annotations

from collections import deque
from typing import Final, Protocol

MEAN_SHARE: Final = 8
DEVIATION_SHARE: Final = 4
"""A new response time has the weight 1/8 in the moving average, and 1/4 in the deviation (RFC 6298, section 2)."""
BYTES_PER_MS: Final = 10_000
"""A call gets a millisecond more for each this many bytes before it is presumed lost. Otherwise a large call among
small ones would be repeated again and again."""
RECENT_MS: Final = 1_000
RECENT_COUNT_MIN: Final = 8
RECENT_COUNT_MAX: Final = 64


class ResponseTimes:
    """A moving average of response times and of their deviation, as in TCP (RFC 6298)."""

    def __init__(self) -> None:
        self.mean_ms: float | None = None
        """None before the first answer."""
        self._deviation_ms = 0.0

    @property
    def expected_ms(self) -> int:
        """The time within which nearly every answer arrives; 0 before the first answer."""
        usual_ms = self.mean_ms or 0
        return round(usual_ms + max(usual_ms, 4 * self._deviation_ms))

    def add(self, took_ms: int) -> None:
        if self.mean_ms is None:
            self.mean_ms, self._deviation_ms = took_ms, took_ms / 2
        else:
            self._deviation_ms += (abs(took_ms - self.mean_ms) - self._deviation_ms) / DEVIATION_SHARE
            self.mean_ms += (took_ms - self.mean_ms) / MEAN_SHARE


class RecentTimes:
    """The durations that ended in the last second: at least the latest 8, and at most the latest 64.

    Distance or a slow disk delays every call alike, while a busy CPU delays some calls much more than others. So the
    fastest duration estimates the wait for I/O, and the median minus the fastest estimates the work of the CPU.
    """

    def __init__(self) -> None:
        self._ended_ms: deque[int] = deque(maxlen=RECENT_COUNT_MAX)
        self._took_ms: deque[int] = deque(maxlen=RECENT_COUNT_MAX)

    def __len__(self) -> int:
        return len(self._took_ms)

    def add(self, took_ms: int, now_ms: int) -> None:
        self._ended_ms.append(now_ms)
        self._took_ms.append(took_ms)
        while self._ended_ms[0] < now_ms - RECENT_MS and len(self._took_ms) > RECENT_COUNT_MIN:
            self._ended_ms.popleft()
            self._took_ms.popleft()

    @property
    def fastest_ms(self) -> int:
        return min(self._took_ms)

    @property
    def median_ms(self) -> int:
        return sorted(self._took_ms)[len(self._took_ms) // 2]

    def depth(self, work_ms_min: int) -> int:
        """Returns how many calls can usefully overlap: the wait divided by the work.

        For example, a fastest duration of 40 ms and a median of 50 ms give 40 / 10 = 4. With 3 ms and 20 ms, it is 0.
        """
        wait_ms = self.fastest_ms
        return wait_ms // max(work_ms_min, self.median_ms - wait_ms)


class _Timed(Protocol):
    began_ms: int
    overdue_at_ms: int


class Slots[C: _Timed]:
    """The open calls of one kind to one actor. Used by one thread at a time."""

    def __init__(self, *, open_max: int, pending_max: int, probe_ms: int) -> None:
        """Up to `open_max` calls may hold a slot. Beyond that only probes begin, `probe_ms` apart. No call begins while
        `pending_max` calls are open."""
        self.open_max = open_max
        self._pending_max = pending_max
        self._probe_ms = probe_ms
        self._probe_at_ms = 0
        """The earliest time for the next probe; 0: as soon as all calls are overdue."""
        self.calls: dict[int, C] = {}
        """The calls that hold a slot, by number, oldest first. Read-only outside this class."""
        self._open: set[int] = set()
        """The numbers of `calls`, and of the open calls that are presumed lost."""
        self._times = ResponseTimes()

    @property
    def is_exhausted(self) -> bool:
        """Whether so many calls are open that not even a probe may begin."""
        return len(self._open) >= self._pending_max

    @property
    def is_full(self) -> bool:
        """Whether a further call would be a probe, or one open call too many."""
        return len(self.calls) >= self.open_max or self.is_exhausted

    @property
    def next_probe_ms(self) -> int | None:
        """When the next probe may be sent while the slots are full; None: not until a call ends."""
        if self.is_exhausted:
            return None
        return max(self._probe_at_ms, *(call.overdue_at_ms for call in self.calls.values()))

    def is_free(self, now_ms: int) -> bool:
        """Whether another call may begin."""
        return not self.is_full or ((probe_ms := self.next_probe_ms) is not None and now_ms >= probe_ms)

    def take(self, number: int, call: C, now_ms: int) -> None:
        """Take a slot for a call that begins now."""
        if self.is_full:
            self._probe_at_ms = now_ms + self._probe_ms
        self.calls[number] = call
        self._open.add(number)

    def succeeded(self, call: C, now_ms: int) -> None:
        """Record a call's response time. The cap lets the mean recover from an outage."""
        self._times.add(min(now_ms, call.overdue_at_ms) - call.began_ms)

    def lost_from_ms(self, call: C, size_bytes: int) -> int:
        """Returns when an overtaken call is presumed lost: once it is slower than nearly all others, or overdue."""
        return min(call.began_ms + self._times.expected_ms + 1 + size_bytes // BYTES_PER_MS, call.overdue_at_ms)

    def presume_lost(self, number: int) -> None:
        """Free the slot of a call that stays open."""
        self.calls.pop(number, None)

    def free(self, number: int) -> None:
        """Free an ended call's slot. The next probe need not wait, since it does not grow the actor's backlog."""
        self._open.remove(number)
        self.calls.pop(number, None)
        self._probe_at_ms = 0
