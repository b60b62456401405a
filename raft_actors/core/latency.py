"""Estimates how long a member takes to make a new log entry durable.

The leader keeps one moving average per member, and standby.py uses them to send new entries to fast members first.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raft_actors.core.types import LogIndex

SMOOTHING: Final = 8
"""A sample moves the mean by this fraction of their difference, as in TCP's round-trip time (RFC 6298)."""


@dataclass(slots=True)
class Latency:
    """A moving average of the time from sending an entry until it is stored. Samples one entry at a time."""

    mean_ms: float = 0.0
    timed_index: LogIndex | None = None
    """The entry that is being timed; None while no sample is running."""
    since_ms: int = 0
    """When that entry was sent."""

    def observe(self, sent: int, stored: int, now_ms: int, sample_ms_max: int) -> None:
        """Record up to which index entries are handed over and stored. The cap lets the mean recover from an outage."""
        if self.timed_index is not None and stored >= self.timed_index:
            self.mean_ms += (min(now_ms - self.since_ms, sample_ms_max) - self.mean_ms) / SMOOTHING
            self.timed_index = None
        if self.timed_index is None and sent > stored:
            self.timed_index, self.since_ms = LogIndex(sent), now_ms

    def expected_ms(self, now_ms: int) -> float:
        """Returns the mean, or the age of the timed entry if that is more: a stall shows before it ends."""
        return self.mean_ms if self.timed_index is None else max(self.mean_ms, now_ms - self.since_ms)
