"""Writes, reads and finds the snapshot files in a member's data directory.

wal.py and recovery.py use this file, and backups have the same format. The state machine's bytes are stored in chunks,
each with a checksum:

    snapshot = header, chunks, end      each in the frame of records.py; each CRC chains to the record before, the
                                        header's to 0

A file gets its final name only after it is fully synced, and nothing relies on it until the name is synced too. So an
incomplete file under a final name is damaged, and never the result of a crash.

A name is `snap-INDEX-SERIAL.snap`. A name that a starting member *finds* may not be durable: its sync may have failed,
and later syncs do not repair that. So the member gives the snapshot that it relies on a new name, with the next serial
number (wal.py).

The writer and readers may run in threads other than the log's.
"""

from __future__ import annotations

import errno
import os.path
import re
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from struct import Struct
from struct import error as StructError
from typing import Final, NoReturn

from raft_actors.core.entries import Genesis, SnapshotMeta
from raft_actors.core.types import DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import (
    RaftActorsError,
    SnapshotDamaged,
    SnapshotFailed,
    SnapshotGone,
    StorageError,
    StorageFailed,
)
from raft_actors.network.names import shell_command
from raft_actors.protocol.entries import (
    CHUNK_BYTES_MAX,
    decode_configuration,
    decode_genesis,
    encode_configuration,
    encode_genesis,
)
from raft_actors.storage.directory import SNAPSHOT_SUFFIX, UNFINISHED_SUFFIX, DataDirectory
from raft_actors.storage.files import READ, Files, read_all, write_all
from raft_actors.storage.log_state import ImpossibleRecord
from raft_actors.storage.records import (
    CRC_BYTES,
    FRAME_BYTES,
    READABLE_FORMATS,
    SNAPSHOT_CHUNK,
    SNAPSHOT_END,
    SNAPSHOT_HEADER,
    Identity,
    RecordFrame,
    enclose,
    encode_frame,
    encode_name,
    foreign,
    last_crc,
    read_frame,
    read_length,
    read_name,
    reject_other_format,
)
from raft_actors.storage.reserve import SNAPSHOT_LEAVES_DIVISOR, reserve_of

HEADER_BYTES_MAX: Final = 4 * 1024 * 1024
"""Longest header: two configurations of at most 65,535 members of 21 bytes, the genesis's and its own, and settings."""

_HEADER: Final = Struct("<16sIqQQIIB")  # directory id, member id, stamp, configuration's index, term; three lengths
_READ_LEASE: Final = Struct("<I")  # the read lease in ms: a header's last field, left out if it is 0
_END: Final = Struct("<Q")  # bytes of the state
_SNAPSHOT_NAME: Final = re.compile(r"snap-(\d{20})-(\d{8})\.snap", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotHeader:
    """First record of a snapshot file."""

    identity: Identity
    genesis: Genesis
    meta: SnapshotMeta


@dataclass(frozen=True, slots=True, order=True)
class SnapshotName:
    """A snapshot's file name: the index that it covers, and a serial number that rises with each renaming."""

    index: LogIndex
    """Index of the last entry that it covers."""
    serial: int

    @property
    def file(self) -> str:
        return f"snap-{self.index:020d}-{self.serial:08d}{SNAPSHOT_SUFFIX}"

    def next(self) -> SnapshotName:
        """Returns the name with the next serial number, which is unused."""
        return replace(self, serial=self.serial + 1)


def snapshot_names(files: Iterable[str]) -> list[SnapshotName]:
    """Returns the snapshot names among these files, in ascending order."""
    found = (SnapshotName(LogIndex(int(m[1])), int(m[2])) for m in map(_SNAPSHOT_NAME.fullmatch, files) if m)
    return sorted(found)


def newest_names(files: Iterable[str]) -> dict[LogIndex, SnapshotName]:
    """The newest name of each snapshot among these files, with rising index."""
    return {name.index: name for name in snapshot_names(files)}


def encode_header(header: SnapshotHeader) -> tuple[bytes, int]:
    """The first record, and its CRC."""
    meta, identity = header.meta, header.identity
    name, genesis = encode_name(identity.group), encode_genesis(header.genesis)
    configuration = encode_configuration(meta.configuration)
    at = meta.configuration_id
    lengths = len(configuration), len(genesis), len(name)
    fixed = _HEADER.pack(identity.directory_id, identity.member_id, meta.stamp_ms, at.index, at.term, *lengths)
    body = fixed + configuration + genesis + name
    if meta.read_lease_ms:
        body += _READ_LEASE.pack(meta.read_lease_ms)
    assert len(body) <= HEADER_BYTES_MAX, f"settings of {len(header.genesis.settings)} bytes: no start could read them"
    return encode_frame(SNAPSHOT_HEADER, meta.last, body, 0)


def decode_header(frame: RecordFrame) -> SnapshotHeader:
    """Decodes a snapshot header. Raises `ImpossibleRecord`; the caller checks the format version first."""
    if frame.kind != SNAPSHOT_HEADER or frame.version not in READABLE_FORMATS:
        raise ImpossibleRecord("not the header of a snapshot of a known version")
    try:
        directory_id, member_id, stamp_ms, index, term, *lengths = _HEADER.unpack_from(frame.body)
        configuration_bytes, genesis_bytes, name_bytes = lengths
        begin = _HEADER.size
        configuration_end = begin + configuration_bytes
        genesis_end = configuration_end + genesis_bytes
        name_end = genesis_end + name_bytes
        (read_lease_ms,) = _READ_LEASE.unpack(frame.body[name_end:]) if len(frame.body) > name_end else (0,)
        return SnapshotHeader(
            identity=Identity(
                directory_id=DirectoryId(directory_id),
                group=read_name(frame.body[genesis_end:name_end], name_bytes),
                member_id=MemberId(member_id),
            ),
            genesis=decode_genesis(frame.body[configuration_end:genesis_end]),
            meta=SnapshotMeta(
                last=EntryId(Term(frame.entry_term), LogIndex(frame.entry_index)),
                stamp_ms=stamp_ms,
                read_lease_ms=read_lease_ms,
                configuration_id=EntryId(Term(term), LogIndex(index)),
                configuration=decode_configuration(frame.body[begin:configuration_end]),
            ),
        )
    except (StructError, ValueError) as rejection:
        raise ImpossibleRecord(f"a snapshot's header of a form that is not known: {rejection}") from rejection


def enclose_chunk(count: int, chunk: bytes | memoryview, chain: int) -> tuple[bytes, bytes, int]:
    """Returns the bytes before and after chunk number `count` (from 1), and the CRC of its record."""
    return enclose(SNAPSHOT_CHUNK, EntryId(Term(0), LogIndex(count)), chunk, chain)


def encode_end(count: int, size: int, chain: int) -> bytes:
    """Encodes the last record, which follows `count` chunks of `size` bytes in total."""
    return encode_frame(SNAPSHOT_END, EntryId(Term(0), LogIndex(count)), _END.pack(size), chain)[0]


def is_end(frame: RecordFrame, count: int, size: int) -> bool:
    """Whether this is the record of `encode_end`."""
    return (frame.entry_index, frame.entry_term, frame.body) == (count, 0, _END.pack(size))


# -- writing ------------------------------------------------------------------------------------------------------


class RecordsWriter(ABC):
    """Writes the records of one snapshot into an open file. A subclass names the file and says what a failure means."""

    _descriptor: int | None = None

    def __init__(self, files: Files) -> None:
        self._files = files
        self.size = 0
        """Bytes of the state that were written."""
        self._offset = self._chunk_count = self._unsynced_bytes = self._chain = 0
        """`_offset` is where the next record goes, and `_chain` is the CRC of the record before."""

    def write(self, chunk: bytes | memoryview) -> None:
        """Write the next bytes of the state, at most CHUNK_BYTES_MAX (4 MiB). Raises the error of `_fail`."""
        assert 0 < len(chunk) <= CHUNK_BYTES_MAX, f"a chunk of {len(chunk)} bytes; cut the state in smaller ones"
        self._chunk_count += 1
        self.size += len(chunk)
        head, tail, self._chain = enclose_chunk(self._chunk_count, chunk, self._chain)
        try:
            self._append(head, chunk, tail)
        except OSError as rejection:
            self._fail(rejection)

    def commit(self) -> None:
        """Make the file durable under its name. Raises the error of `_fail`."""
        try:
            self._append(encode_end(self._chunk_count, self.size, self._chain))
            assert self._descriptor is not None, "a snapshot that is being written has a file"
            self._files.sync(self._descriptor)
            self._name_durably()
        except OSError as rejection:
            self._fail(rejection)
        self._close()

    def abandon(self) -> None:
        """Remove the file. Does nothing when the writer has already committed, failed or abandoned it."""
        if self._descriptor is not None:
            self._close()
            with suppress(OSError):
                self._remove()

    def _begin(self, header: SnapshotHeader) -> None:
        data, self._chain = encode_header(header)
        self._append(data)

    def _append(self, *parts: bytes | memoryview) -> None:
        assert self._descriptor is not None, "this snapshot is written, abandoned or failed"
        for part in parts:
            self._write(self._descriptor, part)
            self._offset += len(part)
            self._unsynced_bytes += len(part)
        if self._unsynced_bytes >= CHUNK_BYTES_MAX:
            self._files.sync_data(self._descriptor)  # one large final sync would compete with a member's log
            self._unsynced_bytes = 0

    def _write(self, descriptor: int, part: bytes | memoryview) -> None:
        write_all(self._files, descriptor, part, self._offset)

    def _close(self) -> None:
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            self._files.close(descriptor)

    @abstractmethod
    def _name_durably(self) -> None:
        """Give the synced file its name, and sync the name. Raises OSError."""

    @abstractmethod
    def _remove(self) -> None:
        """Remove the unfinished file. Raises OSError."""

    @abstractmethod
    def _fail(self, rejection: OSError) -> NoReturn:
        """Abandon the file and raise the error for it."""


class SnapshotWriter(RecordsWriter):
    """Writes one snapshot file of a member. The writer is unusable after `SnapshotFailed`, `commit` or `abandon`."""

    # A directory has one writer at a time (wal.py). Indexes rise, so a writer never replaces a good snapshot.

    def __init__(self, directory: DataDirectory, header: SnapshotHeader, name: SnapshotName) -> None:
        """Begin the file. Raises `SnapshotFailed`."""
        super().__init__(directory.files)
        self._directory = directory
        self.index: Final = name.index
        self.committed = self._reads_back = False
        self._tail = b""
        """The last bytes that were written, which end with a CRC of the whole file."""
        self._final = name.file
        self._name = self._final + UNFINISHED_SUFFIX
        try:
            with suppress(FileNotFoundError):  # a failed writer may have been unable to remove its file
                self._remove()
            self._descriptor = directory.create(self._name)
            self._begin(header)
        except OSError as rejection:
            self._fail(rejection)

    def commit(self, *, read_back: bool = False) -> None:
        """Makes the snapshot durable. Raises `SnapshotFailed`; a later start may then still find it, complete.

        `read_back`: the file gets its name only if all of it can be read, and its checksums hold.
        """
        self._reads_back = read_back
        super().commit()
        self.committed = True

    @property
    def is_open(self) -> bool:
        """Whether more may be written."""
        return self._descriptor is not None

    def _append(self, *parts: bytes | memoryview) -> None:
        assert self._descriptor is not None, "this snapshot is written, abandoned or failed"
        self._require_intact()  # before the write, which would hide a truncation
        space = self._files.space(self._descriptor)
        left_bytes = space.free + self._directory.reserve.held_bytes - sum(map(len, parts))
        if left_bytes < reserve_of(space.total) // SNAPSHOT_LEAVES_DIVISOR:
            raise OSError(errno.ENOSPC, "the disk is nearly full, and the log needs the rest")
        super()._append(*parts)
        self._tail = bytes(parts[-1])

    def _write(self, descriptor: int, part: bytes | memoryview) -> None:
        self._directory.write(descriptor, part, self._offset)

    def _require_intact(self) -> None:
        """Raises OSError if another program has deleted, replaced or truncated the unfinished file."""
        assert self._descriptor is not None, "a snapshot that is being written has a file"
        named = self._files.stat(self._directory.descriptor, self._name)
        if named.identity == self._files.fstat(self._descriptor).identity and named.size == self._offset:
            return
        if not self._directory.confirm(self._name, self._tail, self._offset - len(self._tail)):
            raise OSError(errno.ESTALE, "another program has replaced or truncated it")

    def _name_durably(self) -> None:
        self._require_intact()
        if self._reads_back:  # before it is named, or a bad file would make the member delete its older, good data
            self._read_back()
        with self._directory.naming:
            self._files.rename(self._directory.descriptor, self._name, self._final)
            self._name = self._final
            self._files.sync(self._directory.descriptor)

    def _read_back(self) -> None:
        assert self._descriptor is not None, "a snapshot that is being written has a file"
        file = os.path.join(self._directory.path, self._name)
        try:
            for _ in SnapshotRecords(self._files, file, self._descriptor).chunks():
                pass
        except SnapshotDamaged as damage:
            raise OSError(errno.EIO, f"other bytes were read back at byte {damage.offset}") from damage

    def _remove(self) -> None:
        self._files.unlink(self._directory.descriptor, self._name)

    def _fail(self, rejection: OSError) -> NoReturn:
        self.abandon()
        file = os.path.join(self._directory.path, self._name)
        raise SnapshotFailed(
            f"writing {file} failed at byte {self._offset}: {rejection.strerror or rejection}; the previous state is "
            "unchanged and the write will be retried: check the disk (space, health)",
            file=file,
        ) from rejection


# -- reading ------------------------------------------------------------------------------------------------------


class SnapshotRecords:
    """Reads a snapshot's records in order and verifies each checksum, from a snapshot file or a backup."""

    def __init__(self, files: Files, file: str, descriptor: int) -> None:
        """Takes ownership of an open file. Raises OSError; the caller then still owns the file."""
        self._files = files
        self._file = file
        self._descriptor = descriptor
        self._size = files.fstat(descriptor).size
        self._header_frame: RecordFrame | None = None

    def header(self) -> RecordFrame:
        """Reads the first record; the caller checks its format version and identity. Raises `SnapshotDamaged`."""
        self._header_frame = self._read(0, 0, HEADER_BYTES_MAX)
        return self._header_frame

    def decoded(self, header: RecordFrame) -> SnapshotHeader:
        """Decodes the first record. Raises `SnapshotDamaged`."""
        try:
            return decode_header(header)
        except ImpossibleRecord as rejection:
            raise self.damaged(0, str(rejection)) from rejection

    def chunks(self) -> Iterator[bytes]:
        """Yields the state in the chunks in which it was written. Raises `SnapshotDamaged` at the first bad chunk or at
        a misplaced end, and OSError from the disk."""
        frame, count, size = self._header_frame or self.header(), 0, 0
        while True:
            at = frame.end_offset
            frame = self._read(at, frame.chain, CHUNK_BYTES_MAX)
            if frame.kind == SNAPSHOT_END:
                break
            count, size = count + 1, size + len(frame.body)
            if frame.kind != SNAPSHOT_CHUNK or frame.entry_index != count or frame.entry_term or not frame.body:
                raise self.damaged(at, f"another record where chunk {count} belongs")
            yield frame.body
        if not is_end(frame, count, size):
            raise self.damaged(at, f"an end that does not fit {count} chunks of {size} bytes")
        if frame.end_offset != self._size:
            raise self.damaged(frame.end_offset, "extra bytes after its end")

    def check_size(self) -> None:
        """Raises `SnapshotDamaged` unless the file has the size that was written, or OSError from the disk.

        The last record states that size, so this reads no chunk.
        """
        header_end = (self._header_frame or self.header()).end_offset
        at = self._size - FRAME_BYTES - _END.size
        if at >= header_end:
            chain = last_crc(read_all(self._files, self._descriptor, CRC_BYTES, at - CRC_BYTES))
            data = read_all(self._files, self._descriptor, self._size - at, at)
            end = read_frame(data, 0, len(data), chain)
            if end is not None and end.kind == SNAPSHOT_END:
                count = end.entry_index
                if (size := at - header_end - count * FRAME_BYTES) >= 0 and is_end(end, count, size):
                    return
        raise self.damaged(self._size, "the file does not end with its last record")

    def close(self) -> None:
        self._files.close(self._descriptor)

    def damaged(self, offset: int, why: str) -> RaftActorsError:
        """Returns the error for corrupted bytes. Subclasses for other kinds of file override it."""
        return SnapshotDamaged(
            f"{self._file} is damaged at byte {offset}: {why}; a restarted member uses its previous snapshot if it "
            "can; otherwise, if the other members are a majority, replace the member "
            f"({shell_command(None, 'member replace')})",
            file=self._file,
            offset=offset,
            why=why,
        )

    def _read(self, at: int, chain: int, body_bytes_max: int) -> RecordFrame:
        """Returns the record at offset `at`, whose CRC starts from `chain`. Raises the error of `damaged`."""
        length = read_length(read_all(self._files, self._descriptor, FRAME_BYTES, at))
        body_bytes_left = self._size - at - FRAME_BYTES
        # The file is cut short: not even an empty record fits, or a record of a plausible length does not.
        if body_bytes_left < 0 or (length is not None and body_bytes_left < length <= body_bytes_max):
            raise self.damaged(at, f"the file ends at byte {self._size}, within a record or before its last")
        if length is None or length > body_bytes_max:
            raise self.damaged(at, "no record")
        size = FRAME_BYTES + length
        frame = read_frame(read_all(self._files, self._descriptor, size, at), 0, size, chain)
        if frame is None:
            raise self.damaged(at, "a checksum that does not fit")
        if at and frame.version not in READABLE_FORMATS:  # the header's version is checked separately
            raise self.damaged(at, f"a record of the unknown format {frame.version}")
        return frame._replace(end_offset=at + frame.end_offset)


class SnapshotReader(SnapshotRecords):
    """A snapshot file of a directory, open: removing or replacing the file does not disturb a reader."""

    def __init__(self, directory: DataDirectory, name: SnapshotName) -> None:
        """Open it and read its header.

        Raises `SnapshotGone`, `SnapshotDamaged`, `StorageError`, or OSError from the disk.
        """
        file = os.path.join(directory.path, name.file)
        try:
            descriptor = directory.open(name.file, READ)
        except FileNotFoundError as rejection:
            raise SnapshotGone(
                f"snapshot {file} is gone because a newer snapshot replaced it: retry with the newer snapshot",
                file=file,
            ) from rejection
        try:
            super().__init__(directory.files, file, descriptor)
            frame = self.header()
            if frame.kind == SNAPSHOT_HEADER:
                reject_other_format(frame.version, file, directory.path)
            header = self.decoded(frame)
            if header.identity != directory.identity:
                raise foreign(directory.path, name.file, header.identity.member_id, header.identity.group)
            if header.meta.last.index != name.index:
                raise self.damaged(0, f"this is the snapshot of index {header.meta.last.index} under another name")
        except BaseException:
            directory.files.close(descriptor)
            raise
        self.meta: Final = header.meta
        self.genesis: Final = header.genesis


# -- the snapshots in a directory ---------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class FoundSnapshots:
    """The snapshots of a directory."""

    meta: SnapshotMeta | None
    """Metadata of the newest intact snapshot; all its checksums were verified."""
    genesis: Genesis | None
    name: SnapshotName | None
    names: tuple[SnapshotName, ...]
    """Names of all snapshots, rising."""
    damaged: tuple[SnapshotDamaged, ...]
    """The errors of newer snapshots, the newest first."""
    unfinished: tuple[str, ...]
    """Files that never got their name."""
    renamed: tuple[str, ...]
    """Names to remove once the newest good snapshot has its next name: its current name, and every name of any snapshot
    that also has a higher serial number."""


def find_snapshot(directory: DataDirectory) -> FoundSnapshots:
    """Lists the directory's snapshots and finds the newest intact one.

    Raises `StorageError`, or OSError from the disk: an I/O error may be transient, unlike damage.
    """
    listed = directory.files.list_names(directory.descriptor)
    newest = newest_names(listed)
    damaged: list[SnapshotDamaged] = []
    meta, genesis, good = None, None, None
    for name in reversed(newest.values()):
        try:
            meta, genesis = _verified(directory, name)
        except SnapshotDamaged as rejection:
            damaged.append(rejection)
        except OSError as rejection:
            file = os.path.join(directory.path, name.file)
            raise StorageFailed(
                f"cannot read snapshot {file}: {rejection.strerror or rejection}; check the disk; the member retries "
                "by itself. If the error persists, move this file away: "
                "the member then uses its previous snapshot, or reports what is missing",
                path=directory.path,
            ) from rejection
        else:
            good = name
            break
    return FoundSnapshots(
        meta=meta,
        genesis=genesis,
        name=good,
        names=tuple(newest.values()),
        damaged=tuple(damaged),
        unfinished=tuple(sorted(name for name in listed if name.endswith(SNAPSHOT_SUFFIX + UNFINISHED_SUFFIX))),
        renamed=tuple(name.file for name in snapshot_names(listed) if name == good or name != newest[name.index]),
    )


def _verified(directory: DataDirectory, name: SnapshotName) -> tuple[SnapshotMeta, Genesis]:
    """Reads all of a snapshot. Returns its metadata and genesis when every checksum holds."""
    with closing(SnapshotReader(directory, name)) as reader:
        for _ in reader.chunks():
            pass
        return reader.meta, reader.genesis


def is_complete(directory: DataDirectory, name: SnapshotName) -> bool:
    """Whether this snapshot can be opened, and has the size that was written."""
    try:
        with closing(SnapshotReader(directory, name)) as reader:
            reader.check_size()
    except StorageError, OSError:
        return False
    return True
