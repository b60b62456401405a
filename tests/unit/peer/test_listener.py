"""`ServerListener` is the peer's end of the Unix socket to its application (the state machine's process).

Threads and sockets are real. The test plays both sides: `Client` is the application, and `Host` is the peer's runtime,
to which the listener hands requests.
"""

from __future__ import annotations

import os
import queue
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest

from raft_actors.common.failures import Failures
from raft_actors.common.system import native_address
from raft_actors.core.entries import Command, Entry
from raft_actors.core.types import EntryId, LogIndex, Term, WriteClass
from raft_actors.peer import listener as listener_module
from raft_actors.peer.delivery.feed import ApplyCall
from raft_actors.peer.environment import LinkToServer
from raft_actors.peer.listener import ServerConnection, ServerListener
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import (
    Applied,
    Attach,
    Attached,
    Epoch,
    LogFull,
    NotLeader,
    NotReady,
    ReadAt,
)
from raft_actors.protocol.frames import FrameReader, IpcFrame, IpcKind, encode_frame
from raft_actors.protocol.slices import Slice
from raft_actors.sockets.handshakes import SECRET_BYTES, LocalAddress, Secret
from tests.support.peer.running import LONG_S, wait_for
from tests.support.server.builders import EPOCH, Committed, apply_request
from tests.support.server.fake_peer import attached

ATTACH = application_messages.ATTACH.encode(
    Attach(epoch=Epoch(EPOCH), cluster_id=None, applied_index=LogIndex(0), hash_points=(), provenance=None)
)
ANSWER = Applied(applied_index=LogIndex(1), state_hash=bytes(16), hash_points=())
APPLIED = application_messages.APPLY_ANSWER.encode(ANSWER)
THREADS = {"server listener", "server link"}


def call(first_index: int, *commands: bytes) -> ApplyCall:
    entries = tuple(
        Entry(id=EntryId(Term(1), LogIndex(index)), payload=Command(data=data), stamp_ms=7)
        for index, data in enumerate(commands, first_index)
    )
    return ApplyCall(
        call_id=1, epoch=EPOCH, first_index=LogIndex(first_index), entries=entries, proposals={LogIndex(5): 41}
    )


class Host:
    """Hands what arrives to the test, and accepts attachments once it is ready."""

    def __init__(self) -> None:
        self.ready = True
        self.links: queue.SimpleQueue[LinkToServer] = queue.SimpleQueue()
        self.asked: queue.SimpleQueue[tuple[object, ...]] = queue.SimpleQueue()
        self.gone: list[LinkToServer] = []
        self.is_taking_snapshot = False
        self.write_timeouts = 0

    def awaits_snapshot(self) -> bool:
        self.write_timeouts += 1
        return self.is_taking_snapshot

    def running(self) -> Host | NotReady:
        return self if self.ready else NotReady(why="still starting")

    def server_attaches(self, request: application_messages.Attach, link: LinkToServer) -> None:
        self.links.put(link)

    def server_proposes(self, data: bytes, link: LinkToServer, number: int, write_class: WriteClass) -> None:
        self.asked.put(("proposes", data, number))

    def server_reads(self, request: application_messages.ReadRequest, link: LinkToServer, number: int) -> None:
        self.asked.put(("reads", number))

    def slice_arrived(self, job: int, slice_: Slice, data: memoryview) -> None:
        self.asked.put(("gives", job, slice_, bytes(data)))

    def slice_rejected(self, rejected: application_messages.SliceRejected) -> None:
        self.asked.put(("rejects", rejected))

    def server_gone(self, link: LinkToServer) -> None:
        self.gone.append(link)


class Client:
    """An application's end, read frame by frame."""

    def __init__(self, connected: socket.socket) -> None:
        self.socket = connected
        self.socket.settimeout(LONG_S)
        self._reader = FrameReader()
        self._frames: list[IpcFrame] = []

    def shake_hands(self, address: LocalAddress) -> None:
        self.socket.sendall(address.caller_password)
        assert self.socket.recv(SECRET_BYTES) == address.listener_password

    def send(self, kind: IpcKind, number: int, payload: bytes = b"") -> None:
        self.socket.sendall(encode_frame(kind, number, payload))

    def take(self) -> IpcFrame:
        while not self._frames:
            data = self.socket.recv(65536)
            assert data, "the connection ended before a frame"
            self._frames += self._reader.feed(data)
        return self._frames.pop(0)

    def ended(self) -> bool:
        """Blocks until data or EOF arrives, and returns whether it was EOF."""
        return self.socket.recv(1) == b""

    def close(self) -> None:
        self.socket.close()


class Harness:
    """A listener, its fake host, and the connected clients."""

    def __init__(self) -> None:
        self.host = Host()
        self.listener = ServerListener(self.host.running, Failures())
        self.address = self.listener.address
        self._clients: list[Client] = []

    def connect(self) -> Client:
        client = self.connect_silently()
        client.shake_hands(self.address)
        return client

    def connect_silently(self) -> Client:
        """Connects as soon as the listener is up."""
        client_socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        wait_for(lambda: client_socket.connect_ex(native_address(self.address.name)) == 0)
        self._clients.append(Client(client_socket))
        return self._clients[-1]

    def attach(self) -> tuple[Client, LinkToServer]:
        """A client, and the link that its host got."""
        client = self.connect()
        client.send(IpcKind.ATTACH, 0, ATTACH)
        return client, self.host.links.get(timeout=LONG_S)

    def close(self) -> None:
        self.listener.close(LONG_S)
        for client in self._clients:
            client.close()


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> Iterator[Harness]:
    monkeypatch.setattr(listener_module, "ACCEPT_WAIT_S", 0.01)
    monkeypatch.setattr(listener_module, "RETRY_S", 0.01)
    with closing(Harness()) as harness:
        yield harness


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name in THREADS]


class TestAttaching:
    def test_a_host_that_is_not_ready_says_why(self, harness: Harness) -> None:
        harness.host.ready = False
        client = harness.connect()
        client.send(IpcKind.ATTACH, 0, ATTACH)
        answer = client.take()
        assert answer.kind is IpcKind.ATTACH_ANSWER
        assert application_messages.ATTACH_ANSWER.decode(answer.payload) == NotReady(why="still starting")
        harness.host.ready = True
        client.send(IpcKind.ATTACH, 0, ATTACH)  # asked again on the same connection
        harness.host.links.get(timeout=LONG_S).attached(attached())
        assert application_messages.ATTACH_ANSWER.decode(client.take().payload) == attached()

    @pytest.mark.parametrize("kind", [IpcKind.PROPOSE, IpcKind.READ])
    def test_a_request_to_a_stopped_host_closes_the_connection(self, harness: Harness, kind: IpcKind) -> None:
        client, _ = harness.attach()
        harness.host.ready = False
        client.send(kind, 1, b"")
        assert client.ended()

    def test_the_answer_goes_out_before_the_entries(self, harness: Harness) -> None:
        client, link = harness.attach()
        answer = attached(4)
        link.attached(answer)
        link.apply(call(5, b"x"), lambda answer: None)
        first, second = client.take(), client.take()
        assert application_messages.ATTACH_ANSWER.decode(first.payload) == answer
        assert isinstance(answer, Attached)
        assert second.kind is IpcKind.APPLY
        assert application_messages.decode_apply(second.payload) == apply_request(
            5, Committed(Command(data=b"x"), stamp_ms=7, proposal=41)
        )


class TestRequestsFromTheApplication:
    def test_requests_reach_the_host_and_answers_carry_the_request_number(self, harness: Harness) -> None:
        client, link = harness.attach()
        client.send(IpcKind.PROPOSE, 7, b"batch")
        client.send(IpcKind.READ, 8, application_messages.READ.encode(application_messages.Read()))
        assert harness.host.asked.get(timeout=LONG_S) == ("proposes", b"batch", 7)
        assert harness.host.asked.get(timeout=LONG_S) == ("reads", 8)
        rejection, read_at = LogFull(is_disk=False, why="a long log"), ReadAt(index=LogIndex(1))
        link.read_answered(8, read_at)
        link.proposal_rejected(7, rejection)
        read, proposal = client.take(), client.take()
        assert (read.kind, read.number) == (IpcKind.READ_ANSWER, 8)
        assert application_messages.READ_ANSWER.decode(read.payload) == read_at
        assert (proposal.kind, proposal.number) == (IpcKind.PROPOSE_ANSWER, 7)
        assert application_messages.PROPOSE_ANSWER.decode(proposal.payload) == rejection

    def test_an_unknown_outcome_is_an_answer_without_payload(self, harness: Harness) -> None:
        client, link = harness.attach()
        link.read_answered(2, None)
        assert client.take() == IpcFrame(kind=IpcKind.READ_ANSWER, number=2, payload=b"")

    def test_lost_leadership_reaches_the_application(self, harness: Harness) -> None:
        client, link = harness.attach()
        news = application_messages.LeadershipLost(epoch=EPOCH, proposals=(3,))
        link.leadership_lost(news)
        told = client.take()
        assert (told.kind, application_messages.LEADERSHIP_LOST.decode(told.payload)) == (IpcKind.LEADERSHIP_LOST, news)


class TestEntries:
    def test_answers_find_their_calls_by_number_in_any_order(self, harness: Harness) -> None:
        client, link = harness.attach()
        ended: queue.SimpleQueue[tuple[str, application_messages.ApplyAnswer | None]] = queue.SimpleQueue()
        link.apply(call(1), lambda answer: ended.put(("first", answer)))
        link.apply(call(2), lambda answer: ended.put(("second", answer)))
        first, second = client.take(), client.take()
        client.send(IpcKind.APPLY_ANSWER, second.number + 1, APPLIED)  # an answer with an unknown number is ignored
        client.send(IpcKind.APPLY_ANSWER, second.number, APPLIED)
        assert ended.get(timeout=LONG_S) == ("second", ANSWER)
        client.send(IpcKind.APPLY_ANSWER, first.number, APPLIED)
        assert ended.get(timeout=LONG_S) == ("first", ANSWER)

    def test_calls_end_without_an_answer_when_the_application_goes(self, harness: Harness) -> None:
        client, link = harness.attach()
        ended: list[application_messages.ApplyAnswer | None] = []
        link.apply(call(1), ended.append)
        link.apply(call(2), ended.append)
        assert (client.take().kind, client.take().kind) == (IpcKind.APPLY, IpcKind.APPLY)
        client.close()
        wait_for(lambda: harness.host.gone == [link])
        assert ended == [None, None]
        link.apply(call(3), ended.append)  # the daemon does not know yet
        assert ended == [None, None, None]
        link.leadership_lost(application_messages.LeadershipLost(epoch=EPOCH, proposals=(3,)))
        link.close()
        harness.listener.close(LONG_S)
        assert harness.host.gone == [link]

    def test_an_application_that_reads_nothing_is_disconnected_timing_sensitive(
        self, harness: Harness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The apply command daemon writes: it may be held up for a while, not forever."""
        monkeypatch.setattr(listener_module, "WRITE_TIMEOUT_S", 0.02)
        _, link = harness.attach()
        ended: queue.SimpleQueue[application_messages.ApplyAnswer | None] = queue.SimpleQueue()
        link.apply(call(1, bytes(8 * 1024 * 1024)), ended.put)
        assert ended.get(timeout=LONG_S) is None
        wait_for(lambda: harness.host.gone == [link])
        other, _ = harness.attach()  # it may attach again
        assert other is not None

    def test_an_application_that_takes_a_snapshot_gets_the_whole_frame_later(
        self, harness: Harness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(listener_module, "WRITE_TIMEOUT_S", 0.02)
        harness.host.is_taking_snapshot = True
        client, link = harness.attach()
        large = call(1, os.urandom(2 * 1024 * 1024))
        writer = threading.Thread(target=link.apply, args=(large, lambda _: None))
        writer.start()
        wait_for(lambda: harness.host.write_timeouts >= 3 or bool(harness.host.gone))
        assert application_messages.decode_apply(client.take().payload).entries == large.entries
        writer.join(LONG_S)

    def test_silence_of_the_application_is_no_fault(self) -> None:
        """The socket's timeout is for writes; an idle application sends nothing for hours."""

        class Silent(socket.socket):
            timeouts_left = 3

            def recv(self, size: int, flags: int = 0) -> bytes:
                if self.timeouts_left and size > SECRET_BYTES:  # after the password
                    self.timeouts_left -= 1
                    raise TimeoutError("timed out")
                return super().recv(size, flags)

        here, there = socket.socketpair()
        host, client = Host(), Client(there)
        address, silent = LocalAddress.draw(), Silent(fileno=here.detach())
        connection = ServerConnection(silent, address.listener_channel(), host.running, Failures())
        client.shake_hands(address)
        client.send(IpcKind.READ, 1, application_messages.READ.encode(application_messages.Read()))
        assert host.asked.get(timeout=LONG_S) == ("reads", 1)
        client.close()
        connection.join(LONG_S)
        assert host.gone == [connection]


class TestAdmission:
    def test_a_process_of_another_user_is_disconnected(self, harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
        stranger = os.getuid() + 1
        with monkeypatch.context() as patched:
            patched.setattr(os, "getuid", lambda: stranger)
            assert harness.connect_silently().ended()
        harness.attach()
        assert harness.host.gone == []  # the host never saw that connection

    def test_no_frame_is_read_without_the_password(self, harness: Harness) -> None:
        for password in (b"", Secret.draw(), harness.address.listener_password):
            stranger = harness.connect_silently()
            stranger.socket.sendall(password + encode_frame(IpcKind.PROPOSE, 1, bytes(100)))
            with suppress(ConnectionResetError):  # the rest was not read
                assert stranger.ended()
        assert harness.host.asked.empty()

    def test_a_silent_stranger_is_disconnected(self, harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(listener_module, "WRITE_TIMEOUT_S", 0.01)
        assert harness.connect_silently().ended()

    def test_strangers_cannot_keep_the_server_out(self, harness: Harness, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(listener_module, "WRITE_TIMEOUT_S", 10 * LONG_S)
        strangers = [harness.connect_silently() for _ in range(listener_module.CONNECTIONS_MAX)]
        harness.attach()
        assert strangers[0].ended()

    def test_connections_beyond_the_limit_are_closed(self, harness: Harness) -> None:
        inside = [harness.attach() for _ in range(listener_module.CONNECTIONS_MAX)]
        assert harness.connect_silently().ended()
        client, link = inside[0]
        client.close()
        wait_for(lambda: harness.host.gone == [link])
        harness.attach()
        for _, other in inside[1:]:
            assert other not in harness.host.gone

    def test_an_error_while_accepting_does_not_stop_the_listener(
        self, harness: Harness, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Without a listener the member has no application until its process ends."""
        right, wrong = listener_module.same_user, [OSError("too many open files")]

        def same_user(connection: socket.socket) -> bool:
            if wrong:
                connection.close()
                raise wrong.pop()
            return right(connection)

        monkeypatch.setattr(listener_module, "same_user", same_user)
        assert harness.connect_silently().ended()
        harness.attach()
        assert wrong == []


class TestMalformed:
    @pytest.mark.parametrize(
        "data",
        [
            b"GET / HTTP/1.1\r\n\r\n",
            encode_frame(IpcKind.ATTACH, 0, b"no attach"),
            encode_frame(IpcKind.APPLY_ANSWER, 1, b"no answer"),
            encode_frame(IpcKind.APPLY_ANSWER, 1, b""),
            encode_frame(IpcKind.ATTACH_ANSWER, 0, b""),
            encode_frame(IpcKind.LEADERSHIP_LOST, 0, b""),
        ],
        ids=["no frame", "attach", "apply answer", "no apply answer", "attach answer", "term lost"],
    )
    def test_a_malformed_frame_ends_only_its_own_connection(self, harness: Harness, data: bytes) -> None:
        good, good_link = harness.attach()
        bad, bad_link = harness.attach()
        ended: queue.SimpleQueue[application_messages.ApplyAnswer | None] = queue.SimpleQueue()
        bad_link.apply(call(1), ended.put)
        bad.take()
        bad.socket.sendall(data)
        assert ended.get(timeout=LONG_S) is None
        wait_for(lambda: harness.host.gone == [bad_link])
        good_link.read_answered(1, NotLeader(leader=None))
        assert good.take().kind is IpcKind.READ_ANSWER


class TestStartAndClose:
    def test_a_lasting_failure_to_listen_is_reported_and_close_ends_it(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(listener_module, "RETRY_S", 0.001)
        monkeypatch.setattr(listener_module, "SUCCESSOR_S", 0.01)
        monkeypatch.setattr(listener_module, "bind", Mock(side_effect=OSError("too many open files")))
        with closing(ServerListener(Host().running, failures := Failures())):
            wait_for(lambda: "it cannot listen for its server: OSError" in str(failures.repeated()))
        assert threads() == []

    def test_close_ends_every_connection_and_leaves_no_thread(self, harness: Harness) -> None:
        clients_and_links = [harness.attach() for _ in range(2)]
        assert sorted(threads()) == ["server link", "server link", "server listener"]
        harness.listener.close(LONG_S)
        assert threads() == []
        assert sorted(map(id, harness.host.gone)) == sorted(id(link) for _, link in clients_and_links)
        for client, _ in clients_and_links:
            assert client.ended()
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as client_socket:
            assert client_socket.connect_ex(native_address(harness.address.name)) != 0

    def test_the_host_may_end_a_connection(self, harness: Harness) -> None:
        client, link = harness.attach()
        link.close()
        assert client.ended()
        wait_for(lambda: harness.host.gone == [link])
