"""The calls that the archive adds to a Raft peer. They act only if the peer runs and has an archive."""

from __future__ import annotations

from typing import Final

from raft_actors.archive.member.control import ArchiveRow
from raft_actors.archive.member.extension import ArchiveExtension
from raft_actors.peer.maintenance import MaintainablePeer
from raft_actors.peer.replays import ClosedLog
from raft_actors.peer.status import OwnRow

DRAIN_S: Final = 3.0
"""Seconds that a peer whose node leaves waits for its last upload."""


class OwnArchivingRow(OwnRow, ArchiveRow):
    """An `ArchivingPeer`'s answer to `status`."""


class ArchivingPeer(MaintainablePeer):
    """A peer whose extension is an `ArchiveExtension`."""

    _extension: ArchiveExtension

    def status(self) -> OwnArchivingRow:
        return {**super().status(), **self._extension.row()}

    # -- calls of other peers -----------------------------------------------------------------------------------------

    def supersede(self, *data: bytes) -> bytes | None:
        """Handle another peer's notice that the archive has another owner. Returns None until the notice is saved."""
        uploads = self._extension.uploads
        return None if uploads is None else uploads.receive_notice(b"".join(data))

    def is_restorable(self, *data: bytes) -> bytes | None:
        """Answer a peer that awaits the group's first snapshot, and sends its cluster id. Returns empty bytes if this
        peer knows that the archive has that snapshot, else None."""
        uploads = self._extension.uploads
        return None if uploads is None else uploads.confirm(b"".join(data))

    # -- a shutdown or a drain ----------------------------------------------------------------------------------------

    def close_log(self, closed_s: float, archive_index: int = 0) -> object:
        """Closes the log, and begins to upload it. Unless `archive_index` is 0, a snapshot that covers it follows."""
        closed = super().close_log(closed_s)
        uploads = self._extension.uploads
        if uploads is None or not isinstance(closed, ClosedLog):
            return closed
        return uploads.upload_closed_log(closed, int(archive_index))

    def end_archive(self, timeout_s: float, closed_s: float, verifies: bool = False) -> bool:
        """Before a shutdown: reject writes for `closed_s`. If a majority confirms that this peer leads, upload its
        whole log, check the archive, and mark the orderly end. Returns whether all that was done. Raises `FlushFailed`
        and `Superseded`.

        `verifies`: the check reads the archive's newest restore point back, instead of only listing its objects.
        """
        uploads = self._extension.uploads
        return uploads is not None and uploads.end(timeout_s, closed_s, verifies=verifies)

    def drain_archive(self, timeout_s: float) -> None:
        """Before the node leaves: if this peer leads or has just led, upload what it knows to be committed."""
        if (uploads := self._extension.uploads) is not None:
            uploads.drain(timeout_s)

    def __ray_shutdown__(self) -> None:
        self.drain_archive(DRAIN_S)
        super().__ray_shutdown__()
