"""The rules for moving and replacing members, judged by the true state of the world and without the planner.

A keeper cannot know what has happened since its check began. So a fact excuses a step if the fact held at any time
during the check.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from raft_actors.cluster.members import placement
from raft_actors.cluster.members.descriptions import Descriptions
from raft_actors.cluster.nodes import RayNode
from raft_actors.core.entries import Configuration, Member
from raft_actors.core.events import AddMember, BeginMove, Change, Promote, RemoveMember
from raft_actors.core.membership import after_change
from raft_actors.core.types import MemberId
from tests.simulation.cluster.model.group import Directory
from tests.simulation.cluster.model.workload import directory_of
from tests.simulation.cluster.ray import Actor, Machine
from tests.simulation.cluster.simulation import require

if TYPE_CHECKING:
    from tests.simulation.repairs.world import World

GRACE_S, LEARNER_S, NEAR_S = 30.0, 60.0, 10.0
"""The documented times: for a dead node's member, for a silent learner, and before a drain's deadline."""
LAUNCH_S, LEAVE_S = 30.0, 4.0
"""Likewise before a drain's deadline: the end of the wait for a machine or a server, and the time to leave."""
PROBES_MAX = 6


class Checks:
    """Watches one keeper process."""

    def __init__(self, world: World) -> None:
        self._world, self._ray = world, world.ray
        self.began_s = self.listed_s = 0.0
        """When the current check began, and when it last listed the nodes."""
        self.previous_s = 0.0
        """When the check before began. That check decides which members leave in the current one."""
        self.log = world.group.in_force
        """The configuration that the keeper has last been given."""
        self.leader: Directory
        """The member that has given it."""
        self.described: set[Directory] = set()
        self._probes: Counter[str] = Counter()

    # -- changes of the membership ------------------------------------------------------------------------------------

    def before_change(self, made_for: int, change: Change) -> None:
        require(made_for == self.log.at, "a change is not conditional on the configuration that it was decided for")
        before = self.log.configuration
        after = after_change(before, change)
        require(isinstance(after, Configuration), f"the keeper asks for the impossible change {change}")
        assert isinstance(after, Configuration)
        require(len(after.slots()) == len(before.slots()), f"{change} changes the size of the group")
        match change:
            case BeginMove(source=source):
                directory = self._directory(before.find(source))
                shares = sum(self._directory(member).machine is directory.machine for member in before.voters()) > 1
                has_reason = self._world.options.placement is None and (self._is_doomed(directory) or shares)
                has_reason = has_reason or self._is_replaced_for_its_disk(directory, moves=True)
                require(has_reason, f"member {source} moves without a reason")
            case AddMember(member=member):
                self._before_adding(self._directory(member))
            case Promote(directory_id=directory_id):
                is_replaced = directory_id in self._world.former_voters and self.log is self._world.group.committed
                require(not is_replaced, "a replaced directory votes again")
                self._before_promoting(self._directory(before.find_directory(directory_id)), before)
            case RemoveMember(directory_id=directory_id):
                member = before.find_directory(directory_id)
                assert member is not None
                if member.voter:
                    self._before_removing_voter(self._directory(member), before, after)
                else:
                    self._before_removing_learner(self._directory(member), before, after)
            case _:
                pass

    def _before_adding(self, directory: Directory) -> None:
        actor, node = self._ray.actors.get(directory.member_id), directory.machine.node
        is_current = self.log is self._world.group.in_force and actor is not None and directory_of(actor) is directory
        if is_current and actor and actor.chosen and node and actor.chosen.node_id != node.node_id:
            self._require_suitable(directory.member_id, directory.machine)  # Ray has chosen this node

    def _before_promoting(self, directory: Directory, before: Configuration) -> None:
        source = next((move.source for move in before.moves if move.target == directory.member_id), None)
        if source is None or self._ready_s(directory) <= self._world.now_s:
            return
        is_failing = self._ray.actors[directory.member_id].peer.server_failure() if self._is_open(directory) else None
        if is_failing:
            self._world.counts["a target that cannot serve votes"] += 1
            require(not self._world.must_find_a_server, f"member {directory.member_id} votes, but another could serve")
        voters = [self._directory(member) for member in before.voters()]
        has_time = all(self._left_s(each) > LAUNCH_S for each in voters)
        is_whole = all(self._silent_s(each) < 0 and each.machine.disk_fault_s[0] == math.inf for each in voters)
        serves = self._ready_s(self._directory(before.find(source))) < self.previous_s
        self._world.counts["a target votes before it is ready"] += 1
        is_early = has_time and is_whole and serves
        require(not is_early, f"member {directory.member_id} takes over from member {source} before it is ready")

    def _before_removing_learner(self, directory: Directory, before: Configuration, after: Configuration) -> None:
        is_silent = directory.log is None or self._silent_s(directory) >= LEARNER_S
        if is_silent or self._is_doomed(directory):
            return
        require(any(move.target == directory.member_id for move in before.moves), "a healthy learner is removed")
        if after.moves == before.moves:  # the move goes on, with another target
            self._world.counts["a target that cannot serve is replaced"] += 1
            require(directory.machine.restore_fault_s[0] < math.inf, "a target is replaced, although it is only slow")
            left_s = min(self._left_s(self._directory(member)) for member in before.voters())
            is_known = all(self._directory(member).machine.drain_s[0] < self.listed_s for member in before.voters())
            require(left_s > NEAR_S or not is_known, "a target that has the data is replaced just before the deadline")

    def _before_removing_voter(self, directory: Directory, before: Configuration, after: Configuration) -> None:
        options, name = self._world.options, f"member {directory.member_id}"
        after_s = self._world.options.replace_after_s
        move = next((move for move in before.moves if directory.member_id in move), None)
        if move is not None and all((member := before.find(each)) and member.voter for each in move):
            require(
                directory.member_id == move.source or self._is_doomed(directory), f"{name}, a successor, is removed"
            )
            return
        if after_s is not None and self._silent_s(directory) >= after_s:
            return
        if move is None and self._is_replaced_for_its_disk(directory, moves=False):
            return
        require(options.placement is None, f"{name} has a placement, and is removed")
        require(self._is_doomed(directory), f"{name} is removed, although its node is neither draining nor dead")
        if self._silent_s(directory) >= (0.0 if move else GRACE_S if after_s is None else math.inf):
            return
        # The only reason left is a drain that is about to take the majority.
        voters = [self._directory(member) for member in before.voters()]
        deadline_s = min(self._world.deadlines_s.get(each, math.inf) for each in voters)
        require(deadline_s - self._world.now_s < NEAR_S, f"{name} is removed early, and has no successor that votes")
        require(2 * sum(map(self._stays, voters)) <= len(voters), f"{name} is removed, although a majority stays")
        if options.archive is None and directory.machine.is_persistent and directory in self.described:
            disks = (self._directory(member).machine for member in after.voters())
            keeps_a_disk = any(each.is_persistent and each.drain_s[0] >= self.listed_s for each in disks)
            require(keeps_a_disk, f"{name} is removed, and no persistent disk stays")

    # -- where new members go -----------------------------------------------------------------------------------------

    def before_filling(self, member_id: MemberId, pin: Mapping[str, Any]) -> None:
        machines = [each for each in self._ray.listed if each.node and placement.takes(each.node, pin)]
        for machine in machines[:1]:
            assert machine.node is not None
            self._probes.pop(machine.node.node_id, None)
            require(machine.drain_s[0] >= self.listed_s, f"member {member_id} is created on a draining node")
            if self._world.joined_s[machine.node.node_id] <= self.listed_s:
                self._require_suitable(member_id, machine)

    def _require_suitable(self, member_id: MemberId, machine: Machine) -> None:
        world, configuration = self._world, self.log.configuration
        if world.has_user_changes or world.is_recovered:
            return
        origin = world.origins.get(member_id)
        if world.options.archive is None and origin in self.described and origin and origin.machine.is_persistent:
            require(machine.is_persistent, f"member {member_id} moves from a persistent disk to a container's disk")
        others = [self._directory(member) for member in configuration.served()]
        machines = [each.machine for each in others if not self._is_doomed(each)]
        newcomers = [
            self._ray.actors.get(e.member_id) for e in configuration.members if e.is_empty and e.member_id != member_id
        ]
        starting = [a.machine for a in newcomers if a and a.machine and a.peer is None and not a.machine.is_draining]
        stays = origin is not None and origin.is_retired and origin.machine is machine  # it comes to share no machine
        if stays or machine not in machines + starting:
            return
        everywhere = {each.machine for each in others} | {a.machine for a in newcomers if a}
        is_move = any(move.target == member_id for move in configuration.moves)
        if not is_move:
            require(
                len(everywhere - {None}) >= world.spread, f"member {member_id} shares a machine to replace a member"
            )
            return
        voters = [self._directory(member) for member in configuration.voters()]
        is_drained = any(each.machine.drain_s[0] < math.inf or self._is_doomed(each) for each in voters)
        is_needed = is_drained and 2 * sum(map(self._stays, voters)) <= len(configuration.slots())
        require(is_needed, f"member {member_id} shares a machine, although no drain would take the majority")

    # -- other steps --------------------------------------------------------------------------------------------------

    def before_demand(self) -> None:
        options = self._world.options
        self._world.counts["demand"] += 1
        require(options.placement is None, "a group with a placement asks for a machine")
        require(options.replace_after_s != math.inf, "a group that replaces no member asks for a machine")

    def before_evacuating(self, actor: Actor) -> None:
        """A voter that the majority needs may be the last copy, so it stays while a move may still become possible."""
        world, directory = self._world, directory_of(actor)
        configuration = world.group.committed.configuration
        if world.options.placement or directory is None or not configuration.is_voter(directory.directory_id):
            return
        voters = [self._directory(member) for member in configuration.voters()]
        drains_s = [each.machine.drain_s[0] for each in voters if each.machine.is_draining]
        is_needed = 2 * sum(each <= self.previous_s for each in drains_s) >= len(voters)
        if not is_needed or world.group.in_force is not world.group.committed or world.changed_s >= self.previous_s:
            return
        name, left_s = f"member {directory.member_id}, which the majority needs,", self._left_s(directory)
        world.counts["a needed voter leaves"] += 1
        require(not LAUNCH_S < left_s < math.inf, f"{name} is stopped while a machine has time to join")
        needs_disk = world.options.archive is None and any(each.is_persistent for each in self._ray.machines)
        homes = [each for each in self._ray.listed if each.node and world.joined_s[each.node.node_id] < self.previous_s]
        homes = [each for each in homes if not each.is_draining and (each.is_persistent or not needs_disk)]
        homes = [each for each in homes if each.disk_fault_s[0] == math.inf]
        has_run = all(each.outage_s[1] < self.previous_s for each in voters)
        may_be_lost = has_run or not directory.machine.is_persistent
        require(not (homes and may_be_lost and left_s > LEAVE_S), f"{name} is stopped although a node could take it")

    def before_ending(self, actor: Actor) -> None:
        directory = directory_of(actor)
        is_voter = directory and self._world.group.in_force.configuration.is_voter(directory.directory_id)
        require(not is_voter, "the keeper stops a voter")

    def before_quarantine(self, directory: Directory) -> None:
        self._world.counts["quarantine"] += 1
        for log in (self._world.group.committed, self._world.group.in_force):
            require(not log.configuration.is_voter(directory.directory_id), "a voter's directory is quarantined")

    def before_probing(self, nodes: Sequence[RayNode]) -> None:
        used = {actor.machine for actor in self._ray.actors.values()}
        for node in nodes:
            machine = self._ray.machine_of(node)
            is_free = machine and machine.answers and not machine.is_draining and machine not in used
            if machine and is_free and not machine.disk and not machine.fails_probe:
                self._probes[node.node_id] += 1
                require(self._probes[node.node_id] <= PROBES_MAX, f"probes keep the free node {node.address} busy")

    # -- bad disks, which only the worlds of bad_disks.py have ---------------------------------------------------------

    def after_describing(self, descriptions: Descriptions) -> None:
        """Called with the peers' answers in each check."""

    def before_using_disks(self, machines: Iterable[Machine | None]) -> None:
        """Called before a test write on these machines."""

    def before_closing(self, actor: Actor) -> None:
        """Called before the keeper waits for this peer to close its log."""

    def _is_replaced_for_its_disk(self, directory: Directory, *, moves: bool) -> bool:
        return False

    # -- facts --------------------------------------------------------------------------------------------------------

    def _directory(self, member: Member | None) -> Directory:
        assert member is not None
        return self._world.group.directories[member.directory_id]

    def _is_doomed(self, directory: Directory) -> bool:
        return directory.doomed_until_s >= self.began_s

    def _left_s(self, directory: Directory) -> float:
        """The time until the deadline of the drain of the directory's node."""
        return directory.machine.drain_s[1] - self._world.now_s

    def _ready_s(self, directory: Directory) -> float:
        return float(self._ray.actors[directory.member_id].peer.ready_s) if self._is_open(directory) else math.inf

    def _is_open(self, directory: Directory) -> bool:
        actor = self._ray.actors.get(directory.member_id)
        return actor is not None and directory_of(actor) is directory

    def _silent_s(self, directory: Directory) -> float:
        """The length of the member's last outage, or -1 if the member has been running during the whole check."""
        begin_s, end_s = directory.outage_s
        return -1.0 if end_s < self.began_s - 3.0 else min(end_s + 3.0, self._world.now_s) - begin_s

    def _stays(self, directory: Directory) -> bool:
        return not self._is_doomed(directory) and self._silent_s(directory) < 0
