"""A heartbeat's reply waits only for what it promises, and the leader concludes no more than that from the reply."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raft_actors.core.effects import Effect, ReadConfirmed, SendReply, SendRequest
from raft_actors.core.events import SnapshotStored
from raft_actors.core.free_space import shortage
from raft_actors.core.messages import AppendEntriesReply
from raft_actors.core.types import EntryId, FreeSpace, LogIndex, Role, WriteClass
from tests.support.core.builders import (
    Peer,
    append,
    follower,
    leader,
    log_of,
    only,
    reply,
    snapshot,
    some,
    steady_state_leader,
    success,
)

pytestmark = pytest.mark.quick


def leaves_at_once(peer: Peer, effects: list[Effect]) -> bool:
    return only(effects, SendReply).after <= peer.state.durable_seq


class TestTheFollower:
    def test_the_reply_overtakes_an_append_and_reports_the_durable_index(self) -> None:
        peer = follower(log=log_of(1, 1))
        peer.ask(append(1, EntryId(1, 2), log_of(1, after=2)))
        effects = peer.ask(append(1, EntryId(1, 1)))
        answer = reply(effects, AppendEntriesReply)
        assert leaves_at_once(peer, effects)
        assert (answer.match_index, answer.writing_after) == (1, 2)

    def test_the_reply_waits_for_the_write_of_its_term(self) -> None:
        peer = follower(log=log_of(1, 1))
        peer.ask(append(2, EntryId(1, 2), log_of(2, after=2)))
        effects = peer.ask(append(2, EntryId(1, 2)))
        assert peer.state.durable_seq < only(effects, SendReply).after == peer.state.hard_state_seq
        assert peer.state.hard_state_seq < peer.state.write_seq

    def test_the_reply_waits_for_an_entry_that_replaces_a_durable_one(self) -> None:
        peer = follower(log=log_of(1, 1))
        peer.ask(append(2, EntryId(1, 1)))
        peer.sync()
        peer.ask(append(2, EntryId(1, 1), log_of(2, after=1)))
        assert leaves_at_once(peer, peer.ask(append(2, EntryId(1, 1))))
        assert only(peer.ask(append(2, EntryId(2, 2))), SendReply).after == peer.state.write_seq

    def test_the_reply_overtakes_the_reset_to_a_durable_snapshot(self) -> None:
        peer = follower(log=log_of(1, 1))
        peer.do(SnapshotStored(now_ms=peer.now_ms, snapshot=snapshot(1, 9)))
        assert peer.state.durable_seq < peer.state.write_seq
        assert leaves_at_once(peer, peer.ask(append(1, EntryId(1, 9))))

    def test_a_reply_that_overtakes_no_write_is_an_ordinary_one(self) -> None:
        peer = follower(log=log_of(1, 1))
        for term in (1, 2):
            assert reply(peer.ask(append(term, EntryId(1, 2))), AppendEntriesReply).writing_after is None


def answer_while_writing(
    peer: Peer, member: int, *, synced: int = 0, to: SendRequest | None = None, free_space: FreeSpace | None = None
) -> list[Effect]:
    """The member has synced `synced` entries more than it has acknowledged."""
    request = to or peer.newest(member)
    answer = success(request)
    answer = replace(answer, writing_after=LogIndex(answer.match_index + synced), free_space=free_space)
    return peer.answer(answer, member, to=request)


class TestTheLeader:
    def test_the_reply_confirms_only_the_round_that_it_echoes(self) -> None:
        peer = steady_state_leader()
        peer.propose()
        peer.beat()
        earlier = peer.newest(1)
        peer.read()
        assert not some(answer_while_writing(peer, 1, to=earlier), ReadConfirmed)
        assert some(answer_while_writing(peer, 1), ReadConfirmed)

    def test_the_reported_index_commits_nothing(self) -> None:
        peer = steady_state_leader()
        committed = peer.state.commit_index
        peer.propose()
        peer.sync()
        peer.beat()
        for member in (1, 2):
            answer_while_writing(peer, member, synced=1)
        assert peer.state.commit_index == committed

    @pytest.mark.parametrize("is_our_entry", [True, False])
    def test_after_a_lost_append_a_heartbeat_tests_the_reported_index(self, is_our_entry: bool) -> None:
        peer = steady_state_leader()
        committed = peer.state.log.last
        peer.propose()
        peer.sync()
        peer.fail(peer.newest(1))
        for _ in range(2):  # a probe, which stays in flight, and a heartbeat
            peer.beat()
        answer_while_writing(peer, 1, synced=1)
        peer.beat()
        heartbeat = peer.newest_append(1)
        assert (heartbeat.prev_entry, heartbeat.entries) == (peer.state.log.last, ())
        if is_our_entry:
            answer_while_writing(peer, 1)
        else:
            peer.rejected(1, committed)
        assert peer.state.commit_index == committed.index + is_our_entry

    @pytest.mark.parametrize(("beats_per_sync", "role"), [(5, Role.LEADER), (99, Role.FOLLOWER)], ids=["slow", "hung"])
    def test_the_replies_keep_the_leader_only_while_writes_finish(self, beats_per_sync: int, role: Role) -> None:
        peer = steady_state_leader()
        for _ in range(10):
            peer.propose()
        for beat in range(30):
            peer.wait(peer.state.settings.check_quorum_ms // 8).beat()
            if peer.state.role is Role.LEADER:
                answer_while_writing(peer, 1, synced=1 + beat // beats_per_sync)
        assert peer.state.role is role

    def test_the_entries_in_the_write_take_free_space_only_once(self) -> None:
        peer = steady_state_leader()
        before = FreeSpace(ordinary_bytes=1500, exempt_bytes=9000, urgent_bytes=9000, is_disk=True, cause="short")
        peer.beat()
        for member in (1, 2):
            peer.answer(replace(success(peer.newest(member)), free_space=before), member, to=peer.newest(member))
        peer.propose(bytes(1000))
        peer.beat()
        for member in (1, 2):
            answer_while_writing(peer, member, free_space=before.after(peer.state.log.size_of_last(1)))
        assert peer.state.leading is not None
        assert not shortage(peer.state, peer.state.leading, WriteClass.ORDINARY, 100, peer.now_ms)

    def test_the_reply_ends_a_probe_without_entries(self) -> None:
        peer = leader()
        answer_while_writing(peer, 1)
        peer.propose()
        assert peer.newest_append(1).entries
