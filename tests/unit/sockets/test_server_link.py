"""The sockets between a client (`ServerLink`) and the listener of a server. test_strangers.py tests who may connect.

The sockets are real. The test `Server` answers SUBMIT with the payload reversed, holds QUERY until `open_gate()`, and
fails WATCH. With `raw_server_end`, the test itself reads and writes the server's end.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import queue
import resource
import signal
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from unittest import mock

import pytest

from raft_actors.client.direct import REQUEST_BYTES_MAX
from raft_actors.client.route import FIRST_LOSS_MS
from raft_actors.common.system import allow_open_files, bind
from raft_actors.protocol.frames import FrameReader, IpcKind, encode_frame
from raft_actors.sockets import client_listener, connections, server_link
from raft_actors.sockets.client_listener import CALLS_MAX, ClientListener
from raft_actors.sockets.connections import LinkEnded, NotSent, connect_locally
from raft_actors.sockets.handshakes import SECRET_BYTES, LocalAddress, ServerAddress
from raft_actors.sockets.server_link import NoAnswer, ServerLink, StillOpen, call_once, is_link_thread
from tests.support.client.sockets import Server, open_link, ready_for_exchanges
from tests.support.peer.running import wait_for

LONG_S = 30.0


@pytest.fixture
def server() -> Iterator[Server]:
    with closing(Server()) as server:
        yield server


@pytest.fixture(params=["near", "far"])
def link(server: Server, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ServerLink]:
    monkeypatch.setattr(server_link, "DECRYPTION_S_MAX", LONG_S)  # a busy machine can delay the reader thread
    with closing(open_link(server.address if request.param == "near" else server.far_address)) as link:
        yield link


@pytest.fixture
def near(server: Server) -> Iterator[ServerLink]:
    with closing(ready_for_exchanges(open_link(server.address))) as link:
        yield link


@pytest.fixture
def far(server: Server) -> Iterator[ServerLink]:
    with closing(ready_for_exchanges(open_link(server.far_address))) as link:
        yield link


def failure(answer: Future[bytes]) -> type[BaseException]:
    return type(answer.exception(LONG_S))


class TestCalls:
    def test_answers_are_matched_to_calls_in_any_order(self, server: Server, link: ServerLink) -> None:
        slow, quick = link.call(IpcKind.QUERY, b"slow"), link.call(IpcKind.SUBMIT, b"abc")
        assert quick.result(LONG_S) == b"cba"
        assert not slow.done()
        server.open_gate()
        assert slow.result(LONG_S) == b"slow"

    def test_calls_begin_in_the_order_sent(self, server: Server, link: ServerLink) -> None:
        calls = [link.call(IpcKind.SUBMIT, b"%d" % number) for number in range(500)]
        assert calls[-1].result(LONG_S) == b"994"
        assert server.begun == [b"%d" % number for number in range(500)]

    def test_large_calls_and_answers_pass_in_both_directions_at_once(self, link: ServerLink) -> None:
        payloads = [os.urandom(size) for size in (3_000_000, 65_536 - 13, 1, 16_384, 2_000_000)]
        calls = [link.call(IpcKind.SUBMIT, payload) for payload in payloads]
        assert [call.result(LONG_S)[::-1] for call in calls] == payloads

    def test_a_failing_method_fails_only_its_own_call(self, link: ServerLink) -> None:
        assert failure(link.call(IpcKind.WATCH, b"")) is NoAnswer
        assert link.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"

    def test_a_call_does_not_wait_for_another_sending_thread(self, near: ServerLink, far: ServerLink) -> None:
        """That thread may be in a user's `__del__`, and wait for this call."""
        for link in (near, far):
            with link._sending, pytest.raises(LinkEnded):
                link.call(IpcKind.SUBMIT, b"")
            assert link.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"

    def test_a_call_does_not_block_on_a_server_that_is_not_reading(self) -> None:
        """The server may be paused or taking a snapshot, and the calling thread also serves all other servers."""
        payload = bytes(3_000_000)
        with raw_server_end() as (link, other):
            calls = [link.call(IpcKind.SUBMIT, payload) for _ in range(3)]
            reader, found = FrameReader(), []
            while len(found) < 3:
                found += reader.feed(other.recv(1 << 20))
            assert [(frame.number, len(frame.payload)) for frame in found] == [
                (number, len(payload)) for number in (1, 2, 3)
            ]
            wait_for(lambda: link._unsent_written == link._unsent_queued)
            last = link.call(IpcKind.SUBMIT, b"direct again")
            assert next(reader.feed(other.recv(1 << 20))).payload == b"direct again"
            other.sendall(encode_frame(IpcKind.ANSWER, 4, b"yes"))
            assert last.result(LONG_S) == b"yes"
            assert not any(call.done() for call in calls)
            assert link._unsent_written == link._unsent_queued == 3

    def test_is_link_thread_recognises_the_reader_thread(self, server: Server, link: ServerLink) -> None:
        """A user's `__del__` that runs there must not wait for an answer."""
        told: list[bool] = []
        link.call(IpcKind.QUERY, b"").add_done_callback(lambda _: told.append(is_link_thread()))
        server.open_gate()
        wait_for(lambda: told)
        assert (told, is_link_thread()) == ([True], False)


class TestDisconnection:
    def test_a_disconnect_fails_pending_and_later_calls(self) -> None:
        with raw_server_end() as (link, other):
            calls = [link.call(IpcKind.SUBMIT, bytes(size)) for size in (1, 3_000_000, 1)]
            other.close()
            assert {failure(call) for call in calls} == {LinkEnded}
            link.ended.result(LONG_S)
            with pytest.raises(LinkEnded, match="nothing was sent"):
                link.call(IpcKind.SUBMIT, b"")

    def test_a_disconnect_raises_no_sigpipe(self) -> None:
        """Many command-line tools restore the default action of SIGPIPE, which ends the process."""
        before = signal.signal(signal.SIGPIPE, signal.SIG_DFL)
        try:
            with raw_server_end() as (link, other):
                other.shutdown(socket.SHUT_RD)  # the reader thread hears nothing, and writing fails
                with pytest.raises(LinkEnded, match="nothing was sent"):
                    link.call(IpcKind.SUBMIT, b"")
                assert not link._calls
            with raw_server_end() as (link, other):
                other.shutdown(socket.SHUT_RD)
                link._unsent_queued += 1  # as if an earlier frame had not fitted in the socket's buffer
                call = link.call(IpcKind.SUBMIT, b"")
                assert failure(call) is LinkEnded
        finally:
            signal.signal(signal.SIGPIPE, before)

    @pytest.mark.parametrize(
        "answer",
        [encode_frame(IpcKind.ANSWER, 9, b""), encode_frame(IpcKind.APPLY, 1, b""), bytes(100)],
        ids=["an answer to nobody", "no answer", "no frame"],
    )
    def test_an_invalid_frame_from_the_server_ends_the_link(self, answer: bytes) -> None:
        with raw_server_end() as (link, other):
            call = link.call(IpcKind.SUBMIT, b"")
            other.sendall(answer)
            assert failure(call) is LinkEnded

    def test_closing_the_link_leaves_no_thread(self, server: Server, link: ServerLink) -> None:
        call = link.call(IpcKind.QUERY, b"")
        link.close()
        assert failure(call) is LinkEnded
        link.ended.result(LONG_S)
        wait_for(lambda: not any(thread.name.startswith("raft-server-link") for thread in threading.enumerate()))
        wait_for(lambda: not server.listener._connections)


class TestConnecting:
    def test_a_link_without_a_usable_socket_fails_at_once(self, server: Server) -> None:
        with pytest.raises(OSError, match="no socket"):
            ServerLink(ServerAddress("node", "host", LocalAddress.draw(), None))
        with mock.patch.object(server_link.tls, "IS_SUPPORTED", False), pytest.raises(OSError, match="no socket"):
            ServerLink(server.far_address)

    def test_another_users_server_is_called_at_its_port(self, server: Server) -> None:
        with (
            mock.patch.object(connections, "same_user", return_value=False),
            closing(open_link(server.address)) as link,
        ):
            assert link.local is None

    def test_no_caller_waits_for_a_port_that_does_not_answer(self, server: Server) -> None:
        with mock.patch.object(server_link, "CONNECT_S", 10 * LONG_S), socket.create_server(("127.0.0.1", 0)) as silent:
            port = server.address.port._replace(number=silent.getsockname()[1])
            link = ServerLink(server.far_address._replace(port=port))
            with silent.accept()[0]:
                with pytest.raises(LinkEnded, match="nothing was sent"):
                    link.call(IpcKind.SUBMIT, b"")
                with pytest.raises(NotSent):
                    link.exchange(IpcKind.SUBMIT, b"", LONG_S)
                link.close()
                link.ended.result(LONG_S)

    def test_a_near_link_stays_when_the_port_opens(self, server: Server) -> None:
        with closing(open_link(server.address._replace(port=None))) as link:
            assert link.leads_to(server.address)
            assert not link.leads_to(server.address._replace(local=LocalAddress.draw()))

    def test_a_link_to_the_port_is_given_up_once_the_unix_socket_works(self, server: Server, far: ServerLink) -> None:
        """Only that socket serves a worker's exit handlers."""
        assert far.leads_to(server.far_address)
        assert far.leads_to(server.address._replace(local=LocalAddress.draw()))
        assert not far.leads_to(server.address)

    def test_a_single_call_needs_no_link(self, server: Server) -> None:
        assert call_once(server.address.local, IpcKind.SUBMIT, b"rows", LONG_S)
        assert not call_once(server.address.local, IpcKind.WATCH, b"", LONG_S)

    def test_the_port_works_with_ipv6(self) -> None:
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            pytest.skip("this machine has no IPv6")
        with closing(Server(host="::1")) as server, closing(open_link(server.far_address)) as link:
            assert link.call(IpcKind.SUBMIT, b"abc").result(LONG_S) == b"cba"

    @pytest.mark.long
    def test_the_port_serves_a_thousand_connections(self, server: Server) -> None:
        limits, port, opened = resource.getrlimit(resource.RLIMIT_NOFILE), server.address.port, []
        resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
        try:
            allow_open_files(client_listener.DESCRIPTORS)
            for number in range(1000):
                opened.append(connections.connect_to_port(port, LONG_S))
                opened[-1].shake_hands(LONG_S)
                opened[-1].send(encode_frame(IpcKind.QUERY, 0, b"%d" % number))
            server.open_gate()
            assert [each.receive(LONG_S).payload for each in opened] == [b"%d" % number for number in range(1000)]
        finally:
            opened.clear()
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)

    @pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
    def test_a_forked_child_cannot_write_into_its_parents_connections(self, server: Server, far: ServerLink) -> None:
        if (pid := os.fork()) == 0:
            with contextlib.suppress(BaseException):
                far.exchange(IpcKind.SUBMIT, b"child", LONG_S)
            with contextlib.suppress(BaseException):
                far.call(IpcKind.SUBMIT, b"child")
            with contextlib.suppress(BaseException):
                far.close()
            os._exit(0)
        os.waitpid(pid, 0)
        assert far.call(IpcKind.SUBMIT, b"a").result(LONG_S) == b"a"
        assert exchange(far, IpcKind.SUBMIT, b"b") == b"b"
        assert server.begun == [b"a", b"b"]


class TestListener:
    def test_another_user_is_disconnected(self, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
        address = server.address
        with monkeypatch.context() as patch:
            patch.setattr(client_listener, "same_user", lambda _: False)
            ServerLink(address).ended.result(LONG_S)

    @pytest.mark.parametrize("frame", [encode_frame(IpcKind.ATTACH, 1, b""), bytes(100)], ids=["no call", "no frame"])
    def test_an_invalid_frame_ends_the_connection(self, server: Server, frame: bytes) -> None:
        with raw_client_end(server) as other:
            other.sendall(frame)
            assert other.recv(1) == b""

    def test_connections_beyond_the_limit_are_closed(self, server: Server, link: ServerLink) -> None:
        link.call(IpcKind.SUBMIT, b"").result(LONG_S)
        with mock.patch.object(client_listener, "CONNECTIONS_MAX", 1):
            for address in (server.address, server.far_address):
                ServerLink(address).ended.result(LONG_S)
            assert link.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"

    def test_connections_leave_half_of_the_descriptors_to_ray(self, server: Server, link: ServerLink) -> None:
        link.call(IpcKind.SUBMIT, b"").result(LONG_S)
        with mock.patch.object(resource, "getrlimit", return_value=(2, 2)):
            ServerLink(server.far_address).ended.result(LONG_S)

    def test_a_call_creates_no_asyncio_task(
        self, server: Server, link: ServerLink, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        link.call(IpcKind.SUBMIT, b"").result(LONG_S)  # the connection is accepted
        with monkeypatch.context() as patch:
            patch.setattr(server.loop, "create_task", None)
            assert link.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"

    def test_calls_beyond_the_limit_wait_in_the_socket(self, server: Server, link: ServerLink) -> None:
        calls = [link.call(IpcKind.QUERY, bytes(300_000)) for _ in range(CALLS_MAX + 20)]  # more than one read holds
        wait_for(lambda: len(server.begun) >= CALLS_MAX)
        time.sleep(0.05)
        assert len(server.begun) == CALLS_MAX
        server.open_gate()
        assert all(len(call.result(LONG_S)) == 300_000 for call in calls)

    def test_a_client_that_reads_no_answers_is_not_read_from(self, server: Server) -> None:
        """Otherwise its answers would fill the server's memory."""
        calls = b"".join(encode_frame(IpcKind.SUBMIT, number, bytes(1_000_000)) for number in range(20))
        with raw_client_end(server) as other:
            other.settimeout(0.3)
            with pytest.raises(TimeoutError):
                other.sendall(calls)
            assert len(server.begun) < 5

    def test_a_failure_to_listen_is_reported_and_retried(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(client_listener, "RETRY_S", 0.1)
        monkeypatch.setattr(client_listener, "bind", mock.Mock(wraps=bind, side_effect=[OSError(), mock.DEFAULT]))

        async def story() -> None:
            listener = ClientListener({}, "node", "127.0.0.1")
            life = asyncio.create_task(listener.listen_locally())
            assert (await listener.address()).local is None
            async with asyncio.timeout(LONG_S):
                while (await listener.address()).local is None:
                    await asyncio.sleep(0.01)
            life.cancel()

        asyncio.run(story())


def exchange(link: ServerLink, kind: IpcKind, payload: bytes) -> bytes | None:
    """Makes an exchange, and waits for its answer even if that is late."""
    answers: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    try:
        return ready_for_exchanges(link).exchange(kind, payload, LONG_S)
    except StillOpen as call:
        call.hand_over(answers.put)
    return answers.get(timeout=LONG_S)


def late_answer(link: ServerLink) -> queue.SimpleQueue[bytes | None]:
    """Makes an exchange that the server holds. Returns the queue that gets its answer."""
    with pytest.raises(StillOpen) as raised:
        link.exchange(IpcKind.QUERY, b"late", LONG_S)
    answers: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
    raised.value.hand_over(answers.put)
    return answers


class TestBlockingExchanges:
    def test_the_first_exchange_is_not_sent_and_later_ones_share_a_connection(
        self, server: Server, link: ServerLink
    ) -> None:
        with pytest.raises(NotSent):
            link.exchange(IpcKind.SUBMIT, b"first", LONG_S)
        wait_for(lambda: link._idle_connections)
        large = os.urandom(REQUEST_BYTES_MAX)
        assert exchange(link, IpcKind.SUBMIT, large) == large[::-1]
        assert exchange(link, IpcKind.SUBMIT, b"abc") == b"cba"
        assert (len(server.listener._connections), server.begun) == (2, [large, b"abc"])

    def test_a_late_answer_reaches_no_later_call(self, server: Server, near: ServerLink) -> None:
        assert near.exchange(IpcKind.QUERY, b"late", 0.01) is None
        server.open_gate()
        assert exchange(near, IpcKind.QUERY, b"next") == b"next"

    def test_a_slow_call_to_a_port_is_handed_over_and_keeps_its_connection(
        self, server: Server, far: ServerLink
    ) -> None:
        assert server_link.PATIENCE_S * 1000 == FIRST_LOSS_MS
        (connection,) = far._idle_connections
        answers = late_answer(far)
        server.open_gate()
        assert answers.get(timeout=LONG_S) == b"late"
        assert far._idle_connections == [connection]

    def test_closing_fails_a_call_that_was_handed_over(self, far: ServerLink) -> None:
        answers = late_answer(far)
        far.close()
        assert answers.get(timeout=LONG_S) is None
        wait_for(lambda: not any(thread.name.startswith("raft-server-link") for thread in threading.enumerate()))
        assert answers.empty()

    def test_a_method_that_fails_gives_no_answer(self, link: ServerLink) -> None:
        assert exchange(link, IpcKind.WATCH, b"") is None

    def test_half_a_frame_is_not_sent(self, server: Server, link: ServerLink) -> None:
        with pytest.raises(NotSent):
            exchange(link, IpcKind.SUBMIT, bytes(20_000_000))
        assert link.call(IpcKind.SUBMIT, b"abc").result(LONG_S) == b"cba"
        assert server.begun == [b"abc"]

    def test_a_rejected_connection_is_tried_again_only_after_a_pause(self, link: ServerLink) -> None:
        with (
            mock.patch.object(server_link, "CONNECT_S", 10 * LONG_S),
            mock.patch.object(link, "_connect", side_effect=ConnectionResetError) as connect,
        ):
            for _ in range(3):
                with pytest.raises(NotSent):
                    link.exchange(IpcKind.SUBMIT, b"abc", LONG_S)
                wait_for(lambda: connect.called)
            assert link.call(IpcKind.SUBMIT, b"abc").result(LONG_S) == b"cba"
            assert connect.call_count == 1
        link._connect_from_s = time.monotonic()
        assert exchange(link, IpcKind.SUBMIT, b"abc") == b"cba"


class TestDoubt:
    """A TCP connection may be half-open, so the repeat of an unanswered call goes through Ray."""

    @pytest.mark.parametrize("is_exchange", [False, True])
    def test_a_doubted_link_takes_no_call_until_the_server_answers(
        self, server: Server, far: ServerLink, is_exchange: bool
    ) -> None:
        resumes = threading.Event()
        server.loop.call_soon_threadsafe(resumes.wait, LONG_S)
        _ = late_answer(far) if is_exchange else far.call(IpcKind.QUERY, b"")
        far.doubt()
        with pytest.raises(LinkEnded, match="nothing was sent"):
            far.call(IpcKind.SUBMIT, b"")
        with pytest.raises(NotSent):
            far.exchange(IpcKind.SUBMIT, b"", LONG_S)
        resumes.set()
        wait_for(lambda: not far._is_in_doubt)
        assert far.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"

    def test_a_link_that_cannot_have_lost_the_call_takes_its_repeat(self, near: ServerLink, far: ServerLink) -> None:
        near.call(IpcKind.QUERY, b"")
        for link in (near, far):
            with mock.patch.object(link, "call") as call:
                link.doubt()
            assert not call.called


def raw_client_end(server: Server) -> socket.socket:
    """Returns a connection to the server's Unix socket, after its handshake."""
    connection = connect_locally(server.address.local)
    connection.shake_hands(LONG_S)
    return connection.socket


class raw_server_end:
    """Yields a link, and the server's end of its socket."""

    def __enter__(self) -> tuple[ServerLink, socket.socket]:
        address = LocalAddress.draw()
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
            bind(listener, address.name)
            listener.listen(1)
            self._link = ServerLink(ServerAddress("node", "host", address, None))
            self._other = listener.accept()[0]
        self._other.settimeout(LONG_S)
        assert self._other.recv(SECRET_BYTES) == address.caller_password
        self._other.sendall(address.listener_password)
        wait_for(lambda: self._link.is_open)
        return self._link, self._other

    def __exit__(self, *_: object) -> None:
        self._link.close()
        self._other.close()
