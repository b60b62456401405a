"""The keeper's decisions, as one function from a state and an observation to the next state and actions.

The keeper's loop (supervisor.py) calls `step`, executes the returned actions, and passes their result to `step` as the
next observation. So this code needs no I/O, clock or Ray. docs/internals/adr/0049 has the transitions and the safety
argument. Adding and removing members is left to reconciler.py.

The keeper works in *checks*. A check begins by listing the actors and asking the members, and derives everything else
from their answers, so the keeper may crash before or after any action. The keeper follows these rules:

- The newest configuration that any member reports defines the group's members. Until a member reports one, the options
  define them.
- If any live node has an *initialised* data directory of the group, a member is created only on the node that has its
  directory. If the directory is missing, the keeper waits: members with empty directories could form a majority that
  has forgotten all writes.
- The genesis (the record of the group's first configuration) is computed from the members' answers, and is never
  random. Either all members are uninitialised, or the keeper reuses the exact record that a member already holds.
- If the keeper rejects the start (admission.py), it does so before it creates a member, reports the reason and stops.
- If the group has an archive, the keeper first compares the local data with the archive. It does so only while the
  group has no member actors (archive_start.py).
- A recovery kills what is left of a group that has lost its majority, and then starts it like any stopped group. It is
  recorded before the first member is killed, and again before the first new one is created (docs/internals/adr/0051).
- An empty directory replaces a member only if the log marks the member's slot as empty (docs/internals/adr/0013).
- If a member's node comes back under another address, the keeper recreates the member there, because Ray would wait for
  the old address forever. A member that is only slow or paused is left alone (docs/internals/adr/0007).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper import observations as seen
from raft_actors.cluster.keeper.stages import (
    admitting,
    bootstrap,
    evacuating,
    finishing,
    first_members,
    listing,
    locating,
    lost_majority,
    surveying,
)
from raft_actors.cluster.keeper.stages.step import Step
from raft_actors.cluster.keeper.state import KeeperState, Stage

HANDLERS: Final[Mapping[Stage, Callable[[Step, seen.Observation], None]]] = {
    Stage.IDLE: listing.take,
    Stage.LISTING: listing.take,
    Stage.DESCRIBING: listing.take,
    Stage.EVACUATING: evacuating.take,
    # Either no member has reported a configuration ...
    Stage.SEARCHING: admitting.take,
    Stage.REVIEWING_ARCHIVE: admitting.take,
    Stage.ADMITTING: admitting.take,
    Stage.ACQUIRING_ARCHIVE: admitting.take,
    Stage.APPLYING_ARCHIVE: admitting.take,
    Stage.SEARCHING_AGAIN: admitting.take,
    Stage.IDENTIFYING_DIRECTORIES: first_members.take,
    Stage.COMPARING_DIRECTORIES: first_members.take,
    # ... or a configuration is known.
    Stage.ASKING_LEADER: locating.take,
    Stage.LOCATING: locating.take,
    Stage.READING_UNLISTED: locating.take,
    Stage.VERIFYING_STRAY: locating.take,
    Stage.VERIFYING_MISSING: locating.take,
    # Both paths continue here.
    Stage.CREATING: lost_majority.take,
    Stage.CONFIRMING_NO_QUORUM: lost_majority.take,
    Stage.CONFIRMING_NO_DATA: bootstrap.take,
    Stage.RECORDING_GENERATION: bootstrap.take,
    Stage.SENDING_GENESIS: bootstrap.take,
    Stage.SEARCHING_FOR_LOST_MAJORITY: finishing.take,
    Stage.RECONCILING: finishing.take,
    Stage.FINISHING: finishing.take,
    Stage.REJECTING: finishing.take,
}
"""The file in stages/ that handles each stage, in the order of a check."""


def step(state: KeeperState, observation: seen.Observation, now_s: float) -> tuple[KeeperState, Sequence[do.Action]]:
    """Returns the next state, and the actions to execute in order.

    The next observation is the result of the last action: `ActionsDone` if there is no action, and `Failed` if any
    action raises. The check is over when the stage is `IDLE`. `now_s` must always come from the same monotonic clock.
    """
    result = Step(state, now_s)
    try:
        if isinstance(observation, seen.Surveyed):
            surveying.note_misses(result, observation.reports)
        if isinstance(observation, seen.Failed):
            finishing.fail(result, observation.error)
        else:
            HANDLERS[state.stage](result, observation)
    except Exception as error:  # a failed check is reported and retried
        finishing.fail(result, error)
    return result.state, result.actions
