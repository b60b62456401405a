"""Tests leadership transfers and membership changes in a Raft group that is driven step by step (rig.py)."""

from __future__ import annotations

import pytest

from raft_actors.core.effects import ChangeRejected, ChangeRejection, ChangeStarted, TransferEnd, TransferEnded
from raft_actors.core.entries import Member
from raft_actors.core.events import AddMember, RemoveMember
from raft_actors.core.types import MemberId
from tests.simulation.rig.rig import Group

pytestmark = pytest.mark.cpu_only


@pytest.mark.parametrize("size", [2, 3, 4, 5])
def test_leadership_moves_in_one_exchange_without_a_timeout(size: int) -> None:
    group = Group(size)
    group.elect(1)
    group.propose(1, b"x")
    transfer = group.transfer(1, 2)
    group.deliver_all()
    assert group.leader() == 2
    assert transfer.answer == TransferEnded(question_id=1, done=True, why=TransferEnd.MOVED)
    group.propose(2, b"y")
    group.deliver_all()
    assert group.applied(2) == [b"x", b"y"]


def test_an_unanswered_transfer_is_abandoned_and_the_leader_accepts_commands_again() -> None:
    group = Group(3)
    group.elect(1)
    group.cut(1, 2)
    transfer = group.transfer(1, 2)
    group.pass_time(700)
    assert transfer.answer.why is TransferEnd.UNCONFIRMED
    group.propose(1, b"x")
    group.deliver_all()
    assert group.applied(1) == [b"x"]


def test_a_leader_removes_itself_and_the_others_continue() -> None:
    group = Group(3)
    group.elect(1)
    mine = group.members[1].directory_id
    assert mine is not None
    remove = RemoveMember(directory_id=mine)
    assert group.change(2, remove) == ChangeRejected(question_id=1, reason=ChangeRejection.NOT_LEADER, leader=1)
    assert group.change(1, remove) == ChangeRejected(question_id=1, reason=ChangeRejection.TERM_NOT_COMMITTED, leader=1)
    group.deliver_all()
    assert group.change(1, remove) == ChangeStarted(question_id=2, index=2, term=1)
    group.deliver_all()
    assert group.leader() is None
    group.elect(2)
    group.propose(2, b"x")
    group.deliver_all()
    group.beat(2)
    group.deliver_all()
    assert group.applied(3) == group.applied(2) == [b"x"]


def added() -> Group:
    """Returns a group of three whose leader, member 1, has added the empty member 4 but not yet invited it."""
    group = Group(3, spare=1)
    group.empty(4)
    group.elect(1)
    group.propose(1, b"x")
    group.deliver_all()
    four = group.members[MemberId(4)].directory_id
    assert four is not None
    member = Member(member_id=MemberId(4), directory_id=four, voter=False)
    assert isinstance(group.change(1, AddMember(member=member)), ChangeStarted)
    return group


def test_an_added_member_is_invited_and_receives_the_log() -> None:
    group = added()
    group.pass_time(500)
    group.deliver_all()
    assert group.log(4) == group.log(1)
    assert group.applied(4) == [b"x"]


def test_an_invitation_is_for_one_directory() -> None:
    group = added()
    group.pass_time(10)
    group.cut(1, 4)
    group.pass_time(1000)
    group.drop(dst=4, part="reply")
    group.wipe(4)
    group.empty(4)
    group.heal()
    group.deliver_all()
    assert group.members[MemberId(4)].engine is None, "it is another one that was invited"


def test_a_member_that_has_joined_ignores_another_invitation() -> None:
    group = added()
    group.pass_time(500)
    group.duplicate(method="join")
    before = group.peer(4)
    group.isolate(4)
    group.pass_time(3000)
    group.heal()
    group.deliver_all()
    assert group.peer(4) is before
