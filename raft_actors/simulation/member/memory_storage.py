"""An in-memory implementation of `Storage`, for simulations.

A `MemoryDisk` holds the data and survives a crash. A `MemoryStorage` is one process's access to the disk. Each write
is atomic.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace

from raft_actors.core.effects import Append, Record, Reset, Truncate
from raft_actors.core.entries import Genesis, SnapshotMeta
from raft_actors.core.types import DIRECTORY_ID_BYTES, DirectoryId, Incarnation, LogIndex, MemberId
from raft_actors.errors import DirectoryLocked, SnapshotFailed, SnapshotGone, StorageError, StorageFailed
from raft_actors.protocol.entries import CHUNK_BYTES_MAX
from raft_actors.storage.interface import Recovered
from raft_actors.storage.log_state import ImpossibleRecord, LogRecord, LogState


@dataclass(frozen=True, slots=True)
class MemorySnapshot:
    """A durable snapshot, which is also its own reader."""

    meta: SnapshotMeta
    fragments: tuple[bytes, ...]

    def chunks(self) -> Iterator[bytes]:
        return iter(self.fragments)

    def close(self) -> None:
        """Nothing to do."""


@dataclass(slots=True)
class MemoryDisk:
    """The content of a disk after a crash: the groups with a `write` that returned. The caller draws its id, because
    the caller has the random generator."""

    directory_id: DirectoryId
    owner: tuple[str, MemberId] | None = None
    """Group and member of the first open."""
    start_count: int = 0
    compacted: LogState = field(default_factory=LogState)
    """The state that all groups before `groups` add up to, without entries that a compaction forgot."""
    groups: list[tuple[LogRecord, ...]] = field(default_factory=list)
    snapshots: dict[LogIndex, MemorySnapshot] = field(default_factory=dict)
    """The durable snapshots, by increasing index."""
    holder: MemoryStorage | None = None
    """The storage that has it open."""
    broken: bool = False
    """While this is set, every write fails."""

    def __post_init__(self) -> None:
        assert len(self.directory_id) == DIRECTORY_ID_BYTES, f"directory id of {len(self.directory_id)} bytes"


class MemoryStorage:
    """`Storage` on a `MemoryDisk`."""

    def __init__(self, disk: MemoryDisk) -> None:
        """Takes over a disk that is not open; use `open`."""
        self.disk = disk
        self._state = self._read()
        self._closed = False
        self._failure: str | None = None
        self._writer: MemorySnapshotSink | None = None
        newest = max(disk.snapshots.values(), key=lambda each: each.meta.last.index, default=None)
        snapshot = None if newest is None else newest.meta
        reset = self._state.reset_to(snapshot)
        if reset is not None:
            self._state.apply(reset)
            disk.groups.append((reset,))
        self.log_bytes = self._entry_bytes()
        """Bytes that the entries would take."""
        disk.start_count += 1
        disk.holder = self
        self.recovered = Recovered(
            incarnation=Incarnation(directory_id=disk.directory_id, start_count=disk.start_count),
            genesis=self._state.genesis,
            hard_state=self._state.hard_state,
            base=self._state.base,
            entries=tuple(self._state.entries),
            snapshot=snapshot,
            torn_bytes=0,
            damaged_snapshots=(),
        )
        """What `open` found; does not change with later writes. A compaction lets its entries go."""

    @classmethod
    def open(cls, disk: MemoryDisk, *, group: str, member_id: MemberId) -> MemoryStorage:
        """Open a disk. Raises `StorageError`, `DirectoryLocked`, or `StorageFailed` when it is broken."""
        if disk.owner not in (None, (group, member_id)):
            raise StorageError(f"this disk belongs to member {disk.owner}; give each member its own")
        if disk.holder is not None:
            raise DirectoryLocked("this disk is in use; close the storage that holds it", holder="in memory")
        if disk.broken:
            raise StorageFailed("this disk is broken; fix it, then open it again")
        disk.owner = (group, member_id)
        return cls(disk)

    def write_genesis(self, genesis: Genesis) -> None:
        self._require_usable()
        if self._state.genesis != genesis:
            self._write_group((genesis,))

    def write(self, records: Sequence[Record]) -> None:
        self._require_usable()
        assert records, "a write group of nothing: the caller should have skipped it"
        self._write_group(tuple(records))

    def measure(self) -> None:
        """Reports no disk usage."""

    def mark_synced(self) -> None:
        """Nothing to do: what was written is durable here."""
        self._require_usable()

    def begin_snapshot(self, meta: SnapshotMeta) -> MemorySnapshotSink:
        assert self._state.genesis is not None, "a member without a genesis has no state to take a snapshot of"
        assert self._writer is None or not self._writer.is_open, "the snapshot before is still being written"
        assert all(meta.last.index > index for index in self.disk.snapshots), "an older snapshot than one that is there"
        if self.disk.broken:
            raise SnapshotFailed("the disk is broken; fix it, it is tried again")
        self._writer = MemorySnapshotSink(self, meta)
        return self._writer

    def open_snapshot(self, index: LogIndex) -> MemorySnapshot:
        snapshot = self.disk.snapshots.get(index)
        if snapshot is None:
            raise SnapshotGone(f"the snapshot of index {index} is gone; a newer one is there", file="")
        return snapshot

    def compact(self, to: LogIndex) -> None:
        self._require_usable()
        disk = self.disk
        assert to in disk.snapshots, f"compaction to {to}, and the snapshots are {list(disk.snapshots)}"
        self._state.compact(to)
        self.recovered = replace(self.recovered, entries=())
        disk.compacted, disk.groups = self._read(), []
        disk.compacted.compact(to)
        disk.snapshots = {index: each for index, each in disk.snapshots.items() if index >= to}
        self.log_bytes = self._entry_bytes()

    def close(self) -> None:
        """Frees the disk. Writes nothing, so it also stands for SIGKILL or a power cut."""
        self._closed = True
        if self.disk.holder is self:
            self.disk.holder = None

    def _read(self) -> LogState:
        """The state that the disk's groups add up to."""
        state = replace(self.disk.compacted, entries=list(self.disk.compacted.entries))
        for group in self.disk.groups:
            for record in group:
                state.apply(record)
        return state

    def _write_group(self, group: tuple[LogRecord, ...]) -> None:
        try:
            for record in group:
                self._state.apply(record)
        except ImpossibleRecord as rejection:
            self._failure = f"it was asked to write what cannot follow: {rejection}"
            raise AssertionError(self._failure) from rejection
        if self.disk.broken:
            self._failure = "the disk is broken"
            raise StorageFailed("the disk is broken; fix it, then start the member again")
        self.disk.groups.append(group)
        for record in group:
            if isinstance(record, Append):
                self.log_bytes += sum(entry.size_bytes for entry in record.entries)
            elif isinstance(record, Truncate | Reset):
                self.log_bytes = self._entry_bytes()  # rare: counted again

    def _entry_bytes(self) -> int:
        return sum(entry.size_bytes for entry in self._state.entries)

    def _require_usable(self) -> None:
        assert not self._closed, "the storage was closed"
        if self._failure is not None:
            raise StorageFailed(f"the storage stopped before: {self._failure}; start the member again")


class MemorySnapshotSink:
    """A snapshot that is being written to a `MemoryDisk`."""

    def __init__(self, storage: MemoryStorage, meta: SnapshotMeta) -> None:
        """Use `MemoryStorage.begin_snapshot`."""
        self.is_open = True
        self._storage = storage
        self._meta = meta
        self._fragments: list[bytes] = []

    def write(self, chunk: bytes | memoryview) -> None:
        self._require_usable()
        assert 0 < len(chunk) <= CHUNK_BYTES_MAX, f"a chunk of {len(chunk)} bytes; cut the state in smaller ones"
        self._fragments.append(bytes(chunk))

    def commit(self) -> None:
        self._require_usable()
        self.is_open = False
        self._storage.disk.snapshots[self._meta.last.index] = MemorySnapshot(self._meta, tuple(self._fragments))

    def abandon(self) -> None:
        self.is_open = False

    def _require_usable(self) -> None:
        assert self.is_open, "this snapshot is written, abandoned or failed"
        disk = self._storage.disk
        if disk.broken or disk.holder is not self._storage:
            self.is_open = False
            raise SnapshotFailed("the disk is broken, or its storage was closed; it is tried again")
