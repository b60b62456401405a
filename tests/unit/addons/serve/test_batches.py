"""A Serve task consumer claims several tasks at once. They share commits, but must not delay or fail each other.

`app` is a task queue on the in-memory `kv_store`, and `app.start(name=handler)` starts a consumer. A `Gate` is a
handler that blocks until the test opens it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.addons.serve import batches, processing
from raft_actors.addons.serve.blocking import run_blocking
from raft_actors.kv.testing import ManualClock
from tests.support.addons.tasks import App, Gate
from tests.support.kv.waiters import LONG_S, until

Apps = Callable[..., App]


def enqueue_all(app: App, name: str, values: Any) -> list[str]:
    return run_blocking(app.tasks.enqueue_many(name, [[value] for value in values]))[0]


def ending_together(count: int) -> Callable[..., Any]:
    """A handler that returns its argument, once so many calls have begun."""
    barrier = asyncio.Barrier(count)

    async def handler(value: Any) -> Any:
        await barrier.wait()
        return value

    return handler


@pytest.fixture
def slow(app: App) -> Any:
    """The handler of a task that is first in the queue, and runs until the test is over."""
    gate = Gate()
    app.enqueue("slow", task_id="slow")
    yield gate
    gate.open()
    assert app.ended("slow")[0] == "SUCCESS"


def test_tasks_that_end_together_share_a_claim_and_a_commit(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    def counted(store: kv.AsyncClient, **options: Any) -> Any:
        commits.append(options)
        return transaction(store, **options)

    tasks, commits, transaction = enqueue_all(app, "id", range(8)), list[Any](), kv.AsyncClient.transaction
    monkeypatch.setattr(kv.AsyncClient, "transaction", counted)
    monkeypatch.setattr(batches, "GATHER_STEP_S", 0.1)
    app.start(8, id=ending_together(8))
    assert [app.ended(task) for task in tasks] == [("SUCCESS", number) for number in range(8)]
    assert (len(commits), app.queue.state().items) == (1, [])


def test_a_slow_task_delays_no_result_and_no_free_slot(app: App, slow: Gate) -> None:
    tasks = enqueue_all(app, "id", range(7))
    app.start(3, slow=slow, id=abs)
    assert [app.ended(task)[1] for task in tasks] == [*range(7)]
    assert (app.metrics()["running"], app.metrics()["waiting"]) == (1, 0)


@pytest.mark.parametrize("is_full", [False, True])
def test_a_slow_task_delays_no_retry(apps: Apps, app: App, slow: Gate, kv_clock: ManualClock, is_full: bool) -> None:
    hasty, factors = apps(adapter_options={"backoff_s": (0.05, 0.05)}), iter([0, 1])
    task = app.enqueue("invert", 2)
    if is_full:
        app.store.set_quota(1)
    hasty.start(2, slow=slow, invert=lambda number: 1 / (number * next(factors)))
    until(lambda: kv_clock.advance(0.01) or app.status(task)[0] != "PENDING")
    assert app.status(task) == ("SUCCESS", 0.5)


def test_a_retry_does_not_bring_back_a_task_that_was_just_revoked(
    app: App, slow: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def revoke_first(item: batches.ClaimedItem, *arguments: Any, **options: Any) -> None:
        assert await app.tasks.cancel(task)
        await requeue(item, *arguments, **options)

    task, requeue = app.enqueue("invert", 0), batches.ClaimedItem.requeue
    monkeypatch.setattr(batches.ClaimedItem, "requeue", revoke_first)
    app.start(2, slow=slow, invert=lambda number: 1 / number)
    until(lambda: any(report.get("RETRY") for report in app.metrics()["consumers"].values()))
    assert [item.key for item in app.queue.state().items] == ["slow"]


def test_a_rejected_result_delays_no_other_result(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batches, "GATHER_STEP_S", 0.1)
    tasks = enqueue_all(app, "make", [1, 50_000, 3])
    app.store.set_quota(app.store.quota().state_bytes)
    wait = ending_together(3)

    async def make(size: int) -> bytes:
        return bytes(await wait(size))

    app.start(3, make=make)
    assert (app.ended(tasks[0])[1], app.ended(tasks[2])[1], app.status(tasks[1])[0]) == (bytes(1), bytes(3), "PENDING")
    app.store.set_quota(2**20)
    assert app.ended(tasks[1])[1] == bytes(50_000)


def test_items_that_are_no_tasks_do_not_wait_for_a_slow_one(app: App, slow: Gate) -> None:
    app.queue.put_nowait_batch(["one", "two"])
    task = app.enqueue("id", -1)
    app.start(4, slow=slow, id=abs)
    assert app.ended(task) == ("SUCCESS", 1)
    until(lambda: len(app.arguments_in("bad")) == 2)
    assert app.store.get("serve/records/q/slow")["runs"] == 0, "handing the claim back has cost no run"


def test_an_item_that_must_be_requeued_is_not_acknowledged_with_the_others(app: App) -> None:
    later, other = app.enqueue("wait", 1), app.enqueue("wait", 2)
    app.store.put(f"serve/records/q/{later}", {"format": 99})
    gate = Gate()
    consumer = app.start(2, wait=gate)
    until(lambda: gate.entered == [2])
    consumer.stop()
    gate.open()
    assert consumer.join(LONG_S)
    assert (app.status(other)[0], [(item.key, item.state) for item in app.queue.state().items]) == (
        "SUCCESS",
        [(later, "delayed")],
    )


def test_an_old_run_does_not_complete_a_new_task_with_the_same_id(
    app: App, slow: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(processing, "POLL_S", LONG_S)
    gate = Gate()
    app.enqueue("wait", "old", task_id="a")
    app.start(2, slow=slow, wait=gate)
    until(lambda: gate.entered == ["old"])
    app.cancel("a")
    app.store.delete("serve/records/q/a")  # as if the record had expired
    app.enqueue("wait", "new", task_id="a")
    gate.open()
    assert app.ended("a") == ("SUCCESS", "new")


def test_a_lost_claim_lets_none_of_its_tasks_end(app: App, caplog: pytest.LogCaptureFixture) -> None:
    first, second = Gate(), Gate()
    tasks = app.enqueue("first"), app.enqueue("second")
    consumer = app.start(2, first=first, second=second)
    until(lambda: bool(first.entered and second.entered))
    consumer.stop()
    app.store.end_lease(app.queue.state().items[0].claim.lease_id)
    first.open()
    until(lambda: "lost its claim" in caplog.text)
    second.open()
    assert consumer.join(LONG_S)
    assert [app.status(task)[0] for task in tasks] == ["PENDING", "PENDING"]


def test_only_the_store_ends_a_claim_after_an_outage(app: App, slow: Gate, monkeypatch: pytest.MonkeyPatch) -> None:
    def note(batch: batches.TaskBatch, *arguments: Any, **options: Any) -> None:
        create(batch, *arguments, **options)
        claims.append(batch.claim)

    gate, claims, create = Gate(), list[Any](), batches.TaskBatch.__init__
    monkeypatch.setattr(batches.TaskBatch, "__init__", note)
    task = app.enqueue("wait", 1)
    app.start(2, slow=slow, wait=gate)
    until(lambda: gate.entered == [1])
    claims[0]._held._sent_s -= 100  # by this process's clock, no renewal has succeeded for that long
    gate.open()
    assert (app.ended(task), gate.entered) == (("SUCCESS", 1), [1])


def between_claim_and_read(monkeypatch: pytest.MonkeyPatch, task_id: str, action: Callable[[], object]) -> None:
    async def act_first(task: processing.ClaimedTask) -> None:
        if task._id == task_id:
            await asyncio.to_thread(action)
        await process(task)

    process = processing.ClaimedTask.process
    monkeypatch.setattr(processing.ClaimedTask, "process", act_first)


def test_a_task_that_has_not_begun_at_a_stop_returns_at_once_and_untried(
    app: App, slow: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    task, consumer = app.enqueue("id", 1), app.consumer(2, slow=slow, id=abs)
    between_claim_and_read(monkeypatch, task, lambda: (until(lambda: bool(slow.entered)), consumer.stop()))
    consumer.start()
    until(lambda: bool(slow.entered) and app.queue.qsize() == 1)
    assert [item.tries for item in app.queue.state().items if item.key == task] == [0]


def test_a_revoked_task_that_has_expired_gets_no_record_and_no_dead_letter(
    app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate, other, task = Gate(), app.enqueue("wait"), app.enqueue("wait")
    between_claim_and_read(monkeypatch, task, lambda: (app.cancel(task), app.store.delete(f"serve/records/q/{task}")))
    app.start(2, wait=gate)
    until(lambda: [report["running"] for report in app.metrics()["consumers"].values()] == [1] and bool(gate.entered))
    gate.open()
    assert (app.ended(other)[0], app.store.count("serve/records/"), app.arguments_in("bad")) == ("SUCCESS", 1, [])


def test_items_with_a_key_and_no_record_become_dead_letters(app: App, kv_clock: ManualClock) -> None:
    for key in "abc":
        app.queue.put(key, key=key)
    app.start(3)
    until(lambda: kv_clock.advance(0.1) or len(app.arguments_in("bad")) == 3)
