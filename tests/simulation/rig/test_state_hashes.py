"""Tests that comparing state hashes detects and stops a member whose state machine has diverged.

The group is driven step by step (rig.py). Members report their hashes to the leader, and a hash is *agreed* once a
majority has reported it.
"""

from __future__ import annotations

import pytest

from raft_actors.core.types import MemberId
from raft_actors.protocol.application_messages import InDoubt, Started
from raft_actors.server import applier
from tests.simulation.rig.rig import Group
from tests.support.server.builders import Journal, replace_machine

pytestmark = pytest.mark.cpu_only

INTERVAL = 4


class Wrong(Journal):
    """A state machine whose results differ from those of the other members."""

    def apply(self, index: int, command: bytes) -> bytes:
        return super().apply(index, command) + b"!"


@pytest.fixture(autouse=True)
def members_compare_often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier, "HASH_POINT_INTERVAL", INTERVAL)


def group_of(size: int = 3, *, wrong: int) -> Group:
    group = Group(size)
    application = group.members[MemberId(wrong)].application
    assert application is not None
    replace_machine(application.applier, Wrong())
    group.checks.known_to_differ.add(MemberId(wrong))
    return group


def up_to_the_hash_point(group: Group, leader: int) -> None:
    """Has all members apply entries up to the next hash point. Their hash reports stay in flight."""
    for _ in range(INTERVAL):
        group.propose(leader, b"x")
    group.deliver_all(method="append_entries")
    group.beat(leader)
    group.deliver_all(method="append_entries")


def test_the_member_that_differs_fails_and_says_where() -> None:
    group = group_of(wrong=3)
    group.elect(1)
    up_to_the_hash_point(group, 1)
    group.deliver_all()
    assert "differs from the majority's at index 4" in str(group.failure(3))
    assert group.failure(1) is group.failure(2) is None
    assert isinstance(group.propose(1, b"y"), Started)


def test_a_leader_that_differs_fails() -> None:
    group = group_of(wrong=1)
    group.elect(1)
    up_to_the_hash_point(group, 1)
    group.deliver_all()
    assert "differs from the majority's" in str(group.failure(1))
    group.run_until(lambda: group.leader() in (2, 3))


def test_requests_are_rejected_and_no_member_fails_until_a_majority_has_one_hash() -> None:
    group = group_of(wrong=2)
    group.elect(1)
    group.crash(3)
    up_to_the_hash_point(group, 1)
    group.deliver_all()
    assert group.failure(1) is group.failure(2) is None
    assert group.propose(1, b"y") == InDoubt()
    assert group.read(1).answer == InDoubt()
    group.restart(3)
    group.run_until(lambda: group.failure(2) is not None)
    assert isinstance(group.propose(1, b"y"), Started)


def test_a_member_that_missed_the_agreed_hash_learns_it_on_its_next_report() -> None:
    group = group_of(wrong=3)
    group.elect(1)
    up_to_the_hash_point(group, 1)
    group.deliver_all(src=2, method="report_hashes")
    group.drop(method="report_hashes")
    assert group.failure(3) is None
    group.run_until(lambda: group.failure(3) is not None, limit_ms=3000)


def test_a_new_leader_learns_what_an_old_one_had_agreed() -> None:
    """Leader 2 finds that member 1 agrees with it, but its announcement is lost. The next leader, member 1, sees a tie
    between its own hash and member 3's, unless member 2 reports the already agreed hash again."""
    group = group_of(wrong=3)
    group.elect(2)
    up_to_the_hash_point(group, 2)
    group.deliver_all(src=1, method="report_hashes")
    group.drop(method="report_hashes")
    group.elect(1)
    group.run_until(lambda: group.failure(3) is not None, limit_ms=3000)
    assert isinstance(group.propose(1, b"y"), Started)


class Unique(Journal):
    """A state machine whose results differ in each instance."""

    def apply(self, index: int, command: bytes) -> bytes:
        return super().apply(index, command) + b"%d" % id(self)


def pass_time(group: Group, duration_ms: int) -> None:
    until_ms = group.clock.time_ms + duration_ms
    group.run_until(lambda: group.clock.time_ms >= until_ms, limit_ms=duration_ms + 1_000)


class TestFewEntries:
    @pytest.fixture(autouse=True)
    def members_compare_often(self) -> None:
        """Keeps the real interval, which these logs never reach."""

    def test_an_idle_group_finds_the_member_that_differs_without_writing(self) -> None:
        group = group_of(wrong=3)
        group.elect(1)
        group.propose(1, b"x")
        log = group.log(1)
        group.run_until(lambda: group.failure(3) is not None, limit_ms=4_000)
        assert "not deterministic" in str(group.failure(3))
        assert (group.log(1), group.failure(1), group.failure(2)) == (log, None, None)

    @pytest.mark.parametrize("pause_ms", [100, 900, 1_500, 2_500])
    def test_a_group_that_keeps_writing_finds_the_member_that_differs(self, pause_ms: int) -> None:
        group = group_of(wrong=3)
        group.elect(1)
        for _ in range(7_000 // pause_ms):
            group.propose(1, b"x")
            pass_time(group, pause_ms)
        assert "not deterministic" in str(group.failure(3))

    def test_each_leader_says_that_no_majority_agrees(self) -> None:
        group = Group(3)
        for member_id, member in group.members.items():
            assert member.application is not None
            replace_machine(member.application.applier, Unique())
            group.checks.known_to_differ.add(member_id)
        group.elect(1)
        group.propose(1, b"x")
        for leader in (1, 2):
            pass_time(group, 4_000)
            assert "not deterministic" in str(group.peer(leader).engine.state_hashes.divergence())
            assert group.propose(leader, b"y") == InDoubt()
            group.transfer(leader, leader + 1)
        assert group.peer(1).engine.state_hashes.divergence() is None
        assert group.failure(1) is group.failure(2) is group.failure(3) is None

    @pytest.mark.parametrize("has_snapshot", [False, True])
    def test_a_member_that_returns_with_nothing_to_apply_breaks_the_tie(self, has_snapshot: bool) -> None:
        group = group_of(wrong=2)
        group.elect(1)
        group.propose(1, b"x")
        pass_time(group, 500)
        assert group.applied(3) == [b"x"]
        if has_snapshot:
            group.save(3)
            group.power_cut(3)
        else:
            group.crash(3)
        pass_time(group, 4_000)
        assert group.propose(1, b"y") == InDoubt()
        group.restart(3)
        group.run_until(lambda: group.failure(2) is not None, limit_ms=4_000)
        assert isinstance(group.propose(1, b"y"), Started)

    def test_members_that_rest_at_other_indexes_raise_no_doubt_and_the_reports_end(self) -> None:
        group = Group(3)
        group.elect(1)
        for event in (group.hold_application, group.release_application, group.save, group.power_cut, group.restart):
            event(3)
            assert isinstance(group.propose(1, b"x"), Started)
            pass_time(group, 4_000)
        for number in (1, 2, 3):
            watch = group.peer(number).engine.state_hashes
            agreed = watch.provenance().agreed
            assert agreed is not None
            assert agreed.index == group.commit(1)
            for _ in range(3):
                watch.poll(group.peer(number).engine.feed.last_answer)
        assert group.under_way(method="report_hashes") == 0
