"""Linearizable reads by read index in the Raft core (dissertation §6.4).

The leader confirms a read when a majority has answered a *round* of heartbeats sent after the read arrived. The tests
feed events to one core; `peer.accepted(n)` plays member n's answer.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import CommitAdvanced, Effect, ReadConfirmed, ReadRejected
from raft_actors.core.events import ReadAbandoned
from raft_actors.core.messages import AppendEntries, RequestVote
from raft_actors.core.types import EntryId
from tests.support.core.builders import (
    SETTINGS,
    Peer,
    append,
    append_reply,
    elected,
    follower,
    leader,
    log_of,
    only,
    requests,
    some,
    steady_state_leader,
)

pytestmark = pytest.mark.quick


def confirmed(effects: list[Effect]) -> list[tuple[int, int]]:
    """Returns (read id, read index) for each read that the effects confirm."""
    return [(read.read_id, read.read_index) for read in some(effects, ReadConfirmed)]


class TestARound:
    """A read is answered when a majority has answered messages sent after it arrived."""

    def test_a_read_starts_a_round_at_once(self) -> None:
        peer = steady_state_leader(log=log_of(1, 1))
        beats = requests(peer.read(), AppendEntries)
        assert set(beats) == {1, 2}
        assert {message.beat for message in beats.values()} == {peer.state.leading.beat}

    @pytest.mark.parametrize("size", range(1, 8))
    def test_exactly_a_majority_confirms_for_every_group_size(self, size: int) -> None:
        peer = steady_state_leader(size)
        found = confirmed(peer.read())
        for member in range(1, size // 2 + 1):
            assert found == []
            found = confirmed(peer.accepted(member))
        assert found == [(1, 0)]

    def test_the_index_is_the_commit_index_at_arrival(self) -> None:
        peer = steady_state_leader(log=log_of(1, 1))
        peer.read()
        peer.propose()
        peer.sync()
        effects = peer.accepted(2)  # its answer to the append commits entry 4, and confirms the round as well
        assert only(effects, CommitAdvanced).commit_index == 4
        assert confirmed(effects) == [(1, 3)]

    def test_a_rejection_is_an_answer_too(self) -> None:
        """A follower whose log lags still says that it is in our term."""
        peer = elected(follower(log=log_of(1, 1), commit=2))
        peer.read()
        assert confirmed(peer.rejected(1, EntryId(1, 1))) == [(1, 2)]

    def test_appends_confirm_as_well_as_heartbeats(self) -> None:
        peer = steady_state_leader()
        peer.read()
        peer.propose()
        assert confirmed(peer.accepted(1)) == [(1, 0)]

    def test_an_answer_from_before_the_read_confirms_nothing(self) -> None:
        """Held back by the network, or a duplicate, its number is that of an earlier round."""
        peer = steady_state_leader()
        peer.beat()
        late = peer.newest(1)
        peer.read()
        assert confirmed(peer.accepted(1, late)) == []
        assert confirmed(peer.accepted(1, late)) == []
        assert confirmed(peer.accepted(1)) == [(1, 0)]

    def test_one_member_that_answers_twice_is_no_majority(self) -> None:
        peer = steady_state_leader(5)
        peer.read()
        peer.accepted(1)
        assert confirmed(peer.accepted(1)) == []
        assert confirmed(peer.accepted(2)) == [(1, 0)]

    def test_the_answers_of_a_wiped_disk_confirm_nothing(self) -> None:
        peer = steady_state_leader()
        peer.read()
        assert confirmed(peer.accepted(1, wiped=1)) == []

    def test_a_later_round_replaces_a_lost_round(self) -> None:
        peer = steady_state_leader()
        peer.read()
        peer.beat()
        assert confirmed(peer.accepted(1)) == [(1, 0)]


class TestSharedRounds:
    """ "Reads that arrive during a round share the next." One round is under way at a time."""

    def test_reads_during_a_round_send_nothing_and_are_answered_together(self) -> None:
        peer = steady_state_leader()
        peer.read(1)
        first = peer.newest(1)
        assert peer.read(2) == []
        assert peer.read(3) == []
        effects = peer.accepted(1, first)
        assert confirmed(effects) == [(1, 0)]
        assert set(requests(effects, AppendEntries)) == {1, 2}
        assert confirmed(peer.accepted(2)) == [(2, 0), (3, 0)]

    def test_a_late_read_is_not_confirmed_by_the_round_before_it(self) -> None:
        peer = steady_state_leader()
        peer.read(1)
        first_to_1, first_to_2 = peer.newest(1), peer.newest(2)
        peer.read(2)
        assert confirmed(peer.accepted(1, first_to_1)) == [(1, 0)]
        assert confirmed(peer.accepted(2, first_to_2)) == []

    def test_an_abandoned_read_is_forgotten_and_the_next_round_starts(self) -> None:
        peer = steady_state_leader()
        peer.read(1)
        peer.read(2)
        effects = peer.do(ReadAbandoned(now_ms=peer.now_ms, read_id=1))
        assert set(requests(effects, AppendEntries)) == {1, 2}
        assert confirmed(peer.accepted(1)) == [(2, 0)]

    def test_a_read_that_is_abandoned_after_the_leader_stepped_down_is_answered_only_once(self) -> None:
        peer = steady_state_leader()
        peer.read(1)
        assert only(peer.ask(RequestVote(term=9, last_entry=EntryId(9, 9))), ReadRejected).read_id == 1
        assert peer.do(ReadAbandoned(now_ms=peer.now_ms, read_id=1)) == []

    def test_the_number_of_waiting_reads_is_bounded(self) -> None:
        peer = steady_state_leader(settings=replace(SETTINGS, reads_waiting_max=2))
        peer.read(1)
        peer.read(2)
        assert peer.read(3) == [ReadRejected(read_id=3, leader=0)]


class TestTheTrueCommitIndex:
    """ "If the leader has not yet marked an entry from its current term committed, it waits until it has done so." """

    def test_a_read_right_after_the_election_waits_for_the_no_op(self) -> None:
        """Entries 1 and 2 may be committed and acknowledged, and this leader doesn't know it yet."""
        peer = leader(log=log_of(1, 1))
        appends = {to: peer.newest(to) for to in (1, 2)}
        peer.read()
        assert confirmed(peer.accepted(1)) == []  # a majority is with us, but what is committed is not known
        peer.sync()
        effects = peer.accepted(2, appends[2])
        assert only(effects, CommitAdvanced).commit_index == 3
        assert confirmed(effects) == [(1, 3)]

    def test_the_read_index_is_at_least_the_end_of_the_log_at_the_election(self) -> None:
        peer = leader(log=log_of(1, 1))
        appends = {to: peer.newest(to) for to in (1, 2)}
        peer.sync()
        peer.read(1)
        peer.accepted(1, appends[1])
        peer.read(2)
        assert confirmed(peer.accepted(2)) == [(1, 3)]
        assert confirmed(peer.accepted(1)) == [(2, 3)]

    def test_no_entry_is_written_for_a_read_when_nothing_may_be_uncommitted(self) -> None:
        peer = elected(follower(log=log_of(1, 1), commit=2))
        peer.read()
        assert confirmed(peer.accepted(1)) == [(1, 2)]
        assert peer.state.log.last == EntryId(1, 2)

    def test_a_single_member_needs_only_its_own_disk(self) -> None:
        peer = leader(1, log=log_of(1, 1))
        assert confirmed(peer.read()) == []
        assert confirmed(peer.sync()) == [(1, 3)]
        assert confirmed(peer.read(2)) == [(2, 3)]


class TestNoAuthority:
    """A deposed leader serves no read, even if it does not know that it is deposed."""

    def test_a_follower_rejects_a_read_and_names_the_leader(self) -> None:
        assert follower(leader=2).read() == [ReadRejected(read_id=1, leader=2)]

    def test_a_new_term_rejects_waiting_reads(self) -> None:
        peer = steady_state_leader()
        peer.read(1)
        peer.read(2)
        effects = peer.ask(RequestVote(term=9, last_entry=EntryId(8, 8)))
        assert some(effects, ReadRejected) == [
            ReadRejected(read_id=1, leader=None),
            ReadRejected(read_id=2, leader=None),
        ]

    def test_check_quorum_rejects_waiting_reads(self) -> None:
        peer = steady_state_leader()
        peer.read()
        effects = peer.wait(SETTINGS.check_quorum_ms + 1).beat()
        assert only(effects, ReadRejected)

    def test_an_isolated_leader_confirms_no_read(self) -> None:
        peer = steady_state_leader()
        peer.read()
        assert not any(confirmed(peer.wait(100).beat()) for _ in range(10))

    def test_an_answer_of_a_later_term_deposes_and_does_not_confirm(self) -> None:
        peer = steady_state_leader()
        peer.read()
        effects = peer.answer(append_reply(peer.newest_append(1), success=False, term=2), 1)
        assert confirmed(effects) == []
        assert only(effects, ReadRejected)

    def test_an_answer_of_an_earlier_leadership_does_not_confirm_in_the_next(self) -> None:
        """Rounds are numbered from one in each term, so a number alone would not tell them apart."""
        peer = steady_state_leader()
        for _ in range(5):
            peer.beat()
        late = peer.newest(1)
        peer.answer(append_reply(peer.newest_append(2), success=False, term=2), 2)
        elected(peer)
        peer.read()
        assert confirmed(peer.accepted(1, late)) == []
        assert confirmed(peer.accepted(1)) == [(1, 0)]


def test_reads_are_answered_in_the_order_of_their_rounds() -> None:
    """Mixed: reads before and during rounds, answers late, lost and doubled; each is answered once, in order."""
    peer: Peer = steady_state_leader(5)
    answered: list[int] = []
    for read_id in range(1, 9):
        answered += [read for read, _ in confirmed(peer.read(read_id))]
        if read_id % 3 == 0:
            for member in (1, 1, 2):
                answered += [read for read, _ in confirmed(peer.accepted(member))]
    for member in (3, 4):
        answered += [read for read, _ in confirmed(peer.accepted(member))]
    assert answered == sorted(set(answered)) == list(range(1, len(answered) + 1))
    assert len(answered) >= 6


class TestCatchingUp:
    """A member gives stale reads only once its commit index has reached the current one of a leader."""

    def test_a_new_leader_has_caught_up_and_says_so_once_its_log_is_committed(self) -> None:
        peer = leader(log=log_of(1, 1))
        assert not any(each.is_commit_current for each in requests(peer.beat(), AppendEntries).values())
        assert not peer.state.has_caught_up
        peer = steady_state_leader(log=log_of(1, 1))
        assert requests(peer.beat(), AppendEntries)[1].is_commit_current
        assert peer.state.has_caught_up

    def test_the_leader_of_an_empty_log_has_caught_up_at_once(self) -> None:
        assert leader().state.has_caught_up

    @pytest.mark.parametrize(
        ("commit", "is_current", "has_caught_up"),
        [(0, False, False), (2, False, False), (3, True, False), (2, True, True)],
    )
    def test_a_follower_must_reach_a_current_commit_index(
        self, commit: int, is_current: bool, has_caught_up: bool
    ) -> None:
        peer = follower(log=log_of(1, 1))
        peer.ask(append(1, EntryId(1, 2), commit=commit, is_commit_current=is_current))
        assert peer.state.has_caught_up is has_caught_up

    def test_an_uncommitted_tail_delays_nothing_and_a_later_lag_undoes_nothing(self) -> None:
        peer = follower(log=log_of(1, 1, 1))
        peer.ask(append(2, EntryId(1, 1), commit=1, is_commit_current=True))
        assert peer.state.has_caught_up
        peer.ask(append(2, EntryId(1, 1), commit=9, is_commit_current=True, beat=1))
        assert peer.state.has_caught_up
