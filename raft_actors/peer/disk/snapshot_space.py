"""Decides how a member that is low on disk space uses snapshots to free some.

For example, a user deletes half of the keys. The space comes back only when a snapshot of the smaller state replaces
the old snapshot and its log. But writing that snapshot needs space too. capacity.py computes the `DiskBudget`.

The methods named `take_...` return True only once for each occasion, so the caller must act on the answer.
"""

from __future__ import annotations

from typing import Final

from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.types import LogIndex
from raft_actors.peer.disk.capacity import DiskBudget, Pressure

SHRUNK_PAUSE_MS: Final = 250
"""A snapshot for a smaller state waits this long after the last one, plus twice as long as that one took."""


class SpacePolicy:
    """Compares the state's size with its size at the newest snapshot, and both with the disk's free space."""

    def __init__(self, *, has_snapshot: bool) -> None:
        self.disk: DiskBudget | None = None
        self.size_bytes: int | None = None
        """The size that the server reports for its state, if any. The engine keeps this and `disk` current."""
        self.stored_size_bytes: int | None = None if has_snapshot else 0
        """`size_bytes` at the newest snapshot. 0 without a snapshot; None if this process did not take it."""
        self._taking_size_bytes: int | None = None
        """`size_bytes` when the snapshot that is being taken began."""
        self._paused_until_ms = 0
        """Until this time, a smaller state is no reason for a snapshot."""
        self._failed_with: tuple[int, int] | None = None
        """The free space for a snapshot and the state's size when the last job failed."""
        self._dropped_older_at = LogIndex(0)
        """The index of the newest snapshot for which the older ones were dropped to free space."""

    def taking_snapshot(self) -> None:
        self._taking_size_bytes = self.size_bytes

    def snapshot_stored(self, began_ms: int, now_ms: int, *, was_fetched: bool) -> None:
        self.stored_size_bytes = None if was_fetched else self._taking_size_bytes
        self._failed_with = None
        self._paused_until_ms = now_ms + SHRUNK_PAUSE_MS + 2 * (now_ms - began_ms)

    def snapshot_failed(self) -> None:
        self._failed_with = None if self.disk is None else (self.disk.for_snapshot, self.size_bytes or 0)

    def grown(self, new_log_bytes: int) -> int:
        """Estimates by how many bytes the next snapshot exceeds the newest: the log since that snapshot
        (`new_log_bytes`), or the reported growth of the state if that is more."""
        return max(new_log_bytes, -(self._shrunk_bytes() or 0))

    def _shrunk_bytes(self) -> int | None:
        """Returns by how many bytes the state's reported size fell since the newest snapshot; None if unknown."""
        if self.size_bytes is None or self.stored_size_bytes is None:
            return None
        return self.stored_size_bytes - self.size_bytes

    def needs_snapshot(self, new_log_bytes: int, now_ms: int) -> bool:
        """Whether the disk needs a snapshot now. A state of unknown size may have shrunk with any entry."""
        disk, shrunk = self.disk, self._shrunk_bytes()
        if disk is None:
            return False
        if self.grown(new_log_bytes) >= disk.growth_between_snapshots:
            return True
        if disk.pressure is Pressure.OK or now_ms < self._paused_until_ms:
            return False
        # At LOW, only a state that may be much smaller is worth a snapshot. At SHORT or FULL, any shrinking is.
        if disk.pressure is Pressure.LOW:
            return self.size_bytes is not None and (shrunk is None or shrunk >= disk.step)
        return shrunk is None or shrunk > 0

    def would_waste_reserve(self) -> bool:
        """Whether the next snapshot would come out of the reserve, and probably not fit.

        Such an attempt could lose the reserve: the program that has filled the disk could take the space of the
        abandoned file.
        """
        disk = self.disk
        if disk is None or self.size_bytes is None or disk.free > disk.reserve + disk.step:
            return False
        # A snapshot is no larger than the size that its state has in memory.
        return min(self.size_bytes, disk.next_snapshot) > disk.for_snapshot

    def take_reason_to_retry(self) -> bool:
        """Whether the disk has more free space, or the state is much smaller, than at the last failure; true once."""
        if self._failed_with is not None and self.disk is not None:
            free_bytes, size_bytes = self._failed_with
            is_smaller = self.size_bytes is not None and self.size_bytes < size_bytes * 7 // 8
            if is_smaller or self.disk.for_snapshot >= free_bytes + self.disk.step:
                self._failed_with = None
                return True
        return False

    def take_need_to_drop_older(self, snapshot: SnapshotMeta | None) -> bool:
        """Whether the disk needs the space of the older snapshot and its log; true once for each snapshot."""
        if self.disk is None or not self.disk.should_drop_older or snapshot is None:
            return False
        is_new, self._dropped_older_at = snapshot.last.index > self._dropped_older_at, snapshot.last.index
        return is_new
