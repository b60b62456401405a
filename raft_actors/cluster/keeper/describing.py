"""Asks the members to describe themselves, and updates the configuration, the settings and the health from the answers.

Members may disagree. For example, member 1 was down while member 3 was added, and so reports an older configuration
than member 0. This file decides whom to believe.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.context import KeeperContext
from raft_actors.cluster.keeper.records import SettingsRecord
from raft_actors.cluster.keeper.state import Answers, Health, KeeperState
from raft_actors.cluster.members.descriptions import Descriptions
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.core.types import MemberId
from raft_actors.peer.status import PeerState
from raft_actors.protocol.entries import decode_genesis


def ask_members(context: KeeperContext) -> Answers:
    """Asks every peer to describe itself, updates `context.state` from the answers, and returns the answers."""
    state, actors = context.state, context.ports.actors
    descriptions = actors.describe()
    unsettled = [member_id for member_id, each in descriptions.items() if each is None or plan.is_empty(each)]
    actor_states = {member_id: actors.state(member_id) for member_id in unsettled}
    peer_crashes, server_crashes = actors.crashed("peer"), actors.crashed("server")
    answers = Answers(descriptions=plan.of_the_present_cluster(descriptions, state.cluster), actor_states=actor_states)

    _update_configuration(state, answers)
    _update_waiting_for(state, answers)
    state.health = _health(state, answers.descriptions, peer_crashes, server_crashes)
    update_settings(context, answers)
    if state.options.archive is not None:
        _update_archive_options(context, answers.descriptions)
    return answers


def _update_configuration(state: KeeperState, answers: Answers) -> None:
    """Takes the newest configuration of the members that answer, unless it is older than the known configuration.

    An older configuration usually comes from a learner that has just joined, or from a removed member, and is ignored.
    But it is taken if a majority of its voters runs, because the known configuration may have been truncated from the
    log.
    """
    descriptions = answers.descriptions
    configuration, record = plan.newest_configuration(descriptions), plan.record_of(descriptions)
    if configuration is None or record is None:
        return
    genesis = decode_genesis(record)
    cluster = genesis.cluster_id.hex()
    index = max(each.get("configuration_index") or 0 for each in descriptions.values() if each and each["genesis"])
    known_cluster, known_index = state.configuration_id
    if cluster != known_cluster or index >= known_index or answers.does_majority_run(configuration):
        state.configuration, state.configuration_id = configuration, (cluster, index)
    state.genesis = genesis


def update_settings(context: KeeperContext, answers: Answers) -> None:
    """Takes the dynamic settings, such as `recover_after_s`, from the log, and copies them to a record on Ray's head.

    The record's values stay in force if no configuration is known, or if the log lacks them, as a new log does. They
    also win over an older log: for example, the record is from index 40, and the only member that answers knows
    index 30. Once a majority runs, the log always wins.
    """
    state = context.state
    configuration, record = state.configuration, state.recorded_settings
    cluster, index = state.configuration_id
    values: dict[str, Any] = {} if record is None else {**record.values}
    is_log_older = record is not None and record.cluster == cluster and index < record.index
    if configuration is not None and (not is_log_older or answers.does_majority_run(configuration)):
        values.update(Annotations.decode(configuration.annotations).settings)
        record = SettingsRecord(values=values, cluster=cluster, index=index)
    if any(getattr(state.options, name) != value for name, value in values.items()):
        state.options = replace(state.options, **values)
    # Write the record if it has changed. Only a group with an archive keeps this record.
    if record is not None and values and record != state.recorded_settings and state.options.archive is not None:
        state.recorded_settings = record
        context.ports.records.write_settings(record)


def _update_waiting_for(state: KeeperState, answers: Answers) -> None:
    """Says why each member is not running. Forgets the members that were removed or are being replaced."""
    reasons = state.waiting_for.items()
    if state.configuration is None:
        slots = plan.presumed_members(state.actors.members, state.options.members)
        state.waiting_for = {each: why for each, why in reasons if each in slots or why != plan.NOT_CREATED}
    else:
        slots = state.slots
        state.waiting_for = {each: why for each, why in reasons if each in slots}
    for member_id in slots:
        if member_id in answers.descriptions:
            description, actor = answers.descriptions[member_id], answers.actor_states.get(member_id)
            state.wait_for(member_id, plan.why_waited_for(description, None if actor is None else actor.state))
        else:
            state.wait_for(member_id, plan.NOT_CREATED)


def _health(
    state: KeeperState,
    descriptions: Descriptions,
    peer_crashes: Mapping[MemberId, str],
    server_crashes: Mapping[MemberId, str],
) -> Health:
    if state.configuration is None:
        members = slots = plan.presumed_members({*descriptions, *peer_crashes}, state.options.members)
    else:
        members, slots = [member.member_id for member in state.configuration.members], state.slots
    states = [each["state"] for each in map(descriptions.get, members) if each]
    peers = {each: f"its peer {why}" for each, why in peer_crashes.items() if each in slots}
    servers = {each: f"its server {why}" for each, why in server_crashes.items() if each in slots}
    failed = plan.blocking_failures(descriptions, peers, state.configuration, state.options.members)
    return Health(
        running=states.count(PeerState.RUNNING.value),
        members=len(members),
        is_away=any(descriptions.get(member_id) is None for member_id in slots),
        failed=failed,
        stopped=[member_id for member_id, each in descriptions.items() if each and each.get("permanently")],
        crashes=servers | peers,
        failure_count=sum(each.get("failure_count", 0) for each in map(descriptions.get, failed) if each),
        rounds=state.health.rounds + 1,
    )


def _update_archive_options(context: KeeperContext, descriptions: Descriptions) -> None:
    """Adds what the running peers know to the archive options that new peers are created with."""
    actors, archive = context.ports.actors, context.archive
    if archive is None or actors.archive is None:
        return
    # Once the generation is restorable, a new peer may serve immediately. Otherwise each new peer would have to learn
    # that fact from the bucket or from a running member.
    running = [member_id for member_id, each in descriptions.items() if each and each.get("configuration")]
    if actors.archive.pending_id is not None and running and archive.is_restorable(running):
        actors.archive = replace(actors.archive, pending_id=None)
    # A keeper that Ray has restarted lacks `earlier_starts`, because it has not read the data directories.
    if actors.archive.earlier_starts is None and any(descriptions.values()):
        made_with = actors.archive_of_peers()
        if made_with is not None:
            actors.archive = replace(actors.archive, earlier_starts=made_with.earlier_starts or {})
