"""A pending `ObjectRef` keeps its entity in a replaced host. A dict stands in for Ray's object store.

tests/integration/addons/test_life_cycle.py has the same with a real task.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import ray

from raft_actors import kv
from raft_actors.addons.durable_actors.commit import live
from raft_actors.addons.durable_actors.entities.host import host
from raft_actors.addons.durable_actors.process import ray_objects
from raft_actors.addons.durable_actors.store import EncodedCommit
from raft_actors.kv.testing import ManualClock
from tests.support.kv.waiters import LONG_S, until

OUTCOMES: dict[Any, ray_objects.ReferenceOutcome] = {}
GATE, ENTERED = threading.Event(), threading.Event()


def new_reference() -> Any:
    return ray.ObjectRef.from_random()  # type: ignore[attr-defined]


@kv.durable
class Studio:
    release = "old"

    def __init__(self, _: str) -> None:
        self.refs: dict[str, Any] = {}

    def render(self, name: str) -> Any:
        self.refs[name] = new_reference()
        return self.refs[name]

    def render_after_gate(self) -> Any:
        ENTERED.set()
        GATE.wait(LONG_S)
        return self.render("film")

    def forget(self) -> None:
        self.refs.clear()

    def poll(self, name: str) -> tuple[str, str]:
        kind, _ = OUTCOMES.get(self.refs.get(name), ("pending", None))
        return self.release, kind


class AsyncStudio(Studio):
    async def render_after_gate(self) -> Any:
        ENTERED.set()
        await asyncio.to_thread(GATE.wait, LONG_S)
        return self.render("film")


class Studios:
    def __init__(self, cls: type) -> None:
        self._cls = cls
        collection: Any = kv.entities(cls, "studios", hosts=1)
        self.ann = collection["ann"]
        [self.old] = collection._route.actors.values()

    def deploy(self, timeout_s: float | None = None) -> None:
        newer = type(self._cls.__name__, (self._cls,), {"release": "new"})
        kv.entities(newer, "studios", hosts=1, replace=True, graceful_shutdown_timeout_s=timeout_s)
        self.old.refresh.remote().result(LONG_S)

    def render(self, name: str = "film") -> Any:
        return self.ann.render.remote(name).result(LONG_S)

    def poll(self, name: str = "film") -> Any:
        return self.ann.poll.remote(name).result(LONG_S)

    def poll_after_move(self) -> Any:
        until(lambda: self.poll()[0] == "new")
        return self.poll()[1]


@pytest.fixture(params=[Studio, AsyncStudio])
def studios(request: pytest.FixtureRequest, kv_store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> Iterator[Studios]:
    def put(outcome: ray_objects.ReferenceOutcome) -> Any:
        reference = new_reference()
        OUTCOMES[reference] = outcome
        return reference

    monkeypatch.setattr(ray_objects, "ready_among", lambda asked: [each for each in asked if each in OUTCOMES])
    monkeypatch.setattr(ray_objects, "outcome_of", lambda reference, _: OUTCOMES[reference])
    monkeypatch.setattr(ray_objects, "reference_to", put)
    monkeypatch.setattr(live, "AUTOSAVE_S", 0.01)
    monkeypatch.setattr(host, "TICK_S", 0.05)
    for each in (OUTCOMES, GATE, ENTERED):
        each.clear()
    yield Studios(request.param)
    GATE.set()


def finish(reference: Any) -> None:
    OUTCOMES[reference] = ("value", "done")


def test_calls_run_in_the_old_host_until_the_task_has_ended(studios: Studios) -> None:
    film = studios.render()
    studios.deploy()
    assert studios.poll() == ("old", "pending")
    finish(film)
    assert studios.poll_after_move() == "value"


def test_the_move_waits_for_the_commit_of_the_value(studios: Studios, monkeypatch: pytest.MonkeyPatch) -> None:
    def send_late(*args: Any, **kwargs: Any) -> Any:
        if not ENTERED.is_set():
            ENTERED.set()
            GATE.wait(LONG_S)
        return send(*args, **kwargs)

    film = studios.render()
    studios.deploy()
    send = EncodedCommit.send
    monkeypatch.setattr(EncodedCommit, "send", send_late)
    finish(film)
    assert ENTERED.wait(LONG_S)
    with pytest.raises(TimeoutError):
        studios.ann.poll.remote("film").result(0.1)
    GATE.set()
    assert studios.poll_after_move() == "value"


def test_the_task_of_a_call_from_before_the_deployment_counts_too(studios: Studios) -> None:
    call = studios.ann.render_after_gate.remote()
    assert ENTERED.wait(LONG_S)
    studios.deploy()
    GATE.set()
    call.result(LONG_S)
    assert studios.poll() == ("old", "pending")


def test_a_host_that_cannot_read_the_plan_keeps_the_entity(studios: Studios, monkeypatch: pytest.MonkeyPatch) -> None:
    def be_down() -> None:
        raise kv.NoQuorum("down")

    studios.render()
    monkeypatch.setattr(studios.old.host._plans, "_read_blocking", be_down)
    studios.deploy()
    assert studios.poll() == ("old", "pending")


def test_the_task_of_a_later_call_keeps_the_entity_too(studios: Studios) -> None:
    studios.render()
    studios.deploy()
    second_film = studios.render()  # replaces the reference from before the deployment
    assert studios.poll() == ("old", "pending")
    finish(second_film)
    assert studios.poll_after_move() == "value"


def test_later_tasks_do_not_prolong_the_timeout_and_their_loss_is_logged(
    studios: Studios, kv_clock: ManualClock, caplog: pytest.LogCaptureFixture
) -> None:
    studios.render()
    studios.deploy(timeout_s=10)
    kv_clock.advance(9)
    studios.render()
    kv_clock.advance(1)
    assert studios.poll() == ("new", "lost")
    assert "'ann' leaves its host with an ObjectRef" in caplog.text


def test_a_dropped_reference_keeps_nothing(studios: Studios) -> None:
    studios.render()
    studios.deploy()
    studios.ann.forget.remote().result(LONG_S)
    assert studios.poll()[0] == "new"


def test_the_timeout_forces_the_move(studios: Studios, kv_clock: ManualClock) -> None:
    studios.render()
    studios.deploy(timeout_s=10)
    kv_clock.advance(9)
    assert studios.poll() == ("old", "pending")
    kv_clock.advance(1)
    assert studios.poll() == ("new", "lost")


def test_a_draining_node_keeps_half_of_its_time_for_the_last_calls(studios: Studios, kv_clock: ManualClock) -> None:
    studios.render()
    studios.deploy()
    studios.old.host._note_drain(30)
    kv_clock.advance(14)
    studios.old.host._note_drain(16)
    assert studios.poll() == ("old", "pending")
    kv_clock.advance(1)
    assert studios.poll() == ("new", "lost")


@pytest.mark.parametrize("outcome", ["value", "lost"])
def test_an_old_host_without_calls_stays_until_the_value_or_the_timeout(
    outcome: str, studios: Studios, kv_clock: ManualClock
) -> None:
    film = studios.render()
    studios.deploy(timeout_s=600)
    kv_clock.advance(599)
    studios.old.refresh.remote().result(LONG_S)
    assert not studios.old.host._should_end
    if outcome == "value":
        finish(film)
    else:
        kv_clock.advance(1)
    until(lambda: studios.old.has_ended)
    assert studios.poll() == ("new", outcome)
