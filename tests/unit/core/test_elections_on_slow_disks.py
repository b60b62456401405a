"""An election survives syncs that take longer than the election timeout (docs/internals/safety.md)."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raft_actors.core.effects import HardState, Persist, RestartElectionTimer, SendRequest
from raft_actors.core.messages import PreVote, PreVoteReply, RequestVote, RequestVoteReply
from raft_actors.core.types import EntryId, Role
from tests.support.core.builders import (
    SETTINGS,
    Peer,
    append,
    candidate,
    directory,
    log_of,
    only,
    pre_candidate,
    reply,
    requests,
    restored,
    snapshot,
    some,
)

pytestmark = pytest.mark.quick

LOG, LAST = log_of(1, 1), EntryId(1, 2)
GRANT = RequestVoteReply(term=2, vote_granted=True)


def voter() -> Peer:
    """A member that is writing its vote for member 1, in term 2."""
    peer = restored(log=LOG)
    peer.ask(RequestVote(term=2, last_entry=LAST))
    return peer


def own_voter() -> Peer:
    return candidate(restored(log=LOG))


def timed_out_candidate(size: int = 3) -> Peer:
    """A candidate of term 2 that has begun its next pre-vote."""
    peer = candidate(restored(size, log=LOG))
    peer.sync()
    assert pre_candidate(peer).state.role is Role.PRE_CANDIDATE
    return peer


def grants_pre_vote(peer: Peer) -> bool:
    return reply(peer.ask(PreVote(term=2, last_entry=LAST, campaign=1), 2), PreVoteReply).vote_granted


def test_one_write_has_the_term_and_the_vote() -> None:
    assert [write.records for write in voter().records] == [(HardState(term=2, voted_for=directory(1)),)]


def test_a_vote_of_an_earlier_term_that_becomes_durable_starts_no_timer() -> None:
    peer = voter()
    second = only(peer.ask(RequestVote(term=3, last_entry=LAST), 2), Persist)
    assert peer.sync(second.seq - 1) == []
    assert only(peer.sync(), RestartElectionTimer)


@pytest.mark.parametrize("make", [voter, own_voter])
class TestAMemberThatHasVoted:
    def test_campaigns_only_once_its_vote_is_durable(self, make: Callable[[], Peer]) -> None:
        peer = make()
        assert [type(effect) for effect in peer.wait(5000).time_out()] == [RestartElectionTimer]
        assert only(peer.sync(), RestartElectionTimer)
        assert requests(peer.time_out(), PreVote)

    @pytest.mark.parametrize(("write_ms", "extra_ms"), [(0, 0), (900, 900), (60_000, SETTINGS.check_quorum_ms)])
    def test_rejects_pre_votes_for_longer_after_a_slow_write(
        self, make: Callable[[], Peer], write_ms: int, extra_ms: int
    ) -> None:
        peer = make()
        assert not grants_pre_vote(peer.wait(write_ms))
        peer.sync()
        assert not grants_pre_vote(peer.wait(extra_ms + SETTINGS.election_timeout_ms_min - 1))
        assert grants_pre_vote(peer.wait(1))

    def test_forgets_the_slow_write_when_it_hears_a_leader(self, make: Callable[[], Peer]) -> None:
        peer = make()
        peer.wait(900).sync()
        peer.ask(append(2, LAST))
        assert grants_pre_vote(peer.wait(SETTINGS.election_timeout_ms_min))


class TestACandidateDuringItsNextPreVote:
    def test_is_elected_by_a_late_vote(self) -> None:
        peer = timed_out_candidate()
        peer.answer(GRANT, 1)
        assert (peer.state.role, peer.state.current_term) == (Role.LEADER, 2)

    @pytest.mark.parametrize("event", [Peer.beat, Peer.time_out])
    def test_repeats_a_failed_request_for_a_vote_first(self, event: Callable[[Peer], list[object]]) -> None:
        peer = timed_out_candidate()
        for request in list(peer.sent):
            peer.fail(request)
        sent = [effect.envelope for effect in event(peer) if isinstance(effect, SendRequest)]
        assert [type(envelope.message) for envelope in sent if envelope.to == 1] == [RequestVote, PreVote]

    def test_adds_no_pre_vote_to_its_votes(self) -> None:
        peer = timed_out_candidate(5)
        peer.answer(PreVoteReply(term=2, vote_granted=True, campaign=peer.state.campaign), 1)
        peer.answer(GRANT, 2)
        assert peer.state.role is Role.PRE_CANDIDATE

    @pytest.mark.parametrize("end", ["led", "followed", "snapshot", "restart"])
    def test_is_not_elected_once_its_candidacy_has_ended(self, end: str) -> None:
        peer = timed_out_candidate()
        if end == "led":
            peer.answer(GRANT, 1)
            peer.wait(5000).beat()
        elif end == "followed":
            peer.ask(append(2, LAST), 2)
        elif end == "snapshot":
            peer.stored(snapshot(1, 9))
        else:
            peer = restored(log=LOG, term=2, voted_for=directory(0), start=2)
        assert not requests(peer.wait(5000).time_out(), RequestVote)
        assert not some(peer.answer(GRANT, 1) + peer.answer(GRANT, 2), SendRequest)
        assert peer.state.role is Role.PRE_CANDIDATE


@pytest.mark.parametrize(("election_ms", "grace_ms"), [(0, 0), (900, 900), (60_000, SETTINGS.check_quorum_ms)])
def test_the_first_check_of_the_quorum_is_later_after_a_slow_election(election_ms: int, grace_ms: int) -> None:
    peer = own_voter()
    peer.wait(election_ms).sync()
    peer.answer(GRANT, 1)
    peer.wait(SETTINGS.check_quorum_ms + grace_ms).beat()
    assert peer.state.leading is not None
    peer.wait(1).beat()
    assert peer.state.role is Role.FOLLOWER
