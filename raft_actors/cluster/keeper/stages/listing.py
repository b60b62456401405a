"""The beginning of every check: lists the members' actors, and asks each peer to describe itself.

A *check* is one pass of the keeper's loop (machine.py). A *peer* is the actor that runs Raft for one member.
"""

from __future__ import annotations

from dataclasses import replace

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.stages import evacuating, recovering, view
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import Stage


def take(step: Step, observation: seen.Observation) -> None:
    match step.state.stage, observation:
        case Stage.IDLE, seen.ActionsDone() if step.state.rejection is None:
            step.enter(Stage.LISTING, do.ListActors())
        case Stage.LISTING, seen.ActorsListed() as actors:
            step.state = replace(step.state, actors=actors)
            if actors.recovery is not None and actors.recovery.has_old_members:
                recovering.end_old_members(step, actors.recovery)
            else:
                step.enter(Stage.DESCRIBING, do.Describe())
        case Stage.DESCRIBING, seen.Described() as described:
            view.update(step, described)
            evacuating.begin(step)
        case _:
            raise step.unexpected(observation)
