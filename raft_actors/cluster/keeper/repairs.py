"""Decides how a running group follows its nodes: which member moves or is replaced, and where a new member goes.

In each pass of the keeper's loop (a *check*), reconciler.py gathers a `Situation`, calls `decide`, and executes the
`RepairPlan`. `decide` has no side effects. It chooses a node (a *home*) for each new member, and then picks the first
repair that `_repairs` yields.

For example, Ray announces that it will stop the machine of member 2, so member 2 is *draining*. The keeper adds the
empty slot 3 as the *target* of a *move* whose *source* is slot 2. It fills slot 3 on a free machine, promotes the
learner there, and then removes member 2.

Or the node of member 2 dies without notice. Member 2 is *gone* once its directory is found on no live node, and *lost*
once it has been silent for long enough to be replaced (30 s by default). The keeper then empties slot 2 and refills it.

In both cases member 2 is *doomed*, which means draining or gone. Members 0 and 1 are *staying*: voters that are not
doomed, and have answered the leader within the last second. The repairs are, most urgent first:

    situation                                          repair
    a move's target votes, or its source has stopped   remove the source; or the target, if the source is safer
    drains will take the majority within 10 s          remove doomed voters (*shrink*)
    a move is no longer needed, or has no node         remove the target
    a voter is draining, and a successor has a node    begin a move
    a voter's disk is bad (bad_disks.py)               begin a move if the voter runs; else empty the slot
    a learner is doomed, or a voter is lost            empty the slot
    a target cannot serve, and another node may        empty the slot (failed_targets.py)
    members share a machine, and a machine is free     begin a move, to restore the spread

The *spread* is the number of machines that the members are on. `target_spread` in the log is the spread to restore. It
is 0 while there is none to restore: before the first repair, and again once the group is whole.

Every repair is one ordinary membership change. A majority commits it, and the leader accepts it only under the
configuration that it was decided for. So no repair can lose an acknowledged write, even if the `Situation` is outdated.
The rules here protect against the *next* failure:

- A member that answers is removed only after its successor votes. The exception is a drain that is about to take the
  majority: then the voters on the draining nodes are removed first, while they can still commit their own removal.
- A draining voter that the majority needs keeps running while a successor may still find a node.
- The target of a move votes only once it is *ready*: its server has restored the state, and can serve clients. The
  exceptions are a source that serves no more, a voter that is silent, and a drain with less than 30 s left.
- A target that cannot serve still holds the data. It makes way only while there is time to copy the data again.
- Members come to share a machine only if a drain would otherwise take the majority. Before its first repair, the keeper
  records in the log over how many machines the members are spread, and it restores that spread when it can.
- In a group without an archive, no member moves from a persistent disk to a disk that is lost with its container.
- A group with a `placement` moves a member only off a bad disk, to another node with the member's labels. It replaces a
  silent member only after an explicit `replace_after_s`.
- A member with a bad disk is replaced on a machine without a member, or, if only its data is damaged, on its own. The
  log counts each such repair before it begins, and names the bad disk until the repair has ended.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain, count
from typing import Final, Literal, TypeAlias

from raft_actors.cluster.keeper import bad_disks, plan
from raft_actors.cluster.keeper.failed_targets import FailedTarget
from raft_actors.cluster.members import placement
from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.cluster.settings.annotations import Annotations, BadDisk, DiskRepairs
from raft_actors.cluster.settings.options import DYNAMIC_SETTINGS, GroupOptions
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Move
from raft_actors.core.events import BeginMove, Change, RemoveMember, RemoveSlot
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.peer.disk_faults import DiskFault
from raft_actors.peer.membership import Membership, MemberView

GRACE_S: Final = 30.0
"""The default of `replace_after_s` for a member whose node is gone. A node that only restarts is usually back by then,
and Ray needs about half of this time to declare a node dead."""
URGENT_S: Final = 10.0
"""Seconds before a drain's deadline at which the keeper stops waiting for successors to protect the majority."""
LEAVE_S: Final = 4.0
"""Seconds before a drain's deadline at which a member leaves, unless the group would lose its majority."""
LAUNCH_S: Final = 30.0
"""Seconds before a drain's deadline at which a member stops waiting for a machine to join, or for its successor's
server. This is a pod's whole notice, so a deleted pod ends without delay."""
FAILURES_MAX: Final = 3
"""The keeper does not spread the members onto a node on which this many new members have failed to start."""
EPHEMERAL: Final = "its disk is lost with its container, and the store has no archive"
BAD_DISK: Final = "a member's disk there is stuck or failing"
NO_SPACE: Final = "its disk has no space for a second data directory"

RepairKind: TypeAlias = Literal[
    "move", "finish_move", "cancel_move", "replace", "shrink", "spread", "transfer", "record", "evacuate", "restart"
]


@dataclass(frozen=True, slots=True, kw_only=True)
class Site:
    """Where a member's actors run, or last ran."""

    address: str | None = None
    """The address of the machine; None if it is unknown."""
    node: RayNode | None = None
    """None unless the node is known and alive."""
    is_running: bool = False
    """Whether the member has answered the keeper in this check."""
    is_ready: bool = False
    """Whether the member's server has restored the state and can serve clients, as of the member's last answer."""
    is_draining: bool = False
    """Whether Ray is draining every node of the machine."""
    is_gone: bool = False
    """Whether the member's node is dead, and the member's directory is on no live node."""
    is_persistent: bool | None = None
    """Whether the member's disk outlives its container; None if the member has never answered this keeper."""
    fault: DiskFault | None = None
    """What the member has reported about its disk in this check."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Situation:
    """Everything that a decision depends on."""

    options: GroupOptions
    view: Membership
    """The membership that the leader has just confirmed."""
    sites: Mapping[MemberId, Site]
    """The site of each member, and of each empty slot whose new member is being started."""
    nodes: Sequence[RayNode]
    """All live nodes."""
    reports: Sequence[NodeReport] = ()
    """The nodes that can run a new member. It may be empty unless `needs_survey` is true."""
    problems: Mapping[str, str] = field(default_factory=dict)
    """By node id: why a node that was surveyed is not in `reports`."""
    failures: Mapping[str, int] = field(default_factory=dict)
    """By node id: how many new members have failed to start there."""
    requests: Mapping[MemberId, str | None] = field(default_factory=dict)
    """The empty slots that a user is waiting for, each with the node that the user has chosen, if any."""
    lost_before: Collection[DirectoryId] = ()
    """`RepairPlan.lost` of the previous check. A leader that has stalled briefly sees all members as silent."""
    spread_before_recovery: int = 0
    """The spread that the group had before it lost its majority and was recovered; 0 if it was not recovered. It is
    passed here because a recovery begins a new log, which has no `target_spread`."""
    disks: bad_disks.DueDisks = field(default_factory=bad_disks.DueDisks)
    failed_targets: Sequence[FailedTarget] = ()
    """The present and earlier targets of the moves in progress whose servers have kept failing, oldest first."""
    wall_s: float = 0.0
    """Seconds since 1970."""


@dataclass(frozen=True, slots=True)
class Repair:
    """A membership change that the keeper makes without being asked, and the reason for the keeper's log."""

    kind: RepairKind
    change: Change
    reason: str
    quarantines: BadDisk | None = None
    """A removed directory to quarantine before the change."""


@dataclass(frozen=True, slots=True)
class MachineShortage:
    """The group needs another machine to restore its spread, and no free machine can take a member."""

    unfit: Mapping[str, str]
    """For the id of each live node without a member: why the node cannot take one."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairPlan:
    """What the keeper does in this check, in addition to `plan.next_steps`."""

    repair: Repair | None = None
    next_leader: MemberView | None = None
    """The voter to transfer leadership to, because the leader is about to be removed."""
    homes: Mapping[MemberId, RayNode] = field(default_factory=dict)
    """The node for each empty slot that has no new member yet. A slot that is missing here must wait."""
    leaving: frozenset[MemberId] = frozenset()
    """The members on draining nodes that should stop now, because no successor will be ready in time."""
    lost: frozenset[DirectoryId] = frozenset()
    """The directories of the members that are due to be replaced."""
    unready: frozenset[MemberId] = frozenset()
    """The targets of moves that stay learners for now, because their sources serve clients and they cannot yet."""
    recalled: frozenset[MemberId] = frozenset()
    """The targets that have not started in time, and must return to a node on which an earlier target got the data."""
    delays: Sequence[str] = ()
    """For the status: what keeps a move or a drain waiting, apart from a `shortage`."""
    shortage: MachineShortage | None = None
    remaining_voters: frozenset[DirectoryId | None] = frozenset()
    """The directories of the voters that are not doomed. While they stay the same, a shortage is the same shortage."""


def decide(situation: Situation) -> RepairPlan:
    """Returns the next repair, and the nodes for new members."""
    return _Planner(situation).decision()


def needs_survey(situation: Situation) -> bool:
    """Whether `decide` has to choose a node. A survey runs a task on every node, which keeps idle nodes from being
    scaled down."""
    return _Planner(situation).needs_nodes()


def may_await_machine(stops_in_s: float) -> bool:
    """Whether a drain leaves time for a machine to join. Without a deadline, that wait might never end."""
    return LAUNCH_S < stops_in_s < math.inf


def bad_machines(situation: Situation) -> set[str]:
    """Returns the addresses of the machines with a stuck or failing disk. A survey there might hang."""
    sites = situation.sites.values()
    addresses = {site.address for site in sites if site.address and site.fault and site.fault.kind != "damaged"}
    disk = Annotations.decode(situation.view.annotations).disk_repairs.current
    return addresses if disk is None or disk.is_usable else {*addresses, disk.address}


class _Planner:
    """Builds the result of one call of `decide`. The head of the file defines the words for the members' conditions."""

    def __init__(self, situation: Situation) -> None:
        self._situation = situation
        self._options, self._view = situation.options, situation.view
        self._annotations = Annotations.decode(self._view.annotations)
        """What the keeper has recorded in the log: the target spread, and the dynamic settings."""
        self._members = {member.member_id: member for member in self._view.members}
        self._voters = [member for member in self._view.members if member.voter]
        self._targets = dict(self._view.moves)
        """The target of each move in progress, by source."""
        self._may_move = self._options.placement is None
        """False if the user's `placement` says where each member runs."""
        self._draining = [member for member in self._voters if self._site(member.member_id).is_draining]
        self._answering = [member for member in self._voters if self._answers(member)]
        self._staying = [member for member in self._answering if not self._is_doomed(member.member_id)]
        self._lost = self._find_lost()
        self._bad_disk = self._annotations.disk_repairs.current
        """The member that a disk repair is replacing, according to the log."""
        self._is_settled = len(self._voters) == len(self._members) and not self._targets
        self._due = self._find_due_disks()
        self._homes: dict[MemberId, RayNode] = {}
        """The nodes chosen so far: for empty slots, and for the successors of voters whose move has not begun."""

    def needs_nodes(self) -> bool:
        if next(self._shrink(), None) is not None:  # a survey may take longer than the drain
            return False
        is_crowded = (self._spread() < self._target_spread() or self._lacks_a_machine()) and self._has_free_machine()
        may_relocate = any(self._may_retry(move) or self._may_recall(move) for move in self._view.moves)
        return bool(self._unfilled() or self._lost or self._unmoved() or self._due or is_crowded or may_relocate)

    def decision(self) -> RepairPlan:
        self._choose_homes()
        repair = next(self._repairs(), None) if self._view.committed else None
        next_leader = self._next_leader(repair)
        if repair is not None and self._removes_leader(repair):
            repair = None  # the leader's clients would get no answer, so its successor makes this change
        waiting = [move for move in self._view.moves if self._awaits_server(move)]
        return RepairPlan(
            repair=repair,
            next_leader=next_leader,
            homes={member_id: self._homes[member_id] for member_id in self._unfilled() if member_id in self._homes},
            leaving=frozenset(member.member_id for member in self._draining if self._must_leave(member.member_id)),
            lost=frozenset(member.directory_id for member in self._lost if member.directory_id is not None),
            unready=frozenset(move.target for move in waiting),
            recalled=frozenset(move.target for move in self._view.moves if self._must_return(move)),
            delays=[*self._delays_by_servers(waiting), *self._delays_by_probes()],
            shortage=self._shortage(),
            remaining_voters=frozenset(
                each.directory_id for each in self._voters if not self._is_doomed(each.member_id)
            ),
        )

    # -- the repairs, most urgent first -------------------------------------------------------------------------------

    def _repairs(self) -> Iterator[Repair]:
        """Yields every repair that is possible now. The caller takes only the first."""
        yield from self._finish_moves()
        urgent = chain(self._shrink(), self._cancel_moves(), self._move_off_draining_nodes())
        for repair in chain(urgent, self._repair_disks(), self._replace(), self._retry_moves()):
            if self._annotations.target_spread == 0:  # record the spread before the first repair can reduce it
                yield self._record(f"the members are spread over {self._spread()} machines", self._spread())
            yield repair
        yield from self._restore_spread()
        given = {name: value for name in DYNAMIC_SETTINGS if (value := getattr(self._options, name)) is not None}
        if missing := given.keys() - self._annotations.settings.keys():
            settings = {**given, **self._annotations.settings}
            change = replace(self._annotations, settings=settings).as_change()
            yield Repair("record", change, f"the log records the start's {' and '.join(sorted(missing))}")

    def _finish_moves(self) -> Iterator[Repair]:
        """Removes one of a move's two members once the target votes, or the source has stopped."""
        for move in self._view.moves:
            source, target = self._members[move.source], self._members[move.target]
            # If the target's own node is doomed, keep the source if it stays, or if only the source still answers.
            is_source_better = source in self._staying or (source in self._answering and self._has_stopped(target))
            if target.voter and self._is_doomed(move.target) and is_source_better:
                reason = f"it was to succeed member {move.source}, and its node is draining or gone"
                yield from self._removal("cancel_move", target, reason)
            elif target.voter or self._has_stopped(source):
                yield from self._removal("finish_move", source, f"member {move.target} succeeds it")

    def _cancel_moves(self) -> Iterator[Repair]:
        """Removes the target of a move that has become unnecessary or impossible, unless the target already votes."""
        for move in self._view.moves:
            if not self._members[move.target].voter and not self._is_still_wanted(move):
                reason = f"member {move.source} no longer has to move, or has nowhere to go"
                yield from self._removal("cancel_move", self._members[move.target], reason)

    def _shrink(self) -> Iterator[Repair]:
        """Removes voters whose nodes are about to stop, until the other voters are a majority."""
        if self._has_staying_majority() or not any(map(self._is_urgent, self._draining)):
            return
        # Silent voters go first, or the others could not commit their own removal. Next go those that stop soon.
        for member in sorted(self._expendable(), key=lambda each: (each in self._answering, not self._is_urgent(each))):
            reason = "a drain is about to take the majority of the voters"
            yield from self._removal("shrink", member, reason, keep_slot=member.member_id not in self._targets)

    def _expendable(self) -> list[MemberView]:
        """Returns the doomed voters that `_shrink` may remove; none if the staying voters would still be no majority.

        For example, two of three voters are draining. Without those two, the staying voter is a majority of one. A
        voter whose data needs a persistent disk is removed only if a staying voter has such a disk too.
        """
        keeps_a_disk = any(self._site(member.member_id).is_persistent for member in self._staying)
        doomed = (member for member in self._voters if self._may_move and self._is_doomed(member.member_id))
        members = [member for member in doomed if keeps_a_disk or not self._needs_disk(member.member_id)]
        return members if 2 * len(self._staying) > len(self._voters) - len(members) else []

    def _move_off_draining_nodes(self) -> Iterator[Repair]:
        for source in self._unmoved():
            if source in self._homes:
                yield self._move("move", source, f"Ray is draining its node {self._site(source).address}")

    def _repair_disks(self) -> Iterator[Repair]:
        """Ends the log's disk repair once it is done. Counts the next one in the log, and then begins it."""
        if (disk := self._bad_disk) is not None and self._is_settled:
            is_removed = not self._is_listed(disk)
            # The old process must be gone, or it would restart and create a new directory in place of its own.
            has_ended = disk.member_id in self._members or disk.member_id not in self._situation.sites
            if has_ended if is_removed else self._has_recovered(disk.member_id):
                what = "is replaced" if is_removed else "stays, because its disk has recovered"
                repairs = replace(self._annotations.disk_repairs, current=None)
                repair = self._record_disks(f"member {disk.member_id} {what}", repairs)
                yield replace(repair, quarantines=disk if is_removed else None)
            if is_removed:  # the next repair would take its place in the log, and nobody would quarantine it
                return
        for disk in self._due:
            if self._disk_home(disk) is None:
                continue
            member_id, site = disk.member_id, self._site(disk.member_id)
            why = f"its disk on {disk.address} is {site.fault and site.fault.kind}"
            if self._bad_disk is None or self._bad_disk.directory_id != disk.directory_id:
                repairs = self._annotations.disk_repairs.with_repair(disk, self._situation.wall_s)
                yield self._record_disks(f"member {member_id} is to be replaced, because {why}", repairs)
            elif site.is_running:
                yield self._move("move", member_id, why)
            else:
                yield from self._removal("replace", self._members[member_id], why, keep_slot=True)

    def _record_disks(self, reason: str, repairs: DiskRepairs) -> Repair:
        change = replace(self._annotations, disk_repairs=repairs).as_change()
        return Repair("record", change, f"the log records that {reason}")

    def _replace(self) -> Iterator[Repair]:
        """Empties the slot of a doomed learner or a lost voter. A later step fills the slot on another node."""
        for member in self._view.members:
            member_id, site = member.member_id, self._site(member.member_id)
            if member.directory_id is None:
                continue
            if not member.voter and self._may_move and self._is_doomed(member_id):
                yield from self._removal("replace", member, "its node is draining or gone", keep_slot=True)
            elif (
                member in self._lost
                and member.directory_id in self._situation.lost_before
                and self._can_replace(member)
            ):
                why = "its node is gone, and " if site.is_gone else ""
                reason = f"{why}it has not answered for {(member.silent_ms or 0) / 1000:.0f} s"
                yield from self._removal("replace", member, reason, keep_slot=True)

    def _retry_moves(self) -> Iterator[Repair]:
        """Empties the slot of a target that cannot serve, if the move has a node left to try."""
        for move in filter(self._may_retry, self._view.moves):
            failed = self._failure_of(move.target)
            if failed is not None and self._home_among(move.source, self._untried_nodes()) is not None:
                reason = f"it cannot serve on {failed.address} ({failed.error}), and another node may"
                yield from self._removal("replace", self._members[move.target], reason, keep_slot=True)

    def _restore_spread(self) -> Iterator[Repair]:
        """Once all members are staying voters, moves members off shared machines until the target spread is reached."""
        if len(self._staying) < len(self._view.members) or self._view.moves or self._bad_disk:
            return
        if not self._annotations.target_spread:
            # Recorded only now, because the recovered group must first become whole, if necessary on one machine.
            if self._spread() < (earlier := min(self._situation.spread_before_recovery, self._view.size)):
                yield self._record(f"the members were spread over {earlier} machines before the recovery", earlier)
            return
        if self._spread() >= self._target_spread():
            yield self._record(f"all members vote, and are spread over {self._spread()} machines", 0)
            return
        # Move the highest id first, and the leader last.
        for member in sorted(
            self._voters, key=lambda member: (member.member_id == self._view.leader, -member.member_id)
        ):
            source = member.member_id
            if self._shares_its_machine(source) and self._spread_home(source, self._suitable(source)) is not None:
                address = self._site(source).address
                yield self._move("spread", source, f"it shares the machine {address}, and another one is free")

    def _move(self, kind: RepairKind, source: MemberId, reason: str) -> Repair:
        taken = {*self._members, *self._situation.sites}
        step = len(self._options.placement or ()) or 1  # the successor's id determines its labels (`_placed_as`)
        target = next(MemberId(number) for number in count(source % step, step) if number not in taken)
        change = BeginMove(source=source, target=target)
        return Repair(kind, change, f"member {source} moves, and will become member {target}, because {reason}")

    def _removal(
        self, kind: RepairKind, member: MemberView, reason: str, *, keep_slot: bool = False
    ) -> Iterator[Repair]:
        """Yields the removal unless the leader would reject it, so that the keeper tries the next repair instead."""
        others = [voter for voter in self._voters if voter is not member]
        reason = f"member {member.member_id} is removed, because {reason}"
        if member.directory_id is None:
            yield Repair(kind, RemoveSlot(member_id=member.member_id), reason)
        elif others and sum(voter in self._answering for voter in others) >= majority(len(others)):
            yield Repair(kind, RemoveMember(directory_id=member.directory_id, keep_slot=keep_slot), reason)

    def _record(self, reason: str, target_spread: int) -> Repair:
        change = replace(self._annotations, target_spread=target_spread).as_change()
        return Repair("record", change, f"the log records that {reason}")

    # -- leadership, and leaving a draining node ----------------------------------------------------------------------

    def _next_leader(self, repair: Repair | None) -> MemberView | None:
        """Returns the voter that should take over, if the leader drains, has a bad disk, or is to be removed."""
        leader = self._members.get(self._view.leader)
        is_draining = self._may_move and leader in self._draining
        must_go = is_draining or self._situation.disks.is_leader_bad
        if not must_go and (repair is None or not self._removes_leader(repair)):
            return None
        others = [member for member in self._answering if member is not leader]
        candidates = [each for each in others if each in self._staying and self._site(each.member_id).fault is None]
        if repair is not None and self._removes_leader(repair):
            candidates = candidates or others
        elif self._may_wait_for_server(self._view.leader):
            candidates = [each for each in candidates if self._site(each.member_id).is_ready]
        return min(candidates, key=lambda each: (not self._site(each.member_id).is_ready, each.lag or 0), default=None)

    def _removes_leader(self, repair: Repair) -> bool:
        leader = self._members.get(self._view.leader)
        removed = repair.change.directory_id if isinstance(repair.change, RemoveMember) else None
        return leader is not None and removed == leader.directory_id

    def _must_leave(self, member_id: MemberId) -> bool:
        """Whether this draining voter should stop now, instead of waiting for its successor.

        If the staying voters are a majority, the voter waits only while a successor or a machine is on its way, and
        stops `LEAVE_S` before the deadline at the latest. Otherwise the voter stays for as long as its vote is useful,
        or may become useful: a node may join, pass its next probe, or get a new voter.
        """
        stops_in_s = self._stops_in_s(member_id)
        is_late = stops_in_s < LEAVE_S
        if self._has_staying_majority():
            awaits_machine = may_await_machine(stops_in_s) and self._lacks_a_machine()
            return is_late or not (self._has_successor(member_id) or awaits_machine)
        if is_late and not self._staying:  # no voter would remain, so use the time to flush the archive
            return True
        has_candidate = bool(self._suitable(member_id) or self._situation.problems)
        awaits_node = may_await_machine(stops_in_s) or (has_candidate and not is_late)
        return self._is_stranded() and not (self._may_move and awaits_node)

    def _is_stranded(self) -> bool:
        """Whether the drains take the majority, and the draining voters can be neither removed nor moved. While either
        is possible, the group needs their votes to commit it."""
        has_successors = any(self._has_successor(member.member_id) for member in self._draining)
        return not (self._has_staying_majority() or self._expendable() or has_successors)

    def _delays_by_probes(self) -> Iterator[str]:
        """Says why voters stay on draining nodes although they have nowhere to go: a node has failed its probe."""
        waiting = [member.member_id for member in self._draining if not self._must_leave(member.member_id)]
        failed = next((node for node in self._situation.nodes if node.node_id in self._situation.problems), None)
        if waiting and failed is not None and self._is_stranded():
            yield (
                f"a drain waits for {placement.members_named(waiting)}, which the majority needs, because the node "
                f"{failed.address} cannot take a member ({self._situation.problems[failed.node_id]}): fix that node, "
                "or add another one"
            )

    # -- waiting for a server -----------------------------------------------------------------------------------------

    def _awaits_server(self, move: Move) -> bool:
        """Whether the move's target should stay a learner. As a voter it would replace the source at once."""
        is_unready = not self._members[move.target].voter and not self._site(move.target).is_ready
        is_whole = all(each in self._answering and self._site(each.member_id).fault is None for each in self._voters)
        return is_unready and is_whole and self._may_wait_for_server(move.source)

    def _may_wait_for_server(self, member_id: MemberId) -> bool:
        """Whether this voter can keep its duties until its successor is ready: it serves, and no drain is urgent."""
        has_time = all(self._stops_in_s(member.member_id) > LAUNCH_S for member in self._draining)
        return self._site(member_id).is_ready and self._site(member_id).fault is None and has_time

    def _delays_by_servers(self, waiting: Sequence[Move]) -> Iterator[str]:
        for source, target in waiting:
            if (failed := self._failure_of(target)) is not None:
                yield (
                    f"member {target} cannot take over from member {source} on {failed.address} ({failed.error}): fix "
                    "the cause there, or add a node"
                )
                continue
            if self._site(target).is_running:
                yield f"member {target} takes over from member {source} as soon as its server has restored the state"
            for earlier in self._failures_of_move(target)[-1:]:
                yield f"an earlier member {target} could not serve on {earlier.address} ({earlier.error})"

    # -- targets that cannot serve ------------------------------------------------------------------------------------

    def _failures_of_move(self, target: MemberId) -> list[FailedTarget]:
        return [each for each in self._situation.failed_targets if each.member_id == target]

    def _failure_of(self, target: MemberId) -> FailedTarget | None:
        """Returns the failure of the slot's present member, unless that member votes or has become ready."""
        member = self._members[target]
        failures = () if member.voter or self._site(target).is_ready else self._failures_of_move(target)
        return next((each for each in failures if each.directory_id == member.directory_id), None)

    def _is_last_try(self, target: MemberId) -> bool:
        """Whether a target of this move has failed, and a drain leaves time to copy the data only once more."""
        stops_in_s = min((self._stops_in_s(member.member_id) for member in self._draining), default=math.inf)
        return any(stops_in_s <= LAUNCH_S + each.took_s for each in self._failures_of_move(target))

    def _may_retry(self, move: Move) -> bool:
        is_failing = self._failure_of(move.target) is not None
        return is_failing and self._awaits_server(move) and not self._is_last_try(move.target)

    def _may_recall(self, move: Move) -> bool:
        is_starting = self._members[move.target].directory_id is None and move.target not in self._unfilled()
        return is_starting and self._is_last_try(move.target)

    def _must_return(self, move: Move) -> bool:
        """Whether the target is starting on an untried node, where it may never start, and time has run out."""
        proven, node = self._proven_nodes(move.target), self._site(move.target).node
        is_elsewhere = self._may_recall(move) and node is not None and node.node_id not in proven
        return is_elsewhere and self._home_among(move.source, proven) is not None

    def _working_nodes(self) -> set[str]:
        failures = self._situation.failures
        return {node.node_id for node in self._situation.nodes if failures.get(node.node_id, 0) < FAILURES_MAX}

    def _untried_nodes(self) -> set[str]:
        """Returns the ids of the nodes on which a target may serve, as far as the keeper knows."""
        return self._working_nodes() - {each.node_id for each in self._situation.failed_targets}

    def _proven_nodes(self, target: MemberId) -> set[str]:
        """Returns the ids of the nodes on which a target of this move has got the data, although it could not serve."""
        return self._working_nodes() & {each.node_id for each in self._failures_of_move(target)}

    # -- choosing nodes -----------------------------------------------------------------------------------------------

    def _choose_homes(self) -> None:
        sources = {target: source for source, target in self._view.moves}
        # The targets of moves come last: once the other slots have nodes, a target may not need to share a machine.
        for member_id in sorted(self._unfilled(), key=lambda member_id: member_id in sources):
            if member_id in sources:
                self._set_home(member_id, self._successor_home(sources[member_id]))
            else:
                self._set_home(member_id, self._home_for_empty_slot(member_id))
        for source in self._unmoved():
            self._set_home(source, self._successor_home(source))

    def _set_home(self, member_id: MemberId, node: RayNode | None) -> None:
        if node is not None:
            self._homes[member_id] = node

    def _successor_home(self, source: MemberId) -> RayNode | None:
        """Returns the node for the member that will take over from `source`, or None if no node fits."""
        choices: list[Collection[str] | None] = [None]
        if (target := self._targets.get(source)) is not None and self._failures_of_move(target):
            proven = self._proven_nodes(target)
            choices = [proven, None] if self._is_last_try(target) else [self._untried_nodes(), proven, None]
        return next(filter(None, (self._home_among(source, node_ids) for node_ids in choices)), None)

    def _home_among(self, source: MemberId, node_ids: Collection[str] | None) -> RayNode | None:
        """Like `_successor_home`, among these nodes. None stands for all nodes."""
        reports = [each for each in self._suitable(source) if node_ids is None or each.node.node_id in node_ids]
        if self._may_move and self._is_doomed(source):
            return self._best_node(source, reports, may_share=self._would_lose_majority())
        if (disk := self._bad_disk_of(source)) is not None:
            node = self._disk_home(disk)
            return node if node_ids is None or (node is not None and node.node_id in node_ids) else None
        return self._spread_home(source, reports)

    def _disk_home(self, disk: BadDisk) -> RayNode | None:
        """Returns the node for the replacement of a member with a bad disk: on a machine without a member, or else on
        its own machine if the disk is usable and has space. None if there is no such node."""
        member_id, failures = disk.member_id, self._situation.failures
        working = [each for each in self._situation.reports if failures.get(each.node.node_id, 0) < FAILURES_MAX]
        placed_as = self._placed_as(member_id)
        allowed = [each for each in working if placement.allows(self._options.placement, placed_as, each.node)]
        elsewhere = [
            each for each in self._suitable(member_id) if each in allowed and each.node.address != disk.address
        ]
        own = [each for each in working if disk.is_usable and _has_space_for(disk, each)]
        others = self._occupied(without=member_id)
        free_node = self._best_node(member_id, elsewhere, may_share=False, occupied=others)
        return free_node or self._best_node(member_id, own, may_share=True, occupied=others)

    def _spread_home(self, source: MemberId, suitable: Sequence[NodeReport]) -> RayNode | None:
        """Returns a node on a free machine for a member that moves only to restore the spread, or None."""
        failures = self._situation.failures
        reports = [each for each in suitable if failures.get(each.node.node_id, 0) < FAILURES_MAX]
        reports = [each for each in reports if each.node.address != self._site(source).address]
        others = self._occupied(without=source)  # the source is about to leave its zone
        return self._best_node(source, reports, may_share=False, occupied=others) if self._may_move else None

    def _home_for_empty_slot(self, member_id: MemberId) -> RayNode | None:
        """Returns the node for an empty slot that is not the target of a move, or None.

        A slot that a user has emptied or added may share a machine. A slot that a repair has emptied (so a target
        spread is recorded) must keep that spread.
        """
        if member_id in self._situation.requests or not self._annotations.target_spread:
            return self._best_node(member_id, self._situation.reports, may_share=True)
        if (disk := self._bad_disk_of(member_id)) is not None:
            # The node may have died since the slot was emptied. If the members shared machines, none will be asked for.
            node = self._disk_home(disk)
            if node is not None or not self._may_move or self._lacks_a_machine():
                return node
        return self._replacement_home(member_id, self._target_spread())

    def _can_replace(self, member: MemberView) -> bool:
        """Whether a node is ready for this member's replacement. The source of a move already has a successor."""
        if member.member_id in self._targets:
            return False
        return self._replacement_home(member.member_id, max(self._spread(), self._target_spread())) is not None

    def _replacement_home(self, member_id: MemberId, spread: int) -> RayNode | None:
        """Returns the node for this member's replacement, or None. The replacement may share a machine only if the
        other members are already on `spread` machines."""
        others = self._occupied(without=member_id)
        may_share = len({node.address for node in others}) >= spread
        return self._best_node(member_id, self._suitable(member_id), may_share=may_share, occupied=others)

    def _suitable(self, member_id: MemberId) -> list[NodeReport]:
        """Returns the nodes whose disks are good enough for this member's data."""
        return [
            each for each in self._situation.reports if each.ephemeral_scope is None or not self._needs_disk(member_id)
        ]

    def _needs_disk(self, member_id: MemberId) -> bool:
        """Whether the member's data must stay on a persistent disk.

        An unknown disk is taken to be like those of the other members on workers. The head often has another kind.
        """
        disk = self._bad_disk_of(member_id)
        is_persistent = self._site(member_id).is_persistent if disk is None else disk.is_persistent
        if is_persistent is None:
            known = [site for each in self._members if (site := self._site(each)).is_persistent is not None]
            workers = [site for site in known if site.node is None or not site.node.is_head]
            is_persistent = any(site.is_persistent for site in workers or known)
        return is_persistent and self._options.archive is None

    def _best_node(
        self,
        member_id: MemberId,
        reports: Sequence[NodeReport],
        *,
        may_share: bool,
        occupied: Sequence[RayNode] | None = None,
    ) -> RayNode | None:
        occupied = self._occupied() if occupied is None else occupied
        taken = set() if may_share else {node.address for node in occupied}
        nodes = [each.node for each in reports if each.node.address not in taken]
        # A request outlives the filling of its slot by some seconds, and says nothing about that member's successor.
        is_empty = self._members[member_id].directory_id is None
        request = self._situation.requests.get(member_id) if is_empty else None
        placed_as, failures = self._placed_as(member_id), self._situation.failures
        return placement.for_empty_slot(placed_as, request, self._options.placement, nodes, occupied, failures)

    def _placed_as(self, member_id: MemberId) -> MemberId:
        """Returns the id whose labels in `placement` apply to this member.

        With three selectors, member 1 moves to id 4, which then has the labels of member 1, and later back to id 1. A
        member 4 that a user has added beside member 1 has no labels.
        """
        first = member_id if self._options.placement is None else MemberId(member_id % len(self._options.placement))
        return first if first not in self._members or first == self._targets.get(member_id) else member_id

    def _occupied(self, without: MemberId | None = None) -> list[RayNode]:
        """Returns the node of each member that stays or is about to be created."""
        nodes = (self._node_of(each) for each in self._members if each != without and not self._is_doomed(each))
        return [*filter(None, nodes), *self._homes.values()]

    def _node_of(self, member_id: MemberId) -> RayNode | None:
        """Returns the member's node, or else the node on which its directory has returned and it will soon run."""
        own = self._members[member_id].directory_id
        holders = (each for each in self._situation.reports if own and own in {one.directory_id for one in each.found})
        return self._site(member_id).node or next((each.node for each in holders), None)

    def _has_free_machine(self) -> bool:
        taken = {node.address for node in self._occupied()}
        return any(not node.draining and node.address not in taken for node in self._situation.nodes)

    # -- asking for a machine -----------------------------------------------------------------------------------------

    def _shortage(self) -> MachineShortage | None:
        """Returns the shortage if the group lacks a machine, and no live node can supply one. Otherwise None."""
        if not self._lacks_a_machine():
            return None
        kept, used = self._kept_machines(), {node.node_id for node in self._occupied()}
        unfit: dict[str, str] = {}
        for node in self._situation.nodes:
            if node.draining or (node.address in kept and node.node_id in used):
                continue
            if (why := "its machine has a member" if node.address in kept else self._why_unfit(node)) is None:
                return None
            unfit[node.node_id] = why
        return MachineShortage(unfit)

    def _lacks_a_machine(self) -> bool:
        """Whether the members would be left on fewer machines than the spread that the keeper wants to keep."""
        if not self._may_move or self._options.replace_after_s == math.inf:
            return False
        # During a move, `_spread` may count the machines of both the source and the target.
        spread = self._target_spread() if self._view.moves else max(self._spread(), self._target_spread())
        return len(self._kept_machines()) < spread

    def _kept_machines(self) -> set[str | MemberId]:
        """Returns the machines that keep a member or are getting one. A member's id stands for an unknown machine."""
        failures = self._situation.failures
        members = (member.member_id for member in self._view.members if not self._needs_machine(member))
        occupied = self._occupied(without=next((disk.member_id for disk in self._due), None))
        chosen = (node.address for node in occupied if failures.get(node.node_id, 0) < FAILURES_MAX)
        return {*(self._site(member_id).address or member_id for member_id in members), *chosen}

    def _needs_machine(self, member: MemberView) -> bool:
        """Whether this slot is empty, or its member is doomed or has a bad disk, and can soon be moved or replaced.

        A machine that came long before a replacement is due would be idle, and the autoscaler would remove it. So with
        `replace_after_s=600`, a gone member needs a machine only after 570 s of silence. By default it does at once.
        """
        is_due_soon = (member.silent_ms or 0) / 1000 + GRACE_S >= (self._options.replace_after_s or 0)
        can_go = is_due_soon or member.member_id in self._unmoved()
        has_bad_disk = any(disk.member_id == member.member_id for disk in self._due)
        return member.directory_id is None or has_bad_disk or (self._is_doomed(member.member_id) and can_go)

    def _why_unfit(self, node: RayNode) -> str | None:
        """Returns why no member that needs a machine can go to this free node. None also if it was not surveyed."""
        if self._situation.failures.get(node.node_id, 0) >= FAILURES_MAX:
            return "new members have failed to start there"
        if node.address in bad_machines(self._situation):
            return BAD_DISK
        reports = [each for each in self._situation.reports if each.node == node]
        for disk in filter(None, (*self._due, self._bad_disk)):
            if node.address == disk.address and not all(_has_space_for(disk, each) for each in reports):
                return "; ".join([NO_SPACE, *filter(None, map(placement.quarantines_in_words, reports))])
        homeless = [member.member_id for member in self._view.members if self._needs_machine(member)]
        is_ephemeral = any(each.ephemeral_scope for each in reports)
        # If no member is homeless, the machine is wanted for the spread, so for a member that shares its machine.
        if is_ephemeral and all(map(self._needs_disk, homeless or filter(self._shares_its_machine, self._members))):
            return EPHEMERAL
        return self._situation.problems.get(node.node_id)

    # -- facts about the group ----------------------------------------------------------------------------------------

    def _site(self, member_id: MemberId) -> Site:
        return self._situation.sites.get(member_id, Site())

    def _is_doomed(self, member_id: MemberId) -> bool:
        return self._site(member_id).is_draining or self._site(member_id).is_gone

    def _answers(self, member: MemberView) -> bool:
        """Whether the member has answered the leader recently.

        A new leader counts silence from its election, so at first even a dead member has hardly been silent. So the
        member must also have answered this leader or the keeper.
        """
        is_recent = member.silent_ms is not None and member.silent_ms < plan.ANSWERING_MS_MAX
        return is_recent and (member.has_answered or self._site(member.member_id).is_running)

    def _has_stopped(self, member: MemberView) -> bool:
        """Whether the member is doomed and already silent, or its slot is empty. Such a member will not return soon,
        although it may not count as lost yet. With a `placement`, a member is expected to return with its disk."""
        is_silent = not self._answers(member) and not self._site(member.member_id).is_running
        return member.directory_id is None or (is_silent and self._may_move and self._is_doomed(member.member_id))

    def _find_lost(self) -> list[MemberView]:
        """Returns the voters that have been silent for too long, if they and the unfilled slots are a minority."""
        after_s = self._options.replace_after_s
        lost = plan.lost_voters(self._view, GRACE_S if after_s is None else after_s)
        if after_s is not None:
            return lost
        return [member for member in lost if self._may_move and self._is_doomed(member.member_id)]

    def _find_due_disks(self) -> list[BadDisk]:
        """Returns the voters to replace for their disks: one at a time, while no other member joins."""
        due = []
        for member in self._voters if self._is_settled else ():
            site = self._site(member.member_id)
            is_due = member.member_id in self._situation.disks.due and not self._is_doomed(member.member_id)
            if is_due and member.directory_id and site.address and site.fault:
                is_usable, is_persistent = site.fault.kind == "damaged", bool(site.is_persistent)
                due.append(BadDisk(member.member_id, member.directory_id, site.address, is_usable, is_persistent))
        return due

    def _bad_disk_of(self, member_id: MemberId) -> BadDisk | None:
        """Returns the log's bad disk if this slot holds its directory, or is empty in its place."""
        if (disk := self._bad_disk) is None or disk.member_id != member_id:
            return None
        return disk if self._members[member_id].directory_id in (None, disk.directory_id) else None

    def _is_listed(self, disk: BadDisk) -> bool:
        return any(member.directory_id == disk.directory_id for member in self._view.members)

    def _has_recovered(self, member_id: MemberId) -> bool:
        site = self._site(member_id)
        return site.is_running and site.fault is None and self._members[member_id] in self._answering

    def _unfilled(self) -> list[MemberId]:
        """Returns the empty slots for which no new member is being started on a node that stays."""
        empty = (member.member_id for member in self._view.members if member.directory_id is None)
        return [member_id for member_id in empty if self._site(member_id).node is None or self._is_doomed(member_id)]

    def _unmoved(self) -> list[MemberId]:
        """Returns the running voters on draining nodes whose move has not begun."""
        moving = set(chain.from_iterable(self._view.moves))
        draining = (member.member_id for member in self._draining if self._may_move and member in self._answering)
        return [member_id for member_id in draining if member_id not in moving]

    def _is_placed(self, member_id: MemberId) -> bool:
        """Whether this slot has a member, or is about to get one, on a node that stays."""
        return member_id in self._homes or (self._site(member_id).node is not None and not self._is_doomed(member_id))

    def _has_successor(self, member_id: MemberId) -> bool:
        """Whether a successor exists or has a node. A learner that loses its node is replaced, so it still counts."""
        if (target := self._targets.get(member_id)) is None:
            return member_id in self._homes
        return self._members[target].directory_id is not None or self._is_placed(target)

    def _is_still_wanted(self, move: Move) -> bool:
        source = move.source
        has_reason = not self._has_recovered(source) if self._bad_disk_of(source) else self._shares_its_machine(source)
        return (self._is_doomed(source) or has_reason) and self._has_successor(source)

    def _has_staying_majority(self) -> bool:
        return len(self._staying) >= majority(len(self._voters))

    def _would_lose_majority(self) -> bool:
        """Whether the drains would take the majority, even after the new members that have a node so far have
        joined."""
        outcomes = []  # for each future voter: whether it outlasts the drains
        for member in self._view.members:
            member_id = member.member_id
            if member_id in self._targets.values():
                continue
            if member.voter:
                is_failing = member_id in self._targets and self._failure_of(self._targets[member_id]) is not None
                outcomes.append(member in self._staying or (self._has_successor(member_id) and not is_failing))
            elif self._is_placed(member_id):
                outcomes.append(True)
        return any(member in self._answering for member in self._draining) and sum(outcomes) < majority(len(outcomes))

    def _stops_in_s(self, member_id: MemberId) -> float:
        node = self._site(member_id).node
        return math.inf if node is None else node.stops_in_s

    def _is_urgent(self, member: MemberView) -> bool:
        return self._stops_in_s(member.member_id) < URGENT_S

    def _shares_its_machine(self, member_id: MemberId) -> bool:
        address = self._site(member_id).address
        others = (self._site(member.member_id).address for member in self._voters if member.member_id != member_id)
        return address is not None and address in others

    def _spread(self) -> int:
        """Returns the number of machines that the members are on. An unknown machine is taken to be another one."""
        members = (member.member_id for member in self._view.members if member.directory_id is not None)
        machines = {self._site(member_id).address or member_id for member_id in members}
        return min(len(machines), self._view.size)

    def _target_spread(self) -> int:
        return min(self._annotations.target_spread, self._view.size)


def _has_space_for(disk: BadDisk, report: NodeReport) -> bool:
    """Whether this is the bad directory's machine, and a new directory fits beside the bad one."""
    old = (each for each in report.found if each.directory_id == disk.directory_id)
    return report.node.address == disk.address and all(each.fits_twice for each in old)
