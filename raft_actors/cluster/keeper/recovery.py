"""Decides when the keeper recovers a group whose majority is lost (docs/internals/adr/0051). Does no I/O.

A *recovery* kills what is left of a group that has lost its majority, and starts the group again. For example, the
nodes of two of three members die. `lost_majority` names the two voters, and `reason_to_begin` says when to stop waiting
for their nodes. stages/recovering.py then takes the steps, and archive/starting.py chooses the data to continue from.
"""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Final

from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.actions import SearchForLostMajority
from raft_actors.cluster.keeper.state import KeeperState
from raft_actors.cluster.nodes import pin_in_words
from raft_actors.cluster.placement import is_draining, members_named
from raft_actors.core.configuration import majority
from raft_actors.core.types import MemberId
from raft_actors.network.names import shell_command

NODES_WAIT_S: Final = 30.0
"""Seconds that the lost nodes get to return before a start recovers the group."""
HAS_RETURNED: Final = "the lost majority has returned before the previous recovery was complete"


def lost_majority(state: KeeperState, gone: Collection[MemberId]) -> list[MemberId]:
    """Returns the voters that are lost with their nodes, if the others are no majority and the keeper may recover the
    group. Otherwise returns an empty list.

    `gone` holds the configured members whose directory is on no live node, and that have no peer on a node that they
    have always run on. If none of them has an actor in a group that has started, no node has died: someone has removed
    the members by hand.
    """
    options = state.options
    if options.archive is None or (options.placement is not None and not options.recovers_by_itself):
        return []
    if state.is_pending and state.recovery is None and state.began != "created" and not state.actors.is_restorable:
        return []  # the data that the first start has chosen may not be in the archive yet
    if state.configuration is None:  # no member that holds a configuration has answered this keeper
        voters = sorted({*plan.presumed_members(state.actors.members, options.members), *state.actors.members})
        lost = [member_id for member_id in voters if _has_no_data_running(state, member_id)]
        empty = {member_id for member_id, each in state.check.descriptions.items() if plan.is_empty(each)}
        if state.actors.cluster is not None and state.actors.peers <= empty:  # the newcomers of a lost restored member
            lost = voters
    else:
        voters = [member.member_id for member in state.configuration.voters()]
        if state.recovery is not None and not state.has_run:  # a node may have died before its member was created
            away = (
                member.member_id for member in state.configuration.voters() if member.directory_id in state.not_found
            )
            gone = {*gone, *(each for each in away if plan.is_empty(state.check.descriptions.get(each)))}
        lost = [member_id for member_id in voters if member_id in gone]
    has_dead_node = not state.actors.members.isdisjoint(lost) or _have_nodes_died_in_the_start(state)
    return lost if has_dead_node and len(voters) - len(lost) < majority(len(voters)) else []


def _have_nodes_died_in_the_start(state: KeeperState) -> bool:
    """Whether the directories that are missing now were found by the start that is under way, on nodes that have died
    before the keeper could create their members."""
    is_complete = state.actors.is_start_recorded if state.recovery is None else state.recovery.is_complete
    has_found_a_majority = state.configuration is not None and state.actors.cluster is not None
    return has_found_a_majority and not (is_complete or state.has_run or state.has_silent_node)


def _has_no_data_running(state: KeeperState, member_id: MemberId) -> bool:
    """Whether the member has no actor, waits for a dead node, or is empty on a node that took over a dead node's
    address."""
    actors, actor = state.actors, state.check.actor_states.get(member_id)
    if member_id not in actors.peers:
        return member_id not in actors.members or member_id in actors.displaced
    has_moved = actor is not None and bool(actor.ran_on - {node.node_id for node in actors.nodes})
    return has_moved and plan.is_empty(state.check.descriptions.get(member_id))


def spread_before_the_loss(state: KeeperState) -> int:
    """Returns the number of machines that the members were on, as far as their actors show it."""
    running = {each["node"] for each in state.check.descriptions.values() if each is not None}
    dead = {pin_in_words(actor.pin) for actors in state.actors.misplaced.values() for actor in actors}
    return max(len(running) + len(dead), 0 if state.recovery is None else state.recovery.spread)


def reason_to_begin(state: KeeperState, lost_for_s: float) -> str | None:
    """Returns why the recovery of a group that has lost its majority must begin now, or None to keep waiting."""
    after_s = state.options.recover_after_s
    lost = f"the nodes of {members_named(state.lost)} have been dead for {lost_for_s:.0f} s"
    if after_s is not None and lost_for_s >= after_s:
        return f"{lost}, and recover_after_s={after_s:g}"
    if is_requested(state) and lost_for_s >= NODES_WAIT_S:
        return f"{lost}, and a start has asked for the store"
    return None


def cluster_being_replaced(state: KeeperState) -> str | None:
    return None if state.recovery is None or state.recovery.is_complete else state.recovery.replaced_cluster


def majority_resumes(group: str) -> str:
    return (
        "the lost majority resumes, and no write is lost; if the recovery has quarantined a surviving member's "
        f"directory, that member counts as lost, and {shell_command(group, 'member replace ID')} replaces it at once"
    )


def search_for_lost_majority(state: KeeperState) -> SearchForLostMajority | None:
    """Returns the search that must precede any change of a recovered group that still has only its first member.

    A cluster is abandoned at most once. And a member on a draining node needs its successor at once.
    """
    record, served = state.recovery, () if state.configuration is None else state.configuration.served()
    if record is None or (replaced := cluster_being_replaced(state)) is None:
        return None
    if state.actors.is_restorable or record.abandoned_cluster == state.actors.cluster:
        return None
    description = state.check.descriptions.get(served[0].member_id) if len(served) == 1 else None
    if description is None or is_draining(description["node"], state.actors.nodes):
        return None
    return SearchForLostMajority(served[0], replaced)


def is_requested(state: KeeperState) -> bool:
    """Whether a start is waiting to recover the group. With a `placement`, a start waits for the disks instead."""
    return state.actors.is_recovery_requested and state.options.placement is None


def what_happens_next(state: KeeperState) -> str:
    """Returns one sentence for a group that is waiting for its lost nodes."""
    after_s = [state.options.recover_after_s, NODES_WAIT_S if is_requested(state) else None]
    soonest_s = min((each for each in after_s if each is not None and each < math.inf), default=None)
    then = (
        "bring those nodes back, or start the store again to recover it without its last unflushed writes"
        if soonest_s is None
        else f"unless those nodes return within {soonest_s:g} s of their loss, the store is recovered"
    )
    return f"the store has lost its majority with the nodes of {members_named(state.lost)}: {then}"
