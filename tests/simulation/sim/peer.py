"""A peer process on the simulator's timeline: schedules the work of a `PeerProcess`, and can be paused.

`WatchedEngine` runs the checks after every event.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from raft_actors.core.effects import DropReason
from raft_actors.core.events import (
    CompactionRequested,
    Event,
    IncarnationEnded,
    ReleaseRequested,
    ReplyReceived,
    SnapshotStored,
    StandbysDue,
)
from raft_actors.core.messages import Envelope
from raft_actors.core.types import LogIndex, MemberId, RpcId
from raft_actors.errors import SnapshotDamaged
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.peer import ASK_TIMEOUT_MS
from raft_actors.peer.snapshots import SaveAnswer, Saved
from raft_actors.protocol import application_messages
from raft_actors.protocol.slices import SliceRequest
from raft_actors.storage.interface import Storage
from tests.simulation.group.checks import Violation
from tests.simulation.group.peer import Asked, PeerProcess
from tests.simulation.group.transfers import Found
from tests.simulation.group.world import Call
from tests.simulation.sim.link import Link
from tests.simulation.sim.options import Range
from tests.simulation.sim.timeline import Act, Process
from tests.simulation.sim.timers import Timers
from tests.simulation.sim.writers import TimedLogWriter, TimedSnapshotWriter

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember
    from tests.simulation.sim.world import Simulation

LATE_OR_FOREIGN: Final = frozenset(
    reason.value for reason in (DropReason.OLD_INCARNATION, DropReason.STALE_REPLY, DropReason.NOT_A_VOTER)
)
"""The only reasons to drop a correct peer's message: the message is late, or its sender's disk does not count."""


class WatchedEngine(PeerEngine):
    """The real engine, which also reports each event to the simulation."""

    def __init__(self, process: TimedPeer, **parts: Any) -> None:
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
        if type(event) is SnapshotStored:
            self._world.watch.snapshot_stored(self.state, event.snapshot)
        if type(event) is StandbysDue:
            self._world.count("a timer fed the standbys")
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


class TimedPeer(PeerProcess, Process):
    """One run of a peer's process."""

    member: FaultyMember
    world: Simulation
    log_writer: TimedLogWriter

    def __init__(self, member: FaultyMember, storage: Storage) -> None:
        Process.__init__(self, member.name)
        self.handles: dict[MemberId, FaultyMember] = {}
        """Stale handles of replaced machines, by slot."""
        self.links: list[Link] = []
        """All links so far. Closing one twice is harmless."""
        self.open_calls: dict[Call, int] = {}
        """Calls to other peers that have not ended, and when they were made."""
        self.has_saved = False
        """Whether a requested snapshot has succeeded."""
        self.commit_index = 0
        self.configured_at = LogIndex(0)
        """The index of the peer's latest configuration."""
        self._heard_us = 0
        """When the last news so far comes out of the inbox."""
        self._timers: Timers | None = None
        """None: the engine is being made."""
        self._timeline = member.world.timeline
        self._rng = member.world.rng
        super().__init__(member, storage, partial(WatchedEngine, self), TimedLogWriter, TimedSnapshotWriter)
        self._timers = Timers(self)

    def unread_calls(self) -> list[Call]:
        """Returns the calls that have arrived while this process was paused."""
        return [arguments[0] for act, arguments in self.backlog if act == self.receive]

    def tick_soon(self) -> None:
        if self._timers is not None:
            self._timers.tick_soon()

    def timers_changed(self, *, is_redrawn: bool = False) -> None:
        if self._timers is not None:
            self._timers.changed()

    # -- disk ---------------------------------------------------------------------------------------------------------

    def works(self) -> list[Callable[[], object]]:
        """Returns the unfinished disk operations, in random order."""
        works: list[Callable[[], object]] = [self.log_writer.perform, self.snapshot_writer.perform]
        self._rng.shuffle(works)
        return works

    def disk_us(self, usual: Range) -> int:
        """Returns the duration of a disk operation that starts now."""
        options = self.world.options
        stalls = self.member.stalled or (options.stall_probability and self._rng.random() < options.stall_probability)
        least, most = options.stall_us if stalls else usual
        took_us = least + int(self._rng.random() * (most - least))
        if took_us * 2 > options.config.check_quorum_ms * 1000:
            self.world.count("disk stalled for long")
        return took_us

    def read_slice(self, request: SliceRequest) -> Found | None:
        """A file that cannot be read any more is renewed, or ends the process once the request is answered."""
        try:
            return super().read_slice(request)
        except (SnapshotDamaged, OSError) as damage:
            self.world.log_event(self.name, str(damage))
            if not self.engine.renew_unreadable_snapshot(request.index, request.asker, str(damage)):
                self._timeline.after(0, self, self.member.disk_failed)
            return None

    def save_ended(self, number: int, answer: SaveAnswer) -> None:
        super().save_ended(number, answer)
        if isinstance(answer, Saved):
            self.has_saved = True
            self.world.count("snapshot asked for by hand")

    def hears(self, act: Act, *arguments: Any) -> None:
        """Runs a notification from another thread after the inbox delay, preserving the order."""
        inbox_us = self.world.options.inbox_us[1]
        if not inbox_us:
            act(*arguments)
            return
        now_us = self._timeline.now_us
        self._heard_us = max(self._heard_us, now_us + int(self._rng.random() * inbox_us))
        self._timeline.after(self._heard_us - now_us, self, act, *arguments)

    # -- network ------------------------------------------------------------------------------------------------------

    def call(self, rpc_id: RpcId, envelope: Envelope) -> None:
        if self.log_writer.tells_durable:
            self.world.count("message held for its write")
        super().call(rpc_id, envelope)

    def _reply(self, asked: Asked, envelope: Envelope | None) -> None:
        if self.member.clock.now_ms() - asked.received_ms >= self.world.options.config.rpc_deadline_ms:
            envelope = None  # the thread that carried the request has given up
        if envelope is not None:
            if self.log_writer.tells_durable:
                self.world.count("message held for its write")
            self.world.watch.answers(asked.request, asked.own_last, envelope)
        super()._reply(asked, envelope)

    # -- application --------------------------------------------------------------------------------------------------

    def application_attaches(self, link: Link, request: application_messages.Attach) -> None:
        """Attaches an application, and disconnects the previous one."""
        before = self.link
        if before is not None and before is not link:
            before.close()
        answer = self.engine.attach(request)
        self.link = link if isinstance(answer, application_messages.Attached) else None
        link.to_server(link.server.peer_attached, link, answer)

    def application_applied(self, link: Link, call_id: int, answer: application_messages.ApplyAnswer) -> None:
        """An apply call was answered."""
        if call_id in link.applies:
            link.applies.discard(call_id)
            self.engine.applied(call_id, answer)

    def application_reads(self, link: Link, number: int, request: application_messages.ReadRequest) -> None:
        """Handles the application's request for a read index."""
        assert self._timers is not None, "a process that is being made is asked nothing"
        read_id = self.read(request, partial(link.to_server, link.server.read_answered, link, number))
        if read_id is not None:
            clock = self.member.clock
            late_us = clock.until_us(clock.now_ms() + ASK_TIMEOUT_MS) + self._timers.interval_us()
            self._timeline.after(late_us, self, self.abandon_read, read_id)

    def application_reads_slice(self, link: Link, number: int, request: SliceRequest) -> None:
        """Handles the application's request for a slice of the snapshot that it restores."""
        link.to_server(link.server.restoring.arrives, link, number, request.by_reference, self.read_slice(request))

    def application_gone(self, link: Link) -> None:
        """This link has ended."""
        applies, link.applies = sorted(link.applies), set()
        for call_id in applies:
            self.engine.applied(call_id, None)
        if self.link is link:
            self.link = None
            self.engine.application_gone()
