"""Notices that a majority of the voters is lost with its nodes, and begins a recovery when one is due.

recovery.py says when that is. Before the recovery begins, the members are asked once more for a quorum. Without a
recovery, the check continues in bootstrap.py.

A *recovery* kills what is left of a group that has lost its majority, and starts the group again.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper import plan, recovery
from raft_actors.cluster.keeper.stages import bootstrap, queries, recovering
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Notes, Stage
from raft_actors.cluster.nodes import pin_in_words


@dataclass(frozen=True, slots=True)
class DueRecovery(Notes):
    reason: str


def take(step: Step, observation: seen.Observation) -> None:
    match step.state.stage, observation:
        case Stage.CREATING, seen.ActionsDone():
            for member_id, pin in step.check.created.items():  # only now have the actions been executed
                step.wait_for(member_id, plan.NOT_STARTED.format(pin_in_words(pin)))
            _watch_majority(step)
        case Stage.CONFIRMING_NO_QUORUM, seen.QuorumKnown(True):
            step.state = replace(step.state, lost=())  # the keeper's configuration is outdated
            bootstrap.begin(step)
        case Stage.CONFIRMING_NO_QUORUM, seen.QuorumKnown(False):
            recovering.begin(step, step.notes(DueRecovery).reason)
        case _:
            raise step.unexpected(observation)


def _watch_majority(step: Step) -> None:
    """Runs after the keeper has recreated every member whose directory it could find."""
    lost = recovery.lost_majority(step.state, queries.gone(step.state))
    is_new = bool(lost and not step.state.lost)
    step.state = replace(step.state, lost=lost)
    if is_new:  # a start that finds the group from now on has not created it
        began = "resumed" if step.state.has_started else step.state.began
        step.state = replace(step.state, lost_since_s=step.now_s, began=began)
        step.actions.append(do.Warn(recovery.what_happens_next(step.state)))
    if lost:
        lost_for_s = step.now_s - step.state.lost_since_s
        step.state = replace(step.state, excused_s=min(lost_for_s, recovery.NODES_WAIT_S))
        if reason := recovery.reason_to_begin(step.state, lost_for_s):
            step.enter(Stage.CONFIRMING_NO_QUORUM, do.AskForQuorum(), notes=DueRecovery(reason))
            return
    bootstrap.begin(step)
