"""The part of the keeper that adds and removes members, following the configuration that the leader confirms.

Never:  creating a new group, or recreating the actors of existing members (machine.py); state that matters for safety,
        because the keeper may restart and forget it.
See also: which steps are due (plan.py), which members move and where they go (repairs.py).

**An empty slot gets an empty directory, and a directory that is in the configuration is never quarantined**
(docs/internals/adr/0013). To fill a slot on a node, the reconciler takes these steps in order:

1. It inspects the directory that the node has for the slot. An empty directory is used as it is.
2. A directory with data once belonged to this group or to another group. Only *after* the inspection does the
   reconciler ask the leader to confirm that the slot is empty in a committed configuration.
3. From that moment, only an empty directory can be added to the slot. So no configuration will list the inspected
   directory, which is identified by its id. The reconciler can safely rename it, however late the rename happens.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final, TypeAlias, get_args

from ray.exceptions import RayError

from raft_actors.cluster.actors import Actors, ask_membership
from raft_actors.cluster.descriptions import Descriptions
from raft_actors.cluster.keeper import plan, repairs
from raft_actors.cluster.nodes import FoundDirectory, NodeReport, RayNode, quarantine_on, survey
from raft_actors.cluster.options import GroupOptions
from raft_actors.cluster.placement import is_draining, names, pin_of, takes
from raft_actors.core.effects import ChangeRejected, ChangeStarted, TransferEnded
from raft_actors.core.events import Change, ChangeRequested, Question, TransferRequested
from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.failures import Failures
from raft_actors.network.actors import answer_of, answers_of, begin
from raft_actors.peer.membership import MemberLine, Membership
from raft_actors.peer.status import PeerDescription, PeerState

LEAVE_TIMEOUT_S: Final = 8.0
"""Seconds that a leaving member gets to transfer leadership and close its log."""

LOG: Final = logging.getLogger("raft_actors.keeper")
PAUSE_S: Final = (0.2, 5.0)
"""Shortest and longest pause between two checks. The shortest is used while the steps make progress, and the longest
while the keeper is idle or keeps repeating a step."""
ON_THE_WAY_S: Final = 1.0
"""Pause between two checks while a member catches up on the log."""
NODE_REQUEST_TTL_S: Final = 10.0
"""Seconds after which a request for a node expires unless it is repeated."""
CHANGE_TIMEOUT_S: Final = 2.0
REPAIR_ATTEMPTS_MAX: Final = 20
"""How often one check asks the leader for the membership, in order to make the next repair."""
CHANGING: Final = "the keeper cannot change the members"
SURVEY_TTL_S: Final = 5.0
"""Seconds for which a survey is used to choose nodes, unless a node joins, leaves or begins to drain."""
IDLE_SURVEY_TTL_S: Final = 600.0
"""The same while all members run, and only wait for a suitable machine to spread to. Frequent surveys would keep the
unsuitable machines from being scaled down."""

WhyUnfit: TypeAlias = Callable[[RayNode, Sequence[RayNode]], str | None]
"""Returns why no member may join on a node, given the nodes of the other members. May raise `Undecided`."""


def make_leave(actors: Actors, going: Collection[MemberId], successors: Sequence[DirectoryId]) -> None:
    """Makes these members' processes exit. The actors still exist, so Ray restarts them on a node that matches their
    pin."""
    answers_of({each: begin(actors.peers[each], "leave", list(successors)) for each in going}, LEAVE_TIMEOUT_S)
    for member_id in going:
        actors.restart_application(member_id)


class Reconciler:
    """Makes the running members of one group match its log.

    The keeper's supervision thread calls `reconcile`. Other threads call `request_node`.
    """

    def __init__(
        self, options: GroupOptions, actors: Actors, failures: Failures, why_unfit: WhyUnfit | None = None
    ) -> None:
        self._why_unfit = why_unfit
        self._failures = failures
        self._options = options
        self._actors = actors
        self._node_requests: dict[MemberId, tuple[str | None, float]] = {}
        self._states: dict[MemberId, tuple[PeerState | None, float]] = {}
        """The state of each peer at the last check, and when that state was first seen (monotonic seconds)."""
        self._answered: set[MemberId] = set()
        self._last_descriptions: dict[MemberId, PeerDescription] = {}
        """The last description that each slot's member gave. It tells, for example, the node of a silent peer."""
        self._where: dict[MemberId, str] = {}
        """Id of the node last tried for each slot that has no voter yet."""
        self._rejected: Counter[str] = Counter()
        self._liveness = plan.LivenessTracker()
        self._lost: frozenset[DirectoryId] = frozenset()
        self._surveyed: tuple[Sequence[RayNode], float, Sequence[NodeReport]] = (), 0.0, ()
        """The nodes, the time and the result of the last survey."""
        self.repair_counts: dict[str, int] = dict.fromkeys(get_args(repairs.RepairKind), 0)
        """How many repairs of each kind a leader has accepted from this keeper."""
        self._before: Sequence[plan.Step] = ()
        self.pause_s = PAUSE_S[1]
        """How long the keeper may wait before its next check."""
        self.held: dict[DirectoryId, int] = {}
        """For each directory, the highest committed index that a leader knew it to hold. A directory never loses
        committed entries, so a directory with a shorter log is an outdated copy."""
        self.leader: MemberId | None = None
        """The leader that answered last."""
        self.notes: dict[MemberId, str] = {}
        """Why an empty slot is not filled yet."""

    def request_node(self, member_id: MemberId, node: str | None) -> None:
        """Notes that a user waits for this empty slot to be filled on `node`; None: on any node."""
        self._node_requests[member_id] = node, time.monotonic()

    def expect(self, member_id: MemberId, node: RayNode) -> None:
        """Notes that the actors for an empty slot are being created on this node."""
        self._where[member_id] = node.node_id

    def reconcile(
        self, options: GroupOptions, descriptions: Descriptions, gone: Collection[MemberId]
    ) -> frozenset[MemberId]:
        """Takes the next steps that the log and the nodes require. Returns the voters that should leave their nodes.

        `options` include the settings from the log. `descriptions` must have been collected before this call, so that
        they predate the membership that is fetched here. `gone` holds the members whose node is dead.
        """
        self._options = options
        self._last_descriptions |= {member_id: each for member_id, each in descriptions.items() if each is not None}
        sites = {member_id: self._site(member_id, descriptions) for member_id in self._actors.members}
        seen = {
            member_id: self._seen(member_id, descriptions.get(member_id), site) for member_id, site in sites.items()
        }
        is_urgent = any(site.is_draining and descriptions.get(member_id) for member_id, site in sites.items())
        if (repaired := self._make_repairs(descriptions, sites, seen, gone)) is None:
            self.pause_s = PAUSE_S[0] if is_urgent else self.pause_s
            return frozenset()
        view, decision = repaired
        for line in view.lines:
            if line.voter:  # the node that was tried has worked
                self._where.pop(line.member_id, None)
        steps = plan.next_steps(
            view, seen, promotion_lag_max=options.config.core().promotion_lag_max, lost_before=self._lost
        )
        self._lost = decision.lost.union(plan.lost_learners(view))
        self.notes = {
            line.member_id: self._why_empty(line.member_id, descriptions.get(line.member_id))
            for line in view.lines
            if line.directory_id is None
        }
        self._take_all(steps, view, decision, descriptions)
        self._pace(steps, is_settled=view.committed and all(line.voter for line in view.lines), is_urgent=is_urgent)
        return decision.leaving

    def _make_repairs(
        self,
        descriptions: Descriptions,
        sites: Mapping[MemberId, repairs.Site],
        seen: Mapping[MemberId, plan.Seen],
        gone: Collection[MemberId],
    ) -> tuple[Membership, repairs.Decision] | None:
        """Makes all repairs that are due, and returns the last membership and decision; None if there is no leader.

        Repairs do not wait for the next check, because a check can take seconds while a new member starts.
        """
        result = None
        for _ in range(REPAIR_ATTEMPTS_MAX):
            if (view := self.learn(descriptions)) is None:
                return None
            view = self._liveness.across_leaders(view, int(time.monotonic() * 1000))
            by_slot = {line.member_id: self._site_of_line(line, sites, seen, gone) for line in view.lines}
            decision = self._decide(view, {**sites, **by_slot})
            result = view, decision
            if not self._repair(decision, view):
                break
        return result

    def _decide(self, view: Membership, sites: Mapping[MemberId, repairs.Site]) -> repairs.Decision:
        now_s = time.monotonic()
        requests = {**self._node_requests}  # other threads add requests
        situation = repairs.Situation(
            options=self._options,
            view=view,
            sites=sites,
            nodes=self._actors.nodes,
            failures=self._rejected,
            requests={each: node for each, (node, at_s) in requests.items() if now_s - at_s < NODE_REQUEST_TTL_S},
            lost_before=self._lost,
        )
        if repairs.needs_survey(situation):
            is_idle = (
                all(line.voter and not sites[line.member_id].is_draining for line in view.lines) and not self._lost
            )
            situation = replace(situation, reports=self._survey(is_idle=is_idle))
        return repairs.decide(situation)

    def _take_all(
        self, steps: Sequence[plan.Step], view: Membership, decision: repairs.Decision, descriptions: Descriptions
    ) -> None:
        has_failed = False
        for step in steps:
            try:
                self._take(step, view, decision, descriptions)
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

    def _pace(self, steps: Sequence[plan.Step], *, is_settled: bool, is_urgent: bool) -> None:
        if is_urgent or (steps and steps != self._before):
            self.pause_s = PAUSE_S[0]
        elif steps:
            self.pause_s = min(2 * self.pause_s, PAUSE_S[1])
        else:
            self.pause_s = PAUSE_S[1] if is_settled and not self._lost else ON_THE_WAY_S
        self._before = steps

    def learn(self, descriptions: Descriptions) -> Membership | None:
        """Returns the leader's current view of the membership and updates `held`. Skips peers that have just failed to
        answer, and peers of a superseded cluster."""
        able = {
            member_id for member_id, each in descriptions.items() if each is not None and not plan.is_superseded(each)
        }
        view = ask_membership({member_id: peer for member_id, peer in self._actors.peers.items() if member_id in able})
        if view is not None:
            self.leader = view.leader
            self.held = {
                line.directory_id: max(view.commit_index - (line.lag or 0), self.held.get(line.directory_id, 0))
                for line in view.lines
                if line.directory_id is not None
            }
        return view

    # -- observations -----------------------------------------------------------------------------------------------

    def _site(self, member_id: MemberId, descriptions: Descriptions) -> repairs.Site:
        """Returns where the member's peer runs, or where Ray is trying to start it."""
        nodes = self._actors.nodes
        if (description := descriptions.get(member_id)) is not None:
            node = next((each for each in nodes if each.node_id == description["node_id"]), None)
        elif (actor := self._actors.state(member_id)) is not None:
            matching = [each for each in nodes if takes(each, actor.pin)]
            node = min(matching, key=lambda each: (each.node_id != actor.node_id, each.draining), default=None)
        else:
            node = None
        address = None if node is None else node.address
        return repairs.Site(address=address, node=node, is_draining=is_draining(address, nodes))

    def _site_of_line(
        self,
        line: MemberLine,
        sites: Mapping[MemberId, repairs.Site],
        seen: Mapping[MemberId, plan.Seen],
        gone: Collection[MemberId],
    ) -> repairs.Site:
        """Adds to the site of a slot's peer what the keeper knows about the slot's member."""
        site, last = sites.get(line.member_id, repairs.Site()), self._last_descriptions.get(line.member_id)
        is_persistent = None if last is None else last["goes_with"] is None
        if line.directory_id is None:
            is_new = line.member_id in seen and seen[line.member_id].state not in (
                PeerState.RUNNING,
                PeerState.RECOVERING,
            )
            return replace(site if is_new else repairs.Site(), is_persistent=is_persistent)
        address = site.address or (None if last is None else last["node"])
        return replace(site, address=address, is_gone=line.member_id in gone, is_persistent=is_persistent)

    def _seen(self, member_id: MemberId, description: PeerDescription | None, site: repairs.Site) -> plan.Seen:
        now_s = time.monotonic()
        state = None if description is None else PeerState(description["state"])
        before, since_s = self._states.get(member_id, (state, now_s))
        if before is not state:
            since_s = now_s
        self._states[member_id] = state, since_s
        if description is not None:
            self._answered.add(member_id)
        if member_id not in self._actors.peers:  # a server without its peer is useless, and blocks its actor name
            return plan.Seen(state=None, directory_id=None, for_s=float("inf"), answered=True, in_the_way=False)
        return plan.Seen(
            state=state,
            directory_id=None if description is None else description["directory_id"],
            for_s=now_s - since_s,
            answered=member_id in self._answered or member_id not in self._where,
            in_the_way=site.is_draining or self._is_in_the_way(member_id, description),
        )

    def _is_in_the_way(self, member_id: MemberId, description: PeerDescription | None) -> bool:
        requested_node = self._requested_node(member_id)
        if requested_node is None:
            return False
        if description is None:
            return member_id in self._answered
        return not any(
            names(requested_node, node) for node in self._actors.nodes if node.node_id == description["node_id"]
        )

    def _requested_node(self, member_id: MemberId) -> str | None:
        node, at_s = self._node_requests.get(member_id, (None, float("-inf")))
        return node if time.monotonic() - at_s < NODE_REQUEST_TTL_S else None

    def _why_empty(self, member_id: MemberId, description: PeerDescription | None) -> str:
        if member_id not in self._actors.members:
            return "creating an empty data directory"
        if description is None:
            return "Ray has not started the member yet"
        if description["error"] is not None:
            return str(description["error"])
        held = PeerState(description["state"]) in (PeerState.RUNNING, PeerState.RECOVERING)
        return "the member's previous process is being stopped" if held else f"the new member is {description['state']}"

    # -- steps ----------------------------------------------------------------------------------------------------

    def _take(self, step: plan.Step, view: Membership, decision: repairs.Decision, descriptions: Descriptions) -> None:
        match step:
            case plan.Fill(member_id=member_id) if member_id in decision.homes:
                self._fill(member_id, decision.homes[member_id], descriptions)
            case plan.Fill(member_id=member_id):
                self.notes[member_id] = self._why_homeless(member_id)
            case plan.End(member_id=member_id, why=why):
                LOG.warning(
                    "group=%s member=%s the keeper stops the member's actors: %s", self._options.group, member_id, why
                )
                self._forget(member_id)
                self._actors.end(member_id)
            case change:
                self._change(change, view)

    def _repair(self, decision: repairs.Decision, view: Membership) -> bool:
        """Executes the repair and the transfer of leadership, if any. Returns whether to decide again at once."""
        if (repair := decision.repair) is not None and self._change(repair.change, view):
            self._report(repair.kind, repair.reason)
        if (to := decision.next_leader) is None:
            return repair is not None or not view.committed
        answer = self._ask_leader(view, partial(TransferRequested, to=to.directory_id))
        is_done = isinstance(answer, TransferEnded) and answer.done
        if is_done:
            self._report("transfer", f"member {to.member_id} is the leader, because member {view.leader} is to leave")
        return is_done

    def _report(self, kind: repairs.RepairKind, reason: str) -> None:
        self.repair_counts[kind] += 1
        level = logging.INFO if kind == "record" else logging.WARNING
        LOG.log(level, "group=%s repair=%s %s", self._options.group, kind, reason)

    def _change(self, change: Change, view: Membership) -> bool:
        """Asks the leader for a change of the configuration in `view`. Returns whether the leader has appended it."""
        LOG.info("group=%s asks member %s to %s", self._options.group, view.leader, plan.in_words(change))
        answer = self._ask_leader(view, partial(ChangeRequested, made_for=view.index, change=change))
        if isinstance(answer, ChangeRejected):
            LOG.info("group=%s the leader rejected the change: %s", self._options.group, answer.reason.value)
        return isinstance(answer, ChangeStarted)

    def _ask_leader(self, view: Membership, question: Callable[..., Question]) -> object:
        leader = self._actors.peers.get(view.leader)
        return answer_of(None if leader is None else begin(leader, "ask", question, CHANGE_TIMEOUT_S), CHANGE_TIMEOUT_S)

    def _forget(self, member_id: MemberId) -> None:
        state, _ = self._states.pop(member_id, (None, 0.0))
        self._answered.discard(member_id)
        node_id = self._where.pop(member_id, None)
        if node_id is not None and state is not PeerState.UNINITIALISED:
            self._rejected[node_id] += 1

    def _survey(self, *, is_idle: bool) -> list[NodeReport]:
        """Returns the nodes that can run a member; data on the other nodes does not matter here."""
        nodes, at_s, reports = self._surveyed
        ttl_s = IDLE_SURVEY_TTL_S if is_idle and all(each.answered for each in reports) else SURVEY_TTL_S
        if nodes != self._actors.nodes or time.monotonic() > at_s + ttl_s:
            reports = survey(self._actors.nodes, self._options.data_dir, self._options.group)
            self._surveyed = self._actors.nodes, time.monotonic(), reports
        return [report for report in reports if report.problem is None]

    def _why_homeless(self, member_id: MemberId) -> str:
        if (requested_node := self._requested_node(member_id)) is not None:
            return f"no live node matches {requested_node}: check the nodes with `ray status`, or add a node"
        return "no live node can run a member, or none is free: check the nodes with `ray status`, or add a node"

    def _fill(self, member_id: MemberId, node: RayNode, descriptions: Descriptions) -> None:
        """Creates the actors for an empty slot, on an empty directory on this node."""
        taken = {each["node_id"] for other, each in descriptions.items() if each is not None and other != member_id}
        members_nodes = [each for each in self._actors.nodes if each.node_id in taken and not each.draining]
        why = self._why_unfit(node, members_nodes) if self._why_unfit else None
        found: Sequence[FoundDirectory] = ()
        if why is None:
            (report,) = survey([node], self._options.data_dir, self._options.group)
            why, found = report.problem, report.found
        if why is not None:
            self._rejected[node.node_id] += 1
            self.notes[member_id] = why
            return
        existing = next((each for each in found if each.member_id == member_id), None)
        try:
            is_free = existing is None or existing.empty or self._quarantine(node, existing, descriptions)
        except (RayError, OSError):  # for example, the disk has become read-only: try another node next time
            self._rejected[node.node_id] += 1
            raise
        if is_free:
            self.expect(member_id, node)
            self._actors.create(member_id, pin_of(member_id, node, self._options.placement, self._actors.nodes))

    def _quarantine(self, node: RayNode, found: FoundDirectory, descriptions: Descriptions) -> bool:
        """Quarantines `found` if the leader confirms, after the survey, that its slot is empty. Returns True on
        success."""
        view = self.learn(descriptions)
        line = None if view is None or not view.committed else view.line(found.member_id)
        if line is None or line.directory_id is not None:
            return False
        new_path = quarantine_on(node, self._options.group, found)
        LOG.warning(
            "group=%s member=%s the member's old data directory is quarantined at %s: delete it if you do not need it",
            self._options.group,
            found.member_id,
            new_path,
        )
        return new_path is not None
