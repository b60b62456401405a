"""The relay forwards the calls of a node's clients to a remote server, many calls in one Ray call (a *bundle*).

The relay's forwarder and the server's receiving side run on one event loop, without Ray. Clients use real sockets, and
the test plays the store by answering through `server.replies`.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

import pytest

from raft_actors.protocol.frames import IpcFrame, IpcKind
from raft_actors.relay import forwarder, relayed_calls
from raft_actors.relay.bundles import CALL_BYTES_MAX, RELAY_ID_BYTES, decode_frames, encode_frames
from raft_actors.relay.forwarder import Forwarder
from raft_actors.relay.relayed_calls import REPLY_BYTES_MAX, RelayedCalls
from raft_actors.sockets.client_listener import Reply
from raft_actors.sockets.server_link import LinkEnded, NoAnswer, ServerLink
from tests.support.server.fake_peer import LONG_S, fresh_address, until


class Server:
    """Holds each call until the test answers it. A query raises."""

    def __init__(self) -> None:
        self.replies: dict[bytes, Reply] = {}
        self.bundles: list[list[IpcFrame]] = []
        self.failure: Exception | None = None
        self.calls = RelayedCalls({IpcKind.SUBMIT: self._hold, IpcKind.QUERY: self._fail}, contextlib.nullcontext)

    async def relayed(self, bundle: bytes) -> bytes:
        self.bundles.append(decode_frames(bundle[RELAY_ID_BYTES:]))
        if self.failure is not None:
            raise self.failure
        return await self.calls.serve(bundle)

    def serve(self, relay: bytes, *frames: tuple[IpcKind, int, bytes]) -> asyncio.Task[bytes]:
        """Sends the server one bundle, as a relay would."""
        bundle = relay * RELAY_ID_BYTES + encode_frames(IpcFrame(*frame) for frame in frames)
        return asyncio.create_task(asyncio.wait_for(self.calls.serve(bundle), LONG_S))

    def _hold(self, data: bytes, reply: Reply) -> None:
        assert data not in self.replies, "a call was passed on twice"
        self.replies[data] = reply

    def _fail(self, data: bytes, reply: Reply) -> None:
        raise ValueError(data)


class Node:
    """A forwarder, its server, and one client."""

    link: ServerLink

    def __init__(self, idle_s: float) -> None:
        self.server = Server()
        self.address = fresh_address()
        self.forwarder = Forwarder(self.server.relayed)
        self.life = asyncio.create_task(self.forwarder.serve(self.address, idle_s))

    def connect(self) -> bool:
        with contextlib.suppress(OSError):
            self.link = ServerLink(self.address)
        return hasattr(self, "link")

    def call(self, data: bytes, kind: IpcKind = IpcKind.SUBMIT) -> asyncio.Future[bytes]:
        return asyncio.wrap_future(self.link.call(kind, data))

    async def bundle(self, *calls: bytes) -> list[asyncio.Future[bytes]]:
        """Begins calls that leave in one bundle, and waits until the server has them."""
        self.forwarder._expected_count, self.forwarder._response_s = len(calls), 2 * LONG_S
        answers = [self.call(data) for data in calls]
        await until(lambda: set(calls) <= self.server.replies.keys())
        return answers


@pytest.fixture(autouse=True)
def no_timer_ends_a_bundle(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(forwarder, "GATHER_S_MAX", 2 * LONG_S)


def run(test: Callable[[Node], Awaitable[None]], idle_s: float = 2 * LONG_S) -> None:
    async def main() -> None:
        node = Node(idle_s)
        await until(node.connect)
        try:
            await asyncio.wait_for(test(node), LONG_S)
        finally:
            node.life.cancel()
            await asyncio.wait([node.life])
            await asyncio.wrap_future(node.link.ended)

    asyncio.run(main())


class TestBundles:
    def test_callers_that_were_answered_together_share_the_next_bundle(self) -> None:
        async def test(node: Node) -> None:
            for turn in range(3):
                node.server.bundles.clear()
                calls = [b"%d of %d" % (number, turn) for number in range(16)]
                answers = [node.call(data) for data in calls]
                await until(lambda: len(node.server.replies) == 16)
                for data in calls:
                    node.server.replies.pop(data)(data.upper())
                assert await asyncio.gather(*answers) == [data.upper() for data in calls]
                node.forwarder._response_s = 2 * LONG_S
            assert [len(bundle) for bundle in node.server.bundles] == [16]

        run(test)

    def test_a_call_does_not_wait_for_one_in_flight(self, monkeypatch: pytest.MonkeyPatch) -> None:
        async def test(node: Node) -> None:
            held = await node.bundle(b"a", b"b")
            monkeypatch.setattr(forwarder, "GATHER_S_MAX", 0.001)
            renewal = node.call(b"renewal")
            await until(lambda: b"renewal" in node.server.replies)
            node.server.replies[b"renewal"](b"renewed")
            assert await renewal == b"renewed"
            for data in (b"a", b"b"):
                node.server.replies[data](data)
            assert await asyncio.gather(*held) == [b"a", b"b"]

        run(test)

    def test_a_held_call_holds_up_no_answer_of_its_bundle(self) -> None:
        async def test(node: Node) -> None:
            slow, quick, failed = await node.bundle(b"slow", b"quick", b"failed")
            node.server.replies[b"quick"](b"1")
            assert await quick == b"1"
            node.server.replies[b"failed"](None)
            with pytest.raises(NoAnswer):
                await failed
            node.server.replies[b"slow"](b"2")
            assert await slow == b"2"
            assert not node.server.calls._kept

        run(test)

    def test_each_large_answer_has_a_reply_of_its_own(self) -> None:
        async def test(node: Node) -> None:
            results = {b"a": b"a" * REPLY_BYTES_MAX, b"b": b"b" * 2 * REPLY_BYTES_MAX, b"c": b"c", b"d": b"d"}
            answers = await node.bundle(*results)
            for data, result in results.items():
                node.server.replies[data](result)
            assert await asyncio.gather(*answers) == list(results.values())
            assert [len(bundle) for bundle in node.server.bundles] == [4, 1, 1]

        run(test)

    def test_calls_beyond_the_bounds_fail_at_once(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(forwarder, "CALLS_MAX", 1)

        async def test(node: Node) -> None:
            with pytest.raises(NoAnswer):
                await node.call(bytes(CALL_BYTES_MAX + 1))
            (held,) = await node.bundle(b"first")
            with pytest.raises(NoAnswer):
                await node.call(b"second")
            node.server.replies[b"first"](b"1")
            assert await held == b"1"

        run(test)


class TestEnding:
    def test_pings_fail_while_the_server_does_not_reply(self, monkeypatch: pytest.MonkeyPatch) -> None:
        """Otherwise a relay that cannot reach the server would attract all retries of its node."""
        monkeypatch.setattr(forwarder, "STALLED_S", 0.0)

        async def test(node: Node) -> None:
            (held,) = await node.bundle(b"a")
            with pytest.raises(NoAnswer):
                await node.call(b"", IpcKind.PING)
            node.server.replies[b"a"](b"1")
            await held
            assert await node.call(b"", IpcKind.PING) == b""

        run(test)

    def test_a_failed_call_to_the_server_is_not_repeated_and_ends_all_connections(self) -> None:
        async def test(node: Node) -> None:
            node.server.failure = RuntimeError("the actor died")
            with pytest.raises(LinkEnded):
                await node.call(b"a")
            await node.life
            assert len(node.server.bundles) == 1
            with pytest.raises(ConnectionRefusedError):
                ServerLink(node.address)

        run(test)

    def test_a_silent_server_is_given_up(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(forwarder, "REPLY_S_MAX", 0.001)

        async def test(node: Node) -> None:
            with pytest.raises(LinkEnded):
                await node.call(b"a")

        run(test)

    def test_an_idle_relay_ends_despite_an_open_connection(self) -> None:
        async def test(node: Node) -> None:
            await asyncio.wrap_future(node.link.ended)
            await node.life

        run(test, idle_s=0.2)


class TestTheServersSide:
    def test_two_relays_with_the_same_numbers_get_their_own_answers(self) -> None:
        async def test() -> None:
            server = Server()
            for relay in (b"a", b"b"):
                reply = await server.serve(relay, (IpcKind.SUBMIT, 1, relay), (IpcKind.QUERY, 2, b""))
                assert decode_frames(reply) == [(IpcKind.NO_ANSWER, 2, b"")]
            assert server.replies.keys() == {b"a", b"b"}
            for relay in (b"a", b"b"):
                server.replies[relay](relay.upper())
                reply = await server.serve(relay, (IpcKind.COLLECT, 1, b""))
                assert decode_frames(reply) == [(IpcKind.ANSWER, 1, relay.upper())]

        asyncio.run(test())

    def test_unanswered_calls_are_bounded_in_number_and_age(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(relayed_calls, "KEPT_MAX", 1)
        monkeypatch.setattr(relayed_calls, "KEEP_S", 0.001)

        async def test() -> None:
            server = Server()
            calls = (IpcKind.SUBMIT, 1, b"a"), (IpcKind.SUBMIT, 2, b"b"), (IpcKind.QUERY, 3, b"")
            assert [frame.number for frame in decode_frames(await server.serve(b"a", *calls))] == [2, 3]
            await until(lambda: not server.calls._kept)
            assert decode_frames(await server.serve(b"a", (IpcKind.COLLECT, 1, b""))) == [(IpcKind.NO_ANSWER, 1, b"")]

        asyncio.run(test())
