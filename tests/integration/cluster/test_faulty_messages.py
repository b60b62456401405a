"""Sends malformed and foreign messages to a running member, which must drop and count them, and stay unchanged."""

from __future__ import annotations

import os
import random
import struct
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import ray

from raft_actors import kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.core.messages import AppendEntries, Envelope, Message, PreVote, PreVoteReply, RequestVote
from raft_actors.core.types import DirectoryId, EntryId, Incarnation, LogIndex, MemberId, Term
from raft_actors.kv.protocol.results import decode_version
from raft_actors.network.names import NAMESPACE, peer_name, server_name
from raft_actors.protocol.application_messages import ATTACH, READ, Read
from raft_actors.protocol.batches import Unreadable, raw_batch
from raft_actors.protocol.client_messages import ANSWER, QUERY_ANSWER, Done, Query, Unknown, encode_query, encode_submit
from raft_actors.protocol.codec import Malformed, split_fragments
from raft_actors.protocol.entries import decode_genesis, encode_genesis
from raft_actors.protocol.frames import IpcKind, encode_frame
from raft_actors.protocol.peer_messages import Hello, encode_envelope, encode_hello
from raft_actors.sockets.connections import connect_locally
from tests.support import error_cases
from tests.support.cluster.world import FAST, all_running, eventually, shutting_down

pytestmark = pytest.mark.cluster

NAME = "faulty"
STRANGER = Incarnation(directory_id=DirectoryId(b"S" * 16), start_count=9)
NOWHERE = EntryId(Term(99), LogIndex(99))
FROM_PEERS = ("request_vote", "append_entries")


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    with (
        shutting_down(NAME),
        kv.start(NAME, members=1, data_dir=module_data_dir, config=kv.Config(raft=FAST)) as client,
    ):
        client.put("before", 1)
        yield client


def actor(naming: Callable[[str, MemberId], str]) -> Any:
    return ray.get_actor(naming(NAME, MemberId(0)), namespace=NAMESPACE)


def member() -> MemberStatus:
    return eventually(lambda: all_running(NAME))[0]


def dropped(reason: str) -> int:
    return (member().dropped or {}).get(reason, 0)


@pytest.fixture(autouse=True)
def undisturbed(store: kv.Client) -> Iterator[None]:
    """Asserts after the test that the member has the same processes, term and state, and still works."""
    before = member()
    yield
    after = member()
    assert (after.pid, after.server_pid, after.term) == (before.pid, before.server_pid, before.term)
    assert (after.state, after.error, after.role) == ("running", None, "leader")
    assert store.get("before") == 1
    assert store.put("after", 1) > 0


def cluster_id() -> bytes:
    genesis: bytes = ray.get(actor(peer_name).describe.remote(), timeout=10)["genesis"]
    return decode_genesis(genesis).cluster_id


def envelope(message: Message, cluster: bytes) -> bytes:
    return encode_envelope(
        Envelope(cluster_id=cluster, sender=MemberId(1), incarnation=STRANGER, to=MemberId(0), message=message)
    )


def malformed() -> list[bytes]:
    """Returns invalid messages: empty, random, truncated, too long, of another version, and with a wrong length."""
    rng = random.Random(7)
    real = envelope(PreVote(term=Term(9), last_entry=NOWHERE, campaign=1), b"c" * 16)
    append = bytearray(
        envelope(
            AppendEntries(
                term=Term(9), prev_entry=NOWHERE, entries=(), leader_commit=LogIndex(0), beat=1, log_time_ms=0
            ),
            b"c" * 16,
        )
    )
    append[-4:] = b"\xff" * 4
    return [
        b"",
        b"\0" * 200,
        *(rng.randbytes(size) for size in (1, 60, 5000)),
        real[:-1],
        real + b"x",
        real[:2] + bytes([real[2] + 1]) + real[3:],
        bytes(append),
        b"\x80\x04\x95" + os.urandom(20),
    ]


def answers(refs: list[Any]) -> list[Any]:
    """Returns the calls' results. A call that raised gives None, or the error if that is an `AssertionError`."""
    found = []
    for ref in refs:
        try:
            found.append(ray.get(ref, timeout=10))
        except ray.exceptions.RayTaskError as failure:
            found.append(failure.cause if isinstance(failure.cause, AssertionError) else None)
    return found


class TestPeers:
    """A peer does not answer an invalid message, and counts it in `dropped`."""

    @pytest.mark.parametrize("method", [*FROM_PEERS, "hello", "report_hashes"])
    def test_a_malformed_message_is_dropped(self, method: str) -> None:
        before, garbage = dropped("malformed"), malformed()
        refs = [getattr(actor(peer_name), method).remote(data) for data in garbage]
        assert answers(refs) == [None] * len(garbage)
        eventually(lambda: dropped("malformed") == before + len(garbage))

    @pytest.mark.parametrize("method", FROM_PEERS)
    @pytest.mark.parametrize(
        "message",
        [
            RequestVote(term=Term(99), last_entry=NOWHERE),
            AppendEntries(
                term=Term(99), prev_entry=NOWHERE, entries=(), leader_commit=LogIndex(0), beat=1, log_time_ms=0
            ),
            PreVote(term=Term(99), last_entry=NOWHERE, campaign=1),
        ],
        ids=lambda message: type(message).__name__,
    )
    def test_a_request_from_another_cluster_is_dropped(self, method: str, message: Message) -> None:
        before = sum((member().dropped or {}).values())
        foreign = envelope(message, b"another cluster!")
        assert ray.get(getattr(actor(peer_name), method).remote(foreign), timeout=10) is None
        eventually(lambda: sum((member().dropped or {}).values()) == before + 1)

    def test_a_hello_from_another_cluster_is_dropped(self) -> None:
        before = sum((member().dropped or {}).values())
        hello = encode_hello(Hello(cluster_id=b"another cluster!", sender=MemberId(1), incarnation=STRANGER))
        ray.get(actor(peer_name).hello.remote(hello), timeout=10)
        eventually(lambda: sum((member().dropped or {}).values()) == before + 1)

    def test_a_reply_sent_as_a_request_is_dropped(self) -> None:
        before = sum((member().dropped or {}).values())
        reply = envelope(PreVoteReply(term=Term(99), vote_granted=True, campaign=1), cluster_id())
        assert ray.get(actor(peer_name).request_vote.remote(reply), timeout=10) is None
        eventually(lambda: sum((member().dropped or {}).values()) == before + 1)

    @pytest.mark.parametrize("data", [None, 7, "text", ["list"]])
    def test_an_argument_that_is_not_bytes_gets_no_answer(self, data: object) -> None:
        peer = actor(peer_name)
        assert (
            answers([getattr(peer, method).remote(data) for method in (*FROM_PEERS, "hello", "report_hashes")])
            == [None] * 4
        )

    def test_another_genesis_is_rejected(self) -> None:
        peer = actor(peer_name)
        genesis = decode_genesis(ray.get(peer.describe.remote(), timeout=10)["genesis"])
        other = encode_genesis(
            type(genesis)(cluster_id=b"another cluster!", group=NAME, configuration=genesis.configuration, settings=b"")
        )
        replies = ray.get([peer.bootstrap.remote(data) for data in (other, b"noise")], timeout=10)
        assert "belongs to another cluster already" in replies[0]
        assert "no genesis record" in replies[1]

    @pytest.mark.parametrize(
        "said",
        [
            b"noise that is no frame at all",
            struct.pack("<IBQ", 2**32 - 1, IpcKind.ATTACH, 0),
            struct.pack("<IBQ", 0, 77, 0),
            encode_frame(IpcKind.ATTACH, 0, b"noise"),
            encode_frame(IpcKind.APPLY_ANSWER, 1, b""),
            encode_frame(IpcKind.APPLY, 1, b"what only a peer says"),
        ],
    )
    def test_the_peer_closes_a_socket_that_sends_invalid_frames(self, said: bytes) -> None:
        connection = connect_locally(ray.get(actor(peer_name).socket_address.remote(), timeout=10))
        connection.shake_hands(10.0)
        with connection.socket as stranger:
            stranger.sendall(said)
            assert stranger.recv(1) == b"", "the peer must hang up"


class TestServers:
    """A server answers a client's invalid request with a specific rejection."""

    def test_a_malformed_request_is_rejected_and_counted(self) -> None:
        server, garbage = actor(server_name), [*malformed(), READ.encode(Read())]
        submitted = answers([server.submit.remote(data) for data in garbage])
        assert [ANSWER.decode(reply) for reply in submitted] == [Unreadable()] * len(garbage)
        asked = answers([server.query.remote(data) for data in garbage])
        assert {type(QUERY_ANSWER.decode(reply)) for reply in asked} == {Unknown}
        assert ray.get(server.status.remote(), timeout=10)["malformed"] >= 2 * len(garbage)

    def test_a_request_of_another_version_is_rejected(self) -> None:
        request = bytearray(encode_query(Query(requests=[b"x"], consistency="linearizable", timeout_ms=100)))
        request[0] ^= 0x40
        (reply,) = answers([actor(server_name).query.remote(bytes(request))])
        answer = QUERY_ANSWER.decode(reply)
        assert isinstance(answer, Unknown)
        assert "version of raft-actors that the store runs" in answer.why

    def test_an_unknown_command_is_committed_and_then_rejected_as_malformed(self, store: kv.Client) -> None:
        attempt = int.from_bytes(os.urandom(7))
        request = encode_submit(raw_batch([b"noise"]), timeout_ms=5000, attempt=attempt)
        answer = ANSWER.decode(ray.get(actor(server_name).submit.remote(request), timeout=10))
        assert isinstance(answer, Done)
        (result,) = split_fragments(answer.results)
        with error_cases.COMMAND_MALFORMED.raises():
            decode_version(result)

    def test_the_codecs_reject_noise_with_the_same_error(self) -> None:
        for codec in (ATTACH, READ, ANSWER, QUERY_ANSWER):
            with pytest.raises(Malformed):
                codec.decode(b"noise")
