"""`Bench` drives a peer's snapshot manager by hand, without threads, files or a network.

A snapshot is either *taken* from the member's own application or *fetched* from a leader. Either is one *job*, and
arrives in slices. The default peer is a follower in term 1 with ten durable entries, eight of them committed.
"""

from __future__ import annotations

from raft_actors.config import RaftConfig
from raft_actors.core.effects import FetchSnapshot
from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.types import EntryId, LogIndex, MemberId, WriteSeq
from raft_actors.peer.snapshots import SaveAnswer
from raft_actors.peer.snapshots.files import (
    AbandonSnapshot,
    FileOrder,
    FileOrderResult,
    FileStep,
    NameSnapshot,
    StoreSlice,
)
from raft_actors.peer.snapshots.manager import SnapshotManager
from raft_actors.protocol.application_messages import AskSlice, Provenance
from raft_actors.protocol.slices import Slice, SliceRequest, describe
from tests.support.core.builders import Peer, append, directory, follower, log_of, snapshot

CONFIG = RaftConfig(snapshot_log_bytes=1_000, snapshot_slice_bytes_max=100_000)
DUE = CONFIG.snapshot_log_bytes // 2
DEADLINE_MS = CONFIG.rpc_deadline_ms
TEN = log_of(*[1] * 10)
AT_8 = EntryId(1, 8)
PROVENANCE = Provenance(computed_by=directory(0), agreed=None)


class Ports:
    """Records the manager's requests, and does nothing else."""

    def __init__(self) -> None:
        self.asked: list[AskSlice] = []
        self.fetched: list[tuple[MemberId, int, SliceRequest]] = []
        self.orders: list[FileOrder] = []
        self.ended: list[tuple[int, SaveAnswer]] = []
        self.notes: list[tuple[str, dict[str, object]]] = []

    def ask_server(self, asked: AskSlice) -> None:
        self.asked.append(asked)

    def ask_peer(self, to: MemberId, job: int, request: SliceRequest) -> None:
        self.fetched.append((to, job, request))

    def file(self, order: FileOrder) -> None:
        self.orders.append(order)

    def save_ended(self, number: int, answer: SaveAnswer) -> None:
        self.ended.append((number, answer))

    def note(self, kind: str, details: dict[str, object]) -> None:
        self.notes.append((kind, details))


class Bench:
    """Drives one manager. `applied` is the application's applied index, or None if no application is available."""

    def __init__(
        self,
        peer: Peer | None = None,
        *,
        log_bytes: int = 0,
        applied: int | None = 8,
        config: RaftConfig = CONFIG,
    ) -> None:
        self.peer = peer or follower(log=TEN, commit=8)
        self.state = self.peer.state
        self.ports = Ports()
        self.now_ms = 100_000
        self.log_bytes = log_bytes
        self.applied = applied
        self.manager = SnapshotManager(
            self.state, config, self.ports, provenance=lambda: PROVENANCE, log_bytes=log_bytes
        )

    # Events from the engine.

    def poll(self, ms: int = 0) -> Bench:
        """Advances the clock by `ms`, and polls the manager."""
        self.now_ms += ms
        applied = None if self.applied is None else LogIndex(self.applied)
        self.manager.poll(self.now_ms, applied_index=applied, log_bytes=self.log_bytes)
        return self

    def commits(self, index: int) -> Bench:
        """Commits and applies the log up to `index`."""
        self.peer.ask(append(1, self.state.log.last, commit=index))
        self.applied = index
        return self

    def compacted(self, removed_bytes: int) -> Bench:
        """Starts and completes a compaction."""
        self.manager.log_size.compacting(LogIndex(0))
        self.manager.log_size.compacted(removed_bytes)
        return self

    def taking(self) -> Bench:
        """Grows the log until the manager asks the application for a snapshot."""
        self.log_bytes += DUE
        self.poll()
        assert self.ports.asked
        return self

    def offered(self, meta: SnapshotMeta, *, source: int = 1, after: int = 0) -> SnapshotMeta | None:
        return self.manager.offered(
            FetchSnapshot(source=MemberId(source), snapshot=meta, after=WriteSeq(after)), self.now_ms
        )

    def fetching(self, meta: SnapshotMeta | None = None, *, after: int = 0) -> Bench:
        """Delivers a leader's offer, so that the manager starts to fetch that snapshot."""
        assert self.offered(meta or snapshot(1, 20), after=after) is None
        assert self.ports.fetched
        return self

    # Answers to the manager's requests.

    def deliver_slice(
        self,
        size: int = 10,
        *,
        ends: bool = False,
        last: EntryId = AT_8,
        offset: int | None = None,
        job: int | None = None,
        data: bytes | None = None,
    ) -> Bench:
        """Delivers a slice, by default the one that was requested."""
        slice_: Slice = describe(last, self.offset if offset is None else offset, bytes(size), ends=ends)
        data = bytes(size) if data is None else data
        self.manager.slice_arrived(self.job if job is None else job, slice_, memoryview(data), self.now_ms)
        return self

    def lose_slice(self) -> Bench:
        self.manager.slice_lost(self.job, self.now_ms)
        return self

    def reject(self, why: str = "it cannot") -> Bench:
        self.manager.slice_rejected(self.job, why, self.now_ms)
        return self

    def filed(self, step: FileStep, why: str = "", *, job: int | None = None) -> SnapshotMeta | None:
        """Reports a finished step of the thread that writes snapshot files."""
        filed = FileOrderResult(job=self.job if job is None else job, step=step, why=why)
        return self.manager.filed(filed, self.log_bytes, self.now_ms)

    def written(self) -> Bench:
        self.filed(FileStep.WRITTEN)
        return self

    def complete(self, size: int = 10, *, last: EntryId = AT_8) -> SnapshotMeta | None:
        """Delivers and writes the whole snapshot, and gives the file its final name."""
        self.deliver_slice(size, ends=True, last=last).written()
        assert self.orders[-1] == NameSnapshot(job=self.job)
        return self.filed(FileStep.NAMED)

    def fail(self) -> Bench:
        """Rejects the current job, and reports that its file is removed."""
        self.reject()
        self.filed(FileStep.ENDED)
        return self

    # What the manager did.

    @property
    def orders(self) -> list[FileOrder]:
        return self.ports.orders

    @property
    def ends(self) -> list[tuple[str, dict[str, object]]]:
        """The logged events of jobs that have ended."""
        return [note for note in self.ports.notes if note[0] != "snapshot_begun"]

    @property
    def stores(self) -> list[StoreSlice]:
        return [order for order in self.orders if isinstance(order, StoreSlice)]

    @property
    def abandoned_jobs(self) -> list[int]:
        """Jobs whose files were abandoned."""
        return [order.job for order in self.orders if isinstance(order, AbandonSnapshot)]

    @property
    def named(self) -> bool:
        return any(isinstance(order, NameSnapshot) for order in self.orders)

    @property
    def slice_requests(self) -> list[tuple[int, bool]]:
        """Offset of each slice that was asked for, and whether by reference."""
        asked = self.ports.asked or [request for _, _, request in self.ports.fetched]
        return [(each.offset, each.by_reference) for each in asked]

    @property
    def job(self) -> int:
        """The number of the newest job."""
        return max([asked.job for asked in self.ports.asked] + [job for _, job, _ in self.ports.fetched])

    @property
    def offset(self) -> int:
        """The offset of the slice that was requested last."""
        return self.slice_requests[-1][0]
