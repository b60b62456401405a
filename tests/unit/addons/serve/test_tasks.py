"""The producer's side of Ray Serve tasks: enqueue, status, cancel, the stored format, and the settings.

`app` is a task queue on the in-memory `kv_store`, and `app.start(name=handler)` starts a consumer.
"""

from __future__ import annotations

import asyncio
import enum
import itertools
import pickle
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import ConfigError, IncompatibleVersion, kv
from raft_actors.addons.serve.blocking import run_blocking
from raft_actors.addons.serve.config import QueueConfig
from raft_actors.addons.serve.task_records import task_keys
from raft_actors.addons.serve.tasks import TASKS_AT_ONCE_MAX
from raft_actors.kv.cli.input_files import UNPICKLED_PREFIXES
from raft_actors.kv.testing import ManualClock
from tests.support import error_cases
from tests.support.addons.tasks import App
from tests.support.kv.waiters import LONG_S

DAY_S = 86_400


def test_a_task_is_an_item_and_a_record_in_the_first_format(app: App, kv_store: kv.Client) -> None:
    task = app.enqueue("add", 1, kwargs={"b": 2})
    record = kv_store.get(f"serve/records/q/{task}")
    assert isinstance(record.pop("created_at"), float)
    assert record == {
        "format": 1,
        "name": "add",
        "status": "PENDING",
        "runs": 0,
        "has_raised": False,
        "error": None,
        "result": None,
    }
    [item] = kv_store.queue("serve/q").state().items
    assert (item.key, kv.decode(item.value)) == (task, [[1], {"b": 2}])


def test_a_name_from_an_enum_leaves_the_record_native(app: App) -> None:
    task = app.enqueue(enum.Enum("Names", {"ADD": "add"}, type=str).ADD)
    assert kv.connect(allow_pickle=False).get(f"serve/records/q/{task}")["name"] == "add"


def test_a_record_may_have_further_fields_but_no_later_format(app: App, kv_store: kv.Client) -> None:
    key = f"serve/records/q/{app.enqueue('add', task_id='a')}"
    kv_store.put(key, kv_store.get(key) | {"priority": 1})
    assert app.status("a") == ("PENDING", None)
    kv_store.put(key, {"format": 2})
    with pytest.raises(IncompatibleVersion, match="format 2"):
        app.status("a")


@pytest.mark.parametrize("free_bytes", range(0, 800, 100))
def test_a_full_store_takes_neither_item_nor_record(app: App, kv_store: kv.Client, free_bytes: int) -> None:
    kv_store.set_quota(kv_store.quota().state_bytes + free_bytes + 1)
    with pytest.raises(kv.StoreFull):
        app.enqueue("add", bytes(500))
    assert (kv_store.scan(), app.queue.qsize()) == ({}, 0)


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda tasks: tasks.enqueue(print), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("x" * 1001), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", "text"), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", kwargs=[1]), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", priority=1), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", countdown=-1), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", time_limit=0), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", time_limit="60"), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", task_id=""), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", task_id=7), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue("add", [bytes(2**20)]), error_cases.VALUE_TOO_LARGE),
        (lambda tasks: tasks.enqueue("add", [(each for each in ())]), error_cases.VALUE_NOT_NATIVE),
        (lambda tasks: tasks.enqueue_many(print, [[1]]), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue_many("add", None), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue_many("add", ["two", "texts"]), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue_many("add", itertools.repeat([1])), kv.errors.ArgumentTooLarge),
        (lambda tasks: tasks.enqueue_many("add", [[1], [2]], task_ids=["a"]), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue_many("add", [[1], [2]], task_ids=["a", "a"]), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue_many("add", [[1], [2]], task_ids="ab"), kv.InvalidArgument),
        (lambda tasks: tasks.enqueue_many("add", [[1], [bytes(2**20)]]), error_cases.VALUE_TOO_LARGE),
        (lambda tasks: tasks.enqueue_many("add", [[bytes(2**19)]] * 20), kv.errors.SizeLimitExceeded),
        (lambda tasks: tasks.status("other"), error_cases.UNKNOWN_TASK),
        (lambda tasks: tasks.cancel(None), kv.InvalidArgument),
    ],
)
def test_bad_input_is_rejected_by_name(app: App, call: Callable[..., Any], error: error_cases.Expected) -> None:
    with error_cases.raises(error) as caught:
        run_blocking(call(app.tasks))
    assert type(pickle.loads(pickle.dumps(caught.value))) is getattr(error, "error", error)
    assert (app.store.scan(), app.queue.qsize()) == ({}, 0)


@pytest.mark.parametrize("status", ["PENDING", "SUCCESS", "FAILURE", "REVOKED"])
def test_a_known_id_is_rejected_until_its_result_has_expired(app: App, kv_clock: ManualClock, status: str) -> None:
    app.enqueue("other" if status == "FAILURE" else "id", 1, task_id="a")
    if status == "REVOKED":
        app.cancel("a")
    elif status != "PENDING":
        app.start(id=abs)
        app.ended("a")
        app.close()
    before = app.status("a")[0], app.arguments_in("q")
    with error_cases.DUPLICATE_TASK.raises() as caught:
        app.enqueue("id", 2, task_id="a")
    duplicate = pickle.loads(pickle.dumps(caught.value))
    assert (duplicate.task_id, duplicate.status, (app.status("a")[0], app.arguments_in("q"))) == ("a", status, before)
    app.cancel("a")
    kv_clock.advance(DAY_S + 1)
    app.start(id=abs)
    assert app.ended(app.enqueue("id", 2, task_id="a")) == ("SUCCESS", 2)


@pytest.mark.parametrize(
    ("first", "second"), [(("q", "a"), ("r", "a")), (("q", "r/a"), ("q/r", "a")), (("q/r", "a"), ("q%2Fr", "a"))]
)
def test_an_id_belongs_to_its_queue(apps: Callable[..., App], first: tuple[str, str], second: tuple[str, str]) -> None:
    one, other = apps(queue_name=first[0]), apps(queue_name=second[0])
    one.enqueue("id", 1, task_id=first[1])
    with error_cases.UNKNOWN_TASK.raises():
        other.status(second[1])
    assert not other.cancel(second[1])
    one.start(id=abs)
    one.ended(first[1])
    assert other.status(other.enqueue("id", 2, task_id=second[1])) == ("PENDING", None)
    other.start(id=abs)
    assert (other.ended(second[1]), one.status(first[1])) == (("SUCCESS", 2), ("SUCCESS", 1))


class TestLegacyRecords:
    @pytest.fixture(autouse=True)
    def legacy_task(self, app: App) -> None:
        state = {"status": "PENDING", "runs": 0, "has_raised": False, "error": None, "result": None}
        app.store.put("serve/tasks/a", {"format": 1, "name": "invert", "created_at": 1.0, **state})
        app.queue.put([[2], {}], key="a")

    def test_a_legacy_task_is_retried_and_ends_in_a_full_store(self, apps: Callable[..., App]) -> None:
        app, factors = apps(adapter_options={"backoff_s": (0, 0)}), iter([0, 1])
        app.store.set_quota(1)
        app.start(invert=lambda number: 1 / (number * next(factors)))
        assert (app.ended("a"), list(app.store.scan())) == (("SUCCESS", 0.5), ["serve/tasks/a"])

    def test_a_legacy_id_is_taken_in_every_queue(self, apps: Callable[..., App]) -> None:
        with error_cases.DUPLICATE_TASK.raises():
            apps(queue_name="other").enqueue("id", task_id="a")

    def test_a_revoked_legacy_task_stays_until_its_item_is_dropped(
        self, apps: Callable[..., App], kv_clock: ManualClock
    ) -> None:
        app = apps()
        assert apps(queue_name="other").cancel("a")
        kv_clock.advance(2 * DAY_S)
        app.start(invert=abs)
        app.queue.join(timeout_s=LONG_S)
        assert (app.status("a"), app.arguments_in("bad")) == (("REVOKED", None), [])


def lose_the_answers(patch: pytest.MonkeyPatch) -> None:
    async def answer_is_lost(*arguments: Any, **options: Any) -> None:
        await transact(*arguments, **options)
        raise kv.Timeout("no answer", outcome="unknown")

    transact = kv.AsyncClient.transact
    patch.setattr(kv.AsyncClient, "transact", answer_is_lost)


def test_an_unknown_outcome_names_the_id_to_repeat_with(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        lose_the_answers(patch)
        with pytest.raises(kv.Timeout) as caught:
            app.enqueue("add")
    with error_cases.DUPLICATE_TASK.raises():
        app.enqueue("add", task_id=caught.value.task_id)
    assert app.queue.qsize() == 1


class TestEnqueueMany:
    def test_the_tasks_run_in_order_with_the_shared_keywords(self, app: App) -> None:
        ids, _ = run_blocking(app.tasks.enqueue_many("note", ([x] for x in range(5)), {"suffix": "!"}))
        notes = []

        def note(number: int, suffix: str) -> str:
            notes.append(number)
            return f"{number}{suffix}"

        app.start(note=note)
        assert ([app.ended(each) for each in ids], notes) == ([("SUCCESS", f"{x}!") for x in range(5)], [*range(5)])

    @pytest.mark.parametrize("count", [0, TASKS_AT_ONCE_MAX])
    def test_the_smallest_and_largest_batch_work_with_given_ids(self, app: App, count: int) -> None:
        ids = [str(number) for number in range(count)]
        assert run_blocking(app.tasks.enqueue_many("id", [[1]] * count, task_ids=ids))[0] == ids
        assert app.queue.qsize() == count

    def test_one_known_id_rejects_all(self, app: App) -> None:
        app.enqueue("id", 1, task_id="b")
        with error_cases.DUPLICATE_TASK.raises() as caught:
            run_blocking(app.tasks.enqueue_many("id", [[1], [2]], task_ids=["a", "b"]))
        assert (caught.value.task_id, app.queue.qsize()) == ("b", 1)

    def test_a_store_with_space_for_some_takes_none(self, app: App) -> None:
        app.store.set_quota(app.store.quota().state_bytes + 5_000)
        with pytest.raises(kv.StoreFull):
            run_blocking(app.tasks.enqueue_many("id", [[1]] * 100))
        assert (app.store.scan(), app.queue.qsize()) == ({}, 0)

    def test_an_unknown_outcome_names_the_ids_to_repeat_with(self, app: App, monkeypatch: pytest.MonkeyPatch) -> None:
        with monkeypatch.context() as patch:
            lose_the_answers(patch)
            with pytest.raises(kv.Timeout) as caught:
                run_blocking(app.tasks.enqueue_many("id", [[1], [2]]))
        ids = pickle.loads(pickle.dumps(caught.value)).task_ids
        with error_cases.DUPLICATE_TASK.raises():
            run_blocking(app.tasks.enqueue_many("id", [[1], [2]], task_ids=ids))
        assert app.queue.qsize() == 2


def test_a_task_waits_for_its_countdown(app: App, kv_clock: ManualClock) -> None:
    later, now = app.enqueue("id", 1, countdown=60), app.enqueue("id", 2)
    app.start(id=abs)
    app.ended(now)
    assert (app.status(later)[0], app.metrics()["delayed"]) == ("PENDING", 1)
    kv_clock.advance(60)
    assert app.ended(later) == ("SUCCESS", 1)


def test_a_result_expires_and_a_pending_task_never(app: App, kv_clock: ManualClock) -> None:
    task = app.enqueue("id", 1)
    kv_clock.advance(2 * DAY_S)
    app.start(id=abs)
    app.ended(task)
    app.close()
    kv_clock.advance(DAY_S - 1)
    assert app.status(task) == ("SUCCESS", 1)
    kv_clock.advance(2)
    with error_cases.UNKNOWN_TASK.raises():
        app.status(task)
    assert app.store.scan() == {}


def test_a_revoked_task_never_runs_however_long_it_waits(app: App, kv_clock: ManualClock) -> None:
    calls: list[int] = []
    task = app.enqueue("note", 1)
    assert [app.cancel(task), app.cancel(task), app.cancel("other")] == [True, False, False]
    assert app.status(task) == ("REVOKED", None)
    kv_clock.advance(DAY_S + 1)
    assert app.store.scan() == {}
    app.start(note=calls.append)
    app.ended(app.enqueue("note", 2))
    assert (calls, app.arguments_in("bad")) == ([2], [])


@pytest.mark.long
@pytest.mark.parametrize("state", ["waiting", "delayed", "paused for a retry", "claimed"])
def test_a_cancellation_frees_the_arguments_at_once_in_a_full_store(app: App, state: str) -> None:
    tasks = [app.enqueue("id", bytes(100_000), countdown=3600 * (state == "delayed")) for _ in range(19)]
    claims = [app.queue.claim() for _ in tasks if state in ("paused for a retry", "claimed")]
    for claim in claims if state == "paused for a retry" else ():
        claim.release(delay_s=60)
    app.store.set_quota(1)
    assert all(map(app.cancel, tasks))
    assert app.store.quota().state_bytes < 19 * 1000
    assert app.metrics() == {"waiting": 0, "delayed": 0, "running": 0, "consumers": {}}


def test_a_task_that_has_ended_is_not_revoked(app: App) -> None:
    app.start(id=abs)
    app.ended(task := app.enqueue("id", 1))
    assert (app.cancel(task), app.status(task)) == (False, ("SUCCESS", 1))


def test_blocking_calls_work_on_an_event_loop(app: App) -> None:
    async def endpoint() -> tuple[str, Any]:
        return app.status(app.enqueue("add"))

    assert asyncio.run(endpoint()) == ("PENDING", None)


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"adapter_config": None}, "adapter_config"),
        ({"adapter_config": {"broker_url": "x"}}, "broker_url"),
        ({"adapter_config": {"ttl_s": 1}}, "ttl_s"),
        ({"adapter_config": {"time_limit": 0}}, "time_limit"),
        ({"adapter_config": {"result_ttl_s": None}}, "result_ttl_s"),
        ({"adapter_config": {"store_full_timeout_s": -1}}, "store_full_timeout_s"),
        ({"adapter_config": {"timeout_s": float("nan")}}, "timeout_s"),
        ({"adapter_config": {"backoff_s": 1}}, "backoff_s"),
        ({"adapter_config": {"backoff_s": [2, 1]}}, "backoff_s"),
        ({"adapter_config": {"allow_pickle": "false"}}, "allow_pickle"),
        ({"max_retries": None}, "max_retries"),
        ({"max_retries": 101}, "max_retries"),
        ({"failed_task_queue_name": "q"}, "its own dead-letter queue"),
        ({"unprocessable_task_queue_name": "q"}, "its own dead-letter queue"),
    ],
)
def test_a_bad_setting_is_rejected_by_name(changes: dict[str, Any], named: str) -> None:
    good = {
        "queue_name": "q",
        "adapter_config": {"store": "jobs", "backoff_s": [0, 1]},
        "max_retries": 0,
        "failed_task_queue_name": None,
        "unprocessable_task_queue_name": None,
    }
    assert QueueConfig.of(SimpleNamespace(**good)).adapter_config.store == "jobs"
    with pytest.raises(ConfigError, match=named):
        QueueConfig.of(SimpleNamespace(**good | changes))


def test_raft_kv_load_knows_that_a_tasks_keys_hold_pickles() -> None:
    assert {key.startswith(UNPICKLED_PREFIXES) for key in task_keys("queue", "id")} == {True}


def test_a_lost_lock_of_the_caller_rejects_no_task(app: App, kv_store: kv.Client) -> None:
    with pytest.raises(kv.LeaseEnded, match="before its block did"), kv_store.lock("x") as held:  # noqa: PT012
        kv_store.end_lease(held.id)
        assert app.cancel(app.enqueue("one"))
        app.start(one=lambda: 1)
        assert app.ended(app.enqueue("one")) == ("SUCCESS", 1)
