"""The core asks `Rules`: each use of a majority takes the right quorum, and failed campaigns are counted."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import ReadConfirmed, SendReply
from raft_actors.core.free_space import is_out_of_space
from raft_actors.core.messages import PreVote, PreVoteReply, RequestVote, RequestVoteReply
from raft_actors.core.rules import Rules
from raft_actors.core.types import GENESIS_ID, EntryId, FreeSpace, Role
from tests.support.core.builders import (
    SETTINGS,
    append,
    candidate,
    elected,
    log_of,
    only,
    pre_candidate,
    restored,
    some,
    steady_state_leader,
    success,
)

pytestmark = pytest.mark.quick


class Flexible(Rules):
    def election_quorum(self, voters: int) -> int:
        return 4

    def commit_quorum(self, voters: int) -> int:
        return 2


FLEXIBLE = replace(SETTINGS, rules=Flexible())


class TestElectionQuorum:
    def test_a_pre_vote_needs_it(self) -> None:
        peer = pre_candidate(restored(5, settings=FLEXIBLE))
        for voter in 1, 2, 3:
            assert peer.state.role is Role.PRE_CANDIDATE
            peer.answer(PreVoteReply(term=0, vote_granted=True, campaign=peer.state.campaign), voter)
        assert peer.state.role is Role.CANDIDATE

    def test_a_vote_needs_it(self) -> None:
        peer = candidate(restored(5, settings=FLEXIBLE))
        peer.sync()
        for voter in 1, 2, 3:
            assert peer.state.role is Role.CANDIDATE
            peer.answer(RequestVoteReply(term=1, vote_granted=True), voter)
        assert peer.state.role is Role.LEADER


class TestCommitQuorum:
    def test_it_commits(self) -> None:
        peer = steady_state_leader(5, settings=FLEXIBLE)
        peer.propose()
        peer.sync()
        assert peer.state.commit_index == 0
        peer.accepted(1)
        assert peer.state.commit_index == 1

    def test_it_confirms_a_read(self) -> None:
        peer = steady_state_leader(5, settings=FLEXIBLE)
        assert not some(peer.read(), ReadConfirmed)
        assert some(peer.accepted(1), ReadConfirmed)

    def test_it_keeps_a_leader_in_office_and_log_time_running(self) -> None:
        peer = steady_state_leader(5, settings=FLEXIBLE)
        began_ms = peer.state.log_time_ms
        for _ in range(10):
            peer.wait(500).beat()
            peer.accepted(1)
        assert (peer.state.role, peer.state.log_time_ms - began_ms) == (Role.LEADER, 5000)
        peer.wait(SETTINGS.check_quorum_ms + 1).beat()
        assert peer.state.role is Role.FOLLOWER

    def test_its_free_space_suffices(self) -> None:
        peer = steady_state_leader(5, settings=FLEXIBLE)
        full = FreeSpace(ordinary_bytes=0, exempt_bytes=0, urgent_bytes=0, is_disk=True, cause="full")
        peer.beat()
        for member in 1, 2, 3, 4:
            assert not is_out_of_space(peer.state, peer.state.leading, peer.now_ms)
            peer.answer(replace(success(peer.newest(member)), free_space=full), member, to=peer.newest(member))
        assert is_out_of_space(peer.state, peer.state.leading, peer.now_ms)

    @pytest.mark.parametrize("quorum", [1, 2, 3, 4])
    def test_the_voters_beyond_it_are_on_standby(self, quorum: int) -> None:
        rules = Rules()
        rules.commit_quorum = lambda voters: quorum
        peer = steady_state_leader(5, settings=replace(SETTINGS, rules=rules, standby_delay_ms=20))
        peer.propose()
        peer.sync()
        for member in 1, 2, 3, 4:
            peer.accepted(member)
        peer.propose()
        assert len(peer.state.leading.standbys.directory_ids) == 5 - quorum


def test_is_up_to_date_decides_votes_and_pre_votes() -> None:
    class AnyLog(Rules):
        def is_up_to_date(self, candidate: EntryId, voter: EntryId) -> bool:
            return True

    for rules, granted in (Rules(), False), (AnyLog(), True):
        peer = restored(log=log_of(1), settings=replace(SETTINGS, rules=rules))
        for request in PreVote(term=1, last_entry=GENESIS_ID, campaign=1), RequestVote(term=2, last_entry=GENESIS_ID):
            assert only(peer.ask(request), SendReply).envelope.message.vote_granted is granted


class TestFailedCampaigns:
    @pytest.mark.parametrize("pre_vote", [True, False])
    def test_each_timeout_ends_one(self, pre_vote: bool) -> None:
        peer = restored(settings=replace(SETTINGS, pre_vote=pre_vote))
        for count in range(3):
            pre_candidate(peer).sync()
            assert peer.state.failed_campaigns == count

    def test_a_pre_vote_and_its_vote_are_one_campaign(self) -> None:
        assert candidate(restored()).state.failed_campaigns == 0

    def test_a_higher_term_ends_one(self) -> None:
        peer = candidate(restored())
        peer.ask(RequestVote(term=5, last_entry=GENESIS_ID), 1)
        assert (peer.state.role, peer.state.failed_campaigns) == (Role.FOLLOWER, 1)

    def test_a_known_leader_resets_the_count(self) -> None:
        loser, winner = (pre_candidate(pre_candidate(restored())) for _ in range(2))
        loser.ask(append(1), 1)
        assert (loser.state.failed_campaigns, elected(winner).state.failed_campaigns) == (0, 0)
