"""A client's call to a simulated server, from the request to its one outcome."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raft_actors.application.applier import Applier
from raft_actors.faults.model.rules import Message, Part
from raft_actors.simulation.durations import draw_us
from raft_actors.simulation.member.member import SimulatedMember
from raft_actors.simulation.member.server import ServerProcess
from raft_actors.simulation.network import SimulatedNetwork
from raft_actors.simulation.observer import ObservedCall
from raft_actors.simulation.timeline import SimulatedProcess


class ClientCall:
    """One call. `done` gets the server's answer, or None if the call has failed."""

    def __init__(
        self,
        network: SimulatedNetwork,
        label: str,
        caller: SimulatedProcess | None,
        member: SimulatedMember,
        method: str,
        done: Callable[[bytes | None], object],
    ) -> None:
        self._world = member.world
        self._network = network
        self._label = label
        self._caller = caller
        self._member = member
        self._method = method
        self._done = done
        self._observed = ObservedCall()
        self._is_open = True
        self._has_socket = member.application is not None
        self._has_run = False
        self._applier: Applier | None = None
        """The applier that has got the first copy of the request."""

    def begin(self, data: bytes, operations: int) -> None:
        """Sends the request, which carries this many operations."""
        member_id = self._member.member_id
        report = self._world.observer.call_began(self._label, member_id, self._method, data, operations)
        self._observed = ObservedCall(report)
        message = Message(self._label, f"s{member_id}", self._method, Part.REQUEST)
        latency_ms = self._world.durations.client_ms
        self._observed.copies = self._network.send(message, data, latency_ms, None, self._arrive, self._lose)

    def _arrive(self, data: bytes) -> None:
        server = self._member.application
        if server is not None and (step_us := self._world.step_us()):
            self._world.timeline.after(step_us, None, self._run, server, data)
        else:
            self._run(server, data)

    def _run(self, server: ServerProcess | None, data: bytes) -> None:
        if server is None or not server.alive:
            self._fail()
        elif self._may_run_on(server.applier):
            server.handle(server.receive, self._method, data, self._reply, self._fail)

    def _may_run_on(self, applier: Applier | None) -> bool:
        """Ray runs a call in only one process, so a duplicate must not reach a restarted server."""
        if self._has_run:
            return applier is not None and applier is self._applier
        self._has_run, self._applier = True, applier
        return True

    def _reply(self, answer: bytes) -> None:
        message = Message(f"s{self._member.member_id}", self._label, self._method, Part.REPLY)
        arrive = partial(self._end, "ok")
        self._network.send(message, answer, self._world.durations.client_ms, self._caller, arrive, self._lose)

    def _lose(self, delay_us: int) -> None:
        self._observed.lost(self._world.timeline.now_us, delay_us)
        self._world.timeline.after(delay_us, self._caller, self._end, "dropped", None)

    def _fail(self) -> None:
        """A socket closes at once. A call to a server that was dead already goes through Ray, which takes longer."""
        durations = self._world.durations
        delay_us = draw_us(self._world.rng, durations.client_ms if self._has_socket else durations.dead_call_ms)
        self._world.timeline.after(delay_us, self._caller, self._end, "unavailable", None)

    def _end(self, outcome: str, answer: bytes | None) -> None:
        if self._is_open:
            self._is_open = False
            self._observed.ended(outcome)
            self._done(answer)
