"""Simulates the socket between a peer and its application: ordered, lossless, and closed when either process ends."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raft_actors.peer.feed import ApplyCall
from raft_actors.protocol.application_messages import AskSlice, ProposeRejection, TermLost
from tests.simulation.sim.timeline import Act, Process

if TYPE_CHECKING:
    from tests.simulation.sim.peer import TimedPeer
    from tests.simulation.sim.server import ServerProcess
    from tests.simulation.sim.world import Simulation


class Link:
    """One connection. Implements `ApplicationLink`."""

    def __init__(self, world: Simulation, peer: TimedPeer, server: ServerProcess) -> None:
        self.peer, self.server = peer, server
        self.is_open = True
        self.applies: set[int] = set()
        """Apply calls that the peer waits for."""
        self._world = world
        self._peer_reads_us = self._server_reads_us = 0

    def apply(self, call: ApplyCall) -> None:
        self.applies.add(call.call_id)
        self.to_server(self.server.peer_applies, self, call, work=True)

    def term_lost(self, news: TermLost) -> None:
        self.to_server(self.server.term_lost, news)

    def ask_slice(self, asked: AskSlice) -> None:
        self.to_server(self.server.peer_asks_slice, self, asked, work=True)

    def proposal_rejected(self, number: int, rejection: ProposeRejection) -> None:
        self.to_server(self.server.peer_rejects, self, number, rejection)

    def to_server(self, act: Act, *arguments: Any, work: bool = False) -> None:
        """Sends a frame to the application. `work` adds processing time to the delay."""
        if self.is_open:
            self._server_reads_us = self._send(self._server_reads_us, self.server, act, arguments, work=work)

    def to_peer(self, act: Act, *arguments: Any) -> None:
        """One frame for the peer."""
        if self.is_open:
            self._peer_reads_us = self._send(self._peer_reads_us, self.peer, act, arguments)

    def close(self) -> None:
        """Closes the link. Both sides still receive what was sent before."""
        if self.is_open:
            self.to_server(self.server.link_ended, self)
            self.to_peer(self.peer.application_gone, self)
            self.is_open = False

    def _send(self, not_before_us: int, to: Process, act: Act, arguments: Any, *, work: bool = False) -> int:
        timeline = self._world.timeline
        at_us = max(not_before_us, timeline.now_us + self._world.socket_us(work=work))
        timeline.after(at_us - timeline.now_us, to, act, *arguments)
        return at_us
