"""Recreates missing members on the nodes that have their directories, once a configuration is known.

For example, member 2's machine returns under another address. The keeper asks the leader which entries member 2 has
acknowledged, surveys the nodes, verifies that the directory it finds holds those entries, and creates the member there.
A *stray* member runs on another directory than the configuration names. It is killed once its own directory is found.

A *survey* runs a task on each node, which reports the group's data directories there.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from raft_actors.cluster import placement
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.stages import queries, surveying, view
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Notes, Stage
from raft_actors.cluster.nodes import RayNode
from raft_actors.cluster.placement import Held
from raft_actors.core.entries import Member
from raft_actors.core.types import DirectoryId, EntryId
from raft_actors.storage.inspection import Holds


@dataclass(frozen=True, slots=True)
class Verification(Notes):
    acknowledged: Mapping[DirectoryId, int]
    """The index that each directory's log must reach. A directory with a shorter log is an outdated copy."""
    remaining: Sequence[Member] = ()
    """The members whose directories are still to be verified, beginning with the one that is being read."""


def begin(step: Step) -> None:
    """Looks for the directories of missing and stray members. Skips empty slots, which reconciler.py fills."""
    missing = {member for member in queries.served(step.state) if member.member_id not in step.state.actors.complete}
    wanted = frozenset({*missing, *queries.strays(step.state)})
    surveying.forget_all_but(step, {member.member_id for member in wanted})
    interval_s = surveying.SURVEY_INTERVAL_S if missing else surveying.STRAYS_INTERVAL_S
    if not wanted or surveying.was_just_surveyed(step, wanted, interval_s):
        step.enter(Stage.CREATING)
    else:  # learn which entries each directory must contain, so that `_home_of` can detect outdated copies
        step.enter(Stage.ASKING_LEADER, do.AskLeader(step.check.descriptions))


def take(step: Step, observation: seen.Observation) -> None:
    match step.state.stage, observation:
        case Stage.ASKING_LEADER, seen.AcknowledgedKnown(indexes):
            step.enter(Stage.LOCATING, surveying.repeated_survey(step), notes=Verification(indexes))
        case Stage.LOCATING, seen.Surveyed(reports):
            step.check = replace(step.check, reports=reports)
            _read_unlisted(step)
        case Stage.READING_UNLISTED, seen.ContentsRead(contents):
            _take_newer_configuration(step, contents)
            _note_missing_directories(step)
        case Stage.VERIFYING_STRAY, seen.LastEntriesRead([last]):
            _end_stray(step, last)
        case Stage.VERIFYING_MISSING, seen.LastEntriesRead([last]):
            member, *others = step.notes(Verification).remaining
            step.create_at(member.member_id, _home_of(step, member, last))
            _recreate_missing(step, others)
        case _:
            raise step.unexpected(observation)


def _read_unlisted(step: Step) -> None:
    """Reads the directories that the configuration does not list, if its voters are no majority.

    The members may have moved since that configuration. For example, a Ray cluster restarts, and the first node to
    join has only the directory of a member that was removed long ago.
    """
    descriptions, configuration = step.check.descriptions, step.state.configuration
    known = {member.directory_id for member in queries.served(step.state)}
    known_or_open = {*known, *(each["directory_id"] for each in descriptions.values() if each is not None)}
    held = placement.directories_with_data(step.check.reports)
    unlisted = [each for each in held if each[1].directory_id not in known_or_open]
    if unlisted and not queries.does_majority_run(step.state, configuration):
        step.enter(Stage.READING_UNLISTED, do.ReadContents(unlisted), notes=step.notes(Verification))
    else:
        _note_missing_directories(step)


def _take_newer_configuration(step: Step, contents: Sequence[Holds | str]) -> None:
    for holds in contents:
        cluster, index = step.state.configuration_id
        if isinstance(holds, Holds) and holds.cluster == cluster and holds.configuration_index > index:
            step.state = replace(
                step.state, configuration=holds.configuration, configuration_id=(cluster, holds.configuration_index)
            )
    view.update_settings(step)


def _note_missing_directories(step: Step) -> None:
    missing = (member for member in queries.served(step.state) if not _directories_of(step, member))
    step.state = replace(step.state, not_found=frozenset(member.directory_id for member in missing))
    step.state = replace(step.state, has_silent_node=not all(report.answered for report in step.check.reports))
    _end_strays(step, queries.strays(step.state))


def _end_strays(step: Step, strays: Sequence[Member]) -> None:
    """Verifies the configured directory of each member that runs on another directory."""
    for at, member in enumerate(strays):
        if len(held := _directories_of(step, member)) == 1:
            notes = replace(step.notes(Verification), remaining=strays[at:])
            step.enter(Stage.VERIFYING_STRAY, do.ReadLastEntries(held), notes=notes)
            return
    _recreate_missing(step, queries.served(step.state))


def _end_stray(step: Step, last: EntryId | None) -> None:
    member, *others = step.notes(Verification).remaining
    if isinstance(_home_of(step, member, last), RayNode):
        text = f"member={member.member_id} is stopped, to restart where its own data directory was found"
        step.actions.append(do.ReportRestart(text))
        step.end([member.member_id])
    _end_strays(step, others)


def _recreate_missing(step: Step, members: Sequence[Member]) -> None:
    check = step.check
    nodes = {report.node.node_id: report.node for report in check.reports}
    for at, member in enumerate(members):
        if member.member_id in step.state.actors.complete:
            continue
        peer = check.descriptions.get(member.member_id) if member.member_id in step.state.actors.peers else None
        held = _directories_of(step, member)
        if peer is not None and peer["node_id"] in nodes:  # only its application is missing
            step.create_at(member.member_id, nodes[peer["node_id"]])
        elif len(held) == 1:
            notes = replace(step.notes(Verification), remaining=members[at:])
            step.enter(Stage.VERIFYING_MISSING, do.ReadLastEntries(held), notes=notes)
            return
        elif held:
            step.wait_for(member.member_id, placement.copied_directory(held))
        else:
            step.wait_for(member.member_id, _why_not_found(step))
    step.enter(Stage.CREATING)


def _why_not_found(step: Step) -> str:
    problems = (report.problem for report in step.check.reports if report.problem is not None)
    return f"the member's data directory is on no live node: {next(problems, 'bring that node back')}"


def _home_of(step: Step, member: Member, last: EntryId | None) -> RayNode | str:
    """Returns the node with the only directory that was found for this member, or the reason why the member cannot
    start there. `last` is the last entry in that directory."""
    (held,) = _directories_of(step, member)
    acknowledged = step.notes(Verification).acknowledged.get(member.directory_id, 0)
    if last is not None and last.index < acknowledged:
        return placement.old_directory(held, last.index, acknowledged)
    return surveying.reason_to_delay(step, member.member_id) or held[0]


def _directories_of(step: Step, member: Member) -> list[Held]:
    return placement.find_directory(member.directory_id, member.member_id, step.check.reports)
