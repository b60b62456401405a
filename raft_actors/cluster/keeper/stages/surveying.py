"""Limits how often the keeper surveys the nodes for directories, and how long it waits for nodes that do not answer.

A survey runs one Ray task on each node. Its history is `KeeperState.surveys`, which only this file reads.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import searching
from raft_actors.cluster.keeper.stages import queries
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.nodes import NodeReport
from raft_actors.core.types import MemberId

SURVEY_INTERVAL_S: Final = 5.0
"""Seconds between two surveys for the same missing members, unless a node joins or leaves."""
STRAYS_INTERVAL_S: Final = 30.0
"""Seconds between two searches for a member's configured directory while its peer runs on a different directory. The
interval is long because the configured directory may be permanently lost."""
SILENT_NODES_S_MAX: Final = 30.0
"""How long a member's start is delayed for nodes that do not answer. This is long enough for Ray to declare a crashed
node dead (15 s) and to probe a hanging node twice, and short enough for the default start timeout of one minute."""


def was_just_surveyed(step: Step, about: object, interval_s: float = SURVEY_INTERVAL_S) -> bool:
    """Whether a survey for the same reason and the same nodes ran within `interval_s`. If not, records the current
    time, because the caller is about to ask for one."""
    reason = about, frozenset(node.node_id for node in step.state.actors.nodes)
    surveys = step.state.surveys
    if reason == surveys.reason and step.now_s < surveys.began_s + interval_s:
        return True
    if about != surveys.target:
        surveys = replace(surveys.without_misses(), target=about)
    _store(step, replace(surveys, reason=reason, began_s=step.now_s))
    return False


def repeated_survey(step: Step) -> do.SurveyNodes:
    """Returns a survey that skips the nodes on which earlier surveys have long found nothing."""
    return do.SurveyNodes(searching.reusable(step.state.surveys.misses, step.state.surveys.began_s))


def note_misses(step: Step, reports: Sequence[NodeReport]) -> None:
    """Remembers the healthy nodes that have neither a member nor a directory that may be a member's."""
    state = step.state
    occupied = {each["node_id"] for each in state.check.descriptions.values() if each is not None}
    listed = (
        None if state.configuration is None else {None, *(member.directory_id for member in queries.served(step.state))}
    )

    def is_fruitless(report: NodeReport) -> bool:
        has_directory = any(listed is None or found.directory_id in listed for found in report.found)
        return report.problem is None and report.node.node_id not in occupied and not has_directory

    misses = searching.misses_after(state.surveys.misses, filter(is_fruitless, reports), state.surveys.began_s)
    _store(step, replace(state.surveys, misses=misses))


def reason_to_delay(step: Step, member_id: MemberId) -> str | None:
    """Returns a reason to delay opening the only directory that was found for a member.

    The directory may be an outdated copy, while the current directory is on a live node that did not answer.
    Returns None if all nodes answered, or if the member has waited for `SILENT_NODES_S_MAX`.
    """
    silent = next((report.problem for report in step.check.reports if not report.answered), None)
    if silent is None:
        return None
    surveys = step.state.surveys
    delayed_since_s = {member_id: surveys.began_s, **surveys.delayed_since_s}
    _store(step, replace(surveys, delayed_since_s=delayed_since_s))
    if step.now_s < delayed_since_s[member_id] + SILENT_NODES_S_MAX:
        return (
            "the member's data directory was found, but a newer one may be on a node that does not answer "
            f"({silent}): check that node, or wait up to {SILENT_NODES_S_MAX:.0f} s until the member starts "
            "without it"
        )
    step.actions.append(
        do.Warn(
            f"member={member_id} starts on the data directory that was found, although a newer one may be on a "
            f"node that does not answer ({silent}): if that node has one, replace the member"
        )
    )
    return None


def forget_all_but(step: Step, wanted: set[MemberId]) -> None:
    """Forgets the search for members that are no longer `wanted`, so that a later search for them begins anew."""
    surveys = step.state.surveys
    delayed_since_s = {each: since_s for each, since_s in surveys.delayed_since_s.items() if each in wanted}
    _store(step, replace(surveys, delayed_since_s=delayed_since_s, target=surveys.target if wanted else None))


def forget_delays(step: Step) -> None:
    _store(step, replace(step.state.surveys, delayed_since_s={}))


def _store(step: Step, surveys: searching.Surveys) -> None:
    step.state = replace(step.state, surveys=surveys)
