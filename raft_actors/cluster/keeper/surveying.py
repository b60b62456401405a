"""Searches the nodes for the group's data directories, without keeping idle nodes busy or waiting forever for a node.

A *survey* runs one Ray task, a *probe*, on each live node. The probe reports the group's directories on that node.

For example, a member's node stays dead for a day, and the keeper looks for the member's directory every few seconds.
Because of the probes, the autoscaler would find no node idle on that day. The keeper therefore lets a node rest once
its probes have found nothing for a while. A node that joins or returns has a new id, and is probed at once.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from raft_actors.cluster.keeper.ports import KeeperPorts
from raft_actors.cluster.keeper.state import Answers, KeeperState
from raft_actors.cluster.nodes import NodeReport
from raft_actors.core.types import MemberId

LOG: Final = logging.getLogger("raft_actors.keeper")

SURVEY_INTERVAL_S: Final = 5.0
"""Seconds between two surveys for the same missing members, unless a node joins or leaves."""
STRAYS_INTERVAL_S: Final = 30.0
"""Seconds between two searches for a member's configured directory while its peer runs on a different directory. The
interval is long because the configured directory may be permanently lost."""
EAGER_S: Final = 60.0
"""Seconds for which every survey probes a node, because a volume may be mounted after its node has joined."""
REST_S: Final = 600.0
"""Seconds between two later probes: twice the autoscaler's default idle timeout."""
SILENT_NODES_S_MAX: Final = 30.0
"""How long a member's start is delayed for nodes that do not answer. This is long enough for Ray to declare a crashed
node dead (15 s) and to probe a hanging node twice, and short enough for the default start timeout of one minute."""


class Miss(NamedTuple):
    """A node's last report, and the times of the first and the last of its probes that found nothing."""

    report: NodeReport
    first_s: float
    last_s: float

    def is_resting(self, now_s: float) -> bool:
        """Whether surveys skip this node: it has shown nothing for `EAGER_S`, and its next probe is not due."""
        return self.last_s - self.first_s >= EAGER_S and now_s < self.last_s + REST_S


class NodeSurveyor:
    """Runs the surveys of the keeper's checks, and remembers what the earlier surveys have found."""

    def __init__(self, ports: KeeperPorts, state: KeeperState) -> None:
        self._nodes, self._now_s, self._state = ports.nodes, ports.clock.now_s, state
        self._target: object = None
        """What the repeated surveys are looking for."""
        self._last_search: object = None
        """The last survey's target and nodes."""
        self._began_s = -math.inf
        """When `begin_if_due` last allowed a survey."""
        self._misses: dict[str, Miss] = {}
        """By node id: the nodes without a member on which the surveys for `_target` have found nothing."""
        self._delayed_since_s: dict[MemberId, float] = {}
        """For each member whose start is delayed by nodes that do not answer, the time at which the delay began."""

    def begin_if_due(self, target: object, interval_s: float = SURVEY_INTERVAL_S) -> bool:
        """Returns False if the same nodes were surveyed for the same `target` within `interval_s`. Otherwise records
        the current time, because the caller is about to survey the nodes."""
        search = target, frozenset(node.node_id for node in self._state.actors.nodes)
        if search == self._last_search and self._now_s() < self._began_s + interval_s:
            return False
        if target != self._target:
            self._target, self._misses = target, {}
        self._last_search, self._began_s = search, self._now_s()
        return True

    def expire(self) -> None:
        """Lets the next check survey the nodes, however recent the last survey is."""
        self._last_search, self._began_s = None, -math.inf

    def survey(self, answers: Answers) -> list[NodeReport]:
        """Probes every live node."""
        return self._survey(answers, known={})

    def survey_again(self, answers: Answers) -> list[NodeReport]:
        """Reuses the last report of each node on which the earlier surveys have long found nothing."""
        resting = {node_id: miss.report for node_id, miss in self._misses.items() if miss.is_resting(self._began_s)}
        return self._survey(answers, known=resting)

    def _survey(self, answers: Answers, known: Mapping[str, NodeReport]) -> list[NodeReport]:
        nodes = self._nodes.live()
        reports = self._nodes.survey([node for node in nodes if node.draining or node.node_id not in known])
        if known:
            by_id = {**known, **{report.node.node_id: report for report in reports}}
            reports = [by_id[node.node_id] for node in nodes]
        self._misses = {each.node.node_id: self._miss(each) for each in reports if self._is_fruitless(each, answers)}
        return reports

    def _is_fruitless(self, report: NodeReport, answers: Answers) -> bool:
        """Whether the node is healthy, and has neither a member nor a directory that may be a member's."""
        occupied = {each["node_id"] for each in answers.descriptions.values() if each is not None}
        # A directory whose id is unreadable (None) may be a member's. So may any directory, without a configuration.
        listed = {None, *(member.directory_id for member in self._state.configured_members)}
        has_directory = any(self._state.configuration is None or each.directory_id in listed for each in report.found)
        return report.problem is None and report.node.node_id not in occupied and not has_directory

    def _miss(self, report: NodeReport) -> Miss:
        before = self._misses.get(report.node.node_id)
        if before is not None and before.is_resting(self._began_s):  # keep its times, so that its rest ends when due
            return before
        return Miss(report, self._began_s if before is None else before.first_s, self._began_s)

    def forget_misses(self) -> None:
        """Lets the next survey probe every node."""
        self._misses = {}

    # -- nodes that do not answer -------------------------------------------------------------------------------------

    def reason_to_delay(self, member_id: MemberId, reports: Sequence[NodeReport]) -> str | None:
        """Returns a reason to delay opening the only directory that was found for a member.

        The directory may be an outdated copy, while the current directory is on a live node that did not answer.
        Returns None if all nodes answered, or if the member has waited for `SILENT_NODES_S_MAX`.
        """
        silent = next((report.problem for report in reports if not report.answered), None)
        if silent is None:
            return None
        if self._now_s() < self._delayed_since_s.setdefault(member_id, self._began_s) + SILENT_NODES_S_MAX:
            return (
                "the member's data directory was found, but a newer one may be on a node that does not answer "
                f"({silent}): check that node, or wait up to {SILENT_NODES_S_MAX:.0f} s until the member starts "
                "without it"
            )
        LOG.warning(
            "store=%s member=%s starts on the data directory that was found, although a newer one may be on a node "
            "that does not answer (%s): if that node has one, replace the member",
            self._state.options.group,
            member_id,
            silent,
        )
        return None

    def forget_all_but(self, wanted: Collection[MemberId]) -> None:
        """Forgets the search for members that are no longer `wanted`, so that a later search for them begins anew."""
        self._delayed_since_s = {each: since_s for each, since_s in self._delayed_since_s.items() if each in wanted}
        if not wanted:
            self._target = None

    def forget_delays(self) -> None:
        self._delayed_since_s = {}
