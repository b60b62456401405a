"""The part of the keeper that adds and removes members, following the configuration that the leader confirms.

A *slot* is a member's number in the configuration, and is *empty* while it has no data directory. For example, member
2's machine dies. The reconciler asks the leader to empty slot 2, and creates new actors for slot 2 on a free machine.
In later passes of the keeper's loop (*checks*), it adds their directory as a non-voting *learner*, and promotes that
learner to a voter.

The reconciler compares what *should* run with what *does* run. The code uses the same four names throughout:

    view          what should run: the configuration, as the leader has just confirmed it (`Membership`)
    descriptions  what each peer has said about itself in this check; None for a peer that has not answered
    sites         where each member's actors run: the machine, and whether Ray is about to stop (*drain*) it
    seen          in which state each peer is, and for how long it has been so (`plan.Seen`)

Each check of a running group calls `reconcile`, which does this:

1. It derives `sites` and `seen` from the `descriptions`.
2. It asks the leader for the `view`.
3. bad_disks.py judges the members' reports of their disks. repairs.py decides which member moves or is replaced, and on
   which node. plan.py lists the routine steps, such as filling an empty slot or promoting a learner.
4. It asks the leader for the most urgent change, and returns to step 2 until no change is due.
5. It asks the autoscaler for a machine if one is missing (demand.py).
6. It creates and kills actors to match the membership, and chooses the pause before the next check.

Safety depends on nothing that the reconciler remembers, because the keeper may restart at any time. To *quarantine* a
directory is to rename it, so that its data is kept but no member uses it.

**An empty slot gets an empty directory, and a directory that is in the configuration is never quarantined.**
A directory from an earlier member would bring back that member's votes and log, and a quarantined directory of a voter
would take acknowledged writes away. To fill a slot on a node, the reconciler takes these steps in order:

1. It inspects the directory that the node has for the slot. An empty directory is used as it is.
2. A directory with data once belonged to this group or to another group. Only *after* the inspection does the
   reconciler ask the leader to confirm that the slot is empty in a committed configuration.
3. From that moment, only an empty directory can be added to the slot. So no configuration will list the inspected
   directory, which is identified by its id. The reconciler can safely rename it, however late the rename happens.
"""

from __future__ import annotations

import logging
import math
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias, get_args

from ray.exceptions import RayError

from raft_actors.cluster.keeper import bad_disks, plan, repairs
from raft_actors.cluster.keeper.demand import MachineDemand
from raft_actors.cluster.keeper.failed_targets import FailedTarget, FailedTargets
from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.members.actors import node_of
from raft_actors.cluster.members.descriptions import Descriptions
from raft_actors.cluster.members.placement import is_draining, names, pin_of, takes, zone_with_majority, zones_of
from raft_actors.cluster.nodes import FoundDirectory, NodeReport, RayNode
from raft_actors.cluster.settings.annotations import BadDisk
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.common.failures import Failures
from raft_actors.core.effects import ChangeRejected, ChangeStarted, TransferEnded
from raft_actors.core.events import Change, ChangeRequested, RemoveMember, TransferRequested
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.network.names import shell_command
from raft_actors.peer.membership import Membership, MemberView
from raft_actors.peer.status import PeerDescription, PeerState

LOG: Final = logging.getLogger("raft_actors.keeper")
BUSY_S: Final = 0.2
"""Pause between two checks while the steps make progress."""
CATCHING_UP_S: Final = 1.0
"""Pause between two checks while a member catches up on the log."""
NODE_REQUEST_TTL_S: Final = 10.0
"""Seconds after which a request for a node expires unless it is repeated."""
CHANGES_MAX: Final = 20
"""How often one check asks the leader for the membership, in order to make the next change."""
CHANGING: Final = "the keeper cannot change the members"
"""The name under which `Failures` records the exceptions of creating and killing actors."""
REPORT_TTL_S: Final = 5.0
"""Seconds for which a node's report is used to choose nodes."""
FREE_REPORT_TTL_S: Final = 600.0
"""`REPORT_TTL_S` for a healthy node without a member. Frequent probes would keep it from being scaled down."""

WhyUnfit: TypeAlias = Callable[[RayNode, Sequence[RayNode]], str | None]
"""Returns why no member may join on a node, given the nodes of the other members. May raise `Undecided`."""


def no_repairs() -> dict[str, int]:
    """Returns a count of 0 for each kind of repair."""
    return dict.fromkeys(get_args(repairs.RepairKind), 0)


class Reconciler:
    """Makes the running members of one group match its log.

    The keeper's supervision thread calls `reconcile`. Other threads call `request_node`.
    """

    def __init__(
        self, options: GroupOptions, ports: KeeperPorts, failures: Failures, why_unfit: WhyUnfit | None = None
    ) -> None:
        self._why_unfit = why_unfit
        """Checks that a node can reach the archive. None if the start involves no archive."""
        self._failures = failures
        """The keeper's record of exceptions, which `status` shows."""
        self._options = options
        self._actors = ports.actors
        self._ports = ports
        self._nodes: Sequence[RayNode] = ()
        """Ray's live nodes, as of the beginning of `reconcile`."""
        self._known_indexes: set[int] = set()
        """The log indexes of the configurations that this check has observed or created. Any other index means that
        an operator has changed the members since, so a member's id may belong to another member by now."""
        self._node_requests: dict[MemberId, tuple[str | None, float]] = {}
        """By slot: the node that a user has asked for (None: any node), and when the user last asked."""
        self._states: dict[MemberId, tuple[PeerState | None, float]] = {}
        """The state of each peer at the last check, and when that state was first seen (monotonic seconds)."""
        self._answered: set[MemberId] = set()
        """The members whose present actors have answered this reconciler at least once."""
        self._is_persistent: dict[MemberId, bool] = {}
        """By slot: whether the disk of its last member that answered outlives its container."""
        self._tried_nodes: dict[MemberId, str] = {}
        """By slot: the id of the node on which this keeper has created a new member that does not vote yet."""
        self._failures_by_node: Counter[str] = Counter()
        """By node id: how many new members have failed to start there. The choice of a node considers this count."""
        self._liveness = plan.LivenessTracker()
        """Adds up each member's silence across changes of the leader."""
        self._readiness = plan.ReadinessTracker()
        self._lost: frozenset[DirectoryId] = frozenset()
        """The members that had been silent for too long at the last check. A member is replaced for its silence only if
        two checks in a row agree, because a leader that has stalled briefly sees all members as silent."""
        self._suspects = bad_disks.Suspects(ports.actors)
        self._failed_targets = FailedTargets(ports.actors)
        self._quarantined: BadDisk | None = None
        """The last bad directory whose quarantine has begun. Each further attempt might hang on its disk too."""
        self._reports: dict[str, tuple[NodeReport, float]] = {}
        """By node id: the node's last report on its disk and its directories, and when the report arrived."""
        self.repair_counts = no_repairs()
        """How many repairs of each kind this keeper has made."""
        self._last_index_and_steps: tuple[int, Sequence[plan.Step]] | None = None
        """The configuration's index and the steps of the last check. If both repeat, no progress was made."""
        self.pause_s = self._ports.pace.idle_s
        """How long the keeper may wait before its next check."""
        self.acknowledged: dict[DirectoryId, int] = {}
        """For each directory, the highest committed index that a leader knew it to hold. A directory never loses
        committed entries, so locating.py takes a directory with a shorter log for an outdated copy."""
        self.leader: MemberId | None = None
        """The leader that answered last."""
        self.notes: dict[MemberId, str] = {}
        """By empty slot: why the slot is not filled yet, for the user who waits for it."""
        self.demand = MachineDemand(options.group, ports)
        """The request to Ray's autoscaler for another machine."""
        self._zone_risk: str | None = None
        """The last warning that one zone has a majority of the members, so that the warning is not repeated."""

    def request_node(self, member_id: MemberId, node: str | None) -> None:
        """Notes that a user waits for this empty slot to be filled on `node`; None: on any node."""
        self._node_requests[member_id] = node, self._ports.clock.now_s()

    def expect(self, member_id: MemberId, node: RayNode) -> None:
        """Notes that the actors for an empty slot are being created on this node."""
        self._tried_nodes[member_id] = node.node_id

    def reconcile(
        self,
        options: GroupOptions,
        descriptions: Descriptions,
        gone: Collection[MemberId],
        spread_before_recovery: int = 0,
    ) -> frozenset[MemberId]:
        """Takes the next steps that the log and the nodes require. Returns the voters that should leave their nodes.

        `options` include the settings from the log. `descriptions` must have been collected before this call, so that
        they predate the membership that is fetched here. `gone` holds the members whose node is dead.

        `spread_before_recovery` is the number of machines that the members were on before the group lost its majority
        and was recovered, or 0 if that has not happened. The members are moved until they are on as many again.
        """
        self._options = options
        self._suspects.begin_check()
        self._failed_targets.begin_check()
        self._nodes = self._ports.nodes.live()  # the check began seconds ago, and a drain's deadline is nearer now
        sites = {member_id: self._site(member_id, descriptions) for member_id in self._actors.members}
        seen = {
            member_id: self._seen(member_id, descriptions.get(member_id), site) for member_id, site in sites.items()
        }
        # A member that still runs on a draining node has only seconds left, so the next check must follow at once.
        is_urgent = any(site.is_draining and descriptions.get(member_id) for member_id, site in sites.items())
        self._known_indexes = {each["configuration_index"] or 0 for each in descriptions.values() if each is not None}
        # One change follows the other at once, because a check takes seconds while a new member starts.
        for _ in range(CHANGES_MAX):
            if (view := self.learn(descriptions)) is None:  # no leader answers, so nothing can change
                self.pause_s = BUSY_S if is_urgent else self.pause_s
                return frozenset()
            if view.index not in self._known_indexes:  # `sites` and `seen` are outdated: observe again
                self.pause_s = BUSY_S
                return frozenset()
            view = self._liveness.across_leaders(view, int(self._ports.clock.now_s() * 1000))
            self._note_disks(view, descriptions)
            ready = self._readiness.ready(view, descriptions)
            member_sites = {
                member.member_id: self._site_of_member(member, sites, seen, gone, descriptions, ready)
                for member in view.members
            }
            disks = self._suspects.judge(options, view, descriptions)
            failed = self._failed_targets.update(view, descriptions, ready)
            decision = self._decide(view, {**sites, **member_sites}, disks, failed, spread_before_recovery)
            for member_id in decision.recalled:
                if seen[member_id].state is not PeerState.UNINITIALISED:  # otherwise it has just started after all
                    seen[member_id] = replace(seen[member_id], in_the_way=True)
            steps = plan.next_steps(view, seen, lost_before=self._lost, unready=decision.unready)
            if not self._change_next(decision, steps, view):
                break
        assert view is not None, "the loop runs at least once"
        self._lost = decision.lost.union(plan.lost_learners(view))
        self.demand.renew(decision, self._nodes)
        self._warn_of_zone(view, member_sites)
        self._start_and_stop_actors(steps, view, decision, descriptions)
        self._pace(steps, view, is_urgent=is_urgent)
        return decision.leaving

    def _decide(
        self,
        view: Membership,
        sites: Mapping[MemberId, repairs.Site],
        disks: bad_disks.DueDisks,
        failed_targets: Sequence[FailedTarget],
        spread_before_recovery: int,
    ) -> repairs.RepairPlan:
        """Asks repairs.py for the next repair. Surveys the nodes first, but only if a node has to be chosen."""
        situation = repairs.Situation(
            options=self._options,
            view=view,
            sites=sites,
            nodes=self._nodes,
            failures=self._failures_by_node,
            requests=self._requests(),
            lost_before=self._lost,
            spread_before_recovery=spread_before_recovery,
            disks=disks,
            failed_targets=failed_targets,
            wall_s=self._ports.clock.wall_s(),
        )
        if repairs.needs_survey(situation):
            usable = self._usable_nodes({site.address for site in sites.values()}, repairs.bad_machines(situation))
            problems = {node_id: report.problem for node_id, (report, _) in self._reports.items() if report.problem}
            situation = replace(situation, reports=usable, problems=problems)
        return repairs.decide(situation)

    def _warn_of_zone(self, view: Membership, sites: Mapping[MemberId, repairs.Site]) -> None:
        """Logs once that the repairs have left a majority in one zone. A new group's start gives its own warning."""
        nodes = {member_id: site.node for member_id, site in sites.items() if site.node is not None}
        if any(self.repair_counts.values()) and len(nodes) == view.size and not view.moves:
            risk = zone_with_majority(nodes, view.size) if len(zones_of(self._nodes)) > 1 else None
            if risk not in (None, self._zone_risk):
                LOG.warning(
                    "store=%s %s: see %s", self._options.group, risk, shell_command(self._options.group, "doctor")
                )
            self._zone_risk = risk

    def _pace(self, steps: Sequence[plan.Step], view: Membership, *, is_urgent: bool) -> None:
        """Sets `pause_s`: short while the members change, and longer while the keeper can only wait."""
        is_settled = view.committed and all(member.voter for member in view.members) and not view.moves
        if is_urgent or (not is_settled and (view.index, steps) != self._last_index_and_steps):
            self.pause_s = BUSY_S
        elif steps:  # for example, no node is free for an empty slot: back off
            self.pause_s = min(2 * self.pause_s, self._ports.pace.idle_s)
        else:  # nothing to do, but a learner may be catching up, or a replacement may be due
            is_idle = is_settled and not self._lost and not self._suspects
            self.pause_s = self._ports.pace.idle_s if is_idle else CATCHING_UP_S
        self._last_index_and_steps = view.index, steps

    def learn(self, descriptions: Descriptions) -> Membership | None:
        """Returns the leader's current view of the membership, or None if no leader answers. Updates `acknowledged`.

        Does not ask peers that have just failed to answer, or that run on data which a restore has replaced.
        """
        responsive = {
            member_id for member_id, each in descriptions.items() if each is not None and not plan.is_superseded(each)
        }
        view = self._actors.membership(responsive)
        if view is not None:
            self.leader = view.leader
            self.acknowledged = {
                member.directory_id: max(
                    view.commit_index - (member.lag or 0), self.acknowledged.get(member.directory_id, 0)
                )
                for member in view.members
                if member.directory_id is not None
            }
        return view

    # -- observations -----------------------------------------------------------------------------------------------

    def _site(self, member_id: MemberId, descriptions: Descriptions) -> repairs.Site:
        """Returns where the member's peer runs, or where Ray is trying to start it."""
        node, address = None, None
        if (description := descriptions.get(member_id)) is not None:
            node = next((each for each in self._nodes if each.node_id == description["node_id"]), None)
            address = description["node"]
        elif actor := self._actors.state(member_id) or next(iter(self._actors.misplaced.get(member_id, ())), None):
            matching = [each for each in self._nodes if takes(each, actor.pin)]  # where Ray may place the actor
            # Prefer the node that Ray has assigned to the actor, and then a node that is not draining.
            node = min(matching, key=lambda each: (each.node_id != actor.node_id, each.draining), default=None)
            address = node_of(actor, {})
        address = address if node is None else node.address
        return repairs.Site(address=address, node=node, is_draining=is_draining(address, self._nodes))

    def _note_disks(self, view: Membership, descriptions: Descriptions) -> None:
        """Remembers each member's kind of disk for the time when the member is dead. The target of a move inherits the
        kind from the source. A slot that is no longer listed is forgotten, because its id is reused."""
        known = self._is_persistent
        for member in view.members:
            description = descriptions.get(member.member_id)
            if description is None or member.directory_id is None:
                continue
            if description["directory_id"] == member.directory_id or bad_disks.fault_of(
                description, member.directory_id
            ):
                # `goes_with` names the container or pod whose end deletes the data; None if the disk outlives them.
                known[member.member_id] = description["goes_with"] is None
        known = {target: known[source] for source, target in view.moves if source in known} | known
        for member_id, each in descriptions.items():
            if each is not None and each["state"] in (PeerState.RUNNING.value, PeerState.RECOVERING.value):
                known.setdefault(member_id, each["goes_with"] is None)  # an earlier keeper may have emptied its slot
        self._is_persistent = {
            member.member_id: known[member.member_id] for member in view.members if member.member_id in known
        }

    def _site_of_member(
        self,
        member: MemberView,
        sites: Mapping[MemberId, repairs.Site],
        seen: Mapping[MemberId, plan.Seen],
        gone: Collection[MemberId],
        descriptions: Descriptions,
        ready: Collection[MemberId],
    ) -> repairs.Site:
        """Adds to the site of a slot's peer what the keeper knows about the slot's member."""
        site, peer = sites.get(member.member_id, repairs.Site()), seen.get(member.member_id)
        is_persistent = self._is_persistent.get(member.member_id)
        if member.directory_id is None:
            # The site of an empty slot is that of the new member that is starting for it. A peer that runs is the
            # slot's previous member, and will be killed, as will a peer that is in the way.
            is_new = peer and not peer.in_the_way and peer.state not in (PeerState.RUNNING, PeerState.RECOVERING)
            return replace(site if is_new else repairs.Site(), is_persistent=is_persistent)
        has_own_directory = peer is not None and peer.directory_id == member.directory_id
        return replace(
            site,
            is_running=has_own_directory and peer is not None and peer.state is PeerState.RUNNING,
            is_ready=member.member_id in ready,
            is_gone=member.member_id in gone and not has_own_directory,
            is_persistent=is_persistent,
            fault=bad_disks.fault_of(descriptions.get(member.member_id), member.directory_id),
        )

    def _seen(self, member_id: MemberId, description: PeerDescription | None, site: repairs.Site) -> plan.Seen:
        """Returns the peer's state and its duration, by which plan.py decides when to give up on the peer."""
        now_s = self._ports.clock.now_s()
        state = None if description is None else PeerState(description["state"])
        before, since_s = self._states.get(member_id, (state, now_s))
        if before is not state:
            since_s = now_s
        self._states[member_id] = state, since_s
        if description is not None:
            self._answered.add(member_id)
        # A server without its peer is useless, and blocks its actor name. It counts as silent forever, so that
        # plan.py ends it at once if its slot is empty.
        if member_id not in self._actors.peers:
            return plan.Seen(state=None, directory_id=None, for_s=float("inf"), is_past_startup=True, in_the_way=False)
        has_bad_disk = state is PeerState.STARTING and bad_disks.is_lasting(bad_disks.fault_of(description))
        return plan.Seen(
            state=state,
            directory_id=None if description is None else description["directory_id"],
            for_s=now_s - since_s,
            is_past_startup=member_id in self._answered or member_id not in self._tried_nodes,
            in_the_way=site.is_draining or has_bad_disk or self._is_in_the_way(member_id, description),
        )

    def _is_in_the_way(self, member_id: MemberId, description: PeerDescription | None) -> bool:
        """Whether this peer, if its slot is empty, is on another node than the user or the keeper has chosen."""
        requests = self._requests()
        if member_id not in requests:  # no user waits for this slot, so the keeper has chosen the node
            return plan.is_empty(description) and self._has_outlived_its_node(member_id)
        if (requested_node := requests[member_id]) is None:  # the user accepts any node
            return False
        # A silent peer does not say where it runs. If it has never answered, it may be starting on the requested node.
        if description is None:
            return member_id in self._answered
        return not any(names(requested_node, node) for node in self._nodes if node.node_id == description["node_id"])

    def _has_outlived_its_node(self, member_id: MemberId) -> bool:
        """Whether Ray has moved the peer to a node that took over a dead node's address. The keeper has not chosen that
        node: it may have another member, or the wrong kind of disk."""
        actor = self._actors.state(member_id)
        earlier_nodes = {self._tried_nodes.get(member_id), *(() if actor is None else actor.ran_on)}
        dead_nodes = earlier_nodes - {None, *(node.node_id for node in self._nodes)}
        return bool(dead_nodes)

    def _requests(self) -> dict[MemberId, str | None]:
        """Returns the users' requests that have not expired: by slot, the requested node, or None for any node."""
        now_s, requests = self._ports.clock.now_s(), {**self._node_requests}  # other threads add requests
        return {each: node for each, (node, at_s) in requests.items() if now_s - at_s < NODE_REQUEST_TTL_S}

    def _usable_nodes(self, occupied: Collection[str | None], bad: Collection[str]) -> list[NodeReport]:
        """Returns the nodes that can run a member. `occupied` holds the addresses of the members' machines, and `bad`
        those of the machines with a bad disk."""
        nodes = [node for node in self._nodes if not node.draining and node.address not in bad]
        self._reports = {node.node_id: self._reports[node.node_id] for node in nodes if node.node_id in self._reports}

        def has_fresh_report(node: RayNode) -> bool:
            report, at_s = self._reports.get(node.node_id, (None, -math.inf))
            is_free = report is not None and report.problem is None and node.address not in occupied
            return self._ports.clock.now_s() < at_s + (FREE_REPORT_TTL_S if is_free else REPORT_TTL_S)

        if stale := [node for node in nodes if not has_fresh_report(node)]:
            self._survey(stale)
        return [report for report, _ in self._reports.values() if report.problem is None]

    def _survey(self, nodes: Sequence[RayNode]) -> Sequence[NodeReport]:
        """Asks each node for the group's directories, and stores the reports. Also checks that a member could start on
        each node, because a failed start would use up the few seconds that a drain leaves."""
        reports = self._ports.nodes.survey(nodes)
        unfit = self._ports.nodes.preflight([report.node for report in reports if report.problem is None])
        reports = [replace(each, problem=each.problem or unfit.get(each.node.address)) for each in reports]
        self._reports |= {report.node.node_id: (report, self._ports.clock.now_s()) for report in reports}
        return reports

    def _why_empty(self, member_id: MemberId, description: PeerDescription | None) -> str:
        """Returns the note for an empty slot: how far its new member has come."""
        if member_id not in self._actors.members:
            return "creating an empty data directory"
        if description is None:
            return "Ray has not started the member yet"
        if description["error"] is not None:
            return str(description["error"])
        is_previous_member = PeerState(description["state"]) in (PeerState.RUNNING, PeerState.RECOVERING)
        if is_previous_member:
            return "the member's previous process is being stopped"
        return f"the new member is {description['state']}"

    # -- steps ----------------------------------------------------------------------------------------------------

    def _change_next(self, decision: repairs.RepairPlan, steps: Sequence[plan.Step], view: Membership) -> bool:
        """Asks the leader for the most urgent change or transfer, if any. Returns whether to decide again at once."""
        if (to := decision.next_leader) is not None:
            answer = self._actors.ask(view.leader, partial(TransferRequested, to=to.directory_id))
            if isinstance(answer, TransferEnded) and answer.done:
                self.report("transfer", f"member {to.member_id} leads, because member {view.leader} is to leave")
                return True
        if (repair := decision.repair) is not None:
            if repair.quarantines is not None:
                self._begin_quarantine(repair.quarantines)
            answer = self._change(repair.change, view)
            if isinstance(answer, ChangeStarted):
                self.report(repair.kind, repair.reason)
            return answer is not None  # also after a rejection, because a new leader rejects changes for a moment
        change = next((step for step in steps if not isinstance(step, plan.Fill | plan.End)), None)
        if change is None:
            return not view.committed  # once the last change is committed, another change may be due
        has_started = isinstance(self._change(change, view), ChangeStarted)
        if has_started and isinstance(change, RemoveMember):  # only a removal counts as a repair
            member = next(member for member in view.members if member.directory_id == change.directory_id)
            why = f"it is a learner that has not answered for {(member.silent_ms or 0) / 1000:.0f} s"
            self.report("replace", f"member {member.member_id} is removed, because {why}")
        return has_started

    def _start_and_stop_actors(
        self, steps: Sequence[plan.Step], view: Membership, decision: repairs.RepairPlan, descriptions: Descriptions
    ) -> None:
        for member in view.members:
            if member.voter:  # the node that was tried has worked
                self._tried_nodes.pop(member.member_id, None)
        empty = (member.member_id for member in view.members if member.directory_id is None)
        self.notes = {member_id: self._why_empty(member_id, descriptions.get(member_id)) for member_id in empty}
        has_failed = False
        # Stopping a silent member takes seconds, so new members are started first.
        for step in sorted(steps, key=lambda step: isinstance(step, plan.End)):
            try:
                if isinstance(step, plan.Fill):
                    self._fill(step.member_id, decision.homes.get(step.member_id), descriptions)
                elif isinstance(step, plan.End):
                    self._end(step.member_id, step.why, descriptions)
            except plan.Undecided as wait:
                assert isinstance(step, plan.Fill), "only a newcomer's node is waited for"
                self.notes[step.member_id] = str(wait)
            except (RayError, OSError) as failure:  # the other steps are independent of this one
                has_failed = True
                self._failures.record(CHANGING, failure)
                if isinstance(step, plan.Fill):
                    self.notes[step.member_id] = f"{type(failure).__name__}: {failure}"
        if not has_failed:
            self._failures.clear(CHANGING)

    def report(self, kind: repairs.RepairKind, reason: str) -> None:
        """Logs and counts a step that the keeper has taken without being asked."""
        self.repair_counts[kind] += 1
        level = logging.INFO if kind == "record" else logging.WARNING
        LOG.log(level, "store=%s repair=%s %s", self._options.group, kind, reason)

    def _change(self, change: Change, view: Membership) -> object:
        """Asks the leader for a change of the configuration in `view`, and returns the answer, if any."""
        LOG.info("store=%s asks member %s to %s", self._options.group, view.leader, plan.in_words(change))
        answer = self._actors.ask(view.leader, partial(ChangeRequested, made_for=view.index, change=change))
        if isinstance(answer, ChangeStarted):
            self._known_indexes.add(answer.index)
        elif isinstance(answer, ChangeRejected):
            LOG.info("store=%s the leader rejected the change: %s", self._options.group, answer.reason.value)
        return answer

    def _end(self, member_id: MemberId, why: str, descriptions: Descriptions) -> None:
        """Kills the member's actors, and forgets what was observed of them."""
        LOG.warning("store=%s member=%s the keeper stops the member's actors: %s", self._options.group, member_id, why)
        state, _ = self._states.pop(member_id, (None, 0.0))
        self._answered.discard(member_id)
        node_id = self._tried_nodes.pop(member_id, None)
        # A new member that has opened its empty directory has started well, so its node is not to blame.
        if node_id is not None and state is not PeerState.UNINITIALISED:
            self._failures_by_node[node_id] += 1
        self._actors.end(member_id, closes_log=bad_disks.fault_of(descriptions.get(member_id)) is None)
        self._end_faults(member_id)

    def _end_faults(self, member_id: MemberId) -> None:
        """An injected fault stays with the machine that it has hit, and must not pass to the slot's next member."""
        if self._options.faults:
            self._actors.end_faults(member_id)

    def _why_no_node(self, member_id: MemberId) -> str:
        """Returns the note for an empty slot for which repairs.py has found no node."""
        requested_node = self._requests().get(member_id)
        nodes = [node for node in self._nodes if requested_node is None or names(requested_node, node)]
        for node in nodes:
            if node.node_id in self._reports and (problem := self._reports[node.node_id][0].problem) is not None:
                return f"no suitable node is free; on {node.address}: {problem}"
        which = "can run a member, or none is free" if nodes else f"matches {requested_node}"
        return f"no live node {which}: check the nodes with `ray status`, or add a node"

    def _fill(self, member_id: MemberId, node: RayNode | None, descriptions: Descriptions) -> None:
        """Creates the actors for an empty slot, on an empty directory on this node."""
        if node is None:
            self.notes[member_id] = self._why_no_node(member_id)
            return
        taken = {each["node_id"] for other, each in descriptions.items() if each is not None and other != member_id}
        members_nodes = [each for each in self._nodes if each.node_id in taken and not each.draining]
        why = self._why_unfit(node, members_nodes) if self._why_unfit else None
        found: Sequence[FoundDirectory] = ()
        if why is None:
            (report,) = self._survey([node])
            why, found = report.problem, report.found
        if why is not None:
            self._failures_by_node[node.node_id] += 1
            self.notes[member_id] = why
            return
        self._end_faults(member_id)  # the last member's actors may have ended without this keeper
        existing = next((each for each in found if each.member_id == member_id), None)
        try:
            is_free = existing is None or existing.empty or self._quarantine(node, existing, descriptions)
        except RayError, OSError:  # for example, the disk has become read-only: try another node next time
            self._failures_by_node[node.node_id] += 1
            raise
        if is_free:
            self.expect(member_id, node)
            self._actors.create(member_id, pin_of(member_id, node, self._options.placement, self._nodes))

    def _quarantine(self, node: RayNode, found: FoundDirectory, descriptions: Descriptions) -> bool:
        """Quarantines `found` if the leader confirms, after the survey, that its slot is empty. Returns True on
        success."""
        view = self.learn(descriptions)
        member = None if view is None or not view.committed else view.member(found.member_id)
        if view is None or member is None or member.directory_id is not None:
            return False
        new_path = self._ports.nodes.quarantine(node, found)
        LOG.warning(
            "store=%s member=%s the member's old data directory is quarantined at %s: delete it if you do not need it",
            self._options.group,
            found.member_id,
            new_path,
        )
        return new_path is not None

    def _begin_quarantine(self, disk: BadDisk) -> None:
        """Has a bad directory renamed, whose removal is committed. Does not wait for its disk."""
        if disk != self._quarantined:
            self._quarantined = disk
            for node in self._nodes:
                if node.address == disk.address and not node.draining:
                    self._ports.nodes.begin_quarantine(node, disk)
