"""A simulated member: starts, kills and pauses its two processes, and routes the messages that arrive."""

from __future__ import annotations

from typing import Any

from raft_actors.core.types import MemberId
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.status import PeerState, not_running
from raft_actors.protocol.application_messages import NotReady
from raft_actors.server.applier import Applier
from raft_actors.server.machine import MachineSource
from raft_actors.server.settings import HostLimits
from raft_actors.simulation.durations import draw_us
from raft_actors.simulation.member.invitable import InvitableMember
from raft_actors.simulation.member.memory_storage import MemoryDisk, MemoryStorage
from raft_actors.simulation.member.server import ServerProcess, ServersMember
from raft_actors.simulation.member.surroundings import PeerCall, TimedSurroundings
from raft_actors.simulation.member.timed_peer import TimedPeer
from raft_actors.simulation.observer import ProcessKind
from raft_actors.simulation.timeline import MemberClock, SimulatedProcess
from raft_actors.storage.interface import Storage


class SimulatedMember(ServersMember, InvitableMember):
    """One machine, whose disk outlives its processes. `only` selects the peer or the server, and None both."""

    def __init__(
        self,
        world: TimedSurroundings,
        member_id: MemberId,
        clock: MemberClock,
        disk: MemoryDisk,
        make_machine: MachineSource,
    ) -> None:
        super().__init__(world, member_id, clock)
        self.disk = disk
        self.peer: TimedPeer | None = None
        self.application: ServerProcess | None = None
        self.failure: str | None = None
        """Why the engine has stopped this member. Its peer then stays down."""
        self.machine_error: BaseException | None = None
        """The exception of the user's class, if that was the reason."""
        self.is_retired = False
        """Whether the machine is switched off permanently."""
        self.is_empty_paused = False
        """Whether the process that waits for an invitation is paused."""
        self._make_machine = make_machine

    @property
    def engine(self) -> PeerEngine | None:
        return None if self.peer is None else self.peer.engine

    @property
    def applier(self) -> Applier | None:
        """The running server's applier."""
        return None if self.application is None else self.application.applier

    # -- faults -------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Starts the processes that are down."""
        self.start_peer()
        self.start_server()

    def kill(self, only: ProcessKind | None = None) -> None:
        """Kills processes. They stay down until `start`."""
        if only != "peer":
            self.kill_server()
        if only != "server":
            self.kill_peer()

    def pause(self, only: ProcessKind | None = None) -> None:
        """Pauses running processes, as SIGSTOP does."""
        self.is_empty_paused |= only != "server" and self.empty is not None
        for process in self._processes(only):
            process.paused = True

    def resume(self, only: ProcessKind | None = None) -> None:
        """Resumes paused processes."""
        self.is_empty_paused &= only == "server"
        for process in self._processes(only):
            if process.paused:
                self.world.timeline.resume(process)

    def fail(self, why: str) -> None:
        """Ends the peer permanently, once its engine has finished the current event."""
        self.failure = self.failure or why
        if self.application is not None:
            self.machine_error = self.machine_error or self.application.server.machine_error
        self.world.timeline.after(0, None, self.kill_peer)

    def _processes(self, only: ProcessKind | None) -> list[SimulatedProcess]:
        processes = {"peer": self.peer, "server": self.application}
        return [process for kind, process in processes.items() if process is not None and only in (None, kind)]

    # -- the peer -----------------------------------------------------------------------------------------------------

    def start_peer(self) -> None:
        if self.peer is None and self.empty is None and self.failure is None and not self.is_retired:
            storage = MemoryStorage.open(self.disk, group=self.world.genesis.group, member_id=self.number)
            genesis = self.world.genesis
            self.start_on(storage, genesis if genesis.configuration.find_directory(self.disk.directory_id) else None)

    def _run_peer(self, storage: Storage) -> None:
        self.peer = peer = self._new_peer(storage)
        self.world.observer.process_started(self.member_id, "peer")
        peer.say_hello(other.member_id for other in peer.engine.state.configurations.others(self.number))

    def _new_peer(self, storage: Storage) -> TimedPeer:
        return TimedPeer(self, storage)

    def kill_peer(self) -> None:
        """Kills the peer. A write that has not ended is lost."""
        if self.empty is not None:
            self.empty.close()
        self.empty, self.is_empty_paused = None, False
        if self.peer is not None:
            self.peer.storage.close()
            self._end_peer(self.peer)

    def _end_peer(self, peer: TimedPeer) -> None:
        self.peer = None
        peer.end()
        if self.application is not None:
            self.application.process_ended(peer)

    # -- the server ---------------------------------------------------------------------------------------------------

    def start_server(self) -> None:
        if self.application is None and not self.is_retired:
            self.application = self._new_server()
            self.world.observer.process_started(self.member_id, "server")

    def _new_server(self) -> ServerProcess:
        limits = HostLimits(proposal_bytes_max=self.world.config.proposal_bytes_max)
        process = ServerProcess(self, self._make_machine, limits)
        process.server.make_applier = self.world.make_applier
        return process

    def kill_server(self) -> None:
        """Kills the server, which loses its state."""
        server, self.application = self.application, None
        if server is not None:
            server.end()
            self.world.observer.process_ended(self.member_id, "server")

    def restart_server(self) -> None:
        self.kill_server()
        self.world.timeline.after(draw_us(self.world.rng, self.world.durations.restart_ms), None, self.start_server)

    def refusal(self) -> NotReady | None:
        return None if self.failure is None else not_running(self.number, PeerState.FAILED, self.failure)

    # -- what arrives -------------------------------------------------------------------------------------------------

    def arrives(self, call: PeerCall, content: Any) -> None:
        if self.is_empty_paused:
            self.world.network.fail(call)  # the leader repeats its invitation
        elif self.empty is not None:
            self._empty_is_called(call, content)
        elif self.peer is None:
            self.world.network.fail(call, is_callee_dead=True)
        else:
            self.peer.handle(self.peer.receive, call, content)

    def notified(self, method: str, content: Any) -> bool:
        if self.peer is not None:
            self.peer.handle(self.peer.notified, method, content)
        return self.peer is not None
