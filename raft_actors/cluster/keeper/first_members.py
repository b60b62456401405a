"""Creates the members of an admitted start, while no configuration says which directory belongs to which member.

For example, a stopped group of three starts again, and the nodes report directories for members 0 and 2. The keeper
creates those two members on the nodes that have their directories, and waits for member 1's directory. An empty member
1 is not created, because empty members could form a new group that has forgotten all writes.

So members without a directory are created only if no directory can contain the group's *genesis*, the record of its
first configuration. `reports` are the result of a survey: the group's directories on each live node (surveying.py).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from raft_actors.cluster.keeper import admission, choosing, plan
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.state import Answers
from raft_actors.cluster.members import placement
from raft_actors.cluster.members.placement import Held
from raft_actors.cluster.nodes import NodeReport, pin_to_address
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.types import MemberId

Pin = Mapping[str, Any]
"""The actor options that tie a member to a node."""


def create(
    context: KeeperContext, answers: Answers, reports: Sequence[NodeReport], *, restored: GroupOptions | None = None
) -> None:
    """Creates the missing members. `restored` holds the group's options if this check has restored the archive."""
    state = context.state
    others = choosing.directories_of_other_clusters(context, reports)
    for _, found in others:
        state.wait_for(found.member_id, plan.DIRECTORY_AWAY)
    reports = placement.without(reports, others)
    pins = _open_directories(context, answers, reports)
    if others:  # an empty member could be created on one of them
        _wait_for_absent_directories(context, reports)
        return
    # A recovery may leave the first member on any node, so the reconciler places the others around it.
    if restored is not None and state.actors.members and state.recovery is None:
        pins += _create_newcomers(context, restored, reports)
    _wait_for_absent_directories(context, reports)
    if _may_create_empty_members(context, answers, reports):
        _create_empty_members(context, answers, reports, pins)


# -- members that have a directory ------------------------------------------------------------------------------------


def _open_directories(context: KeeperContext, answers: Answers, reports: Sequence[NodeReport]) -> list[Pin]:
    """Creates each missing member on the node that has its directory. Returns the pins of those members."""
    state = context.state
    chosen = _choose_directories(context, reports)
    # A member may already run on an empty directory, while its data is on another node. That data does not count here,
    # because it is opened only after all members have answered (bootstrap.py).
    openable = (found for member_id, (_, found) in chosen.items() if member_id not in answers.empty)
    has_data = any(found.directory_id is not None and not found.empty for found in openable)
    # An interrupted start may have left empty directories on any node. If there is data, skip them for now: once a
    # member has opened the data, its configuration says which of the empty directories belong to the group.
    to_open = {
        member_id: (node, found)
        for member_id, (node, found) in sorted(chosen.items())
        if member_id not in state.actors.complete and not (found.empty and has_data)
    }
    state.members_without_data -= {member_id for member_id, (_, found) in to_open.items() if not found.empty}
    _note_members_without_data(context, (member_id for member_id, (_, found) in to_open.items() if found.empty))
    pins: list[Pin] = []
    for member_id, (node, _) in to_open.items():
        if reason := context.surveyor.reason_to_delay(member_id, reports):
            state.wait_for(member_id, reason)
        else:
            pins.append(context.pin_to(member_id, node, reports))
            context.create_member(member_id, pins[-1])
    return pins


def _choose_directories(context: KeeperContext, reports: Sequence[NodeReport]) -> dict[MemberId, Held]:
    """Returns one directory for each member. A member with two copies of the same directory gets neither."""
    chosen, several = placement.directories_by_member(reports)
    for member_id, held in several.items():
        if member_id in context.state.actors.peers:
            continue
        if copies := placement.copies_among(held):
            context.state.wait_for(member_id, placement.copied_directory(copies))
        else:
            chosen[member_id] = _newest_directory(context, member_id, held)
    return chosen


def _newest_directory(context: KeeperContext, member_id: MemberId, held: Sequence[Held]) -> Held:
    """Returns the directory whose last log entry is the newest.

    A wrong choice is harmless. The directory is then not in the configuration, so it is part of no quorum, and
    locating.py switches to the directory that the members' logs name.
    """
    contents = context.ports.nodes.read_contents(held)
    readable = {at: content for at, content in enumerate(contents) if not isinstance(content, str)}
    if len({content.cluster for content in readable.values()} - {None}) != 1:  # terms compare only within one cluster
        raise RuntimeError(placement.several_directories(member_id, held))
    return held[max(readable, key=lambda at: (readable[at].last, at))]


# -- members that have no directory -----------------------------------------------------------------------------------


def _create_newcomers(context: KeeperContext, restored: GroupOptions, reports: Sequence[NodeReport]) -> list[Pin]:
    """Creates the actors for a restored group's empty slots now, so that they start in parallel with the first member.
    Returns their pins."""
    pins: list[Pin] = []
    for member_id, node in admission.first_nodes(restored, reports).items():
        if member_id not in context.state.actors.members:
            pins.append(placement.first_pin(member_id, restored.placement, reports))
            context.reconciler.expect(member_id, node)
            context.create_member(member_id, pins[-1])
    return pins


def _members_with_a_directory(reports: Sequence[NodeReport]) -> set[MemberId]:
    one, several = placement.directories_by_member(reports)
    return {*one, *several}


def _absent_members(context: KeeperContext, reports: Sequence[NodeReport]) -> set[MemberId]:
    """Returns the members that may have data on a node that is gone."""
    state = context.state
    return state.actors.displaced - _members_with_a_directory(reports) - state.members_without_data


def _wait_for_absent_directories(context: KeeperContext, reports: Sequence[NodeReport]) -> None:
    for member_id in _absent_members(context, reports):
        context.state.wait_for(member_id, plan.DIRECTORY_AWAY)


def _may_create_empty_members(context: KeeperContext, answers: Answers, reports: Sequence[NodeReport]) -> bool:
    """Whether no directory can contain the genesis: none is on a node that is gone, and every member that has a
    directory has answered that it is empty."""
    return not _absent_members(context, reports) and _members_with_a_directory(reports) <= answers.empty


def _create_empty_members(
    context: KeeperContext, answers: Answers, reports: Sequence[NodeReport], pins: list[Pin]
) -> None:
    """`pins` are those of the members that this check has already created."""
    state = context.state
    pins = [*pins, *(actor.pin for actor in answers.actor_states.values() if actor is not None)]
    missing = [member_id for member_id in state.slots if member_id not in state.actors.complete]
    _note_members_without_data(context, missing)
    for member_id in missing:
        pins.append(_pin_of_new_member(state.options, member_id, reports, pins))
        context.create_member(member_id, pins[-1])


def _pin_of_new_member(
    options: GroupOptions, member_id: MemberId, reports: Sequence[NodeReport], taken: Sequence[Pin]
) -> Pin:
    """Prefers a machine without a member, because nodes may have come or gone since the others were created."""
    occupied = [each.node for each in reports if any(placement.takes(each.node, pin) for pin in taken)]
    free = [each.node for each in reports if each.answered and each.node not in occupied]
    if options.placement is None and (node := placement.best_node(free, occupied)):
        return pin_to_address(node.address)
    return placement.first_pin(member_id, options.placement, reports)


def _note_members_without_data(context: KeeperContext, members: Iterable[MemberId]) -> None:
    """Remembers members whose peer is about to be created empty, so that the start does not wait for their nodes if
    those nodes die."""
    context.state.members_without_data |= set(members) - context.state.actors.peers
