"""One seeded world: a running group, a few incidents among its nodes, and the keeper that has to make it whole again.

In a *gentle* world, each incident begins when the group is whole. If the documents promise that the group survives the
incident, it must not lose its quorum. In a *rough* world, incidents overlap, and users change the membership.
If a group with an archive loses its majority, the keeper must recover it. In every third world, the missing
machines come only if the keeper asks the autoscaler for them.
"""

from __future__ import annotations

import math
import random
from collections import Counter
from dataclasses import replace
from typing import Any

from raft_actors.cluster.members import placement
from raft_actors.cluster.nodes import MARKET_TYPE_LABEL
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.core.effects import ChangeStarted
from raft_actors.core.entries import Member
from raft_actors.core.events import AddMember, Change, RemoveMember
from raft_actors.core.types import EMPTY_SLOT, DirectoryId, MemberId
from tests.simulation.cluster.model.group import Directory, Group
from tests.simulation.cluster.model.world import WITH_ARCHIVE, ModelWorld
from tests.simulation.cluster.ports import SimulatedKeeper
from tests.simulation.cluster.processes import sleep
from tests.simulation.cluster.ray import Machine
from tests.simulation.cluster.simulation import require
from tests.simulation.repairs.checks import Checks
from tests.simulation.repairs.observer import RepairObserver
from tests.support.cluster.options import options_of

WHOLE_S = 300.0
"""Seconds within which the group must be whole, once the nodes are quiet and enough machines are free."""
MOMENTS = {
    **dict.fromkeys(("list", "described", "surveyed", "viewed"), 12),
    **dict.fromkeys(("ask", "asked", "restorer", "record"), 8),
    **dict.fromkeys(("create", "created", "end", "ended", "quarantine", "evacuate", "evacuated"), 1),
}
"""The moments at which a keeper may crash or stall, each with about how often it occurs in one repair."""


class World(ModelWorld):
    """`drains_with_archive`: the group has an archive, and the first incident drains a member's node."""

    checks = Checks
    rounds: int | None = None
    """How often incidents begin; by default once or twice."""
    breaks_restores = True
    """False for a test that replays a seed for one exact sequence of events, which failing servers would change."""

    def __init__(self, seed: int, crash_at: int | None = None, *, drains_with_archive: bool = False) -> None:
        super().__init__(seed, crash_at)
        rng, self._drains_with_archive = self.rng, drains_with_archive
        self._details = random.Random(seed)
        """Draws what only some drains meet, so that these draws do not change the seed's incidents."""
        self._restore_faults = random.Random(f"restore faults {seed}")
        """Likewise for the nodes on which no server can restore."""
        size = rng.choice((1, 2, 3, 3, 3, 3, 3, 4, 5, 5))
        labels = tuple({"slot": str(number)} for number in range(size)) if rng.random() < 0.12 else None
        self.options = options_of(
            size,
            placement=labels,
            replace_after_s=rng.choice((None,) * 6 + (5.0, 20.0, math.inf)),
        )
        if rng.random() < 0.4 or drains_with_archive:
            self.options = replace(self.options, **WITH_ARCHIVE, recover_after_s=rng.choice((None, 5.0, 40.0)))
        self._is_rough = rng.random() < 0.45
        self._persistent_share = rng.choice((0.0, 1.0, 1.0, 0.5))
        self._add_machine(is_persistent=rng.random() < (0.2 + 0.6 * self._persistent_share), is_head=True, labels={})
        for each in labels or ():
            self._add_machine(is_persistent=self._is_persistent(), labels=each)
        for _ in range(rng.choice((0, 1) if labels else (0, 1, *[size - 1] * 4, size, size, size + 1))):
            self._add_machine(is_persistent=self._is_persistent())
        if drains_with_archive and len(self.ray.machines) == 1:
            self._add_machine(is_persistent=self._is_persistent())
        self.group = self._start_group()
        """The group that the archive's newest generation belongs to, or the only group."""
        self.ray.launch_s = rng.choice((1.0, 2.0, 4.0))

        self.size, self.spread = size, len(self._machines())
        """What the group must have when it is whole."""
        self.has_user_changes = self.is_recovered = False
        """Since the group was last whole. A user or a recovery may put several members on one machine."""
        self.former_voters: set[DirectoryId] = set()
        self.origins: dict[MemberId, Directory] = {}
        """For each slot: its last directory, or the one that it takes over from."""
        self.deadlines_s: dict[Directory, float] = {}
        self.joined_s: dict[str, float] = {}
        self.changed_s = -math.inf
        """When a user last changed the members."""
        self.must_find_a_server = False
        """Whether a drain leaves the time, and a free node, to replace a target that cannot serve."""
        self.probes = 0
        self._committed = self.group.committed
        self._promise: str | None = None
        """The incident that the group must survive."""
        self._observers: list[RepairObserver] = []
        self._accident: tuple[str, int, bool] | None = None
        """At which kind of moment the keeper fails, after how many such moments, and whether it only stalls."""
        if seed % 3 == 2 and labels is None and self.options.replace_after_s != math.inf:
            self.ray.autoscaler.node_type = {"is_persistent": True}
        self.ray.watchers.append(self._watch)
        self.ray.changed()

    def __repr__(self) -> str:
        options = self.options
        return (
            f"{type(self).__name__}({self.seed}, crash_at={self.crash_at}, "
            f"drains_with_archive={self._drains_with_archive}): "
            f"archive={options.archive is not None} "
            f"replace_after_s={options.replace_after_s} recover_after_s={options.recover_after_s}"
        )

    def _add_machine(self, **properties: Any) -> None:
        labels = {MARKET_TYPE_LABEL: "spot"} if self.rng.random() < 0.3 else {}
        self.ray.add(**{"labels": labels, "has_gpu": self.rng.random() < 0.2, **properties})

    def _start_group(self) -> Group:
        ray, options = self.ray, self.options
        shuns_head = len(ray.machines) > 1 and self.rng.random() < max(0.25, 1 / options.members**2)
        reports = [self.model.probe(each, each.node) for each in ray.machines if not (shuns_head and each.is_head)]
        pins = [placement.first_pin(MemberId(number), options.placement, reports) for number in range(options.members)]
        group = self.model.add_group([ray.machine_for(pin) for pin in pins], options)
        for number, pin in enumerate(pins):
            actor = ray.create_actor(MemberId(number), pin, options.archive)
            self.trace(f"member {number} is on {actor.machine.address}")
        group.elect()
        return group

    def script(self) -> None:
        self.ray.create_keeper(self.options)
        self.wait(4.0)
        self.model.slow_down_restores(self._details.choice((0.0, 0.0, 25.0, 100.0)))
        for _ in range(self.rounds or self.rng.choice((1, 1, 2))):
            self._begin_incidents()
            if not self._heal():
                self.counts["the majority is lost"] += 1
                break
        else:
            self._require_rest()
        for observer in self._observers:
            self.counts += Counter(observer.keeper.repair_counts)

    # -- the keeper ---------------------------------------------------------------------------------------------------

    def new_observer(self) -> RepairObserver:
        self._observers.append(RepairObserver(self, self.checks(self)))
        return self._observers[-1]

    def disturb(self, keeper: SimulatedKeeper, moment: str) -> None:
        """Lets the keeper crash at this moment, or stall while Ray starts another keeper and then finish its check."""
        if self._accident is None or self._accident[0] != moment or keeper.is_replaced:
            return
        _, left, stalls = self._accident
        self._accident = (moment, left - 1, stalls) if left else None
        if left:
            return
        self.counts[f"{'stall' if stalls else 'crash'} at {moment}"] += 1
        self.trace(f"the keeper fails at the moment {moment!r}")
        if not stalls or moment == "record":  # Ray's head stores nothing for a keeper that it has replaced
            keeper.crash()
        self.ray.restart_keeper(keeps_running=True)
        sleep(self.ray.launch_s + self.rng.choice((2.0, 10.0, 40.0)))
        self.trace("the old keeper wakes")

    # -- incidents ----------------------------------------------------------------------------------------------------

    def _begin_incidents(self) -> None:
        rng, ray = self.rng, self.ray
        if rng.random() < 0.6:
            moment, repeats = rng.choice(list(MOMENTS.items()))
            self._accident = moment, rng.randrange(repeats), rng.random() < 0.4
        self.ray.late_rate = rng.choice((0.0, 0.0, 0.1 if self._is_rough else 0.03))
        at_s = rng.uniform(0, 5)
        for _ in range(rng.randint(2, 4) if self._is_rough else 1):
            ray.after(at_s, self._incident)
            at_s += rng.uniform(0, rng.choice((1, 8, 8, 45))) if self._is_rough else 0
        self.wait(at_s + 0.1)

    def _incident(self) -> None:
        rng, ray = self.rng, self.ray
        used = [machine for machine in self._machines() if not machine.is_head and machine.answers]
        kinds = ["drain"] * 6 + ["kill"] * 3 + ["pause"] + ["user", "user", "broken node"] * self._is_rough
        kind = "rebalance" if not used or (self.spread < self.size and rng.random() < 0.3) else rng.choice(kinds)
        if self._drains_with_archive and not self.counts["drain"]:
            kind = "drain"
        self.counts[kind] += 1
        if kind == "drain":
            victims = rng.sample(used, min(len(used), rng.choice((1, 2, 2, 9))))
            notice_s = rng.choice((3.0, 9.0, 9.0, 15.0, 30.0, 30.0, math.inf))
            notice_s = self._details.choice((notice_s, notice_s, 110.0))
            self._hinder_drain(victims, notice_s)
            self._break_restores(victims, notice_s)
            self._expect_survival(victims, notice_s)
            for machine in victims:
                ray.drain(machine, notice_s)
                ray.after(rng.uniform(0, 10), self._stop_if_idle, machine)
                self._replace_later(machine, 30.0 if notice_s == math.inf else notice_s)
        elif kind == "kill":
            machine = rng.choice([each for each in ray.listed if not each.is_head] if self._is_rough else used)
            self._expect_survival([machine], 0.0)
            ray.kill(machine)
            self._replace_later(machine, 15.0)
        elif kind == "pause" and (actors := [actor for actor in ray.actors.values() if actor.answers]):
            actor = rng.choice(actors)
            self.trace(f"a member on {actor.machine and actor.machine.address} is paused")
            actor.is_paused = True
            ray.after(rng.choice((2.0, 10.0, 45.0)), setattr, actor, "is_paused", False)
        elif kind == "broken node":
            self._add_machine(is_persistent=True, is_broken=True)
        elif kind == "user":
            self._change_as_user()
        elif kind == "rebalance":
            self._rebalance()
            self._break_restores([], math.inf)

    def _hinder_drain(self, victims: list[Machine], notice_s: float) -> None:
        """For some seconds, all other nodes fail their probes, or a user's request for a victim is still in force."""
        obstacle = self._details.choice(("probes fail", "a request", None, None)) if notice_s >= 30 else None
        self.counts[obstacle or "no obstacle"] += 1
        if obstacle == "probes fail":
            for machine in (each for each in self.ray.listed if each not in victims):
                machine.fails_probe = True
                self.ray.after(5.0, setattr, machine, "fails_probe", False)
        elif obstacle == "a request" and self.ray.keeper is not None:
            for member in (each for each in self._members() if each.machine in victims):
                self.ray.keeper.fill(member.member_id, member.machine.address)

    def _break_restores(self, victims: list[Machine], notice_s: float) -> None:
        """Servers cannot restore on some of the free machines, or on all of them, for a moment or for minutes."""
        rng, used = self._restore_faults, self._machines()
        if not self.breaks_restores or notice_s <= 30 or rng.random() < 0.4:
            return
        for _ in range(rng.randint(0, 2) if self.options.placement is None else 0):
            self.ray.add(is_persistent=True, is_broken=self._is_rough and rng.random() < 0.3)
        free = [each for each in self.ray.listed if each not in used]
        for machine in rng.sample(free, min(len(free), rng.choice((1, 2, 2, 9)))):
            self.trace(f"no server can restore on {machine.address}")
            machine.restore_fault_s = self.now_s, self.now_s + rng.choice((10.0, 150.0, 150.0))
        has_home = any(each.answers and each.is_persistent and not self._fails_restores(each) for each in free)
        self.must_find_a_server = has_home and len(victims) == 1 and not self._is_rough and self._is_undisturbed()

    def _fails_restores(self, machine: Machine) -> bool:
        failing_s, fixed_s = machine.restore_fault_s
        return failing_s <= self.now_s < fixed_s

    def _is_undisturbed(self) -> bool:
        return self._accident is None and self.crash_at is None and not self.ray.late_rate

    def _expect_survival(self, victims: list[Machine], notice_s: float) -> None:
        """Restates what the documents promise for a whole group."""
        if self._is_rough:
            return
        members = self._members()
        staying = [each.machine for each in members if each.machine not in victims]
        needs_disk = self.options.archive is None and any(each.is_persistent for each in victims)
        homes = [each for each in self.ray.listed if each.answers and each not in victims]
        homes = [each for each in homes if each.is_persistent or not needs_disk]
        can_move = self.options.placement is None and bool(homes)
        if notice_s == math.inf and any(map(self._fails_restores, self.ray.listed)):
            # The keeper waits for a server, and does not know that the node stops after `DRAIN_S_MAX`.
            serving = [each for each in homes if not self._fails_restores(each)]
            can_move = can_move and bool(serving) and self.model.restore_s < 100
        is_undisturbed = self._is_undisturbed()
        can_shrink = can_move and any(each in homes for each in staying)
        if 2 * len(staying) > len(members):
            self._promise = "the loss of a minority"
        elif can_move and notice_s >= 30 and (can_shrink or is_undisturbed or notice_s == math.inf):
            self._promise = "a drain of the majority with a long notice"
        elif can_shrink and notice_s >= 9 and is_undisturbed:
            self._promise = "a drain of the majority with a short notice"
        self.counts[self._promise or "an incident without a promise"] += 1

    def _stop_if_idle(self, machine: Machine) -> None:
        """Ray stops a draining node as soon as nothing runs on it."""
        if machine.node is not None and machine.is_draining:
            servers = {each.server_stays_on.node_id for each in self.ray.actors.values() if each.server_stays_on}
            if machine.node.node_id in servers or any(each.machine is machine for each in self.ray.actors.values()):
                self.ray.after(5.0, self._stop_if_idle, machine)
            else:
                self.ray.remove(machine)

    def _replace_later(self, machine: Machine, gone_s: float) -> None:
        """The machine returns with its disk, or an empty machine joins; under the old address or a new one."""
        rng, address = self.rng, self.rng.choice((machine.address, None))
        if rng.random() < 0.35:
            self.ray.after(gone_s + rng.uniform(0, 40), self.ray.boot, machine, address)
        elif rng.random() < 0.7 and self.options.placement is None:
            is_persistent = self._is_persistent()
            delay_s = rng.uniform(0, gone_s + 30)
            self.ray.after(delay_s, lambda: self._add_machine(is_persistent=is_persistent, address=address))

    def _is_persistent(self) -> bool:
        return self.rng.random() < self._persistent_share

    # -- users --------------------------------------------------------------------------------------------------------

    def _rebalance(self) -> None:
        for _ in range(self.rng.randint(1, 3)):
            self._add_machine(is_persistent=self._is_persistent())
        spread = min(self.size, sum(each.answers and not each.is_draining for each in self.ray.listed))
        annotations = Annotations.decode(self.group.in_force.configuration.annotations)
        if self.options.placement is None and spread > self.spread:
            is_accepted = self._ask_as_user(replace(annotations, target_spread=spread).as_change())
            if is_accepted and not self._is_rough:  # in a rough world, the change may never be committed
                self.spread = spread

    def _change_as_user(self) -> None:
        """Adds, removes or replaces a member. The caller's side rejects a change of a member that is moving."""
        configuration = self.group.in_force.configuration
        moving = {member_id for move in configuration.moves for member_id in move}
        members = [member for member in configuration.served() if member.member_id not in moving]
        member_id = next(each for each in map(MemberId, range(99)) if configuration.find(each) is None)
        change: Change = AddMember(member=Member(member_id=member_id, directory_id=EMPTY_SLOT, voter=False))
        if members and self.rng.random() < 0.7:
            member = self.rng.choice(members)
            member_id = member.member_id
            change = RemoveMember(directory_id=member.directory_id, keep_slot=self.rng.random() < 0.5)
        if self._ask_as_user(change):
            self.has_user_changes = True
            if self.ray.keeper is not None:
                self.ray.keeper.fill(member_id, None)

    def _ask_as_user(self, change: Change) -> bool:
        self.trace(f"a user asks for {type(change).__name__}")
        self.changed_s = self.now_s
        return isinstance(self.group.change(self.group.leader, self.group.in_force.at, change), ChangeStarted)

    def _replace_by_hand(self) -> None:
        """With a placement or an infinite `replace_after_s`, a member waits for its disk until a user replaces it."""
        for each in self._members():
            if not each.exists and self.group.is_confirmed:
                self.has_user_changes |= self._ask_as_user(RemoveMember(directory_id=each.directory_id, keep_slot=True))

    def _intervene(self) -> None:
        """Does whatever else needs a person, every few seconds until the group is whole."""

    # -- after the incidents ------------------------------------------------------------------------------------------

    def _heal(self) -> bool:
        """Lets the nodes become quiet, and provides machines. Returns False if the majority is lost permanently."""
        ray = self.ray
        self.wait(130.0, lambda: not any(e.is_draining or not e.answers for e in ray.listed))
        self.wait(self.rng.choice((0.0, 0.0, 20.0, 50.0)), self._is_whole)
        self.ray.late_rate = 0.0
        if ray.autoscaler.node_type is None:
            self.trace("machines are provided")
            self._provide_machines()
        waits_for_disks = self.options.replace_after_s == math.inf or (
            self.options.placement is not None and self.options.replace_after_s is None
        )
        end_s = self.now_s + WHOLE_S * (1 if self.crash_at is None else 2)  # a new keeper tries broken nodes again
        end_s += self.size * self.model.restore_s  # the members may move one after another
        while not self.wait(10.0, self._is_whole):
            if waits_for_disks or not self.group.has_quorum:
                for machine in ray.machines:
                    if machine.disk:
                        ray.boot(machine, self.rng.choice((machine.address, None)))
                ray.changed()
            if waits_for_disks:
                self._replace_by_hand()
            self._intervene()
            if not self._has_disks():
                if self.options.archive is None or self.options.placement is not None:
                    return False
                self.is_start_waiting = True
            require(self.now_s < end_s, "the group does not become whole", f"{ray.keeper and ray.keeper.progress()}")
        self.counts["whole again after a recovery"] += self.is_recovered
        self._promise, self._accident, self.must_find_a_server = None, None, False
        self.size, self.spread = len(self._members()), len(self._machines())
        self.has_user_changes = self.is_recovered = self.is_start_waiting = False
        self.counts["whole again"] += 1
        return True

    def _provide_machines(self) -> None:
        is_persistent = any(each.is_persistent for each in self.ray.machines)
        used = self._machines()
        free = [e for e in self.ray.listed if e not in used and not e.is_broken and e.is_persistent == is_persistent]
        free = [each for each in free if each.disk_fault is None]
        healthy = {each.machine for each in self._members() if self._is_at_home(each)}
        for _ in range(len(self.group.in_force.configuration.slots()) - len(healthy) - len(free)):
            self._add_machine(is_persistent=is_persistent)
        self.ray.changed()

    def _has_disks(self) -> bool:
        """Whether every configuration that may be in force has a majority whose disks exist."""
        logs = (each.log for each in self.group.directories.values() if each.group is self.group and each.exists)
        for log in (self.group.committed, *(log for log in logs if log and log[:2] > self.group.committed[:2])):
            voters = [self.group.directories[member.directory_id] for member in log.configuration.voters()]
            if 2 * sum(each.exists for each in voters) <= len(voters):
                return self.group.has_quorum
        return True

    def _is_whole(self) -> bool:
        group, configuration = self.group, self.group.in_force.configuration
        if group.leader is None or group.in_force is not group.committed or configuration.moves:
            return False
        if self.recovery is not None and not self.recovery.is_complete:  # the keeper may still abandon the recovery
            return False
        is_running = all(member.voter and member.directory_id in group.running for member in configuration.members)
        if not is_running or len(self.ray.actors) != len(configuration.members):
            return False
        if not all(actor.has_server for actor in self.ray.actors.values()):
            return False
        if Annotations.decode(configuration.annotations).target_spread or not all(
            map(self._is_at_home, self._members())
        ):
            return False
        if not self.has_user_changes:
            require(len(configuration.members) == self.size, "the group has changed its size")
            is_spread = len(self._machines()) >= self.spread
            require(is_spread or self.is_recovered, "the group is on fewer machines than before, and stays so")
        return True

    def _require_rest(self) -> None:
        """A whole group whose nodes are quiet sees no change and no probe."""
        self.wait(100.0, lambda: all(each.keeper.process.is_dead for each in self._observers[:-1]))  # stalled keepers
        self.wait(6.0)
        before = self.group.in_force.at, self.probes
        self.wait(15.0)
        require((self.group.in_force.at, self.probes) == before or not self._is_whole(), "the keeper does not rest")
        require(not (self.ray.autoscaler.pending and self._is_whole()), "a whole group asks for a machine")

    # -- the true state -----------------------------------------------------------------------------------------------

    def _members(self) -> list[Directory]:
        return [self.group.directories[member.directory_id] for member in self.group.in_force.configuration.served()]

    def _machines(self) -> list[Machine]:
        return list(dict.fromkeys(each.machine for each in self._members()))

    def _is_at_home(self, directory: Directory) -> bool:
        return self._is_on_lasting_node(directory)

    @staticmethod
    def _is_on_lasting_node(directory: Directory) -> bool:
        """Whether the directory is on a node that Ray lists and does not drain."""
        machine = directory.machine
        return machine.node is not None and not machine.node.draining and directory.exists

    def _watch(self) -> None:
        generations = self.model.archive.generations
        if generations and generations[-1] != self.group.cluster_id:
            self.group, self.is_recovered = self.model.groups[generations[-1]], True
            self._committed, self.origins = self.group.committed, {}
        now_s, group = self.now_s, self.group
        require(self._promise is None or group.has_quorum, f"the group loses its quorum in {self._promise}")
        for machine in self.ray.machines:
            if machine.node is not None:
                self.joined_s.setdefault(machine.node.node_id, now_s)
            else:
                self.first_loss_s = min(self.first_loss_s, now_s)
        for directory in group.directories.values():
            if not self._is_on_lasting_node(directory):
                directory.doomed_until_s = math.inf
                if directory.machine.is_draining:
                    self.deadlines_s[directory] = directory.machine.drain_s[1]
            elif directory.doomed_until_s == math.inf:
                directory.doomed_until_s = now_s
        if group.committed is not self._committed:
            before, after = self._committed.configuration, group.committed.configuration
            self.former_voters |= {e.directory_id for e in before.voters() if not after.is_voter(e.directory_id)}
            origins = self.origins | {each.member_id: group.directories[each.directory_id] for each in after.served()}
            origins |= {target: origins[source] for source, target in after.moves if source in origins}
            self.origins = {member_id: each for member_id, each in origins.items() if after.find(member_id)}
            self._committed = group.committed
