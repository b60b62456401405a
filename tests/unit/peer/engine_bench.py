"""Runs a `PeerEngine` without threads or a disk.

`Bench` drives one engine with a manual clock, and `bench.ports` records what the engine asks for. By default the log
holds entries 5 to 10, and the newest snapshot is at index 8.
"""

from __future__ import annotations

import random

from raft_actors.config import RaftConfig
from raft_actors.core.effects import Persist
from raft_actors.core.entries import Genesis
from raft_actors.core.events import RequestReceived
from raft_actors.core.messages import Envelope
from raft_actors.core.types import DirectoryId, EntryId, LogIndex, MemberId, RequestId, RpcId
from raft_actors.peer.delivery.feed import ApplyCall
from raft_actors.peer.delivery.state_hash import HashReport
from raft_actors.peer.effect_runner import _fetched
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.environment import Fetched
from raft_actors.peer.snapshots.files import FileOrderResult, FileStep
from raft_actors.protocol.application_messages import (
    Attach,
    Attached,
    ClusterId,
    Epoch,
    ProposeAnswer,
    Provenance,
    Restore,
)
from raft_actors.protocol.slices import SLICE, describe
from tests.support.core.builders import CLUSTER_ID, Peer, append, configuration, incarnation, offer, restored, snapshot
from tests.unit.peer import snapshot_bench
from tests.unit.peer.snapshot_bench import CONFIG, TEN

OURS = ClusterId(CLUSTER_ID)


class Ports(snapshot_bench.Ports):
    """Also records the engine's requests that do not concern snapshots."""

    def __init__(self) -> None:
        super().__init__()
        self.writes: list[Persist] = []
        self.compactions: list[int] = []
        self.applies: list[ApplyCall] = []
        self.proposed: dict[int, ProposeAnswer] = {}
        self.cuts = 0
        self.caught_up_at: list[LogIndex] = []
        self.reports: list[HashReport] = []
        self.invited: list[tuple[MemberId, DirectoryId]] = []
        self.others: tuple[MemberId, ...] = ()
        self.ticks_wanted = 0

    def write(self, persist: Persist) -> None:
        self.writes.append(persist)

    def compact(self, to: LogIndex) -> None:
        self.compactions.append(to)

    def apply(self, call: ApplyCall) -> None:
        self.applies.append(call)

    def caught_up(self, index: LogIndex) -> None:
        self.caught_up_at.append(index)

    def disconnect_server(self) -> None:
        self.cuts += 1

    def report_hashes(self, to: MemberId, report: HashReport) -> None:
        self.reports.append(report)

    def failed(self, why: str) -> None:
        raise AssertionError(why)

    def call(self, rpc_id: RpcId, envelope: Envelope) -> None: ...

    def answer(self, request_id: RequestId, envelope: Envelope | None) -> None: ...

    def proposal_ended(self, proposal_id: int, answer: ProposeAnswer) -> None:
        self.proposed[proposal_id] = answer

    def invite(self, to: MemberId, directory_id: DirectoryId) -> None:
        self.invited.append((to, directory_id))

    def others_changed(self, others: tuple[MemberId, ...]) -> None:
        self.others = others

    def tick_soon(self) -> None:
        self.ticks_wanted += 1

    def timers_changed(self, *, is_redrawn: bool = False) -> None: ...


class Bench:
    """An engine on the state of a peer that has just started, and its clock."""

    def __init__(
        self,
        peer: Peer | None = None,
        *,
        log_bytes: int = 0,
        check_every_event: bool = False,
        has_user_class: bool = False,
        config: RaftConfig = CONFIG,
    ) -> None:
        self.at_ms = 1_000
        self.ports = Ports()
        self.engine = PeerEngine(
            state=(peer or compacted()).state,
            genesis=Genesis(
                cluster_id=CLUSTER_ID, group="test", configuration=configuration(range(3)), settings=b"settings"
            ),
            config=config,
            clock=self,
            rng=random.Random(1),
            ports=self.ports,
            log_bytes=log_bytes,
            check_every_event=check_every_event,
            has_user_class=has_user_class,
        )

    def now_ms(self) -> int:
        return self.at_ms

    def receive(self, message: object, sender: int = 1) -> None:
        envelope = Envelope(
            cluster_id=CLUSTER_ID,
            sender=MemberId(sender),
            incarnation=incarnation(sender),
            to=MemberId(0),
            message=message,  # type: ignore[arg-type]
        )
        self.engine.handle(RequestReceived(now_ms=self.at_ms, request_id=RequestId(1), envelope=envelope))

    def commit(self, index: int) -> None:
        self.receive(append(1, self.engine.state.log.last, commit=index))

    def attach(
        self, applied: int = 0, *, cluster: ClusterId | None = OURS, provenance: Provenance | None = None
    ) -> Attached | Restore:
        return self.engine.attach(
            Attach(
                epoch=Epoch(bytes(16)),
                cluster_id=cluster,
                applied_index=LogIndex(applied),
                hash_points=(),
                provenance=provenance,
            )
        )

    def fetched(self, last: EntryId, fetched: Fetched | None = None) -> None:
        """Answers the pending fetch with the whole snapshot, or with the given result."""
        _, job, request = self.ports.fetched[-1]
        _fetched(
            job,
            request,
            fetched or (SLICE.encode(describe(last, 0, b"state", ends=True)), memoryview(b"state")),
            self.engine,
        )

    def install(self, term: int, index: int) -> None:
        """A leader offers a snapshot, which is fetched and written."""
        self.receive(offer(1, snapshot(term, index)))
        self.fetched(EntryId(term, index))
        _, job, _ = self.ports.fetched[-1]
        for step in (FileStep.WRITTEN, FileStep.NAMED):
            self.engine.filed(FileOrderResult(job=job, step=step))


def compacted() -> Peer:
    """Returns a peer whose log holds entries 5 to 10, with a snapshot at index 8."""
    return restored(log=TEN[4:], base=EntryId(1, 4), taken=snapshot(1, 8))
