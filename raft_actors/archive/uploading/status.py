"""What the upload loop reports to its peer: how far the log is flushed, and what has gone wrong."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raft_actors.config import ArchiveSettings

if TYPE_CHECKING:  # a peer without an archive loads this file, and should not load the archive's formats
    from raft_actors.archive.formats import Owner


@dataclass(frozen=True, slots=True, kw_only=True)
class UploadStatus:
    """The uploader's state after a step. Any thread may read it."""

    owner: int | None = None
    """The generation's number, once it is known."""
    flushed_index: int = 0
    """Every later restore contains the log up to this index. A flush may return once this reaches its read index."""
    current_at_s: float = 0.0
    """Everything that was committed at this time (by `clock`) is flushed. The archive's lag is measured from here."""
    error: Exception | None = None
    """The error of a task that is still due. Otherwise the loss of an object, until a new snapshot repairs it."""
    last_loss: str | None = None
    """The last object that this leader found missing or damaged. It stays set after the archive is repaired."""
    retention_warning: str | None = None
    """A warning, from the first clean-up of this leader that removes states younger than `retain_s`."""
    settings: ArchiveSettings | None = None
    """The settings in force, once they are known. Every later owner inherits them."""
    successor: Owner | None = None
    """The owner with a higher number, once one is found. The group is then superseded, and the uploader stops."""
    ended: bool = False
    """Whether the heartbeat in the bucket records a clean shutdown."""
    snapshot_pending: bool = False
    """Whether a snapshot is due, or is being uploaded."""
    snapshot_floor: int = 0
    """The index that the next snapshot must cover. It is beyond the log's end if the last snapshot was unreadable."""
    snapshot_index: int = 0
    """The index of the snapshot with which a restore would begin; 0 if it is unknown."""
    uploading_bytes: int = 0
    """The bytes so far of the snapshot that is being uploaded."""
    verified_bytes: int = 0
    """The bytes that a shutdown's verification has found intact so far."""
