"""Decides which nodes a repeated search for missing directories leaves out. Does no I/O.

For example, a member's node stays dead for a day, and the keeper looks for the member's directory every few seconds. A
probe is a Ray task, so the autoscaler would find no node idle on that day. The keeper therefore lets a node rest once
its probes have found nothing for a while. A node that joins or returns has a new id, and is probed at once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.core.types import MemberId

EAGER_S: Final = 60.0
"""Seconds for which every survey probes a node, because a volume may be mounted after its node has joined."""
REST_S: Final = 600.0
"""Seconds between two later probes: twice the autoscaler's default idle timeout."""


class Miss(NamedTuple):
    """A node's last report, and the times of the first and the last of its probes that found nothing."""

    report: NodeReport
    first_s: float
    last_s: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Surveys:
    """What the keeper remembers of its earlier surveys (stages/surveying.py)."""

    target: object = None
    """What the repeated surveys are looking for."""
    reason: object = None
    """The last survey's target and nodes."""
    began_s: float = float("-inf")
    misses: Mapping[str, Miss] = field(default_factory=dict)
    """By node id: the nodes without a member on which the surveys for `target` have found nothing."""
    delayed_since_s: Mapping[MemberId, float] = field(default_factory=dict)
    """For each member whose start is delayed by nodes that do not answer, the time at which the delay began."""

    def expired(self) -> Surveys:
        return replace(self, reason=None, began_s=float("-inf"))

    def without_misses(self) -> Surveys:
        return replace(self, misses={})


def reusable(misses: Mapping[str, Miss], now_s: float) -> tuple[NodeReport, ...]:
    """Returns the reports of the nodes that need no probe now."""
    resting = (miss for miss in misses.values() if miss.last_s - miss.first_s >= EAGER_S)
    return tuple(miss.report for miss in resting if now_s < miss.last_s + REST_S)


def misses_after(before: Mapping[str, Miss], fruitless: Iterable[NodeReport], began_s: float) -> dict[str, Miss]:
    """Returns the misses by node id after a survey that began at `began_s`, and found nothing in these reports."""
    reused = {report.node.node_id for report in reusable(before, began_s)}
    misses = {}
    for report in fruitless:
        node_id = report.node.node_id
        miss = before.get(node_id, Miss(report, began_s, began_s))
        misses[node_id] = miss if node_id in reused else Miss(report, miss.first_s, began_s)
    return misses


def survey_others(
    nodes: Sequence[RayNode], known: Sequence[NodeReport], probe: Callable[[Sequence[RayNode]], Sequence[NodeReport]]
) -> Sequence[NodeReport]:
    """Returns a report for each node, and probes only the nodes that have none in `known`."""
    if not known:
        return probe(nodes)
    reports = {report.node.node_id: report for report in known}
    others = [node for node in nodes if node.draining or node.node_id not in reports]
    reports |= {report.node.node_id: report for report in probe(others)}
    return [reports[node.node_id] for node in nodes]
