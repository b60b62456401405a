"""The data types of the Raft log: `Entry`, its three payloads, `Genesis` and `SnapshotMeta`.

A payload is a client's `Command`, a `Noop`, or a `Configuration` (the list of members). The *genesis* is the record at
index 0 of every log. A member has a *slot*, its number in the group, and a *directory id*, which identifies its disk: a
slot keeps its number when its disk is replaced. raft_actors/protocol/entries.py encodes these types.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, NamedTuple, TypeAlias

from raft_actors.core.types import EMPTY_SLOT, DirectoryId, EntryId, LogIndex, MemberId, Term

ENTRY_OVERHEAD_BYTES: Final = 64
"""An entry's overhead on the wire and on disk, rounded up; used only for limits and accounting."""

MEMBER_BYTES: Final = 32
"""What one member of a configuration entry costs, rounded up."""

ANNOTATIONS_BYTES_MAX: Final = 1024
"""Largest size of a configuration's annotations."""

COUNT_MAX: Final = 2**62
"""Highest index or stamp accepted from outside; it leaves headroom to keep counting within eight bytes."""

READ_LEASE_MS: Final = 500
"""How long a read lease lasts: long enough to renew it at half time, and no longer than an election takes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    """Bytes for the state machine; the core never looks inside. One entry may carry a whole batch."""

    data: bytes


@dataclass(frozen=True, slots=True)
class Noop:
    """First entry of a new term, so that older entries can be committed (Raft §5.4.2, §8)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Member:
    """One member of a configuration: its slot, the id of its data directory, and whether it votes.

    A slot may be empty: it belongs to the group and waits for a directory, and is neither asked nor counted.
    """

    member_id: MemberId
    directory_id: DirectoryId
    voter: bool

    @property
    def is_empty(self) -> bool:
        """Whether the slot has no directory."""
        return self.directory_id == EMPTY_SLOT


class Move(NamedTuple):
    """The slot `target` is to take over from the slot `source`. A move ends when either slot is removed."""

    source: MemberId
    target: MemberId


@dataclass(frozen=True, slots=True, kw_only=True)
class Configuration:
    """The group's members, sorted by id. In force as soon as its entry is in the log (dissertation §4.1)."""

    members: tuple[Member, ...]
    moves: tuple[Move, ...] = ()
    """The moves in progress, sorted. They only pair two slots for the keeper, and so change no majority."""
    annotations: bytes = b""
    """Settings that the keeper (the actor that manages the members) stores in the log; opaque to the core."""
    _served: tuple[Member, ...] = field(init=False, repr=False, compare=False)
    _voters: tuple[Member, ...] = field(init=False, repr=False, compare=False)
    _voting: frozenset[DirectoryId] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        ids = [member.member_id for member in self.members]
        served = tuple(member for member in self.members if not member.is_empty)
        if ids != sorted(set(ids)):
            raise ValueError(f"a configuration's members must be sorted by id, each once, got {ids}")
        if len({member.directory_id for member in served}) != len(served):
            raise ValueError(
                "two members of a configuration name the same data directory: give each member its own directory id"
            )
        if any(member.is_empty and member.voter for member in self.members):
            raise ValueError("an empty slot cannot be a voter: give the member a directory id, or set voter=False")
        moving = [member_id for move in self.moves for member_id in move]
        if len(set(moving).intersection(ids)) != len(moving) or list(self.moves) != sorted(self.moves):
            raise ValueError(f"moves must be sorted, and name listed slots, each at most once, got {self.moves}")
        require_short_annotations(self.annotations)
        voters = tuple(member for member in self.members if member.voter)
        object.__setattr__(self, "_served", served)  # cached, because every message needs these
        object.__setattr__(self, "_voters", voters)
        object.__setattr__(self, "_voting", frozenset(member.directory_id for member in voters))

    def voters(self) -> tuple[Member, ...]:
        """The members whose answers count."""
        return self._voters

    def is_voter(self, directory_id: DirectoryId) -> bool:
        """Whether answers from this directory count."""
        return directory_id in self._voting

    def find(self, member_id: MemberId) -> Member | None:
        """Returns the member in this slot, or None."""
        return next((member for member in self.members if member.member_id == member_id), None)

    def find_directory(self, directory_id: DirectoryId) -> Member | None:
        """Returns the member with this data directory, or None."""
        return next((member for member in self.served() if member.directory_id == directory_id), None)

    def served(self) -> tuple[Member, ...]:
        """The members that a leader serves with its log: voters and learners, but no empty slots."""
        return self._served

    def slots(self, preferred: MemberId | None = None) -> list[MemberId]:
        """The slots that make up the group's size. Of a move's two slots, only the source is included, unless the
        target is `preferred`: a restore from the target's directory must keep that slot."""
        extra = {move.source if move.target == preferred else move.target for move in self.moves}
        return [member.member_id for member in self.members if member.member_id not in extra]


def require_short_annotations(annotations: bytes) -> None:
    """Raises `ValueError` if a configuration cannot hold these annotations."""
    if len(annotations) > ANNOTATIONS_BYTES_MAX:
        raise ValueError(f"annotations may take at most {ANNOTATIONS_BYTES_MAX} bytes, got {len(annotations)}")


Payload: TypeAlias = Command | Noop | Configuration


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """One entry of the log (Raft §5.3)."""

    id: EntryId
    payload: Payload
    stamp_ms: int
    """Log time when the leader made the entry (log_time.py): never falls along a log, is no wall time."""
    read_lease_ms: int = 0
    """How long read leases could still run on their holder's clock when the entry was made (read_lease.py)."""
    head: bytes = field(default=b"", init=False, repr=False, compare=False)
    """The encoded header that precedes the command's data wherever the entry is written. Empty until
    raft_actors/protocol/entries.py encodes or decodes the entry; opaque to the core."""

    def keep_head(self, head: bytes) -> None:
        """Cache the header, so that it is encoded only once. Does not affect equality."""
        object.__setattr__(self, "head", head)

    @property
    def index(self) -> LogIndex:
        """Shorthand for `id.index`."""
        return self.id.index

    @property
    def term(self) -> Term:
        """Shorthand for `id.term`."""
        return self.id.term

    @property
    def size_bytes(self) -> int:
        """The entry's size for byte limits: its payload plus a fixed overhead."""
        match self.payload:
            case Command(data=data):
                return ENTRY_OVERHEAD_BYTES + len(data)
            case Noop():
                return ENTRY_OVERHEAD_BYTES
            case configuration:
                return ENTRY_OVERHEAD_BYTES + MEMBER_BYTES * len(configuration.members) + len(configuration.annotations)


@dataclass(frozen=True, slots=True, kw_only=True)
class Genesis:
    """The record every member of a group starts from; it stands at index 0 of every log.

    It is derived from the members' answers, never random: the same directories give the same record, so two processes
    that bootstrap one set of directories cannot create two clusters.
    """

    cluster_id: bytes
    """16 bytes: hash of the group's name, its first members and the settings."""
    group: str
    configuration: Configuration
    settings: bytes
    """What the state machine was created with (limits, machine version); opaque to Raft, replicated like an entry."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotMeta:
    """What a snapshot stands for: all entries up to and including `last` (Raft §7, Fig. 13; dissertation §5.1).

    The state itself is the server's. All of it was committed when the snapshot was taken.
    """

    last: EntryId
    """lastIncludedTerm and lastIncludedIndex of the paper; the index is above 0."""
    stamp_ms: int
    """Log time of that entry."""
    configuration_id: EntryId
    """The newest configuration entry that is covered; the genesis when there was none."""
    configuration: Configuration
    """That entry's configuration, which is in force at `last`."""
    read_lease_ms: int = 0
    """The `Entry.read_lease_ms` of the entry `last`."""

    def __post_init__(self) -> None:
        if not 0 <= self.configuration_id.index <= self.last.index or self.last.index == 0:
            raise ValueError(
                f"a snapshot up to {self.last} cannot have the configuration of {self.configuration_id}: "
                "a snapshot must cover at least one entry, including the entry of its configuration"
            )
