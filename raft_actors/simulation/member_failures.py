"""Finds the members that a faulty state machine has stopped, so that the simulation does not end as if all were well.

A group survives the loss of a member. So if one follower restores a faulty snapshot, no caller notices its stop.
"""

from __future__ import annotations

from collections.abc import Iterator

from raft_actors.errors import PeerFailed
from raft_actors.protocol.rejections import InDoubt
from raft_actors.simulation.world import World


def has_compared_states(world: World) -> bool:
    """Whether a member has been stopped, or else all have applied their whole logs with the same results."""
    if any(member.failure is not None for member in world.members.values()):
        return True
    states = set()
    for member in world.members.values():
        engine, applier = member.engine, member.applier
        if engine is None or applier is None or applier.applied_index < engine.state.log.last.index:
            return False
        states.add((applier.applied_index, applier.state_hash))
    return len(states) == 1


def member_failure(world: World) -> PeerFailed | None:
    """Returns the error that names the first failure. Its cause is the class's own exception, if there is one."""
    found = list(_failures(world))
    if not found:
        return None
    first, cause = found[0]
    more = f" (and {len(found) - 1} more, in `failures`)" if len(found) > 1 else ""
    error = PeerFailed(f"{first}{more}", failures=[why for why, _ in found])
    error.__cause__ = cause
    return error


def _failures(world: World) -> Iterator[tuple[str, BaseException | None]]:
    for member in (*world.retired, *world.members.values()):
        number = member.number
        if member.failure is not None:
            yield f"member {number} was stopped: {member.failure}", member.machine_error
        elif member.application is not None and (error := member.application.snapshots.machine_error) is not None:
            yield f"member {number} could not take a snapshot: fix `snapshot`, which raised {error!r:.200}", error
        elif member.engine is not None and member.engine.state_hashes.in_doubt:
            check = "check that `snapshot` and `restore` keep the whole state, and that `apply` depends on nothing else"
            yield f"{InDoubt.why}: {check}", None
