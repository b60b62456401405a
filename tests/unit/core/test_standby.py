"""The leader sends a new entry at once only to the *active* voters, just enough for a majority.

The others, the *standbys*, get their entries in one message after a short delay. The tests feed events to one core,
member 0, with a manual clock.
"""

from __future__ import annotations

import pytest

from raft_actors.core.effects import Effect
from raft_actors.core.events import ChangeRequested, LeaderTimerFired, RemoveMember, TransferRequested
from raft_actors.core.types import FreeSpace
from tests.support.core.builders import Peer, configuration, directory, elected, leader, log_of, restored
from tests.support.core.standbys import DELAY_MS, THRIFTY, entries_sent, steady

pytestmark = pytest.mark.quick


def end_delay(peer: Peer) -> list[Effect]:
    return peer.do(LeaderTimerFired(now_ms=peer.wait(DELAY_MS).now_ms))


def write(peer: Peer, *, ms_of: dict[int, int]) -> set[int]:
    """One write, which each member (0: our disk) stores in so many ms. Returns who got it at once."""
    active = set(entries_sent(peer.propose()))
    began_ms = peer.now_ms
    ends = [(ms + (0 if member in {0, *active} else DELAY_MS), member) for member, ms in ms_of.items()]
    for ms, member in sorted([(DELAY_MS, -1), *ends]):
        peer.now_ms = began_ms + ms
        if member == -1:
            peer.do(LeaderTimerFired(now_ms=peer.now_ms))
        elif member == 0:
            peer.sync()
        else:
            peer.accepted(member)
    return active


class TestAStandby:
    def test_a_standby_gets_delayed_entries_in_one_append(self) -> None:
        peer = steady()
        for _ in range(3):
            assert entries_sent(peer.wait(1).propose()) == {1: 1}
            peer.sync()
            assert not entries_sent(peer.accepted(1))
        assert peer.state.commit_index == peer.state.log.last.index
        assert entries_sent(end_delay(peer)) == {2: 3}

    def test_the_first_event_after_the_delay_sends_the_entries(self) -> None:
        peer = steady()
        peer.propose()
        peer.beat()
        assert not entries_sent(peer.wait(DELAY_MS - 1).accepted(2))
        assert entries_sent(peer.wait(1).sync()) == {2: 1}
        assert peer.state.leading is not None
        assert peer.state.leading.standbys is None, "an idle group needs no timer"

    def test_the_leaders_timer_is_due_when_the_oldest_entry_has_waited_for_the_delay(self) -> None:
        peer = steady()
        leading, due_ms = peer.state.leading, peer.now_ms + DELAY_MS
        assert leading is not None
        peer.propose()
        peer.wait(5).propose()
        assert leading.timer_due_ms == due_ms
        end_delay(peer)
        assert leading.timer_due_ms is None

    def test_a_full_append_is_sent_without_delay(self) -> None:
        peer = steady()
        for _ in range(7):
            peer.propose()
            peer.accepted(1)
        assert entries_sent(peer.propose()) == {1: 1, 2: 8}
        assert entries_sent(peer.propose(bytes(10_000))) == {1: 1, 2: 1}

    def test_a_leadership_transfer_ends_the_delay(self) -> None:
        peer = steady()
        peer.propose()
        assert entries_sent(peer.do(TransferRequested(now_ms=peer.now_ms, question_id=1, to=directory(2)))) == {2: 1}

    def test_there_is_no_delay_until_a_membership_change_is_committed(self) -> None:
        peer = steady(leader(5, log=log_of(1), settings=THRIFTY))
        peer.propose()
        removal = RemoveMember(directory_id=directory(4))
        change = ChangeRequested(now_ms=peer.now_ms, question_id=1, made_for=0, change=removal)
        assert entries_sent(peer.do(change)) == {1: 1, 2: 1, 3: 2}
        assert set(entries_sent(peer.propose())) == {1, 2, 3}


class TestTheActiveVoters:
    @pytest.mark.parametrize(("size", "member", "active"), [(2, 0, {1}), (3, 1, {2}), (4, 0, {1, 2}), (5, 3, {4, 0})])
    def test_active_voters_form_a_majority_and_are_the_first_to_campaign(
        self, size: int, member: int, active: set[int]
    ) -> None:
        peer = steady(elected(restored(size, log=log_of(1), settings=THRIFTY, member=member)))
        assert set(entries_sent(peer.propose())) == active

    def test_all_voters_are_active_if_no_delay_is_configured(self) -> None:
        assert set(entries_sent(steady(leader(log=log_of(1))).propose())) == {1, 2}

    def test_all_voters_are_active_until_an_entry_of_the_term_is_committed(self) -> None:
        peer = leader(5, log=log_of(1), settings=THRIFTY)
        assert peer.state.leading is not None
        peer.state.leading.commit_not_before_ms = peer.now_ms + 1  # as for a read lease of an earlier term
        for member in range(1, 5):
            peer.accepted(member)
        assert set(entries_sent(peer.propose())) == {1, 2, 3, 4}

    def test_a_learner_is_never_a_standby(self) -> None:
        peer = steady(elected(restored(log=log_of(1), settings=THRIFTY, members=configuration([0, 2, 3], [1]))))
        assert set(entries_sent(peer.propose())) == {1, 2}

    def test_a_member_that_is_being_probed_does_not_count_as_active(self) -> None:
        peer = steady()
        peer.hello(1, start=2)  # member 1 announces that it has restarted
        assert set(entries_sent(peer.propose())) == {1, 2}

    def test_a_member_with_a_full_disk_does_not_count_as_active(self) -> None:
        peer = steady()
        assert peer.state.leading is not None
        room = FreeSpace(ordinary_bytes=0, exempt_bytes=0, urgent_bytes=999, is_disk=True, cause="")
        peer.state.leading.progress[directory(1)].free_space = room
        assert set(entries_sent(peer.propose())) == {1, 2}


class TestASlowMember:
    def test_a_stalled_active_voter_costs_one_delay(self) -> None:
        peer = steady()
        peer.propose()
        peer.sync()
        end_delay(peer)
        peer.accepted(2)
        assert peer.state.commit_index == peer.state.log.last.index
        assert entries_sent(peer.propose()) == {2: 1}

    def test_a_slow_member_is_active_again_once_it_is_quick(self) -> None:
        peer = steady()
        assert [write(peer, ms_of={0: 1, 1: 10, 2: 1}) for _ in range(20)][5:] == [{2}] * 15
        assert [write(peer, ms_of={0: 1, 1: 2, 2: 1}) for _ in range(20)][15:] == [{1}] * 5

    @pytest.mark.parametrize("ms_of", [{0: 10, 1: 1, 2: 1}, {0: 1, 1: 30, 2: 30}], ids=["our disk", "all links"])
    def test_there_is_no_standby_if_every_choice_is_slow(self, ms_of: dict[int, int]) -> None:
        peer = steady()
        assert [write(peer, ms_of=ms_of) for _ in range(20)][5:] == [{1, 2}] * 15
