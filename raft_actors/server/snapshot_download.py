"""Reads a snapshot from a Raft peer, slice by slice: what to ask for next, and when to give up.

A *slice* is a byte range with checksums. The caller carries the requests and the slices: through Ray
(snapshot_transfer.py), or in a simulation.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from raft_actors.core.types import DirectoryId
from raft_actors.errors import SnapshotFailed, SnapshotGone
from raft_actors.protocol.application_messages import Restore
from raft_actors.protocol.slices import Slice, SliceRequest, SliceTransferMode, checked

STALL_TIMEOUT_S: Final = 20.0
"""A restore fails after this long without progress."""
SLICE_TIMEOUT_S: Final = 5.0
"""The peer's time to answer a request, after which the slice counts as lost."""
RETRY_S: Final = 0.2
"""The pause after a lost slice."""
RESTORE_SLICE_BYTES: Final = 8 * 1024 * 1024


class SnapshotDownload:
    """One reading of the snapshot that the peer has named."""

    def __init__(self, restore: Restore, asker: DirectoryId, now_s: float) -> None:
        """`asker` is a random id, under which the peer keeps the file open."""
        self._restore = restore
        self._asker = asker
        self._offset = 0
        self._mode = SliceTransferMode()
        self._progress_s = now_s
        self.is_complete = False

    def request(self) -> SliceRequest:
        """Returns the request for the next slice."""
        return SliceRequest(
            cluster_id=self._restore.cluster_id,
            asker=self._asker,
            term=self._restore.term,
            index=self._restore.index,
            offset=self._offset,
            bytes_max=self._mode.bytes_max(RESTORE_SLICE_BYTES),
            by_reference=self._mode.by_reference,
        )

    def lost(self, now_s: float) -> float:
        """Returns the seconds to pause after a lost slice. Raises `SnapshotFailed` after `STALL_TIMEOUT_S`."""
        if now_s - self._progress_s > STALL_TIMEOUT_S:
            raise SnapshotFailed(
                f"this member's server received no byte of its snapshot for {STALL_TIMEOUT_S:.0f} s: it retries "
                "automatically; if the error repeats, check the disk of this member's node"
            )
        self._mode.lost()
        return RETRY_S

    def arrived(self, slice_: Slice, data: memoryview) -> Iterator[memoryview]:
        """Returns the slice's chunks, each checked as it is taken. Call `advance` after the last one."""
        self._mode.arrived(is_full_size=slice_.size == RESTORE_SLICE_BYTES)
        if slice_.offset != self._offset:
            raise SnapshotFailed(
                f"this member's server asked for its snapshot at offset {self._offset}, but received offset "
                f"{slice_.offset}: it retries automatically; if the error repeats, report it as a bug"
            )
        return checked(slice_, data)

    def advance(self, slice_: Slice, now_s: float) -> None:
        """Move past this slice. The time that the state machine took for it is not the peer's silence."""
        self._offset, self.is_complete, self._progress_s = slice_.end_offset, slice_.ends, now_s


def snapshot_gone(request: SliceRequest) -> SnapshotGone:
    """Returns the error for a peer that answers that it lacks the snapshot."""
    return SnapshotGone(
        f"the peer's snapshot of index {request.index} is gone because a newer snapshot replaced it: "
        "retry with the newer snapshot"
    )
