"""`ServerFeed` decides which committed entries a peer sends to its application next.

At most two calls are in flight. Each attachment of the application is an *epoch*, and answers from earlier epochs are
ignored. The log here has six entries, and two fit in one call.
"""

from __future__ import annotations

import pytest

from raft_actors.core.log import Log
from raft_actors.core.types import LogIndex
from raft_actors.peer.delivery.feed import CALLS_MAX, PROBE_INTERVAL_MS, ApplyCall, ServerFeed
from raft_actors.protocol.application_messages import (
    Applied,
    Epoch,
    Gap,
    HashPoint,
    LeadershipLost,
    Stopped,
    WrongEpoch,
)
from tests.support.core.builders import entry

EPOCH, OTHER = Epoch(b"e" * 16), Epoch(b"f" * 16)
SIX = [entry(1, index) for index in range(1, 7)]
LAST = LogIndex(len(SIX))
TWO_ENTRIES_BYTES = 2 * SIX[0].size_bytes


def feed_of(applied_index: int = 0, *, bytes_max: int = TWO_ENTRIES_BYTES, now_ms: int = 0) -> ServerFeed:
    feed = ServerFeed(now_ms=now_ms, bytes_max=bytes_max)
    feed.attach(EPOCH, LogIndex(applied_index))
    return feed


def next_call(feed: ServerFeed, commit_index: int = 6, now_ms: int = 0) -> ApplyCall:
    call = feed.next_call(Log(SIX), LogIndex(commit_index), now_ms)
    assert call is not None
    return call


def has_no_call(feed: ServerFeed, commit_index: int = 6) -> bool:
    return feed.next_call(Log(SIX), LogIndex(commit_index), 0) is None


def first_and_count(call: ApplyCall) -> tuple[int, int]:
    return call.first_index, len(call.entries)


def applied(index: int, *hash_points: HashPoint) -> Applied:
    return Applied(applied_index=LogIndex(index), state_hash=b"", hash_points=hash_points)


class TestOrder:
    def test_two_consecutive_calls_may_be_in_flight(self) -> None:
        feed = feed_of()
        assert [first_and_count(next_call(feed)) for _ in range(CALLS_MAX)] == [(1, 2), (3, 2)]
        assert has_no_call(feed)

    def test_an_answer_allows_another_call(self) -> None:
        feed = feed_of()
        first = next_call(feed)
        next_call(feed)
        assert feed.answered(first.call_id, applied(2), LAST, 0) == ()
        assert feed.applied_index == 2
        assert first_and_count(next_call(feed)) == (5, 2)

    def test_only_what_is_committed_is_sent(self) -> None:
        feed = feed_of()
        assert first_and_count(next_call(feed, commit_index=1)) == (1, 1)
        assert has_no_call(feed, commit_index=1)

    def test_the_feed_starts_after_the_applications_applied_index(self) -> None:
        assert first_and_count(next_call(feed_of(4))) == (5, 2)

    def test_an_application_that_is_ahead_of_a_restarted_peer_waits(self) -> None:
        feed = feed_of(5)
        assert has_no_call(feed, commit_index=3)
        assert first_and_count(next_call(feed)) == (6, 1)

    def test_one_entry_above_the_limit_travels_alone(self) -> None:
        assert first_and_count(next_call(feed_of(bytes_max=1))) == (1, 1)

    def test_reordered_answers_do_not_lower_the_applied_index(self) -> None:
        feed = feed_of()
        first, second = next_call(feed), next_call(feed)
        feed.answered(second.call_id, applied(4), LAST, 0)
        feed.answered(first.call_id, applied(2), LAST, 0)
        assert feed.applied_index == 4


class TestGap:
    def test_after_a_gap_entries_are_resent_from_the_applied_index(self) -> None:
        feed = feed_of()
        first, second = next_call(feed), next_call(feed)
        feed.answered(second.call_id, Gap(applied_index=LogIndex(0)), LAST, 0)
        assert first_and_count(next_call(feed)) == (1, 2)
        feed.answered(first.call_id, applied(2), LAST, 0)
        assert feed.applied_index == 0, "the call before the gap counts for nothing"


class TestEpochs:
    def test_answers_of_an_earlier_epoch_are_ignored(self) -> None:
        feed = feed_of()
        call = next_call(feed)
        feed.attach(OTHER, LogIndex(0))
        feed.answered(call.call_id, applied(2), LAST, 0)
        assert feed.applied_index == 0
        assert next_call(feed).epoch == OTHER

    def test_a_lost_call_of_an_earlier_epoch_does_not_detach_the_application(self) -> None:
        feed = feed_of()
        call = next_call(feed)
        feed.attach(OTHER, LogIndex(0))
        feed.lost(call.call_id, 0)
        assert feed.epoch == OTHER

    @pytest.mark.parametrize("how", ["lost", "wrong epoch"])
    def test_the_application_is_gone_until_it_attaches_again(self, how: str) -> None:
        feed = feed_of()
        call = next_call(feed)
        if how == "lost":
            feed.lost(call.call_id, 100)
        else:
            feed.answered(call.call_id, WrongEpoch(), LAST, 100)
        assert feed.epoch is None
        assert has_no_call(feed)
        assert feed.absent_ms(350) == 250
        feed.attach(OTHER, LogIndex(0))
        assert feed.absent_ms(400) == 0

    def test_a_stopped_state_machine_is_reported(self) -> None:
        feed = feed_of()
        stopped = Stopped(index=LogIndex(1), why="KeyError")
        assert feed.answered(next_call(feed).call_id, stopped, LAST, 0) == stopped

    def test_hash_points_are_passed_on(self) -> None:
        feed = feed_of()
        hash_point = HashPoint(index=LogIndex(2), state_hash=b"c")
        assert feed.answered(next_call(feed).call_id, applied(2, hash_point), LAST, 0) == (hash_point,)


class TestProposals:
    """Which entries the application itself proposed."""

    def test_a_call_names_the_proposals_among_its_entries(self) -> None:
        feed = feed_of()
        for index, number in ((2, 41), (3, 42), (6, 43)):
            feed.appended(LogIndex(index), number)
        assert [next_call(feed).proposals, next_call(feed).proposals] == [{2: 41}, {3: 42}]

    def test_resent_entries_keep_their_proposal_numbers(self) -> None:
        feed = feed_of()
        feed.appended(LogIndex(1), 41)
        feed.answered(next_call(feed).call_id, Gap(applied_index=LogIndex(0)), LAST, 0)
        call = next_call(feed)
        assert call.proposals == {1: 41}
        feed.answered(call.call_id, applied(2), LAST, 0)
        assert feed.leadership_ended() is None, "an applied proposal is not lost"

    def test_proposals_are_reported_as_lost_when_leadership_ends(self) -> None:
        """Another leader may commit a different entry at the same index."""
        feed = feed_of()
        feed.appended(LogIndex(1), 41)
        feed.appended(LogIndex(2), 42)
        assert feed.leadership_ended() == LeadershipLost(epoch=EPOCH, proposals=(41, 42))
        assert next_call(feed).proposals == {}
        assert feed.leadership_ended() is None

    @pytest.mark.parametrize("gone_before", [True, False])
    def test_proposals_of_an_earlier_epoch_are_forgotten(self, gone_before: bool) -> None:
        """A new application starts its proposal numbers again."""
        feed = feed_of()
        feed.appended(LogIndex(1), 41)
        if gone_before:
            feed.detach(0)
        feed.attach(OTHER, LogIndex(0))
        assert next_call(feed).proposals == {}


class TestAbsence:
    def test_before_the_first_attachment_absence_counts_from_the_start(self) -> None:
        assert ServerFeed(now_ms=100, bytes_max=1).absent_ms(2100) == 2000

    def test_an_application_that_does_not_answer_counts_as_absent(self) -> None:
        feed = feed_of()
        next_call(feed, now_ms=100)
        next_call(feed, now_ms=200)
        assert feed.absent_ms(1100) == 1000

    def test_an_idle_application_is_probed_periodically(self) -> None:
        feed = feed_of(6)
        assert feed.probe(PROBE_INTERVAL_MS - 1) is None
        call = feed.probe(PROBE_INTERVAL_MS)
        assert call is not None
        assert first_and_count(call) == (7, 0)
        assert feed.probe(2 * PROBE_INTERVAL_MS) is None, "one at a time"
        feed.answered(call.call_id, applied(6), LAST, 2 * PROBE_INTERVAL_MS)
        assert feed.probe(2 * PROBE_INTERVAL_MS) is not None

    def test_there_is_no_probe_without_an_attached_application(self) -> None:
        assert ServerFeed(now_ms=0, bytes_max=1).probe(10 * PROBE_INTERVAL_MS) is None


class TestServedMs:
    def test_served_ms_is_unset_until_the_backlog_is_applied(self) -> None:
        feed, signs = feed_of(), []
        for index in (2, 4, 6):
            feed.answered(next_call(feed).call_id, applied(index), LAST, 100 * index)
            signs.append(feed.served_ms)
        assert signs == [None, None, 600]

    def test_a_busy_application_need_not_reach_the_end_of_a_growing_log(self) -> None:
        feed, signs = feed_of(), []
        for index in (2, 4, 6):
            feed.answered(next_call(feed).call_id, applied(index), LogIndex(index + 2), 100 * index)
            signs.append(feed.served_ms)
        assert signs == [None, 400, 600]

    def test_truncated_entries_are_not_waited_for(self) -> None:
        feed = feed_of()
        feed.answered(next_call(feed).call_id, applied(2), LAST, 100)
        feed.answered(next_call(feed).call_id, applied(4), LogIndex(4), 200)
        assert feed.served_ms == 200

    def test_served_ms_is_cleared_on_detach(self) -> None:
        feed = feed_of(4)
        feed.answered(next_call(feed).call_id, applied(6), LAST, 100)
        feed.detach(150)
        assert feed.served_ms is None


class TestEntryDueMs:
    def test_the_applications_due_time_counts_only_when_all_is_applied(self) -> None:
        """The application may need an entry at a certain log time, and an entry that it has not yet applied may
        suffice.
        """
        feed = feed_of()
        call = next_call(feed)
        assert feed.entry_due_ms(LogIndex(0)) is None
        feed.answered(
            call.call_id, Applied(applied_index=LogIndex(2), state_hash=b"", hash_points=(), next_due_ms=700), LAST, 0
        )
        assert feed.entry_due_ms(LogIndex(2)) == 700
        assert feed.entry_due_ms(LogIndex(3)) is None

    def test_the_due_time_is_forgotten_when_another_application_attaches(self) -> None:
        feed = feed_of()
        call = next_call(feed)
        feed.answered(
            call.call_id, Applied(applied_index=LogIndex(2), state_hash=b"", hash_points=(), next_due_ms=700), LAST, 0
        )
        feed.attach(OTHER, LogIndex(2))
        assert feed.entry_due_ms(LogIndex(2)) is None
