"""A simulated peer under the checks and the faults of the tests. `WatchedEngine` runs the checks after every event."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raft_actors.core.effects import DropReason
from raft_actors.core.events import (
    CompactionRequested,
    Event,
    IncarnationEnded,
    LeaderTimerFired,
    ReleaseRequested,
    ReplyReceived,
    RequestReceived,
    SnapshotStored,
)
from raft_actors.core.messages import AppendEntriesReply, Envelope, overtakes_write
from raft_actors.core.types import EntryId, LogIndex, MemberId, RequestId, RpcId
from raft_actors.errors import StorageFailed
from raft_actors.peer.daemons.queues import Job
from raft_actors.peer.delivery.state_hash import HashReport
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.snapshots import SaveAnswer, Saved
from raft_actors.protocol import application_messages
from raft_actors.simulation.member.timed_peer import TimedPeer
from raft_actors.storage.interface import Storage
from tests.simulation.group.administration import AdministeredPeer
from tests.simulation.group.checks import Violation
from tests.simulation.sim.writers import FaultyLogWriter, FaultySnapshotWriter

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember
    from tests.simulation.sim.world import Simulation

LATE_OR_FOREIGN: Final = frozenset(
    reason.value
    for reason in (DropReason.OLD_INCARNATION, DropReason.STALE_REPLY, DropReason.STALE_REQUEST, DropReason.NOT_A_VOTER)
)
"""The only reasons to drop a correct peer's message: the message is late, or its sender's disk does not count."""


class WatchedEngine(PeerEngine):
    """The real engine, which also reports each event to the simulation."""

    def __init__(self, process: WatchedPeer, **parts: Any) -> None:
        self._process = process
        self._world = process.world
        self._answered_ms: int | None = None
        """When the server last answered an apply call."""
        super().__init__(check_every_event=self._world.options.check_every_event, **parts)

    def applied(self, call_id: int, answer: application_messages.ApplyAnswer | None) -> None:
        if answer is not None:
            self._answered_ms = self.now_ms()
        super().applied(call_id, answer)

    def heartbeat_due(self) -> None:
        """Checks that a leader counts no time in which its server has been silent for long."""
        leading, before_ms = self.state.leading, self.state.log_time_ms
        silence_ms_max = max(1_000, self.state.settings.election_timeout_ms_min)
        is_unserved = leading is not None and (
            self._answered_ms is None or leading.counted_ms >= self._answered_ms + silence_ms_max
        )
        super().heartbeat_due()
        if is_unserved:
            self._world.count("log time stood still without a server")
            if self.state.log_time_ms != before_ms:
                raise Violation("log time needs a server", f"{self._process.name} counted while its server was silent")

    def handle(self, event: Event) -> None:
        if type(event) is RequestReceived:
            self._process.received[event.request_id] = event.envelope, self.state.log.last
        if type(event) is SnapshotStored:
            self._world.watch.snapshot_stored(self.state, event.snapshot)
        if type(event) is LeaderTimerFired and (leading := self.state.leading) is not None:
            self._world.count("a timer fed the standbys" if leading.standbys else "a timer sent early heartbeats")
        if type(event) is ReleaseRequested:
            self._world.count("covered entries released from memory")
        if type(event) is CompactionRequested:
            self._world.count("idle log compacted to the newest snapshot")
        if type(event) is ReplyReceived:
            observed = self._world.watch.before_reply(self.state, event)
            PeerEngine.handle(self, event)
            self._world.watch.after_reply(self.state, event, observed)
        elif type(event) is IncarnationEnded and self.state.leader is not None:
            PeerEngine.handle(self, event)
            if self.state.leader is None:
                self._world.count("leader given up at the news of its end")
        else:
            PeerEngine.handle(self, event)
        self._world.after_event(self._process, event)
        if not LATE_OR_FOREIGN.issuperset(self.dropped):
            raise Violation("correct peers are obeyed", f"{self._process.name} has dropped {dict(self.dropped)}")


class WatchedPeer(AdministeredPeer, TimedPeer):
    """One run of a peer's process."""

    member: FaultyMember
    world: Simulation
    log_writer: FaultyLogWriter
    snapshot_writer: FaultySnapshotWriter

    def __init__(self, member: FaultyMember, storage: Storage) -> None:
        self.open_rpcs: dict[RpcId, tuple[MemberId, int]] = {}
        """The callee of each Raft request that has not ended, and when it was sent."""
        self.received: dict[RequestId, tuple[Envelope, EntryId]] = {}
        """Each unanswered request, and this peer's last entry when it arrived."""
        self.has_saved = False
        """Whether a requested snapshot has succeeded."""
        self.commit_index = 0
        self.configured_at = LogIndex(0)
        """The index of the peer's latest configuration."""
        self._heard_us = 0
        """When the last news so far comes out of the inbox."""
        self._timeline = member.world.timeline
        self._rng = member.world.rng
        super().__init__(member, storage, partial(WatchedEngine, self))
        self.name = member.name

    # -- disk ---------------------------------------------------------------------------------------------------------

    def _new_writers(self) -> tuple[FaultyLogWriter, FaultySnapshotWriter]:
        log_writer = FaultyLogWriter(self)
        return log_writer, FaultySnapshotWriter(self, log_writer)

    def works(self) -> list[Callable[[], object]]:
        """Returns the unfinished disk operations, in random order."""
        works: list[Callable[[], object]] = [self.log_writer.perform, self.snapshot_writer.perform]
        self._rng.shuffle(works)
        return works

    def _disk_failed(self, why: str, failure: StorageFailed) -> None:
        """Ends the process, once the request for the unreadable snapshot is answered."""
        self.world.log_event(self.name, why)
        self._timeline.after(0, self, self.member.disk_failed)

    def save_ended(self, number: int, answer: SaveAnswer) -> None:
        super().save_ended(number, answer)
        if isinstance(answer, Saved):
            self.has_saved = True
            self.world.count("snapshot asked for by hand")

    def run(self, job: Job) -> None:
        """Runs another thread's job after the inbox delay, preserving the order."""
        inbox_us = self.world.options.inbox_us[1]
        if not inbox_us:
            job(self.engine)
            return
        now_us = self._timeline.now_us
        self._heard_us = max(self._heard_us, now_us + int(self._rng.random() * inbox_us))
        self._timeline.after(self._heard_us - now_us, self, job, self.engine)

    # -- network ------------------------------------------------------------------------------------------------------

    def call(self, rpc_id: RpcId, envelope: Envelope) -> None:
        if self.log_writer.is_reporting_durable:
            self.world.count("message held for its write")
        self.open_rpcs[rpc_id] = envelope.to, self._timeline.now_us
        super().call(rpc_id, envelope)

    def _call_ended(self, rpc_id: RpcId, to: MemberId, content: Any) -> None:
        del self.open_rpcs[rpc_id]
        super()._call_ended(rpc_id, to, content)

    def answer(self, request_id: RequestId, envelope: Envelope | None) -> None:
        super().answer(request_id, envelope)
        request, own_last = self.received.pop(request_id)
        if envelope is not None:
            if self.log_writer.is_reporting_durable:
                self.world.count("message held for its write")
            self.world.watch.answers(request, own_last, envelope)
            if isinstance(envelope.message, AppendEntriesReply) and overtakes_write(envelope.message):
                self.world.watch.overtook(self.log_writer.pending_records, self.engine.capacity.pressure)

    def report_hashes(self, to: MemberId, report: HashReport) -> None:
        if report.agreed:
            self.world.count("state hash agreed")
        super().report_hashes(to, report)
