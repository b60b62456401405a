"""One seeded world: a running group, a few incidents among its nodes, and the keeper that has to make it whole again.

In a *gentle* world, each incident begins when the group is whole. If the documents promise that the group survives the
incident, it must not lose its quorum. In a *rough* world, incidents overlap, and users change the membership.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import lru_cache
from random import Random
from typing import Any
from unittest.mock import patch

from raft_actors.cluster import placement
from raft_actors.cluster.annotations import Annotations
from raft_actors.cluster.keeper import plan
from raft_actors.config import ArchiveOptions
from raft_actors.core.effects import ChangeStarted
from raft_actors.core.entries import Member
from raft_actors.core.events import AddMember, Change, RemoveMember
from raft_actors.core.types import EMPTY_SLOT, DirectoryId, MemberId
from raft_actors.storage.wal import FileStorage
from tests.simulation.keeper.checks import Violation, require
from tests.simulation.repairs.cluster import Actor, Cluster, Directory, Machine
from tests.simulation.repairs.group import Group
from tests.simulation.repairs.keeper import Keeper, NewStart
from tests.unit.cluster.options import options_of

WHOLE_S = 300.0
"""Seconds within which the group must be whole, once the nodes are quiet and enough machines are free."""
MOMENTS = (
    "list",
    "describe",
    "survey",
    "view",
    "ask",
    "asked",
    "create",
    "created",
    "end",
    "ended",
    "quarantine",
    "evacuate",
    "evacuated",
)
"""The points in a check at which a keeper may crash or stall."""
ARCHIVE = {"archive": ArchiveOptions(storage_path="/archive"), "open_storage": FileStorage.open}
CACHED_DECODERS: dict[str, Any] = {
    name: lru_cache(maxsize=64)(getattr(plan, name)) for name in ("decode_genesis", "decode_configuration")
}
"""Decoding the same records in every check would take a fifth of the time."""


class Crash(BaseException):
    """Ends a keeper's process."""


class World:
    def __init__(self, seed: int) -> None:
        self.seed = seed
        random = self.random = Random(seed)
        cluster = self.cluster = Cluster(random)
        self.counts: Counter[str] = Counter()
        size = random.choice((1, 2, 3, 3, 3, 3, 3, 4, 5, 5))
        labels = tuple({"slot": str(number)} for number in range(size)) if random.random() < 0.12 else None
        self.options = options_of(
            size,
            placement=labels,
            replace_after_s=random.choice((None,) * 6 + (5.0, 20.0, math.inf)),
            **(ARCHIVE if random.random() < 0.4 else {}),
        )
        self._is_rough = random.random() < 0.45
        self._persistent_share = random.choice((0.0, 1.0, 1.0, 0.5))
        cluster.add(is_persistent=random.random() < (0.2 + 0.6 * self._persistent_share), is_head=True, labels={})
        for each in labels or ():
            cluster.add(is_persistent=self._is_persistent(), labels=each)
        for _ in range(random.choice((0, 1) if labels else (0, 1, *[size - 1] * 4, size, size, size + 1))):
            cluster.add(is_persistent=self._is_persistent())
        self.group = Group(cluster, self._first_members())

        self.size, self.spread = size, len(self._machines())
        """What the group must have when it is whole."""
        self.has_user_changes = False
        self.former_voters: set[DirectoryId] = set()
        self.origins: dict[MemberId, Directory] = {}
        """For each slot: its last directory, or the one that it takes over from."""
        self.deadlines_s: dict[Directory, float] = {}
        self.joined_s: dict[str, float] = {}
        self.probes = 0
        self._committed = self.group.committed
        self._promise: str | None = None
        """The incident that the group must survive."""
        self._bad_luck = 0.0
        self._accident: tuple[str, int, bool] | None = None
        """At which kind of moment the keeper fails, after how many such moments, and whether it only stalls."""
        self.keeper = Keeper(self)
        cluster.watchers.append(self._watch)
        cluster.settle()

    def _first_members(self) -> list[Directory]:
        cluster, directories = self.cluster, []
        shuns_head = len(cluster.machines) > 1 and self.random.random() < max(0.25, 1 / self.options.members**2)
        reports = [cluster.report(node) for node in cluster.nodes() if not (shuns_head and node.is_head)]
        for member_id in map(MemberId, range(self.options.members)):
            pin = placement.first_pin(member_id, self.options.placement, reports)
            machine = cluster.machine_for(pin)
            assert machine is not None
            assert machine.node is not None
            actor = cluster.actors[member_id] = Actor(pin, machine.node, machine, machine.node.node_id)
            directories.append(cluster.open_directory(member_id, actor, machine))
            cluster.log(f"member {member_id} is on {machine.address}")
        return directories

    @patch.multiple(plan, **CACHED_DECODERS)
    def run(self) -> World:
        """Raises `Violation`, with the seed and the last events."""
        logging.disable()
        try:
            self._run_keeper(1.0)
            for _ in range(self.random.choice((1, 1, 2))):
                self._begin_incidents()
                if not self._heal():
                    self.counts["the majority is lost"] += 1
                    break
            else:
                self._require_rest()
        except NewStart:
            require(not self.group.has_quorum, "the keeper starts a running group again")
            self.counts["the majority is lost"] += 1
        except Violation as violation:
            options = f"replace_after_s={self.options.replace_after_s} archive={self.options.archive is not None}"
            trace = "\n".join(self.cluster.trace[-70:])
            raise Violation(
                f"World({self.seed}), {options}, at {self.cluster.now_s:.2f}: {violation}\n{trace}"
            ) from None
        finally:
            logging.disable(logging.NOTSET)
        self._count_repairs(self.keeper)
        return self

    # -- the keeper ---------------------------------------------------------------------------------------------------

    def _run_keeper(self, timeout_s: float, until: Callable[[], bool] = bool) -> bool:
        end_s = self.cluster.now_s + timeout_s
        while not until():
            if self.cluster.now_s >= end_s:
                return False
            keeper = self.keeper
            try:
                keeper.check_and_pause()
            except Crash:
                self._restart_keeper()
            if keeper is not self.keeper:
                self._count_repairs(keeper)
        return True

    def moment(self, name: str) -> None:
        """Lets the keeper crash here, or stall while Ray starts another keeper and then finish its check."""
        if self._accident is None or self._accident[0] != name:
            return
        _, left, stalls = self._accident
        self._accident = (name, left - 1, stalls) if left else None
        if left:
            return
        self.counts[f"{'stall' if stalls else 'crash'} at {name}"] += 1
        self.cluster.log(f"the keeper {'stalls' if stalls else 'crashes'} at {name}")
        if not stalls:
            raise Crash
        self._restart_keeper()
        self._run_keeper(self.random.choice((2.0, 10.0, 40.0)))
        self.cluster.log("the old keeper wakes")

    def is_unlucky(self) -> bool:
        """Whether the next call is late or lost."""
        return self._bad_luck > 0 and self.random.random() < self._bad_luck

    def _restart_keeper(self) -> None:
        self.cluster.wait(self.cluster.launch_s)
        self.keeper = Keeper(self)

    def _count_repairs(self, keeper: Keeper) -> None:
        self.counts += Counter(keeper.reconciler.repair_counts)

    # -- incidents ----------------------------------------------------------------------------------------------------

    def _begin_incidents(self) -> None:
        random, cluster = self.random, self.cluster
        if random.random() < 0.6:
            moment = random.choice(MOMENTS)
            repeats = 12 if moment in MOMENTS[:4] else 8 if moment.startswith("ask") else 1
            self._accident = moment, random.randrange(repeats), random.random() < 0.4
        self._bad_luck = random.choice((0.0, 0.0, 0.1 if self._is_rough else 0.03))
        self.group.slow_commits = self._bad_luck
        at_s = random.uniform(0, 5)
        for _ in range(random.randint(2, 4) if self._is_rough else 1):
            cluster.after(at_s, self._incident)
            at_s += random.uniform(0, random.choice((1, 8, 8, 45))) if self._is_rough else 0
        self._run_keeper(at_s + 0.1)

    def _incident(self) -> None:
        random, cluster = self.random, self.cluster
        used = [machine for machine in self._machines() if not machine.is_head and machine.is_up]
        kinds = ["drain"] * 6 + ["kill"] * 3 + ["pause"] + ["user", "user", "broken node"] * self._is_rough
        kind = "rebalance" if not used or (self.spread < self.size and random.random() < 0.3) else random.choice(kinds)
        self.counts[kind] += 1
        if kind == "drain":
            victims = random.sample(used, min(len(used), random.choice((1, 2, 2, 9))))
            notice_s = random.choice((3.0, 9.0, 9.0, 15.0, 30.0, 30.0, math.inf))
            self._expect_survival(victims, notice_s)
            for machine in victims:
                cluster.drain(machine, notice_s)
                cluster.after(random.uniform(0, 10), self._stop_if_idle, machine)
                self._replace_later(machine, min(notice_s, 30.0))
        elif kind == "kill":
            machine = random.choice([each for each in cluster.listed if not each.is_head] if self._is_rough else used)
            self._expect_survival([machine], 0.0)
            cluster.kill(machine)
            self._replace_later(machine, 15.0)
        elif kind == "pause" and (actors := [actor for actor in cluster.actors.values() if actor.answers]):
            actor = random.choice(actors)
            cluster.log(f"a member on {actor.machine and actor.machine.address} is paused")
            actor.is_paused = True
            cluster.after(random.choice((2.0, 10.0, 45.0)), setattr, actor, "is_paused", False)
        elif kind == "broken node":
            cluster.add(is_persistent=True, is_broken=True)
        elif kind == "user":
            self._change_as_user()
        elif kind == "rebalance":
            self._rebalance()

    def _expect_survival(self, victims: list[Machine], notice_s: float) -> None:
        """Restates what the documents promise for a whole group."""
        if self._is_rough:
            return
        members = self._members()
        staying = [each.machine for each in members if each.machine not in victims]
        needs_disk = self.options.archive is None and any(each.is_persistent for each in victims)
        homes = [each for each in self.cluster.listed if each.is_up and each not in victims]
        homes = [each for each in homes if each.is_persistent or not needs_disk]
        can_move = self.options.placement is None and bool(homes)
        is_undisturbed = self._accident is None and not self._bad_luck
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
            if any(actor.machine is machine for actor in self.cluster.actors.values()):
                self.cluster.after(5.0, self._stop_if_idle, machine)
            else:
                self.cluster.remove(machine, machine.node)

    def _replace_later(self, machine: Machine, gone_s: float) -> None:
        """The machine returns with its disk, or an empty machine joins; under the old address or a new one."""
        random, address = self.random, self.random.choice((machine.address, None))
        if random.random() < 0.35:
            self.cluster.after(gone_s + random.uniform(0, 40), self.cluster.boot, machine, address)
        elif random.random() < 0.7 and self.options.placement is None:
            is_persistent = self._is_persistent()
            delay_s = random.uniform(0, gone_s + 30)
            self.cluster.after(delay_s, lambda: self.cluster.add(is_persistent=is_persistent, address=address))

    def _is_persistent(self) -> bool:
        return self.random.random() < self._persistent_share

    # -- users --------------------------------------------------------------------------------------------------------

    def _rebalance(self) -> None:
        for _ in range(self.random.randint(1, 3)):
            self.cluster.add(is_persistent=self._is_persistent())
        spread = min(self.size, sum(each.is_up and not each.is_draining for each in self.cluster.listed))
        annotations = Annotations.decode(self.group.in_force.configuration.annotations)
        if self.options.placement is None and spread > self.spread:
            is_accepted = self._ask_as_user(replace(annotations, target_spread=spread).as_change())
            if is_accepted and not self._is_rough:  # in a rough world, the change may never be committed
                self.spread = spread

    def _change_as_user(self) -> None:
        """Adds, removes or replaces a member. The caller's side rejects a change of a member that is moving."""
        configuration = self.group.in_force.configuration
        moving = {member_id for move in configuration.moves for member_id in move}
        lines = [line for line in configuration.served() if line.member_id not in moving]
        member_id = next(each for each in map(MemberId, range(99)) if configuration.find(each) is None)
        change: Change = AddMember(member=Member(member_id=member_id, directory_id=EMPTY_SLOT, voter=False))
        if lines and self.random.random() < 0.7:
            line = self.random.choice(lines)
            member_id = line.member_id
            change = RemoveMember(directory_id=line.directory_id, keep_slot=self.random.random() < 0.5)
        if self._ask_as_user(change):
            self.has_user_changes = True
            self.keeper.reconciler.request_node(member_id, None)

    def _ask_as_user(self, change: Change) -> bool:
        self.cluster.log(f"a user asks for {type(change).__name__}")
        return isinstance(self.group.change(self.group.leader, self.group.in_force.at, change), ChangeStarted)

    def _replace_by_hand(self) -> None:
        """With a placement or an infinite `replace_after_s`, a member waits for its disk until a user replaces it."""
        for each in self._members():
            if each.machine.disk.get(each.member_id) is not each and self.group.is_confirmed:
                self.has_user_changes |= self._ask_as_user(RemoveMember(directory_id=each.directory_id, keep_slot=True))

    # -- after the incidents ------------------------------------------------------------------------------------------

    def _heal(self) -> bool:
        """Lets the nodes become quiet, and provides machines. Returns False if the majority is lost permanently."""
        cluster = self.cluster
        self._run_keeper(130.0, lambda: not any(e.is_draining or not e.is_up for e in cluster.listed))
        self._run_keeper(self.random.choice((0.0, 0.0, 20.0, 50.0)), self._is_whole)
        self._bad_luck = self.group.slow_commits = 0.0
        cluster.log("machines are provided")
        self._provide_machines()
        waits_for_disks = self.options.replace_after_s == math.inf or (
            self.options.placement is not None and self.options.replace_after_s is None
        )
        end_s = cluster.now_s + WHOLE_S
        while not self._run_keeper(10.0, self._is_whole):
            if waits_for_disks or not self.group.has_quorum:
                for machine in cluster.machines:
                    if machine.disk:
                        cluster.boot(machine, self.random.choice((machine.address, None)))
                cluster.settle()
            if waits_for_disks:
                self._replace_by_hand()
            if not self._has_disks():
                return False
            require(cluster.now_s < end_s, f"the group does not become whole: {self.keeper.reconciler.notes}")
        self._promise, self._accident = None, None
        self.size, self.spread = len(self._members()), len(self._machines())
        self.has_user_changes = False
        self.counts["whole again"] += 1
        return True

    def _provide_machines(self) -> None:
        is_persistent = any(each.is_persistent for each in self.cluster.machines)
        used = self._machines()
        free = [
            e for e in self.cluster.listed if e not in used and not e.is_broken and e.is_persistent == is_persistent
        ]
        healthy = {each.machine for each in self._members() if self._is_at_home(each)}
        for _ in range(len(self.group.in_force.configuration.slots()) - len(healthy) - len(free)):
            self.cluster.add(is_persistent=is_persistent)
        self.cluster.settle()

    def _has_disks(self) -> bool:
        """Whether every configuration that may be in force has a majority whose disks exist."""
        logs = (each.log for each in self.group.directories.values() if each.machine.disk.get(each.member_id) is each)
        for log in (self.group.committed, *(log for log in logs if log and log[:2] > self.group.committed[:2])):
            voters = [self.group.directories[line.directory_id] for line in log.configuration.voters()]
            if 2 * sum(each.machine.disk.get(each.member_id) is each for each in voters) <= len(voters):
                return self.group.has_quorum
        return True

    def _is_whole(self) -> bool:
        group, configuration = self.group, self.group.in_force.configuration
        if group.leader is None or group.in_force is not group.committed or configuration.moves:
            return False
        is_running = all(line.voter and line.directory_id in group.running for line in configuration.members)
        if not is_running or len(self.cluster.actors) != len(configuration.members):
            return False
        if Annotations.decode(configuration.annotations).target_spread or not all(
            map(self._is_at_home, self._members())
        ):
            return False
        if not self.has_user_changes:
            require(len(configuration.members) == self.size, "the group has changed its size")
            require(len(self._machines()) >= self.spread, "the group is on fewer machines than before, and stays so")
        return True

    def _require_rest(self) -> None:
        """A whole group whose nodes are quiet sees no change and no probe."""
        self._run_keeper(6.0)
        before = self.group.in_force.at, self.probes
        self._run_keeper(15.0)
        require((self.group.in_force.at, self.probes) == before or not self._is_whole(), "the keeper does not rest")

    # -- the true state -----------------------------------------------------------------------------------------------

    def _members(self) -> list[Directory]:
        return [self.group.directories[line.directory_id] for line in self.group.in_force.configuration.served()]

    def _machines(self) -> list[Machine]:
        return list(dict.fromkeys(each.machine for each in self._members()))

    @staticmethod
    def _is_at_home(directory: Directory) -> bool:
        """Whether the directory is on a node that Ray lists and does not drain."""
        machine = directory.machine
        return (
            machine.node is not None
            and not machine.node.draining
            and machine.disk.get(directory.member_id) is directory
        )

    def _watch(self) -> None:
        now_s, group = self.cluster.now_s, self.group
        require(self._promise is None or group.has_quorum, f"the group loses its quorum in {self._promise}")
        for machine in self.cluster.machines:
            if machine.node is not None:
                self.joined_s.setdefault(machine.node.node_id, now_s)
        for directory in group.directories.values():
            if not self._is_at_home(directory):
                directory.doomed_until_s = math.inf
                if directory.machine.is_draining:
                    self.deadlines_s[directory] = directory.machine.drain_s[1]
            elif directory.doomed_until_s == math.inf:
                directory.doomed_until_s = now_s
        if group.committed is not self._committed:
            before, after = self._committed.configuration, group.committed.configuration
            self.former_voters |= {e.directory_id for e in before.voters() if not after.is_voter(e.directory_id)}
            origins = {target: self.origins[source] for source, target in after.moves} | self.origins
            origins |= {line.member_id: group.directories[line.directory_id] for line in after.served()}
            self.origins = {member_id: each for member_id, each in origins.items() if after.find(member_id)}
            self._committed = group.committed
