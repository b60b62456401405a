"""Callbacks of futures: users' code, which has a thread of its own."""

from __future__ import annotations

import asyncio
import logging
import queue
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future

import pytest

from raft_actors.client import futures
from raft_actors.client.futures import Callbacks
from raft_actors.client.sender import GroupClient
from raft_actors.errors import TooManyCallbacks
from tests.support.client.world import FakeServers

LONG_S = 30.0


@pytest.fixture
def servers() -> FakeServers:
    return FakeServers()


@pytest.fixture
def client(servers: FakeServers) -> Iterator[GroupClient]:
    given = GroupClient("test", servers)
    given.submit(b"first", LONG_S).result(LONG_S)
    yield given
    given.close()


class Stuck:
    """A callback that does not return before it is told to."""

    def __init__(self) -> None:
        self.begun = threading.Event()
        self.end = threading.Event()

    def __call__(self, _: Future[bytes]) -> None:
        self.begun.set()
        assert self.end.wait(LONG_S)


@pytest.fixture
def stuck(servers: FakeServers, client: GroupClient) -> Iterator[Stuck]:
    """One that has begun."""
    given = Stuck()
    attach(servers, client, given)
    assert given.begun.wait(LONG_S)
    yield given
    given.end.set()


def attach(servers: FakeServers, client: GroupClient, *each: Callable[[Future[bytes]], object]) -> Future[bytes]:
    """To an operation that ends behind that."""
    servers.holding = True
    future = client.submit(b"x", LONG_S)
    for callback in each:
        future.add_done_callback(callback)
    servers.release()
    servers.holding = False
    return future


@pytest.mark.parametrize("kind", [ValueError, SystemExit, KeyboardInterrupt])
def test_what_one_raises_is_logged_and_touches_nothing_else(
    servers: FakeServers, client: GroupClient, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
) -> None:
    called: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def leave(_: Future[bytes]) -> None:
        raise kind("of a user")

    attach(servers, client, leave, lambda future: called.put(future.result()))
    assert called.get(timeout=LONG_S) == b"2"
    assert client.submit(b"y", LONG_S).result(LONG_S) == b"3"
    assert "leave raised" in caplog.text
    assert f"{kind.__name__}: of a user" in caplog.text
    assert not client.closed


@pytest.mark.usefixtures("stuck")
def test_one_that_does_not_return_holds_up_no_operation(client: GroupClient) -> None:
    async def awaited() -> bytes:
        return await asyncio.wait_for(asyncio.wrap_future(client.submit(b"z", LONG_S)), LONG_S)

    assert client.submit(b"y", LONG_S).result(LONG_S) == b"3"
    assert client.query(b"?", LONG_S).result(LONG_S)
    assert asyncio.run(awaited()) == b"4", "a coroutine waits by a callback, too"


def test_they_are_called_in_the_order_in_which_futures_end(
    servers: FakeServers, client: GroupClient, stuck: Stuck
) -> None:
    called: queue.SimpleQueue[int] = queue.SimpleQueue()
    for number in (0, 2, 4):
        attach(
            servers,
            client,
            lambda _, number=number: called.put(number),
            lambda _, number=number: called.put(number + 1),
        ).result(LONG_S)
    assert called.empty()
    stuck.end.set()
    assert [called.get(timeout=LONG_S) for _ in range(6)] == list(range(6))


def test_one_of_a_future_that_has_ended_is_called_at_once(client: GroupClient) -> None:
    future = client.submit(b"x", LONG_S)
    future.result(LONG_S)
    called: list[str] = []
    future.add_done_callback(lambda _: called.append(threading.current_thread().name))
    assert called == [threading.current_thread().name]


def test_or_behind_those_that_it_has_already(servers: FakeServers, client: GroupClient) -> None:
    stuck, called = Stuck(), threading.Event()
    future = attach(servers, client, stuck)
    assert stuck.begun.wait(LONG_S)
    future.add_done_callback(lambda _: called.set())
    assert not called.is_set()
    stuck.end.set()
    assert called.wait(LONG_S)


def test_closing_waits_for_those_that_wait(servers: FakeServers, client: GroupClient) -> None:
    called: list[object] = []
    servers.answering = False
    client.submit(b"x", LONG_S).add_done_callback(called.append)
    client.close(LONG_S)
    assert len(called) == 1


def test_one_that_takes_long_while_others_wait_is_named(
    servers: FakeServers, client: GroupClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(futures, "SLOW_S", 0.0)
    stuck, behind = Stuck(), threading.Event()
    attach(servers, client, stuck, lambda _: behind.set()).result(LONG_S)
    stuck.end.set()
    assert behind.wait(LONG_S)
    assert "the callback Stuck took" in caplog.text


def test_a_log_that_raises_ends_nothing(
    servers: FakeServers, client: GroupClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Raising(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            raise SystemExit

    handler, behind = Raising(), threading.Event()
    logging.getLogger("raft_actors").addHandler(handler)
    try:
        attach(servers, client, lambda _: 1 // 0, lambda _: behind.set())
        assert behind.wait(LONG_S)
    finally:
        logging.getLogger("raft_actors").removeHandler(handler)


def test_when_too_many_wait_no_more_are_taken_and_the_one_they_wait_for_is_named() -> None:
    given, stuck = Callbacks("callbacks", waiting_max=2), Stuck()
    given.expect_one()
    given.call(stuck, Future())
    assert stuck.begun.wait(LONG_S)
    for _ in range(2):
        given.expect_one()
        given.call(stuck, Future())
    with pytest.raises(TooManyCallbacks, match=r"2 callbacks wait for Stuck to return"):
        given.expect_one()
    stuck.end.set()
    given.close()
    given.join(LONG_S)


def test_one_that_comes_too_late_for_the_thread_is_called_all_the_same() -> None:
    given, called = Callbacks("callbacks"), Stuck()
    given.expect_one()
    given.close()
    given.join(LONG_S)
    called.end.set()
    given.call(called, Future())
    assert called.begun.is_set()
