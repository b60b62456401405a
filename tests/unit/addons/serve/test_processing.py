"""How a consumer processes a Ray Serve task: results, retries, cancellation, time limits, a full store, crashes.

`app` is a task queue on the in-memory `kv_store`, and `app.start(name=handler)` starts a consumer. A `Gate` is a
handler that blocks until the test opens it. A *dead letter* reports a task that was given up: in the queue "failed" if
the task failed, and in "bad" if it could not be run at all.
"""

from __future__ import annotations

import asyncio
import functools
import sys
import threading
from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv, serve
from raft_actors.addons.serve import consumer as consuming
from raft_actors.addons.serve import processing
from raft_actors.addons.serve.processing import LOG
from raft_actors.addons.serve.shortage import Shortage
from raft_actors.core.types import MemberId
from raft_actors.errors import DaemonFailed
from raft_actors.kv import testing
from raft_actors.kv.testing import ManualClock
from raft_actors.kv.testing.group import MemoryGroup
from tests.support import error_cases
from tests.support.addons import task_errors
from tests.support.addons.tasks import EXPIRY_S, App, Gate, behind_a_decorator
from tests.support.kv.pickles import OnlyItsWriterReads
from tests.support.kv.waiters import LONG_S, until

Apps = Callable[..., App]


class TwoArguments(Exception):
    """Like many exceptions of libraries, it cannot be called with its own `args`."""

    def __init__(self, code: int, reason: str) -> None:
        super().__init__(f"{code} {reason}")


def raising(failure: BaseException) -> Callable[..., None]:
    def handler(*_: Any, **__: Any) -> None:
        raise failure

    return handler


def as_coroutine(handler: Callable[..., Any]) -> Callable[..., Any]:
    async def twin(*args: Any, **kwargs: Any) -> Any:
        return handler(*args, **kwargs)

    return twin


def as_object(function: Callable[..., Any]) -> Callable[..., Any]:
    class Callback:
        async def __call__(self, *args: Any, **kwargs: Any) -> Any:
            return await function(*args, **kwargs)

    return Callback()


ASYNC_FORMS = {
    "async": lambda function: function,
    "decorated": behind_a_decorator,
    "object": as_object,
    "partial": lambda function: functools.partial(as_object(function)),
    "not awaited": as_coroutine,
}


@pytest.fixture(params=ASYNC_FORMS)
def async_handler(request: pytest.FixtureRequest) -> Any:
    """Wraps a coroutine function as a handler. The test runs once for each of `ASYNC_FORMS`."""
    return ASYNC_FORMS[request.param]


@pytest.fixture(params=["plain", "async", "decorated"])
def any_handler(request: pytest.FixtureRequest) -> Any:
    """Wraps a plain function as a handler. The test runs with a plain, an async and a decorated async handler."""
    return lambda handler: handler if request.param == "plain" else ASYNC_FORMS[request.param](as_coroutine(handler))


class TestResults:
    def test_a_handler_gets_the_arguments_and_gives_the_result(self, app: App, any_handler: Any) -> None:
        app.start(pair=any_handler(lambda a, b: {a, b}))
        assert app.ended(app.enqueue("pair", 1, kwargs={"b": 2})) == ("SUCCESS", {1, 2})
        assert app.queue.state().unfinished == 0

    @pytest.mark.parametrize(
        ("result", "error"),
        [
            (threading.Lock(), error_cases.VALUE_NOT_NATIVE),
            (bytes(2**20 + 1), error_cases.VALUE_TOO_LARGE),
            (bytes(2**20), error_cases.VALUE_TOO_LARGE),
        ],
        ids=["no pickle", "too large", "too large with its record"],
    )
    def test_a_result_that_cannot_be_stored_fails_the_task_at_once(
        self, app: App, result: Any, error: error_cases.Case
    ) -> None:
        app.start(make=lambda: result)
        status, failure = app.ended(app.enqueue("make"))
        assert (status, error.matches(failure), len(app.arguments_in("failed"))) == ("FAILURE", True, 1)

    def test_a_task_costs_its_consumer_one_read(self, app: App, monkeypatch: pytest.MonkeyPatch) -> None:
        def counted(group: MemoryGroup, member_id: MemberId, data: bytes) -> bytes:
            reads.append(data.count(task.encode()))
            return query(group, member_id, data)

        task, query, reads = app.enqueue("id", 1), MemoryGroup.query, []
        monkeypatch.setattr(processing, "POLL_S", LONG_S)
        monkeypatch.setattr(MemoryGroup, "query", counted)
        app.start(id=abs)
        app.queue.join(timeout_s=LONG_S)
        assert sum(reads) == 1

    def test_a_result_that_cannot_be_unpickled_raises_in_its_reader(self, app: App) -> None:
        app.start(make=OnlyItsWriterReads)
        with pytest.raises(kv.errors.ValueUnreadable):
            app.ended(app.enqueue("make"))

    def test_an_exception_with_arguments_of_its_own_comes_back(self, apps: Apps) -> None:
        app = apps(max_retries=0)
        app.start(fail=raising(TwoArguments(404, "gone")))
        _, result = app.ended(app.enqueue("fail"))
        assert (type(result), str(result)) == (TwoArguments, "404 gone")

    @pytest.mark.parametrize(
        ("failure", "options", "text"),
        [
            (ValueError(OnlyItsWriterReads()), {}, "ValueError: <tests.support"),
            (ValueError(threading.Lock()), {}, "ValueError: <unlocked"),
            (ValueError("\udc80" + "x" * 2**21), {}, "ValueError: \\udc80xxx"),
            (ValueError("no"), {"allow_pickle": False}, "ValueError: no"),
        ],
        ids=["unreadable", "no pickle", "too large", "forbidden"],
    )
    def test_an_exception_that_cannot_be_stored_keeps_its_text(
        self, apps: Apps, failure: Exception, options: dict[str, Any], text: str, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(LOG, "disabled", True)  # xdist cannot send a report whose log has a lone surrogate
        app = apps(max_retries=0, adapter_options=options)
        app.start(fail=raising(failure))
        status, result = app.ended(app.enqueue("fail", bytes(2**19)))
        assert (status, type(result), app.store.queue("serve/failed").qsize()) == ("FAILURE", serve.TaskFailed, 1)
        assert text in str(result)


class TestAFullStore:
    def test_a_large_result_waits_for_free_space(self, apps: Apps, caplog: pytest.LogCaptureFixture) -> None:
        app, calls = apps(adapter_options={"store_full_timeout_s": 3600}), []
        task = app.enqueue("make")
        app.store.set_quota(1)
        app.start(make=lambda: calls.append(1) or bytes(5000))
        until(lambda: "a claimed task waits for the store" in caplog.text)
        assert app.status(task)[0] == "PENDING"
        app.store.set_quota(2**20)
        assert (app.ended(task), calls) == (("SUCCESS", bytes(5000)), [1])

    def test_small_results_and_retries_need_no_free_space(self, apps: Apps) -> None:
        app, outcomes = apps(adapter_options={"backoff_s": (0, 0), "store_full_timeout_s": 3600}), iter([0, 0, 1])
        task = app.enqueue("invert")
        app.store.set_quota(1)
        app.start(invert=lambda: 1 / next(outcomes))
        assert app.ended(task) == ("SUCCESS", 1)

    def test_a_full_store_is_drained_whatever_its_tasks_end_in(self, apps: Apps) -> None:
        """The names are as short as can be, so each item frees the least."""
        app, calls = apps(max_retries=0, adapter_options={"store_full_timeout_s": 0.01}), []
        for name in "abcd":
            app.enqueue(name, task_id=name)
        app.cancel("d")
        app.queue.put(None, key="e")
        app.store.set_quota(1)
        app.start(a=lambda: calls.append(1) or bytes(5000), b=raising(ValueError("\U0001f600" * 5000)))
        app.queue.join(timeout_s=LONG_S)
        ends = [app.status(name) for name in "abcd"]
        assert [status for status, _ in ends] == ["FAILURE", "FAILURE", "FAILURE", "REVOKED"]
        assert (type(ends[0][1]), calls) == (serve.ResultDropped, [1])
        assert str(ends[1][1]).startswith("ValueError: \U0001f600")
        assert "no handler named 'c'" in str(ends[2][1])

    def test_a_full_queue_of_dead_letters_holds_up_no_task(self, apps: Apps) -> None:
        app = apps(max_retries=0, adapter_options={"store_full_timeout_s": 0})
        app.store.queue("serve/failed", maxsize=1).put([["earlier"], {}])
        app.start(fail=raising(KeyError()))
        assert (app.ended(app.enqueue("fail"))[0], app.arguments_in("failed")) == ("FAILURE", [["earlier"]])

    @pytest.mark.parametrize("kv_store_options", [{"config": kv.Config(limits=kv.Limits(value_bytes_max=2000))}])
    def test_a_failure_ends_its_task_in_a_store_of_small_values(self, apps: Apps) -> None:
        app = apps(max_retries=0, adapter_options={"store_full_timeout_s": 3600})
        app.start(fail=raising(ValueError("x" * 5000)))
        assert str(app.ended(app.enqueue("fail"))[1]).startswith("ValueError: xxx")

    def test_a_consumer_waits_once_for_each_shortage(self) -> None:
        """A full store rejects a result at each of these times. 60 s without a rejection end a *shortage*, so one
        begins at 0 and another at 300. The consumer may wait during the first 100 s of each."""
        shortage = Shortage(timeout_s=100)
        times_s = [0, 50, 99, 100, 101, 150, 300, 350, 400]
        assert [now_s for now_s in times_s if not shortage.may_wait(now_s)] == [100, 101, 150, 400]


class TestRetries:
    @pytest.mark.long
    def test_the_pause_doubles_and_then_the_task_is_a_dead_letter(
        self, apps: Apps, kv_clock: ManualClock, any_handler: Any
    ) -> None:
        app, calls = apps(adapter_options={"backoff_s": (2, 5)}), []
        app.start(invert=any_handler(lambda n, unit: calls.append(n) or 1 / n))
        task = app.enqueue("invert", 0, kwargs={"unit": "m"})
        for pause_s in (2, 4, 5):
            until(lambda: app.queue.state().delayed == 1)
            assert (app.queue.state().items[0].delay_s, app.status(task)) == (pause_s, ("PENDING", None))
            kv_clock.advance(pause_s)
        status, failure = app.ended(task)
        assert (status, type(failure), calls, app.queue.state().items) == ("FAILURE", ZeroDivisionError, [0] * 4, [])
        [[*letter, trace]] = app.arguments_in("failed")
        assert letter == [task, "ZeroDivisionError: division by zero", "[0]", "{'unit': 'm'}"]
        assert trace.startswith("Traceback")

    def test_a_dead_letter_is_a_task_of_the_same_name(self, apps: Apps) -> None:
        app, got = apps(max_retries=0), []
        app.start(work=raising(KeyError()))
        apps(queue_name="failed", failed_task_queue_name=None).start(work=lambda *args: got.append(args[0]))
        task = app.enqueue("work")
        until(lambda: got == [task])

    @pytest.mark.long
    @pytest.mark.parametrize("failure", [SystemExit(1), asyncio.CancelledError(), StopIteration()], ids=repr)
    def test_no_exception_of_a_handler_ends_its_consumer(
        self, apps: Apps, any_handler: Any, failure: BaseException
    ) -> None:
        app = apps(max_retries=0, failed_task_queue_name=None)
        app.start(fail=any_handler(raising(failure)), id=abs)
        assert app.ended(app.enqueue("fail"))[0] == "FAILURE"
        assert app.ended(app.enqueue("id", 1)) == ("SUCCESS", 1)


class TestUnprocessable:
    def test_a_task_without_a_handler_fails(self, app: App) -> None:
        app.start(id=abs)
        status, failure = app.ended(task := app.enqueue("other", 1, kwargs={"a": 2}))
        assert (status, type(failure), app.arguments_in("failed")) == ("FAILURE", serve.TaskUnprocessable, [])
        [[name, task_id, args, message, kwargs]] = app.arguments_in("bad")
        assert (name, task_id, args, kwargs) == ("other", task, "[1]", "{'a': 2}")
        assert "no handler named 'other'" in message

    def test_a_task_with_unreadable_arguments_fails(self, app: App) -> None:
        app.start(id=abs)
        assert type(app.ended(app.enqueue("id", OnlyItsWriterReads()))[1]) is serve.TaskUnprocessable
        assert len(app.arguments_in("bad")) == 1

    def test_an_item_that_is_not_a_task_becomes_a_dead_letter(self, app: App) -> None:
        app.queue.put("stray")
        app.start(id=abs)
        until(lambda: [letter[2] for letter in app.arguments_in("bad")] == ["['stray']"])

    def test_a_task_of_a_later_format_stays_in_its_queue(self, app: App) -> None:
        app.store.put(f"serve/records/q/{app.enqueue('id', 1)}", {"format": 2})
        app.start(id=abs)
        assert app.ended(app.enqueue("id", 2)) == ("SUCCESS", 2)
        assert app.queue.state().delayed == 1


class TestCancellation:
    def test_a_running_coroutine_is_cancelled(
        self, app: App, async_handler: Any, caplog: pytest.LogCaptureFixture
    ) -> None:
        events: list[str] = []

        async def wait() -> None:
            events.append("begun")
            try:
                await asyncio.Event().wait()
            finally:
                events.append("cancelled")

        app.start(wait=async_handler(wait))
        task = app.enqueue("wait")
        until(lambda: events == ["begun"])
        assert app.cancel(task)
        until(lambda: events == ["begun", "cancelled"] and app.queue.state().unfinished == 0)
        until(lambda: [report.get("REVOKED") for report in app.metrics()["consumers"].values()] == [1])
        assert (app.status(task), caplog.text) == (("REVOKED", None), "")

    @pytest.mark.long
    def test_an_old_run_does_not_complete_a_new_task_with_the_same_id(self, app: App, kv_clock: ManualClock) -> None:
        gate = Gate()
        app.start(wait=gate)
        app.enqueue("wait", "old", task_id="a")
        until(lambda: gate.entered == ["old"])
        app.cancel("a")
        app.store.delete("serve/records/q/a")  # as if the record had expired
        app.enqueue("wait", "new", task_id="a")
        gate.open()
        assert app.ended("a") == ("SUCCESS", "new")

    @pytest.mark.parametrize(("number", "max_retries"), [(1, 0), (0, 0), (0, 3)], ids=["result", "failure", "retry"])
    def test_the_outcome_of_a_cancelled_function_is_dropped(self, apps: Apps, number: int, max_retries: int) -> None:
        app, gate = apps(max_retries=max_retries), Gate()
        app.start(invert=lambda n: 1 / gate(n))
        task = app.enqueue("invert", number)
        until(lambda: gate.entered == [number])
        assert app.cancel(task)
        gate.open()
        app.close()
        assert (app.status(task), app.arguments_in("failed"), app.arguments_in("q")) == (("REVOKED", None), [], [])

    def test_the_outcome_of_a_cancelled_legacy_task_is_dropped(self, app: App) -> None:
        """A *legacy* record has an older key, which names no queue. So `cancel` cannot remove the queue item, and only
        the record says that the task is revoked."""
        gate, key = Gate(), f"serve/records/q/{app.enqueue('wait', 1, task_id='a')}"
        app.store.commit(then={"serve/tasks/a": app.store.get(key)})
        app.store.delete(key)
        app.start(wait=gate)
        until(lambda: gate.entered == [1])
        assert app.cancel("a")
        gate.open()
        app.queue.join(timeout_s=LONG_S)
        assert app.status("a") == ("REVOKED", None)


class TestTimeLimits:
    def test_a_coroutine_is_cancelled_in_each_run(self, apps: Apps, async_handler: Any) -> None:
        async def hang() -> None:
            await asyncio.Event().wait()

        app = apps(max_retries=1, adapter_options={"time_limit": 0.01, "backoff_s": (0, 0)})
        consumer = app.start(hang=async_handler(hang), id=abs)
        status, failure = app.ended(task := app.enqueue("hang"))
        assert (status, task_errors.TIME_LIMIT_EXCEEDED.matches(failure), len(app.arguments_in("failed"))) == (
            "FAILURE",
            True,
            1,
        )
        assert app.store.get(f"serve/records/q/{task}")["runs"] == 2
        assert app.ended(app.enqueue("id", 1, time_limit=LONG_S)) == ("SUCCESS", 1)
        consumer.require_healthy()

    def test_the_limit_of_a_task_replaces_the_adapters(self, apps: Apps) -> None:
        app = apps(max_retries=0, adapter_options={"time_limit": 0.001})
        app.start(sleep=asyncio.sleep)
        assert app.ended(app.enqueue("sleep", 0.05, time_limit=LONG_S)) == ("SUCCESS", None)

    def test_a_late_function_keeps_its_slot_and_loses_its_result(
        self, apps: Apps, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(consuming, "GRACE_S", LONG_S)
        app, gate = apps(max_retries=0), Gate()
        late, following = app.enqueue("wait", 1, time_limit=0.01), app.enqueue("wait", 2)
        consumer = app.start(wait=gate)
        assert task_errors.TIME_LIMIT_EXCEEDED.matches(app.ended(late)[1])
        until(lambda: [report.get("FAILURE") for report in app.metrics()["consumers"].values()] == [1])
        assert app.metrics()["waiting"] == 1
        gate.open()
        assert (app.ended(following), app.status(late)[0]) == (("SUCCESS", 2), "FAILURE")
        consumer.require_healthy()

    def test_a_coroutine_never_begins_if_its_decorator_has_used_up_the_time(self, apps: Apps) -> None:
        app, gate, calls = apps(max_retries=0), Gate(), []
        app.start(late=lambda: as_coroutine(calls.append)(gate(1)), id=abs)
        app.ended(app.enqueue("late", time_limit=0.01))
        gate.open()
        assert (app.ended(app.enqueue("id", 1)), calls) == (("SUCCESS", 1), [])

    @pytest.mark.parametrize("name", ["thread", "stubborn"])
    def test_a_handler_that_cannot_be_stopped_makes_its_replica_unhealthy(
        self, apps: Apps, monkeypatch: pytest.MonkeyPatch, name: str
    ) -> None:
        async def stubborn() -> None:
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.to_thread(hung)

        def is_unhealthy() -> bool:
            try:
                consumer.require_healthy()
            except DaemonFailed as failure:
                return f"the handler {name!r} still runs" in str(failure)
            return False

        monkeypatch.setattr(consuming, "GRACE_S", 0.01)
        app, hung, beside = apps(max_retries=0), Gate(), Gate()
        consumer = app.start(2, thread=hung, stubborn=stubborn, beside=beside)
        neighbour = app.enqueue("beside", 1)
        until(lambda: beside.entered == [1])
        assert task_errors.TIME_LIMIT_EXCEEDED.matches(app.ended(app.enqueue(name, time_limit=0.01))[1])
        until(is_unhealthy)
        beside.open()
        assert app.ended(neighbour) == ("SUCCESS", 1)
        hung.open()

    def test_an_outage_does_not_delay_the_limit(self, app: App, monkeypatch: pytest.MonkeyPatch) -> None:
        async def hang(*_: Any) -> None:
            await asyncio.Event().wait()

        async def cut_off() -> None:
            with monkeypatch.context() as patch:
                patch.setattr(kv.AsyncClient, "get_versioned", hang)
                await hang()

        app.start(cut_off=cut_off)
        app.enqueue("cut_off", time_limit=0.05)
        until(lambda: app.queue.state().delayed == 1)


class TestConsumerCrashes:
    def test_a_long_task_keeps_its_claim(self, app: App, kv_clock: ManualClock) -> None:
        gate = Gate()
        app.start(2, wait=gate)
        task = app.enqueue("wait", 1)
        until(lambda: gate.entered == [1])
        kv_clock.advance(10 * EXPIRY_S)
        gate.open()
        assert (app.ended(task), gate.entered) == (("SUCCESS", 1), [1])

    def test_the_task_of_a_dead_consumer_goes_to_the_next(self, app: App, kv_clock: ManualClock) -> None:
        gate = Gate()
        first = app.start(wait=gate)
        task = app.enqueue("wait", -1)
        until(lambda: gate.entered == [-1])
        app.crash(first)
        gate.open()
        app.start(wait=abs)
        kv_clock.advance(EXPIRY_S)
        assert (app.ended(task), app.store.get(f"serve/records/q/{task}")["runs"]) == (("SUCCESS", 1), 2)

    def test_a_consumer_that_has_lost_its_claim_writes_no_result(self, app: App) -> None:
        stale, current = Gate(), Gate()
        first = app.start(wait=lambda: stale("stale"))
        task = app.enqueue("wait")
        until(lambda: stale.entered == ["stale"])
        first.stop()
        app.store.end_lease(app.queue.state().items[0].claim.lease_id)
        app.start(wait=lambda: current("current"))
        until(lambda: current.entered == ["current"])
        stale.open()
        assert first.join(LONG_S)
        current.open()
        assert app.ended(task) == ("SUCCESS", "current")

    def test_a_coroutine_is_cancelled_once_its_task_runs_elsewhere(self, app: App) -> None:
        begun, gate = threading.Event(), Gate()

        async def wait() -> None:
            begun.set()
            await asyncio.Event().wait()

        first = app.start(wait=wait)
        task = app.enqueue("wait")
        assert begun.wait(LONG_S)
        first.stop()
        app.store.end_lease(app.queue.state().items[0].claim.lease_id)
        app.start(wait=gate)
        assert first.join(LONG_S)
        gate.open()
        assert app.ended(task) == ("SUCCESS", None)

    @pytest.mark.long
    @pytest.mark.parametrize("killer_at", [0, 2], ids=["first", "last"])
    def test_a_task_that_kills_its_consumers_is_a_dead_letter_and_its_neighbours_are_not(
        self, app: App, kv_clock: ManualClock, killer_at: int
    ) -> None:
        """The three come back together after each death, and the neighbours take long enough to die each time."""
        names = ["neighbour"] * 2
        names.insert(killer_at, "killer")
        tasks = [app.enqueue(name) for name in names]
        for _ in range(3):
            gate = Gate()
            consumer = app.start(3, killer=gate, neighbour=gate)
            until(lambda gate=gate: len(gate.entered) == 3)
            app.crash(consumer)
            gate.open()
            kv_clock.advance(EXPIRY_S)

        def kill() -> None:
            app.crash(last)
            has_killed.set()

        has_killed = threading.Event()
        last = app.consumer(3, killer=kill, neighbour=lambda: has_killed.wait(0.05))
        last.start()
        assert has_killed.wait(LONG_S)
        kv_clock.advance(EXPIRY_S)

        app.start(3, killer=lambda: False, neighbour=lambda: False)  # the killer would succeed if it ran again
        ends = [app.ended(task) for task in tasks]
        status, failure = ends.pop(killer_at)
        assert (status, task_errors.TASK_INTERRUPTED.matches(failure), ends) == (
            "FAILURE",
            True,
            [("SUCCESS", False)] * 2,
        )
        assert [letter[0] for letter in app.arguments_in("failed")] == [tasks[killer_at]]

    @pytest.mark.parametrize("is_id_reused", [False, True])
    def test_a_task_that_is_revoked_while_a_suspect_runs_alone_never_begins(
        self, apps: Apps, kv_clock: ManualClock, is_id_reused: bool
    ) -> None:
        """A *suspect* is a task whose consumer crashed. Its last try runs alone, to show whether it was the cause."""
        app, gate = apps(max_retries=1), Gate()
        app.enqueue("wait", "suspect")
        testing.crash(app.queue.claim())
        kv_clock.advance(EXPIRY_S)
        app.start(2, wait=gate)
        until(lambda: gate.entered == ["suspect"])
        task = app.enqueue("wait", "revoked")
        until(lambda: [report["running"] for report in app.metrics()["consumers"].values()] == [2])
        assert app.cancel(task)
        if is_id_reused:
            app.store.delete(f"serve/records/q/{task}")  # as if the record had expired
            app.enqueue("wait", "new", task_id=task)
        gate.open()
        app.queue.join(timeout_s=LONG_S)
        until(lambda: [report["running"] for report in app.metrics()["consumers"].values()] == [0])
        assert gate.entered == ["suspect"] + ["new"] * is_id_reused

    @pytest.mark.parametrize(("deaths", "text"), [(1, "[1]"), (2, "<unreadable>")])
    def test_arguments_that_may_have_caused_the_crash_are_not_unpickled(
        self, apps: Apps, kv_clock: ManualClock, deaths: int, text: str
    ) -> None:
        app = apps(max_retries=0)
        task = app.enqueue("exit", 1)
        for _ in range(deaths):
            testing.crash(app.queue.claim())
            kv_clock.advance(EXPIRY_S)
        app.start(exit=sys.exit)
        assert task_errors.TASK_INTERRUPTED.matches(app.ended(task)[1])
        assert app.arguments_in("failed")[0][2] == text


class TestAHandlersSubmittedWrites:
    @pytest.mark.parametrize("kind", ["sync", "async", "decorated"])
    def test_an_unread_failure_fails_only_its_own_task(self, apps: Apps, kv_store: kv.Client, kind: str) -> None:
        def append(key: str, is_read: bool) -> None:
            future = store.submit_append(key, [1])
            if is_read:
                future.add_done_callback(id)

        async def append_async(key: str, is_read: bool) -> None:
            append(key, is_read)
            await asyncio.sleep(0)

        app = apps(max_retries=0)
        kv_store.put("number", 1)
        with kv.connect() as store:  # its close does not report the failure again
            tasks = [app.enqueue("append", *each) for each in (("number", False), ("list", False), ("number", True))]
            app.start(3, append={"sync": append, "async": append_async}.get(kind) or behind_a_decorator(append_async))
            (status, failure), *others = map(app.ended, tasks)
        assert (status, type(failure), others) == ("FAILURE", kv.errors.TypeMismatch, [("SUCCESS", None)] * 2)

    def test_the_task_ends_after_them(self, app: App, kv_store: kv.Client) -> None:
        def write() -> None:
            for _ in range(20):
                kv_store.submit_put("checkpoint", bytes(600_000))
            futures.append(kv_store.submit_put("checkpoint", "last"))

        futures: list[Any] = []
        app.start(write=write)
        app.ended(task_id := app.enqueue("write"))
        [record] = [kv_store.get_versioned(key) for key in kv_store.scan() if task_id in key]
        assert record is not None
        assert futures[0].result() < record.version
