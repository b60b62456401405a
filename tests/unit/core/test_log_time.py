"""Log time in the Raft core: the clock that leaders stamp on entries, and by which leases expire.

Log time must never run faster than real time, must continue across leader changes, and must stop while clients cannot
renew their leases. The tests feed events to one core, or to `Several` cores, with a manual clock.
"""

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
    offer,
    rejection,
    requests,
    snapshot,
    steady_state_leader,
)
from tests.support.core.several import Several

pytestmark = pytest.mark.quick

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
    def test_a_follower_keeps_the_highest_time_from_its_leader(self) -> None:
        peer = follower()
        peer.ask(append(1, log_time_ms=700))
        peer.ask(append(1, log_time_ms=500))  # a late one
        peer.wait(5_000)
        assert peer.state.log_time_ms == 700

    def test_a_leaders_time_counts_only_if_the_last_entries_match(self) -> None:
        """Another leader may have stamped that entry by a lower time."""
        peer = follower(log=(entry(1, 1, stamp_ms=30), entry(1, 2, stamp_ms=40)))
        peer.ask(append(2, EntryId(1, 1), log_time_ms=700), 2)  # it may lack the second entry
        peer.ask(append(2, EntryId(2, 2), log_time_ms=700), 2)  # now the logs match
        assert peer.state.log_time_ms == 0
        peer.ask(append(2, EntryId(1, 2), log_time_ms=90), 2)
        assert peer.state.log_time_ms == 90

    def test_a_snapshot_offer_also_carries_the_time(self) -> None:
        """A lagging member receives nothing but offers."""
        peer = follower()
        peer.ask(offer(1, snapshot(1, 9, stamp_ms=40), log_time_ms=700))
        assert peer.state.log_time_ms == 700

    def test_the_time_of_a_former_leader_is_ignored(self) -> None:
        peer = follower(term=3)
        peer.ask(append(2, log_time_ms=700), 2)
        assert peer.state.log_time_ms == 0

    def test_a_time_that_could_overflow_is_malformed(self) -> None:
        peer = follower()
        assert rejection(peer.ask(append(1, log_time_ms=COUNT_MAX + 1))) is DropReason.MALFORMED
        assert rejection(peer.ask(offer(1, snapshot(1, 9), log_time_ms=COUNT_MAX + 1))) is DropReason.MALFORMED


class TestNewLeader:
    """Time does not stand still in a store where nobody writes and the leader changes."""

    def test_a_new_leader_continues_from_the_highest_time_that_it_heard(self) -> None:
        peer = follower(log=(entry(1, 1, stamp_ms=30),), commit=1)
        peer.ask(append(1, EntryId(1, 1), log_time_ms=700))
        elected(peer)
        assert peer.newest_append(1).log_time_ms == 700
        peer.beat()
        peer.wait(50).propose()
        assert peer.state.log.last_stamp_ms == 750

    def test_time_stands_still_until_the_leaders_server_takes_commands(self) -> None:
        peer = leader(log=(entry(1, 1, stamp_ms=30),))
        peer.wait(50).propose()
        peer.wait(50).do(HeartbeatDue(now_ms=peer.now_ms, served_ms=None))
        assert peer.state.log_time_ms == 30

    def test_a_time_heard_with_another_last_entry_is_ignored(self) -> None:
        peer = follower(log=(entry(1, 1, stamp_ms=30),), commit=1)
        peer.ask(append(1, EntryId(1, 1), log_time_ms=700))
        peer.ask(offer(1, snapshot(1, 9, stamp_ms=800), log_time_ms=900))  # the snapshot has not arrived yet
        elected(peer)
        assert peer.newest_append(1).log_time_ms == 30

    def test_after_a_restart_time_continues_from_the_last_entry(self) -> None:
        assert leader(log=(entry(1, 1, stamp_ms=30),)).state.log_time_ms == 30


class TestLeader:
    def test_heartbeats_advance_and_carry_the_time(self) -> None:
        peer = steady_state_leader()
        assert beats(peer, 10) == 10 * BEAT_MS
        assert peer.newest_append(1).log_time_ms == peer.state.log_time_ms

    def test_snapshot_offers_carry_the_time(self) -> None:
        peer = compacted_leader()
        peer.hello(2, 2)  # member 2 announces that it has restarted
        peer.beat()
        request = peer.newest_append(2)
        peer.answer(append_reply(request, success=False, conflict=EntryId(1, 3)), 2, to=peer.newest(2), start=2)
        message = requests(peer.wait(BEAT_MS).beat(), InstallSnapshot)[2]
        assert message.log_time_ms == peer.state.log_time_ms == BEAT_MS

    def test_a_delayed_event_does_not_turn_time_back(self) -> None:
        peer = steady_state_leader()
        beats(peer, 1)
        known_ms = peer.state.log_time_ms
        peer.wait(-50).propose()
        assert (peer.state.log_time_ms, peer.state.log.last_stamp_ms) == (known_ms, known_ms)


class TestPauses:
    """A period in which no client could renew must not expire leases."""

    def test_a_pause_of_all_members_adds_at_most_the_maximum_gap(self) -> None:
        """The leader either resumes first, or handles queued answers before it reads its clock."""
        for answers_first in (False, True):
            peer = steady_state_leader()
            peer.wait(BEAT_MS).beat()
            before_ms = peer.state.log_time_ms
            peer.wait(20_000)
            if answers_first:
                peer.accepted(1)
            peer.propose()
            assert peer.state.log.last_stamp_ms <= before_ms + GAP_MAX_MS

    def test_a_pause_of_the_only_member_adds_at_most_the_maximum_gap(self) -> None:
        peer = leader(1)
        peer.wait(20_000).beat()
        assert peer.state.log_time_ms == GAP_MAX_MS

    def test_silent_followers_add_at_most_the_maximum_gap(self) -> None:
        """The leader is awake: time passes for a while, then stands, and the wait is not made up for."""
        peer = steady_state_leader()
        beats(peer, 1)
        assert beats(peer, 9, answered=False) == GAP_MAX_MS
        assert isinstance(peer.newest(1).envelope.message, AppendEntries)
        peer.accepted(1)
        assert beats(peer, 10) == 10 * BEAT_MS


class TestAnEntryThatIsDue:
    """In an idle store, the leader appends a no-op when a lease or key is due to expire."""

    def test_a_no_op_is_appended_when_log_time_reaches_the_due_time(self) -> None:
        peer = steady_state_leader()
        due_ms = peer.state.log_time_ms + 2 * BEAT_MS
        for beat, last_index in ((1, 0), (2, 1)):
            effects = peer.wait(BEAT_MS).beat(entry_due_ms=due_ms)
            assert peer.state.log.last.index == last_index, f"heartbeat {beat}"
            for member in (1, 2):
                peer.accepted(member)
        assert set(requests(effects, AppendEntries)) == {1, 2}
        made = peer.state.log.entry_at(1)
        assert (made.payload, made.stamp_ms) == (Noop(), due_ms)

    def test_no_entry_is_appended_while_no_majority_answers(self) -> None:
        """Time stands still for those who could not renew."""
        peer = steady_state_leader()
        due_ms = peer.state.log_time_ms + GAP_MAX_MS + 1
        for _ in range(2 * GAP_MAX_MS // BEAT_MS):
            peer.wait(BEAT_MS).beat(entry_due_ms=due_ms)
        assert peer.state.log.last.index == 0

    def test_a_follower_appends_no_entry(self) -> None:
        peer = follower()
        peer.ask(append(1, log_time_ms=700))
        assert not requests(peer.wait(BEAT_MS).beat(entry_due_ms=1), AppendEntries)
        assert peer.state.log.last.index == 0

    def test_periodic_no_ops_preserve_the_time_for_the_next_leader(self) -> None:
        peer = steady_state_leader()
        stamps = []
        for _ in range(2 * KEPT_MS // BEAT_MS + 2):
            peer.wait(BEAT_MS).beat(entry_due_ms=100 * KEPT_MS)
            for member in (1, 2):
                peer.accepted(member)
            stamps.append(peer.state.log.last_stamp_ms)
        assert [*dict.fromkeys(stamps)] == [0, 17 * BEAT_MS, 34 * BEAT_MS]


class TestSeveralLeaders:
    """Between two entries of a log no more time passes than clocks show, and it does pass."""

    def test_a_leader_that_lacks_the_last_entry_does_not_age_it(self) -> None:
        """Member 1 grants a lease at a low log time.

        The next leader, member 0, lacks that entry and has a higher time.
        """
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

    def test_a_leader_whose_append_is_rejected_does_not_age_the_last_entry(self) -> None:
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
        """The store is idle, and a dead client's lease must still expire."""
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
    """Runs the given number of heartbeats, delivered only to the members in `to`."""
    for _ in range(beats_count):
        group.wait(BEAT_MS)
        group[leader].beat(entry_due_ms=entry_due_ms)
        group.carry(leader, *to)
