"""Replays dangerous orders of events ("schedules") in a Raft group that is driven step by step (rig.py).

The number in a class name is the schedule's number in tests/campaigns/mutants/hazards.md.
"""

from __future__ import annotations

import random
from dataclasses import replace

import pytest

from raft_actors.core.entries import Configuration, Entry, Member
from raft_actors.core.types import EntryId, LogIndex, MemberId, Role, Term
from raft_actors.peer.delivery.feed import PROBE_INTERVAL_MS
from raft_actors.peer.replication.leadership import FIRST_RANK_MS, NEXT_RANK_MS
from raft_actors.protocol.entries import cluster_id_of
from raft_actors.protocol.peer_messages import decode_envelope, encode_envelope
from raft_actors.server.settings import SessionLimits
from tests.simulation.rig.rig import Group
from tests.support.server.builders import attempt, done
from tests.support.storage.disks import FaultyDisks, directory_id
from tests.support.storage.faulty_files import Change, some

pytestmark = pytest.mark.cpu_only

SECTOR_BYTES = 512


def configuration_entry(index: int, *members: tuple[int, int], term: int = 1) -> Entry:
    """Builds a configuration entry. Each voter is given as (member id, number of wipes)."""
    slots = tuple(
        Member(member_id=MemberId(number), directory_id=directory_id(number, wipes), voter=True)
        for number, wipes in members
    )
    return Entry(id=EntryId(Term(term), LogIndex(index)), payload=Configuration(members=slots), stamp_ms=0)


class Test1OnlyVotersCount:
    def test_a_learner_never_campaigns_and_gives_its_vote(self) -> None:
        group = Group(4, learners=[4])
        group.timeout(4)
        assert group.role(4) is Role.FOLLOWER
        assert group.under_way() == 0
        group.timeout(1)
        group.deliver_all()
        assert group.state(4).current_term == group.state(1).current_term


class Test4PageCache:
    """A member is killed before a sync, recovers the write from the page cache, acknowledges it, and loses power."""

    def test_a_commit_survives_a_kill_during_the_write_and_a_later_power_cut(self) -> None:
        disks = FaultyDisks()
        group = Group(3, disks=disks)
        group.elect(1)
        for number in (1, 2, 3):
            disks.stop_before_sync(MemberId(number))
        group.propose(1, b"x")
        group.deliver_all()
        assert all(member.engine is None for member in group.members.values())
        for number in (1, 2, 3):
            group.restart(number)
        assert group.log(1) == "1"
        group.run_until(lambda: group.leader() is not None and group.applied(group.leader() or 0) == [b"x"])
        for number in (1, 2, 3):
            group.power_cut(number)
        for number in (1, 2, 3):
            group.restart(number)
        group.run_until(lambda: group.leader() is not None and group.applied(group.leader() or 0) == [b"x"])


class Test6Bootstrap:
    MEMBERS = tuple(
        Member(member_id=MemberId(number), directory_id=directory_id(number), voter=True) for number in (1, 2, 3)
    )

    def test_the_cluster_id_does_not_depend_on_the_order_of_members(self) -> None:
        assert cluster_id_of("g", self.MEMBERS, b"s") == cluster_id_of("g", reversed(self.MEMBERS), b"s")

    @pytest.mark.parametrize(
        ("group", "wiped", "settings"), [("h", 0, b"s"), ("g", 1, b"s"), ("g", 0, b"t")], ids=["name", "disk", "limits"]
    )
    def test_the_cluster_id_depends_on_name_settings_and_directories(
        self, group: str, wiped: int, settings: bytes
    ) -> None:
        third = Member(member_id=MemberId(3), directory_id=directory_id(3, wiped), voter=True)
        other = cluster_id_of(group, (*self.MEMBERS[:2], third), settings)
        assert other != cluster_id_of("g", self.MEMBERS, b"s")

    def test_messages_of_another_cluster_are_dropped_and_counted(self) -> None:
        """Two wiped members that were bootstrapped again must not truncate the log of the third."""
        new = Group(3, sessions=SessionLimits(sessions_max=7))
        new.elect(2)
        old = Group(3)
        old.elect(1)
        old.propose(1, b"x")
        old.deliver_all()
        new.propose(2, b"y")
        old.network.flights += new.network.select(dst=1, part="request")
        foreign = old.under_way(dst=1, part="request")
        assert foreign > 0
        term = old.state(1).current_term
        old.deliver_all(dst=1, part="request")
        assert old.members[MemberId(1)].running().dropped == {"foreign_cluster": foreign}
        assert (old.state(1).current_term, old.role(1), old.log(1)) == (term, Role.LEADER, "1")


class Test9IdleMark:
    @pytest.mark.parametrize("seed", range(12))
    def test_a_power_cut_after_an_idle_mark_is_not_reported_as_damage(self, seed: int) -> None:
        disks = FaultyDisks()
        group = Group(1, disks=disks)
        group.elect(1)
        group.propose(1, b"x")
        group.mark(1)
        disks.stop_before_sync(MemberId(1))
        group.propose(1, b"y" * 1500)
        disks.keep = some(random.Random(seed))
        group.power_cut(1)
        group.restart(1)
        assert group.log(1) in ("1", "1 1")
        group.run_until(lambda: group.applied(1)[:1] == [b"x"])

    def test_bytes_that_look_like_a_log_are_a_value_like_any_other(self) -> None:
        """Otherwise recovery would take the value for a sync mark after a torn write, and report damage."""
        disks = FaultyDisks()
        group = Group(1, disks=disks)
        group.elect(1)
        group.propose(1, b"x")
        files = disks.files(MemberId(1))
        log = b"".join(bytes(inode.cache) for name, inode in files.cached_names.items() if name.endswith(".seg"))
        disks.stop_before_sync(MemberId(1))
        group.propose(1, log)
        disks.keep = without_its_first_sector
        group.power_cut(1)
        assert log[-100:] in b"".join(content for _, content in files.on_platter()), "the value is there, not its head"
        group.restart(1)
        assert group.log(1) == "1"


def without_its_first_sector(change: Change) -> Change | None:
    """A power cut keeps the write, except for the sector in which it begins."""
    lost = SECTOR_BYTES - change.offset % SECTOR_BYTES
    return change if change.inode is None else replace(change, offset=change.offset + lost, data=change.data[lost:])


class Test10GapAndLateRegistration:
    def test_reordered_apply_calls_are_applied_in_log_order(self) -> None:
        group = Group(1)
        group.elect(1)
        group.hold_application(1)
        group.propose(1, b"a")
        group.propose(1, b"b")
        group.reverse_application_calls(1)
        group.release_application(1)
        assert group.applied(1) == [b"a", b"b"]

    def test_an_application_that_died_applies_the_log_again(self) -> None:
        group = Group(3)
        group.elect(1)
        for command in (b"a", b"b"):
            group.propose(1, command)
        group.deliver_all()
        group.crash_application(1)
        group.propose(1, b"c")
        group.deliver_all()
        group.start_application(1)
        assert group.applied(1) == [b"a", b"b", b"c"]

    def test_an_application_that_outlives_its_peer_continues_where_it_was(self) -> None:
        group = Group(3)
        group.elect(1)
        group.propose(1, b"a")
        group.deliver_all()
        group.crash(1)
        group.elect(2)
        group.propose(2, b"b")
        group.deliver_all()
        group.restart(1)
        group.run_until(lambda: group.applied(1) == [b"a", b"b"])

    def test_a_proposal_is_answered_when_its_entry_is_applied(self) -> None:
        """(c): its number comes in the very call that brings the entry, so neither can overtake the other."""
        group = Group(3)
        group.elect(1)
        (submitted,) = group.submit(1, attempt(1, b"c1"))
        assert submitted.answer is None
        group.deliver_all()
        assert group.applied(1) == [b"c1"]
        assert submitted.answer == done(b"1", 1)


class Test13BoundedDisturbances:
    def test_a_leader_rejects_pre_votes(self) -> None:
        """Appends to 2 are lost, votes are not: without the rule 1 and 2 would depose each other in turn."""
        group = Group(2)
        group.elect(1)
        group.timeout(2)
        group.deliver_all(method="request_vote")
        assert (group.role(1), group.role(2)) == (Role.LEADER, Role.PRE_CANDIDATE)
        assert group.state(1).current_term == 1

    def test_after_the_hello_of_their_restarted_leader_followers_ask_for_votes_soon(self) -> None:
        group = Group(5)
        group.elect(1)
        group.crash(1)
        group.restart(1)
        now_ms = group.clock.time_ms
        group.deliver_all(method="hello")
        deadlines = []
        for number in (2, 3, 4, 5):
            deadline = group.members[MemberId(number)].running().election_timer.deadline
            assert deadline is not None
            deadlines.append(deadline.at_ms - now_ms)
        assert deadlines == [FIRST_RANK_MS + rank * NEXT_RANK_MS for rank in range(4)]
        group.run_until(lambda: group.leader() is not None, limit_ms=FIRST_RANK_MS + 10)

    def test_a_leader_without_application_hands_over_and_holds_off(self) -> None:
        group = Group(3)
        group.elect(1)
        group.crash_application(1)
        group.pass_time(group.config.application_absent_ms_max - 100)
        assert group.role(1) is Role.LEADER
        group.run_until(lambda: group.role(1) is not Role.LEADER, limit_ms=PROBE_INTERVAL_MS + 200)
        group.crash(2)
        group.crash(3)
        group.pass_time(3 * group.config.election_timeout_ms_max - 20)
        assert group.role(1) is Role.FOLLOWER, "alone, and still it does not campaign"
        group.pass_time(2 * group.config.election_timeout_ms_max)
        assert group.role(1) is Role.PRE_CANDIDATE

    def test_an_older_start_of_a_directory_is_not_counted(self) -> None:
        """A disk restored from an old copy has lost its promises. The start count detects some such copies."""
        group = Group(3)
        group.elect(1)
        group.crash(3)
        group.isolate(2)
        group.propose(1, b"x")
        group.drop(dst=3)
        group.restart(3)
        group.deliver_all(method="hello")
        assert group.state(1).start_counts[directory_id(3)] == 2
        group.beat(1)
        group.deliver_all(dst=3)
        (reply,) = group.network.select(src=3, dst=1, part="reply")
        assert reply.data is not None
        envelope = decode_envelope(reply.data)
        assert (envelope.incarnation.start_count, group.log(3)) == (2, "1")
        older = replace(envelope, incarnation=replace(envelope.incarnation, start_count=1))
        group.network.flights.insert(0, replace(reply, data=encode_envelope(older)))
        group.deliver(src=3, dst=1)
        assert (group.commit(1), group.members[MemberId(1)].running().dropped) == (0, {"old_incarnation": 1})
        group.deliver(src=3, dst=1)
        assert group.commit(1) == 1
