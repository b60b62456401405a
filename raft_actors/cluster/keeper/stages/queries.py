"""Read-only questions about the keeper's state that several stages ask, such as whether a majority runs."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from raft_actors.cluster.keeper import plan
from raft_actors.cluster.keeper.state import KeeperState
from raft_actors.core.configuration import majority
from raft_actors.core.entries import Configuration, Member
from raft_actors.core.types import MemberId
from raft_actors.peer.status import PeerState


def served(state: KeeperState) -> Sequence[Member]:
    """Returns the members of the configuration, without its empty slots."""
    assert state.configuration is not None, "members are located only by a configuration"
    return state.configuration.served()


def strays(state: KeeperState) -> list[Member]:
    """Returns the members whose peer runs on another directory than the configuration names."""
    return [member for member in served(state) if plan.is_stray(member, state.check.descriptions.get(member.member_id))]


def empty_members(state: KeeperState) -> frozenset[MemberId]:
    return frozenset(member_id for member_id, each in state.check.descriptions.items() if plan.is_empty(each))


def does_majority_run(state: KeeperState, configuration: Configuration | None, slow: Iterable[MemberId] = ()) -> bool:
    """A member in `slow` that has not answered is taken to run."""
    running = {
        member_id
        for member_id, each in state.check.descriptions.items()
        if each and each["state"] == PeerState.RUNNING.value and not plan.is_superseded(each)
    }
    running.update(member_id for member_id in slow if state.check.descriptions.get(member_id) is None)
    voters = configuration.voters() if configuration else ()
    # Ids are reused, so a member may run on a directory that an earlier member with its id has left.
    own = (member for member in voters if not plan.is_stray(member, state.check.descriptions.get(member.member_id)))
    return bool(voters) and sum(member.member_id in running for member in own) >= majority(len(voters))


def gone(state: KeeperState) -> frozenset[MemberId]:
    """Returns the members whose node is dead, and whose directory is on no live node.

    If a node with an empty disk has taken over the dead node's address, the member's peer runs there.
    """
    actors, check = state.actors, state.check
    alive = {node.node_id for node in actors.nodes}

    def has_lost_its_node(member: Member) -> bool:
        actor = check.actor_states.get(member.member_id)
        is_empty = plan.is_empty(check.descriptions.get(member.member_id)) and member in strays(state)
        return member.member_id not in actors.peers or (is_empty and actor is not None and not actor.ran_on <= alive)

    members = () if state.configuration is None else served(state)
    missing = (member for member in members if member.directory_id in state.not_found)
    return frozenset(member.member_id for member in missing if has_lost_its_node(member))


def has_lost_restored_member(state: KeeperState) -> bool:
    """Whether a restored group lost a voter that it cannot do without, before any start returned. If so, it is restored
    again."""
    if not (state.is_pending and state.is_restoring):
        return False
    displaced, descriptions = state.actors.displaced, state.check.descriptions
    if state.configuration is None:  # the restored member has not answered yet, and all other members are newcomers
        return bool(displaced) and all(map(plan.is_empty, descriptions.values()))
    voters = state.configuration.voters()
    if len(voters) > 1 and (state.recovery is not None or state.actors.is_restorable):
        return False  # another voter may hold acknowledged writes, which only a recovery keeps
    lost = [
        member
        for member in voters
        if member.member_id in displaced or plan.is_stray(member, descriptions.get(member.member_id))
    ]
    return len(voters) - len(lost) < majority(len(voters))
