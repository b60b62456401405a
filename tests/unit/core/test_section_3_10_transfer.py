"""Leadership transfer in the Raft core (dissertation §3.10).

The leader brings the target's log up to date, and then sends it `TimeoutNow`, on which the target campaigns at once.
The tests feed events to one core (member 0), or to `Several` cores, and check the effects.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import (
    DropReason,
    Effect,
    ProposalAppended,
    ProposalRejected,
    ProposalRejection,
    ReadConfirmed,
    RestartElectionTimer,
    RoleChanged,
    SendRequest,
    TransferEnd,
)
from raft_actors.core.events import StepDownRequested
from raft_actors.core.messages import AppendEntries, PreVote, RequestVote, RequestVoteReply, TimeoutNow, TimeoutNowReply
from raft_actors.core.types import EntryId, Role
from tests.support.core.builders import (
    SETTINGS,
    append,
    configuration,
    directory,
    follower,
    last_of,
    leader,
    log_of,
    only,
    pre_candidate,
    rejection,
    reply,
    requests,
    restored,
    snapshot_of,
    some,
    steady_state_leader,
)
from tests.support.core.several import Several, change, ended, remove, transfer

pytestmark = pytest.mark.quick

LOG = log_of(1, 1)
END = last_of(LOG)


def timeout_nows(effects: list[Effect]) -> dict[int, TimeoutNow]:
    """Returns the `TimeoutNow` requests among the effects, by recipient."""
    return requests(effects, TimeoutNow)


def timeout_now(*, term: int = 1, end: EntryId = END) -> TimeoutNow:
    return TimeoutNow(term=term, last_entry=end)


class TestTheLeader:
    """A target that lacks something cannot win."""

    def test_an_up_to_date_target_gets_timeout_now_at_once(self) -> None:
        peer = steady_state_leader(log=LOG)
        effects = transfer(peer, directory(2))
        assert timeout_nows(effects) == {2: TimeoutNow(term=2, last_entry=EntryId(2, 3))}
        assert only(effects, SendRequest).after == peer.state.hard_state_seq

    def test_a_lagging_target_catches_up_first(self) -> None:
        peer = steady_state_leader(log=LOG)
        peer.propose()
        assert not timeout_nows(transfer(peer, directory(2)))
        assert not timeout_nows(peer.accepted(1))
        assert timeout_nows(peer.accepted(2)) == {2: TimeoutNow(term=2, last_entry=EntryId(2, 4))}

    def test_a_target_that_is_being_probed_catches_up_first(self) -> None:
        peer = leader(log=LOG)
        peer.sync()
        peer.accepted(1)
        transfer(peer, directory(2))
        peer.rejected(2, EntryId(1, 1))
        assert set(timeout_nows(peer.accepted(2))) == {2}

    def test_the_default_target_is_the_voter_with_the_longest_log(self) -> None:
        peer = steady_state_leader(5, log=LOG)
        peer.propose()
        peer.accepted(3)
        assert set(timeout_nows(transfer(peer))) == {3}

    def test_timeout_now_is_sent_once(self) -> None:
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        assert not timeout_nows(peer.beat())
        assert not timeout_nows(peer.accepted(2))

    def test_proposals_are_rejected_during_a_transfer(self) -> None:
        """ "The prior leader stops accepting new client requests": else the target may never hold everything."""
        peer = steady_state_leader(log=LOG)
        peer.propose()
        transfer(peer, directory(2))
        before = peer.state.log.last
        effects = peer.propose(proposal_id=5)
        assert effects == [ProposalRejected(proposal_id=5, reason=ProposalRejection.OVERLOADED, leader=0)]
        peer.sync()
        peer.accepted(2)
        assert some(peer.propose(proposal_id=6), ProposalRejected)
        assert peer.state.log.last == before

    def test_commits_and_reads_continue_during_a_transfer(self) -> None:
        """A read needs a round that a majority answers in this term: no successor can be missed."""
        peer = steady_state_leader(log=LOG)
        peer.propose()
        transfer(peer, directory(2))
        peer.sync()
        peer.accepted(1)
        assert peer.state.commit_index == 4
        peer.read()
        assert some(peer.accepted(1), ReadConfirmed)

    def test_a_reply_with_a_later_term_completes_the_transfer(self) -> None:
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        effects = peer.answer(TimeoutNowReply(term=3, campaigns=True), 2, to=peer.newest(2))
        assert (ended(effects).done, ended(effects).why) == (True, TransferEnd.MOVED)
        assert only(effects, RoleChanged).role is Role.FOLLOWER

    def test_the_targets_vote_request_completes_the_transfer(self) -> None:
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        effects = peer.ask(RequestVote(term=3, last_entry=EntryId(2, 3)), 2)
        assert ended(effects).done
        assert reply(effects, RequestVoteReply).vote_granted

    def test_a_rejection_or_no_answer_is_tried_again_with_the_next_heartbeat(self) -> None:
        """An immediate retry would loop forever if the target is unreachable."""
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        for end in (
            peer.fail,
            lambda request: peer.answer(TimeoutNowReply(term=2, campaigns=False), 2, to=request),
        ):
            assert not timeout_nows(end(peer.newest(2)))
            assert set(timeout_nows(peer.beat())) == {2}
            assert isinstance(peer.newest(2).envelope.message, TimeoutNow)

    def test_a_target_that_restarted_is_told_when_it_has_confirmed_its_log_again(self) -> None:
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        peer.fail(peer.newest(2))
        peer.hello(2, 2)  # member 2 announces that it has restarted
        assert not timeout_nows(peer.beat())
        peer.accepted(2, start=2)
        assert set(timeout_nows(peer.beat())) == {2}


class TestRejectedTransfers:
    @pytest.mark.parametrize(
        ("make", "to", "why"),
        [
            (lambda: follower(log=LOG), directory(2), TransferEnd.NOT_LEADER),
            (lambda: steady_state_leader(log=LOG), directory(7), TransferEnd.NO_SUCH_VOTER),
            (lambda: steady_state_leader(log=LOG), directory(2, wiped=1), TransferEnd.NO_SUCH_VOTER),
            (lambda: steady_state_leader(log=LOG), directory(0), TransferEnd.NO_SUCH_VOTER),
            (lambda: leader(1, log=LOG), None, TransferEnd.NO_SUCH_VOTER),
        ],
    )
    def test_an_impossible_transfer_ends_at_once(self, make, to, why) -> None:
        (end,) = transfer(make(), to)
        assert (end.question_id, end.done, end.why) == (9, False, why)

    def test_a_learner_cannot_be_the_target(self) -> None:
        group = Several(configuration((0, 1), (2,)), LOG)
        assert group.campaign(0, 1)
        assert ended(transfer(group[0], directory(2))).why is TransferEnd.NO_SUCH_VOTER

    def test_a_silent_voter_is_no_target_and_holds_up_no_proposal(self) -> None:
        peer = steady_state_leader(log=LOG)
        peer.wait(SETTINGS.election_timeout_ms_min).beat()
        assert ended(transfer(peer, None)).why is TransferEnd.TARGET_SILENT
        peer.accepted(1)
        assert ended(transfer(peer, directory(2))).why is TransferEnd.TARGET_SILENT
        assert some(peer.propose(), ProposalAppended)
        transfer(peer, None)
        assert peer.state.leading.transfer.to == directory(1)

    def test_a_second_transfer_is_rejected_during_the_first(self) -> None:
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        assert ended(transfer(peer, directory(1))).why is TransferEnd.ANOTHER_UNDER_WAY
        assert peer.state.leading.transfer.to == directory(2)


class TestGivingUp:
    """ "If the transfer does not complete after about an election timeout, the prior leader aborts and resumes." """

    def test_proposals_are_accepted_again_after_the_timeout(self) -> None:
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        assert some(peer.wait(SETTINGS.election_timeout_ms_min - 1).beat(), SendRequest)
        assert some(peer.propose(), ProposalRejected)
        effects = peer.wait(1).beat()
        assert (ended(effects).done, ended(effects).why) == (False, TransferEnd.UNCONFIRMED)
        assert some(peer.propose(), ProposalAppended)

    def test_any_event_after_the_timeout_ends_the_transfer(self) -> None:
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        peer.wait(SETTINGS.election_timeout_ms_min)
        assert ended(peer.accepted(1)).why is TransferEnd.UNCONFIRMED

    def test_only_a_target_that_was_never_told_to_campaign_is_given_up(self) -> None:
        peer = steady_state_leader(log=LOG)
        peer.propose()
        transfer(peer, directory(2))
        assert ended(peer.wait(SETTINGS.election_timeout_ms_min).beat()).why is TransferEnd.GIVEN_UP
        assert not timeout_nows(peer.accepted(2))

    def test_the_election_gets_a_timeout_of_its_own_which_no_repeat_extends(self) -> None:
        peer, nearly_ms = steady_state_leader(log=LOG), SETTINGS.election_timeout_ms_min - 1
        peer.propose()
        transfer(peer, directory(2))
        assert timeout_nows(peer.wait(nearly_ms).accepted(2))
        peer.fail(peer.newest(2))
        assert timeout_nows(peer.wait(nearly_ms).beat())
        assert ended(peer.wait(1).accepted(1)).why is TransferEnd.UNCONFIRMED

    def test_stepping_down_for_another_reason_fails_the_transfer(self) -> None:
        peer = steady_state_leader(log=LOG)
        transfer(peer, directory(2))
        end = ended(peer.do(StepDownRequested(now_ms=peer.now_ms, why="test", hold_off_ms=0)))
        assert (end.done, end.why) == (False, TransferEnd.STEPPED_DOWN)

    def test_a_later_term_before_timeout_now_fails_the_transfer(self) -> None:
        peer = steady_state_leader(log=LOG)
        peer.propose()
        transfer(peer, directory(2))
        end = ended(peer.ask(append(9), 1))
        assert (end.done, end.why) == (False, TransferEnd.STEPPED_DOWN)

    def test_a_transfer_does_not_carry_over_to_a_later_leadership(self) -> None:
        """A flag that is never cleared would keep the leader from taking commands (hashicorp #696)."""
        group = Several(configuration(range(3)), LOG)
        assert group.campaign(0, 1, 2)
        transfer(group[0], directory(2))
        assert group.campaign(1, 2)
        group.beat(1, 0, 2)
        assert group.campaign(0, 1, 2)
        assert some(group[0].propose(), ProposalAppended)


class TestTheTarget:
    """The target skips the election timeout and the pre-vote. The rest is a normal election."""

    def test_the_target_campaigns_at_once(self) -> None:
        peer = follower(log=LOG)
        effects = peer.ask(timeout_now())
        assert requests(effects, RequestVote) == dict.fromkeys((1, 2), RequestVote(term=2, last_entry=END))
        assert not requests(effects, PreVote)
        assert reply(effects, TimeoutNowReply) == TimeoutNowReply(term=2, campaigns=True)
        assert (peer.state.role, peer.state.leader) == (Role.CANDIDATE, None)

    def test_everything_waits_for_its_own_vote(self) -> None:
        peer = follower(log=LOG)
        effects = peer.ask(timeout_now())
        asked = [one for one in some(effects, SendRequest) if isinstance(one.envelope.message, RequestVote)]
        assert {one.after for one in asked} == {peer.state.write_seq}
        peer.answer(RequestVoteReply(term=2, vote_granted=True), 2)
        assert peer.state.role is Role.CANDIDATE
        peer.sync()
        peer.answer(RequestVoteReply(term=2, vote_granted=True), 2)
        assert peer.state.role is Role.LEADER

    def test_the_target_wins_in_a_group_of_two(self) -> None:
        """The leader removed itself and hands over: its target is the only voter left."""
        peer = follower(2, log=LOG)
        peer.ask(timeout_now())
        peer.sync()
        peer.answer(RequestVoteReply(term=2, vote_granted=True), 1)
        assert peer.state.role is Role.LEADER

    def test_a_pre_candidate_obeys_timeout_now(self) -> None:
        peer = pre_candidate(follower(log=LOG))
        assert reply(peer.ask(timeout_now()), TimeoutNowReply).campaigns

    def test_after_a_failed_election_the_target_starts_with_a_pre_vote(self) -> None:
        peer = follower(log=LOG)
        peer.ask(timeout_now())
        peer.sync()
        effects = peer.wait(5_000).time_out()
        assert peer.state.role is Role.PRE_CANDIDATE
        assert not requests(effects, RequestVote)

    @pytest.mark.parametrize("end", [EntryId(1, 1), EntryId(1, 3), EntryId(0, 0)])
    def test_timeout_now_with_another_last_entry_is_declined(self, end: EntryId) -> None:
        """A delayed request can arrive after the leader has given up the transfer and continued."""
        peer = follower(log=LOG)
        effects = peer.ask(timeout_now(end=end))
        assert reply(effects, TimeoutNowReply) == TimeoutNowReply(term=1, campaigns=False)
        assert peer.state.role is Role.FOLLOWER

    def test_a_leader_of_an_earlier_term_is_told_the_term(self) -> None:
        peer = follower(log=LOG, term=5)
        before = snapshot_of(peer)
        assert reply(peer.ask(timeout_now(term=4)), TimeoutNowReply) == TimeoutNowReply(term=5, campaigns=False)
        assert snapshot_of(peer) == before

    def test_a_leader_of_a_later_term_is_followed(self) -> None:
        """The target follows the sender, but does not campaign on a request from a term that it did not know."""
        peer = follower(log=LOG)
        effects = peer.ask(timeout_now(term=3), 2)
        assert reply(effects, TimeoutNowReply) == TimeoutNowReply(term=3, campaigns=False)
        assert (peer.state.current_term, peer.state.leader_hint) == (3, 2)

    def test_timeout_now_restarts_the_election_timer(self) -> None:
        assert some(follower(log=LOG).ask(timeout_now(end=EntryId(1, 1))), RestartElectionTimer)

    @pytest.mark.parametrize(
        "members", [configuration((1, 2), (0,)), configuration((1, 2))], ids=["learner", "not listed"]
    )
    def test_a_non_voter_declines(self, members) -> None:
        peer = restored(log=LOG, members=members)
        peer.ask(append(1, END))
        peer.sync()
        assert not reply(peer.ask(timeout_now()), TimeoutNowReply).campaigns

    def test_a_voter_whose_removal_is_pending_declines(self) -> None:
        """It may still campaign by itself."""
        log = (*LOG[:1], replace(LOG[1], payload=configuration((1, 2))))
        peer = restored(log=log)
        peer.ask(append(1, END))
        peer.sync()
        assert not reply(peer.ask(timeout_now()), TimeoutNowReply).campaigns

    def test_a_member_declines_during_its_hold_off(self) -> None:
        """It stepped down because it cannot serve."""
        peer = steady_state_leader(log=LOG)
        peer.do(StepDownRequested(now_ms=peer.now_ms, why="test", hold_off_ms=3_000))
        last = peer.state.log.last
        peer.ask(append(3, last))
        assert not reply(peer.ask(timeout_now(term=3, end=last)), TimeoutNowReply).campaigns
        assert reply(peer.wait(3_000).ask(timeout_now(term=3, end=last)), TimeoutNowReply).campaigns

    @pytest.mark.parametrize(
        ("message", "reason"),
        [
            (timeout_now(end=EntryId(2, 2)), DropReason.MALFORMED),
            (timeout_now(end=EntryId(-1, 2)), DropReason.MALFORMED),
            (timeout_now(end=EntryId(1, -1)), DropReason.MALFORMED),
            (timeout_now(end=EntryId(1, 2**63)), DropReason.MALFORMED),
        ],
    )
    def test_an_impossible_timeout_now_is_dropped(self, message: TimeoutNow, reason: DropReason) -> None:
        assert rejection(follower(log=LOG).ask(message)) is reason

    def test_a_second_leader_is_rejected(self) -> None:
        assert rejection(follower(log=LOG, leader=1).ask(timeout_now(), 2)) is DropReason.SECOND_LEADER
        assert (
            rejection(steady_state_leader(log=LOG).ask(timeout_now(term=2, end=EntryId(2, 3)), 2))
            is DropReason.SECOND_LEADER
        )


class TestTheVoters:
    def test_a_voter_that_hears_the_leader_votes(self) -> None:
        """Leader stickiness (§4.2.3) applies only to pre-votes, which the target skips."""
        peer = follower(log=LOG)
        assert reply(peer.ask(RequestVote(term=2, last_entry=END), 2), RequestVoteReply).vote_granted


class TestAWholeTransfer:
    @pytest.mark.parametrize("size", [2, 3, 4, 5])
    def test_leadership_moves_within_one_exchange(self, size: int) -> None:
        group = Several(configuration(range(size)), LOG)
        everybody = list(range(size))
        assert group.campaign(0, *everybody)
        group.beat(0, *everybody)
        end = group[0].state.log.last
        transfer(group[0], directory(1))
        group.carry(0, 1)
        group.carry(1, *everybody)
        assert group.leads(1)
        assert not group.leads(0)
        assert group[1].state.log.entry_at(end.index).id == end

    def test_a_leader_removes_itself_and_hands_over_meanwhile(self) -> None:
        """Its removal is committed by its successor."""
        group = Several(configuration(range(3)), LOG)
        assert group.campaign(0, 1, 2)
        group.beat(0, 1, 2)
        change(group[0], remove(0))
        transfer(group[0], directory(1))
        group[0].sync()
        group[0].accepted(1)
        assert isinstance(group[0].newest(1).envelope.message, TimeoutNow | AppendEntries)
        group.carry(0, 1)
        group.carry(1, 2)
        assert group.leads(1)
        assert group.commit(1) == group[1].state.log.last.index == 5
        assert not group.leads(0)
