"""Snapshots in the Raft core (Raft §7, Fig. 13): compaction, restart, and a follower that installs a snapshot.

The tests feed events to one core. `offer(...)` is a leader's InstallSnapshot message, which only names a snapshot, and
`peer.stored(...)` reports that a snapshot file is durable. The log's *base* is its last compacted entry.
"""

from __future__ import annotations

import pytest

from raft_actors.core.effects import (
    CommitAdvanced,
    Compact,
    ConfigurationChanged,
    DropReason,
    DropRequest,
    FetchSnapshot,
    Persist,
    Reset,
    SendReply,
    StateReplaced,
)
from raft_actors.core.events import CompactionRequested, PeerStarted, ReleaseRequested
from raft_actors.core.messages import AppendEntriesReply, InstallSnapshotReply
from raft_actors.core.snapshotting import snapshot_of
from raft_actors.core.types import GENESIS_ID, EntryId, Role
from tests.support.core.builders import (
    Peer,
    append,
    compacted_leader,
    configuration,
    entry,
    follower,
    last_of,
    leader,
    log_of,
    offer,
    only,
    pre_candidate,
    reply,
    restored,
    snapshot,
    some,
    steady_state_leader,
)

pytestmark = pytest.mark.quick

TEN = log_of(*[1] * 10)


class TestCompaction:
    """ "Once a server completes writing a snapshot, it may delete all log entries up through the last included index"
    (Raft §7). We keep those since the snapshot before."""

    def test_the_first_snapshot_compacts_nothing(self):
        peer = steady_state_leader(log=TEN)
        effects = peer.stored(snapshot(1, 5))
        assert not some(effects, Compact)
        assert peer.state.log.base == GENESIS_ID
        assert peer.state.snapshot == snapshot(1, 5)

    def test_the_second_snapshot_compacts_up_to_the_first(self):
        peer = steady_state_leader(log=TEN)
        peer.stored(snapshot(1, 5))
        assert only(peer.stored(snapshot(1, 9)), Compact).to == 5
        assert peer.state.log.base == EntryId(1, 5)
        assert peer.state.log.entry_at(6) == TEN[5]

    def test_on_request_the_log_is_compacted_up_to_the_newest_snapshot(self):
        peer, request = steady_state_leader(log=TEN), CompactionRequested(now_ms=0)
        assert not some(peer.do(request), Compact), "there is no snapshot"
        peer.stored(snapshot(1, 9))
        assert only(peer.do(request), Compact).to == 9
        assert (peer.state.log.base, peer.state.log.entry_at(10)) == (EntryId(1, 9), TEN[9])
        assert not some(peer.do(request), Compact)

    def test_a_release_drops_covered_entries_from_memory_only(self):
        peer = compacted_leader()
        assert peer.do(ReleaseRequested(now_ms=0)) == [], "the files stay"
        assert (peer.state.log.base, peer.state.log.entry_at(9)) == (EntryId(1, 8), TEN[8])
        assert only(peer.stored(snapshot(1, 10)), Compact).to == 8

    def test_a_leader_keeps_in_memory_what_a_member_lacks(self):
        peer = leader(log=TEN)
        peer.sync()
        peer.accepted(1)
        peer.stored(snapshot(1, 8))
        peer.do(ReleaseRequested(now_ms=0))
        assert (peer.state.snapshot, peer.state.log.base) == (snapshot(1, 8), GENESIS_ID)

    def test_a_member_without_a_leader_keeps_its_log_in_memory(self):
        peer = restored(log=TEN, taken=snapshot(1, 8))
        peer.do(ReleaseRequested(now_ms=0))
        assert peer.state.log.base == GENESIS_ID

    def test_an_older_or_equal_snapshot_changes_nothing(self):
        peer = compacted_leader()
        for index in (3, 7, 8):
            assert peer.stored(snapshot(1, index)) == []
        assert peer.state.snapshot == snapshot(1, 8)

    def test_terms_that_begin_before_the_base_are_still_known(self):
        peer = steady_state_leader(log=log_of(1, 1, 3, 3, 3, 4))
        peer.stored(snapshot(3, 4))
        peer.stored(snapshot(4, 6))
        log = peer.state.log
        assert log.last_at_or_before(5, 3) == EntryId(3, 5)
        assert log.last_at_or_before(5, 2) == EntryId(3, 4), "the base, when nothing else is left"
        assert log.size_bytes == sum(log.entry_at(index).size_bytes for index in range(5, log.last.index + 1))

    def test_time_continues_from_the_base(self):
        peer = restored(1, taken=snapshot(2, 7, stamp_ms=5_000, members=configuration([0])), base=EntryId(2, 7), term=2)
        assert peer.state.log.last_stamp_ms == 5_000

    def test_a_configuration_that_is_committed_is_not_taken_back(self):
        change = configuration(range(3), [3])
        peer = follower(log=(*log_of(1), entry(1, 2, change), *log_of(1, 1, after=2)), commit=4)
        peer.stored(snapshot(1, 3, members=change, placed=EntryId(1, 2)))
        peer.stored(snapshot(1, 4, members=change, placed=EntryId(1, 2)))
        assert peer.state.configurations.in_force == change
        assert peer.state.configurations.before is None


class TestSnapshotMetadata:
    """`snapshot_of` describes a snapshot at an entry, with the configuration in force there."""

    FIRST, SECOND = configuration(range(3), [3]), configuration(range(4))

    def changing(self) -> Peer:
        """Configurations at 2 and 5, eight of nine entries committed."""
        log = (
            *log_of(1),
            entry(1, 2, self.FIRST),
            *log_of(1, 1, after=2),
            entry(2, 5, self.SECOND),
            *log_of(2, after=5),
        )
        log = (*log, *(entry(2, index, stamp_ms=index) for index in (7, 8, 9)))
        return follower(log=log, term=2, commit=8)

    @pytest.mark.parametrize("index", range(1, 9))
    def test_a_snapshot_has_the_newest_configuration_at_or_before_its_entry(self, index):
        peer = self.changing()
        term, stamp_ms = (1 if index < 5 else 2), (index if index > 6 else 0)
        if index < 2:
            expected = snapshot(term, index)
        elif index < 5:
            expected = snapshot(term, index, members=self.FIRST, placed=EntryId(1, 2))
        else:
            expected = snapshot(term, index, members=self.SECOND, placed=EntryId(2, 5), stamp_ms=stamp_ms)
        assert snapshot_of(peer.state, EntryId(term, index)) == expected

    @pytest.mark.parametrize("last", [EntryId(2, 9), EntryId(2, 10), EntryId(1, 8), EntryId(3, 8), GENESIS_ID])
    def test_there_is_no_snapshot_of_an_uncommitted_or_missing_entry(self, last):
        assert snapshot_of(self.changing().state, last) is None

    def test_a_compacted_configuration_comes_from_the_newest_snapshot(self):
        peer = self.changing()
        for index, term in ((6, 2), (7, 2)):
            peer.stored(snapshot_of(peer.state, EntryId(term, index)))
        assert peer.state.log.base == EntryId(2, 6)
        assert snapshot_of(peer.state, EntryId(2, 8)) == snapshot(
            2, 8, members=self.SECOND, placed=EntryId(2, 5), stamp_ms=8
        )
        assert snapshot_of(peer.state, EntryId(2, 5)) is None, "below the base nothing is known any more"

    def test_after_a_restart_the_configuration_comes_from_the_snapshot(self):
        meta = snapshot(1, 4, members=self.FIRST, placed=EntryId(1, 2))
        peer = restored(taken=meta, base=meta.last, log=log_of(1, 1, after=4))
        peer.ask(append(1, EntryId(1, 6), commit=6))
        assert snapshot_of(peer.state, EntryId(1, 6)) == snapshot(1, 6, members=self.FIRST, placed=EntryId(1, 2))

    def test_without_changes_the_configuration_is_that_of_the_genesis(self):
        peer = compacted_leader()
        assert snapshot_of(peer.state, EntryId(1, 10)) == snapshot(1, 10)

    @pytest.mark.parametrize(
        ("index", "placed"),
        [(0, GENESIS_ID), (3, EntryId(1, 4)), (3, EntryId(1, -1))],
        ids=["no entry", "a later configuration", "a configuration before the genesis"],
    )
    def test_a_snapshot_must_cover_an_entry_and_its_own_configuration(self, index, placed):
        with pytest.raises(ValueError, match="a snapshot must cover at least one entry"):
            snapshot(1, index, placed=placed)


class TestAStart:
    """Recovery hands over the newest good snapshot and the log that continues it."""

    def test_entries_covered_by_the_snapshot_are_committed(self):
        peer = restored(taken=snapshot(1, 8), base=EntryId(1, 4), log=TEN[4:])
        assert peer.state.commit_index == 8
        assert peer.state.log.base == EntryId(1, 4)
        assert peer.state.durable_index == 10

    def test_the_snapshots_configuration_holds_unless_the_log_has_a_newer_one(self):
        older, newer = configuration(range(4)), configuration(range(5))
        meta = snapshot(1, 3, members=older, placed=EntryId(1, 2))
        log = (entry(1, 2, older), *log_of(1, 1, after=2))
        assert restored(taken=meta, base=EntryId(1, 1), log=log).state.configurations.in_force == older
        log = (*log, entry(1, 5, newer))
        state = restored(taken=meta, base=EntryId(1, 1), log=log).state
        assert state.configurations.in_force == newer
        assert state.configurations.before == older

    @pytest.mark.parametrize(
        ("taken", "drops_covered", "base"), [(snapshot(1, 8), True, 8), (snapshot(1, 8), False, 0), (None, True, 0)]
    )
    def test_a_start_drops_entries_only_on_request_and_only_those_that_a_snapshot_covers(
        self, taken, drops_covered, base
    ):
        peer = restored(taken=taken, log=TEN)
        assert peer.do(PeerStarted(now_ms=peer.now_ms, drops_covered=drops_covered)) == [], "the files stay"
        assert (peer.state.log.base.index, peer.state.log.last) == (base, EntryId(1, 10))

    def test_a_log_that_contradicts_the_snapshot_fails_an_assertion(self):
        with pytest.raises(AssertionError, match="a log from"):
            restored(taken=snapshot(2, 4), base=GENESIS_ID, log=log_of(1, 1, 1, 1, 1))


class TestTheReceiver:
    """Raft Fig. 13, InstallSnapshot RPC, receiver implementation."""

    def test_rule_1_an_offer_with_an_earlier_term_is_rejected(self):
        peer = follower(log=TEN, term=5)
        effects = peer.ask(offer(4, snapshot(1, 20)))
        answer = reply(effects, InstallSnapshotReply)
        assert (answer.term, answer.match_index) == (5, 0)
        assert not some(effects, FetchSnapshot)

    def test_a_leader_is_followed(self):
        peer = restored(log=TEN)
        peer.ask(offer(7, snapshot(6, 20)), 2)
        assert (peer.state.current_term, peer.state.leader_hint, peer.state.role) == (7, 2, Role.FOLLOWER)

    def test_a_snapshot_beyond_the_log_is_fetched(self):
        peer = follower(log=TEN, commit=7)
        effects = peer.ask(offer(2, snapshot(1, 20), beat=9))
        fetch = only(effects, FetchSnapshot)
        assert fetch.snapshot == snapshot(1, 20)
        assert fetch.after == only(effects, Persist).seq, "the term in which it was offered has to be durable before"
        answer = reply(effects, InstallSnapshotReply)
        assert (answer.match_index, answer.beat) == (7, 9)

    def test_rule_6_a_matching_log_is_retained_and_committed(self):
        """ "If existing log entry has same index and term as snapshot's last included entry, retain log entries
        following it and reply." """
        peer = follower(log=TEN, commit=2)
        effects = peer.ask(offer(1, snapshot(1, 6)))
        assert reply(effects, InstallSnapshotReply).match_index == 6
        assert only(effects, CommitAdvanced).commit_index == 6
        assert not some(effects, FetchSnapshot)
        assert peer.state.log.last.index == 10

    def test_an_offer_older_than_the_own_snapshot_changes_nothing(self):
        """A delayed offer must not roll the state back."""
        peer = restored(taken=snapshot(1, 8), base=EntryId(1, 8), term=1)
        effects = peer.ask(offer(1, snapshot(1, 5)))
        assert reply(effects, InstallSnapshotReply).match_index == 8
        assert peer.state.log.base == EntryId(1, 8)

    def test_rule_7_a_conflicting_log_is_discarded(self):
        """ "Discard the entire log"."""
        peer = follower(log=(*TEN, *log_of(2, 2, after=10)), term=3, commit=9)
        meta = snapshot(3, 11)
        peer.ask(offer(3, meta))
        effects = peer.stored(meta)
        assert only(effects, Persist).records == (Reset(base=EntryId(3, 11)),)
        assert only(effects, StateReplaced).snapshot == meta
        assert only(effects, CommitAdvanced).commit_index == 11
        assert only(effects, Compact).to == 11
        assert peer.state.log.last == EntryId(3, 11)

    def test_rule_8_the_snapshots_configuration_is_adopted(self):
        change = configuration(range(4))
        peer = follower(log=TEN)
        meta = snapshot(1, 20, members=change, placed=EntryId(1, 15))
        peer.ask(offer(1, meta))
        assert only(peer.stored(meta), ConfigurationChanged).index == 15
        assert peer.state.configurations.in_force == change

    def test_a_snapshot_is_acknowledged_after_the_log_reset_is_durable(self):
        peer = follower(log=TEN)
        meta = snapshot(1, 20)
        peer.ask(offer(1, meta))
        write = only(peer.stored(meta), Persist)
        effects = peer.ask(offer(1, meta))
        assert reply(effects, InstallSnapshotReply).match_index == 20
        assert only(effects, SendReply).after >= write.seq

    def test_the_log_continues_after_the_snapshot(self):
        peer = follower(log=TEN)
        meta = snapshot(1, 20)
        peer.stored(meta)
        effects = peer.ask(append(1, EntryId(1, 20), log_of(1, 1, after=20)))
        assert reply(effects, AppendEntriesReply).match_index == 22

    def test_older_writes_on_their_way_do_not_count_for_the_new_log(self):
        peer = follower(log=TEN)
        peer.ask(append(1, last_of(TEN), log_of(*[1] * 20, after=10)))
        pending = peer.state.write_seq
        peer.ask(offer(2, snapshot(2, 15)), 2)
        peer.stored(snapshot(2, 15))
        peer.sync(pending)
        assert peer.state.durable_index == 15

    @pytest.mark.parametrize(
        ("request_", "reason"),
        [
            (offer(1, snapshot(2, 20)), DropReason.MALFORMED),
            (offer(1, snapshot(0, 20)), DropReason.MALFORMED),
            (offer(1, snapshot(1, 20, members=configuration([], [1]))), DropReason.MALFORMED),
            (offer(1, snapshot(1, 20, placed=EntryId(2, 3))), DropReason.MALFORMED),
            (offer(2, snapshot(2, 5)), DropReason.CONFLICTS_WITH_COMMITTED),
            (offer(1, snapshot(1, 20, placed=EntryId(0, 20))), DropReason.MALFORMED),
            (offer(1, snapshot(1, 20, placed=EntryId(1, 0))), DropReason.MALFORMED),
            (offer(1, snapshot(1, 20, stamp_ms=-1)), DropReason.MALFORMED),
            (offer(1, snapshot(1, 20, stamp_ms=2**63 - 1)), DropReason.MALFORMED),
            (offer(1, snapshot(1, 2**64 - 1)), DropReason.MALFORMED),
        ],
        ids=[
            *(
                "term above the leader's",
                "term of the genesis",
                "no voters",
                "configuration of a later term",
                "differs",
            ),
            *(
                "another configuration at its end",
                "a genesis of a term",
                "time before ours",
                "no time left",
                "no index left",
            ),
        ],
    )
    def test_an_impossible_offer_is_dropped(self, request_, reason):
        peer = follower(log=TEN, commit=8)
        before = peer.state.log.last
        effects = peer.ask(request_)
        assert only(effects, DropRequest).reason is reason
        assert not some(effects, FetchSnapshot)
        assert peer.state.log.last == before

    def test_a_term_below_that_of_what_is_committed_is_dropped(self):
        peer = follower(log=log_of(5, 5), term=5, commit=2)
        assert only(peer.ask(offer(5, snapshot(2, 20))), DropRequest).reason is DropReason.MALFORMED

    def test_installing_a_snapshot_ends_a_campaign(self):
        """The snapshot's configuration may no longer list this member."""
        peer = pre_candidate(follower(log=TEN))
        peer.stored(snapshot(1, 20))
        assert peer.state.role is Role.FOLLOWER

    def test_state_replaced_comes_before_commit_advanced_and_compact(self):
        """Otherwise the peer, which performs effects in order, would look for entries that are gone."""
        effects = follower(log=TEN).stored(snapshot(1, 20))
        kinds = [type(effect) for effect in effects]
        assert kinds.index(StateReplaced) < kinds.index(CommitAdvanced) < kinds.index(Compact)

    def test_a_second_leader_of_the_term_is_dropped(self):
        peer = follower(log=TEN, leader=1)
        assert only(peer.ask(offer(1, snapshot(1, 20)), 2), DropRequest).reason is DropReason.SECOND_LEADER


class TestTheLogChangesDuringAFetch:
    """What a fetched snapshot does to the log is decided only when the snapshot is durable."""

    def test_entries_acknowledged_during_the_fetch_are_kept(self):
        """A new leader has sent entries beyond the snapshot in the meantime."""
        peer = follower(log=TEN)
        meta = snapshot(1, 15)
        peer.ask(offer(1, meta))
        peer.ask(append(2, last_of(TEN), (*log_of(*[1] * 5, after=10), *log_of(2, 2, after=15)), commit=12), 2)
        effects = peer.stored(meta)
        assert not some(effects, Persist)
        assert not some(effects, StateReplaced)
        assert peer.state.log.last == EntryId(2, 17)
        assert peer.state.snapshot == meta

    def test_entries_covered_by_the_snapshot_become_committed(self):
        peer = follower(log=TEN)
        peer.ask(append(2, last_of(TEN), log_of(*[1] * 5, after=10)), 2)
        effects = peer.stored(snapshot(1, 15))
        assert only(effects, CommitAdvanced).commit_index == 15
        assert not some(effects, Persist)

    def test_a_snapshot_that_contradicts_committed_entries_is_ignored(self):
        peer = follower(log=TEN, commit=10, term=3)
        assert peer.stored(snapshot(3, 9)) == []
        assert peer.state.snapshot is None

    def test_a_stored_snapshot_does_not_advance_a_leaders_commit_index(self):
        """The member began the fetch as a follower, and has been elected since."""
        peer = steady_state_leader(log=TEN)
        peer.propose()
        assert peer.stored(snapshot(2, peer.state.log.last.index)) == []
        assert peer.state.commit_index < peer.state.log.last.index


class TestAppendEntriesBelowTheBase:
    """Compacted entries were committed, so a follower treats them as matching."""

    def compacted(self) -> Peer:
        return restored(taken=snapshot(1, 8), base=EntryId(1, 8), log=log_of(1, 1, after=8))

    def test_a_heartbeat_from_the_genesis_is_taken(self):
        effects = self.compacted().ask(append(1, GENESIS_ID))
        assert reply(effects, AppendEntriesReply).success is True

    def test_entries_covered_by_the_snapshot_are_skipped(self):
        peer = self.compacted()
        effects = peer.ask(append(1, EntryId(1, 5), log_of(*[1] * 7, after=5)))
        assert reply(effects, AppendEntriesReply).match_index == 12
        assert only(effects, Persist).records[0].entries[0].index == 11

    def test_entries_that_end_before_the_base_change_nothing(self):
        peer = self.compacted()
        effects = peer.ask(append(1, EntryId(1, 2), log_of(1, 1, after=2)))
        assert reply(effects, AppendEntriesReply).match_index == 4
        assert not some(effects, Persist)

    def test_another_entry_at_the_base_is_rejected(self):
        effects = self.compacted().ask(append(2, EntryId(1, 7), (entry(2, 8), entry(2, 9))))
        assert only(effects, DropRequest).reason is DropReason.CONFLICTS_WITH_COMMITTED

    def test_a_rejection_gives_a_hint_within_the_remaining_log(self):
        peer = self.compacted()
        effects = peer.ask(append(3, EntryId(3, 30)))
        assert reply(effects, AppendEntriesReply).conflict == EntryId(1, 10)
