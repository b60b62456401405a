"""Adaptive batching: decides how many proposed log entries a server keeps in flight.

proposals.py asks `has_space` before it proposes an entry. Each round, from proposing an entry to applying it, costs the
members milliseconds of CPU time, whatever its size. So if the CPU is the bottleneck, small batches should wait and
share the next entry. If a slow network or disk is the bottleneck, rounds should overlap.

The recent rounds show which of the two it is (`RecentTimes`), and so decide how many entries may be in flight.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raft_actors.core.types import WriteClass
from raft_actors.network.slots import RecentTimes

WORK_MS_MIN: Final = 5
"""The CPU work of one round on idle members, in milliseconds."""
LATE_MS: Final = 200
"""A round that is older than this no longer holds small proposals back. The round may be stuck, as when no majority has
free space for its entry, and only the peer can reject the later batches with that reason."""
LARGE_COMMANDS: Final = 128
LARGE_BYTES: Final = 128 * 1024
"""A proposal of this size costs more than the round's overhead, so waiting for more commands gains little."""


class _Round(NamedTuple):
    write_class: WriteClass
    began_ms: int


class Pipeline:
    """The proposals in flight. Each write class has its own slots, so a renewal never waits for the round of a put."""

    def __init__(self, depth_max: int) -> None:
        self._depth_max = depth_max
        self._depth = depth_max
        """How many proposals of one write class may be in flight, if the next one is small. A large one may exceed
        this, up to `_depth_max`."""
        self._rounds: dict[int, _Round] = {}
        """The proposals in flight, by number."""
        self._applied: list[_Round] = []
        """Rounds that have ended since the last `measure`."""
        self._times = RecentTimes()

    def has_space(self, write_class: WriteClass, command_count: int, size_bytes: int, now_ms: int) -> bool:
        """Whether another proposal of this write class may be sent now, given the amount of queued work."""
        ages_ms = [now_ms - each.began_ms for each in self._rounds.values() if each.write_class is write_class]
        if len(ages_ms) >= self._depth_max:
            return False
        is_large = command_count >= LARGE_COMMANDS or size_bytes >= LARGE_BYTES
        # Late rounds do not count against the depth.
        return is_large or sum(age_ms < LATE_MS for age_ms in ages_ms) < self._depth

    def begin(self, number: int, write_class: WriteClass, now_ms: int) -> None:
        self._rounds[number] = _Round(write_class, now_ms)

    def end(self, number: int, *, is_applied: bool) -> None:
        """Free a slot. Only an applied proposal has made a whole round: a rejection comes at once, on any link."""
        ended = self._rounds.pop(number)
        if is_applied:
            self._applied.append(ended)

    def measure(self, now_ms: int) -> None:
        """Take `now_ms` as the end of the rounds that have just ended, and adapt the depth."""
        if self._applied:
            for each in self._applied:
                self._times.add(now_ms - each.began_ms, now_ms)
            self._applied.clear()
            self._depth = max(1, min(self._depth_max, self._times.depth(WORK_MS_MIN)))
