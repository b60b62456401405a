"""A peer process on the timeline: schedules the writes and the timers of a `PeerProcess`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.environment import LinkToServer
from raft_actors.protocol.application_messages import ReadAnswer, ReadRequest
from raft_actors.simulation.member.peer import PeerProcess
from raft_actors.simulation.member.surroundings import PeerCall, TimedMember, TimedSurroundings
from raft_actors.simulation.member.timers import SimulatedTimers
from raft_actors.simulation.member.writers import TimedLogWriter, TimedSnapshotWriter
from raft_actors.storage.interface import Storage


class TimedPeer(PeerProcess):
    """One run of a peer's process."""

    member: TimedMember
    world: TimedSurroundings
    log_writer: TimedLogWriter

    def __init__(
        self, member: TimedMember, storage: Storage, make_engine: Callable[..., PeerEngine] = PeerEngine
    ) -> None:
        self.open_links: list[LinkToServer] = []
        """The connections of servers, attached or not."""
        self._timers: SimulatedTimers | None = None
        """None while the engine is being created."""
        super().__init__(member, storage, make_engine)
        self._timers = SimulatedTimers(member, self)

    def _new_writers(self) -> tuple[TimedLogWriter, TimedSnapshotWriter]:
        log_writer = TimedLogWriter(self.member, self.storage, self, self.run)
        return log_writer, TimedSnapshotWriter(self.member, self.storage, self, self.run, log_writer)

    def end(self) -> None:
        super().end()
        for call in self.unread_calls():
            self.world.network.fail(call, is_callee_dead=True)
        for link in list(self.open_links):
            link.close()

    def unread_calls(self) -> list[PeerCall]:
        """Returns the calls that have arrived while this process was paused."""
        return [arguments[0] for act, arguments in self.backlog if act == self.receive]

    def note(self, kind: str, details: dict[str, object]) -> None:
        """A run has true times, but the engine has measured by its member's clock."""
        if isinstance(ms := details.get("ms"), int):
            details = details | {"ms": self.member.clock.true_ms_since(self.member.clock.now_ms() - ms)}
        super().note(kind, details)

    def tick_soon(self) -> None:
        if self._timers is not None:
            self._timers.tick_soon()

    def timers_changed(self, *, is_redrawn: bool = False) -> None:
        if self._timers is not None:
            self._timers.changed()

    def receive(self, call: PeerCall, content: Any) -> None:
        assert self._timers is not None, "a process that is being created gets no request"
        super().receive(call, content)
        if self.open_requests:
            self._timers.request_waits(self.member.clock.now_ms())

    def server_reads(self, request: ReadRequest, known: Callable[[ReadAnswer | None], object]) -> None:
        """Like `read`, but abandons a read that no majority confirms in time."""
        assert self._timers is not None, "a process that is being created gets no request"
        read_id = self.read(request, known)
        if read_id is not None:
            self._timers.read_began(read_id)
