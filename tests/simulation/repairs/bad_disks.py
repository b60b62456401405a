"""Worlds of repairs in which disks are damaged, fail and hang, and the rules for replacing their members.

A world has up to five rounds of incidents, so that some reach the limit of three repairs. Some faults are none of the
disk's, some disks recover, and in rough worlds nodes also drain and die meanwhile. A person acts only where the
documents say that the keeper does not.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any, Literal

from raft_actors.cluster.members import placement
from raft_actors.cluster.members.descriptions import Descriptions
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.core.events import Change, RemoveMember
from raft_actors.core.types import MemberId
from tests.simulation.cluster.model.group import Directory
from tests.simulation.cluster.ray import Actor, Machine, SimulatedRay
from tests.simulation.cluster.simulation import require
from tests.simulation.repairs.checks import Checks
from tests.simulation.repairs.world import World

LASTING_S, REPAIRS_MAX = 60.0, 3
"""The documented limits."""


def spoil_disk(ray: SimulatedRay, machine: Machine, fault: Literal["stuck", "failing"]) -> None:
    if machine.disk_fault is None:
        ray.world.trace(f"the disk of {machine.address} is {fault}")
        machine.disk_fault, machine.disk_fault_s = fault, (ray.world.now_s, math.inf)
        ray.changed()


def heal_disk(ray: SimulatedRay, machine: Machine) -> None:
    if machine.disk_fault is not None:
        ray.world.trace(f"the disk of {machine.address} recovers")
        machine.disk_fault, machine.disk_fault_s = None, (machine.disk_fault_s[0], ray.world.now_s)
        ray.changed()


def fail_member(ray: SimulatedRay, directory: Directory, failure: str) -> None:
    if directory.failure is None:
        ray.world.trace(f"member {directory.member_id} fails: {failure}")
        directory.failure, directory.failed_s = failure, ray.world.now_s
        ray.changed()


class BadDiskChecks(Checks):
    """Adds the rules for bad disks to those of all repairs."""

    _world: BadDiskWorld

    def __init__(self, world: BadDiskWorld) -> None:
        super().__init__(world)
        self._reports: list[dict[MemberId, Any]] = [{}, {}]
        """The descriptions with a disk fault in the previous check, and in this one."""

    def after_describing(self, descriptions: Descriptions) -> None:
        reports = {member_id: each for member_id, each in descriptions.items() if each and each.get("disk_fault")}
        self._reports = [self._reports[1], reports]

    def before_using_disks(self, machines: Iterable[Machine | None]) -> None:
        voters = {member.member_id for member in self.log.configuration.voters()}
        bad = {
            each["node"] for key, each in self._reports[1].items() if key in voters and each["disk_fault"] != "damaged"
        }
        require(bad.isdisjoint(each.address for each in machines if each), "the keeper writes to a disk that is bad")

    def before_closing(self, actor: Actor) -> None:
        require(actor.member_id not in self._reports[1], "the keeper waits for a member with a bad disk to end")

    def before_change(self, made_for: int, change: Change) -> None:
        super().before_change(made_for, change)
        if isinstance(change, RemoveMember):
            world, directory = self._world, self._world.group.directories[change.directory_id]
            is_current = self.log is world.group.in_force and directory in world.repaired
            directory.is_retired |= (
                is_current and directory.member_id in self._reports[1] and not self._is_doomed(directory)
            )

    def _is_replaced_for_its_disk(self, directory: Directory, *, moves: bool) -> bool:
        world, machine, name = self._world, directory.machine, f"member {directory.member_id}"
        if directory.member_id not in self._reports[1]:
            return False
        if self._is_doomed(directory):  # perhaps only since the keeper has decided on a disk repair
            disk = Annotations.decode(self.log.configuration.annotations).disk_repairs.current
            return disk is not None and disk.directory_id == directory.directory_id
        require(world.options.replace_after_s != math.inf, f"{name} is replaced, although replace_after_s is infinite")
        require(directory.member_id in self._reports[0], f"{name} is replaced after one report")
        due_s = directory.failed_s if directory.failure == "damaged" else machine.disk_fault_s[0] + LASTING_S
        require(due_s <= world.now_s or machine.disk_fault_s[0] > self.began_s, f"{name} is replaced too early")
        is_running = self._reports[1][directory.member_id]["state"] == "running"
        require(moves == is_running, f"{name} runs and is not moved, or has stopped and is moved")
        if machine.disk_fault_s[0] <= self.began_s or directory.failure == "damaged":  # no later fault hides this one
            voters = [self._directory(member) for member in self.log.configuration.voters()]
            healthy = [each for each in voters if each.member_id not in self._reports[1]]
            writers = sum(each.wrote_s >= due_s for each in healthy)
            require(2 * writers > len(voters), f"{name} is replaced, and no healthy majority has written since")
            require(self.leader.snapshot[1] >= due_s, f"{name} is replaced before the leader has written a snapshot")
        if self.log is world.group.in_force and directory not in world.repaired:
            world.repaired.append(directory)
            world.last_fault = self._reports[1][directory.member_id]["disk_fault"]
            world.unchecked_repairs += 1
            world.counts[f"disk repair: {'move' if moves else 'replace'}"] += 1
            require(world.unchecked_repairs <= REPAIRS_MAX, "the keeper makes a fourth disk repair")
        return True

    def before_filling(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        super().before_filling(member_id, pin)
        world, machine = self._world, self._ray.machine_for(pin)
        origin = world.origins.get(member_id)
        if machine is None or machine.node is None or origin is None or world.has_user_changes or world.is_recovered:
            return
        if origin is not next(reversed(world.repaired), None) or self._is_doomed(origin):
            return
        labels = {} if world.options.placement is None else world.options.placement[member_id % world.size]
        is_placed = machine is origin.machine or placement.takes(machine.node, {"label_selector": labels})
        require(is_placed, f"member {member_id} leaves its placement")
        if machine is origin.machine and world.spread == world.size:
            world.counts["disk repair: on its own node"] += 1
            require(world.last_fault == "damaged", f"member {member_id} is created on its bad disk")
            require(machine not in world.model.nearly_full, f"member {member_id} is created on a disk without space")


class BadDiskWorld(World):
    checks = BadDiskChecks

    def __init__(self, seed: int, crash_at: int | None = None, **options: bool) -> None:
        self.repaired: list[Directory] = []
        """The directories whose disk repair the keeper has begun."""
        self.last_fault: str | None = None
        """What the last of those had reported."""
        self.unchecked_repairs = 0
        """How many of those repairs have begun since a person last replaced a member."""
        super().__init__(seed, crash_at, **options)
        self.rounds = self.rng.choice((1, 1, 2, 5))
        self.model.nearly_full = {each for each in self.ray.machines if self.rng.random() < 0.2}
        self._spares = (self.options.placement or ()) * (seed % 2 == 0)
        """The labels of the spare nodes: one for each member of the `placement`, or none."""
        for labels in self._spares:
            self._add_machine(is_persistent=True, labels=labels)

    def _incident(self) -> None:
        rng, ray = self.rng, self.ray
        if self._is_rough and rng.random() < 0.4:
            super()._incident()
            return
        kind = rng.choice(["damaged"] * 4 + ["stuck"] * 4 + ["failing"] * 2 + ["all stuck", "another state hash"])
        directory = rng.choice(self._members())
        self.counts[kind] += 1
        if kind in ("damaged", "another state hash"):
            fail_member(ray, directory, kind)
            return
        for machine in self._machines() if kind == "all stuck" else [directory.machine]:
            spoil_disk(ray, machine, "failing" if kind == "failing" else "stuck")
            lasts_s = rng.choice((20.0, rng.uniform(60, 75), 100.0, math.inf, math.inf))
            if lasts_s < math.inf:
                ray.after(lasts_s, heal_disk, ray, machine)

    def _intervene(self) -> None:
        """Does what only a person can do: revives a majority, and replaces the members that the keeper leaves alone."""
        group, options = self.group, self.options
        bad = [each for each in self._members() if each.exists and (each.failure or each.machine.disk_fault)]
        configuration = group.in_force.configuration
        voters = [group.directories[member.directory_id] for member in configuration.voters()]
        working = [each for each in voters if each.directory_id in group.running]
        if not group.has_quorum or 2 * len(working) <= len(configuration.slots()):
            for each in group.directories.values():
                heal_disk(self.ray, each.machine)
                each.failure = None
            self.ray.changed()
            return
        annotations = Annotations.decode(configuration.annotations)
        is_stopped = annotations.disk_repairs.are_used_up and annotations.disk_repairs.current is None
        for each in bad if group.is_confirmed and not configuration.moves else ():
            is_disk_fault = each.failure in (None, "damaged")
            if self._spares and self.now_s < each.machine.disk_fault_s[0] + 2 * LASTING_S < math.inf:
                continue  # the spare node may still be free
            # A member with a placement has few nodes, and no machine is asked for while the others keep the spread.
            needs_node = each.machine.disk_fault is not None or each.machine in self.model.nearly_full
            has_no_node = needs_node and (options.placement is not None or self._shares_its_machine(each))
            if is_stopped or not is_disk_fault or has_no_node or options.replace_after_s == math.inf:
                self.counts["a person replaces a member" + " after three repairs" * is_stopped] += 1
                self._replace_as_user(each)
                return
        for member in configuration.members if options.placement is not None and self.ray.keeper else ():
            if member.is_empty and self.ray.keeper is not None:  # the node with its labels may be lost
                self.has_user_changes = True
                self.ray.keeper.fill(member.member_id, None)

    def _shares_its_machine(self, directory: Directory) -> bool:
        return sum(each.machine is directory.machine for each in self._members()) > 1

    def _replace_as_user(self, directory: Directory) -> None:
        if self._ask_as_user(RemoveMember(directory_id=directory.directory_id, keep_slot=True)):
            self.has_user_changes = True
            for _ in range(100):
                self.wait(0.1)
                annotations = Annotations.decode(self.group.in_force.configuration.annotations)
                cleared = replace(annotations, disk_repairs=replace(annotations.disk_repairs, times_s=()))
                if self._ask_as_user(cleared.as_change()):
                    self.unchecked_repairs = 0
                    return

    def _is_at_home(self, directory: Directory) -> bool:
        return super()._is_at_home(directory) and directory.failure is None and directory.machine.disk_fault is None

    def _require_rest(self) -> None:
        super()._require_rest()
        for each in self.repaired if self._is_whole() else ():
            was_reachable = (
                each.failure == "damaged" and each.machine.disk_fault_s[0] == math.inf and not self._is_rough
            )
            require(not (was_reachable and each.is_retired and each.exists), "a damaged directory is not quarantined")
