"""The safety rules of a start, judged by the true state of the disks before each call of the keeper.

A keeper cannot know of a disk that is away, or that has just arrived. So the rules concern *visible* data: directories
that had data when the keeper's check began, on nodes that have been alive since then, whether or not they answer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raft_actors.cluster.keeper.plan import Undecided, is_empty
from raft_actors.cluster.nodes import RayNode
from raft_actors.core.entries import Genesis
from raft_actors.core.types import MemberId
from raft_actors.protocol.entries import decode_genesis
from tests.simulation.cluster.model.group import Directory
from tests.simulation.cluster.model.workload import directory_of
from tests.simulation.cluster.ports import SimulatedKeeper
from tests.simulation.cluster.ray import Machine
from tests.simulation.cluster.simulation import require

if TYPE_CHECKING:
    from tests.simulation.keeper.world import World


class Checks:
    """Watches one process of the keeper."""

    def __init__(self, world: World) -> None:
        self._world, self._ray, self._model = world, world.ray, world.model
        self._nodes: dict[Machine, RayNode] = {}
        self._data: list[Directory] = []
        self._had_members = False
        """These three describe the beginning of the check."""
        self._opened: dict[MemberId, Directory | None] = {}
        self._empty: set[MemberId] = set()
        self._all_moved = False
        """These three describe the members when they answered the keeper."""
        self._hanging: list[Machine] = []
        """The machines that were hanging during the last survey."""
        self._ever_hanging: set[Machine] = set()
        """Those of all surveys of this check."""

    def before(self, call: str, arguments: Sequence[Any], keeper: SimulatedKeeper) -> None:
        ray = self._ray
        match call, *arguments:
            case ("actors.refresh",):
                self._nodes = {machine: machine.node for machine in ray.machines if machine.node}
                self._data, self._had_members = list(self._model.data()), bool(ray.actors)
                self._ever_hanging.clear()
            case "actors.send_genesis", _, record:
                self._before_sending(decode_genesis(record))
            case "actors.create", member_id, pin:
                self._before_creating(member_id, ray.machine_for(pin))
                self._require_no_choice(member_id, ray.machine_for(pin), keeper)
            case "actors.end", member_id if keeper.actors.handles.get(member_id) not in self._world.old_actors:
                require(keeper.state.generation.is_pending or not self._is_voter(member_id), "a voter is killed")
            case "restorers.begin", _, "begin", _:
                pass  # the generation of a new group is recorded while its empty members run
            case "restorers.create" | "restorers.begin" | "nodes.quarantine", *_:
                require(not self._had_members, "the archive is consulted while the group has members")
            case _:
                pass

    def after_check(self, failure: Exception | None, keeper: SimulatedKeeper) -> None:
        if keeper.state.rejection is not None:
            if "different stores" in str(keeper.state.rejection):
                self._world.counts["rejected for several stores"] += 1
                stores = set(map(self._model.store_of, self._model.groups.values()))
                require(len(stores) > 1, "the clusters of one store are taken for several stores")
            else:
                require(self._world.options.must_exist, "a valid start is rejected")
            left = set(keeper.actors.handles.values()).intersection(self._ray.actors.values())
            require(not left, "a rejected start leaves a member")
        elif failure is not None and not isinstance(failure, Undecided):
            require(any(text in str(failure) for text in self._world.expected_failures), "a check fails", repr(failure))

    def surveyed(self) -> None:
        self._hanging = [machine for machine in self._ray.listed if not machine.answers]
        self._ever_hanging.update(self._hanging)

    def described(self, descriptions: Mapping[MemberId, Any]) -> None:
        actors, alive = self._ray.actors, {node.node_id for node in self._nodes.values()}
        answers = {member_id: each for member_id, each in descriptions.items() if each and each["directory_id"]}
        self._opened = {member_id: directory_of(actor) for member_id, actor in actors.items()}
        self._opened |= {
            member_id: self._model.directories[each["directory_id"]] for member_id, each in answers.items()
        }
        self._empty = {member_id for member_id, each in self._opened.items() if each and each.group is None}
        self._empty |= {member_id for member_id, each in answers.items() if is_empty(each)}
        self._all_moved = bool(actors) and all(actor.ran_on - alive for actor in actors.values())

    def _is_steady(self, machine: Machine) -> bool:
        return machine.node is not None and machine.node == self._nodes.get(machine)

    def _visible(self) -> list[Directory]:
        return [each for each in self._data if self._is_steady(each.machine) and each.exists]

    def _before_sending(self, genesis: Genesis) -> None:
        if any(each and each.group and each.group.genesis == genesis for each in self._opened.values()):
            return
        options, archive = self._world.options, self._model.archive
        require(not self._visible(), "a new group is created beside existing data")
        require(self._empty >= set(range(options.members)), "a new group is created although a member is not empty")
        require(not self._all_moved, "a new group is created of members that all ran on nodes that are gone")
        require(not options.must_exist, "a new group is created although it must exist")
        if options.archive is not None:
            require(archive.restorable in (None, genesis.cluster_id), "a new group hides an archive")
            require(genesis.cluster_id in archive.generations, "a new group is not recorded in its archive")
        self._world.new_groups.add(genesis.cluster_id)

    def _before_creating(self, member_id: MemberId, machine: Machine | None) -> None:
        actor = self._ray.actors.get(member_id)
        if machine is None or not self._is_steady(machine) or (actor is not None and actor.machine is not None):
            return
        if (directory := machine.disk.get(member_id)) is None:
            # The data of a member that runs on an empty directory is found by the last survey before a genesis.
            # While such data exists, the keeper does not wait for silent nodes either.
            unopened = [each for each in self._visible() if each.member_id not in self._empty]
            if any(each.member_id in self._empty for each in self._model.data()):
                unopened = [each for each in unopened if each.machine not in self._hanging]
            require(not unopened, "an empty member is created beside existing data")
        elif not self._hanging:
            copies = [each for each in self._visible() if each.directory_id == directory.directory_id]
            require(len(copies) < 2, "a member is started on one of two copies of its directory")

    def _require_no_choice(self, member_id: MemberId, machine: Machine | None, keeper: SimulatedKeeper) -> None:
        """The first directory that a start opens is of the only store that is visible, and has not been replaced."""
        state, model, archived = keeper.state, self._model, self._model.archive.generations
        directory = machine.disk.get(member_id) if machine and self._is_steady(machine) else None
        is_first = not (self._had_members or state.has_seen_majority or state.is_start_recorded or state.recovery)
        if not is_first or directory is None or (group := directory.group) is None:
            return
        # What this check has quarantined was visible too.
        seen = (each for each in self._data if self._is_steady(each.machine) and each.machine not in self._ever_hanging)
        for other in {each.group for each in seen} - {group}:
            if other.cluster_id not in archived or group.cluster_id not in archived:
                require(model.store_of(other) is model.store_of(group), "a start chooses between unrelated stores")
                require(model.sources.get(other) is not group, "a start opens a cluster that a restore has replaced")

    def _is_voter(self, member_id: MemberId) -> bool:
        """Whether the member had a voter's directory open, in the only group on the disks."""
        directory, groups = self._opened.get(member_id), {each.group for each in self._model.data()}
        if directory is None or directory.group is None or member_id in self._empty or len(groups) != 1:
            return False
        return directory.group.in_force.configuration.is_voter(directory.directory_id)
