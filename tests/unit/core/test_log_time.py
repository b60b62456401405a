"""Log time: who makes it pass, who continues from where, and what a stand-still costs (schedules 11, 23 and 26)."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import DropReason
from raft_actors.core.entries import COUNT_MAX, Noop
from raft_actors.core.events import HeartbeatDue
from raft_actors.core.log_time import KEPT_MS
from raft_actors.core.messages import AppendEntries, InstallSnapshot
from raft_actors.core.types import EntryId, LogIndex
from tests.support.core.builders import (
    SETTINGS,
    Peer,
    append,
    append_reply,
    compacted_leader,
    configuration,
    elected,
    entry,
    follower,
    leader,
    leader_of_all,
    offer,
    rejection,
    requests,
    snapshot,
)
from tests.support.core.several import Several

BEAT_MS = 120
GAP_MAX_MS = SETTINGS.election_timeout_ms_min


def beats(peer: Peer, count: int, *, answered: bool = True) -> int:
    """Pass that many heartbeats, each answered by all or by none; how much log time passed."""
    before_ms = peer.state.log_time_ms
    for _ in range(count):
        peer.wait(BEAT_MS).beat()
        if answered:
            for member in range(1, 3):
                peer.accepted(member)
    return peer.state.log_time_ms - before_ms


class TestFollower:
    def test_it_remembers_the_highest_that_its_leader_told(self) -> None:
        peer = follower()
        peer.ask(append(1, log_time_ms=700))
        peer.ask(append(1, log_time_ms=500))  # a late one
        peer.wait(5_000)
        assert peer.state.log_time_ms == 700

    def test_what_a_leader_says_counts_only_with_its_last_entry(self) -> None:
        """Another leader may have stamped that entry by a lower time."""
        peer = follower(log=(entry(1, 1, stamp_ms=30), entry(1, 2, stamp_ms=40)))
        peer.ask(append(2, EntryId(1, 1), log_time_ms=700), 2)  # it may lack the second entry
        peer.ask(append(2, EntryId(2, 2), log_time_ms=700), 2)  # it does
        assert peer.state.log_time_ms == 0
        peer.ask(append(2, EntryId(1, 2), log_time_ms=90), 2)
        assert peer.state.log_time_ms == 90

    def test_it_hears_it_from_an_offered_snapshot_too(self) -> None:
        """Which is all that a member gets while it lags."""
        peer = follower()
        peer.ask(offer(1, snapshot(1, 9, stamp_ms=40), log_time_ms=700))
        assert peer.state.log_time_ms == 700

    def test_what_is_said_by_who_does_not_lead_any_more_counts_for_nothing(self) -> None:
        peer = follower(term=3)
        peer.ask(append(2, log_time_ms=700), 2)
        assert peer.state.log_time_ms == 0

    def test_a_time_that_could_not_be_counted_on_is_malformed(self) -> None:
        peer = follower()
        assert rejection(peer.ask(append(1, log_time_ms=COUNT_MAX + 1))) is DropReason.MALFORMED
        assert rejection(peer.ask(offer(1, snapshot(1, 9), log_time_ms=COUNT_MAX + 1))) is DropReason.MALFORMED


class TestNewLeader:
    """Schedule 23: time does not stand still in a store where nobody writes and the leader changes."""

    def test_it_continues_from_the_highest_that_it_heard(self) -> None:
        peer = follower(log=(entry(1, 1, stamp_ms=30),), commit=1)
        peer.ask(append(1, EntryId(1, 1), log_time_ms=700))
        elected(peer)
        assert peer.newest_append(1).log_time_ms == 700
        peer.beat()
        peer.wait(50).propose()
        assert peer.state.log.last_stamp_ms == 750

    def test_it_counts_nothing_until_its_server_has_shown_that_it_takes_commands(self) -> None:
        peer = leader(log=(entry(1, 1, stamp_ms=30),))
        peer.wait(50).propose()
        peer.wait(50).do(HeartbeatDue(now_ms=peer.now_ms, served_ms=None))
        assert peer.state.log_time_ms == 30

    def test_what_it_heard_with_another_last_entry_counts_for_nothing(self) -> None:
        peer = follower(log=(entry(1, 1, stamp_ms=30),), commit=1)
        peer.ask(append(1, EntryId(1, 1), log_time_ms=700))
        peer.ask(offer(1, snapshot(1, 9, stamp_ms=800), log_time_ms=900))  # which is on its way
        elected(peer)
        assert peer.newest_append(1).log_time_ms == 30

    def test_after_a_start_it_continues_from_its_last_entry(self) -> None:
        assert leader(log=(entry(1, 1, stamp_ms=30),)).state.log_time_ms == 30


class TestLeader:
    def test_heartbeats_make_time_pass_and_say_so(self) -> None:
        peer = leader_of_all()
        assert beats(peer, 10) == 10 * BEAT_MS
        assert peer.newest_append(1).log_time_ms == peer.state.log_time_ms

    def test_offers_of_a_snapshot_say_so_too(self) -> None:
        peer = compacted_leader()
        peer.hello(2, 2)
        peer.beat()
        request = peer.newest_append(2)
        peer.answer(append_reply(request, success=False, conflict=EntryId(1, 3)), 2, to=peer.newest(2), start=2)
        message = requests(peer.wait(BEAT_MS).beat(), InstallSnapshot)[2]
        assert message.log_time_ms == peer.state.log_time_ms == BEAT_MS

    def test_an_event_that_waited_takes_nothing_back(self) -> None:
        peer = leader_of_all()
        beats(peer, 1)
        known_ms = peer.state.log_time_ms
        peer.wait(-50).propose()
        assert (peer.state.log_time_ms, peer.state.log.last_stamp_ms) == (known_ms, known_ms)


class TestStandStill:
    """Schedule 26: what nobody could renew in does not end what clients hold."""

    def test_of_all(self) -> None:
        """The leader wakes first, or reads the answers that lay there before it looks at its clock."""
        for answers_first in (False, True):
            peer = leader_of_all()
            peer.wait(BEAT_MS).beat()
            before_ms = peer.state.log_time_ms
            peer.wait(20_000)
            if answers_first:
                peer.accepted(1)
            peer.propose()
            assert peer.state.log.last_stamp_ms <= before_ms + GAP_MAX_MS

    def test_of_a_single_member(self) -> None:
        peer = leader(1)
        peer.wait(20_000).beat()
        assert peer.state.log_time_ms == GAP_MAX_MS

    def test_of_the_others(self) -> None:
        """The leader is awake: time passes for a while, then stands, and the wait is not made up for."""
        peer = leader_of_all()
        beats(peer, 1)
        assert beats(peer, 9, answered=False) == GAP_MAX_MS
        assert isinstance(peer.newest(1).envelope.message, AppendEntries)
        peer.accepted(1)
        assert beats(peer, 10) == 10 * BEAT_MS


class TestAnEntryThatIsDue:
    """Schedule 23: in a store where nobody writes, what is over ends by an empty entry."""

    def test_comes_with_the_heartbeat_at_which_log_time_gets_there(self) -> None:
        peer = leader_of_all()
        due_ms = peer.state.log_time_ms + 2 * BEAT_MS
        for beat, last_index in ((1, 0), (2, 1)):
            effects = peer.wait(BEAT_MS).beat(entry_due_ms=due_ms)
            assert peer.state.log.last.index == last_index, f"heartbeat {beat}"
            for member in (1, 2):
                peer.accepted(member)
        assert set(requests(effects, AppendEntries)) == {1, 2}
        made = peer.state.log.entry_at(1)
        assert (made.payload, made.stamp_ms) == (Noop(), due_ms)

    def test_does_not_come_while_no_majority_answers(self) -> None:
        """Schedule 26: time stands still for those who could not renew."""
        peer = leader_of_all()
        due_ms = peer.state.log_time_ms + GAP_MAX_MS + 1
        for _ in range(2 * GAP_MAX_MS // BEAT_MS):
            peer.wait(BEAT_MS).beat(entry_due_ms=due_ms)
        assert peer.state.log.last.index == 0

    def test_does_not_come_from_a_follower(self) -> None:
        peer = follower()
        peer.ask(append(1, log_time_ms=700))
        assert not requests(peer.wait(BEAT_MS).beat(entry_due_ms=1), AppendEntries)
        assert peer.state.log.last.index == 0

    def test_comes_now_and_then_before_that_for_who_leads_next(self) -> None:
        peer = leader_of_all()
        stamps = []
        for _ in range(2 * KEPT_MS // BEAT_MS + 2):
            peer.wait(BEAT_MS).beat(entry_due_ms=100 * KEPT_MS)
            for member in (1, 2):
                peer.accepted(member)
            stamps.append(peer.state.log.last_stamp_ms)
        assert [*dict.fromkeys(stamps)] == [0, 17 * BEAT_MS, 34 * BEAT_MS]


class TestSeveralLeaders:
    """Between two entries of a log no more time passes than clocks show, and it does pass (schedule 23)."""

    def test_one_without_the_last_entry_says_nothing_of_it(self) -> None:
        """Member 1 grants a lease by its low time. Member 0 leads after it, has heard nothing of that, and is ahead."""
        group = Several(configuration(range(3)))
        assert group.campaign(0, 1, 2)
        lead_for(group, 0, 40, 2)  # member 1 is cut off
        assert group.campaign(1, 2)  # the log is empty, so it may lead
        granted_ms = group[1].now_ms
        group[1].propose(b"grant a lease")  # reaches nobody yet
        group.carry(1)
        assert group.campaign(0, 2)
        group[0].beat()
        group.carry(0, 1)  # nothing contradicts the entry
        assert group.campaign(1, 0, 2)  # the longest log
        group.beat(1, 0, 2)
        assert group.commit(1) == 2
        log = group[1].state.log
        assert log.stamp_at(LogIndex(2)) - log.stamp_at(LogIndex(1)) <= group[1].now_ms - granted_ms

    def test_one_whose_append_is_rejected_says_nothing_of_it(self) -> None:
        """As above, where the leader in between writes its no-op."""
        group = Several(configuration(range(3)), (entry(1, 1),))
        assert group.campaign(0, 1, 2)
        group.beat(0, 1, 2)
        lead_for(group, 0, 40, 2)
        group[0].propose(b"only member 0 has this")
        group.carry(0)
        assert group.campaign(1, 2)
        granted_ms, known_ms = group[1].now_ms, group[1].state.log_time_ms
        group[1].propose(b"grant a lease")
        group.carry(1)
        lease = group[1].state.log.last
        ahead = append(group[1].state.current_term + 1, EntryId(group[0].state.log.last.term, lease.index + 1))
        group[1].ask(replace(ahead, log_time_ms=known_ms + 50_000), 0)
        assert group.campaign(1, 2)
        group.beat(1, 2)
        log = group[1].state.log
        assert log.matches(lease)
        assert log.last_stamp_ms - log.stamp_at(lease.index) <= group[1].now_ms - granted_ms

    @pytest.mark.long
    def test_time_passes_though_each_was_cut_off_while_the_one_before_led(self) -> None:
        """Nobody writes, and a lease of somebody who died is to end."""
        group = Several(configuration(range(3)))
        assert group.campaign(0, 1, 2)
        began_ms = group[0].now_ms
        leads, hears, cut_off = 0, 1, 2
        for _ in range(30):
            lead_for(group, leads, 42, hears, entry_due_ms=10**9)
            new, other = cut_off, hears
            if not group.campaign(new, other):  # it lacks an entry
                new, other = other, new
                assert group.campaign(new, other)
            leads, hears, cut_off = new, other, leads
        assert group[leads].state.log_time_ms >= (group[0].now_ms - began_ms) / 4


def lead_for(group: Several, leader: int, beats_count: int, *to: int, entry_due_ms: int | None = None) -> None:
    """So many heartbeats, which only these hear."""
    for _ in range(beats_count):
        group.wait(BEAT_MS)
        group[leader].beat(entry_due_ms=entry_due_ms)
        group.carry(leader, *to)
