"""A leader sends an invitation, with the group's genesis record, to each configured member that is silent.

A new member with an empty directory needs that record before it can take part. The tests use a manual clock.
"""

from __future__ import annotations

from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.peer.membership import INTERVAL_MS, SILENT_MS, Invitations
from tests.support.core.builders import Peer, configuration, directory, elected, restored
from tests.support.core.several import add, change, remove


class Ports:
    def __init__(self) -> None:
        self.invited: list[tuple[MemberId, DirectoryId]] = []

    def invite(self, to: MemberId, directory_id: DirectoryId) -> None:
        self.invited.append((to, directory_id))


class Bench:
    def __init__(self, peer: Peer) -> None:
        self.peer, self.ports = peer, Ports()
        self.invitations = Invitations(peer.state, self.ports)

    def invited_after(self, ms: int) -> list[tuple[MemberId, DirectoryId]]:
        """Advances the clock, and returns the members that are invited then."""
        self.ports.invited.clear()
        self.peer.wait(ms)
        self.invitations.poll(self.peer.now_ms)
        return self.ports.invited


def leading() -> Bench:
    """Member 0 leads, 1 and 2 answered just now."""
    peer = elected(restored(members=configuration(range(3))))
    peer.sync()
    peer.beat()
    for member in (1, 2):
        peer.accepted(member)
    return Bench(peer)


def test_a_member_that_answers_is_not_invited() -> None:
    assert leading().invited_after(SILENT_MS - 1) == []


def test_silent_members_are_invited_by_directory_id() -> None:
    assert leading().invited_after(SILENT_MS) == [(1, directory(1)), (2, directory(2))]


def test_an_invitation_is_repeated_once_the_previous_call_has_ended() -> None:
    """Every leader does this, because the one that added the member may have died before inviting it."""
    bench = leading()
    bench.invited_after(SILENT_MS)
    bench.invitations.ended(MemberId(1))
    assert bench.invited_after(INTERVAL_MS - 1) == []
    assert bench.invited_after(1) == [(1, directory(1))]  # 2 is still being called
    bench.invitations.ended(MemberId(1))
    assert bench.invited_after(INTERVAL_MS) == [(1, directory(1))]


def test_a_new_member_is_invited_once_it_is_in_the_log() -> None:
    bench = leading()
    bench.peer.propose()
    bench.peer.sync()
    for member in (1, 2):
        bench.peer.accepted(member)
    change(bench.peer, add(5))
    assert bench.invited_after(SILENT_MS)[-1] == (5, directory(5))


def test_a_follower_invites_nobody() -> None:
    bench = Bench(restored(members=configuration(range(3))))
    assert bench.invited_after(10_000) == []


def test_a_hanging_invitation_does_not_delay_that_of_a_replacement() -> None:
    """For example, Ray holds a call to a paused process indefinitely."""
    bench = leading()
    bench.peer.propose()
    bench.peer.sync()
    for member in (1, 2):
        bench.peer.accepted(member)
    assert (2, directory(2)) in bench.invited_after(SILENT_MS)
    bench.peer.accepted(1)
    change(bench.peer, remove(2))
    bench.peer.sync()
    bench.peer.accepted(1)
    change(bench.peer, add(2, wiped=1))
    assert (2, directory(2, wiped=1)) in bench.invited_after(INTERVAL_MS)
