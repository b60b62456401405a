"""Reacts to the news that another peer's process has exited or restarted.

An *incarnation* is one run of a peer's process: the id of its data directory plus a start counter. Every message
carries it, and step.py passes it here. If the leader's incarnation is gone, the voters campaign without waiting for the
election timeout. The rules of the election itself do not change.
"""

from __future__ import annotations

from functools import partial

from raft_actors.core.effects import Effect
from raft_actors.core.roles import change_role, restart_election_timer
from raft_actors.core.state import KnownLeader, State
from raft_actors.core.types import Incarnation, MemberId


def note_incarnation(state: State, incarnation: Incarnation, out: list[Effect]) -> bool:
    """Record a listed directory's start counter. Returns False if a newer incarnation is already known.

    A start counter not above the known value changes nothing, so a late message deposes no healthy leader. A higher
    counter means a new process. If the process was our follower, we probe it again. If it was our leader, the group has
    no leader now, so the election may begin without waiting for the timeout.
    """
    directory_id, start_count = incarnation.directory_id, incarnation.start_count
    leader = state.leader
    if leader is not None and leader.directory_id == directory_id and start_count > leader.incarnation.start_count:
        _leader_is_gone(state, leader, out, why="the leader restarted")
    known = state.start_counts.get(directory_id, 0)
    if start_count < known:
        return False
    if start_count == known:
        return True
    if state.configurations.in_force.find_directory(directory_id) is not None:
        # only listed directories, so that unknown senders cannot grow the table
        state.start_counts[directory_id] = start_count
        if known and state.leading is not None and directory_id in state.leading.progress:
            state.leading.progress[directory_id].restart()
    return True


def incarnation_ended(state: State, incarnation: Incarnation, out: list[Effect]) -> None:
    """Handle a server's report that its peer's process has ended. If that peer was our leader, campaign early.

    A true report stays true: a later process has a higher start counter, durable before it sends anything. So a late
    report never deposes a successor. A false report must cost little: the term rises only through votes, and a live
    leader regains its followers with its next heartbeat. If all followers were misled, the leader loses one election,
    not two, because each incarnation's end is believed only once. Its messages are obeyed as before.
    """
    directory_id, start_count = incarnation.directory_id, incarnation.start_count
    leader = state.leader
    if leader is None or leader.directory_id != directory_id or start_count < leader.incarnation.start_count:
        return
    if start_count <= state.ended_starts.get(directory_id, 0):
        return
    if state.configurations.in_force.find_directory(directory_id) is not None:
        state.ended_starts[directory_id] = start_count
    _leader_is_gone(state, leader, out, why="the leader's process ended")


def succession_order(leader_id: MemberId, member_id: MemberId) -> tuple[bool, MemberId]:
    """Returns the key that sorts members by their rank to campaign once this leader is gone.

    The ids after the leader's come first. For example, if member 1 of four has led, the order is 2, 3, 0.
    """
    return member_id <= leader_id, member_id


def _leader_is_gone(state: State, leader: KnownLeader, out: list[Effect], *, why: str) -> None:
    """Schedule an election without waiting for the election timeout.

    The voters campaign in turn, starting with the member id after the leader's. If they campaigned together, each would
    vote for itself, and none would win before a full timeout.
    """
    order = partial(succession_order, leader.member_id)
    voters = [voter.member_id for voter in state.configurations.in_force.voters()]
    rank = sum(1 for each in voters if each != leader.member_id and order(each) < order(state.member_id))
    state.leader = None
    state.last_heard_ms = None
    change_role(state, state.role, out, why=why)
    restart_election_timer(state, out, rank=rank)
