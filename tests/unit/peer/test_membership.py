"""`membership_of` is a leader's view of its members: how long each has been silent, and whether it ever answered."""

from __future__ import annotations

from raft_actors.peer.membership import MemberView, membership_of
from tests.support.core.builders import Peer, follower, leader


def members_by_id(peer: Peer) -> dict[int, MemberView]:
    view = membership_of(peer.state, peer.now_ms)
    assert view is not None
    return {int(member.member_id): member for member in view.members}


def test_a_follower_has_no_view() -> None:
    peer = follower()
    assert membership_of(peer.state, peer.now_ms) is None


def test_a_new_leader_counts_silence_from_its_election() -> None:
    peer = leader()
    peer.wait(700)
    assert {number: (member.silent_ms, member.has_answered) for number, member in members_by_id(peer).items()} == {
        0: (0, True),
        1: (700, False),
        2: (700, False),
    }


def test_silence_counts_from_a_members_last_answer() -> None:
    peer = leader()
    peer.wait(300)
    peer.beat()
    peer.accepted(1)
    peer.wait(400)
    assert {number: (member.silent_ms, member.has_answered) for number, member in members_by_id(peer).items()} == {
        0: (0, True),
        1: (400, True),
        2: (700, False),
    }
