"""Sends empty members the genesis, the record of the group's first configuration. Only this file creates a group.

If a member already holds a genesis, that record is sent. A new genesis needs more: every member has said that it is
empty, and a survey *afterwards* has found no other data (docs/internals/adr/0049). The check continues in finishing.py.

A *check* is one pass of the keeper's loop (machine.py). A *survey* runs a task on each node, which reports the group's
data directories there.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from raft_actors.cluster import placement
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import admission, plan
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.stages import finishing, queries, surveying
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Notes, Stage
from raft_actors.cluster.nodes import NodeReport
from raft_actors.core.entries import Genesis
from raft_actors.core.types import MemberId
from raft_actors.protocol.entries import encode_genesis


@dataclass(frozen=True, slots=True)
class GenesisDelivery(Notes):
    record: bytes
    """The encoded genesis."""
    recipients: Sequence[MemberId]
    """The members that are still to receive `record`, beginning with the current one."""


def begin(step: Step) -> None:
    """Sends the genesis to the uninitialised members that it names.

    The genesis is new if all members are uninitialised. Otherwise it is the existing record (hazards.md#bootstrap).
    """
    state, descriptions = step.state, step.check.descriptions
    if state.has_run:
        finishing.begin(step)
    elif (record := plan.record_of(descriptions)) is not None:
        _send_genesis(step, record)
    elif state.configuration is None and plan.are_all_empty(descriptions, step.options.members):
        _confirm_no_data(step)
    else:
        finishing.begin(step)


def take(step: Step, observation: seen.Observation) -> None:
    match step.state.stage, observation:
        case Stage.CONFIRMING_NO_DATA, seen.Surveyed(reports):
            _create_group(step, reports)
        case Stage.RECORDING_GENERATION, seen.GenerationRecorded(True):
            _send_new_genesis(step)
        case Stage.RECORDING_GENERATION, seen.GenerationRecorded(False):
            step.begin_again(step.check.descriptions)
        case Stage.SENDING_GENESIS, seen.GenesisAnswered(rejection):
            delivery = step.notes(GenesisDelivery)
            member_id, *waiting = delivery.recipients
            step.wait_for(member_id, plan.RECEIVING if rejection is None else rejection)
            _send_to(step, waiting, delivery.record)
        case _:
            raise step.unexpected(observation)


def _confirm_no_data(step: Step) -> None:
    """Searches the nodes for data once more. A lost group is shown as lost in `status`, and is searched for at
    intervals, because its disks may return."""
    lost = _were_elsewhere(step)
    for member_id in step.check.descriptions if lost else ():
        step.wait_for(member_id, plan.LOST)
    if lost and surveying.was_just_surveyed(step, plan.LOST):
        finishing.begin(step)
    else:  # a group is created only by fresh reports, and never if it is lost
        step.enter(Stage.CONFIRMING_NO_DATA, surveying.repeated_survey(step) if lost else do.SurveyNodes())


def _were_elsewhere(step: Step) -> bool:
    """Whether the group has run before, although all members are empty now.

    This happens when nodes with empty disks take over the labels or addresses of the old nodes. The old disks may
    still return. Either an earlier process of this keeper has recorded the start. Or every member ran on a node
    that is now gone: a group must have existed then, because a group is created as soon as all members run.
    """
    alive = {node.node_id for node in step.state.actors.nodes}
    states = map(step.check.actor_states.get, step.check.descriptions)
    have_all_moved = all(state is not None and state.ran_on - alive for state in states)
    return step.state.actors.is_start_recorded or have_all_moved


def _create_group(step: Step, reports: Sequence[NodeReport]) -> None:
    """Makes the empty members a new group, unless the group has data or once had data.

    `reports` is the last survey before a group is created. If a node has joined with existing data, that data must
    be opened instead. Killing an empty member is safe, because it has not yet voted or acknowledged anything.
    """
    plan.require_enough_answers(reports)
    step.check = replace(step.check, reports=reports)
    descriptions = step.check.descriptions
    mine = {each["directory_id"] for each in descriptions.values() if each is not None}
    others = (each for report in reports for each in report.found if each.directory_id not in mine)
    full = {each.member_id for each in others if not each.empty}
    if full and step.state.has_archive:
        # Ownership of the archive was acquired for a new group. The existing data needs its own comparison with the
        # archive, so start again.
        step.begin_again(descriptions)
    elif full or _were_elsewhere(step):
        step.end(sorted(full.intersection(descriptions)))
        finishing.begin(step)
    elif step.options.must_exist:  # what looked like existing data was an empty folder, such as a new volume
        step.end(descriptions)
        step.reject(admission.nothing_to_resume(step.options, reports))
    elif step.state.has_archive:
        step.enter(Stage.RECORDING_GENERATION, do.RecordGeneration(_new_genesis(step).cluster_id))
    else:
        _send_new_genesis(step)


def _new_genesis(step: Step) -> Genesis:
    options = step.options
    return plan.new_genesis(options.group, options.settings, step.check.descriptions, options.members)


def _send_new_genesis(step: Step) -> None:
    check, record = step.check, encode_genesis(_new_genesis(step))
    has_archive = step.options.archive is not None
    risks = placement.placement_risks(check.descriptions, check.reports, has_archive=has_archive)
    step.state = replace(step.state, began="created", placement_risks=risks)
    step.actions.append(do.Warn(f"created, with {step.options.members} members", is_routine=True))
    _send_genesis(step, record)


def _send_genesis(step: Step, record: bytes) -> None:
    named, strangers = plan.empty_ones(record, step.check.descriptions)
    # A member in an empty slot is about to join, so skip it.
    for member_id in set(strangers).intersection(step.state.slots):
        step.wait_for(member_id, plan.NOT_NAMED)
    has_run = not named and queries.does_majority_run(step.state, step.state.configuration)
    step.state = replace(step.state, has_run=has_run, created_empty=frozenset())
    _send_to(step, named, record)


def _send_to(step: Step, recipients: Sequence[MemberId], record: bytes) -> None:
    if recipients:
        step.enter(
            Stage.SENDING_GENESIS, do.SendGenesis(recipients[0], record), notes=GenesisDelivery(record, recipients)
        )
    else:
        finishing.begin(step)
