"""What a `Peer` answers in each of its states, to operators, to other peers and to its application.

The `begin` fixture starts a peer with real threads on a `Node`: a fake machine with an in-memory disk (node.py).
"""

from __future__ import annotations

import json
from functools import partial
from typing import Any

import pytest

from raft_actors.core.effects import TransferEnd, TransferEnded
from raft_actors.core.entries import Genesis
from raft_actors.core.events import BeginMove, ChangeRequested, ReadAbandoned, RemoveSlot, TransferRequested
from raft_actors.core.types import MemberId, WriteClass
from raft_actors.errors import ConfigError, StorageError
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import Epoch, NotLeader, NotReady, Overloaded, ReadAt
from raft_actors.protocol.client_messages import Done
from raft_actors.protocol.codec import TEXT_CHARS_MAX
from raft_actors.storage.backups import header_of
from tests.support.peer.running import LONG_S, wait_for
from tests.support.server.builders import EPOCH, attempt, propose, submit
from tests.support.storage.disks import GROUP
from tests.support.storage.logs import append, command, entry, meta, take_snapshot, vote
from tests.unit.peer.node import (
    ATTACH,
    ONE,
    QUICK,
    QUIET,
    Begin,
    Link,
    Node,
    genesis,
    other_directory_id,
    runtime_of,
    wait_for_state,
)

DESCRIBED = {
    *("group", "member_id", "state", "error", "directory_id", "start_count", "genesis"),
    *("configuration", "configuration_index", "permanently", "uptime_s", "failure", "failure_count"),
    *("disk_fault", "disk_fault_s", "server_index"),
}


class TestQuestions:
    """`describe`, `status` and `get_state` answer in every state."""

    @pytest.mark.parametrize("state", ["starting", "uninitialised", "recovering", "running", "failed", "killed"])
    def test_every_state_has_an_answer(self, begin: Begin, state: str) -> None:
        holding = {"running": genesis(1, 2, 3), "recovering": genesis(1, directory_ids=other_directory_id)}
        node = Node(holding.get(state))
        if state == "starting":
            node.may_open.clear()
        if state == "failed":
            node.rejecting = StorageError("no")
        peer = begin(node)
        if state == "killed":
            peer.kill(LONG_S)
        wait_for_state(peer, state)
        described, status = peer.describe(), peer.status()
        assert set(described) == DESCRIBED
        assert (described["group"], described["member_id"]) == (GROUP, 1)
        assert described["permanently"] == (state == "failed")
        assert status["state"] == state
        assert status["uptime_s"] >= 0
        assert json.dumps({name: value for name, value in status.items() if type(value) is not bytes})
        assert peer.get_state() == (0, False)
        runs = state in ("running", "recovering")
        assert ("commit_index" in status) == runs
        if runs:
            assert (status["role"], status["term"], status["application"]) == ("follower", 0, False)
            assert (status["last_index"], status["log_bytes"], status["dropped"]) == (0, 0, {})

    def test_snapshot_header_describes_the_newest_snapshot(self, begin: Begin) -> None:
        node = Node(genesis(1, 2, 3))
        storage = node.open_storage()
        storage.write([vote(1), append(entry(1, 1), command(1, 2))])
        take_snapshot(storage, 1, 2)
        storage.close()
        peer = begin(node)
        wait_for_state(peer, "recovering")  # the snapshot's configuration lists others
        record = peer.snapshot_header()
        assert record is not None
        said = header_of(record)
        assert (said.genesis, said.meta) == (genesis(1, 2, 3), meta(1, 2))
        assert (said.identity.group, said.identity.member_id) == (GROUP, ONE)
        assert said.identity.directory_id == peer.describe()["directory_id"]

    @pytest.mark.parametrize("holding", [None, genesis(1, 2, 3)])
    def test_snapshot_header_is_none_without_a_snapshot(self, begin: Begin, holding: Genesis | None) -> None:
        peer = begin(Node(holding))
        wait_for_state(peer, "uninitialised" if holding is None else "running")
        assert peer.snapshot_header() is None

    def test_an_uninitialised_peer_rejects_or_ignores_all_calls(self, begin: Begin) -> None:
        peer = begin(Node())
        wait_for_state(peer, "uninitialised")
        assert peer.receive(b"anything") is None
        peer.hello(b"anything")
        peer.peer_ended(b"anything")
        peer.report_hashes(b"anything")
        assert peer.propose(b"") == NotLeader(leader=None)
        assert peer.read() == NotLeader(leader=None)

    @pytest.mark.parametrize(
        "question",
        [
            partial(TransferRequested, to=b"short"),
            partial(ChangeRequested, made_for=-1, change=RemoveSlot(member_id=ONE)),
            partial(ChangeRequested, made_for=1, change=RemoveSlot(member_id=MemberId(10_000))),
            partial(ChangeRequested, made_for=1, change=BeginMove(source=ONE, target=MemberId(10_000))),
            partial(ChangeRequested, made_for=1, change="all of them"),
            partial(ChangeRequested, made_for=2**64, change=RemoveSlot(member_id=ONE)),
            lambda question_id, now_ms: ReadAbandoned(now_ms=now_ms, read_id=question_id),
        ],
    )
    def test_ask_rejects_anything_but_a_membership_request(self, begin: Begin, question: Any) -> None:
        peer = begin(Node())
        assert peer.ask(partial(TransferRequested, to=None), 0) == NotLeader(leader=None)
        with pytest.raises(ConfigError, match="is not a membership request"):
            peer.ask(question, 0)

    def test_a_request_factory_that_works_only_once_does_not_fail_the_peer(self, begin: Begin) -> None:
        peer = begin(Node(genesis(1, 2, 3)))
        wait_for_state(peer, "running")
        questions = iter([TransferRequested(question_id=0, now_ms=0, to=None)])
        answer = peer.ask(lambda **_: next(questions), 5.0)
        assert isinstance(answer, TransferEnded)
        assert answer.why is TransferEnd.NOT_LEADER
        assert peer.status()["state"] == "running"

    def test_an_uninitialised_peer_tells_its_application_not_ready(self, begin: Begin) -> None:
        peer = begin(Node())
        wait_for_state(peer, "uninitialised")
        assert peer.running() == NotReady(why="member 1 is uninitialised")

    def test_a_long_error_text_is_cut_to_fit_the_answer_to_the_application(self, begin: Begin) -> None:
        """A longer text would be malformed to the application, and it would never hear why."""
        node = Node()
        node.rejecting = StorageError("x" * 2 * TEXT_CHARS_MAX)
        peer = begin(node)
        wait_for_state(peer, "failed")
        answer = peer.running()
        assert isinstance(answer, NotReady)
        assert application_messages.ATTACH_ANSWER.decode(application_messages.ATTACH_ANSWER.encode(answer)) == answer

    def test_malformed_messages_are_counted_timing_sensitive(self, begin: Begin) -> None:
        peer = begin(Node(genesis(1, 2, 3)))
        wait_for_state(peer, "running")
        assert peer.receive(b"no envelope") is None
        peer.hello(b"no hello")
        peer.peer_ended(b"no end")
        peer.report_hashes(b"no report")
        wait_for(lambda: peer.status()["dropped"] == {"malformed": 4})

    def test_an_oversized_proposal_is_rejected_before_it_is_decoded(self, begin: Begin) -> None:
        peer = begin(Node(genesis(1, 2, 3)))
        wait_for_state(peer, "running")
        assert peer.propose(bytes(QUIET.proposal_bytes_max + 1)) == Overloaded()


class TestApplication:
    def test_an_application_attaches_proposes_reads_and_leaves_timing_sensitive(self, begin: Begin) -> None:
        """In a group of one member."""
        peer = begin(Node(genesis(1)), QUICK)
        wait_for(lambda: peer.get_state()[1])
        link = Link()
        link.applier.attach(Epoch(EPOCH))
        runtime_of(peer).server_attaches(ATTACH, link)
        assert link.ready.wait(LONG_S)
        submit(link.applier, 1, attempt(1, b"x"))
        proposal = propose(link.applier)
        runtime_of(peer).server_proposes(proposal.data, link, proposal.number, WriteClass.ORDINARY)
        wait_for(lambda: link.journal.commands == [b"x"])
        [(_, answer)] = link.applier.take_answers()[0]
        assert isinstance(answer, Done)
        runtime_of(peer).server_proposes(bytes(QUICK.proposal_bytes_max + 1), link, 41, WriteClass.ORDINARY)
        assert link.answered.get(timeout=LONG_S) == (41, Overloaded())
        runtime_of(peer).server_reads(application_messages.Read(), link, 42)
        number, read_at = link.answered.get(timeout=LONG_S)
        assert number == 42
        assert isinstance(read_at, ReadAt)
        assert read_at.index >= answer.index
        wait_for(lambda: peer.status()["last_applied"] == peer.status()["last_index"])
        assert peer.status()["application"]
        runtime_of(peer).server_gone(link)
        wait_for(lambda: not peer.status()["application"])

    def test_the_end_of_an_old_link_does_not_detach_the_new_one_timing_sensitive(self, begin: Begin) -> None:
        peer = begin(Node(genesis(1, 2, 3)))
        wait_for_state(peer, "running")
        earlier, present = Link(), Link()
        for link in (earlier, present):
            runtime_of(peer).server_attaches(ATTACH, link)
            assert link.ready.wait(LONG_S)
        runtime_of(peer).server_gone(earlier)
        # once this read is answered, the end of the old link has been handled
        runtime_of(peer).server_reads(application_messages.Read(), present, 1)
        assert present.answered.get(timeout=LONG_S) == (1, NotLeader(leader=None))
        assert peer.status()["application"]
