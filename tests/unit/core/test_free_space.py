"""The Raft core with nearly full disks: a follower declines entries, and a leader rejects writes.

The write's class (ordinary, exempt or urgent) decides how full a disk may be. The tests feed events to one core.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import Persist
from raft_actors.core.entries import Noop
from raft_actors.core.events import FreeSpaceMeasured
from raft_actors.core.free_space import shortage
from raft_actors.core.messages import AppendEntries, AppendEntriesReply
from raft_actors.core.types import EntryId, FreeSpace, WriteClass
from tests.support.core.builders import (
    Peer,
    append,
    directory,
    entry,
    follower,
    log_of,
    reply,
    requests,
    some,
    steady_state_leader,
    success,
)

pytestmark = pytest.mark.quick

NONE = FreeSpace(ordinary_bytes=0, exempt_bytes=0, urgent_bytes=0, is_disk=True, cause="full")
SHORT = replace(NONE, exempt_bytes=1_000, urgent_bytes=2_000, cause="short")


def with_free_space(peer: Peer, free: FreeSpace | None) -> Peer:
    peer.do(FreeSpaceMeasured(now_ms=peer.now_ms, free_space=free))
    return peer


def report(leader: Peer, member: int, free: FreeSpace | None) -> list[object]:
    request = leader.newest(member)
    return [*leader.answer(replace(success(request), free_space=free), member, to=request)]


def rejection_causes(leader: Peer, write_class: WriteClass, size_bytes: int = 100) -> list[str]:
    assert leader.state.leading is not None
    return [free.cause for free in shortage(leader.state, leader.state.leading, write_class, size_bytes, leader.now_ms)]


class TestAFollowerWithAFullDisk:
    def test_a_follower_acknowledges_and_commits_only_entries_that_it_already_has(self) -> None:
        peer = with_free_space(follower(log=log_of(1, 1)), NONE)
        effects = peer.ask(append(1, EntryId(1, 1), log_of(1, 1, after=1), commit=3))
        answer = reply(effects, AppendEntriesReply)
        assert (answer.success, answer.declined, answer.match_index, answer.free_space) == (True, True, 2, NONE)
        assert peer.state.commit_index == 2
        assert not some(effects, Persist)

    def test_a_follower_neither_truncates_nor_acknowledges_a_conflicting_entry(self) -> None:
        peer = with_free_space(follower(log=log_of(1, 1), term=2), NONE)
        answer = reply(peer.ask(append(2, EntryId(1, 1), [entry(2, 2)], commit=2)), AppendEntriesReply)
        assert (answer.match_index, peer.state.commit_index, peer.state.log.last) == (1, 1, EntryId(1, 2))

    def test_a_follower_accepts_only_the_no_op_that_opens_a_term(self) -> None:
        peer = with_free_space(follower(log=log_of(1), term=2), NONE)
        peer.ask(append(2, EntryId(1, 1), [entry(2, 2, Noop())]))
        peer.ask(append(2, EntryId(2, 2), [entry(2, 3, Noop())]))
        assert peer.state.log.last == EntryId(2, 2)

    def test_accepted_entries_reduce_the_free_space_until_the_next_measurement(self) -> None:
        peer = with_free_space(follower(), replace(NONE, urgent_bytes=entry(1, 1).size_bytes))
        peer.ask(append(1, entries=log_of(1)))
        assert reply(peer.ask(append(1, EntryId(1, 1), [entry(1, 2)])), AppendEntriesReply).declined


class TestALeader:
    def test_declined_entries_are_resent_only_when_space_is_free(self) -> None:
        peer = steady_state_leader(log=log_of(1))
        held = peer.state.log.last.index
        peer.propose()
        request = peer.newest(1)
        declined = replace(success(request), match_index=held, declined=True, free_space=NONE)
        assert not requests(peer.answer(declined, 1, to=request), AppendEntries)
        peer.sync()
        assert peer.state.commit_index == held
        peer.beat()
        assert not peer.newest_append(1).entries
        assert not report(peer, 1, NONE)
        peer.beat()
        report(peer, 1, None)
        assert [each.index for each in peer.newest_append(1).entries] == [held + 1]

    def test_a_write_class_is_rejected_only_if_no_majority_has_space(self) -> None:
        peer = with_free_space(steady_state_leader(), SHORT)
        assert rejection_causes(peer, WriteClass.ORDINARY) == []
        report(peer, 1, NONE)
        assert rejection_causes(peer, WriteClass.ORDINARY) == ["short", "full"]
        assert rejection_causes(peer, WriteClass.EXEMPT) == []
        assert rejection_causes(peer, WriteClass.EXEMPT, 1_500) == ["short", "full"]
        assert rejection_causes(peer, WriteClass.URGENT, 1_500) == []

    def test_a_silent_voter_does_not_count_as_having_space(self) -> None:
        peer = steady_state_leader()
        peer.wait(peer.state.settings.check_quorum_ms + 1)
        report(peer, 1, SHORT)
        assert rejection_causes(peer, WriteClass.ORDINARY) == ["short"]

    def test_entries_that_a_follower_still_lacks_count_against_its_space(self) -> None:
        peer = steady_state_leader()
        for member in (1, 2):
            report(peer, member, SHORT)
        peer.propose(bytes(900))
        assert rejection_causes(peer, WriteClass.EXEMPT) == ["short", "short"]
        assert peer.state.leading is not None
        assert peer.state.leading.progress[directory(1)].free_space == SHORT

    def test_log_time_stands_still_while_no_majority_has_space_for_a_delete(self) -> None:
        """Renewals may be rejected then, so no lease may expire. The time is not made up later."""
        peer = steady_state_leader()
        for member in (1, 2):
            report(peer, member, NONE)
        peer.wait(100).beat()
        assert peer.state.log_time_ms == 0
        report(peer, 1, SHORT)
        peer.wait(30).beat()
        assert peer.state.log_time_ms == 30

    @pytest.mark.parametrize(
        ("own", "of_followers", "appended"),
        [(NONE, None, 0), (None, NONE, 0), (SHORT, SHORT, 1)],
        ids=["the leader is full", "the followers are full", "all have space for a delete"],
    )
    def test_an_entry_that_is_due_needs_space_on_the_leader_and_on_a_majority(
        self, own: FreeSpace | None, of_followers: FreeSpace | None, appended: int
    ) -> None:
        peer = with_free_space(steady_state_leader(), own)
        for member in (1, 2):
            report(peer, member, of_followers)
        peer.beat(entry_due_ms=0)
        assert peer.state.log.last.index == appended
