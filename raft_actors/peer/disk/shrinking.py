"""Says when the files of a key-value store are far larger than its state, so that a member gives the space back.

For example, a user deletes nearly all of 300 MiB. That adds little to the log, so log_size.py sees no reason for a
snapshot. The member takes two steps, each when its newest snapshot is `PAUSE_MS` old:

    the files                                        the step
    the newest snapshot is twice the state's size    take a snapshot
    the older snapshot is 3 times the state's size   remove it

The older snapshot counts together with the log between the two snapshots. They usually have one and a half times the
state's size. Both rules add a margin, so that a small store keeps them. They depend only on the measured files and the
reported state, and so hold after a restart too.

A member keeps a single snapshot after a fetch, after an idle log has shrunk to its target, and after a store was
emptied. If that file rots, the member must be replaced. An emptied store cannot keep a second, small snapshot: that
needs a newer entry, and an idle leader cannot tell when each follower has taken its first. A user's class is never
treated as emptied, because its older snapshot is the way back from a wrong `snapshot` method.

Shrinking only schedules an ordinary snapshot and compaction, so a wrong size costs no entry. It waits for the archive's
upload, and while the newest snapshot is known to be unreadable. It ends, because each further snapshot needs the size
to halve, or a restart or a fetch.
"""

from __future__ import annotations

from typing import Final

from raft_actors.config import RaftConfig
from raft_actors.peer.disk.log_size import SMALL_STATE_BYTES
from raft_actors.storage.interface import DiskUsage

PAUSE_MS: Final = 10_000
"""The least age of the newest snapshot, or of the process, before either step. Meanwhile a deletion can end, and the
followers can get the entries that the snapshot covers."""


class ShrinkPolicy:
    """`SnapshotManager` (snapshots/manager.py) reports each snapshot and measurement to this class, and asks what is
    due."""

    def __init__(self, config: RaftConfig, now_ms: int) -> None:
        self.usage: DiskUsage | None = None
        """The latest measurement of the disk, unless a snapshot is newer."""
        self._margin_bytes = max(config.snapshot_log_bytes, SMALL_STATE_BYTES)
        self._paused_until_ms = now_ms + PAUSE_MS
        self._has_removed_older = False

    def snapshot_stored(self, now_ms: int) -> None:
        self.usage = None
        self._paused_until_ms = now_ms + PAUSE_MS
        self._has_removed_older = False

    @property
    def has_large_files(self) -> bool:
        """Whether the state's size can call for a step at all."""
        usage = self.usage
        files_bytes = 0 if usage is None else usage.snapshot_bytes + usage.older_bytes + usage.log_bytes
        return files_bytes > self._margin_bytes // 8

    def needs_snapshot(self, size_bytes: int | None, size_at_snapshot_bytes: int | None, now_ms: int) -> bool:
        """`size_bytes`: what the state machine reports, which is more than its keys take in a snapshot.
        `size_at_snapshot_bytes`: what it reported at the newest snapshot, if this process has taken that."""
        if self.usage is None or size_bytes is None or now_ms < self._paused_until_ms:
            return False
        # A snapshot also holds the clients' sessions, which would make the next one just as large.
        has_shrunk = size_at_snapshot_bytes is None or 2 * size_bytes < size_at_snapshot_bytes
        return has_shrunk and self.usage.snapshot_bytes > 2 * size_bytes + self._margin_bytes // 8

    def take_need_to_remove_older(self, size_bytes: int | None, covered_log_bytes: int, now_ms: int) -> bool:
        """Whether the older snapshot is too large; true once for each snapshot. `covered_log_bytes`: the size of the
        log up to the newest snapshot."""
        if self.usage is None or size_bytes is None or now_ms < self._paused_until_ms or self._has_removed_older:
            return False
        older_bytes = self.usage.older_bytes + covered_log_bytes
        self._has_removed_older = older_bytes > 3 * max(size_bytes, self.usage.snapshot_bytes) + self._margin_bytes
        return self._has_removed_older
