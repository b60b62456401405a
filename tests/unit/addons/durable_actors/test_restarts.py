"""Crash loops, planned restarts, and the deletion of states that nothing can load again, without Ray.

A second object of a class plays a restart, and `Exited` plays the death of the process
(tests/support/addons/durable.py).
"""

from __future__ import annotations

import asyncio
import gc
import threading
from collections.abc import Iterator
from itertools import chain, repeat
from typing import Any
from unittest import mock

import pytest
import ray

from raft_actors import kv
from raft_actors.addons.durable_actors.calls import lifecycle
from raft_actors.addons.durable_actors.commit import connection
from raft_actors.addons.durable_actors.layout import ActorKeys, ActorManifest
from raft_actors.addons.durable_actors.process import ray_process
from raft_actors.addons.durable_actors.start import cleanup, crashes, starting
from raft_actors.addons.durable_actors.store import unreserved
from raft_actors.errors import HeadUnreachable, UnknownStore
from raft_actors.kv import discovery
from raft_actors.kv.testing import memory_store
from tests.support.addons.durable import DurableRig, Exited, PlayedProcess, begin, call, die, down, live, rays_subclass
from tests.support.kv.waiters import until


@kv.durable
class Worker:
    def __init__(self, *, dies: bool = False, has_resource: bool = False) -> None:
        self.jobs: list[str] = []
        self.resource = threading.local() if has_resource else None
        if dies:
            raise Exited

    def add(self, job: str = "job") -> int:
        self.jobs.append(job)
        if job == "poison":
            raise Exited
        return len(self.jobs)

    @kv.resumable
    def step_and_die(self, steps: int) -> None:
        with kv.atomic(self):
            if len(self.jobs) < steps:
                self.add()
        raise Exited

    @kv.resumable
    def fill(self, count: int) -> int:
        while len(self.jobs) < count:
            with kv.atomic(self):
                self.add()
        return count

    def list_and_die(self) -> Iterator[str]:
        yield from self.jobs
        raise Exited

    def count(self) -> int:
        return len(self.jobs)


@kv.durable
class Poison:
    @staticmethod
    def static() -> None:
        raise Exited

    @classmethod
    def of_class(cls) -> None:
        raise Exited

    @staticmethod
    def stream() -> Iterator[int]:
        yield 1
        raise Exited


@kv.durable
class AsyncPoison:
    done = 0

    @kv.resumable
    async def step_and_die(self, steps: int | None) -> int:
        if steps is None:
            return self.done
        async with kv.atomic(self):
            if self.done < steps:
                self.done += 1
        raise Exited


def pauses_ms(caplog: pytest.LogCaptureFixture) -> list[float]:
    records: list[Any] = caplog.records
    return [1000 * record.args[1] for record in records if "crash loop" in record.msg]


@pytest.mark.usefixtures("as_on_ray")
class TestCrashes:
    def test_each_poison_call_runs_three_times_and_keeps_its_error(self, rig: DurableRig) -> None:
        for _ in range(3):
            with pytest.raises(Exited):
                call("in the body", Worker().add, "poison")
        for _ in range(3):
            worker = Worker()
            with pytest.raises(
                kv.errors.DurableActorError, match=r"died 3 times during this call of Worker\.add"
            ) as raised:
                call("in the body", worker.add, "poison")
            assert (raised.value.outcome, call("innocent", worker.count)) == ("not_done", 0)
            rig.writes.append(die)
            with pytest.raises(Exited):
                call("in the commit", worker.add)
        worker = Worker()
        with pytest.raises(kv.errors.DurableActorError, match="died 3 times"):
            call("in the commit", worker.add)
        assert (call("innocent", worker.count), call("new", worker.add)) == (0, 1)

    def test_a_poison_stream_or_one_without_state_fails_as_a_whole(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(PlayedProcess, "failed_stream", ray_process.RayProcess.failed_stream)
        for _ in range(3):
            with pytest.raises(Exited):
                call("stream", list, Worker().list_and_die())
        with pytest.raises(ray_process.StreamFailed, match="died 3 times"):
            call("stream", list, Worker().list_and_die())
        with (
            mock.patch.object(starting, "fit", side_effect=ImportError),
            pytest.raises(ray_process.StreamFailed, match="cannot be loaded"),
        ):
            call("other", list, Worker().list_and_die())

    @pytest.mark.long
    def test_only_committed_progress_lets_a_resumable_call_die_more_often(self) -> None:
        for _ in range(5 + 2):
            with pytest.raises(Exited):
                call("loop", Worker().step_and_die, 5)
        with pytest.raises(kv.Interrupted, match="died 3 times"):
            call("loop", Worker().step_and_die, 5)

    @pytest.mark.parametrize("way", ["static", "of_class", "stream", "function"])
    def test_three_deaths_also_end_what_is_no_durable_call(self, way: str, monkeypatch: pytest.MonkeyPatch) -> None:
        def run(actor: Any) -> None:
            if way == "function":
                cls.__ray_call__(actor, die)
            list(getattr(cls, way)())

        monkeypatch.setattr(PlayedProcess, "failed_stream", ray_process.RayProcess.failed_stream)
        cls = rays_subclass(Poison)
        for _ in range(3):
            with pytest.raises(Exited):
                call("poison", run, cls())
        with pytest.raises(
            ray_process.StreamFailed if way == "stream" else kv.errors.DurableActorError, match="3 times"
        ):
            call("poison", run, cls())

    @pytest.mark.long
    @pytest.mark.parametrize(("steps", "error"), [(0, kv.errors.DurableActorError), (3, kv.Interrupted)])
    def test_an_async_call_raises_after_ten_deaths_without_progress(self, steps: int, error: Any) -> None:
        async def run(call_id: str, steps: int | None) -> int:
            actor = AsyncPoison()
            try:
                return int(await begin(call_id, actor.step_and_die, steps))
            finally:
                live(actor).discard()

        for _ in range(max(steps - 1, 0) + 10):
            with pytest.raises(Exited):
                asyncio.run(run("poison", steps))
        with pytest.raises(error, match=r"died 10 times.*make a new call"):
            asyncio.run(run("poison", steps))
        assert asyncio.run(run("new", None)) == steps

    def test_an_async_actor_stops_noting_its_calls_once_it_is_stable(self, monkeypatch: pytest.MonkeyPatch) -> None:
        host = PlayedProcess(1, is_restarted=True)
        host.has_own_process = True
        history, timers = crashes.CrashHistory(host, "Async", is_async=True), mock.Mock()
        history.after_start(timers)
        asyncio.run(timers.run_later.call_args.args[2](None))
        monkeypatch.setattr(host, "write_history", write := mock.Mock())
        assert call("new", lambda: history.before_body(mock.Mock(), "add", has_progress=False)) is None
        assert not write.called

    def test_pauses_grow_until_the_actor_answers(self, caplog: pytest.LogCaptureFixture) -> None:
        for _ in range(8):
            with pytest.raises(Exited):
                Worker(dies=True)
        Worker().count()
        Worker()
        assert pauses_ms(caplog) == [1, 2, 4, 5, 1]

    def test_a_stable_process_ends_the_series(self, caplog: pytest.LogCaptureFixture) -> None:
        for _ in range(4):
            Worker()
        with mock.patch.object(crashes.CrashHistory, "after_start", lambda history, _: history._note_stable()):
            Worker()
        Worker()
        assert pauses_ms(caplog) == []

    @pytest.mark.long
    def test_a_full_store_slows_restarts_down_and_blames_no_call(
        self, store: kv.Client, caplog: pytest.LogCaptureFixture
    ) -> None:
        Worker(has_resource=True)
        store.set_quota(1)
        for _ in range(7):
            worker = Worker(has_resource=True)
            assert worker.count() == 0
            with pytest.raises(kv.StoreFull):
                call("its error is lost each time", worker.add)
            with pytest.raises(Exited):
                worker.count()
        assert pauses_ms(caplog) == [1, 2, 4]

    def test_a_process_exits_only_if_the_store_answers_and_ray_will_restart_it(self, rig: DurableRig) -> None:
        worker = Worker(has_resource=True)
        rig.writes.append(down)
        rig.reads.append(down)
        for _ in range(2):
            with pytest.raises(kv.NoQuorum):
                worker.add()
        with (
            mock.patch.object(PlayedProcess, "will_restart", return_value=False),
            pytest.raises(kv.errors.DurableActorError, match="max_restarts allows none"),
        ):
            worker.add()

    def test_a_failed_start_with_resources_answers_and_then_tries_a_new_process(self, store: kv.Client) -> None:
        store.set_quota(1)
        worker = Worker(has_resource=True)
        store.set_quota(2**30)
        with pytest.raises(kv.StoreFull):
            worker.add()
        with mock.patch.object(lifecycle, "FAILED_START_S", 0), pytest.raises(Exited):
            worker.add()

    def test_a_restarted_actor_comes_up_with_the_store(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(lifecycle, "REBUILD_S", 0.01)
        Worker().add()
        with mock.patch.object(connection, "connect", side_effect=UnknownStore.of("default")) as connect:
            worker = Worker()
            until(lambda: connect.call_count > 2)
        until(lambda: vars(worker).get("jobs") == ["job"])

    @pytest.mark.parametrize("has_crashed", [False, True])
    def test_a_loop_waits_for_a_stopped_store(
        self, rig: DurableRig, monkeypatch: pytest.MonkeyPatch, *, has_crashed: bool
    ) -> None:
        monkeypatch.setattr(lifecycle, "REBUILD_S", 0.01)
        worker, stopped = Worker(), [UnknownStore.of("default")] * 4
        if not has_crashed:  # the loop has committed nothing yet
            rig.writes.append(down)
            rig.reads += [down] * 5
        with mock.patch.object(
            connection, "connect", wraps=discovery.connect, side_effect=chain(stopped, repeat(mock.DEFAULT))
        ):
            assert call("loop", (Worker() if has_crashed else worker).fill, 2) == 2

    @pytest.mark.long
    def test_a_loop_that_cannot_resume_is_logged(self, caplog: pytest.LogCaptureFixture) -> None:
        Worker()
        with (
            mock.patch.object(starting, "fit", side_effect=ImportError),
            pytest.raises(kv.errors.DurableActorError, match="cannot be loaded"),
        ):
            call("loop", Worker().fill, 2)
        assert "Worker.fill has ended, and does not resume" in caplog.text


@pytest.mark.parametrize(
    ("cluster", "answer", "is_deleted"),
    [
        ("this", "DEAD", True),
        ("earlier", "unknown", True),
        (None, "unknown", True),
        (None, "RESTARTING", False),
        ("this", "unknown", False),
        ("earlier", "no answer", False),
        ("earlier", "knows nobody", False),
    ],
)
def test_an_unnamed_state_is_deleted_only_on_evidence(
    store: kv.Client, cluster: str | None, answer: str, *, is_deleted: bool
) -> None:
    def actor_row(actor_id: str) -> Any:
        if answer == "no answer":
            raise HeadUnreachable(answer)
        is_unknown = answer == "knows nobody" or (answer == "unknown" and actor_id != "f" * 32)
        return None if is_unknown else mock.Mock(state=answer)

    manifest = ActorManifest(class_name="A", version=1, attributes_subtree="f", records_subtree="r", cluster=cluster)
    names = ["named", ".unnamed/object-1", *(f".unnamed/{number:032x}" for number in range(3))]
    for keys in map(ActorKeys, names):
        unreserved(store).commit(then={keys.manifest: manifest.encode(), keys.head: "", keys.prefix("f") + "a/x": b""})
    context = mock.Mock(get_actor_id=lambda: "f" * 32, get_session_name=lambda: "this")
    with (
        mock.patch.multiple(ray_process, runtime_context=lambda: context, _actor_row=actor_row),
        mock.patch.object(cleanup, "ASKED_MAX", 2),
    ):
        cleanup.delete_abandoned(store, ray_process.RayProcess())
    assert len(list(store.scan_iter(".durable/"))) == 3 * (2 if is_deleted else 5)


@pytest.mark.parametrize("key", [None, "shared"])
def test_rays_subclass_can_be_created_directly(key: str | None) -> None:
    @kv.durable(key=key)
    class Mixed(Worker):
        async def add_later(self) -> int:
            return self.add()

    actor_class: Any = ray.remote(Mixed)
    cls = actor_class.__ray_metadata__.modified_class
    with memory_store():
        first, store = cls(), kv.connect()
        assert (first.add("a"), asyncio.run(first.add_later()), first.jobs) == (1, 2, ["a", "job"])
        second = cls()
        assert isinstance(second, cls)
        assert second.count() == (2 if key else 0)
        del first
        gc.collect()
        until(lambda: len(kv.list_durable(store)) == 1)
        assert second.add() == (3 if key else 1)


def test_the_users_pickle_hooks_do_not_run_on_what_ray_remote_returns() -> None:
    @ray.remote
    @kv.durable
    class Hooked:
        def __getstate__(self) -> Any:
            raise AssertionError("__getstate__ has run")

        def __setstate__(self, state: Any) -> None:
            raise AssertionError("__setstate__ has run")

        def __reduce__(self) -> Any:
            raise AssertionError("__reduce__ has run")

        async def __len__(self) -> int:
            return len([Hooked])  # the class refers to itself, as one that creates further actors does

    factory: Any = Hooked
    copied = ray.cloudpickle.loads(ray.cloudpickle.dumps(factory))
    assert copied
    assert copied.__ray_metadata__.class_name == factory.__ray_metadata__.class_name


def test_rays_own_repr_and_truth_test_make_no_call_and_never_raise(rig: DurableRig) -> None:
    class Sized(Worker):
        def __len__(self) -> int:
            return 1 // self.count()

        def __repr__(self) -> str:
            return f"{self.count()} jobs"

        async def idle(self) -> None:
            """Makes the class async."""

    cls = rays_subclass(Sized)
    assert (repr(unborn := cls.__new__(cls)), bool(unborn)) == ("Sized", True)
    actor = cls()
    assert actor  # although `__len__` raises
    assert (actor.add(), actor.add()) == (1, 2)
    rig.sent.clear()
    assert (repr(actor), bool(actor), rig.sent) == ("2 jobs", False, [])


@pytest.mark.usefixtures("rig")
def test_no_commit_of_an_async_actor_holds_half_of_a_function() -> None:
    class Waiting(Worker):
        async def idle(self) -> None:
            """Makes the class async."""

    has_begun, may_end = threading.Event(), threading.Event()

    def function(actor: Worker) -> int:
        actor.jobs.append("first half")
        has_begun.set()
        may_end.wait()
        return actor.add("second half")

    async def run() -> None:
        actor = cls()
        sent = asyncio.create_task(cls.__ray_call__(actor, function))
        await asyncio.to_thread(has_begun.wait)
        other = asyncio.create_task(cls.add(actor))
        await asyncio.sleep(0)  # without the mutex, the other call's body would run now
        may_end.set()
        assert await asyncio.gather(sent, other) == [2, 3]
        assert cls().jobs == ["first half", "second half", "job"]

    cls = rays_subclass(Waiting)
    asyncio.run(run())
