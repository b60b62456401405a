"""The rules that keep elections from disturbing a healthy leader, and that replace a dead one quickly.

Pre-vote (dissertation §9.6) keeps a disconnected member from raising the term. Stickiness (§4.2.3) makes voters reject
pre-votes while they hear a leader. Check quorum (§6.2) makes an isolated leader step down. News of a leader's restart
or death starts an election early. The tests feed events to one core, and check the effects. `peer.hello(n, start=2)`
reports that member n has restarted. Ruaft is the library that this project re-creates.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest

from raft_actors.core.effects import (
    Dropped,
    DropReason,
    Effect,
    Persist,
    ReadConfirmed,
    RestartElectionTimer,
    RoleChanged,
    SendReply,
    SendRequest,
)
from raft_actors.core.events import StepDownRequested
from raft_actors.core.messages import Message, PreVote, PreVoteReply, RequestVote, RequestVoteReply
from raft_actors.core.types import EntryId, Role
from tests.support.core.builders import (
    SETTINGS,
    Peer,
    append,
    append_reply,
    candidate,
    configuration,
    elected,
    follower,
    leader,
    log_of,
    only,
    pre_candidate,
    reply,
    requests,
    restored,
    some,
    steady_state_leader,
)

pytestmark = pytest.mark.quick

LOG = log_of(1, 1)
STICKY_MS = SETTINGS.election_timeout_ms_min
ASK = PreVote(term=1, last_entry=EntryId(1, 2), campaign=4)


class TestAsking:
    """ "A candidate only increments its term if it first learns from a majority of the cluster that they would be
    willing to grant the candidate their votes." """

    def test_a_pre_vote_uses_the_current_term_and_needs_no_write(self) -> None:
        peer = follower(log=LOG)
        effects = peer.wait(STICKY_MS).time_out()
        asked = requests(effects, PreVote)
        assert asked == dict.fromkeys((1, 2), PreVote(term=1, last_entry=EntryId(1, 2), campaign=1))
        assert not some(effects, Persist)
        assert (peer.state.current_term, peer.state.role, peer.state.leader) == (1, Role.PRE_CANDIDATE, None)

    @pytest.mark.parametrize("size", range(1, 8))
    def test_exactly_a_majority_makes_a_candidate_for_every_group_size(self, size: int) -> None:
        peer = pre_candidate(restored(size))
        for voter in range(1, size // 2 + 1):
            assert peer.state.role is Role.PRE_CANDIDATE
            peer.answer(PreVoteReply(term=0, vote_granted=True, campaign=1), voter)
        assert (peer.state.role, peer.state.current_term) == (Role.CANDIDATE, 1)

    @pytest.mark.parametrize(
        ("answer", "wiped"),
        [
            (PreVoteReply(term=0, vote_granted=False, campaign=2), 0),
            (PreVoteReply(term=0, vote_granted=True, campaign=1), 0),
            (PreVoteReply(term=0, vote_granted=True, campaign=2), 1),
            (RequestVoteReply(term=0, vote_granted=True), 0),
        ],
        ids=["rejected", "of an earlier campaign", "of a wiped disk", "a real vote"],
    )
    def test_invalid_grants_do_not_count(self, answer: PreVoteReply, wiped: int) -> None:
        peer = pre_candidate(pre_candidate(restored()))
        for voter in (1, 2):
            peer.answer(answer, voter, wiped=wiped)
        assert peer.state.role is Role.PRE_CANDIDATE

    def test_a_peer_that_cannot_reach_a_majority_raises_no_term(self) -> None:
        """30 timeouts alone, and nobody is deposed when it is back."""
        peer = follower(log=LOG)
        for _ in range(30):
            pre_candidate(peer)
        assert peer.state.current_term == 1
        peer.ask(append(1, EntryId(1, 2), beat=1))
        assert peer.state.role is Role.FOLLOWER


class TestAnswering:
    """A voter says how it would vote, and changes no state."""

    def test_an_up_to_date_log_is_granted_when_no_leader_is_heard(self) -> None:
        effects = follower(log=LOG).wait(STICKY_MS).ask(ASK, 2)
        assert reply(effects, PreVoteReply) == PreVoteReply(term=1, vote_granted=True, campaign=4)

    def test_a_pre_vote_is_granted_even_after_voting_for_another_member(self) -> None:
        peer = follower(log=LOG).wait(STICKY_MS)
        peer.ask(RequestVote(term=2, last_entry=EntryId(1, 2)), 1)
        peer.sync()
        peer.wait(STICKY_MS)
        ask = PreVote(term=2, last_entry=EntryId(1, 2), campaign=1)
        assert reply(peer.ask(ask, 2), PreVoteReply).vote_granted

    @pytest.mark.parametrize("make", [pre_candidate, candidate], ids=["pre-candidate", "candidate"])
    def test_a_campaigning_member_grants_pre_votes(self, make: type) -> None:
        peer = make(follower(log=LOG))
        peer.sync()
        peer.wait(STICKY_MS)
        ask = PreVote(term=peer.state.current_term, last_entry=EntryId(1, 2), campaign=1)
        assert reply(peer.ask(ask, 2), PreVoteReply).vote_granted

    def test_nothing_is_written_and_no_timer_is_touched(self) -> None:
        effects = follower(log=LOG).wait(STICKY_MS).ask(ASK, 2)
        assert not some(effects, Persist)
        assert not some(effects, RestartElectionTimer)


class TestStickiness:
    """ "If a server receives a RequestVote request within the minimum election timeout of hearing from a current
    leader, it does not [...] grant its vote." Here it is the pre-vote that is not granted; a later term excuses nobody.
    """

    @pytest.mark.parametrize(("silence_ms", "granted"), [(0, False), (STICKY_MS - 1, False), (STICKY_MS, True)])
    def test_a_follower_rejects_pre_votes_while_it_hears_the_leader(self, silence_ms: int, granted: bool) -> None:
        ask = PreVote(term=7, last_entry=EntryId(7, 9), campaign=1)
        effects = follower(log=LOG).wait(silence_ms).ask(ask, 2)
        assert reply(effects, PreVoteReply).vote_granted is granted

    def test_a_leader_rejects_pre_votes(self) -> None:
        """Otherwise two peers that do not hear each other well elect each other in turn."""
        peer = leader().wait(SETTINGS.check_quorum_ms)
        ask = PreVote(term=9, last_entry=EntryId(9, 9), campaign=1)
        assert not reply(peer.ask(ask, 2), PreVoteReply).vote_granted

    def test_only_messages_of_the_own_term_count_as_hearing(self) -> None:
        """A leader of an earlier term is a leader no more."""
        peer = follower(log=LOG).wait(STICKY_MS)
        peer.ask(RequestVote(term=2, last_entry=EntryId(1, 1)), 2)  # raises the term, and gets no vote
        peer.ask(append(1, EntryId(1, 2), beat=1), 1)
        ask = PreVote(term=2, last_entry=EntryId(1, 2), campaign=1)
        assert reply(peer.ask(ask, 2), PreVoteReply).vote_granted

    def test_stickiness_ends_when_the_leader_is_deposed(self) -> None:
        peer = follower(log=LOG)
        peer.ask(RequestVote(term=2, last_entry=EntryId(1, 1)), 2)  # raises the term, and gets no vote
        ask = PreVote(term=2, last_entry=EntryId(1, 2), campaign=1)
        assert reply(peer.ask(ask, 2), PreVoteReply).vote_granted

    def test_stickiness_ends_when_the_leader_restarts(self) -> None:
        peer = follower(log=LOG)
        peer.hello(1, start=2)
        assert reply(peer.ask(ASK, 2), PreVoteReply).vote_granted


class TestHello:
    """A restarted peer sends a hello. If it was the leader, its followers need not wait for an election timeout."""

    def test_followers_of_the_restarted_leader_campaign_soon(self) -> None:
        peer = follower(log=LOG)
        effects = peer.hello(1, start=2)
        assert only(effects, RestartElectionTimer).rank == 1
        assert only(effects, RoleChanged).leader is None

    def test_any_message_of_the_new_incarnation_acts_as_a_hello(self) -> None:
        effects = follower(log=LOG).ask(ASK, 1, start=2)
        assert only(effects, RestartElectionTimer).rank == 1

    @pytest.mark.parametrize(("sender", "start"), [(2, 2), (1, 1)], ids=["another member", "the same incarnation"])
    def test_a_hello_from_a_follower_or_a_known_incarnation_changes_nothing(self, sender: int, start: int) -> None:
        """Late hellos after a heal must not depose a healthy leader."""
        peer = follower(log=LOG)
        assert peer.hello(sender, start) == []
        assert peer.state.leader_hint == 1

    def test_a_late_hello_of_an_earlier_incarnation_changes_nothing(self) -> None:
        peer = restored(log=LOG)
        peer.ask(append(1, EntryId(1, 2)), 1, start=3)
        assert peer.hello(1, start=2) == [Dropped(sender=1, reason=DropReason.OLD_INCARNATION)]
        assert peer.state.leader_hint == 1

    def test_the_second_copy_of_a_hello_starts_nothing(self) -> None:
        peer = follower(log=LOG)
        peer.hello(1, start=2)
        assert peer.hello(1, start=2) == []

    def test_a_leader_that_leads_again_is_followed_again(self) -> None:
        peer = follower(log=LOG)
        peer.hello(1, start=2)
        peer.ask(append(2, EntryId(1, 2)), 1, start=2)
        assert (peer.state.leader_hint, peer.state.current_term) == (1, 2)
        assert peer.hello(1, start=2) == []


class TestReportOfADeadLeader:
    """The server beside a leader sees its process end, and tells the followers, who need not wait for the silence."""

    def test_followers_of_the_leader_campaign_soon(self) -> None:
        peer = follower(log=LOG)
        effects = peer.end(1, start=1)
        assert only(effects, RestartElectionTimer).rank == 1
        assert only(effects, RoleChanged).leader is None
        assert reply(peer.ask(ASK, 2), PreVoteReply).vote_granted

    def test_followers_campaign_in_slot_order_after_the_leader(self) -> None:
        def rank(leader: int) -> int | None:
            return only(follower(5, log=LOG, leader=leader).end(leader, start=1), RestartElectionTimer).rank

        assert [rank(leader) for leader in (1, 2, 3, 4)] == [3, 2, 1, 0]  # of member 0

    @pytest.mark.parametrize(("member", "start"), [(2, 1), (2, 9)])
    def test_the_end_of_another_member_disturbs_nobody(self, member: int, start: int) -> None:
        peer = follower(log=LOG)
        assert peer.end(member, start) == []
        assert peer.state.leader_hint == 1

    def test_the_end_of_an_earlier_incarnation_is_ignored(self) -> None:
        peer = restored(log=LOG)
        peer.ask(append(1, EntryId(1, 2)), 1, start=3)
        assert peer.end(1, start=2) == []
        assert peer.state.leader_hint == 1

    def test_a_leader_does_not_believe_that_it_has_ended_itself(self) -> None:
        peer = leader()
        me = peer.state.member_id
        assert peer.end(me, start=1) == [Dropped(sender=me, reason=DropReason.FROM_SELF)]
        assert peer.state.role is Role.LEADER

    def test_news_of_another_cluster_is_dropped(self) -> None:
        peer = follower(log=LOG)
        assert peer.end(1, 1, cluster=b"another") == [Dropped(sender=1, reason=DropReason.FOREIGN_CLUSTER)]
        assert peer.state.leader_hint == 1

    def test_a_false_report_is_believed_only_once(self) -> None:
        """The news was wrong: that costs one election at most, however often it comes."""
        peer = follower(log=LOG)
        peer.end(1, start=1)
        peer.ask(append(1, EntryId(1, 2), beat=1), 1)
        assert peer.state.leader_hint == 1
        assert peer.end(1, start=1) == []
        assert not reply(peer.ask(ASK, 2), PreVoteReply).vote_granted

    def test_the_end_of_an_unlisted_leader_starts_an_election_and_uses_no_memory(self) -> None:
        """A lagging follower obeys a leader that its configuration does not list yet (dissertation §4.1)."""
        peer = follower(log=LOG, leader=3)
        assert only(peer.end(3, start=1), RestartElectionTimer).rank == 0
        assert peer.state.leader_hint is None
        assert not peer.state.ended_starts

    def test_the_end_of_its_next_process_is_believed(self) -> None:
        peer = follower(log=LOG)
        peer.end(1, start=1)
        peer.ask(append(2, EntryId(1, 2)), 1, start=2)
        assert only(peer.end(1, start=2), RestartElectionTimer).rank == 1


class TestCheckQuorum:
    """ "A leader steps down if an election timeout elapses without a successful round of heartbeats to a majority." """

    def test_a_leader_without_a_majority_steps_down(self) -> None:
        """It can send, but hears nobody; stickiness alone would keep it forever."""
        peer = steady_state_leader()
        peer.wait(SETTINGS.check_quorum_ms).beat()
        assert peer.state.role is Role.LEADER
        effects = peer.wait(1).beat()
        assert only(effects, RoleChanged).role is Role.FOLLOWER
        assert only(effects, RestartElectionTimer)
        assert not some(effects, SendRequest)
        assert peer.state.current_term == 1

    @pytest.mark.parametrize(("size", "answering", "stays"), [(3, 1, True), (4, 1, False), (4, 2, True), (5, 2, True)])
    def test_the_leader_counts_itself_for_every_group_size(self, size: int, answering: int, stays: bool) -> None:
        peer = steady_state_leader(size)
        peer.wait(SETTINGS.check_quorum_ms)
        for member in range(1, answering + 1):
            peer.accepted(member)
        peer.wait(1).beat()
        assert (peer.state.role is Role.LEADER) is stays

    def test_a_single_member_never_steps_down(self) -> None:
        peer = leader(1)
        peer.wait(10**6).beat()
        assert peer.state.role is Role.LEADER

    def test_a_rejection_counts_as_an_answer_but_a_wiped_disk_does_not(self) -> None:
        peer = leader(log=LOG)
        peer.wait(SETTINGS.check_quorum_ms)
        peer.accepted(2, wiped=1)
        peer.wait(1)
        other = leader(log=LOG)
        other.wait(SETTINGS.check_quorum_ms)
        other.rejected(1, EntryId(1, 1))
        other.wait(1).beat()
        peer.beat()
        assert (peer.state.role, other.state.role) == (Role.FOLLOWER, Role.LEADER)

    def test_a_follower_ignores_the_heartbeat_timer(self) -> None:
        assert follower().beat() == []


class TestWithoutPreVote:
    """A simulation can switch pre-vote off, which leaves the election of Raft's Fig. 2."""

    def peer(self, size: int = 3, **disk: Any) -> Peer:
        return restored(size, settings=replace(SETTINGS, pre_vote=False), **disk)

    def test_each_timeout_begins_a_term_whose_requests_wait_for_the_durable_vote(self) -> None:
        peer = self.peer(log=LOG)
        for term in (2, 3):
            assert only(peer.time_out(), RoleChanged).role is Role.CANDIDATE
            for voter in (1, 2):
                assert peer.newest(voter).envelope.message == RequestVote(term=term, last_entry=EntryId(1, 2))
                assert peer.newest(voter).after >= peer.state.hard_state_seq > peer.state.durable_seq
            peer.sync()

    def test_only_a_vote_of_the_present_term_elects(self) -> None:
        peer = self.peer(log=LOG)
        for _ in range(2):
            peer.time_out()
            peer.sync()
        peer.answer(RequestVoteReply(term=2, vote_granted=True), 1)
        assert peer.state.role is Role.CANDIDATE
        peer.answer(RequestVoteReply(term=3, vote_granted=True), 1)
        assert peer.state.role is Role.LEADER

    def test_a_learner_still_does_not_campaign(self) -> None:
        peer = self.peer(members=configuration([1, 2], learners=[0]))
        peer.time_out()
        assert (peer.state.role, peer.state.current_term) == (Role.FOLLOWER, 0)


class TestWithoutCheckQuorum:
    def test_a_leader_without_a_majority_stays_but_confirms_no_read_and_commits_nothing(self) -> None:
        peer = steady_state_leader(settings=replace(SETTINGS, check_quorum=False))
        commit_index = peer.state.commit_index
        effects = [*peer.propose(), *peer.sync(), *peer.read(1), *peer.ask_read_lease(2)]
        effects += peer.wait(10 * SETTINGS.check_quorum_ms).beat()
        assert (peer.state.role, peer.state.commit_index) == (Role.LEADER, commit_index)
        assert not some(effects, ReadConfirmed)

    def test_its_log_time_stops_so_that_no_lease_expires(self) -> None:
        peer = steady_state_leader(settings=replace(SETTINGS, check_quorum=False))
        peer.beat()
        before_ms = peer.state.log_time_ms
        for _ in range(100):
            peer.wait(100).beat()
        assert peer.state.log_time_ms - before_ms == STICKY_MS


class TestSteppingDownOnRequest:
    """A leader whose server is away can commit, but answer nobody."""

    def request(self, peer: Peer, hold_off_ms: int = 3_000) -> list[object]:
        return list(peer.do(StepDownRequested(now_ms=peer.now_ms, why="no application", hold_off_ms=hold_off_ms)))

    def test_the_leader_steps_down_and_does_not_campaign_during_the_hold_off(self) -> None:
        """Otherwise it wins again and again."""
        peer = steady_state_leader()
        assert only(self.request(peer), RoleChanged).why == "no application"
        assert not some(peer.wait(2_999).time_out(), SendRequest)
        assert some(peer.wait(1).time_out(), SendRequest)

    def test_a_follower_ignores_the_request(self) -> None:
        assert self.request(follower()) == []


# -- two peers that reject each other --------------------------------------------------------------------------------


def carry(sender: Peer, other: Peer, effects: list[Effect]) -> Iterator[Message]:
    """Take what was sent to `other` there and its answers back, until nothing more is sent; yield the answers."""
    for request in some(effects, SendRequest):
        if request.envelope.to != other.state.member_id:
            continue
        answer = only(other.ask(request.envelope.message, sender.state.member_id), SendReply).envelope.message
        other.sync()
        more = sender.answer(answer, other.state.member_id, to=request)
        yield answer
        yield from carry(sender, other, [*more, *sender.sync()])


class TestRuaftsDeadlock:
    """A (term 5, longer log) and B (term 6, shorter log) are alive, the third is down. Each rejects the other: one for
    its term, one for its log. Terms are adopted from the *answers*, so one rejection each is enough."""

    def test_the_deadlock_resolves_in_two_campaigns(self) -> None:
        a = restored(log=log_of(5, 5), term=5)
        b = restored(log=log_of(5), term=6, member=1)
        b.wait(5_000)
        (rejected,) = carry(b, a, b.time_out())
        assert rejected == PreVoteReply(term=5, vote_granted=False, campaign=1)
        a.wait(5_000)
        (rejected,) = carry(a, b, a.time_out())
        assert rejected == PreVoteReply(term=6, vote_granted=False, campaign=1)
        assert a.state.current_term == 6
        answers = list(carry(a, b, a.wait(1_000).time_out()))
        assert answers[0] == PreVoteReply(term=6, vote_granted=True, campaign=2)
        assert a.state.role is Role.LEADER
        assert (b.state.leader_hint, b.state.log.last) == (0, EntryId(7, 3))

    def test_a_half_connected_leader_with_an_old_term_ends_too(self) -> None:
        """B's term is above its leader's, so B takes nothing from it. Its rejection carries the term, the leader steps
        down, and the next election includes B."""
        peer = steady_state_leader()
        peer.answer(append_reply(append(1), success=False, term=6), 1)
        assert (peer.state.role, peer.state.current_term) == (Role.FOLLOWER, 6)
        elected(peer)
        assert peer.state.current_term == 7
