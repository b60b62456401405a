"""Decides whether a group has lost its majority with its nodes, and when to recover the group. Does no I/O.

For example, the nodes of two of three members die. `lost_voters` names the two voters, and `reason_to_recover` says
when to stop waiting for their nodes. recovery.py then kills the third member, and starts the group again.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.state import Answers, KeeperState
from raft_actors.cluster.members.placement import members_named
from raft_actors.core.configuration import majority
from raft_actors.core.types import MemberId

NODES_WAIT_S: Final = 30.0
"""Seconds that the lost nodes get to return before a start recovers the group."""


def lost_voters(state: KeeperState, answers: Answers) -> list[MemberId]:
    """Returns the voters that are lost with their nodes, if the others are no majority and the keeper may recover the
    group. Otherwise returns an empty list.

    With a known configuration, a voter is lost if its node is dead and its directory is on no live node. Without a
    configuration, the keeper must guess the voters from the options and the actors, and judges each by its actors.
    """
    if not _may_be_recovered(state):
        return []
    if state.configuration is None:  # no member that holds a configuration has answered this keeper
        voters = sorted({*plan.presumed_members(state.actors.members, state.options.members), *state.actors.members})
        lost = [member_id for member_id in voters if _has_no_data_running(state, answers, member_id)]
        # This start has restored or resumed data, but only empty peers are left. For example, the restored member 0
        # has died before members 1 and 2 could copy its data. Those two are no majority, although they run.
        # Neither are the empty successors of a group whose voters have died before their moves were complete.
        had_data = state.cluster is not None or (state.is_start_recorded and state.actors.displaced)
        if had_data and state.actors.peers <= answers.empty:
            lost = voters
    else:
        voters = [member.member_id for member in state.configuration.voters()]
        gone = state.gone(answers)
        # During a recovery, an empty node may replace a member's node before the member has first run. `gone` misses
        # that member, because its actor has never run on the dead node.
        if state.recovery is not None and not state.has_seen_majority:
            not_found = state.last_search.not_found
            gone |= answers.empty & {
                each.member_id for each in state.configured_members if each.directory_id in not_found
            }
        lost = [member_id for member_id in voters if member_id in gone]
    # Ray keeps an actor whose node has died, and waits for the node. So if the lost voters have no actors at all,
    # either someone has killed the actors, which is no reason to recover, or the actors were not created yet.
    has_dead_node = not state.actors.members.isdisjoint(lost) or _have_nodes_died_in_the_start(state)
    return lost if has_dead_node and len(voters) - len(lost) < majority(len(voters)) else []


def _may_be_recovered(state: KeeperState) -> bool:
    """Whether the keeper may recover this group at all. That needs an archive which holds the group's data, and with a
    `placement` it needs `recover_after_s` too."""
    options = state.options
    if options.archive is None or (options.placement is not None and not options.recovers_by_itself):
        return False
    # Until the first start's snapshot is uploaded, the archive may lack the data that this start has resumed or
    # restored, and a recovery would lose that data. A group that was created empty has nothing to lose.
    is_first_start = state.generation.is_pending and state.recovery is None
    return not is_first_start or state.began == "created" or state.is_restorable


def _has_no_data_running(state: KeeperState, answers: Answers, member_id: MemberId) -> bool:
    """Whether the member has no actor, waits for a dead node, or is empty on a node that took over a dead node's
    address."""
    actors = state.actors
    if member_id not in actors.peers:
        return member_id not in actors.members or member_id in actors.displaced
    return member_id in answers.empty and actors.has_outlived_a_node(answers.actor_states.get(member_id))


def _have_nodes_died_in_the_start(state: KeeperState) -> bool:
    """Whether the directories that are missing now were found by the start that is under way, on nodes that have died
    before the keeper could create their members."""
    is_complete = state.is_start_recorded if state.recovery is None else state.recovery.is_complete
    # `cluster` is set once the start has found data to resume, or has restored the archive.
    has_found_a_majority = state.configuration is not None and state.cluster is not None
    return has_found_a_majority and not (is_complete or state.has_seen_majority or state.last_search.has_silent_node)


def reason_to_recover(state: KeeperState, voters: Sequence[MemberId], lost_for_s: float) -> str | None:
    """Returns why the recovery of a group that has lost these voters must begin now, or None to keep waiting."""
    after_s = state.options.recover_after_s
    lost = f"the nodes of {members_named(voters)} have been dead for {lost_for_s:.0f} s"
    if after_s is not None and lost_for_s >= after_s:
        return f"{lost}, and recover_after_s={after_s:g}"
    if _is_requested(state) and lost_for_s >= NODES_WAIT_S:
        return f"{lost}, and a start has asked for the store"
    return None


def _is_requested(state: KeeperState) -> bool:
    """Whether a start is waiting to recover the group. With a `placement`, a start waits for the disks instead."""
    return state.is_recovery_requested and state.options.placement is None


def what_happens_next(state: KeeperState, voters: Sequence[MemberId]) -> str:
    """Returns one sentence for a group that is waiting for the nodes of these voters."""
    after_s = [state.options.recover_after_s, NODES_WAIT_S if _is_requested(state) else None]
    soonest_s = min((each for each in after_s if each is not None and each < math.inf), default=None)
    then = (
        "bring those nodes back, or start the store again to recover it without its last unflushed writes"
        if soonest_s is None
        else f"unless those nodes return within {soonest_s:g} s of their loss, the store is recovered"
    )
    return f"the store has lost its majority with the nodes of {members_named(voters)}: {then}"
