"""The Unix socket between a client (`ServerLink`) and the listener of a server on the same node.

The sockets are real. The test `Server` answers SUBMIT with the payload reversed, holds QUERY until `open_gate()`, and
fails WATCH. With `raw_server_end`, the test itself reads and writes the server's end.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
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
from raft_actors.common.system import bind, connect, socket_address
from raft_actors.protocol.frames import FrameReader, IpcKind, encode_frame
from raft_actors.sockets import client_listener, server_link
from raft_actors.sockets.client_listener import CALLS_MAX, ClientListener
from raft_actors.sockets.server_link import LinkEnded, NoAnswer, NotSent, ServerLink, is_link_thread
from tests.support.client.sockets import Server
from tests.support.peer.running import wait_for

LONG_S = 30.0


@pytest.fixture
def server() -> Iterator[Server]:
    with closing(Server()) as server:
        yield server


@pytest.fixture
def link(server: Server) -> Iterator[ServerLink]:
    with closing(ServerLink(server.address)) as link:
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

    def test_a_failing_method_fails_only_its_own_call(self, link: ServerLink) -> None:
        assert failure(link.call(IpcKind.WATCH, b"")) is NoAnswer
        assert link.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"

    def test_a_call_does_not_wait_for_another_sending_thread(self, link: ServerLink) -> None:
        """That thread may be in a user's `__del__`, and wait for this call."""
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

    def test_closing_the_link_leaves_no_thread(self, server: Server) -> None:
        link = ServerLink(server.address)
        call = link.call(IpcKind.QUERY, b"")
        link.close()
        assert failure(call) is LinkEnded
        link.ended.result(LONG_S)
        wait_for(lambda: not any(thread.name.startswith("raft-server-link") for thread in threading.enumerate()))
        wait_for(lambda: not server.listener._connections)


class TestConnecting:
    def test_connecting_to_another_node_fails_at_once(self) -> None:
        with pytest.raises(OSError, match=r"refused|No such file"):
            ServerLink(socket_address("of-another-node"))

    def test_connecting_to_another_users_server_fails(self, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
        address = server.address
        with monkeypatch.context() as patch:
            patch.setattr(server_link, "same_user", lambda _: False)
            with pytest.raises(PermissionError, match="another user"):
                ServerLink(address)


class TestListener:
    def test_another_user_is_disconnected(self, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
        address = server.address
        with monkeypatch.context() as patch:
            patch.setattr(client_listener, "same_user", lambda _: False)
            with closing(ServerLink(address)) as link:
                link.ended.result(LONG_S)

    @pytest.mark.parametrize("frame", [encode_frame(IpcKind.ATTACH, 1, b""), bytes(100)], ids=["no call", "no frame"])
    def test_an_invalid_frame_ends_the_connection(self, server: Server, frame: bytes) -> None:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as other:
            other.settimeout(LONG_S)
            connect(other, server.address)
            other.sendall(frame)
            assert other.recv(1) == b""

    def test_connections_beyond_the_limit_are_closed(self, server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
        address = server.address
        with monkeypatch.context() as patch, closing(ServerLink(address)) as link:
            patch.setattr(client_listener, "CONNECTIONS_MAX", 1)
            link.call(IpcKind.SUBMIT, b"").result(LONG_S)
            with closing(ServerLink(address)) as second:
                second.ended.result(LONG_S)
            assert link.call(IpcKind.SUBMIT, b"ab").result(LONG_S) == b"ba"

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
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as other:
            connect(other, server.address)
            other.settimeout(0.3)
            with pytest.raises(TimeoutError):
                other.sendall(calls)
            assert len(server.begun) < 5

    def test_a_failure_to_listen_is_reported_and_retried(self, monkeypatch: pytest.MonkeyPatch) -> None:
        names = iter(["too long" * 100, "fits"])  # an `OSError`, as when no file descriptor is left
        monkeypatch.setattr(client_listener, "RETRY_S", 0.1)
        monkeypatch.setattr(client_listener.secrets, "token_hex", lambda _: next(names))

        async def story() -> None:
            listener = ClientListener({})
            life = asyncio.create_task(listener.listen_for_ever())
            assert await listener.address() == ""
            async with asyncio.timeout(LONG_S):
                while not await listener.address():
                    await asyncio.sleep(0.01)
            life.cancel()

        asyncio.run(story())


class TestBlockingExchanges:
    def test_exchanges_share_one_connection(self, server: Server, link: ServerLink) -> None:
        large = os.urandom(REQUEST_BYTES_MAX)
        assert link.exchange(IpcKind.SUBMIT, b"abc", LONG_S) == b"cba"
        assert link.exchange(IpcKind.SUBMIT, large, LONG_S) == large[::-1]
        assert len(server.listener._connections) == 2

    def test_a_late_answer_reaches_no_later_call(self, server: Server, link: ServerLink) -> None:
        assert link.exchange(IpcKind.QUERY, b"late", 0.01) is None
        server.open_gate()
        assert link.exchange(IpcKind.QUERY, b"next", LONG_S) == b"next"

    def test_a_method_that_fails_gives_no_answer(self, link: ServerLink) -> None:
        assert link.exchange(IpcKind.WATCH, b"", LONG_S) is None

    def test_half_a_frame_is_not_sent(self, server: Server, link: ServerLink) -> None:
        with pytest.raises(NotSent):
            link.exchange(IpcKind.SUBMIT, bytes(20_000_000), LONG_S)
        assert link.call(IpcKind.SUBMIT, b"abc").result(LONG_S) == b"cba"
        assert server.begun == [b"abc"]

    def test_exchanges_stop_after_the_server_rejects_their_connection(self, link: ServerLink) -> None:
        link.call(IpcKind.SUBMIT, b"").result(LONG_S)
        with mock.patch.object(client_listener, "CONNECTIONS_MAX", 1), contextlib.suppress(NotSent):
            assert link.exchange(IpcKind.SUBMIT, b"abc", LONG_S) is None
        with pytest.raises(NotSent):
            link.exchange(IpcKind.SUBMIT, b"abc", LONG_S)
        assert link.call(IpcKind.SUBMIT, b"abc").result(LONG_S) == b"cba"


class raw_server_end:
    """Yields a link, and the server's end of its socket."""

    def __enter__(self) -> tuple[ServerLink, socket.socket]:
        address = socket_address(f"test-{os.urandom(8).hex()}")
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
            bind(listener, address)
            listener.listen(1)
            self._link = ServerLink(address)
            self._other = listener.accept()[0]
        self._other.settimeout(LONG_S)
        return self._link, self._other

    def __exit__(self, *_: object) -> None:
        self._link.close()
        self._other.close()
