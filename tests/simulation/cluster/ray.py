"""The simulated Ray: nodes that join, drain, hang and die, and named actors that Ray restarts where their pins allow.

Never:  a decision of the keeper, or what a member does. A world supplies its members and disks as a `Workload`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any, Final, Literal, Protocol

from raft_actors.cluster.keeper.ports import Pace
from raft_actors.cluster.members import placement
from raft_actors.cluster.members.descriptions import ALIVE
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.config import ArchiveOptions
from raft_actors.core.events import ChangeRequested, TransferRequested
from raft_actors.core.types import MemberId
from raft_actors.peer.membership import Membership
from raft_actors.storage.inspection import DirectoryContent
from tests.simulation.cluster.autoscaler import Autoscaler
from tests.simulation.cluster.ports import CALL_S, Observer, SimulatedKeeper
from tests.simulation.cluster.processes import Condition, Process, sleep
from tests.simulation.cluster.simulation import Simulation

DETECTION_S: Final = (1.0, 15.0)
"""How long Ray takes to declare a killed node dead."""
DRAIN_S_MAX: Final = 120.0
"""When a node stops whose drain has no deadline."""
RESTART_S_MIN: Final = 0.5


class Peer(Protocol):
    """One process of a member, which has opened its data directory. The methods answer the keeper's calls."""

    def status(self) -> dict[str, Any]: ...
    def bootstrap(self, record: bytes) -> str | None: ...
    def membership(self) -> Membership | None: ...
    def ask(self, request: ChangeRequested | TransferRequested) -> object: ...
    def server_failure(self) -> str | None: ...
    def prepare_to_leave(self) -> None: ...
    def stop(self) -> None: ...


class Workload(Protocol):
    """What runs on the machines: the members, the tasks that inspect a disk, and the restorer."""

    def start_peer(self, actor: Actor, machine: Machine) -> Peer: ...
    def probe(self, machine: Machine, node: RayNode) -> NodeReport: ...
    def read(self, machine: Machine, found: FoundDirectory) -> DirectoryContent | str: ...
    def read_settings(self, machine: Machine, found: FoundDirectory) -> bytes | str | None: ...
    def quarantine(self, machine: Machine, found: FoundDirectory) -> str | None: ...
    def new_restorer(self, machine: Machine, options: GroupOptions) -> Any: ...
    def probe_archive(self, node: RayNode) -> None: ...


@dataclass(eq=False, kw_only=True)
class Machine:
    """A computer that runs at most one Ray node. The node gets a new id at each boot."""

    disk: Any = field(default_factory=dict)
    """Belongs to the workload: the model's directories by member id, or the path of a real folder."""
    is_persistent: bool = True
    """False for a container, whose disk is emptied when its node dies."""
    labels: Mapping[str, str] = field(default_factory=dict)
    is_head: bool = False
    has_gpu: bool = False
    is_broken: bool = False
    """Whether every member fails to start here, although the node's probe finds no problem."""
    fails_probe: bool = False
    """Whether the keeper's test write fails here, although a member that runs here notices nothing."""
    restore_fault_s: tuple[float, float] = (math.inf, math.inf)
    """A server that begins to restore between these two times keeps failing until the second."""
    disk_fault: Literal["stuck", "failing"] | None = None
    """Whether every write to the disk hangs, or fails with EIO."""
    disk_fault_s: tuple[float, float] = (math.inf, -math.inf)
    """When the last such fault began and ended."""
    address: str = ""
    node: RayNode | None = None
    """The node as Ray lists it; None once Ray has declared it dead."""
    answers: bool = False
    """False while the machine is down or hangs. Ray may still list its node."""
    drain_s: tuple[float, float] = (math.inf, math.inf)
    """The beginning and the deadline of the node's drain."""

    @property
    def is_draining(self) -> bool:
        return self.node is not None and self.node.draining


@dataclass(eq=False)
class Actor:
    """A member's named actors: its peer, and its server unless a keeper has created or killed only one."""

    member_id: MemberId
    pin: Mapping[str, Any]
    archive: ArchiveOptions | None
    chosen: RayNode | None
    """The node that matched the pin when the actor was created."""
    has_server: bool = True
    server_stays_on: RayNode | None = None
    """The draining node that the peer has left, if the keeper crashed before it made the server leave too."""
    phase: Literal["scheduling", "launching", "starting", "open", "failed"] = "scheduling"
    """A launching process answers nothing. A starting process has not opened its directory yet."""
    next_phase_s: float = 0.0
    machine: Machine | None = None
    """None while the actor has no process."""
    peer: Any = None
    """The workload's `Peer`, in the phase "open"."""
    is_paused: bool = False
    node_id: str | None = None
    ran_on: frozenset[str] = frozenset()

    @property
    def state(self) -> ActorState:
        has_process = self.phase not in ("scheduling", "launching")
        state = ALIVE if has_process else "RESTARTING" if self.node_id else "PENDING_CREATION"
        return ActorState(state=state, node_id=self.node_id, pin=self.pin, ran_on=self.ran_on)

    @property
    def answers(self) -> bool:
        return self.machine is not None and self.machine.answers and self.phase != "launching" and not self.is_paused

    def status(self) -> Any:
        """Returns the peer's description of itself, or None if the peer does not answer."""
        if self.machine is None or not self.answers:
            return None
        return {
            **dict.fromkeys(("error", "directory_id", "genesis", "configuration", "configuration_index")),
            "server_index": None,
            "state": self.phase,
            "node": self.machine.address,
            "node_id": self.node_id,
            "goes_with": None if self.machine.is_persistent else "container",
            **({} if self.peer is None else self.peer.status()),
        }


class SimulatedRay:
    """One session of Ray. The machines and their disks may outlive the session."""

    def __init__(
        self, world: Simulation, workload: Workload, new_observer: Callable[[], Observer], session: str = "session"
    ) -> None:
        """`new_observer` is called for each process of the keeper."""
        self.world, self.workload, self.new_observer, self.session = world, workload, new_observer, session
        self.launch_s = 0.0
        """The longest time that a new process takes to launch."""
        self.late_rate = 0.0
        """The probability that a call to a member is late or lost."""
        self.pace = Pace()
        self.machines: list[Machine] = []
        self.actors: dict[MemberId, Actor] = {}
        self.processes: dict[Process, None] = {}
        self.records: dict[str, bytes] = {}
        """Ray's internal key-value store."""
        self.autoscaler = Autoscaler(self)
        self.watchers: list[Callable[[], None]] = [self.autoscaler.schedule]
        """Called after every change."""
        self.changes = Condition()
        self.cut_off: list[Peer] = []
        """The peers that still run on machines which Ray has declared dead."""
        self.keeper: SimulatedKeeper | None = None
        """None also while Ray launches the keeper's process."""
        self.keeper_options: GroupOptions | None = None
        """The arguments with which Ray restarts the keeper; None if there is no keeper."""
        self.keeper_id = ""
        self._keeper_process: Process | None = None
        self._numbers = count(1)

    def after(self, delay_s: float, change: Callable[..., object], *arguments: Any) -> None:
        """Schedules a change of the cluster."""

        def happen() -> None:
            change(*arguments)
            self.changed()

        self.world.loop.call_later(delay_s, happen)

    def changed(self) -> None:
        """Draws the consequences of a change: starts the actors that can start, and wakes the waiting threads."""
        for actor in self.actors.values():
            while actor.peer is None and self._advance(actor):
                pass
        for watcher in self.watchers:
            watcher()
        self.changes.notify()

    def is_call_late(self) -> bool:
        return self.late_rate > 0 and self.world.rng.random() < self.late_rate

    # -- nodes --------------------------------------------------------------------------------------------------------

    def add(self, address: str | None = None, **properties: Any) -> Machine:
        self.machines.append(machine := Machine(**properties))
        self.boot(machine, address)
        return machine

    def boot(self, machine: Machine, address: str | None) -> None:
        """Starts a stopped machine under `address`, or under a new address if that is None or in use."""
        if machine.node is not None:
            return
        number = next(self._numbers)
        is_free = all(each.address != address for each in self.listed)
        machine.address = address if address and is_free else f"10.0.{self.world.rng.randrange(10)}.{number}"
        machine.answers, machine.drain_s = True, (math.inf, math.inf)
        machine.node = RayNode(
            node_id=f"{number} of {self.session}",
            address=machine.address,
            labels=machine.labels,
            is_head=machine.is_head,
            has_gpu=machine.has_gpu,
        )
        kind = f"head={machine.is_head} persistent={machine.is_persistent} broken={machine.is_broken}"
        self.world.trace(f"{machine.address} joins: machine {self.machines.index(machine)}, {kind}")
        self.changed()

    def drain(self, machine: Machine, notice_s: float) -> None:
        """Ray starts nothing new on the node, and stops the node at the deadline."""
        if machine.node is not None and machine.answers and not machine.is_draining:
            now_s = self.world.now_s
            self.world.trace(f"{machine.address} drains, with a notice of {notice_s} s")
            machine.node, machine.drain_s = replace(machine.node, draining=True), (now_s, now_s + notice_s)
            self._remove_after(min(notice_s, DRAIN_S_MAX), machine.node)

    def kill(self, machine: Machine) -> None:
        """The machine stops at once, and Ray notices that only later."""
        if machine.node is not None and machine.answers:
            self.world.trace(f"{machine.address} is killed")
            machine.answers = False
            self._remove_after(self.world.rng.uniform(*DETECTION_S), machine.node)

    def _remove_after(self, delay_s: float, node: RayNode) -> None:
        self.after(delay_s, lambda: (machine := self.machine_of(node)) and self.remove(machine))
        self.changed()

    def remove(self, machine: Machine, *, keeps_running: bool = False) -> None:
        """Ray declares the node dead. `keeps_running`: the machine's peers run until `stop_cut_off_peers`."""
        self.world.trace(f"{machine.address} is dead")
        machine.node, machine.answers = None, False
        if not machine.is_persistent:
            machine.disk.clear()
        for process in [each for each in self.processes if each.machine is machine]:
            process.kill()
        for actor in [each for each in self.actors.values() if each.machine is machine]:
            if keeps_running and actor.peer is not None:
                self.cut_off.append(actor.peer)
                actor.peer = None
            self.end_process(actor)
        self.changed()

    def stop_cut_off_peers(self) -> None:
        while self.cut_off:
            self.cut_off.pop().stop()

    @property
    def listed(self) -> list[Machine]:
        """The machines whose nodes Ray takes to be alive."""
        return [machine for machine in self.machines if machine.node is not None]

    def nodes(self) -> list[RayNode]:
        nodes = (
            replace(each.node, stops_in_s=each.drain_s[1] - self.world.now_s) if each.node.draining else each.node
            for each in self.machines
            if each.node is not None
        )
        return sorted(nodes, key=lambda node: node.address)

    def machine_of(self, node: RayNode) -> Machine | None:
        return next((each for each in self.machines if each.node and each.node.node_id == node.node_id), None)

    def machine_for(self, pin: Mapping[str, Any]) -> Machine | None:
        """Returns the machine on which Ray would start an actor with this pin."""
        usable = (each for each in self.machines if not each.is_draining)
        return next((each for each in usable if each.node and placement.takes(each.node, pin)), None)

    # -- the members' actors ------------------------------------------------------------------------------------------

    def create_actor(self, member_id: MemberId, pin: Mapping[str, Any], archive: ArchiveOptions | None) -> Actor:
        """Returns the existing actor if the member's name is taken."""
        machine = self.machine_for(pin)
        actor = self.actors.setdefault(member_id, Actor(member_id, pin, archive, machine and machine.node))
        actor.has_server = True
        self.changed()
        return actor

    def kill_actor(self, actor: Actor) -> None:
        """Frees the actor's name. A handle never reaches a later actor of the same name."""
        if self.actors.get(actor.member_id) is actor:
            self.end_process(self.actors.pop(actor.member_id))
            self.changed()

    def end_process(self, actor: Actor) -> None:
        """Ray restarts the actor as soon as a node matches its pin."""
        if actor.peer is not None:
            actor.peer.stop()
        actor.phase, actor.machine, actor.peer, actor.is_paused = "scheduling", None, None, False
        actor.next_phase_s = 0.0
        actor.ran_on |= {actor.node_id} if actor.node_id else set()

    def _advance(self, actor: Actor) -> bool:
        """Takes the actor to its next phase. Returns False if the actor has to wait."""
        if actor.phase == "failed" or self.world.now_s < actor.next_phase_s:
            return False
        machine = actor.machine or self.machine_for(actor.pin)
        if machine is None or machine.node is None or not machine.answers:
            return False
        if actor.phase == "scheduling":
            actor.phase, actor.machine = "launching", machine
            self._delay(actor, self.launch_s / 2, self.launch_s)
        elif actor.phase == "launching":
            actor.phase, actor.node_id = "starting", machine.node.node_id
            self._delay(actor, 0.05, 0.5)
        elif machine.is_broken:
            actor.phase = "failed"
        else:
            actor.phase, actor.peer = "open", self.workload.start_peer(actor, machine)
        return True

    def _delay(self, actor: Actor, shortest_s: float, longest_s: float) -> None:
        if self.launch_s:
            actor.next_phase_s = round(self.world.now_s + self.world.rng.uniform(shortest_s, longest_s), 3)
            self.world.loop.call_at(actor.next_phase_s, self.changed)

    # -- the keeper's actor -------------------------------------------------------------------------------------------

    def create_keeper(self, options: GroupOptions) -> None:
        self.keeper_id, self.keeper_options = f"keeper {next(self._numbers)}", options
        self._launch_keeper(options, was_restarted=False)

    def restart_keeper(self, *, keeps_running: bool = False) -> None:
        """Kills the keeper's process, if there is one, and starts another with the first arguments.

        `keeps_running`: Ray only takes the old process for dead, and that process still finishes its check.
        """
        if self._keeper_process is not None and self.keeper_options is not None:
            self.world.trace("the keeper is replaced" if keeps_running else "the keeper crashes")
            if keeps_running and self.keeper is not None:
                self._keeper_process.kill_owned()
            else:
                self._keeper_process.kill()
            self._launch_keeper(self.keeper_options, was_restarted=True)

    def kill_keeper(self) -> None:
        if self._keeper_process is not None:
            self._keeper_process.kill()
        self.keeper = self.keeper_options = self._keeper_process = None

    def _launch_keeper(self, options: GroupOptions, *, was_restarted: bool) -> None:
        def run() -> None:
            sleep(max(self.launch_s, RESTART_S_MIN) if was_restarted else CALL_S)
            self.keeper = SimulatedKeeper(self, options, was_restarted=was_restarted)
            self.keeper.run()

        self.keeper, self._keeper_process = None, Process(self)
        self._keeper_process.start_thread(run)

    def kill_group(self) -> None:
        """Kills the keeper and all members, as a shutdown does."""
        self.kill_keeper()
        self.stop_cut_off_peers()
        while self.actors:
            self.end_process(self.actors.popitem()[1])
