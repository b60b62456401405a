"""A client's call to a simulated server, from the request to its one outcome."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from raft_actors.faults.model.rules import Message, Part
from raft_actors.server.applier import Applier
from raft_actors.simulation.durations import draw_us
from raft_actors.simulation.member.member import SimulatedMember
from raft_actors.simulation.member.server import ServerProcess
from raft_actors.simulation.member.surroundings import SimulatedCall
from raft_actors.simulation.network import Arrive, SimulatedNetwork
from raft_actors.simulation.observer import ObservedCall
from raft_actors.simulation.timeline import SimulatedProcess


@dataclass(slots=True, eq=False)
class ClientCall(SimulatedCall):
    """One call of the client with this label."""

    _network: SimulatedNetwork
    _label: str
    _member: SimulatedMember
    _has_socket: bool = False
    _has_run: bool = False
    _applier: Applier | None = None
    """The applier that has got the first copy of the request."""

    def begin(self, data: bytes, operations: int) -> None:
        """Sends the request, which carries this many operations."""
        world, member_id = self._member.world, self._member.member_id
        self._has_socket = self._member.application is not None
        self.observed = ObservedCall(world.observer.call_began(self._label, member_id, self.method, data, operations))
        message = Message(self._label, f"s{member_id}", self.method, Part.REQUEST)
        self.observed.copies = self._send(message, data, None, self._arrive)

    def _arrive(self, data: bytes) -> None:
        world, server = self._member.world, self._member.application
        if server is not None and (step_us := world.step_us()):
            world.timeline.after(step_us, None, self._run, server, data)
        else:
            self._run(server, data)

    def _run(self, server: ServerProcess | None, data: bytes) -> None:
        if server is None or not server.alive:
            self._fail()
        elif self._may_run_on(server.applier):
            server.handle(server.receive, self.method, data, self._reply, self._fail)

    def _may_run_on(self, applier: Applier | None) -> bool:
        """Ray runs a call in only one process, so a duplicate must not reach a restarted server."""
        if self._has_run:
            return applier is not None and applier is self._applier
        self._has_run, self._applier = True, applier
        return True

    def _reply(self, answer: bytes) -> None:
        message = Message(f"s{self._member.member_id}", self._label, self.method, Part.REPLY)
        self._send(message, answer, self.caller, partial(self.end, "ok"))

    def _send(self, message: Message, data: bytes, receiver: SimulatedProcess | None, arrive: Arrive) -> int:
        latency_ms, lost = self._member.world.durations.client_ms, partial(self._network.lose, self)
        return self._network.send(message, data, latency_ms, receiver, arrive, lost)

    def _fail(self) -> None:
        """A socket closes at once. A call to a server that was dead already goes through Ray, which takes longer."""
        world = self._member.world
        delay_us = draw_us(world.rng, world.durations.client_ms if self._has_socket else world.durations.dead_call_ms)
        world.timeline.after(delay_us, self.caller, self.end, "unavailable", None)
