"""Sends empty members the *genesis*, the record of the group's first configuration. Only this file creates a group.

For example, the keeper has created three empty members, and all three have answered. The keeper computes a genesis that
names their three directories, sends it to member 0, and crashes. The restarted keeper finds the genesis at member 0,
and sends that same record to members 1 and 2.

A *new* genesis would hide the data of an existing group, so it needs more: every member has said in this check that it
is empty, and a survey of the nodes (surveying.py) *afterwards* has found no other data.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

from raft_actors.cluster.keeper import admission, plan
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.state import Answers, KeeperState
from raft_actors.cluster.members import placement
from raft_actors.cluster.nodes import NodeReport
from raft_actors.protocol.entries import encode_genesis


def initialise_empty_members(context: KeeperContext, answers: Answers) -> None:
    """Sends the existing genesis if any member holds one, and a new genesis if all members are empty."""
    state = context.state
    if (record := plan.record_of(answers.descriptions)) is not None:
        _send_genesis(context, answers, record)
    elif state.configuration is None and plan.are_all_empty(answers.descriptions, state.options.members):
        if _has_run_before(state, answers):
            _wait_for_lost_data(context, answers)
        else:
            _create_group_unless_data_exists(context, answers)


def _has_run_before(state: KeeperState, answers: Answers) -> bool:
    """Whether the group has run before, although all members are empty now.

    This happens when nodes with empty disks take over the labels or addresses of the old nodes. The old disks may
    still return. Either an earlier process of this keeper has recorded the start. Or every member ran on a node
    that is now gone: a group must have existed then, because a group is created as soon as all members run.
    """
    actors = map(answers.actor_states.get, answers.descriptions)
    return state.is_start_recorded or all(map(state.actors.has_outlived_a_node, actors))


def _wait_for_lost_data(context: KeeperContext, answers: Answers) -> None:
    """Shows the members as lost in `status`, and searches the nodes at intervals, because the disks may return."""
    for member_id in answers.descriptions:
        context.state.wait_for(member_id, plan.LOST)
    context.publish()  # the search is slow if a node hangs, and a start that times out meanwhile quotes the reason
    if context.surveyor.begin_if_due(plan.LOST):
        _yield_to_existing_data(context, answers, context.surveyor.survey_again(answers))


def _create_group_unless_data_exists(context: KeeperContext, answers: Answers) -> None:
    state, options = context.state, context.state.options
    reports = context.surveyor.survey(answers)  # a node may have joined with data since the members were created
    if _yield_to_existing_data(context, answers, reports):
        return
    if options.must_exist:  # what looked like existing data was an empty folder, such as a new volume
        context.end_members(answers.descriptions)  # first, because a caller that sees the rejection kills the keeper
        context.reject(admission.nothing_to_resume(options, reports))
    _reject_unexpanded_roots(context, answers, reports)

    genesis = plan.new_genesis(options.group, options.settings, answers.descriptions, options.members)
    if context.archive is not None and not context.archive.begin_new_group(genesis.cluster_id):
        context.start_over(answers.descriptions)  # this process does not own the archive, which may have data by now
        return
    has_archive = options.archive is not None
    state.placement_risks = placement.placement_risks(answers.descriptions, reports, has_archive=has_archive)
    state.began = "created"
    context.log(f"created, with {options.members} members", logging.INFO)
    _send_genesis(context, answers, encode_genesis(genesis))


def _reject_unexpanded_roots(context: KeeperContext, answers: Answers, reports: Sequence[NodeReport]) -> None:
    """Repeats a check of the start's admission, because a member's node may have joined since."""
    nodes = {
        member_id: report.node
        for member_id, description in answers.descriptions.items()
        for report in reports
        if description is not None and description["node_id"] == report.node.node_id
    }
    if unfit := admission.unexpanded_roots(reports, nodes.values()):
        context.end_members(answers.descriptions)
        if context.archive is not None:
            context.archive.release()
        context.reject(admission.unfit_nodes(context.state.options.group, nodes, unfit))


def _yield_to_existing_data(context: KeeperContext, answers: Answers, reports: Sequence[NodeReport]) -> bool:
    """Returns whether the survey has found data. If so, kills empty members, so that the next check opens that data.

    Killing an empty member is safe, because it has not yet voted or acknowledged anything.
    """
    plan.require_enough_answers(reports)
    opened = {each["directory_id"] for each in answers.descriptions.values() if each is not None}
    others = (found for report in reports for found in report.found if found.directory_id not in opened)
    members_with_data = {found.member_id for found in others if not found.empty}
    if members_with_data and context.archive is not None:
        # Ownership of the archive was acquired for a new group. The data needs its own comparison with the archive.
        context.start_over(answers.descriptions)
    else:
        context.end_members(sorted(members_with_data.intersection(answers.descriptions)))
    return bool(members_with_data)


def _send_genesis(context: KeeperContext, answers: Answers, record: bytes) -> None:
    """Sends the genesis to the empty members whose directories it names."""
    state = context.state
    named, unnamed = plan.empty_ones(record, answers.descriptions)
    for member_id in set(unnamed).intersection(state.slots):  # an unnamed member in an empty slot is about to join
        state.wait_for(member_id, plan.NOT_NAMED)
    state.members_without_data = frozenset()
    state.has_seen_majority = not named and answers.does_majority_run(state.configuration)
    for member_id in named:
        rejection = context.ports.actors.send_genesis(member_id, record)
        state.wait_for(member_id, plan.RECEIVING if rejection is None else rejection)
