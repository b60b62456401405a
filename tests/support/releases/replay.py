"""Reads a release's data without Ray: its snapshots and logs, and what the store computes from them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from raft_actors.archive.bucket import complete
from raft_actors.archive.formats import ARCHIVE_FORMAT
from raft_actors.archive.reading import PointReader
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.survey import survey
from raft_actors.core.entries import Command, Entry, Genesis
from raft_actors.core.types import LogIndex, MemberId
from raft_actors.kv.config import Limits, decode_genesis_settings
from raft_actors.kv.protocol.commands import ConditionKind, Opcode
from raft_actors.kv.protocol.encoded import ValueKind
from raft_actors.kv.protocol.names import NameKind
from raft_actors.kv.server.machine import KVMachine
from raft_actors.kv.server.queue_entries import EntryState
from raft_actors.kv.server.snapshot import SnapshotContent, read_snapshot
from raft_actors.protocol.application_messages import Apply, Epoch
from raft_actors.protocol.batches import split_batches
from raft_actors.server.applier import Applier
from raft_actors.server.settings import SessionLimits
from raft_actors.storage.backups import BackupReader
from raft_actors.storage.records import FORMAT_VERSION
from raft_actors.storage.wal import FileStorage
from tests.support.releases import NAME, ReleaseData

EPOCH = Epoch(bytes(16))


@dataclass(frozen=True, slots=True)
class History:
    """A state and the log behind it."""

    genesis: Genesis
    chunks: Sequence[bytes]
    entries: Sequence[Entry]

    def commands(self) -> list[bytes]:
        payloads = (entry.payload.data for entry in self.entries if isinstance(entry.payload, Command))
        return [command for data in payloads for batch in split_batches(data) if batch for command in batch.commands]

    def replay(self, until: int | None = None) -> Applier:
        limits, sessions = decode_genesis_settings(self.genesis.settings)
        applier = Applier(KVMachine(limits), sessions)
        applier.restore(map(memoryview, self.chunks))
        applier.attach(EPOCH)
        entries = tuple(entry for entry in self.entries if until is None or entry.index <= until)
        applier.apply(Apply(epoch=EPOCH, first_index=LogIndex(applier.applied_index + 1), entries=entries))
        return applier


def histories(data: ReleaseData) -> dict[str, History]:
    """Returns those of the backup, the directory and the copy: its end, that end by way of an older snapshot, and each
    of its points. Opening the directory writes to it."""
    return {"backup": history_of_backup(data), "directory": _of_directory(data), **complete(_of_copy(data))}


def history_of_backup(data: ReleaseData) -> History:
    with closing(BackupReader(str(data.backup))) as reader:
        return History(reader.snapshot_header.genesis, list(reader.chunks()), ())


def _of_directory(data: ReleaseData) -> History:
    path = str(data.data_dir / NAME / "0")
    opened = FileStorage.open(
        path, group=NAME, member_id=MemberId(0), segment_bytes_max=2**20, allow_unsafe_data_dir=True
    )
    with closing(opened) as storage:
        genesis, snapshot, entries = storage.recovered.genesis, storage.recovered.snapshot, storage.recovered.entries
        assert genesis is not None
        assert snapshot is not None
        with closing(storage.open_snapshot(snapshot.last.index)) as source:
            return History(
                genesis, list(source.chunks()), [each for each in entries if each.index > snapshot.last.index]
            )


async def _of_copy(data: ReleaseData) -> dict[str, History]:
    bucket = open_bucket(str(data.storage_path / NAME))
    found, by_name = await survey(bucket), {}
    assert found.flaws == []
    newest = found.choose(None)
    points = {"copy": newest, "older snapshot": found.best(without=[str(newest.snapshot)])}
    for name, point in (points | {each.name: each for each in found.points}).items():
        assert point is not None
        reader = PointReader(bucket, found, point)
        genesis, chunks = (await reader.header()).genesis, await _all_of(reader.chunks())
        entries = [entry for segment in await _all_of(reader.entries()) for entry in segment]
        by_name[name] = History(genesis, chunks, entries)
    return by_name


async def _all_of[T](items: AsyncIterator[T]) -> list[T]:
    return [item async for item in items]


def outcomes(by_name: dict[str, History]) -> dict[str, list[Any]]:
    """Returns the last index, the state hash and the state's size that each history leads to."""
    appliers = {name: history.replay() for name, history in by_name.items()}
    return {
        name: [applier.applied_index, applier.state_hash.hex(), applier.state_bytes]
        for name, applier in appliers.items()
    }


def vocabulary() -> dict[str, dict[str, int]]:
    """Returns the numbers that this code may store, by their kind and name."""
    kinds = (Opcode, ConditionKind, ValueKind, NameKind, EntryState)
    return {kind.__name__: {each.name: each.value for each in kind} for kind in kinds}


def format_numbers() -> dict[str, int]:
    return {"files": FORMAT_VERSION, "copy": ARCHIVE_FORMAT}


def content_of(history: History) -> SnapshotContent:
    class Reader(KVMachine):
        def restore(self, chunks: Iterable[memoryview]) -> None:
            self.content = read_snapshot(chunks)

    reader = Reader(Limits())
    Applier(reader, SessionLimits()).restore(map(memoryview, history.chunks))
    return reader.content
