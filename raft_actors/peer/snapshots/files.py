"""Writes and reads a Raft peer's snapshot files one *slice* (a byte range with checksums) at a time.

Each snapshot that is being written has a job number. The peer's engine tells the snapshot daemon to store a slice, or
to finish or abandon the file, and the daemon does so with `SnapshotFileWriter`. `SnapshotSliceReader` serves slices to
lagging peers, and to the member's own state machine process when that restores.

The file is authoritative. The object store holds only a copy of one slice, which may be lost at any time. The reader
then requests that slice again, so its latest slice is kept here. A process thus holds one slice per reader, never the
whole state.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum
from typing import Final, TypeAlias

from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.types import DirectoryId, EntryId, LogIndex
from raft_actors.errors import SnapshotFailed, SnapshotGone
from raft_actors.peer.disk_faults import FAILING, error_number
from raft_actors.protocol.codec import Malformed
from raft_actors.protocol.entries import CHUNK_BYTES_MAX
from raft_actors.protocol.slices import Slice, SliceRequest, StateSlicer, checked
from raft_actors.storage.custom import PersisterSink
from raft_actors.storage.interface import SnapshotSink, SnapshotSource, Storage
from raft_actors.storage.snapshots import SnapshotWriter


@dataclass(frozen=True, slots=True, kw_only=True)
class StoreSlice:
    """Append a slice to the job's file; the first slice creates the file. Ends as WRITTEN or ENDED."""

    job: int
    meta: SnapshotMeta
    slice_: Slice
    data: memoryview


@dataclass(frozen=True, slots=True, kw_only=True)
class NameSnapshot:
    """Give the complete file its final name; the log write that it waits for is durable. Ends as NAMED or ENDED."""

    job: int
    read_back: bool = False
    """Whether the file must first be read, and its checksums verified."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AbandonSnapshot:
    """Delete the job's unfinished file. Ends as ENDED."""

    job: int


class FileStep(Enum):
    """The progress of a job's file."""

    WRITTEN = "written"
    """One more slice is in the file."""
    NAMED = "named"
    """The file is durable, and is the newest snapshot."""
    ENDED = "ended"
    """The job has no file; its further orders have no effect."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FileOrderResult:
    """The result of a `FileOrder`."""

    job: int
    step: FileStep
    why: str = ""
    """Reason for ENDED, where the file could not be written."""
    is_disk_failing: bool = False
    """Whether that reason is a bad device, and not a lack of space, for example."""


FileOrder: TypeAlias = StoreSlice | NameSnapshot | AbandonSnapshot


class SnapshotFileWriter:
    """Writes one snapshot file at a time, for the snapshot daemon only. Job numbers increase."""

    def __init__(self, storage: Storage) -> None:
        self._storage = storage
        self._job = 0
        """The newest job that was begun or abandoned. Orders of earlier jobs write nothing."""
        self._sink: SnapshotSink | None = None
        """The file of `_job`; None before it is created and after the job ends."""

    def do(self, order: FileOrder) -> FileOrderResult:
        """Execute an order. Every order of a finished job ends as ENDED."""
        try:
            match order:
                case StoreSlice():
                    return self._store(order)
                case NameSnapshot(job=job, read_back=read_back):
                    if self._sink is None or job != self._job:
                        return FileOrderResult(job=job, step=FileStep.ENDED)
                    if read_back and isinstance(self._sink, SnapshotWriter | PersisterSink):
                        self._sink.commit(read_back=True)
                    else:
                        self._sink.commit()
                    self._sink = None
                    return FileOrderResult(job=job, step=FileStep.NAMED)
                case AbandonSnapshot(job=job):
                    self._job = max(self._job, job)
                    self.abandon()
                    return FileOrderResult(job=job, step=FileStep.ENDED)
        except (SnapshotFailed, Malformed) as failure:
            self.abandon()
            is_failing = error_number(failure) in FAILING
            return FileOrderResult(job=order.job, step=FileStep.ENDED, why=str(failure), is_disk_failing=is_failing)

    def abandon(self) -> None:
        """Discard the unfinished file, if any. Call this before the storage is closed."""
        sink, self._sink = self._sink, None
        if sink is not None:
            sink.abandon()

    def _store(self, order: StoreSlice) -> FileOrderResult:
        if order.job > self._job:
            self.abandon()
            self._job = order.job
            self._sink = self._storage.begin_snapshot(order.meta)
        if self._sink is None or order.job != self._job:
            return FileOrderResult(job=order.job, step=FileStep.ENDED)
        for fragment in checked(order.slice_, order.data):
            self._sink.write(fragment)
        return FileOrderResult(job=order.job, step=FileStep.WRITTEN)


READERS_MAX: Final = 8
"""Most files open at a time. The least recently active reader is evicted, and its next read reopens the file."""
IDLE_MS_MAX: Final = 30_000
"""Idle time after which a reader's file is closed."""


@dataclass(slots=True)
class _OpenSnapshot:
    """One reader's open snapshot, read slice by slice."""

    source: SnapshotSource
    slicer: StateSlicer
    read_ms: int
    """When the reader last asked for a slice."""
    is_open: bool = True

    def at(self, offset: int, bytes_max: int, now_ms: int) -> tuple[Slice, bytes] | None:
        """Returns the slice at `offset`: the latest slice again, or the next one. None for any other offset."""
        self.read_ms = now_ms
        found = self.slicer.again(offset, bytes_max)
        if found is None and offset == self.slicer.offset:
            found = self.slicer.read(bytes_max)
            if found[0].ends:
                self.close()  # a removed file frees its space only once closed; a retry gets the kept slice
        return found

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self.source.close()


class SnapshotSliceReader:
    """Reads slices of snapshot files. Thread-safe; one read runs at a time."""

    def __init__(self, open_snapshot: Callable[[LogIndex], SnapshotSource], now_ms: Callable[[], int]) -> None:
        self._open = open_snapshot
        self._now_ms = now_ms
        self._open_snapshots: dict[DirectoryId, _OpenSnapshot] = {}
        """Each reader's open snapshot, least recently used first."""
        self._closed = False
        self._lock = threading.Lock()
        """Held while a slice is read: a few milliseconds, longer when starting mid-file or on a slow disk. Other
        readers wait for it; `sweep` does not, and `close` waits only until its timeout."""

    def read(self, request: SliceRequest, bytes_max: int) -> tuple[Slice, bytes] | None:
        """The slice that was asked for, of at most `bytes_max`; None when that snapshot is not there any more.

        Raises `SnapshotDamaged`, or OSError from the disk.
        """
        last, offset = EntryId(request.term, request.index), request.offset
        with self._lock:
            if self._closed:
                return None
            try:
                return self._read(request.asker, last, offset, bytes_max)
            except BaseException:
                if request.asker in self._open_snapshots:
                    self._close(request.asker)  # a further read of a broken stream would look like its end
                raise

    def sweep(self) -> None:
        """Close files that are no longer read. Call this periodically."""
        if not self._open_snapshots or not self._lock.acquire(blocking=False):
            return  # no file is open, or a read is in progress: try next time
        try:
            now_ms = self._now_ms()
            idle = [asker for asker, each in self._open_snapshots.items() if now_ms - each.read_ms >= IDLE_MS_MAX]
            for asker in idle:
                self._close(asker)
        finally:
            self._lock.release()

    def close(self, timeout_s: float) -> None:
        """Close all files and reject further reads. A read that hangs on the disk is left to end with the process."""
        self._closed = True  # a read in progress sees this without the lock
        if self._lock.acquire(timeout=max(0.0, timeout_s)):
            try:
                for asker in tuple(self._open_snapshots):
                    self._close(asker)
            finally:
                self._lock.release()

    def _read(self, asker: DirectoryId, last: EntryId, offset: int, bytes_max: int) -> tuple[Slice, bytes] | None:
        reading = self._open_snapshots.pop(asker, None)
        if reading is not None:
            self._open_snapshots[asker] = reading  # now the most recently used
            if reading.slicer.last == last and (found := reading.at(offset, bytes_max, self._now_ms())):
                return found
            self._close(asker)  # the reader wants another snapshot, or another offset: open the file anew
        if not self._open_at(asker, last, offset):
            return None
        return self._open_snapshots[asker].at(offset, bytes_max, self._now_ms())

    def _open_at(self, asker: DirectoryId, last: EntryId, offset: int) -> bool:
        """Open the file and skip to `offset`. Returns False if there is no such snapshot."""
        try:
            source = self._open(last.index)
        except SnapshotGone:
            return False
        reading = self._open_snapshots[asker] = _OpenSnapshot(
            source, StateSlicer(last, source.chunks()), self._now_ms()
        )
        while len(self._open_snapshots) > READERS_MAX:
            self._close(next(iter(self._open_snapshots)))
        if source.meta.last != last:
            self._close(asker)
            return False
        ends = False
        while reading.slicer.offset < offset and not ends and not self._closed:
            ends = reading.slicer.read(min(offset - reading.slicer.offset, CHUNK_BYTES_MAX))[0].ends
        return True

    def _close(self, asker: DirectoryId) -> None:
        self._open_snapshots.pop(asker).close()
