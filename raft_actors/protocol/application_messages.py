"""The messages between a member's two processes: its peer and its server.

Either process can crash alone. The server attaches with a random *epoch*, which identifies the connection. From then on
it sends proposals and read requests, and the peer sends it committed entries, at most two calls at a time. Either side
may retry a call: entries are numbered, so nothing is applied twice.

    the server sends    the peer sends
    Attach               ->  Attached, Restore or NotReady
    a proposal           ->  a rejection; or later an Apply or a LeadershipLost that names the proposal's number
    Read, AskReadLease   ->  ReadAt, NotLeader or Overloaded
    Stalled
    Stopped              ->  nothing: the class has refused the snapshot of a Restore, and the peer fails

    the peer sends           the server answers
    Apply                ->  Applied, Gap, WrongEpoch or Stopped
    AskSlice             ->  a slice, or SliceRejected

The messages travel on a Unix socket, because every write crosses between the two processes twice. A call through Ray
costs nearly a millisecond of processor time in all, and a frame on a socket some tens of microseconds. A socket also
ends the moment its process does, whereas Ray takes more than a second to report a crash.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import chain
from struct import Struct
from typing import Final, NewType, TypeAlias

from raft_actors.core.entries import Entry
from raft_actors.core.types import DirectoryId, LogIndex, Term
from raft_actors.protocol.codec import Codec, Malformed, version_mismatch
from raft_actors.protocol.entries import entry_parts, read_entries
from raft_actors.protocol.rejections import AwaitingFirstSnapshot as AwaitingFirstSnapshot
from raft_actors.protocol.rejections import InDoubt as InDoubt
from raft_actors.protocol.rejections import LogFull as LogFull
from raft_actors.protocol.rejections import NotLeader as NotLeader
from raft_actors.protocol.rejections import Overloaded as Overloaded
from raft_actors.protocol.rejections import ShuttingDown as ShuttingDown
from raft_actors.protocol.rejections import Superseded as Superseded
from raft_actors.protocol.slices import SLICE, Slice

Epoch = NewType("Epoch", bytes)
"""16 random bytes, drawn by the server for one attachment to a peer."""

ClusterId = NewType("ClusterId", bytes)
"""16 bytes of the group's genesis record: a server's state belongs to one cluster only."""

EXCHANGE_VERSION: Final = 4

MACHINE_STOPPED: Final = "the state machine stopped at index "
"""Begins the failure of a member that its state machine has stopped, also in the STOPPED files of earlier releases."""
SNAPSHOT_RAISED: Final = "the class's `snapshot` failed"
"""Part of `SliceRejected.why` if a user's class is at fault, so that a retry would fail again."""
DIVERGED: Final = "this member's state differs from the majority's"
"""Begins the failure of a member whose state hash a majority contradicts."""
OTHER_VERSION: Final = "and this class has version"
"""Part of `Stopped.why` if the class has refused an entry or a snapshot, also in the STOPPED files of release 2.2."""


# -- attach -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class HashPoint:
    """The state hash at a log index. Members compare their hashes of the same index, to detect diverging states."""

    index: LogIndex
    state_hash: bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class Provenance:
    """Which member computed a state.

    A member that restored another member's snapshot has not computed that state itself. So equal state hashes of these
    two members are no independent evidence that the state is correct.
    """

    computed_by: DirectoryId
    """The member whose server computed the state, up to the snapshot that it was restored from."""
    agreed: HashPoint | None
    """The last hash point on which a majority agreed, as far as that member knew."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attach:
    """Application to peer: from now on send entries to me, under this epoch. Every earlier epoch is over."""

    epoch: Epoch
    cluster_id: ClusterId | None
    """The cluster whose state the server has; None: a server without state."""
    applied_index: LogIndex
    """The last index that the server has applied; 0 without state."""
    hash_points: tuple[HashPoint, ...]
    """The hash points that the server still has; a restarted peer has lost its own copy."""
    provenance: Provenance | None
    """Provenance of the snapshot that the server restored; None: it has applied every entry itself."""
    machine_version: int | None = None
    """The `version` of a user's class; None for the store."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Attached:
    """The peer will send entries from `first_index` on."""

    cluster_id: ClusterId
    settings: bytes
    """Core's `Genesis.settings`; see server/settings.py."""
    first_index: LogIndex
    """`applied_index + 1` if the server can keep its state; otherwise 1, and it starts over."""
    directory_id: DirectoryId
    start_count: int
    """This and `directory_id` form the peer's incarnation. Answers owed by an earlier incarnation are lost."""
    election_ms: int = 0
    """The peer's shortest election timeout, which the server passes on to its clients."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Restore:
    """Not attached: the peer's log no longer has the entries that follow the server's state. The server must
    restore this snapshot (slices.py), and then attach again."""

    cluster_id: ClusterId
    settings: bytes
    """Settings of the cluster, as in `Attached`."""
    term: Term
    index: LogIndex
    """This and `term` identify the last entry that the snapshot covers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NotReady:
    """The peer has no group yet, is not running, or waits for a read lease to end; ask again."""

    why: str
    has_failed: bool = False
    """Whether the peer has stopped permanently. The server's state may be the cause, so clients must not read that
    state."""


# -- apply ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Apply:
    """Peer to server: these entries are committed. Answered by `Applied`, `Gap`, `WrongEpoch` or `Stopped`."""

    epoch: Epoch
    first_index: LogIndex
    entries: tuple[Entry, ...]
    proposals: Mapping[LogIndex, int] = field(default_factory=dict)
    """Proposal numbers by index, for entries that this server proposed to a peer that led until they committed.
    Other entries are not known to be this server's."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Applied:
    """Everything up to `applied_index` is applied."""

    applied_index: LogIndex
    state_hash: bytes
    hash_points: tuple[HashPoint, ...]
    """The hash points within the request's entries, reported again if the request is a retry."""
    next_due_ms: int | None = None
    """The log time at which the state machine next needs an entry of any kind, or None."""
    state_bytes: int | None = None
    """The state machine's `size_bytes`; None if it has none."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Gap:
    """Nothing applied: entries are missing. Send from `applied_index + 1`, or end the epoch if you cannot."""

    applied_index: LogIndex


@dataclass(frozen=True, slots=True)
class WrongEpoch:
    """Nothing applied: the server is attached under another epoch, or not at all."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Stopped:
    """The machine raised at this entry, or refused the entry or the snapshot that ends with it. It applies nothing any
    more, and the member must fail."""

    index: LogIndex
    why: str
    wants_snapshot: bool = False
    """Whether the state before this entry is intact, and holds commands that only this version can apply."""

    def describe(self) -> str:
        return f"{MACHINE_STOPPED}{self.index}: {self.why}"


@dataclass(frozen=True, slots=True, kw_only=True)
class LeadershipLost:
    """Peer to server: I no longer lead. These proposals are in my log, and may still be committed, or not."""

    epoch: Epoch
    proposals: tuple[int, ...]
    """The proposals' numbers. Later apply calls no longer name them."""


# -- snapshots --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class AskSlice:
    """Peer to server: send your state from `offset` on (slices.py). Offset 0 snapshots the current state.

    Answered by a slice or by `SliceRejected`, each with this `job`. A slice's data comes through the object store or,
    if that is full, in the slice's own frame.
    """

    job: int
    """The peer's number for one snapshot. All requests for slices of that snapshot have the same number."""
    offset: int
    bytes_max: int
    by_reference: bool
    """False: bypass the object store, which has lost a slice."""
    provenance: Provenance
    """To be written into the snapshot."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SliceRejected:
    """Application to peer: there will be no snapshot of this job."""

    job: int
    why: str


# -- monitoring -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Stalled:
    """Application to peer: my event loop has just run `ms` late (`process.Stall`). The peer records that."""

    ms: int
    cpu_ms: int


# -- propose and read -------------------------------------------------------------------------------------------------
#
# A proposal has no message class: its frame holds the payload of one log entry, and the server's number for the
# proposal. The peer answers only to reject it. Once the entry is committed, `Apply.proposals` names the number.


@dataclass(frozen=True, slots=True, kw_only=True)
class Started:
    """The proposal is in the leader's log at (index, term). Only the committed entries show whether it stays there.

    The peer's direct callers get this answer (Ruaft's `start`); its server does not.
    """

    index: LogIndex
    term: Term


@dataclass(frozen=True, slots=True)
class Read:
    """Application to peer: at which index is a state new enough for a read that begins now (dissertation §6.4)?"""


@dataclass(frozen=True, slots=True, kw_only=True)
class AskReadLease:
    """Application to peer: at which index is a state new enough for all reads in the next `READ_LEASE_MS`?"""

    epoch: Epoch


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadAt:
    """A state that has applied `index` is new enough."""

    index: LogIndex


# -- the archive -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ArchiveState:
    """Peer to server, before the answer to an attach and after each change; only if the group has an archive."""

    flushed_index: LogIndex
    """Every later restore holds the entries up to here."""
    error: str | None
    """Why the last upload failed."""
    superseded: Superseded | None
    """Set if another cluster has taken the archive over."""
    pending: AwaitingFirstSnapshot | None = None
    """Set while the archive still lacks this cluster's first snapshot."""

    @property
    def rejection(self) -> Superseded | AwaitingFirstSnapshot | None:
        """Why this member serves no caller; None if it does serve them."""
        return self.superseded or self.pending


AttachAnswer: TypeAlias = Attached | NotReady | Restore
ApplyAnswer: TypeAlias = Applied | Gap | WrongEpoch | Stopped
ProposeRejection: TypeAlias = (
    NotLeader | Overloaded | LogFull | Superseded | ShuttingDown | AwaitingFirstSnapshot | InDoubt
)
ProposeAnswer: TypeAlias = Started | ProposeRejection
ReadRequest: TypeAlias = Read | AskReadLease
ReadAnswer: TypeAlias = ReadAt | NotLeader | Overloaded | InDoubt

ATTACH: Final[Codec[Attach]] = Codec(Attach, version=EXCHANGE_VERSION)
ATTACH_ANSWER: Final[Codec[AttachAnswer]] = Codec(AttachAnswer, version=EXCHANGE_VERSION)
APPLY_ANSWER: Final[Codec[ApplyAnswer]] = Codec(ApplyAnswer, version=EXCHANGE_VERSION)
STOPPED: Final[Codec[Stopped]] = Codec(Stopped, version=EXCHANGE_VERSION)
LEADERSHIP_LOST: Final[Codec[LeadershipLost]] = Codec(LeadershipLost, version=EXCHANGE_VERSION)
ASK_SLICE: Final[Codec[AskSlice]] = Codec(AskSlice, version=EXCHANGE_VERSION)
SLICE_REJECTED: Final[Codec[SliceRejected]] = Codec(SliceRejected, version=EXCHANGE_VERSION)
PROPOSE_ANSWER: Final[Codec[ProposeRejection]] = Codec(ProposeRejection, version=EXCHANGE_VERSION)
READ: Final[Codec[ReadRequest]] = Codec(ReadRequest, version=EXCHANGE_VERSION)
READ_ANSWER: Final[Codec[ReadAnswer]] = Codec(ReadAnswer, version=EXCHANGE_VERSION)
STALLED: Final[Codec[Stalled]] = Codec(Stalled, version=EXCHANGE_VERSION)
ARCHIVE_STATE: Final[Codec[ArchiveState]] = Codec(ArchiveState, version=EXCHANGE_VERSION)

_APPLY_HEAD: Final = Struct("<B16sQII")  # version, epoch, first index, count of entries, count of proposals
_PROPOSAL: Final = Struct("<QQ")  # index, number; one for each proposal, before the entries


def encode_apply(
    epoch: Epoch, first_index: LogIndex, entries: Sequence[Entry], proposals: Mapping[LogIndex, int]
) -> list[bytes]:
    """Encode an apply call as the parts of one payload. Entries are encoded as on disk and between peers.

    `proposals`: proposal numbers by index, for the entries that this server proposed.
    """
    head = _APPLY_HEAD.pack(EXCHANGE_VERSION, epoch, first_index, len(entries), len(proposals))
    numbers = [_PROPOSAL.pack(index, number) for index, number in proposals.items()]
    return [head, *numbers, *chain.from_iterable(map(entry_parts, entries))]


def decode_apply(data: bytes) -> Apply:
    """Decode the joined parts from `encode_apply`. Raises `Malformed`."""
    if len(data) < _APPLY_HEAD.size or data[0] != EXCHANGE_VERSION:
        raise version_mismatch(f"{len(data)} bytes from the peer are not an apply call of version {EXCHANGE_VERSION}")
    _, epoch, first_index, entry_count, proposal_count = _APPLY_HEAD.unpack_from(data)
    entries_at = _APPLY_HEAD.size + proposal_count * _PROPOSAL.size
    if entries_at > len(data):
        raise version_mismatch(f"the peer's apply call of {len(data)} bytes is cut off before its entries")
    proposals: dict[LogIndex, int] = dict(_PROPOSAL.iter_unpack(data[_APPLY_HEAD.size : entries_at]))
    try:
        entries = read_entries(data, entries_at, entry_count)
    except Malformed as rejection:
        raise version_mismatch(f"the peer's apply call has broken entries ({rejection})") from rejection
    return Apply(epoch=Epoch(epoch), first_index=LogIndex(first_index), entries=entries, proposals=proposals)


_LENGTH: Final = Struct("<I")


def encode_slice(slice_: Slice, data: bytes) -> bytes:
    """Payload of a SLICE frame."""
    head = SLICE.encode(slice_)
    return _LENGTH.pack(len(head)) + head + data


def decode_slice(payload: bytes) -> tuple[Slice, memoryview]:
    """The reverse of `encode_slice`. Raises `Malformed`."""
    if len(payload) < _LENGTH.size:
        raise version_mismatch("a snapshot slice is too short to hold its header")
    head_end = _LENGTH.size + _LENGTH.unpack_from(payload)[0]
    return SLICE.decode(payload[_LENGTH.size : head_end]), memoryview(payload)[head_end:]
