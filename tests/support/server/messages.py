"""One example of each message between a peer and its application."""

from __future__ import annotations

from typing import Any

from raft_actors.core.types import DirectoryId, LogIndex, MemberId, Term
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import (
    Applied,
    ArchiveState,
    AskSlice,
    Attach,
    Attached,
    AwaitingFirstSnapshot,
    ClusterId,
    Gap,
    HashPoint,
    LeadershipLost,
    LogFull,
    NotLeader,
    NotReady,
    Overloaded,
    Provenance,
    Read,
    ReadAt,
    Restore,
    ShuttingDown,
    SliceRejected,
    Stopped,
    Superseded,
    WrongEpoch,
)
from raft_actors.protocol.batches import Retired, SequenceTaken, SessionExpired, Unreadable, WindowExceeded
from raft_actors.protocol.client_messages import (
    ANSWER,
    QUERY_ANSWER,
    Done,
    NoArchive,
    QueryDone,
    QueryFailed,
    TooLarge,
    Unknown,
    Uploading,
)
from raft_actors.protocol.codec import COUNT_MAX, Codec
from raft_actors.protocol.rejections import MachineStopped, NotCaughtUp
from raft_actors.protocol.slices import SLICE, SLICE_REQUEST, Slice, SliceRequest
from tests.support.server.builders import EPOCH

CLUSTER = ClusterId(b"cluster-12345678")
DIRECTORY = DirectoryId(b"directory-123456")
HASH_POINT = HashPoint(index=LogIndex(5), state_hash=b"c" * 16)
MESSAGES: list[tuple[Codec[Any], Any]] = [
    (
        application_messages.ATTACH,
        Attach(epoch=EPOCH, cluster_id=None, applied_index=LogIndex(0), hash_points=(), provenance=None),
    ),
    (
        application_messages.ATTACH,
        Attach(
            epoch=EPOCH,
            cluster_id=CLUSTER,
            applied_index=LogIndex(7),
            hash_points=(HASH_POINT,),
            provenance=Provenance(computed_by=DIRECTORY, agreed=HASH_POINT),
        ),
    ),
    (
        application_messages.ATTACH_ANSWER,
        Attached(cluster_id=CLUSTER, settings=b"s", first_index=LogIndex(8), directory_id=DIRECTORY, start_count=3),
    ),
    (application_messages.ATTACH_ANSWER, NotReady(why="starting")),
    (application_messages.ATTACH_ANSWER, Restore(cluster_id=CLUSTER, settings=b"s", term=Term(2), index=LogIndex(9))),
    (
        application_messages.ASK_SLICE,
        AskSlice(
            job=3,
            offset=70_000,
            bytes_max=1 << 20,
            by_reference=True,
            provenance=Provenance(computed_by=DIRECTORY, agreed=None),
        ),
    ),
    (application_messages.STALLED, application_messages.Stalled(ms=300, cpu_ms=2)),
    (application_messages.STOPPED, Stopped(index=LogIndex(4), why="the snapshot has a higher version")),
    (application_messages.SLICE_REJECTED, SliceRejected(job=3, why="it cannot be read")),
    (SLICE, Slice(term=Term(2), index=LogIndex(9), offset=70_000, size=5, checksums=(1 << 31,), ends=True)),
    (
        SLICE_REQUEST,
        SliceRequest(
            cluster_id=CLUSTER,
            asker=DIRECTORY,
            term=Term(2),
            index=LogIndex(9),
            offset=0,
            bytes_max=1 << 20,
            by_reference=False,
        ),
    ),
    (
        application_messages.APPLY_ANSWER,
        Applied(
            applied_index=LogIndex(9),
            state_hash=b"h",
            hash_points=(HashPoint(index=LogIndex(9), state_hash=b"h"),),
            next_due_ms=700,
        ),
    ),
    (application_messages.APPLY_ANSWER, Gap(applied_index=LogIndex(3))),
    (application_messages.APPLY_ANSWER, WrongEpoch()),
    (application_messages.APPLY_ANSWER, Stopped(index=LogIndex(4), why="ValueError in apply")),
    (application_messages.LEADERSHIP_LOST, LeadershipLost(epoch=EPOCH, proposals=(3, COUNT_MAX))),
    (application_messages.PROPOSE_ANSWER, NotLeader(leader=MemberId(0))),
    (application_messages.PROPOSE_ANSWER, NotLeader(leader=None)),
    (application_messages.PROPOSE_ANSWER, Overloaded()),
    (application_messages.PROPOSE_ANSWER, LogFull(is_disk=False, why="a long log")),
    (application_messages.READ, Read()),
    (application_messages.READ, application_messages.AskReadLease(epoch=EPOCH)),
    (application_messages.READ_ANSWER, ReadAt(index=LogIndex(12))),
    (application_messages.READ_ANSWER, NotLeader(leader=MemberId(2))),
    (application_messages.READ_ANSWER, Overloaded()),
    (ANSWER, Done(results=b"r", index=LogIndex(5), term=Term(2), cluster_id=bytes(16))),
    (ANSWER, SessionExpired(applied_index=9)),
    (ANSWER, Retired()),
    (ANSWER, WindowExceeded()),
    (ANSWER, Unreadable()),
    (ANSWER, NotLeader(leader=None)),
    (ANSWER, Overloaded()),
    (ANSWER, LogFull(is_disk=False, why="a long log")),
    (ANSWER, TooLarge(bytes_max=10)),
    (ANSWER, Unknown(why="deadline")),
    (ANSWER, SequenceTaken()),
    (
        QUERY_ANSWER,
        QueryDone(results=b"r", failed=(QueryFailed(position=0, why="KeyError"),), applied_index=LogIndex(5)),
    ),
    (QUERY_ANSWER, NotLeader(leader=MemberId(1))),
    (QUERY_ANSWER, Overloaded()),
    (QUERY_ANSWER, Unknown(why="deadline")),
    *((codec, MachineStopped(why="KeyError")) for codec in (ANSWER, QUERY_ANSWER)),
    (QUERY_ANSWER, NotCaughtUp()),
    *((codec, Superseded(why="owner 8")) for codec in (application_messages.PROPOSE_ANSWER, ANSWER, QUERY_ANSWER)),
    *(
        (codec, AwaitingFirstSnapshot(why="403"))
        for codec in (application_messages.PROPOSE_ANSWER, ANSWER, QUERY_ANSWER)
    ),
    *((codec, ShuttingDown()) for codec in (application_messages.PROPOSE_ANSWER, ANSWER)),
    (QUERY_ANSWER, Uploading(index=LogIndex(5), cause="403")),
    (QUERY_ANSWER, NoArchive()),
    *(
        (codec, application_messages.InDoubt())
        for codec in (application_messages.PROPOSE_ANSWER, application_messages.READ_ANSWER, ANSWER, QUERY_ANSWER)
    ),
    (
        application_messages.ARCHIVE_STATE,
        ArchiveState(
            flushed_index=LogIndex(5),
            error=None,
            superseded=Superseded(why="owner 8"),
            pending=AwaitingFirstSnapshot(why="403"),
        ),
    ),
]
