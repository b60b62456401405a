"""Tests elections, replication, reads and restarts in a Raft group that is driven step by step (rig.py)."""

from __future__ import annotations

from pathlib import Path

import pytest

from raft_actors.core.types import Role
from raft_actors.protocol.application_messages import NotLeader, ReadAt, Started
from tests.simulation.rig.rig import Group
from tests.support.server.builders import attempt, done
from tests.support.storage.disks import Disks, FaultyDisks, MemoryDisks, RealDisks

pytestmark = pytest.mark.cpu_only

SIZES = [1, 2, 3, 4, 5]


@pytest.fixture(params=["memory", "faulty", "real"])
def disks(request: pytest.FixtureRequest, tmp_path: Path) -> Disks:
    kinds: dict[str, Disks] = {"memory": MemoryDisks(), "faulty": FaultyDisks(), "real": RealDisks(tmp_path)}
    return kinds[request.param]


class TestEverySize:
    @pytest.mark.parametrize("size", SIZES)
    def test_a_group_elects_commits_applies_and_reads(self, size: int) -> None:
        group = Group(size)
        group.elect(1)
        assert group.propose(1, b"x") == Started(index=1, term=1)
        group.deliver_all()
        assert group.commit(1) == 1
        read = group.read(1)
        group.deliver_all()
        assert read.answer == ReadAt(index=1)
        group.beat(1)
        group.deliver_all()
        assert all(group.applied(number) == [b"x"] for number in group.members)

    @pytest.mark.parametrize("size", SIZES)
    def test_a_commit_needs_exactly_a_majority(self, size: int) -> None:
        group = Group(size)
        group.elect(1)
        majority = size // 2 + 1
        for number in range(majority + 1, size + 1):
            group.crash(number)
        group.propose(1, b"with a majority")
        group.deliver_all()
        assert group.commit(1) == 1
        if size > 1:
            group.crash(majority)
            group.propose(1, b"without")
            group.deliver_all()
            assert group.commit(1) == 1

    @pytest.mark.parametrize("size", SIZES)
    def test_election_timers_alone_produce_a_leader(self, size: int) -> None:
        group = Group(size, seed=size)
        group.run_until(lambda: group.leader() is not None, limit_ms=6000)

    def test_a_follower_rejects_a_proposal_and_names_the_leader(self) -> None:
        group = Group(3)
        group.elect(1)
        assert group.propose(2, b"x") == NotLeader(leader=1)


class TestEveryDisk:
    def test_committed_entries_survive_a_crash_of_all_members(self, disks: Disks) -> None:
        group = Group(3, disks=disks)
        group.elect(1)
        for number in range(5):
            group.propose(1, b"%d" % number)
            group.deliver_all()
        for number in (1, 2, 3):
            group.crash(number)
            group.crash_application(number)
        for number in (3, 2, 1):
            group.restart(number)
        group.run_until(lambda: group.leader() is not None and len(group.applied(1)) == 5)
        assert group.applied(1) == [b"0", b"1", b"2", b"3", b"4"]

    def test_the_leader_is_killed_and_nothing_acknowledged_is_lost(self, disks: Disks) -> None:
        group = Group(3, disks=disks)
        group.elect(1)
        (submitted,) = group.submit(1, attempt(1, b"x"))
        group.deliver_all()
        assert submitted.answer == done(b"1", 1)
        group.crash(1)
        group.run_until(lambda: group.leader() in (2, 3) and group.applied(group.leader() or 0) == [b"x"])
        group.restart(1)
        group.run_until(lambda: group.role(1) is Role.FOLLOWER and group.commit(1) == group.commit(group.leader() or 0))
        assert group.applied(1) == [b"x"]

    def test_a_wiped_member_does_not_count_towards_a_commit(self, disks: Disks) -> None:
        group = Group(3, disks=disks)
        group.elect(1)
        group.propose(1, b"x")
        group.deliver_all()
        group.wipe(3)
        group.restart(3)
        group.crash(2)
        group.propose(1, b"y")
        group.deliver_all()
        assert group.commit(1) == 1


class TestFollowers:
    def test_reordered_and_duplicated_appends_give_the_same_log(self) -> None:
        group = Group(3)
        group.elect(1)
        for number in range(6):
            group.propose(1, b"%d" % number)
            group.duplicate(method="append_entries")
            group.reverse()
        group.deliver_all()
        group.run_until(lambda: all(len(group.applied(number)) == 6 for number in group.members))
        assert group.applied(3) == [b"0", b"1", b"2", b"3", b"4", b"5"]


class TestLeaders:
    def test_a_candidates_own_vote_counts_only_when_durable(self) -> None:
        group = Group(2)
        group.hold_disk(1)
        group.timeout(1)
        group.deliver_all()
        assert group.role(1) is Role.CANDIDATE
        assert group.under_way() == 0
        group.sync(1)
        group.deliver_all()
        assert group.role(1) is Role.LEADER

    def test_a_candidate_keeps_its_term_until_its_vote_is_durable(self) -> None:
        group = Group(1)
        group.hold_disk(1)
        group.timeout(1)
        group.timeout(1)
        assert (group.role(1), group.state(1).current_term) == (Role.CANDIDATE, 1)
        group.sync(1)
        assert group.role(1) is Role.LEADER

    def test_a_call_that_a_partition_held_changes_nothing_when_it_is_executed_after_the_heal(self) -> None:
        group = Group(3)
        group.elect(1)
        group.isolate(1)
        group.propose(1, b"held")
        group.elect(2)
        group.propose(2, b"committed")
        group.deliver_all()
        group.heal()
        group.deliver_all(src=1)
        group.run_until(lambda: all(group.applied(number) == [b"committed"] for number in group.members))
