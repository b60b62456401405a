"""Begins a start, while no member has reported a configuration: surveys the nodes, and admits or rejects the start.

For example, a start with `must_exist` is rejected if no node has data. admission.py has the rules; this file gathers
what they need. With an archive, the order is: review the archive, admit, acquire ownership, apply the decision to the
directories, and survey again. An admitted start continues in first_members.py.

A *survey* runs a task on each node, which reports the group's data directories there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from raft_actors.cluster import placement
from raft_actors.cluster.compatibility import judge_version
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import admission, plan, recovery
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.stages import first_members, queries, recovering, surveying
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Notes, Stage
from raft_actors.cluster.nodes import NodeReport, RayNode
from raft_actors.cluster.options import GroupOptions
from raft_actors.cluster.placement import Held
from raft_actors.core.types import MemberId
from raft_actors.errors import RequestRejected
from raft_actors.storage.inspection import Holds


@dataclass(frozen=True, slots=True)
class Candidate(Notes):
    """The start that is being admitted."""

    options: GroupOptions
    reports: Sequence[NodeReport]
    """The survey, without the directories that the archive has made outdated."""

    @property
    def data(self) -> list[Held]:
        return placement.directories_with_data(self.reports)

    @property
    def nodes(self) -> dict[MemberId, RayNode]:
        return admission.first_nodes(self.options, self.reports)


def begin(step: Step) -> None:
    """Looks for directories while no genesis is known. A directory that no peer has opened may contain one."""
    missing = frozenset(step.state.slots) - step.state.actors.complete
    if not missing or surveying.was_just_surveyed(step, (missing, queries.empty_members(step.state))):
        step.enter(Stage.CREATING)
    else:  # a start without members is admitted, and compared with the archive, only by fresh reports
        step.enter(Stage.SEARCHING, surveying.repeated_survey(step) if step.state.actors.members else do.SurveyNodes())


def take(step: Step, observation: seen.Observation) -> None:
    match step.state.stage, observation:
        case Stage.SEARCHING, seen.Surveyed(reports):
            _review(step, reports)
        case Stage.REVIEWING_ARCHIVE, seen.ArchiveReviewed() as reviewed:
            _admit(step, reviewed)
        case Stage.ADMITTING, seen.RestartKnown(was_restarted) if was_restarted or step.state.recovery:
            _admitted(step)  # the members may have changed since this keeper's start was admitted
        case Stage.ADMITTING, seen.RestartKnown(False):
            candidate = step.notes(Candidate)
            step.enter(Stage.ADMITTING, do.ReadSettings(candidate.data), notes=candidate)
        case Stage.ADMITTING, seen.SettingsRead(settings):
            _judge_version(step, step.notes(Candidate), settings)
        case Stage.ADMITTING, seen.ContentsRead(contents):
            _judge_data(step, step.notes(Candidate), contents)
        case Stage.ADMITTING, seen.NodesChecked(unfit):
            _judge_nodes(step, step.notes(Candidate), unfit)
        case Stage.ACQUIRING_ARCHIVE, seen.ArchiveAcquired() as acquired:
            step.state = replace(step.state, is_restoring=acquired.restores)
            recovering.record_loss(step, acquired)
            step.enter(Stage.APPLYING_ARCHIVE, do.ApplyArchive())
        case Stage.APPLYING_ARCHIVE, seen.ArchiveApplied() as applied:
            _search_again(step, applied)
        case Stage.SEARCHING_AGAIN, seen.Surveyed(reports):
            _continue_with_checked_nodes(step, step.notes(first_members.Choice), reports)
        case _:
            raise step.unexpected(observation)


def _review(step: Step, reports: Sequence[NodeReport]) -> None:
    plan.require_enough_answers(reports)
    step.check = replace(step.check, reports=reports)
    if step.state.actors.members:
        first_members.identify_directories(step)
    elif step.state.has_archive:
        step.state = replace(step.state, is_pending=False, is_restoring=False)
        step.enter(Stage.REVIEWING_ARCHIVE, do.ReviewArchive(reports, recovery.cluster_being_replaced(step.state)))
    else:
        _admit(step, seen.ArchiveReviewed(reports))


def _admit(step: Step, reviewed: seen.ArchiveReviewed) -> None:
    """Begins to check the directories to be opened, or the nodes of a group that is to be created or restored."""
    candidate = Candidate(reviewed.restored or step.options, reviewed.reports)
    if step.options.recovers_by_itself and step.options.archive is None:
        step.reject(admission.nothing_to_recover_from(step.options))
    elif candidate.data:
        step.enter(Stage.ADMITTING, do.AskIfRestarted(), notes=candidate)
    elif step.options.must_exist and reviewed.restored is None:
        step.reject(admission.nothing_to_resume(step.options, candidate.reports))
    else:
        step.enter(Stage.ADMITTING, do.CheckNodes(list(candidate.nodes.values())), notes=candidate)


def _judge_version(step: Step, candidate: Candidate, settings: Sequence[bytes]) -> None:
    if rejection := judge_version(candidate.options, settings):
        step.reject(rejection)
    elif step.options.expected:
        step.enter(Stage.ADMITTING, do.ReadContents(candidate.data), notes=candidate)
    else:
        _admitted(step)


def _judge_data(step: Step, candidate: Candidate, contents: Sequence[Holds | str]) -> None:
    by_id = {found.directory_id: holds for (_, found), holds in zip(candidate.data, contents, strict=True)}
    verdict = admission.judge_data(candidate.options, by_id)
    if isinstance(verdict, RequestRejected):
        step.reject(verdict)
    elif verdict is None:
        _admitted(step)
    else:
        for member_id in step.state.slots:
            step.wait_for(member_id, verdict)
        step.enter(Stage.CREATING, *([do.ReleaseArchive()] if step.state.has_archive else []))


def _judge_nodes(step: Step, candidate: Candidate, unfit: Mapping[str, str]) -> None:
    if unfit:
        step.reject(admission.unfit_nodes(step.options.group, candidate.nodes, unfit))
    else:
        _admitted(step)


def _admitted(step: Step) -> None:
    if step.state.has_archive:
        step.enter(Stage.ACQUIRING_ARCHIVE, do.AcquireArchive())
    else:
        first_members.choose_directories(step, first_members.Choice())


def _search_again(step: Step, applied: seen.ArchiveApplied) -> None:
    """Surveys again, because applying the archive's decision may have created or moved directories."""
    if step.options.archive is not None:
        step.state = replace(step.state, actors=replace(step.state.actors, cluster=applied.cluster))
        step.actions.append(do.RecordCluster(applied.cluster))
    began = step.state.began if applied.restored is None else "restored"
    step.state = replace(step.state, is_pending=applied.is_pending, began=began)
    step.enter(Stage.SEARCHING_AGAIN, do.SurveyNodes(), notes=first_members.Choice(restored=applied.restored))


def _continue_with_checked_nodes(step: Step, choice: first_members.Choice, reports: Sequence[NodeReport]) -> None:
    """Skips nodes that have joined since the first survey, because they were not compared with the archive."""
    plan.require_enough_answers(reports)
    checked = [report.node for report in step.check.reports]
    step.check = replace(step.check, reports=[report for report in reports if report.node in checked])
    if not step.check.reports:
        raise plan.Undecided("all nodes that were compared with the archive have left; checking the new nodes")
    if len(step.check.reports) < len(checked):  # the reconciler can also use a dead node's replacement
        choice = replace(choice, restored=None)
    first_members.choose_directories(step, choice)
