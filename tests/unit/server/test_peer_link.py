"""`PeerLink` is the application's end of the Unix socket to its peer.

The socket is real, and the test plays the peer.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import Mock

import pytest
from ray.exceptions import ActorDiedError, GetTimeoutError, RaySystemError

from raft_actors.core.types import LogIndex, MemberId
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import (
    Applied,
    Attach,
    LeadershipLost,
    NotLeader,
    NotReady,
    ReadAt,
    WrongEpoch,
)
from raft_actors.protocol.frames import PROPOSED_CLASSES, IpcKind, encode_frame
from raft_actors.server import peer_link
from raft_actors.server.peer_link import PeerConnector, PeerLink
from raft_actors.server.proposals import Proposal
from raft_actors.sockets.handshakes import LocalAddress, Secret
from tests.support.server.builders import EPOCH, apply_request, encoded, entry
from tests.support.server.fake_peer import LONG_S, Connection, FakePeer, attached, ending

READ_AT = ReadAt(index=LogIndex(9))
ATTACH = Attach(epoch=EPOCH, cluster_id=None, applied_index=LogIndex(0), hash_points=(), provenance=None)
APPLIED = Applied(applied_index=LogIndex(1), state_hash=bytes(16), hash_points=())


class Application:
    """Records the link's callbacks in `told`."""

    def __init__(self) -> None:
        self.told: list[object] = []
        self.answer: application_messages.ApplyAnswer = APPLIED

    def peer_attached(self, answer: application_messages.AttachAnswer) -> None:
        self.told.append(answer)

    def apply_entries(
        self, request: application_messages.Apply, is_time_up: object
    ) -> application_messages.ApplyAnswer:
        self.told.append(request)
        return self.answer

    def peer_rejects(self, number: int, rejection: application_messages.ProposeRejection) -> None:
        self.told.append((number, rejection))

    def peer_lost_leadership(self, news: application_messages.LeadershipLost) -> None:
        self.told.append(news)

    def peer_gone(self) -> None:
        self.told.append("gone")


class Pair:
    """A link and the peer's end of it."""

    def __init__(self, application: Application, link: PeerLink, peer: Connection) -> None:
        self.application = application
        self.link = link
        self.peer = peer

    async def gone(self) -> None:
        async with asyncio.timeout(LONG_S):
            await self.link.gone.wait()


@asynccontextmanager
async def connected() -> AsyncIterator[Pair]:
    application = Application()
    with FakePeer() as listening:
        link = await PeerLink.connect(listening.address, application)
        assert link is not None
        async with ending(link.close, link.gone.is_set):
            yield Pair(application, link, await listening.accept())


def on_a_loop(scenario: Coroutine[Any, Any, None]) -> None:
    asyncio.run(scenario)


class TestConnecting:
    def test_connecting_without_a_listener_is_refused(self) -> None:
        async def scenario() -> None:
            with pytest.raises(ConnectionRefusedError):
                await PeerLink.connect(LocalAddress.draw(), Application())

        on_a_loop(scenario())

    def test_no_frame_of_a_listener_without_the_password_is_handled(self) -> None:
        async def scenario() -> None:
            with FakePeer() as listening:
                link = await PeerLink.connect(listening.address, application := Mock())
                stranger = await listening.accept_silently()
                await stranger.send_bytes(Secret.draw() + encode_frame(IpcKind.CAUGHT_UP, 1))
                await asyncio.wait_for(link.gone.wait(), LONG_S)
                assert application.mock_calls == [("peer_gone", (), {})]

        on_a_loop(scenario())

    def test_another_users_listener_is_disconnected_before_anything_is_sent(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        stranger = os.getuid() + 1

        async def scenario() -> None:
            with FakePeer() as listening:
                with pytest.raises(PermissionError, match="another user listens"):
                    await PeerLink.connect(listening.address, Application())
                peer = await listening.accept_silently()
                assert await peer.take_password() == b""

        monkeypatch.setattr("os.getuid", lambda: stranger)
        on_a_loop(scenario())


class TestAttaching:
    def test_the_request_goes_out_and_its_answer_comes_in(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                for answer in (NotReady(why="starting"), attached()):
                    pair.link.attach(ATTACH)
                    assert await pair.peer.answer_attach(answer) == ATTACH
                pair.peer.close()
                await pair.gone()
                assert pair.application.told == [NotReady(why="starting"), attached(), "gone"]

        on_a_loop(scenario())

    def test_the_attach_answer_is_handled_before_the_entries_that_follow_it(self) -> None:
        """The epoch must be taken up before its first entries, also when both arrive in one fragment."""

        async def scenario() -> None:
            async with connected() as pair:
                request = apply_request(1, entry(b"a"))
                await pair.peer.send(
                    (IpcKind.ATTACH_ANSWER, 0, application_messages.ATTACH_ANSWER.encode(attached())),
                    (IpcKind.APPLY, 1, encoded(request)),
                )
                assert (await pair.peer.take(IpcKind.APPLY_ANSWER)).number == 1
                assert pair.application.told == [attached(), request]

        on_a_loop(scenario())


class TestEntries:
    def test_each_call_is_answered_under_its_number(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                for number in (5, 6):
                    assert await pair.peer.apply(apply_request(1, entry(b"a")), number) == APPLIED

        on_a_loop(scenario())

    def test_a_wrong_epoch_is_answered_and_ends_the_connection(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                pair.application.answer = WrongEpoch()
                assert await pair.peer.apply(apply_request(1)) == WrongEpoch()
                assert await pair.peer.ended()
                await pair.gone()

        on_a_loop(scenario())

    def test_lost_leadership_reaches_the_application(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                news = LeadershipLost(epoch=EPOCH, proposals=(4,))
                await pair.peer.send((IpcKind.LEADERSHIP_LOST, 0, application_messages.LEADERSHIP_LOST.encode(news)))
                pair.peer.close()
                await pair.gone()
                assert pair.application.told == [news, "gone"]

        on_a_loop(scenario())


class TestProposals:
    def test_proposals_and_their_rejections_carry_their_numbers(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                for number, data, kind in ((4, b"one", IpcKind.PROPOSE_URGENTLY), (5, b"two", IpcKind.PROPOSE)):
                    write_class = PROPOSED_CLASSES[kind]
                    pair.link.propose(Proposal(number=number, data=data, write_class=write_class))
                    frame = await pair.peer.take(kind)
                    assert (frame.number, frame.payload) == (number, data)
                rejection = NotLeader(leader=None)
                await pair.peer.send((IpcKind.PROPOSE_ANSWER, 5, application_messages.PROPOSE_ANSWER.encode(rejection)))
                # a round trip, so the answer has been handled
                assert await pair.peer.apply(apply_request(1)) == APPLIED
                assert pair.application.told[0] == (5, rejection)

        on_a_loop(scenario())


class TestReads:
    def test_answers_are_matched_to_requests_in_any_order(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                ended: dict[str, object] = {}
                pair.link.read(application_messages.Read(), lambda answer: ended.update(one=answer))
                pair.link.read(application_messages.Read(), lambda answer: ended.update(two=answer))
                one, two = await pair.peer.take(IpcKind.READ), await pair.peer.take(IpcKind.READ)
                await pair.peer.send(
                    (IpcKind.READ_ANSWER, two.number, application_messages.READ_ANSWER.encode(NotLeader(leader=None))),
                    (IpcKind.READ_ANSWER, one.number, application_messages.READ_ANSWER.encode(READ_AT)),
                )
                # a round trip, so the answers have been handled
                assert await pair.peer.apply(apply_request(1)) == APPLIED
                assert ended == {"one": READ_AT, "two": NotLeader(leader=None)}

        on_a_loop(scenario())

    def test_an_answer_without_payload_gives_none(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                ended: list[object] = []
                pair.link.read(application_messages.Read(), ended.append)
                await pair.peer.send((IpcKind.READ_ANSWER, (await pair.peer.take(IpcKind.READ)).number, b""))
                assert await pair.peer.apply(apply_request(1)) == APPLIED
                assert ended == [None]

        on_a_loop(scenario())

    def test_answers_that_nobody_waits_for_change_nothing(self) -> None:
        """A number that was never given, and one that was answered before."""

        async def scenario() -> None:
            async with connected() as pair:
                ended: list[object] = []
                pair.link.read(application_messages.Read(), ended.append)
                number = (await pair.peer.take(IpcKind.READ)).number
                await pair.peer.send(
                    (IpcKind.READ_ANSWER, number + 1, application_messages.READ_ANSWER.encode(READ_AT)),
                    (IpcKind.READ_ANSWER, number, application_messages.READ_ANSWER.encode(READ_AT)),
                    (IpcKind.READ_ANSWER, number, application_messages.READ_ANSWER.encode(ReadAt(index=LogIndex(10)))),
                )
                assert await pair.peer.apply(apply_request(1)) == APPLIED
                assert ended == [READ_AT]

        on_a_loop(scenario())


class TestDisconnection:
    def test_pending_reads_end_after_the_application_learns_of_the_disconnect(self) -> None:
        """Otherwise a read could be retried on the closed connection."""

        async def scenario() -> None:
            async with connected() as pair:
                told = pair.application.told
                pair.link.read(application_messages.Read(), told.append)
                pair.peer.close()
                await pair.gone()
                assert told == ["gone", None]

        on_a_loop(scenario())

    def test_a_read_after_the_disconnect_gets_none_at_once(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                pair.link.close()
                await pair.gone()
                ended: list[object] = []
                pair.link.read(application_messages.Read(), ended.append)
                assert ended == [None]

        on_a_loop(scenario())

    @pytest.mark.parametrize(
        ("kind", "payload"),
        [
            (IpcKind.ATTACH_ANSWER, b"no answer"),
            (IpcKind.APPLY, b"no entries"),
            (IpcKind.LEADERSHIP_LOST, b"no term"),
            (IpcKind.PROPOSE_ANSWER, b""),
            (IpcKind.ATTACH, application_messages.ATTACH.encode(ATTACH)),
            (IpcKind.PROPOSE, b""),
        ],
    )
    def test_an_unexpected_frame_ends_the_connection(self, kind: IpcKind, payload: bytes) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                await pair.peer.send((kind, 1, payload))
                assert await pair.peer.ended()
                await pair.gone()
                assert pair.application.told == ["gone"]

        on_a_loop(scenario())

    def test_bytes_that_are_no_frame_end_the_connection(self) -> None:
        async def scenario() -> None:
            async with connected() as pair:
                await pair.peer.send_bytes(b"GET / HTTP/1.1\r\n\r\n")
                assert await pair.peer.ended()
                await pair.gone()

        on_a_loop(scenario())

    def test_a_malformed_answer_gives_none(self) -> None:
        """A request for a read index that never ended would block all later reads."""

        async def scenario() -> None:
            async with connected() as pair:
                ended: list[object] = []
                pair.link.read(application_messages.Read(), ended.append)
                number = (await pair.peer.take(IpcKind.READ)).number
                await pair.peer.send((IpcKind.READ_ANSWER, number, b"no answer"))
                await pair.gone()
                assert ended == [None]

        on_a_loop(scenario())


class TestAskingForTheAddress:
    @pytest.fixture
    def ray(self, monkeypatch: pytest.MonkeyPatch) -> Mock:
        """Has the functions with which the connector calls Ray."""
        ray = Mock()
        monkeypatch.setattr(peer_link, "find_actor", ray.find_actor)
        monkeypatch.setattr(peer_link, "get", ray.get)
        return ray

    def test_the_peer_is_asked_each_time_and_looked_up_only_after_its_actor_has_ended(self, ray: Mock) -> None:
        """A lookup needs Ray's head, and a lagging server must attach again without it."""
        first, second = LocalAddress.draw(), LocalAddress.draw()
        ray.get.side_effect = [first, GetTimeoutError(), second, ActorDiedError(), first]
        connector = PeerConnector("group", MemberId(0))
        assert connector.ask_for_address() == first
        for address, lookup_count in ((second, 1), (first, 2)):
            with pytest.raises(OSError, match="the peer does not answer"):
                connector.ask_for_address()
            assert (connector.ask_for_address(), ray.find_actor.call_count) == (address, lookup_count)

    @pytest.mark.parametrize("found", [None, RaySystemError("the head is down")])
    def test_a_peer_that_is_not_found_is_an_ordinary_failure_to_connect(self, ray: Mock, found: object) -> None:
        ray.find_actor.side_effect = [found]
        with pytest.raises(OSError, match="peer"):
            PeerConnector("group", MemberId(0)).ask_for_address()
