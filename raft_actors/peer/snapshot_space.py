"""Decides how a member that is low on disk space uses snapshots to free some.

For example, a user deletes half of the keys. The space comes back only when a snapshot of the smaller state replaces
the old snapshot and its log. But writing that snapshot needs space too. capacity.py computes the `DiskBudget`.
"""

from __future__ import annotations

from typing import Final

from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.types import LogIndex
from raft_actors.peer.capacity import DiskBudget, Pressure

SHRUNK_PAUSE_MS: Final = 250
"""A snapshot for a smaller state waits this long after the last one, plus twice as long as that one took."""


class SpacePolicy:
    def __init__(self, *, has_snapshot: bool) -> None:
        self.disk: DiskBudget | None = None
        self.size_bytes: int | None = None
        """The size that the application reports for its state, if any. The engine keeps this and `disk` current."""
        self._stored_size_bytes: int | None = None if has_snapshot else 0
        """That size at the newest snapshot; None unless this process took it."""
        self._taking_size_bytes: int | None = None
        """That size at the snapshot that is being taken."""
        self._paused_until_ms = 0
        self._failed_with: tuple[int, int] | None = None
        """The free space for a snapshot and the state's size when the last job failed."""
        self._kept_alone = LogIndex(0)
        """The newest snapshot for which the older ones were dropped to free space."""

    def taking_snapshot(self) -> None:
        self._taking_size_bytes = self.size_bytes

    def snapshot_stored(self, began_ms: int, now_ms: int, *, was_fetched: bool) -> None:
        self._stored_size_bytes = None if was_fetched else self._taking_size_bytes
        self._failed_with = None
        self._paused_until_ms = now_ms + SHRUNK_PAUSE_MS + 2 * (now_ms - began_ms)

    def snapshot_failed(self) -> None:
        self._failed_with = None if self.disk is None else (self.disk.for_snapshot, self.size_bytes or 0)

    def grown(self, new_log_bytes: int) -> int:
        """Estimates by how many bytes the next snapshot exceeds the newest."""
        return max(new_log_bytes, -(self._shrunk() or 0))

    def _shrunk(self) -> int | None:
        """Returns by how many bytes the state's reported size fell since the newest snapshot; None if unknown."""
        if self.size_bytes is None or self._stored_size_bytes is None:
            return None
        return self._stored_size_bytes - self.size_bytes

    def needs_snapshot(self, new_log_bytes: int, now_ms: int) -> bool:
        """Whether the disk needs a snapshot now. A state of unknown size may have shrunk with any entry."""
        disk, shrunk = self.disk, self._shrunk()
        if disk is None:
            return False
        if self.grown(new_log_bytes) >= disk.growth_between_snapshots:
            return True
        if disk.pressure is Pressure.OK or now_ms < self._paused_until_ms:
            return False
        if disk.pressure is Pressure.LOW:
            return self.size_bytes is not None and (shrunk is None or shrunk >= disk.step)
        return shrunk is None or shrunk > 0

    def would_waste_reserve(self) -> bool:
        """Whether the next snapshot would come out of the reserve, and probably not fit. The program that has filled
        the disk could take the space of the abandoned file. A snapshot is no larger than the memory of its state."""
        disk = self.disk
        if disk is None or self.size_bytes is None or disk.free > disk.reserve + disk.step:
            return False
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
        is_new, self._kept_alone = snapshot.last.index > self._kept_alone, snapshot.last.index
        return is_new
