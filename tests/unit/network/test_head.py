"""`ask_head` puts a timeout on requests to Ray's head node, which block while the head is down. The head is a fake."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from raft_actors import HeadUnreachable
from raft_actors.network import head
from raft_actors.network.head import Head, ask_head, note_change, scope, slices
from tests.support import error_cases
from tests.support.peer.running import wait_for

LONG_S = 30.0
SHORT_S = 0.05


class FakeHead:
    """A head that answers while `is_up` is set."""

    def __init__(self) -> None:
        self.is_up = threading.Event()
        self.is_connected = True
        self.requests: list[str] = []
        self.head = Head(self.request("probe"), lambda: self.is_connected)

    def request(self, name: str) -> Callable[[], str]:
        def answered() -> str:
            self.requests.append(name)
            assert self.is_up.wait(LONG_S)
            return name

        return answered

    def failure(self, name: str = "read", *, once: bool = False) -> HeadUnreachable:
        with pytest.raises(HeadUnreachable) as raised, scope(self.head, SHORT_S, None):
            ask_head(self.request(name), once=once)
        return raised.value


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeHead]:
    for name, seconds in {"SILENCE_S_MIN": SHORT_S, "POLL_S": 0.005, "PROBE_INTERVAL_S": 0.005}.items():
        monkeypatch.setattr(head, name, seconds)
    world = FakeHead()
    yield world
    world.is_up.set()


def test_outside_a_public_call_a_request_runs_in_the_calling_thread() -> None:
    assert ask_head(threading.current_thread) is threading.current_thread()


def test_the_answer_and_the_error_of_a_request_reach_the_caller(world: FakeHead) -> None:
    world.is_up.set()
    with scope(world.head, LONG_S, None):
        assert ask_head(world.request("read")) == "read"
        with pytest.raises(TimeoutError, match="its own"):
            ask_head(lambda: (_ for _ in ()).throw(TimeoutError("its own")))


def test_an_abandoned_change_is_unknown_and_an_abandoned_read_is_not_done(world: FakeHead) -> None:
    assert world.failure().outcome == "not_done"
    assert world.failure("create", once=True).outcome == "unknown"


def test_only_a_call_without_effect_is_advised_to_repeat_unchecked(world: FakeHead) -> None:
    """A repeated `add` of a member would add a second one."""
    assert str(world.failure()).endswith("answers, call again")
    assert str(world.failure("create", once=True)).endswith("check whether it took effect before you call again")


def test_a_change_in_an_inner_call_counts_for_the_outer_one(world: FakeHead) -> None:
    with scope(world.head, SHORT_S, None):
        with scope(world.head, LONG_S, None):
            note_change()
        with pytest.raises(HeadUnreachable) as raised, scope(world.head, LONG_S, None):
            ask_head(world.request("read"))
    assert raised.value.outcome == "unknown"


def test_a_head_that_returns_within_the_timeout_is_waited_for(world: FakeHead) -> None:
    def call() -> str:
        with scope(world.head, LONG_S, None):
            return ask_head(world.request("create"), once=True)

    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(call)
        wait_for(lambda: world.head.silent_s > 3 * SHORT_S)
        world.is_up.set()
        assert answer.result(LONG_S) == "create"
    assert world.requests.count("create") == 1


def test_a_slow_request_succeeds_while_the_head_answers_probes(
    world: FakeHead, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(head, "SILENCE_S_MIN", 5.0)
    world.is_up.set()

    def slow() -> str:
        wait_for(lambda: world.requests.count("probe") > 10)
        return "done"

    with scope(world.head, 0.001, None):
        assert ask_head(slow, once=True) == "done"


def test_concurrent_callers_share_few_threads_and_unsent_requests_never_run(world: FakeHead) -> None:
    with ThreadPoolExecutor(3 * head.REQUESTS_MAX) as pool:
        failures = list(pool.map(lambda number: world.failure(f"{number}", once=True), range(3 * head.REQUESTS_MAX)))
    world.is_up.set()
    with scope(world.head, LONG_S, None):
        assert ask_head(lambda: "again") == "again"
    unknown = {f"{number}" for number, failure in enumerate(failures) if failure.outcome == "unknown"}
    wait_for(lambda: set(world.requests) - {"probe"} == unknown)
    assert len(unknown) == head.REQUESTS_MAX


def test_a_caller_that_holds_rays_lock_makes_the_request_itself(world: FakeHead) -> None:
    """Ray holds it while it unpickles a task's arguments."""
    world.is_up.set()
    lock = threading.RLock()

    def request() -> bool:
        if acquired := lock.acquire(timeout=LONG_S):
            lock.release()
        return acquired

    with lock, scope(world.head, LONG_S, None):
        assert ask_head(request)


def test_a_long_wait_for_an_actor_ends_before_ray_ends_the_process(
    world: FakeHead, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(head, "SILENCE_S_MAX", SHORT_S)
    with pytest.raises(HeadUnreachable), scope(world.head, LONG_S, None):
        list(map(time.sleep, slices(LONG_S / 2)))


def test_no_request_is_made_after_the_process_disconnects_from_ray(world: FakeHead) -> None:
    """Ray would start a cluster to answer it."""
    world.is_connected = False
    with error_cases.RAY_NOT_INITIALISED.raises(), scope(world.head, LONG_S, None):
        ask_head(world.request("read"))
    assert world.requests == []
