"""The done-callbacks of the client's futures run in their own thread, so that user code cannot block the sender.

`FakeServers` is a group in this process, without a network. While `servers.holding` is set, requests wait unanswered
until the test releases them.
"""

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
from tests.support.client.interrupts import query, submit
from tests.support.client.world import FakeServers

LONG_S = 30.0


@pytest.fixture
def servers() -> FakeServers:
    return FakeServers()


@pytest.fixture
def client(servers: FakeServers) -> Iterator[GroupClient]:
    given = GroupClient("test", servers)
    submit(given, b"first", LONG_S).result(LONG_S)
    yield given
    given.close()


class Stuck:
    """A callback that blocks until `end` is set."""

    def __init__(self) -> None:
        self.begun = threading.Event()
        self.end = threading.Event()

    def __call__(self, _: Future[bytes]) -> None:
        self.begun.set()
        assert self.end.wait(LONG_S)


@pytest.fixture
def stuck(servers: FakeServers, client: GroupClient) -> Iterator[Stuck]:
    """A callback that is already blocking the callback thread."""
    given = Stuck()
    attach(servers, client, given)
    assert given.begun.wait(LONG_S)
    yield given
    given.end.set()


def attach(servers: FakeServers, client: GroupClient, *each: Callable[[Future[bytes]], object]) -> Future[bytes]:
    """Submits an operation, attaches the callbacks, and only then lets the operation finish."""
    servers.holding = True
    future = submit(client, b"x", LONG_S)
    for callback in each:
        future.add_done_callback(callback)
    servers.release()
    servers.holding = False
    return future


@pytest.mark.parametrize("kind", [ValueError, SystemExit, KeyboardInterrupt])
def test_an_exception_in_a_callback_is_only_logged(
    servers: FakeServers, client: GroupClient, caplog: pytest.LogCaptureFixture, kind: type[BaseException]
) -> None:
    called: queue.SimpleQueue[bytes] = queue.SimpleQueue()

    def leave(_: Future[bytes]) -> None:
        raise kind("of a user")

    attach(servers, client, leave, lambda future: called.put(future.result()))
    assert called.get(timeout=LONG_S) == b"2"
    assert submit(client, b"y", LONG_S).result(LONG_S) == b"3"
    assert "leave raised" in caplog.text
    assert f"{kind.__name__}: of a user" in caplog.text
    assert not client.closed


@pytest.mark.usefixtures("stuck")
def test_a_blocked_callback_delays_no_operation(client: GroupClient) -> None:
    async def awaited() -> bytes:
        return await asyncio.wait_for(asyncio.wrap_future(submit(client, b"z", LONG_S)), LONG_S)

    assert submit(client, b"y", LONG_S).result(LONG_S) == b"3"
    assert query(client, b"?", LONG_S).result(LONG_S)
    assert asyncio.run(awaited()) == b"4", "a coroutine waits by a callback, too"


def test_callbacks_run_in_the_order_in_which_futures_finish(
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


def test_a_callback_added_to_a_finished_future_runs_at_once(client: GroupClient) -> None:
    future = submit(client, b"x", LONG_S)
    future.result(LONG_S)
    called: list[str] = []
    future.add_done_callback(lambda _: called.append(threading.current_thread().name))
    assert called == [threading.current_thread().name]


def test_a_late_callback_waits_for_the_futures_earlier_callbacks(servers: FakeServers, client: GroupClient) -> None:
    stuck, called = Stuck(), threading.Event()
    future = attach(servers, client, stuck)
    assert stuck.begun.wait(LONG_S)
    future.add_done_callback(lambda _: called.set())
    assert not called.is_set()
    stuck.end.set()
    assert called.wait(LONG_S)


def test_close_waits_for_queued_callbacks(servers: FakeServers, client: GroupClient) -> None:
    called: list[object] = []
    servers.answering = False
    submit(client, b"x", LONG_S).add_done_callback(called.append)
    client.close(LONG_S)
    assert len(called) == 1


def test_a_slow_callback_that_delays_others_is_logged_by_name(
    servers: FakeServers, client: GroupClient, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(futures, "SLOW_S", 0.0)
    stuck, behind = Stuck(), threading.Event()
    attach(servers, client, stuck, lambda _: behind.set()).result(LONG_S)
    stuck.end.set()
    assert behind.wait(LONG_S)
    assert "the callback Stuck took" in caplog.text


def test_a_failing_log_handler_does_not_end_the_callback_thread(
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


def test_too_many_queued_callbacks_raise_an_error_that_names_the_blocker() -> None:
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


def test_a_callback_still_runs_after_the_thread_has_ended() -> None:
    given, called = Callbacks("callbacks"), Stuck()
    given.expect_one()
    given.close()
    given.join(LONG_S)
    called.end.set()
    given.call(called, Future())
    assert called.begun.is_set()
