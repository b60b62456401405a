"""What Ray does for a group: it lists nodes, runs tasks, keeps named actors, and restarts them with their arguments."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from raft_actors.cluster.actors import MemberAnswers
from raft_actors.cluster.descriptions import ALIVE
from raft_actors.cluster.keeper.actor import Keeper
from raft_actors.cluster.nodes import ActorState, RayNode, pin_to_address
from raft_actors.cluster.options import GroupOptions
from raft_actors.config import ArchiveOptions
from raft_actors.core.types import MemberId
from tests.simulation.archives.members import MemberActor
from tests.simulation.archives.processes import Process, block_on, current_process, sleep
from tests.simulation.archives.restores import ObservedRestorer
from tests.simulation.rig.disks import GROUP

if TYPE_CHECKING:
    from tests.simulation.archives.cluster import Cluster

CALL_S: Final = 0.01
"""How long a call takes to reach another process."""
RESTART_S: Final = 0.5


@dataclass(eq=False)
class Machine:
    address: str
    root: Path
    """Its data root."""
    node_id: str | None = None
    """None while Ray reports its node dead."""

    @property
    def node(self) -> RayNode:
        assert self.node_id is not None
        return RayNode(node_id=self.node_id, address=self.address, labels={})

    def path_of(self, member_id: MemberId) -> str:
        return f"{self.root}/{GROUP}/{member_id}"


class Handle:
    """An actor handle: `handle.method.remote(...)` calls the method of `actor` in `process`."""

    def __init__(self, process: Process, actor: Any) -> None:
        self.process, self.actor = process, actor

    def __getattr__(self, method: str) -> SimpleNamespace:
        def remote(*arguments: Any) -> asyncio.Future[Any]:
            if method != "activity":
                self.process.ray.before_step(method)
            return self.process.call(partial(getattr(self.actor, method), *arguments))

        return SimpleNamespace(remote=remote)


class RayCluster:
    """One session of Ray. The machines and their disks outlive it."""

    def __init__(self, cluster: Cluster, session: str) -> None:
        self.cluster, self.world, self.session = cluster, cluster.world, session
        self.processes: dict[Process, None] = {}
        self.actors: dict[MemberId, MemberActor] = {}
        self.records: dict[str, bytes] = {}
        """Ray's internal key-value store."""
        self.keeper: Keeper | None = None
        """None also while Ray starts the keeper's process."""
        self.keeper_id, self.was_keeper_restarted = "", False
        self._keeper_process: Process | None = None
        self._keeper_options: GroupOptions | None = None
        self._unreachable: list[MemberActor] = []
        """The members that still run on machines which Ray reports dead."""

    def before_step(self, what: str) -> None:
        """Lets the world interrupt the current process before a call that may change something."""
        block_on(self.world.before_step, self.cluster, what)
        sleep(CALL_S)

    def record(self, key: str, value: str) -> None:
        self.before_step(f"record {key.partition(':')[0]} {value}")
        self.records[key] = value.encode()

    # -- nodes --------------------------------------------------------------------------------------------------------

    @property
    def nodes(self) -> list[RayNode]:
        return [machine.node for machine in self.cluster.machines if machine.node_id is not None]

    def add_node(self, machine: Machine) -> None:
        """Ray restarts the actors that are pinned to the machine's address."""
        machine.node_id = self.world.rng.randbytes(4).hex()
        for actor in self.actors.values():
            if actor.machine is machine:
                actor.start()
        self._wake_keeper()

    def lose_node(self, machine: Machine, *, keeps_running: bool = False) -> None:
        """`keeps_running`: the machine is only cut off, and its member runs until `stop_unreachable`."""
        machine.node_id = None
        self.world.note_fault()
        for process in [each for each in self.processes if each.machine is machine]:
            process.kill()
        for actor in self.actors.values():
            if actor.machine is machine and keeps_running:
                self._unreachable.append(actor)
            elif actor.machine is machine:
                actor.stop()
        self._wake_keeper()

    def stop_unreachable(self) -> None:
        while self._unreachable:
            self.world.note_fault()
            self._unreachable.pop().stop()

    def run_on(self, node: RayNode, task: Any, arguments: Sequence[Any], *, changes: bool) -> asyncio.Future[Any]:
        function: Callable[..., object] = task._function
        if changes:
            self.before_step(f"{function.__name__} on {node.address}")

        def run() -> object:
            sleep(CALL_S)
            return function(*arguments)

        process = self._process_on(node.node_id)
        reference = process.call(run)
        reference.add_done_callback(lambda _: process.kill())
        return reference

    def _process_on(self, node_id: str) -> Process:
        machine = next((each for each in self.cluster.machines if each.node_id == node_id), None)
        process = Process(self, machine, owner=current_process())
        if machine is None:
            process.kill()
        return process

    # -- actors -------------------------------------------------------------------------------------------------------

    def create_keeper(self, options: GroupOptions) -> None:
        self.keeper_id, self.was_keeper_restarted = self.world.rng.randbytes(4).hex(), False
        self._keeper_options = options
        self._start_keeper(options, CALL_S)

    def crash_keeper(self) -> None:
        """Kills the keeper's process, if there is one. Ray starts it again with its first arguments."""
        if self._keeper_process is not None and self._keeper_options is not None:
            self.world.note(self.cluster, "keeper crashed")
            self.world.note_fault()
            self.kill_keeper()
            self.was_keeper_restarted = True
            self._start_keeper(self._keeper_options, RESTART_S)

    def kill_keeper(self) -> None:
        if self._keeper_process is not None:
            self._keeper_process.kill()
        self.keeper = self._keeper_process = None

    def _start_keeper(self, options: GroupOptions, after_s: float) -> None:
        def construct() -> None:
            sleep(after_s)
            self.keeper = Keeper(options)

        self._keeper_process = Process(self)
        self._keeper_process.start_thread(construct)

    def _wake_keeper(self) -> None:
        if self.keeper is not None:
            self.keeper.wake()

    def create_restorer(self, node_id: str, options: GroupOptions) -> Handle:
        process = self._process_on(node_id)
        restorer = block_on(process.call, lambda: ObservedRestorer(options, self.cluster))
        if isinstance(restorer, Exception):
            raise restorer
        return Handle(process, restorer)

    def ask_members(self, members: Iterable[MemberId]) -> list[MemberAnswers]:
        actors = (self.actors[member_id] for member_id in members if member_id in self.actors)
        return [MemberAnswers(member_id=actor.member_id, peer=actor.status(), server=None) for actor in actors]

    def kill_all(self) -> None:
        self.kill_keeper()
        for process in list(self.processes):
            process.kill()
        self.stop_unreachable()
        while self.actors:
            self.actors.popitem()[1].stop()


class ListedActors:
    """Stands for `raft_actors.cluster.actors.Actors`: the members' actors as one keeper has last listed them."""

    def __init__(self, ray: RayCluster) -> None:
        self._ray = ray
        self.archive: ArchiveOptions | None = None
        self.nodes: list[RayNode] = []
        self.peers: dict[MemberId, Handle] = {}
        self.misplaced: dict[MemberId, list[ActorState]] = {}

    def refresh(self) -> None:
        actors, self.nodes = sorted(self._ray.actors.items()), self._ray.nodes
        self.peers = {each: Handle(current_process(), actor) for each, actor in actors if actor.is_reachable}
        self.misplaced = {each: [_state_of(actor)] for each, actor in actors if not actor.is_reachable}

    @property
    def members(self) -> list[MemberId]:
        return sorted({*self.peers, *self.misplaced})

    def are_complete(self, member_id: MemberId) -> bool:
        return member_id in self.peers

    def crashed(self, part: str) -> dict[MemberId, str]:
        return {}

    def state(self, member_id: MemberId) -> ActorState | None:
        return _state_of(self.peers[member_id].actor) if member_id in self.peers else None

    def describe(self) -> dict[MemberId, Any]:
        sleep(CALL_S)
        return {member_id: handle.actor.status() for member_id, handle in self.peers.items()}

    def create(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        if member_id in self.peers or any(state.pin == pin for state in self.misplaced.get(member_id, ())):
            return
        self.end(member_id)
        ray = self._ray
        machine = next(each for each in ray.cluster.machines if pin_to_address(each.address) == pin)
        ray.before_step(f"create member {member_id} on {machine.address}")
        ray.actors[member_id] = actor = MemberActor(ray.cluster, machine, member_id, self.archive)
        self.peers[member_id] = Handle(current_process(), actor)
        if machine.node_id is not None:
            actor.start()

    def end(self, member_id: MemberId) -> None:
        if self.peers.pop(member_id, None) or self.misplaced.pop(member_id, None):
            self._ray.before_step(f"end member {member_id}")
            if (actor := self._ray.actors.pop(member_id)).is_reachable:
                actor.stop()


def _state_of(actor: MemberActor) -> ActorState:
    return ActorState(
        state=ALIVE if actor.is_reachable else "RESTARTING",
        node_id=actor.ran_on[-1] if actor.ran_on else None,
        pin=pin_to_address(actor.machine.address),
        ran_on=frozenset(actor.ran_on[:-1]),
    )
