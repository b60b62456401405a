"""A model of what a keeper acts on: machines with disks, Ray's actors, and an archive.

Never:  a decision of the keeper, or Raft. A member runs as soon as its directory has a genesis that names it.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from itertools import count
from random import Random
from typing import Any

from raft_actors.cluster import placement
from raft_actors.cluster.descriptions import ALIVE
from raft_actors.cluster.nodes import ActorState, FoundDirectory, NodeReport, RayNode
from raft_actors.core.entries import Configuration, Genesis, Member
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.protocol.entries import decode_genesis


@dataclass(eq=False)
class Directory:
    member_id: MemberId
    directory_id: DirectoryId
    genesis: Genesis | None = None
    record: bytes | None = None
    last_index: int = 0
    is_copy: bool = False

    def adopt(self, record: bytes) -> None:
        self.record, self.genesis = record, decode_genesis(record)

    def is_named_by(self, genesis: Genesis | None) -> bool:
        line = None if genesis is None else genesis.configuration.find(self.member_id)
        return line is not None and line.directory_id == self.directory_id


@dataclass(eq=False)
class Machine:
    address: str
    node: RayNode | None = None
    """None while the machine is down. It gets a new node id at each start."""
    hangs: bool = False
    """Whether the machine answers nothing, although Ray lists it as alive."""
    disk: dict[MemberId, Directory] = field(default_factory=dict)


@dataclass(eq=False)
class Actor:
    """A member's peer, and its server unless the keeper crashed between creating the two."""

    pin: Mapping[str, Any]
    has_server: bool = True
    machine: Machine | None = None
    """None while the actor has no process."""
    node_id: str | None = None
    ran_on: frozenset[str] = frozenset()
    directory: Directory | None = None
    """None until the process has opened its directory."""

    @property
    def state(self) -> ActorState:
        state = ALIVE if self.machine else "RESTARTING" if self.node_id else "PENDING_CREATION"
        return ActorState(state=state, node_id=self.node_id, pin=self.pin, ran_on=self.ran_on)


@dataclass
class Archive:
    owner: object = None
    """The keeper that has acquired ownership and has not begun a generation yet."""
    generations: list[bytes] = field(default_factory=list)
    """The cluster id of each generation, oldest first."""
    restorable: bytes | None = None
    """The cluster id of the newest generation that has run."""


class Cluster:
    def __init__(self, random: Random) -> None:
        self.random = random
        self.machines: list[Machine] = []
        self.actors: dict[MemberId, Actor] = {}
        self.archive = Archive()
        self.recorded_cluster: str | None = None
        self.is_start_recorded = False
        """What the keepers of one start have stored with Ray's head."""
        self._numbers = count(1)

    # -- machines and disks -------------------------------------------------------------------------------------------

    def add_machine(self, address: str | None = None) -> Machine:
        self.machines.append(machine := Machine(""))
        self.boot(machine, address)
        return machine

    def boot(self, machine: Machine, address: str | None) -> None:
        """Starts the machine under `address`, or under a new address if that is None or in use."""
        number = next(self._numbers)
        is_free = address is not None and all(each.address != address for each in self.live)
        machine.address = address if address and is_free else f"10.0.{self.random.randrange(10)}.{number}"
        machine.node = RayNode(node_id=f"node {number}", address=machine.address, labels={})

    def stop(self, machine: Machine) -> None:
        machine.node, machine.hangs = None, False
        for actor in self.actors.values():
            if actor.machine is machine:
                actor.machine = actor.directory = None

    def new_directory(self, member_id: MemberId) -> Directory:
        return Directory(member_id, DirectoryId(next(self._numbers).to_bytes(16, "big")))

    @property
    def live(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.node is not None]

    @property
    def nodes(self) -> list[RayNode]:
        return sorted((each.node for each in self.machines if each.node), key=lambda node: node.address)

    def machine_of(self, node: RayNode) -> Machine | None:
        """None if the node does not answer."""
        return next((each for each in self.live if each.node == node and not each.hangs), None)

    def machine_for(self, pin: Mapping[str, Any]) -> Machine | None:
        return next((each for each in self.machines if each.node and placement.takes(each.node, pin)), None)

    def data(self) -> Iterator[tuple[Machine, Directory]]:
        """All directories that are not empty, including those on machines that are down."""
        return ((machine, each) for machine in self.machines for each in machine.disk.values() if each.genesis)

    def survey(self) -> list[NodeReport]:
        return [self._report(node) for node in self.nodes]

    def _report(self, node: RayNode) -> NodeReport:
        if (machine := self.machine_of(node)) is None:
            return NodeReport(node=node, found=(), problem=f"node {node.address} did not answer", answered=False)
        found = tuple(
            FoundDirectory(
                member_id=member_id,
                directory_id=each.directory_id,
                empty=each.genesis is None,
                path=f"/data/g/{member_id}",
                inode=f"{node.node_id} {member_id}",
            )
            for member_id, each in sorted(machine.disk.items())
        )
        return NodeReport(node=node, found=found, problem=None, group_path="/data/g")

    # -- actors -------------------------------------------------------------------------------------------------------

    def run_actors(self, chance: float) -> None:
        """Takes each actor one step further with this probability: Ray starts it, or it opens its directory."""
        for member_id, actor in self.actors.items():
            if actor.directory is not None or self.random.random() >= chance:
                continue
            machine = actor.machine or self.machine_for(actor.pin)
            if machine is None or machine.node is None or machine.hangs:
                continue
            if actor.machine is None:
                actor.ran_on |= {actor.node_id} if actor.node_id else set()
                actor.machine, actor.node_id = machine, machine.node.node_id
            else:
                actor.directory = machine.disk.setdefault(member_id, self.new_directory(member_id))
        if (genesis := self.serving()) is not None and [genesis.cluster_id] == self.archive.generations[-1:]:
            self.archive.restorable = genesis.cluster_id

    def is_misplaced(self, actor: Actor) -> bool:
        return placement.is_unschedulable(actor.state, self.nodes)

    def serving(self) -> Genesis | None:
        """Returns the genesis of which a majority of the voters runs, if there is one."""
        running = [each.directory for each in self.actors.values() if each.directory and each.directory.genesis]
        for genesis in (each.genesis for each in running):
            voters = sum(each.genesis == genesis and each.is_named_by(genesis) for each in running)
            if genesis is not None and 2 * voters > len(genesis.configuration.voters()):
                return genesis
        return None

    def describe(self, actor: Actor) -> dict[str, Any] | None:
        if actor.machine is None or actor.machine.hangs:
            return None
        directory = actor.directory
        if directory is None:
            state = "starting"
        elif directory.genesis is None:
            state = "uninitialised"
        else:
            state = "running" if directory.is_named_by(directory.genesis) else "recovering"
        return {
            "state": state,
            "node_id": actor.node_id,
            "node": actor.machine and actor.machine.address,
            "directory_id": directory and directory.directory_id,
            "genesis": directory and directory.record,
            "configuration": None,
            "error": None,
        }


def configuration_of(directories: list[Directory]) -> Configuration:
    return Configuration(
        members=tuple(
            Member(member_id=each.member_id, directory_id=each.directory_id, voter=True) for each in directories
        )
    )
