"""Tuning constants for uploading a group's log and snapshots to its archive, the bucket at `storage_path`.

Tests and simulations reduce them; safety depends on none. The *owner* is the running group that writes the archive, a
*segment* is an uploaded range of log entries, and a *restore point* is a snapshot plus the segments after it.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

_MIB: Final = 1024 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveLimits:
    """The defaults are the values used in production."""

    segment_bytes_max: int = 4 * _MIB
    """The maximum size of the entries in one segment. A single larger entry gets a segment of its own."""
    snapshot_log_bytes: int = 1 * _MIB
    """A snapshot is due when the log after the newest snapshot is larger than both that snapshot and this size."""
    snapshot_segments: int = 1000
    """A snapshot is also due when the log after the newest snapshot has this many segments, if the state is small."""
    snapshot_bytes_per_segment: int = 25_000
    """A larger state waits for one segment for each this many bytes of its snapshot: 4,000 segments for 100 MB. So a
    few small writes do not upload a large state, and a restore's time for the segments grows only with the state."""
    snapshot_segments_max: int = 10_000
    """No state waits for more segments, because each inspection lists them all, and a start's record names them."""
    ending_log_share: float = 1 / 16
    """At a clean shutdown a snapshot is due sooner: when the log exceeds this fraction of the last snapshot's size, and
    `snapshot_log_bytes`. The reason is that the next start replays a log much more slowly than it loads a snapshot."""
    snapshot_age_s_max: float = 24 * 3600.0
    """A snapshot is also due when the newest one is this old, so that a bucket's expiry rule never deletes it."""
    snapshot_poll_s: float = 0.05
    """How often the uploader asks whether the snapshot that it needs has been taken."""
    snapshot_stall_s: float = 300.0
    """A snapshot upload that stalls this long is abandoned, because its open file occupies the member's disk."""

    snapshots_kept: int = 3
    """This many of the newest snapshots are kept, whatever their age and size."""
    hour_s: float = 3600.0
    """Beyond the size limits (retention.py), one snapshot is kept for each period of this length."""
    retained_segments_max: int = 22_000
    """The states of this many of the newest segments are kept, each with the log back to its snapshot. Older states are
    removed, as they are beyond `retain_bytes_max`, because every start and every new leader lists all segments. One day
    of uploads every 5 s produces 17,280 segments."""
    inspect_every_s: float = 50.0
    """How often the uploader lists the newest restore point's objects, so that it reports a loss within a minute."""
    survey_every_s: float = 300.0
    """How often the uploader plans a clean-up. For this it lists only the newest restore point's objects."""
    full_survey_every_s: float = 3600.0
    """How often the uploader lists all objects, to find late uploads of earlier owners. Flushes wait meanwhile."""
    deletes_max: int = 200
    """The maximum number of objects in one call of `delete`. A clean-up takes only as many as fit in one round trip."""

    heartbeat_every_s: float = 8.0
    """How often the owner writes a heartbeat and checks for a successor. With the calls' latency, about every 10 s."""
    heartbeat_pause_s: float = 1.0
    """The minimum time between two heartbeats. A heartbeat follows each upload and records its index, so that a restore
    notices if the last segment is missing."""
    dead_after_s: float = 30.0
    """An owner without a heartbeat for this long is considered dead. A start waits at least this long before it raises
    `ArchiveInUse`."""

    retry_s_min: float = 0.25
    retry_s_max: float = 8.0
    flush_retry_s_max: float = 1.0
    """The longest pause after a failure while a flush waits."""

    reads_max: int = 256
    """The maximum number of objects that a restore reads in one batch."""
    read_bytes_max: int = 32 * _MIB

    def segments_after(self, snapshot_bytes: int) -> int:
        """Returns how many segments after a snapshot of this size make the next snapshot due."""
        scaled = min(snapshot_bytes // self.snapshot_bytes_per_segment, self.snapshot_segments_max)
        return max(self.snapshot_segments, scaled)


LIMITS: Final = ArchiveLimits()
