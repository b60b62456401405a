"""When the leader commits an entry (Raft §5.4.2), and why it never counts copies of an earlier term's entry.

The tests feed events to one core, member 0. `peer.accepted(n)` plays member n's acknowledgement, and `peer.sync()` the
leader's own disk. `steady_state_leader()` has replicated and committed its whole log.
"""

from __future__ import annotations

import pytest

from raft_actors.core.effects import CommitAdvanced, Dropped, DropReason, Effect, SendReply
from raft_actors.core.messages import AppendEntries, Message, RequestVote, RequestVoteReply
from raft_actors.core.types import EntryId
from tests.support.core.builders import (
    append,
    elected,
    follower,
    leader,
    log_of,
    only,
    reply,
    requests,
    restored,
    some,
    steady_state_leader,
)

pytestmark = pytest.mark.quick


def the_reply(effects: list[Effect]) -> Message:
    return only(effects, SendReply).envelope.message


class TestCountingReplicas:
    """ "A log entry is committed once the leader that created the entry has replicated it on a majority." """

    @pytest.mark.parametrize("size", range(1, 8))
    def test_exactly_a_majority_commits_for_every_group_size(self, size: int) -> None:
        """Half of an even number is no majority."""
        peer = steady_state_leader(size)
        peer.propose()
        peer.sync()
        for copies in range(1, size // 2 + 1):  # beside its own
            assert peer.state.commit_index == 0
            peer.accepted(copies)
        assert peer.state.commit_index == 1

    def test_a_single_member_commits_only_durable_entries(self) -> None:
        """A single member is its own majority, and no other disk holds the entry."""
        peer = leader(1)
        assert not some(peer.propose(), CommitAdvanced)
        assert only(peer.sync(), CommitAdvanced) == CommitAdvanced(commit_index=1)

    def test_the_leaders_own_copy_counts_only_when_it_is_durable(self) -> None:
        """Dissertation §10.2.1: the leader and one other crash, and both copies must be there."""
        peer = steady_state_leader()
        peer.propose()
        assert not some(peer.accepted(1), CommitAdvanced)
        assert only(peer.sync(), CommitAdvanced) == CommitAdvanced(commit_index=1)

    def test_followers_can_commit_an_entry_before_the_leaders_copy_is_durable(self) -> None:
        peer = steady_state_leader()
        peer.propose()
        peer.accepted(1)
        assert only(peer.accepted(2), CommitAdvanced) == CommitAdvanced(commit_index=1)

    def test_one_member_that_answers_twice_is_one_copy(self) -> None:
        peer = steady_state_leader(5)
        peer.propose()
        peer.sync()
        request = peer.newest(1)
        peer.accepted(1, request)
        peer.accepted(1, request)
        assert peer.state.commit_index == 0

    def test_followers_learn_of_a_commit_with_the_next_message(self) -> None:
        peer = steady_state_leader()
        peer.propose()
        peer.sync()
        peer.accepted(1)
        assert requests(peer.beat(), AppendEntries)[1].leader_commit == 1

    def test_an_acknowledgement_from_a_wiped_disk_does_not_count(self) -> None:
        """Member 2 lost its disk, and with it any vote that it gave member 1 in a later term. If its answer counted,
        this leader could commit an entry that member 1 is about to overwrite."""
        peer = steady_state_leader()
        peer.propose()
        peer.sync()
        effects = peer.accepted(2, wiped=1)
        assert effects == [Dropped(sender=2, reason=DropReason.NOT_A_VOTER)]
        assert peer.state.commit_index == 0

    def test_a_restarted_member_loses_no_commit(self) -> None:
        """The leader forgets how much of the log a restarted follower holds, but keeps its commit index."""
        peer = steady_state_leader(log=log_of(1, 1))
        peer.hello(1, start=2)  # member 1 announces that it has restarted
        peer.hello(2, start=2)
        peer.sync()
        assert peer.state.commit_index == 3


class TestEntriesOfEarlierTerms:
    """ "Raft never commits log entries from previous terms by counting replicas." """

    def test_an_old_entry_is_not_committed_even_if_all_members_hold_it(self) -> None:
        """Only entries of the own term are committed by counting replicas (Raft Fig. 8)."""
        peer = leader(5, log=log_of(1, 2))
        peer.sync()
        old = append(3, entries=log_of(1, 2))  # the no-op, entry 3, has not arrived anywhere yet
        for member in range(1, 5):
            copy = restored(5, term=2, member=member)
            peer.answer(the_reply(copy.ask(old, 0)), member)
        assert peer.state.commit_index == 0

    def test_an_entry_of_the_current_term_commits_all_before_it(self) -> None:
        """ "Once an entry from the current term has been committed, then all prior entries are committed." """
        peer = leader(log=log_of(1, 2))
        peer.sync()
        assert only(peer.accepted(1), CommitAdvanced) == CommitAdvanced(commit_index=3)


class TestFigure8:
    """ "A time sequence showing why a leader cannot determine commitment using log entries from older terms." """

    def test_an_old_entry_on_a_majority_can_still_be_overwritten(self) -> None:
        """(a) S1 leads term 2 and copies entry 2 to S2. (b) S5 leads term 3 with another entry 2. (c) S1 leads term 4
        and copies its old entry 2 to S3: on a majority, and not committed. (d) S5 can still win and overwrite it.
        The paper's S1 to S5 are members 0 to 4."""
        old, rival = log_of(1, 2), log_of(1, 3)
        s1 = elected(restored(5, log=old, term=3))  # (c): votes of S2 and S3
        s1.sync()
        assert (s1.state.current_term, s1.state.log.last) == (4, EntryId(4, 3))
        s3 = restored(5, log=log_of(1), term=3, member=2)
        for copy, member in ((restored(5, log=old, term=3, member=1), 1), (s3, 2)):
            message = append(4, EntryId(1, 1), old[1:])  # the old entry travels without the new one behind it
            s1.answer(the_reply(copy.ask(message, 0)), member)
            copy.sync()
        assert s1.state.commit_index == 0

        # (d): S1 crashed. S5 may win with S2, S3 and S4: its last term, 3, is later than their 2.
        s5_asks = RequestVote(term=5, last_entry=EntryId(3, 2))
        assert reply(s3.ask(s5_asks, 4), RequestVoteReply).vote_granted
        s3.ask(append(5, EntryId(1, 1), rival[1:]), 4)
        assert s3.state.log.last == EntryId(3, 2)

    def test_with_an_entry_of_term_4_on_a_majority_s5_cannot_win(self) -> None:
        s1 = elected(restored(5, log=log_of(1, 2), term=3))
        s1.sync()
        voters = [restored(5, log=log_of(1), term=3, member=member) for member in (1, 2)]
        message = append(4, EntryId(1, 1), log_of(1, 2, 4)[1:])
        for member, voter in enumerate(voters, 1):
            s1.answer(the_reply(voter.ask(message, 0)), member)
        assert s1.state.commit_index == 3
        s5_asks = RequestVote(term=5, last_entry=EntryId(3, 2))
        assert not any(reply(voter.ask(s5_asks, 4), RequestVoteReply).vote_granted for voter in voters)


class TestDelayedCommitConsistency:
    """A follower that was away takes no commit index that the messages it accepted do not cover."""

    def test_a_heartbeat_that_overtakes_the_entries_commits_nothing_of_the_old_tail(self) -> None:
        peer = follower(log=log_of(1, 2, 2), term=2)
        peer.ask(append(5, EntryId(1, 1), commit=3), 2)
        assert peer.state.commit_index == 1
        peer.ask(append(5, EntryId(1, 1), log_of(1, 5, 5)[1:], commit=3), 2)
        assert (peer.state.commit_index, peer.state.log.last) == (3, EntryId(5, 3))
