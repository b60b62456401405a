"""Restores a data directory from an old cluster's state, for the first member of a new cluster.

The state comes from a backup, an archive or a surviving member; raft_actors/cluster/restore calls this file. The
*genesis* is the log's record at index 0, which lists the first members by number (*slot*). The directory is written
under a temporary name and then renamed:

1. Create `<path>.founding` (or `<path>.restoring`), and write the new genesis.
2. If the source has a snapshot, write it, and reset the log so that the log begins after the snapshot.
3. Append the old entries after the snapshot, and then the new cluster's first command, if there is one.
4. Write the term, with no vote.
5. Rename the directory to `<path>`.

The genesis names one voter, the directory itself, and leaves the other slots empty. Its cluster id is derived from the
old cluster's, and neither cluster accepts the other's messages.

**A crash** at any moment leaves the path either unchanged or holding the complete restored directory. All writes go
through `Storage`, the term last: a directory without a term is incomplete (`is_restored`). Once complete and synced,
the directory is read back as a start would read it, then renamed, and the rename is synced. The next attempt removes
anything left under the temporary name.

There is one exception. If the member's old directory is at the path, that directory is *quarantined* (renamed away)
between steps 4 and 5. A crash right then leaves nothing at the path, and a complete directory under the temporary name.
The next attempt then only renames the complete directory.
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from typing import Final, NamedTuple

from raft_actors.core.effects import Append, HardState, Reset
from raft_actors.core.entries import Command, Configuration, Entry, Genesis, Member, Noop, SnapshotMeta
from raft_actors.core.types import EMPTY_SLOT, GENESIS_ID, DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.errors import RecoveryRejected, StorageError
from raft_actors.protocol.entries import CHUNK_BYTES_MAX, successor_cluster_id
from raft_actors.storage.directory import exchange_archive_path
from raft_actors.storage.files import Files, closed_after
from raft_actors.storage.inspection import STAGING_SUFFIX, configuration_in_force
from raft_actors.storage.interface import Recovered, SnapshotSink
from raft_actors.storage.protection import check_owners
from raft_actors.storage.wal import FileStorage


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreTarget:
    """The path and member for which a directory is restored."""

    path: str
    group: str
    member_id: MemberId
    segment_bytes_max: int
    allow_unsafe_data_dir: bool
    suffix: str = STAGING_SUFFIX
    archive: str | None = None
    """The path of the restored group's archive."""

    @property
    def beside(self) -> str:
        """The directory's temporary path."""
        return self.path + self.suffix

    def open(self, path: str, files: Files | None = None) -> FileStorage:
        """Raises what `FileStorage.open` does."""
        return FileStorage.open(
            path,
            group=self.group,
            member_id=self.member_id,
            segment_bytes_max=self.segment_bytes_max,
            allow_unsafe_data_dir=self.allow_unsafe_data_dir,
            files=files,
        )


class RestoreSource(NamedTuple):
    """The old cluster's state, from an archive, a backup or a member's directory. It can be read only once."""

    genesis: Genesis
    slots: Collection[MemberId]
    """The slots of the new group."""
    snapshot: SnapshotMeta | None
    chunks: Iterable[bytes | memoryview]
    """The snapshot's state."""
    entries: Iterable[Entry] = ()
    """The log after the snapshot."""
    term: Term = Term(0)
    last: EntryId | None = None
    """The last entry, if the source is a member's directory."""
    annotations: bytes = b""
    """The annotations of the new group's first configuration."""


def is_restored(recovered: Recovered) -> bool:
    """Whether a directory is fully restored or belongs to a running cluster; a restore writes the term last."""
    return recovered.genesis is not None and recovered.hard_state.term > 0


class RestoreWriter:
    """Writes one restored directory. Use it as a context manager: an exception removes the unfinished directory."""

    def __init__(
        self,
        target: RestoreTarget,
        origin: Genesis,
        slots: Collection[MemberId],
        snapshot: SnapshotMeta | None,
        *,
        annotations: bytes = b"",
        files: Files | None = None,
    ) -> None:
        """Creates the directory under its temporary name. Raises the errors of `FileStorage.open`, `SnapshotFailed`,
        OSError.

        `origin`: the old cluster's genesis. `slots`: the new group's slots, including the restored member's.
        `snapshot`: describes the state to be written; None if there is no snapshot and the entries begin at index 1.
        `files`: a test's simulated file system, or None for the real one. Only on the real one are leftovers removed.
        """
        assert target.member_id in slots, f"member {target.member_id} is restored, but is not among {slots}"
        self._target, self._files = target, files
        if files is None:
            remove_unfinished(target)
        self._storage = target.open(target.beside, files)
        self._sink: SnapshotSink | None = None
        directory_id = self._storage.recovered.incarnation.directory_id
        self.genesis: Final = genesis_of(origin, slots, target.group, target.member_id, directory_id, annotations)
        self._meta: SnapshotMeta | None = None
        self._storage.write_genesis(self.genesis)
        if target.archive is not None:  # the next start must name it, even if no member has run on this directory
            exchange_archive_path(target.beside, target.archive, files=files)
        if snapshot is not None:
            self._meta = replace(snapshot, configuration_id=GENESIS_ID, configuration=self.genesis.configuration)
            self._sink = self._storage.begin_snapshot(self._meta)

    def __enter__(self) -> RestoreWriter:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not None:
            self.abandon()

    def write(self, chunk: bytes | memoryview) -> None:
        """Writes the next chunk of the state, at most 4 MiB. Raises `SnapshotFailed`."""
        assert self._sink is not None, "a state without a snapshot that it belongs to"
        self._sink.write(chunk)

    def finish(self, entries: Sequence[Entry], term: Term, first: Command | None = None) -> None:
        """Commits the state, appends the entries and verifies the directory as a start would. Does not rename it.

        `entries` are the old log's entries after the state; `term` is the old term. An old configuration among them
        becomes a no-op with the same id and stamp. `first` is the new cluster's first command, appended after them.
        Raises `SnapshotFailed`, `StorageFailed`, and the errors of `FileStorage.open`.
        """
        storage, meta = self._storage, self._meta
        if meta is not None and self._sink is not None:
            self._sink.commit()
            storage.write([Reset(base=meta.last)])
        last, stamp_ms = (GENESIS_ID, 0) if meta is None else (meta.last, meta.stamp_ms)
        for portion in _write_groups(entries):
            storage.write([Append(entries=portion)])
            last, stamp_ms = portion[-1].id, portion[-1].stamp_ms
        term = Term(max(term, last.term, 1))  # at least 1, because term 0 marks an incomplete directory
        if first is not None:
            last = EntryId(term, LogIndex(last.index + 1))
            storage.write([Append(entries=(Entry(id=last, payload=first, stamp_ms=stamp_ms),))])
        storage.write([HardState(term=term, voted_for=None)])
        storage.close()
        self._verify(last.index, term)

    def abandon(self) -> None:
        """Removes the unfinished directory. Never raises: the next attempt removes any leftovers."""
        with suppress(StorageError, OSError):
            self._storage.close()
        if self._files is None:
            with suppress(OSError):
                remove_unfinished(self._target)

    def _verify(self, last: LogIndex, term: Term) -> None:
        with closing(self._target.open(self._target.beside, self._files)) as storage:
            found = storage.recovered
        assert is_restored(found), "a directory whose restore finished has a genesis and a term"
        assert found.genesis == self.genesis, "another genesis than the one that was written"
        assert (found.snapshot, found.last.index, found.hard_state) == (
            self._meta,
            last,
            HardState(term=term, voted_for=None),
        ), f"a restored directory with {found.snapshot} and entries up to {found.last.index} in {found.hard_state}"


def stage(target: RestoreTarget, source: RestoreSource, first: Command | None = None) -> Genesis:
    """Writes the complete directory under its temporary name, and returns its genesis.

    Raises the errors of `RestoreWriter` and of reading the source; the unfinished directory is then removed.
    """
    with RestoreWriter(
        target, source.genesis, source.slots, source.snapshot, annotations=source.annotations
    ) as restoring:
        for chunk in source.chunks:
            restoring.write(chunk)
        restoring.finish(list(source.entries), source.term, first)
    return restoring.genesis


def genesis_of(
    origin: Genesis,
    slots: Collection[MemberId],
    group: str,
    member_id: MemberId,
    directory_id: DirectoryId,
    annotations: bytes = b"",
) -> Genesis:
    """The record that the new cluster begins with: one voter, the other slots empty."""
    members = tuple(
        Member(
            member_id=slot,
            directory_id=directory_id if slot == member_id else EMPTY_SLOT,
            voter=slot == member_id,
        )
        for slot in sorted(slots)
    )
    return Genesis(
        cluster_id=successor_cluster_id(origin.cluster_id, group, members, origin.settings),
        group=group,
        configuration=Configuration(members=members, annotations=annotations),
        settings=origin.settings,
    )


def _write_groups(entries: Sequence[Entry]) -> Iterator[tuple[Entry, ...]]:
    """Splits the entries into write groups of a few MiB, replacing configurations with no-ops."""
    portion: list[Entry] = []
    size = 0
    for entry in entries:
        portion.append(replace(entry, payload=Noop()) if isinstance(entry.payload, Configuration) else entry)
        size += entry.size_bytes
        if size >= CHUNK_BYTES_MAX:
            yield tuple(portion)
            portion, size = [], 0
    if portion:
        yield tuple(portion)


# -- names ----------------------------------------------------------------------------------------------------------


def remove_unfinished(target: RestoreTarget) -> None:
    """Removes the files that an interrupted attempt has left beside the target's path.

    Raises OSError, and `StorageError` if another user could have made that path lead elsewhere.
    """
    check_owners(Files(), target.beside, target.allow_unsafe_data_dir)
    with suppress(FileNotFoundError):
        shutil.rmtree(target.beside)


def is_ready_to_rename(target: RestoreTarget) -> bool:
    """Whether the path is free and the staged directory is complete, so that only the rename remains.

    Raises the errors of `FileStorage.open` if that directory exists but is unusable.
    """
    if os.path.lexists(target.path) or not os.path.isdir(target.beside):
        return False
    with closing(target.open(target.beside)) as storage:
        return is_restored(storage.recovered)


def rename_into_place(target: RestoreTarget) -> None:
    """Rename a restored directory to its final path, durably. Raises FileExistsError if something is there; OSError."""
    files = Files()
    with closed_after(files, files.open_directory(os.path.dirname(target.path))) as parent:
        if os.path.lexists(target.path):
            raise FileExistsError(
                f"cannot move the restored data directory to {target.path}, which already exists: "
                "move the existing directory away, then try again"
            )
        files.rename(parent, os.path.basename(target.beside), os.path.basename(target.path))
        files.sync(parent)


# -- the member's existing directory as a source ----------------------------------------------------------------------


def member_source(target: RestoreTarget, storage: FileStorage) -> RestoreSource:
    """Returns all that the member's old directory holds. `storage` must stay open. Raises `RecoveryRejected`."""
    old, snapshot = storage.recovered, storage.recovered.snapshot
    _, configuration = configuration_in_force(old, snapshot)
    if old.genesis is None or configuration is None:
        raise RecoveryRejected(
            f"member {target.member_id} of store {target.group!r} never belonged to a cluster, so its data directory "
            "is empty: recover from another member"
        )
    slots = configuration.slots(preferred=target.member_id)
    if target.member_id not in slots:
        raise RecoveryRejected(
            f"member {target.member_id} of store {target.group!r} was removed from the store, according to its own "
            "log: recover from another member"
        )

    def chunks() -> Iterator[bytes | memoryview]:
        if snapshot is not None:
            with closing(storage.open_snapshot(snapshot.last.index)) as file:
                yield from file.chunks()

    covered = GENESIS_ID if snapshot is None else snapshot.last
    entries = [entry for entry in old.entries if entry.index > covered.index]
    last = entries[-1].id if entries else covered
    return RestoreSource(old.genesis, slots, snapshot, chunks(), entries, old.hard_state.term, last)
