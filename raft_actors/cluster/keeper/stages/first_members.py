"""Creates the members of an admitted start, while no configuration says which directory belongs to which member.

A member whose directory was found is created on that node; of several directories, the one with the newest log is
chosen. Members without a directory are created only if no directory can contain the group's genesis.

A start is *admitted* once it has passed admitting.py. The *genesis* records the group's first configuration.
`state.actors` sorts the members by their actors: `members` have at least one, `peers` have a usable peer, `complete`
have a usable peer and server, and `displaced` have actors that wait for a node which is gone.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from raft_actors.cluster import placement
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import admission, plan
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.stages import queries, surveying
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Notes, Stage
from raft_actors.cluster.nodes import pin_to_address
from raft_actors.cluster.options import GroupOptions
from raft_actors.cluster.placement import Held
from raft_actors.core.types import EntryId, MemberId
from raft_actors.storage.inspection import Holds


@dataclass(frozen=True, slots=True)
class Choice(Notes):
    """What is known so far about the directories to open."""

    restored: GroupOptions | None = None
    """The options of the group, if this check has restored it and is to create all of its members."""
    has_outdated_data: bool = False
    """Whether directories of another cluster than the recorded one were removed from the check's survey."""
    newest: Mapping[MemberId, Held] = field(default_factory=dict)
    """For members with several directories: the directory with the newest log."""


def take(step: Step, observation: seen.Observation) -> None:
    match step.state.stage, observation:
        case Stage.IDENTIFYING_DIRECTORIES, seen.ContentsRead(contents):
            _skip_other_clusters(step, contents)
        case Stage.COMPARING_DIRECTORIES, seen.LastEntriesRead(lasts):
            _choose_newest(step, step.notes(Choice), lasts)
        case _:
            raise step.unexpected(observation)


def identify_directories(step: Step) -> None:
    """Reads the directories that may be opened. Their nodes may have joined after the archive was reviewed."""
    if step.state.actors.cluster is not None and _unopened_data(step):
        step.enter(Stage.IDENTIFYING_DIRECTORIES, do.ReadContents(_unopened_data(step)))
    else:
        choose_directories(step, Choice())


def _skip_other_clusters(step: Step, contents: Sequence[Holds | str]) -> None:
    present = None, step.state.actors.cluster
    read = zip(_unopened_data(step), contents, strict=True)
    outdated = [held for held, holds in read if isinstance(holds, Holds) and holds.cluster not in present]
    for _, found in outdated:
        step.wait_for(found.member_id, plan.DIRECTORY_AWAY)
    step.check = replace(step.check, reports=placement.without(step.check.reports, outdated))
    choose_directories(step, Choice(has_outdated_data=bool(outdated)))


def _unopened_data(step: Step) -> list[Held]:
    held = placement.directories_with_data(step.check.reports)
    return [each for each in held if each[1].member_id not in step.state.actors.peers]


def choose_directories(step: Step, choice: Choice) -> None:
    """Reads the directories of each member that has several, and then creates the members."""
    for member_id, held in _undecided_directories(step, choice).items():
        if copies := placement.copies_among(held):
            step.wait_for(member_id, placement.copied_directory(copies))
        else:
            step.enter(Stage.COMPARING_DIRECTORIES, do.ReadLastEntries(held), notes=choice)
            return
    _create_first_members(step, choice)


def _undecided_directories(step: Step, choice: Choice) -> dict[MemberId, list[Held]]:
    _, several = placement.directories_by_member(step.check.reports)
    decided = {*step.state.actors.peers, *choice.newest}
    return {member_id: held for member_id, held in several.items() if member_id not in decided}


def _choose_newest(step: Step, choice: Choice, lasts: Sequence[EntryId | None]) -> None:
    """Chooses the directory whose last log entry is the newest.

    A wrong choice is harmless. The directory is then not in the configuration, so it is part of no quorum, and
    locating.py switches to the directory that the members' logs name.
    """
    undecided = _undecided_directories(step, choice).items()
    member_id, held = next(each for each in undecided if not placement.copies_among(each[1]))
    readable = [(last, at) for at, last in enumerate(lasts) if last is not None]
    if not readable:
        raise RuntimeError(placement.several_directories(member_id, held))
    choose_directories(step, replace(choice, newest={**choice.newest, member_id: held[max(readable)[1]]}))


def _create_first_members(step: Step, choice: Choice) -> None:
    one, several = placement.directories_by_member(step.check.reports)
    found = {**one, **choice.newest}
    has_data = any(each.directory_id is not None and not each.empty for _, each in found.values())
    for member_id, (node, directory) in sorted(found.items()):
        # An interrupted start leaves empty directories anywhere. The data's configuration says which are needed.
        if member_id not in step.state.actors.complete and not (directory.empty and has_data):
            _note_creation(step, member_id, is_empty=directory.empty)
            step.create_at(member_id, surveying.reason_to_delay(step, member_id) or node)
    # A recovery may leave the first member on any node, so the reconciler places the others around it.
    if choice.restored is not None and step.state.actors.members and step.state.recovery is None:
        _start_newcomers(step, choice.restored)
    away = step.state.actors.displaced - {*found, *several} - step.state.created_empty
    for member_id in away:
        step.wait_for(member_id, plan.DIRECTORY_AWAY)
    # A directory that is away, or that no peer has reported as empty, may contain the genesis.
    if not away and not choice.has_outdated_data and {*found, *several} <= queries.empty_members(step.state):
        for member_id in step.state.slots:
            if member_id not in step.state.actors.complete:
                _note_creation(step, member_id, is_empty=True)
                step.create(member_id, _pin_of_new_member(step, member_id))
    step.enter(Stage.CREATING)


def _pin_of_new_member(step: Step, member_id: MemberId) -> Mapping[str, Any]:
    """Prefers a machine without a member, because nodes may have come or gone since the others were created."""
    check = step.check
    pins = [*check.created.values(), *(actor.pin for actor in check.actor_states.values() if actor is not None)]
    occupied = [each.node for each in check.reports if any(placement.takes(each.node, pin) for pin in pins)]
    free = [each.node for each in check.reports if each.answered and each.node not in occupied]
    if step.options.placement is None and (node := placement.best_node(free, occupied)):
        return pin_to_address(node.address)
    return placement.first_pin(member_id, step.options.placement, check.reports)


def _note_creation(step: Step, member_id: MemberId, *, is_empty: bool) -> None:
    """Remembers a new member without data, so that the start does not wait for its node if that node dies."""
    if not is_empty:
        step.state = replace(step.state, created_empty=step.state.created_empty - {member_id})
    elif member_id not in step.state.actors.peers:
        step.state = replace(step.state, created_empty=step.state.created_empty | {member_id})


def _start_newcomers(step: Step, restored: GroupOptions) -> None:
    """Creates the actors for a restored group's empty slots now, so that they start in parallel with the first
    member."""
    reports = step.check.reports
    for member_id, node in admission.first_nodes(restored, reports).items():
        if member_id not in step.state.actors.members:
            step.actions.append(do.ExpectNewcomer(member_id, node))
            step.create(member_id, placement.first_pin(member_id, restored.placement, reports))
