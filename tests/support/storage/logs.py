"""Builders of the log records and snapshots that the storage tests write."""

from __future__ import annotations

from raft_actors.core.effects import Append, HardState, Reset, Truncate
from raft_actors.core.entries import Command, Configuration, Entry, Genesis, Member, Noop, Payload, SnapshotMeta
from raft_actors.core.types import GENESIS_ID, DirectoryId, EntryId, LogIndex, MemberId, Term
from raft_actors.protocol.entries import cluster_id_of
from raft_actors.storage.interface import Storage

GROUP = "test"
MEMBER = MemberId(0)
CONFIGURATION = Configuration(
    members=tuple(
        Member(member_id=MemberId(number), directory_id=DirectoryId(bytes([65 + number]) * 16), voter=number < 3)
        for number in range(4)
    )
)
GENESIS = Genesis(
    cluster_id=cluster_id_of(GROUP, CONFIGURATION.members, b"limits"),
    group=GROUP,
    configuration=CONFIGURATION,
    settings=b"limits",
)
OTHER = DirectoryId(b"B" * 16)


def command(term: int, index: int, size: int = 20) -> Entry:
    data = (b"%d/%d " % (term, index) * (size // 4 + 1))[:size]
    return entry(term, index, Command(data=data))


def entry(term: int, index: int, payload: Payload | None = None) -> Entry:
    return Entry(id=EntryId(Term(term), LogIndex(index)), payload=payload or Noop(), stamp_ms=10 * index)


def append(*entries: Entry) -> Append:
    return Append(entries=entries)


def vote(term: int, voted_for: DirectoryId | None = None) -> HardState:
    return HardState(term=Term(term), voted_for=voted_for)


def truncate(index: int) -> Truncate:
    return Truncate(from_index=LogIndex(index))


def reset(term: int, index: int) -> Reset:
    return Reset(base=EntryId(Term(term), LogIndex(index)))


def meta(term: int, index: int) -> SnapshotMeta:
    return SnapshotMeta(
        last=EntryId(Term(term), LogIndex(index)),
        stamp_ms=10 * index,
        configuration_id=GENESIS_ID,
        configuration=CONFIGURATION,
    )


def state_at(index: int) -> tuple[bytes, ...]:
    """Returns made-up snapshot contents for this index, in fragments."""
    return tuple(b"%d:%d " % (index, fragment) * 9 for fragment in range(index % 4))


def take_snapshot(storage: Storage, term: int, index: int, *fragments: bytes) -> None:
    """Writes and commits a snapshot of the `fragments`, by default those of `state_at(index)`."""
    sink = storage.begin_snapshot(meta(term, index))
    for fragment in fragments or state_at(index):
        sink.write(fragment)
    sink.commit()


def read_snapshot(storage: Storage, index: int) -> tuple[bytes, ...]:
    source = storage.open_snapshot(LogIndex(index))
    try:
        return tuple(source.chunks())
    finally:
        source.close()
