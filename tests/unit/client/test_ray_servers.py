"""`RayServers` finds a group's server actors and calls them, through Ray or, on the same node, through a socket.

Ray, its actor handles and the sockets (`Link`) are fakes. The lookup thread is real.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import closing
from typing import Any
from unittest import mock

import pytest
from ray.exceptions import ActorDiedError, ActorUnavailableError, OutOfDiskError, OutOfMemoryError, RayTaskError

from raft_actors.client import ray_servers
from raft_actors.client.ray_servers import RayServers
from raft_actors.client.sender import GroupClient
from raft_actors.core.types import MemberId
from raft_actors.errors import Timeout
from raft_actors.network.actors import DIRECT
from raft_actors.network.names import member_of
from raft_actors.protocol.frames import IpcKind
from raft_actors.recording.calls import CallRecords
from raft_actors.recording.recorder import NullRecorder
from raft_actors.sockets.connections import NotSent
from raft_actors.sockets.handshakes import PortAddress, Secret
from raft_actors.sockets.server_link import StillOpen
from tests.support.client.interrupts import query
from tests.support.client.links import Link, address_named
from tests.support.peer.running import wait_for

LONG_S = 30.0
FIRST, SECOND = MemberId(0), MemberId(1)
NAME, SECOND_NAME = "raft:g:server:0", "raft:g:server:1"


class FakeMethod:
    """An actor method. A call returns `answer` if that is set, and otherwise waits for the test to answer."""

    def __init__(self, answer: object = None) -> None:
        self.calls: list[Future[Any]] = []
        self.answer = answer

    def remote(self, *_: bytes) -> FakeMethod:
        future: Future[Any] = Future()
        self.calls.append(future)
        if isinstance(self.answer, Exception):
            future.set_exception(self.answer)
        elif self.answer is not None:
            future.set_result(self.answer)
        return self

    def future(self) -> Future[Any]:
        return self.calls[-1]


class FakeHandle:
    """A server actor that listens at the given socket address, or nowhere if the address is empty."""

    def __init__(self, name: str, address: str = "") -> None:
        self.name = name
        self.submit = FakeMethod()
        self.client_address = FakeMethod(address_named(address))


class FakeRay:
    """Ray's directory of actors. Each connection has its own actors."""

    def __init__(self) -> None:
        self.connection = "first"
        self.look_count = 0
        self.actors = {NAME: FakeHandle("of the first")}

    def find(self, name: str) -> FakeHandle | None:
        return self.actors.get(name)

    def members(self, group: str, part: str) -> set[MemberId]:
        self.look_count += 1
        return {member_id for name in self.actors if (member_id := member_of(name, group, part)) is not None}


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> FakeRay:
    ray = FakeRay()
    monkeypatch.setattr(ray_servers, "members_with", ray.members)
    monkeypatch.setattr(ray_servers, "require_ray", lambda: None)
    monkeypatch.setattr(ray_servers, "connection", lambda: ray.connection)
    monkeypatch.setattr(ray_servers, "is_current", lambda name: name == ray.connection)
    monkeypatch.setattr(ray_servers, "find_actor", ray.find)
    monkeypatch.setattr(ray_servers, "this_node_id", lambda: "node")
    monkeypatch.setattr(ray_servers, "this_node_address", lambda: "host")
    monkeypatch.setattr(ray_servers, "ServerLink", Link)
    monkeypatch.setattr(ray_servers, "RETRY_S_MIN", 0.002)
    monkeypatch.setattr(ray_servers, "RETRY_S_MAX", 0.01)
    Link.made = []
    return ray


@pytest.fixture
def servers(ray: FakeRay) -> Iterator[RayServers]:
    with closing(RayServers("g", CallRecords("me", NullRecorder()), DIRECT)) as servers:
        yield servers


def server(servers: RayServers, member: MemberId = FIRST) -> Any:
    """Waits until the member's server has been found, and returns it."""
    wait_for(lambda: member in servers._servers)
    return servers._servers[member]


def names(servers: RayServers) -> list[str]:
    return [handle.name for handle in servers.handles(LONG_S)]


def refresh_address(servers: RayServers, of: Any) -> None:
    """Asks the server for its socket address, which normally happens once a minute."""
    count = len(of.handle.client_address.calls)
    of._ask_from_s = 0.0
    servers.request_refresh()
    wait_for(lambda: len(of.handle.client_address.calls) > count)


class TestReconnectingToRay:
    def test_only_handles_of_the_current_connection_are_returned(self, ray: FakeRay, servers: RayServers) -> None:
        """Ray ends a process that uses a handle of an earlier connection."""
        assert names(servers) == ["of the first"]
        ray.connection, ray.actors = "second", {NAME: FakeHandle("of the second")}
        assert names(servers) == ["of the second"]

    def test_a_call_in_flight_ends_once_without_an_answer(self, ray: FakeRay, servers: RayServers) -> None:
        """Ray drops the call silently, so it would count as in flight forever."""
        method = server(servers).handle.submit
        answers: list[bytes | None] = []
        assert servers.begin(FIRST, "submit", b"", answers.append)
        ray.connection = "second"
        servers.handles(LONG_S)
        assert answers == [None]
        method.calls[0].set_result(b"late")
        assert answers == [None]

    def test_no_call_is_made_with_a_handle_of_the_old_connection(self, ray: FakeRay, servers: RayServers) -> None:
        method = server(servers).handle.submit
        ray.connection, ray.actors = "second", {}
        answers: list[bytes | None] = []
        # The lookup thread may notice the new connection in the middle of `begin`, and then fails the call itself.
        if servers.begin(FIRST, "submit", b"", answers.append):
            wait_for(lambda: answers == [None])
        else:
            assert answers == []
        assert not method.calls


class TestLookup:
    def test_a_replaced_server_gets_a_new_handle(self, ray: FakeRay, servers: RayServers) -> None:
        """No call to the old actor has failed, so its death is still unnoticed."""
        server(servers)
        ray.actors = {NAME: FakeHandle("its successor")}
        assert names(servers) == ["its successor"]

    @pytest.mark.parametrize("death", [ActorDiedError(), OutOfMemoryError("killed")], ids=["died", "out of memory"])
    def test_a_dead_server_is_called_again_once_it_is_recreated(
        self, death: Exception, ray: FakeRay, servers: RayServers
    ) -> None:
        """Until then Ray lists only the other servers."""
        ray.actors[SECOND_NAME] = FakeHandle("another")
        servers.request_refresh()
        ended = server(servers)
        server(servers, SECOND)
        del ray.actors[NAME]
        assert servers.begin(FIRST, "submit", b"", lambda _: None)
        ended.handle.submit.calls[0].set_exception(death)
        assert not servers.begin(FIRST, "submit", b"", pytest.fail)
        wait_for(lambda: FIRST not in servers._servers)
        assert servers.members() == (FIRST, SECOND)
        ray.actors[NAME] = FakeHandle("his successor")
        wait_for(lambda: servers.begin(FIRST, "submit", b"", lambda _: None))

    def test_on_change_is_called_when_the_members_change(self, ray: FakeRay, servers: RayServers) -> None:
        """So the sender need not poll for servers."""
        server(servers)
        told: list[tuple[MemberId, ...]] = []
        servers.on_change(lambda: told.append(servers.members()))
        ray.actors[SECOND_NAME] = FakeHandle("another")
        servers.request_refresh()
        wait_for(lambda: len(told) == 2)
        assert told == [(FIRST,), (FIRST, SECOND)]

    def test_the_lookup_thread_survives_an_exception_from_ray(
        self, ray: FakeRay, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """Without that thread every operation would wait for its deadline, and find no leader."""
        raised: list[str] = []

        def find(name: str) -> FakeHandle | None:
            if not raised:
                raised.append(name)
                raise KeyError("a fault of Ray's")
            return ray.find(name)

        monkeypatch.setattr(ray_servers, "find_actor", find)
        with closing(RayServers("g", CallRecords("me", NullRecorder()), DIRECT)) as servers:
            assert names(servers) == ["of the first"]


class TestCalls:
    def test_an_exception_from_ray_fails_only_that_call(self, ray: FakeRay, servers: RayServers) -> None:
        def fail(*_: bytes) -> FakeMethod:
            raise KeyError("a fault of Ray's")

        server(servers).handle.submit.remote = fail
        answers: list[bytes | None] = []
        assert servers.begin(FIRST, "submit", b"", answers.append)
        assert answers == [None]

    @pytest.mark.parametrize("is_argument", [False, True], ids=["for the answer", "for the argument"])
    def test_an_error_names_a_full_object_store(self, servers: RayServers, is_argument: bool) -> None:
        handle = server(servers).handle
        handle.query = FakeMethod(RayTaskError("query", "a traceback", OutOfDiskError("Local disk is full")))
        if is_argument:
            handle.query.remote = mock.Mock(side_effect=OutOfDiskError("Local disk is full"))
        with closing(GroupClient("g", servers)) as client:
            error = query(client, b"", 0.5).exception(LONG_S)
            of_a_wait = client.explained(Timeout("a lock's wait has ended"))
        for text in map(str, (error, of_a_wait)):
            assert text.count("Ray has failed a call to member 0 (OutOfDiskError: Local disk is full") == 1
            assert "release objects" in text

    def test_an_error_does_not_blame_ray_for_a_server_that_restarts(self, servers: RayServers) -> None:
        server(servers).handle.query = FakeMethod(ActorUnavailableError("restarting", None))
        with closing(GroupClient("g", servers)) as client:
            assert "no leader was found within" in (text := str(query(client, b"", 0.1).exception(LONG_S)))
        assert "Ray" not in text

    def test_a_call_never_waits_for_the_lock(self, ray: FakeRay, servers: RayServers) -> None:
        """The lock's holder may be running a user's `__del__`, which waits for the calling thread."""
        handle, answers = server(servers).handle, list[bytes | None]()
        held, over = threading.Event(), threading.Event()

        def hold() -> None:
            with servers._changed:
                held.set()
                over.wait(LONG_S)

        holder = threading.Thread(target=hold)
        holder.start()
        held.wait(LONG_S)
        try:
            assert servers.begin(FIRST, "submit", b"", answers.append)
            handle.submit.calls[0].set_exception(ActorDiedError())
            assert answers == [None]
            assert not servers.begin(FIRST, "submit", b"", pytest.fail)
        finally:
            over.set()
            holder.join()


class TestSockets:
    """A server on the same node is called through a Unix socket."""

    @pytest.fixture
    def near(self, ray: FakeRay, servers: RayServers) -> Any:
        """The second server, connected."""
        ray.actors[SECOND_NAME] = FakeHandle("near", "near")
        servers.request_refresh()
        found = server(servers, SECOND)
        wait_for(lambda: found.link)
        return found

    def test_calls_to_a_local_server_use_the_socket(self, servers: RayServers, near: Any) -> None:
        answers: list[bytes | None] = []
        assert servers.begin(SECOND, "submit", b"batch", answers.append)
        ((kind, payload, answer),) = near.link.calls
        assert (kind, payload, answers) == (IpcKind.SUBMIT, b"batch", [])
        answer.set_result(b"done")
        assert answers == [b"done"]
        assert not near.handle.submit.calls

    @pytest.mark.usefixtures("near")
    def test_direct_attempts_use_the_socket_and_are_recorded(self, servers: RayServers) -> None:
        servers._records = CallRecords("me", recorder := mock.Mock(now_ns=lambda: 0))
        assert servers.exchange(SECOND, "query", b"?", LONG_S) == b"QUERY?"
        frame, row = recorder.record.call_args.args
        assert (frame, row["dst"], row["outcome"], row["operations"]) == ("rpcs", SECOND, "ok", 1)

    @pytest.mark.usefixtures("near")
    @pytest.mark.parametrize(("timeout_s", "outcome"), [(LONG_S, "dropped"), (0, "late")])
    def test_a_withheld_answer_is_recorded(self, servers: RayServers, timeout_s: float, outcome: str) -> None:
        servers._records = CallRecords("me", recorder := mock.Mock(now_ns=lambda: 0))
        servers._wire = mock.Mock(is_clear=lambda *_: True, receive=lambda *_: False)
        assert servers.exchange(SECOND, "query", b"?", timeout_s) is None
        assert recorder.record.call_args.args[1]["outcome"] == outcome

    @pytest.mark.parametrize(("timeout_s", "outcome"), [(LONG_S, "unavailable"), (0, "late")])
    def test_a_slow_server_is_not_recorded_as_a_failed_one(
        self, servers: RayServers, near: Any, timeout_s: float, outcome: str
    ) -> None:
        servers._records = CallRecords("me", recorder := mock.Mock(now_ns=lambda: 0))
        near.link.exchange = lambda *_: None
        assert servers.exchange(SECOND, "query", b"?", timeout_s) is None
        assert recorder.record.call_args.args[1]["outcome"] == outcome

    @pytest.mark.usefixtures("near")
    @pytest.mark.parametrize("obstacle", ["no socket", "faults", "another connection"])
    def test_a_direct_attempt_without_a_usable_socket_raises_not_sent(
        self, ray: FakeRay, servers: RayServers, obstacle: str
    ) -> None:
        if obstacle == "faults":
            servers._wire = mock.Mock(is_clear=lambda *_: False)
        elif obstacle == "another connection":
            ray.connection = "second"
        with pytest.raises(NotSent):
            servers.exchange(FIRST if obstacle == "no socket" else SECOND, "query", b"?", LONG_S)

    def test_calls_to_a_remote_server_go_through_ray(self, ray: FakeRay, servers: RayServers) -> None:
        ray.actors[SECOND_NAME] = handle = FakeHandle("far")
        servers.request_refresh()
        found = server(servers, SECOND)
        wait_for(lambda: handle.client_address.calls)
        assert servers.begin(SECOND, "submit", b"batch", lambda _: None)
        assert (found.link, len(handle.submit.calls)) == (None, 1)

    def test_the_unix_socket_of_another_node_is_never_tried(self, servers: RayServers, near: Any) -> None:
        elsewhere = address_named("taken by a stranger here")._replace(node_id="other", host="other")
        near.handle.client_address.answer = elsewhere
        refresh_address(servers, near)
        wait_for(near.link.ended.done)
        assert len(Link.made) == 1

    def test_a_port_is_asked_for_and_used_only_by_a_client_that_keeps_calling(self, ray: FakeRay) -> None:
        """Only a process's first client has to find out that the server is far."""
        handle, port = ray.actors[NAME], PortAddress("other", 1, Secret())
        handle.client_address.answer = address_named("far")._replace(node_id="other", host="other", port=port)
        with closing(RayServers("g", CallRecords("me", NullRecorder()))) as first:
            wait_for(lambda: server(first).is_far)
        with closing(RayServers("g", CallRecords("me", NullRecorder()))) as second:
            found = server(second)
            for _ in range(ray_servers.CONNECT_AFTER_CALLS):
                assert (len(handle.client_address.calls), found.ask_at_s, Link.made) == (1, math.inf, [])
                assert second.begin(FIRST, "submit", b"", lambda _: None)
            wait_for(lambda: found.link)

    def test_a_near_server_is_asked_again_after_a_failed_connection(
        self, ray: FakeRay, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """It may be a follower, which gets no calls, but has the only socket for the writes at exit."""
        address = ray.actors[NAME].client_address.answer = address_named("busy")
        monkeypatch.setattr(ray_servers, "ServerLink", mock.Mock(side_effect=[BlockingIOError, Link(address)]))
        with closing(RayServers("g", CallRecords("me", NullRecorder()))) as servers:
            wait_for(lambda: server(servers).link)

    def test_a_client_that_was_idle_asks_for_an_untried_port_at_once(self, servers: RayServers) -> None:
        found = server(servers)
        found.handle.client_address.answer = address_named("")._replace(port=PortAddress("host", 1, Secret()))
        wait_for(lambda: found._has_untried_port)
        with mock.patch.object(found._backoff, "next_pause", return_value=10 * LONG_S):
            wait_for(lambda: found.ask_at_s > time.monotonic() + 4 * LONG_S)
            for _ in range(ray_servers.CONNECT_AFTER_CALLS):
                assert servers.begin(FIRST, "submit", b"", lambda _: None)
            wait_for(lambda: found.link)

    def test_a_server_without_a_socket_is_asked_again_soon(self, ray: FakeRay, servers: RayServers) -> None:
        """Its port opens a second after its start."""
        first = server(servers)
        wait_for(lambda: first.handle.client_address.calls)
        first.handle.client_address.answer = address_named("open now")
        wait_for(lambda: first.link)

    @pytest.mark.parametrize(("is_withheld", "outcome"), [(False, "ok"), (True, "dropped")])
    def test_a_late_answer_passes_the_faults_and_is_recorded(
        self, servers: RayServers, near: Any, is_withheld: bool, outcome: str
    ) -> None:
        servers._records = CallRecords("me", recorder := mock.Mock(now_ns=lambda: 0))
        servers._wire = mock.Mock(is_clear=lambda *_: True, receive=lambda *_: not is_withheld)
        near.link.exchange = mock.Mock(side_effect=StillOpen(lambda done: done(b"late")))
        with pytest.raises(StillOpen) as raised:
            servers.exchange(SECOND, "query", b"?", LONG_S)
        assert not recorder.record.called
        answers: list[bytes | None] = []
        raised.value.hand_over(answers.append)
        assert answers == [None if is_withheld else b"late"]
        assert recorder.record.call_args.args[1]["outcome"] == outcome

    def test_a_call_larger_than_a_frame_goes_through_ray(
        self, servers: RayServers, near: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(ray_servers, "PAYLOAD_BYTES_MAX", 3)
        assert servers.begin(SECOND, "submit", b"1234", lambda _: None)
        assert (len(near.link.calls), len(near.handle.submit.calls)) == (0, 1)

    def test_a_closed_socket_ends_its_calls_and_later_calls_go_through_ray(
        self, servers: RayServers, near: Any
    ) -> None:
        answers: list[bytes | None] = []
        assert servers.begin(SECOND, "submit", b"", answers.append)
        near.handle.client_address.answer = None  # the server is restarting
        near.link.close()
        assert answers == [None]
        assert servers.begin(SECOND, "submit", b"", lambda _: None)
        assert len(near.handle.submit.calls) == 1

    def test_the_socket_is_reconnected_when_the_server_is_back(self, servers: RayServers, near: Any) -> None:
        before, near.handle.client_address.answer = near.link, ActorUnavailableError("it restarts", None)
        before.close()
        wait_for(lambda: len(near.handle.client_address.calls) > 4)
        near.handle.client_address.answer = address_named("near again")
        wait_for(lambda: near.link is not before)
        assert [made.local.name for made in Link.made] == ["near", "near again"]

    def test_the_socket_is_replaced_when_the_servers_address_changes(self, servers: RayServers, near: Any) -> None:
        """Its process was replaced, and the old one, or a child of it, has kept the socket open."""
        before = near.link
        for address, is_linked in [("elsewhere", True), ("", False)]:
            near.handle.client_address.answer = address_named(address)
            refresh_address(servers, near)
            wait_for(before.ended.done)
            wait_for(lambda: near.link.ended.done() is not is_linked)  # noqa: B023
            before = near.link

    def test_the_socket_is_kept_while_the_address_is_the_same(self, servers: RayServers, near: Any) -> None:
        refresh_address(servers, near)
        assert len(Link.made) == 1
        assert not near.link.ended.done()

    def test_a_server_that_does_not_answer_is_not_asked_again_and_again(self, servers: RayServers, near: Any) -> None:
        near.handle.client_address.answer = None
        refresh_address(servers, near)
        count = len(near.handle.client_address.calls)
        for _ in range(3):
            servers.request_refresh()
            wait_for(lambda: not servers._lookups._is_requested)
        assert len(near.handle.client_address.calls) == count

    def test_a_slowly_restarting_server_causes_no_repeated_lookups(
        self, ray: FakeRay, servers: RayServers, near: Any
    ) -> None:
        """Nor may it delay finding the replacement of another server."""
        near.handle.client_address.answer = ActorUnavailableError("it restarts", None)
        near.link.close()
        wait_for(lambda: len(near.handle.client_address.calls) > 4)
        count = ray.look_count
        wait_for(lambda: len(near.handle.client_address.calls) > 6)
        assert ray.look_count == count

    def test_a_server_without_client_address_can_still_be_called(self, ray: FakeRay, servers: RayServers) -> None:
        ray.actors[SECOND_NAME] = older = FakeHandle("older")
        del older.client_address
        servers.request_refresh()
        server(servers, SECOND)
        assert servers.begin(SECOND, "submit", b"", lambda _: None)

    def test_sockets_close_with_the_ray_connection(self, ray: FakeRay, servers: RayServers, near: Any) -> None:
        ray.connection = "second"
        servers.handles(LONG_S)
        assert Link.made[0].ended.done()
        wait_for(lambda: len(Link.made) == 2)

    def test_close_also_closes_a_socket_that_connects_late(self, ray: FakeRay, servers: RayServers, near: Any) -> None:
        near.handle.client_address.answer = None
        refresh_address(servers, near)
        servers.close()
        assert near.link.ended.done()
        near.handle.client_address.calls[-1].set_result(address_named("late"))
        assert [made.ended.done() for made in Link.made] == [True, True]


class TestALikelyLeader:
    @pytest.fixture
    def listed(self, ray: FakeRay, monkeypatch: pytest.MonkeyPatch) -> threading.Event:
        """Ray lists its two actors once this is set."""
        listed = threading.Event()
        ray.actors[SECOND_NAME] = FakeHandle("second")
        monkeypatch.setattr(ray_servers, "members_with", lambda *asked: listed.wait(LONG_S) and ray.members(*asked))
        return listed

    def test_the_likely_leader_is_called_before_all_actors_are_listed(
        self, ray: FakeRay, listed: threading.Event
    ) -> None:
        with closing(RayServers("g", CallRecords("me", NullRecorder()), DIRECT, SECOND)) as servers:
            first = server(servers, SECOND)
            assert servers.members() == (SECOND,)
            assert servers.begin(SECOND, "submit", b"", lambda _: None)
            assert (len(first.handle.submit.calls), ray.look_count) == (1, 0)
            listed.set()
            assert names(servers) == ["of the first", "second"]
            assert server(servers, SECOND) is first

    def test_a_likely_leader_that_is_gone_is_not_a_member(self, listed: threading.Event) -> None:
        listed.set()
        with closing(RayServers("g", CallRecords("me", NullRecorder()), DIRECT, 7)) as servers:
            assert names(servers) == ["of the first", "second"]
            assert servers.members() == (FIRST, SECOND)
