"""Only a leader's newest message shows that it lives, so its late and duplicated messages delay no election."""

from __future__ import annotations

import pytest

from raft_actors.core.effects import DropReason, DropRequest, RestartElectionTimer
from raft_actors.core.messages import AppendEntriesReply, Message, PreVote, PreVoteReply
from raft_actors.core.types import EntryId, Role
from tests.support.core.builders import (
    SETTINGS,
    Peer,
    append,
    follower,
    log_of,
    offer,
    only,
    pre_candidate,
    reply,
    snapshot,
    some,
)

pytestmark = pytest.mark.quick

LAST = EntryId(1, 2)
NEWEST = append(1, LAST, beat=5)
OLD = {
    "duplicate": NEWEST,
    "earlier round": append(1, LAST, log_of(1, after=2), beat=4),
    "earlier entries": append(1, EntryId(1, 1), beat=5),
    "offer": offer(1, snapshot(1, 2), beat=4),
}
NEW = {
    "round": append(1, beat=6),
    "entry": append(1, LAST, log_of(1, after=2), beat=5),
    "term": append(2, LAST, beat=1),
    "offer": offer(1, snapshot(1, 2), beat=6),
}


def following() -> Peer:
    peer = follower(log=log_of(1, 1))
    peer.ask(NEWEST)
    return peer


@pytest.mark.parametrize("message", OLD.values(), ids=OLD.keys())
class TestAnOldMessage:
    def test_restarts_no_timer_and_blocks_no_pre_vote(self, message: Message) -> None:
        peer = following().wait(SETTINGS.election_timeout_ms_min)
        assert not some(peer.ask(message), RestartElectionTimer)
        effects = peer.ask(PreVote(term=1, last_entry=EntryId(1, 3), campaign=1), 2)
        assert reply(effects, PreVoteReply).vote_granted

    def test_ends_no_campaign(self, message: Message) -> None:
        peer = pre_candidate(following())
        assert only(peer.ask(message), DropRequest).reason is DropReason.STALE_REQUEST
        assert (peer.state.role, peer.state.log.last) == (Role.PRE_CANDIDATE, LAST)

    def test_does_not_bring_back_a_leader_whose_process_has_ended(self, message: Message) -> None:
        peer = following()
        peer.end(1, start=1)
        assert not some(peer.ask(message), RestartElectionTimer)
        assert peer.state.leader is None


def test_a_follower_still_takes_the_entries_of_an_overtaken_message() -> None:
    assert reply(following().ask(OLD["earlier round"]), AppendEntriesReply).match_index == 3


@pytest.mark.parametrize("message", NEW.values(), ids=NEW.keys())
def test_a_newer_message_restarts_the_timer_and_ends_a_campaign(message: Message) -> None:
    for peer in (following(), pre_candidate(following())):
        assert only(peer.ask(message), RestartElectionTimer)
        assert (peer.state.role, peer.state.leader_hint) == (Role.FOLLOWER, 1)
