"""The consumer of Ray Serve tasks: concurrency, start, stop and metrics, alone and inside a fake Serve replica.

`app` is a task queue on the in-memory `kv_store`, and `app.start(name=handler)` starts a consumer. A `Gate` is a
handler that blocks until the test opens it.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import UnknownStore, kv
from raft_actors.addons.serve import replica
from raft_actors.errors import DaemonFailed
from raft_actors.kv import discovery
from raft_actors.kv.testing import ManualClock
from tests.support.addons.tasks import EXPIRY_S, App, Gate, behind_a_decorator
from tests.support.kv.waiters import LONG_S, until

pytestmark = pytest.mark.quick


def test_a_consumer_claims_and_runs_as_many_tasks_as_its_concurrency(app: App) -> None:
    gate = Gate()
    tasks = [app.enqueue("wait", number) for number in range(5)]
    app.start(3, wait=gate)
    until(lambda: len(gate.entered) == 3)
    until(lambda: list(app.metrics()["consumers"].values()) == [{"concurrency": 3, "running": 3}])
    assert (sorted(gate.entered), app.metrics()["waiting"], app.metrics()["running"]) == ([0, 1, 2], 2, 3)
    gate.open()
    assert [app.ended(task)[1] for task in tasks] == [0, 1, 2, 3, 4]
    until(lambda: list(app.metrics()["consumers"].values()) == [{"concurrency": 3, "running": 0, "SUCCESS": 5}])


def test_a_report_ends_with_its_consumer_and_belongs_to_its_queue(
    apps: Callable[..., App], kv_clock: ManualClock
) -> None:
    app = apps()
    stopped, crashed, _ = app.start(), app.start(), apps(queue_name="q/other").start()
    until(lambda: app.store.count("serve/consumers/") == 3)
    stopped.stop()
    assert stopped.join(LONG_S)
    assert len(app.metrics()["consumers"]) == 1
    app.crash(crashed)
    kv_clock.advance(EXPIRY_S)
    assert app.metrics()["consumers"] == {}


def test_a_stop_lets_running_tasks_end_and_begins_no_other(app: App) -> None:
    gate = Gate()
    consumer = app.start(wait=gate)
    running, waiting = app.enqueue("wait", 1), app.enqueue("wait", 2)
    until(lambda: gate.entered == [1])
    consumer.stop()
    assert not consumer.join(0.01)
    gate.open()
    assert consumer.join(LONG_S)
    assert (app.status(running), app.status(waiting)) == (("SUCCESS", 1), ("PENDING", None))
    assert [(item.state, item.tries) for item in app.queue.state().items] == [("waiting", 0)]


@pytest.mark.parametrize(
    ("owner", "call", "failure"),
    [
        (discovery, "connect", UnknownStore.of("default")),
        (kv.types.AsyncQueue, "claim_many", kv.NoQuorum("down", outcome="not_done")),
        (kv.AsyncClient, "get_versioned", kv.Timeout("down", outcome="not_done")),
        (kv.AsyncClient, "transaction", kv.NoQuorum("down", outcome="not_done")),
    ],
    ids=["missing", "at the claim", "before the run", "after the run"],
)
def test_a_consumer_waits_for_a_store_that_is_missing_or_down(
    app: App, monkeypatch: pytest.MonkeyPatch, owner: Any, call: str, failure: Exception
) -> None:
    def reject(*_: Any, **__: Any) -> None:
        rejections.append(call)
        raise failure

    task, rejections, calls = app.enqueue("note", 1), [], []
    with monkeypatch.context() as patch:
        patch.setattr(owner, call, reject)
        consumer = app.start(note=calls.append)
        until(lambda: len(rejections) > 2)
        consumer.require_healthy()
    assert (app.ended(task), calls) == (("SUCCESS", None), [1])


class Instance:
    """Imitates an instance of a class decorated with Serve's `@task_consumer`."""

    def __init__(self) -> None:
        self.events: list[str] = []

    def initialize_callable(self) -> None: ...

    def handler(self) -> None: ...

    def __del__(self) -> None:
        self.events.append("destructor")


class Checked(Instance):
    is_well = False

    def check_health(self) -> None:
        assert self.is_well


class CheckedAsync(Checked):
    async def check_health(self) -> None:
        assert self.is_well


class CheckedBehindADecorator(Checked):
    check_health = behind_a_decorator(CheckedAsync.check_health)


def check_health(instance: Any) -> None:
    if (checking := instance.check_health()) is not None:
        asyncio.run(checking)


class TestInAReplica:
    def test_only_the_instance_of_a_task_consumer_is_attached(self) -> None:
        instance = Instance()
        assert replica.instance_of([abs, [].append, instance.handler]) is instance
        assert replica.instance_of([abs, [].append]) is None

    @pytest.mark.parametrize("kind", [Checked, CheckedAsync, CheckedBehindADecorator])
    def test_the_consumer_starts_with_the_first_passing_health_check(self, app: App, kind: type[Checked]) -> None:
        instance, task = kind(), app.enqueue("id", 1)
        replica.attach(instance, consumer := app.consumer(id=abs))
        with pytest.raises(AssertionError):
            check_health(instance)
        assert consumer.join(0), "it has no thread"
        instance.is_well = True
        check_health(instance)
        check_health(instance)
        assert app.ended(task) == ("SUCCESS", 1)

    def test_a_decorated_async_check_counts_in_serves_thread_pool_too(self, app: App) -> None:
        async def live() -> None:
            replica.attach(instance := CheckedBehindADecorator(), app.consumer(), asyncio.get_running_loop())
            with pytest.raises(AssertionError):
                await asyncio.to_thread(instance.check_health)

        asyncio.run(live())

    def test_a_dead_consumer_fails_the_health_check(self, app: App) -> None:
        instance = Instance()
        app.queue.configure(tries=3)
        replica.attach(instance, consumer := app.consumer(4))
        consumer.start()
        assert consumer.join(LONG_S)
        with pytest.raises(DaemonFailed, match=r"InvalidArgument: this queue, .* has"):
            check_health(instance)

    def test_coroutines_run_on_the_replicas_loop_and_end_before_its_destructor(self, app: App) -> None:
        instance, task = Instance(), app.enqueue("wait")

        async def live() -> None:
            begun, may_end, thread = asyncio.Event(), asyncio.Event(), threading.current_thread()

            async def wait() -> bool:
                begun.set()
                await may_end.wait()
                instance.events.append("handler")
                return threading.current_thread() is thread

            replica.attach(instance, app.consumer(1, asyncio.get_running_loop(), wait=wait))
            check_health(instance)
            await begun.wait()
            asyncio.get_running_loop().call_soon(may_end.set)
            await instance.__del__()

        asyncio.run(asyncio.wait_for(live(), LONG_S))
        assert (instance.events, app.status(task)) == (["handler", "destructor"], ("SUCCESS", True))
