"""A model of a Ray cluster with time: machines that join, drain and die, and the members' actors on them.

Never:  a decision of the keeper, or Raft (group.py).
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random
from typing import Any, NamedTuple

from raft_actors.cluster import placement
from raft_actors.cluster.descriptions import ALIVE
from raft_actors.cluster.nodes import MARKET_TYPE_LABEL, ActorState, FoundDirectory, NodeReport, RayNode
from raft_actors.core.entries import Configuration
from raft_actors.core.types import DirectoryId, MemberId

DETECTION_S = (1.0, 15.0)
"""How long Ray takes to declare a killed node dead."""


class Log(NamedTuple):
    """The end of a log: the term of its last entry, and its last configuration with that configuration's index."""

    term: int
    at: int
    configuration: Configuration


@dataclass(eq=False)
class Directory:
    member_id: MemberId
    directory_id: DirectoryId
    machine: Machine
    log: Log | None = None
    """None until the directory has accepted an invitation."""
    has_caught_up: bool = False
    outage_s: tuple[float, float] = (-math.inf, -math.inf)
    """When its member last stopped running, and when the member ran again."""
    doomed_until_s: float = -math.inf
    """The last time at which the directory was on a draining node, or on no node that Ray lists."""


@dataclass(eq=False)
class Machine:
    is_persistent: bool
    labels: Mapping[str, str]
    is_head: bool = False
    has_gpu: bool = False
    is_broken: bool = False
    """Whether every member fails to start here, although the node's probe finds no problem."""
    address: str = ""
    node: RayNode | None = None
    """The node as Ray lists it. A killed node stays listed until Ray declares it dead."""
    is_up: bool = False
    drain_s: tuple[float, float] = (math.inf, math.inf)
    """The beginning and the deadline of the node's drain."""
    disk: dict[MemberId, Directory] = field(default_factory=dict)

    @property
    def is_draining(self) -> bool:
        return self.node is not None and self.node.draining


@dataclass(eq=False)
class Actor:
    pin: Mapping[str, Any]
    chosen: RayNode | None
    """The node that matched the pin when the actor was created."""
    machine: Machine | None = None
    """None while the actor has no process."""
    node_id: str | None = None
    ran_on: frozenset[str] = frozenset()
    phase: str = "scheduling"
    """Then "launching", in which the process answers nothing, "starting", and "open" or "failed"."""
    directory: Directory | None = None
    is_paused: bool = False
    process: int = 0
    """Increases whenever the actor loses its process."""

    @property
    def state(self) -> ActorState:
        has_process = self.phase not in ("scheduling", "launching")
        state = ALIVE if has_process else "RESTARTING" if self.node_id else "PENDING_CREATION"
        return ActorState(state=state, node_id=self.node_id, pin=self.pin, ran_on=self.ran_on)

    @property
    def answers(self) -> bool:
        return self.machine is not None and self.machine.is_up and self.phase != "launching" and not self.is_paused


class Cluster:
    def __init__(self, random: Random) -> None:
        self.random = random
        self.now_s = 0.0
        self.machines: list[Machine] = []
        self.actors: dict[MemberId, Actor] = {}
        self.trace: list[str] = []
        self.watchers: list[Callable[[], None]] = []
        """Called after every event."""
        self.launch_s = random.choice((1.0, 2.0, 4.0))
        self._events: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = count(1)

    # -- time ---------------------------------------------------------------------------------------------------------

    def after(self, delay_s: float, event: Callable[..., object], *arguments: Any) -> None:
        heapq.heappush(self._events, (self.now_s + delay_s, next(self._numbers), event, arguments))

    def wait(self, timeout_s: float, until: Callable[[], object] = bool) -> bool:
        """Lets time pass until the condition holds or the timeout has passed. Returns whether the condition holds."""
        end_s = self.now_s + timeout_s
        while not until():
            if not self._events or self._events[0][0] > end_s:
                self.now_s = end_s
                return False
            self.now_s, _, event, arguments = heapq.heappop(self._events)
            event(*arguments)
            self.settle()
        return True

    def settle(self) -> None:
        """Draws the consequences of a change."""
        for member_id, actor in self.actors.items():
            if actor.phase == "scheduling" and (machine := self.machine_for(actor.pin)) is not None:
                actor.phase, actor.machine = "launching", machine
                self.after(self.launch_s * self.random.uniform(0.5, 1), self._start, member_id, actor, actor.process)
        for watcher in self.watchers:
            watcher()

    def log(self, text: str) -> None:
        self.trace.append(f"{self.now_s:7.2f} {text}")

    # -- machines -----------------------------------------------------------------------------------------------------

    def add(self, *, is_persistent: bool, address: str | None = None, **others: Any) -> Machine:
        labels = others.pop("labels", {MARKET_TYPE_LABEL: "spot"} if self.random.random() < 0.3 else {})
        self.machines.append(machine := Machine(is_persistent, labels, has_gpu=self.random.random() < 0.2, **others))
        self.boot(machine, address)
        return machine

    def boot(self, machine: Machine, address: str | None) -> None:
        """Starts a stopped machine under `address`, or under a new address if that is None or in use."""
        if machine.node is not None:
            return
        number = next(self._numbers)
        is_free = all(each.address != address for each in self.listed)
        machine.address = address if address and is_free else f"10.0.{self.random.randrange(10)}.{number}"
        machine.is_up, machine.drain_s = True, (math.inf, math.inf)
        machine.node = RayNode(
            node_id=f"node {number}",
            address=machine.address,
            labels=machine.labels,
            is_head=machine.is_head,
            has_gpu=machine.has_gpu,
        )
        kind = f"head={machine.is_head} persistent={machine.is_persistent} broken={machine.is_broken}"
        self.log(f"{machine.address} joins: {kind} directories={list(machine.disk)}")

    def drain(self, machine: Machine, notice_s: float) -> None:
        """The node stops at the deadline. Without a deadline, it is given two minutes."""
        if machine.node is not None and machine.is_up and not machine.is_draining:
            self.log(f"{machine.address} drains, with a notice of {notice_s} s")
            machine.node, machine.drain_s = replace(machine.node, draining=True), (self.now_s, self.now_s + notice_s)
            self.after(min(notice_s, 120.0), self.remove, machine, machine.node)

    def kill(self, machine: Machine) -> None:
        if machine.is_up:
            self.log(f"{machine.address} is killed")
            machine.is_up = False
            self.after(self.random.uniform(*DETECTION_S), self.remove, machine, machine.node)

    def remove(self, machine: Machine, node: RayNode) -> None:
        """Ray declares the node dead. A container's disk ends with the node."""
        if machine.node is None or machine.node.node_id != node.node_id:
            return
        self.log(f"{machine.address} is dead")
        machine.node, machine.is_up = None, False
        machine.disk = machine.disk if machine.is_persistent else {}
        for actor in self.actors.values():
            if actor.machine is machine:
                self.end_process(actor)

    @property
    def listed(self) -> list[Machine]:
        return [machine for machine in self.machines if machine.node is not None]

    def nodes(self) -> list[RayNode]:
        nodes = (
            replace(each.node, stops_in_s=each.drain_s[1] - self.now_s) if each.node.draining else each.node
            for each in self.machines
            if each.node is not None
        )
        return sorted(nodes, key=lambda node: node.address)

    def machine_of(self, node: RayNode) -> Machine | None:
        return next((each for each in self.machines if each.node and each.node.node_id == node.node_id), None)

    def machine_for(self, pin: Mapping[str, Any]) -> Machine | None:
        """Returns the machine on which Ray would start an actor with this pin."""
        usable = (each for each in self.machines if each.is_up and not each.is_draining)
        return next((each for each in usable if each.node and placement.takes(each.node, pin)), None)

    def report(self, node: RayNode) -> NodeReport:
        machine = self.machine_of(node)
        if machine is None or not machine.is_up or machine.is_draining:
            return NodeReport(node=node, found=(), problem=f"node {node.address} did not answer", answered=False)
        found = tuple(
            FoundDirectory(
                member_id=member_id,
                directory_id=each.directory_id,
                empty=each.log is None,
                path=f"/data/g/{member_id}",
                inode=f"{node.node_id} {member_id}",
            )
            for member_id, each in machine.disk.items()
        )
        return NodeReport(
            node=node, found=found, problem=None, ephemeral_scope=None if machine.is_persistent else "container"
        )

    # -- actors -------------------------------------------------------------------------------------------------------

    def end_process(self, actor: Actor) -> None:
        actor.phase, actor.machine, actor.directory, actor.is_paused = "scheduling", None, None, False
        actor.ran_on |= {actor.node_id} if actor.node_id else set()
        actor.process += 1

    def open_directory(self, member_id: MemberId, actor: Actor, machine: Machine) -> Directory:
        if member_id not in machine.disk:
            directory_id = DirectoryId(next(self._numbers).to_bytes(16, "big"))
            machine.disk[member_id] = Directory(member_id, directory_id, machine)
        actor.phase, actor.directory = "open", machine.disk[member_id]
        return actor.directory

    def _start(self, member_id: MemberId, actor: Actor, process: int) -> None:
        machine = actor.machine
        if actor.process != process or machine is None or machine.node is None or not machine.is_up:
            return
        if actor.phase == "launching":
            actor.phase, actor.node_id = "starting", machine.node.node_id
            self.after(self.random.uniform(0.05, 0.5), self._start, member_id, actor, process)
        elif machine.is_broken:
            actor.phase = "failed"
        else:
            self.open_directory(member_id, actor, machine)
