"""Updates what the keeper knows from the peers' descriptions: the configuration, the settings and their health.

Members may disagree, for example because one was down while another was added. This file decides whom to believe.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from raft_actors.cluster.annotations import Annotations
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.records import SettingsRecord
from raft_actors.cluster.keeper.stages import queries
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Health
from raft_actors.peer.status import PeerState
from raft_actors.protocol.entries import decode_genesis


def update(step: Step, described: seen.Described) -> None:
    descriptions = plan.of_the_present_cluster(described.descriptions, step.state.actors.cluster)
    step.check = replace(step.check, descriptions=descriptions, actor_states=described.states)
    _update_configuration(step)
    update_settings(step)
    if (record := plan.record_of(descriptions)) is not None:
        step.state = replace(step.state, settings=decode_genesis(record).settings)
    slots = step.state.slots
    if step.state.configuration is not None:  # stop waiting for members that were removed or are being replaced
        step.state = replace(
            step.state, waiting_for={each: why for each, why in step.state.waiting_for.items() if each in slots}
        )
    else:
        slots = plan.presumed_members(step.state.actors.members, step.options.members)
        waits = step.state.waiting_for.items()
        step.state = replace(
            step.state, waiting_for={each: why for each, why in waits if each in slots or why != plan.NOT_CREATED}
        )
    for member_id in slots:
        actor = described.states.get(member_id)
        state = None if actor is None else actor.state
        why = plan.why_waited_for(descriptions[member_id], state) if member_id in descriptions else plan.NOT_CREATED
        step.wait_for(member_id, why)
    step.state = replace(step.state, health=_health(step, described))


def _update_configuration(step: Step) -> None:
    """Takes the newest configuration of the members that answer, unless it is older than the known one.

    A learner that has just joined, or a removed member, knows only an old configuration. But the known one may have
    been truncated, so a running majority is believed.
    """
    descriptions = step.check.descriptions
    configuration, record = plan.newest_configuration(descriptions), plan.record_of(descriptions)
    if configuration is None or record is None:
        return
    cluster = decode_genesis(record).cluster_id.hex()
    index = max(each.get("configuration_index") or 0 for each in descriptions.values() if each and each["genesis"])
    known_cluster, known_index = step.state.configuration_id
    if cluster != known_cluster or index >= known_index or queries.does_majority_run(step.state, configuration):
        step.state = replace(step.state, configuration=configuration, configuration_id=(cluster, index))


def update_settings(step: Step) -> None:
    """Takes the dynamic settings from the log, and from their record where the log is lost, new or lagging."""
    configuration, record = step.state.configuration, step.state.actors.settings
    cluster, index = step.state.configuration_id
    values: dict[str, Any] = {} if record is None else {**record.values}
    is_lagging = record is not None and record.cluster == cluster and index < record.index
    if configuration is not None and (not is_lagging or queries.does_majority_run(step.state, configuration)):
        values.update(Annotations.decode(configuration.annotations).settings)
        current = SettingsRecord(values=values, cluster=cluster, index=index)
        if values and current != record and step.options.archive is not None:
            step.state = replace(step.state, actors=replace(step.state.actors, settings=current))
            step.actions.append(do.RecordSettings(current))
    if any(getattr(step.state.options, name) != value for name, value in values.items()):
        step.state = replace(step.state, options=replace(step.state.options, **values))


def _health(step: Step, described: seen.Described) -> Health:
    descriptions, configuration, slots = step.check.descriptions, step.state.configuration, step.state.slots
    if configuration is None:
        slots = plan.presumed_members({*descriptions, *described.peer_crashes}, step.options.members)
    members = slots if configuration is None else [member.member_id for member in configuration.members]
    states = [each["state"] for each in map(descriptions.get, members) if each]
    peers = {each: f"its peer {why}" for each, why in described.peer_crashes.items() if each in slots}
    servers = {each: f"its server {why}" for each, why in described.server_crashes.items() if each in slots}
    failed = plan.blocking_failures(descriptions, peers, configuration, step.options.members)
    return Health(
        running=states.count(PeerState.RUNNING.value),
        members=len(members),
        is_away=any(descriptions.get(member_id) is None for member_id in slots),
        failed=failed,
        stopped=[member_id for member_id, each in descriptions.items() if each and each.get("permanently")],
        crashes=servers | peers,
        failure_count=sum(each.get("failure_count", 0) for each in map(descriptions.get, failed) if each),
        rounds=step.state.health.rounds + 1,
    )
