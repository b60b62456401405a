"""`subscribe` returns a `FaultyWire` whose thread polls the fault injector for `Orders`: the current network rules.

`FakeRay` stands in for Ray and the injector. A test puts the injector's answers in `ray.answers`, and reads the
subscriber's polls with `ray.next_report()`.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from itertools import pairwise
from queue import Queue
from types import SimpleNamespace
from typing import Any

import pytest
from ray.exceptions import ActorDiedError, ActorUnavailableError, GetTimeoutError, OutOfMemoryError, RayError

import raft_actors.faults.model.wire
import raft_actors.network.actors
from raft_actors.faults.model.rules import Cut, Isolate, Unavailable
from raft_actors.faults.model.transit import Orders, Report
from raft_actors.faults.model.wire import FaultyWire, subscribe
from raft_actors.network.pending import CallLost
from tests.support import error_cases
from tests.support.peer.running import wait_for

DEADLINE_S = 20.0
LOOK_S = 0.02
HOLD = Cut(src=0, dst=1, held=True)


class FakeRay:
    """The Ray calls that a subscriber makes. Each poll takes one item from `answers`."""

    def __init__(self) -> None:
        self.connected = True
        self.worker = "worker"
        self.has_injector = True
        self.is_broken = False
        self.looks: Queue[float] = Queue()
        """The times at which the subscriber checked for a Ray connection."""
        self.asked: Queue[Report] = Queue()
        self.answers: Queue[Orders | RayError] = Queue()
        self.left: Queue[Report] = Queue()
        """The last reports of the processes that have unsubscribed."""
        self.confirmation: Future[None] = Future()
        """The answer to `leave`."""
        self.confirmation.set_result(None)
        self._pool = ThreadPoolExecutor()
        self.util = SimpleNamespace(list_named_actors=list)

    def is_initialized(self) -> bool:
        if threading.current_thread().name.startswith("faults for"):
            self.looks.put(time.monotonic())
        return self.connected

    def get_runtime_context(self) -> SimpleNamespace:
        return SimpleNamespace(
            get_node_id=lambda: "node",
            get_worker_id=lambda: self.worker,
            get_session_name=lambda: "session",
        )

    def get_actor(self, name: str, *, namespace: str) -> SimpleNamespace:
        if self.is_broken:
            raise KeyError(name)
        if not self.has_injector:
            raise ValueError(name)
        return SimpleNamespace(
            subscribe=SimpleNamespace(remote=self.subscribe), leave=SimpleNamespace(remote=self.leave)
        )

    def subscribe(self, report: Report) -> SimpleNamespace:
        return SimpleNamespace(future=lambda: self._pool.submit(self._answer, report))

    def leave(self, report: Report) -> SimpleNamespace:
        self.left.put(report)
        return SimpleNamespace(future=lambda: self.confirmation)

    def _answer(self, report: Report) -> Any:
        self.asked.put(report)
        answer = self.answers.get(timeout=DEADLINE_S)
        if isinstance(answer, RayError):
            raise answer
        return answer

    def close(self) -> None:
        """Ends the polls that no test has answered."""
        self._pool.shutdown(wait=False)
        for _ in self._pool._threads:
            self.answers.put(RayError())

    def next_report(self) -> Report:
        return self.asked.get(timeout=DEADLINE_S)


@pytest.fixture(name="ray")
def fixture_ray(monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeRay]:
    """Joins all subscriber threads at teardown, so that none polls the next test's fake."""
    ray = FakeRay()
    monkeypatch.setattr(raft_actors.faults.model.wire, "ray", ray)
    monkeypatch.setattr(raft_actors.network.actors, "ray", ray)
    monkeypatch.setattr(raft_actors.faults.model.wire, "INJECTOR_POLL_S", LOOK_S)
    yield ray
    for thread in threading.enumerate():
        if thread.name.startswith("faults for"):
            thread.join(DEADLINE_S)
            assert not thread.is_alive()
    ray.close()


@pytest.fixture(name="wire")
def fixture_wire(ray: FakeRay) -> Iterator[FaultyWire]:
    """Member 0's wire, after its first orders: hold all messages to member 1."""
    ray.answers.put(Orders(version=3, seed="7/0", rules=(HOLD,)))
    wire = subscribe("g", 0)
    wait_for(lambda: ray.asked.qsize() == 2)  # the second poll shows that the orders were applied
    yield wire
    wire.close()
    ray.answers.put(GetTimeoutError())


def held_back() -> Future[object]:
    raise RuntimeError("it was let go")


def hold_one(wire: FaultyWire) -> int:
    """Sends a message that is held, and returns its number."""
    wire.send(1, "append_entries", 0, held_back, lambda future: None)
    return wire.held()[-1].number


def test_the_first_orders_apply_to_messages_sent_before_they_arrive(ray: FakeRay) -> None:
    """The partition already existed when the message was sent."""
    wire = subscribe("g", 0)
    begun, told = Queue[str](), Queue[Future[object]]()
    wire.send(1, "hello", 0, partial(answered, begun), told.put)
    ray.next_report()
    ray.answers.put(Orders(version=3, rules=(Isolate(node=0), Unavailable(told_ms=(0, 0)))))
    assert isinstance(told.get(timeout=DEADLINE_S).exception(), CallLost)
    assert begun.empty()
    wire.close()
    ray.answers.put(GetTimeoutError())


def test_messages_wait_for_the_first_orders(ray: FakeRay) -> None:
    """A process that comes up in the middle of a partition does not begin by talking across it."""
    wire = subscribe("g", 0)
    begun: Queue[str] = Queue()
    wire.send(1, "hello", 0, partial(answered, begun), lambda future: None)
    wire.send(2, "hello", 0, partial(answered, begun), lambda future: None)
    report = ray.next_report()
    assert (report.node, report.version) == (0, 0)
    assert begun.empty()
    ray.answers.put(Orders(version=3, rules=(HOLD,)))
    assert begun.get(timeout=DEADLINE_S) == "begun", "the link to member 2 is not cut"
    assert ray.next_report().version == 3
    assert begun.empty()
    assert [held.message.dst for held in wire.held()] == [1]
    wire.close()
    ray.answers.put(GetTimeoutError())


@pytest.mark.parametrize("problem", ["no injector", "no connection", "no answer", "a fault of Ray's"])
def test_messages_are_sent_if_no_orders_can_be_fetched(ray: FakeRay, problem: str) -> None:
    ray.has_injector, ray.is_broken = problem != "no injector", problem == "a fault of Ray's"
    wire = subscribe("g", 0)
    ray.connected = problem != "no connection"
    begun: Queue[str] = Queue()
    wire.send(1, "append_entries", 0, partial(answered, begun), lambda future: None)
    ray.answers.put(GetTimeoutError())
    assert begun.get(timeout=DEADLINE_S) == "begun"
    wire.close()
    ray.answers.put(GetTimeoutError())


def test_subscribe_requires_a_ray_connection(ray: FakeRay) -> None:
    ray.connected = False
    with error_cases.RAY_NOT_INITIALISED.raises():
        subscribe("g", 0)


def test_a_new_ray_connection_drops_the_old_injectors_rules(ray: FakeRay, wire: FaultyWire) -> None:
    """Otherwise a client could stay cut off forever, and would ignore the new injector."""
    for _ in range(2):
        ray.next_report()
    number = hold_one(wire)
    ray.worker = "another"
    ray.answers.put(Orders(version=3, rules=(HOLD,)))
    while (report := ray.next_report()).version == 3:
        ray.answers.put(Orders(version=3, rules=(HOLD,)))
    assert report.version == 0
    assert number not in [held.number for held in wire.held()]


def test_the_subscriber_reports_held_messages_and_drops_them_on_order(ray: FakeRay, wire: FaultyWire) -> None:
    first, second = hold_one(wire), hold_one(wire)
    for _ in range(2):
        ray.next_report()
    ray.answers.put(Orders(version=4, rules=(HOLD,), ended={first: False}))
    report = ray.next_report()
    assert [held.number for held in report.held] == [second]
    assert report.version == 4
    assert report.counts[0]["held"] == 2


@pytest.mark.parametrize("death", [ActorDiedError(), OutOfMemoryError("killed")], ids=["died", "out of memory"])
def test_when_the_injector_dies_its_faults_end_and_the_version_resets(
    death: Exception, ray: FakeRay, wire: FaultyWire
) -> None:
    for _ in range(2):
        ray.next_report()
    ray.answers.put(death)
    assert ray.next_report().version == 0
    begun: Queue[str] = Queue()
    wire.send(1, "append_entries", 0, partial(answered, begun), lambda future: None)
    assert begun.get_nowait() == "begun"


def test_the_rules_stay_active_when_a_poll_times_out(ray: FakeRay, wire: FaultyWire) -> None:
    for _ in range(2):
        ray.next_report()
    ray.answers.put(GetTimeoutError())
    assert ray.next_report().version == 3
    hold_one(wire)


def test_closing_the_wire_unsubscribes_with_the_last_counts(ray: FakeRay, wire: FaultyWire) -> None:
    """Otherwise each rule change would wait for this process, until the injector noticed its silence."""
    for _ in range(2):
        report = ray.next_report()
    hold_one(wire)
    ray.confirmation = Future()  # a stalled injector does not keep `close` from returning
    wire.close()
    last = ray.left.get(timeout=DEADLINE_S)
    assert (last.process, last.counts[0]["held"], report.counts) == (report.process, 1, ())
    assert last.number > report.number


@pytest.mark.parametrize("has_injector", [False, True])
def test_closing_the_wire_after_a_reconnect_looks_the_injector_up_again(
    ray: FakeRay, wire: FaultyWire, has_injector: bool
) -> None:
    """The old handle must not be called."""
    for _ in range(2):
        ray.next_report()
    ray.worker, ray.has_injector = "another", has_injector
    wire.close()
    ray.answers.put(Orders(version=3))
    wait_for(lambda: not any(thread.name.startswith("faults for") for thread in threading.enumerate()))
    assert ray.left.qsize() == has_injector


@pytest.mark.parametrize(
    ("problem", "answer"),
    [
        ("no injector", ActorDiedError()),
        ("no connection", Orders(version=3)),
        ("no answer", ActorUnavailableError("away", bytes(16))),
    ],
)
def test_the_subscriber_pauses_between_attempts_to_reach_an_injector(
    ray: FakeRay, wire: FaultyWire, problem: str, answer: Orders | RayError
) -> None:
    for _ in range(2):
        ray.next_report()
    ray.connected = problem != "no connection"
    ray.has_injector = problem != "no injector"
    for _ in range(8):
        ray.answers.put(answer)
    while not ray.looks.empty():
        ray.looks.get()
    looks = [ray.looks.get(timeout=DEADLINE_S) for _ in range(5)][1:]
    assert all(later - earlier >= LOOK_S * 0.9 for earlier, later in pairwise(looks)), looks


def answered(begun: Queue[str]) -> Future[object]:
    begun.put("begun")
    future: Future[object] = Future()
    future.set_result(b"yes")
    return future
