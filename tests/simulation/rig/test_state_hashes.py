"""Tests that comparing state hashes detects and stops a member whose state machine has diverged.

The group is driven step by step (rig.py). Members report their hashes to the leader, and a hash is *agreed* once a
majority has reported it.
"""

from __future__ import annotations

import pytest

from raft_actors.application import host
from raft_actors.core.types import MemberId
from raft_actors.protocol.application_messages import Overloaded, Started
from tests.simulation.rig.rig import Group
from tests.support.application.builders import Journal, replace_machine

INTERVAL = 4


class Wrong(Journal):
    """A state machine whose results differ from those of the other members."""

    def apply(self, index: int, command: bytes) -> bytes:
        return super().apply(index, command) + b"!"


@pytest.fixture(autouse=True)
def members_compare_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(host, "CHECKPOINT_INTERVAL", INTERVAL)


def group_of(size: int = 3, *, wrong: int) -> Group:
    group = Group(size)
    application = group.members[MemberId(wrong)].application
    assert application is not None
    replace_machine(application.host, Wrong())
    group.checks.known_to_differ.add(MemberId(wrong))
    return group


def up_to_the_checkpoint(group: Group, leader: int) -> None:
    """Has all members apply entries up to the next checkpoint. Their hash reports stay in flight."""
    for _ in range(INTERVAL):
        group.propose(leader, b"x")
    group.deliver_all(method="append_entries")
    group.beat(leader)
    group.deliver_all(method="append_entries")


def test_the_member_that_differs_fails_and_says_where() -> None:
    group = group_of(wrong=3)
    group.elect(1)
    up_to_the_checkpoint(group, 1)
    group.deliver_all()
    assert "differs from the majority's at index 4" in str(group.failure(3))
    assert group.failure(1) is group.failure(2) is None
    assert isinstance(group.propose(1, b"y"), Started)


def test_a_leader_that_differs_fails() -> None:
    group = group_of(wrong=1)
    group.elect(1)
    up_to_the_checkpoint(group, 1)
    group.deliver_all()
    assert "differs from the majority's" in str(group.failure(1))
    group.run_until(lambda: group.leader() in (2, 3))


def test_requests_are_rejected_and_no_member_fails_until_a_majority_has_one_hash() -> None:
    group = group_of(wrong=2)
    group.elect(1)
    group.crash(3)
    up_to_the_checkpoint(group, 1)
    group.deliver_all()
    assert group.failure(1) is group.failure(2) is None
    assert group.propose(1, b"y") == Overloaded()
    assert group.read(1).answer == Overloaded()
    group.restart(3)
    group.run_until(lambda: group.failure(2) is not None)
    assert isinstance(group.propose(1, b"y"), Started)


def test_a_member_that_missed_the_agreed_hash_learns_it_on_its_next_report() -> None:
    group = group_of(wrong=3)
    group.elect(1)
    up_to_the_checkpoint(group, 1)
    group.deliver_all(src=2, method="report_hashes")
    group.drop(method="report_hashes")
    assert group.failure(3) is None
    group.run_until(lambda: group.failure(3) is not None, limit_ms=3000)


def test_a_new_leader_learns_what_an_old_one_had_agreed() -> None:
    """Leader 2 finds that member 1 agrees with it, but its announcement is lost. The next leader, member 1, sees a tie
    between its own hash and member 3's, unless member 2 reports the already agreed hash again."""
    group = group_of(wrong=3)
    group.elect(2)
    up_to_the_checkpoint(group, 2)
    group.deliver_all(src=1, method="report_hashes")
    group.drop(method="report_hashes")
    group.elect(1)
    group.run_until(lambda: group.failure(3) is not None, limit_ms=3000)
    assert isinstance(group.propose(1, b"y"), Started)
