"""Decides when the archive needs a new snapshot, and uploads that snapshot for the leader's upload loop.

A restore reads a snapshot and all log segments after it (the *tail*). So a new snapshot is due when those segments are
too many or too large, when the snapshot is too old, or when there is no intact tail. Each step of the loop uploads one
*part* of the snapshot, so that a flush never waits long. The *manifest* comes last, and completes the snapshot.

Suppose that the archived log ends at index 150 (`reached_index`), and the snapshot is at 200. The snapshot then follows
a *gap*, and its manifest's name records that the gap begins at 151. Another leader may have uploaded beyond 150, so the
manifest waits for a new *survey*: an analysed listing of the bucket.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf

from raft_actors.archive.formats import Manifest, encode_manifest, encode_part
from raft_actors.archive.layout import ManifestName, Name, PartName, RecordName, Upload, random_id
from raft_actors.archive.tail import Tail
from raft_actors.archive.uploading.inputs import Context, Demand
from raft_actors.archive.uploading.timestamps import Timestamps
from raft_actors.core.entries import Genesis
from raft_actors.core.types import LogIndex
from raft_actors.errors import BucketError, StorageError
from raft_actors.storage.interface import SnapshotSource


class _SnapshotUpload:
    """Encodes the objects of one snapshot, one at a time. A failed write is retried under the same name."""

    def __init__(self, snapshot: SnapshotSource, upload: Upload, genesis: Genesis, now_s: float) -> None:
        self.snapshot, self.upload = snapshot, upload
        self.progress_s = now_s  # when the upload began, or last wrote an object
        self._genesis, self._chunks = genesis, snapshot.chunks()
        self._count = 0  # the objects written so far
        self._next: tuple[Name, bytes] | None = None  # the object that is encoded but not yet written
        self.follows_a_gap = False
        self.written_bytes = 0

    def next_object(self, archived_index: int) -> tuple[Name, bytes]:
        """Returns the name and content of the next object to write.

        `archived_index` is the highest index that the archive is known to have reached.
        """
        if self._next is None:
            if (chunk := next(self._chunks, None)) is not None:
                part = PartName(self.upload, self._count + 1)
                self._next = part, encode_part(part, chunk)
            else:
                name = ManifestName(self.upload, self._count, archived_index + 1 if self.follows_a_gap else 0)
                self._next = name, encode_manifest(name, Manifest(genesis=self._genesis, meta=self.snapshot.meta))
        return self._next

    def note_gap(self) -> None:
        """Discards the encoded manifest, so that the next one names the first index that the archive lacks."""
        self._next, self.follows_a_gap = None, True

    def advance(self, now_s: float) -> None:
        self._next, self.progress_s = None, now_s
        self._count += 1


class SnapshotUploader:
    def __init__(
        self,
        context: Context,
        timestamps: Timestamps,
        write: Callable[[Name, bytes], Awaitable[None]],
        request_survey: Callable[[], None],
    ) -> None:
        self._context, self._timestamps, self._write, self._request_survey = context, timestamps, write, request_survey
        self._upload: _SnapshotUpload | None = None  # the upload in progress
        self.floor: LogIndex | None = None  # the index that a due snapshot must cover; None if none is awaited
        self.wanted_index = 0  # a snapshot is due while the tail's snapshot is before this index
        self._polled_s = -inf  # when the member was last asked for a snapshot that reaches `floor`

    @property
    def index(self) -> int:
        """The last index of the snapshot that is being uploaded, or 0."""
        return 0 if self._upload is None else self._upload.upload.index

    @property
    def written_bytes(self) -> int:
        """The bytes so far of the snapshot that is being uploaded, or 0."""
        return 0 if self._upload is None else self._upload.written_bytes

    def due_s(self, tail: Tail | None, demand: Demand) -> float:
        """`tail` is None if the archive has no intact restore point that the leader's log continues."""
        limits = self._context.limits
        if self._upload is not None:
            return -inf
        share = 1 if demand.ending is None else limits.ending_log_share
        is_due = (
            tail is None
            or tail.snapshot_index < self.wanted_index <= demand.committed.index
            or tail.segment_count >= limits.segments_after(tail.snapshot_bytes)
            or tail.log_bytes > max(tail.snapshot_bytes * share, limits.snapshot_log_bytes)
            or self._context.wall_clock_us() - tail.snapshot_us >= limits.snapshot_age_s_max * 1e6
        )
        return self._polled_s + limits.snapshot_poll_s if is_due else inf

    async def upload_next(self, record: RecordName, demand: Demand, reached_index: int) -> LogIndex | None:
        """Uploads at most one object. Returns the snapshot's last index if the snapshot is now complete."""
        upload = self._upload or self._open_snapshot(record, demand)
        if upload is None:
            return None
        try:
            name, data = upload.next_object(reached_index)
        except BaseException:
            self.close()
            # Require a newer snapshot: each retry with this file would leave unused parts.
            self.floor = LogIndex(upload.upload.index + 1)
            raise
        if isinstance(name, ManifestName) and not upload.follows_a_gap and 0 < reached_index < name.upload.index:
            # A gap has just been noticed (with `reached_index` 0 there is no log, and so no gap). A later call writes
            # the manifest, after the survey.
            upload.note_gap()
            self._request_survey()
            return None
        try:
            await self._write(name, data)
        except BucketError:
            if self._context.clock() - upload.progress_s > self._context.limits.snapshot_stall_s:
                self.close()
            raise
        upload.written_bytes += len(data)
        upload.advance(self._context.clock())
        if not isinstance(name, ManifestName):
            return None
        self.close()
        self._request_survey()  # a survey finds the new tail, and plans the clean-up
        return name.upload.index

    def _open_snapshot(self, record: RecordName, demand: Demand) -> _SnapshotUpload | None:
        """Opens a snapshot that covers everything committed when the snapshot became due, or returns None for now.

        An older snapshot is not enough: a generation's first snapshot must hold everything that earlier generations
        have flushed.
        """
        if self.floor is None:
            self.floor = demand.committed.index
        if self.floor > demand.committed.index:  # `upload_next` raised the floor past an unreadable snapshot
            raise StorageError(
                f"the leader cannot read its snapshot file to upload it to {self._context.bucket.uri}: "
                "check the leader's disk; a new snapshot is taken and uploaded after the next write"
            )
        self._polled_s = self._context.clock()
        if (snapshot := self._context.source.open_snapshot(self.floor)) is not None:
            last = snapshot.meta.last
            upload = Upload(
                record.generation,
                last.index,
                last.term,
                random_id(self._context.rng),
                time_us=self._timestamps.next_us(),
            )
            self._upload = _SnapshotUpload(snapshot, upload, self._context.genesis, self._context.clock())
            self.floor = None
        return self._upload

    def restart_unless_covering(self, index: int) -> None:
        """Starts over with a fresh snapshot, unless the upload in progress reaches `index`."""
        if self._upload is None or self._upload.upload.index < index:
            self.close()
            self.floor = None

    def close(self) -> None:
        """Abandons the snapshot upload in progress, if any. A later clean-up deletes its parts."""
        upload, self._upload = self._upload, None
        if upload is not None:
            upload.snapshot.close()
