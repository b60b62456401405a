"""Moves members off nodes that Ray is draining, and then chooses how the check looks for missing members.

The check continues in admitting.py if no configuration is known, and otherwise in locating.py.

A *check* is one pass of the keeper's loop (machine.py).
"""

from __future__ import annotations

from raft_actors.cluster import placement
from raft_actors.cluster.descriptions import ALIVE
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.stages import admitting, locating, queries, recovering
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Stage
from raft_actors.core.types import MemberId


def begin(step: Step) -> None:
    """Moves off nodes that Ray is draining: first the members on them, then the keeper if its own node is
    draining."""
    actors, descriptions = step.state.actors, step.check.descriptions
    if step.options.archive is not None:
        step.actions.append(do.UpdateArchiveOptions(descriptions))
    going, successors = plan.leaves(descriptions, actors.nodes, step.state.configuration)
    if going := [member_id for member_id in going if not _awaits_successor(step, member_id)]:
        step.actions.append(do.Evacuate(going, successors))
    draining = [node.node_id for node in actors.nodes if node.draining]
    if actors.own_node_id in draining and len(draining) < len(actors.nodes):
        step.actions.append(do.Exit())
    step.enter(Stage.EVACUATING)


def take(step: Step, observation: seen.Observation) -> None:
    match step.state.stage, observation:
        case Stage.EVACUATING, seen.ActionsDone():
            _find_missing_members(step)
        case _:
            raise step.unexpected(observation)


def _awaits_successor(step: Step, member_id: MemberId) -> bool:
    """Whether this member is a voter that keeps running on its draining node while the keeper tries to move it."""
    configuration, nodes = step.state.configuration, step.state.actors.nodes
    description = step.check.descriptions[member_id]
    # A peer that has only answered late must not make the others give up the majority.
    slow = [each for each, actor in step.check.actor_states.items() if actor and actor.state == ALIVE]
    if configuration is None or description is None or not queries.does_majority_run(step.state, configuration, slow):
        return False
    is_voter = any(member.directory_id == description["directory_id"] for member in configuration.voters())
    # On a machine with another live node, Ray restarts the member there, with the same disk.
    may_move = step.options.placement is None and placement.is_draining(description["node"], nodes)
    return is_voter and may_move and member_id not in step.state.leaving


def _find_missing_members(step: Step) -> None:
    outdated = [member_id for member_id, each in step.check.descriptions.items() if plan.is_superseded(each)]
    if queries.has_lost_restored_member(step.state) and step.state.recovery is not None:
        recovering.begin(step, "the recovered store has lost its majority before all members had joined")
    elif queries.has_lost_restored_member(step.state):
        step.actions.append(do.ReportRestart("the store is restored again, because it has lost its majority"))
        step.begin_again(sorted(step.state.actors.members))
    elif step.state.configuration is None and step.state.actors.cluster is not None and outdated:
        step.end(outdated)  # Ray has restarted them on old directories, and no reconciler runs yet to end them
        step.actions.append(do.ReportRestart(f"members {outdated} are stopped, because their data is outdated"))
        step.expire_survey()
        step.enter(Stage.FINISHING)
    elif step.state.configuration is None:
        admitting.begin(step)
    else:
        locating.begin(step)
