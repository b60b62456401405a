"""`Simulation.task` runs a worker as it was written for Ray, and faults kill and pause it."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import pickle
import signal
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from time import sleep
from typing import Any

import pytest
import ray

import raft_actors
from raft_actors import ConfigError, FaultFailed, TimeLimitReached, UnsupportedEnvironment, analysis, kv
from raft_actors.faults import Faults
from raft_actors.simulation.tasks import process
from tests.support.simulation.planted_bugs import CorrectBank, Sim

pytestmark = pytest.mark.long

REAL = (time.sleep, time.time, time.monotonic, asyncio.run)
RESTART_S = (1.5, 2.5)


@pytest.fixture(autouse=True)
def _all_is_real_afterwards() -> Iterator[None]:
    yield
    assert (time.sleep, time.time, time.monotonic, asyncio.run) == REAL


@pytest.fixture
def sim() -> Iterator[Sim]:
    with raft_actors.simulate(members=1, time_limit_s=300) as given:
        yield given


def blocking(trace: list[Any]) -> None:
    trace.append(time.monotonic())
    with kv.connect("jobs").lock("x", ttl_s=5):
        try:
            time.sleep(10)
        finally:
            trace.append("finally")
            kv.connect("jobs").counter("ends").add()


async def awaiting(trace: list[Any]) -> None:
    trace.append(time.monotonic())
    async with kv.connect("jobs").aio.lock("x", ttl_s=5):
        try:
            await asyncio.sleep(10)
        finally:
            trace.append("finally")
            await kv.connect("jobs").aio.counter("ends").add()


def with_its_own_loop(trace: list[Any]) -> None:
    asyncio.run(awaiting(trace))


each_worker = pytest.mark.parametrize("worker", [blocking, awaiting, with_its_own_loop, ray.remote(blocking)])


class TestRunning:
    @each_worker
    def test_workers_run_side_by_side_in_virtual_time(self, sim: Sim, worker: Any) -> None:
        async def wait(task: Any) -> None:
            await task

        sim.gather(sim.task(worker, []), wait(sim.task(worker, [])))
        assert sim.connect().get("ends") == 2
        assert 20 < sim.now_s < 21

    def test_only_the_seed_decides_the_order(self) -> None:
        def order(seed: int) -> list[tuple[int, float]]:
            def worker(number: int) -> None:
                for _ in range(5):
                    kv.connect().counter("n").add()
                    seen.append((number, time.time()))

            seen: list[tuple[int, float]] = []
            with raft_actors.simulate(members=1, seed=seed) as sim:
                sim.gather(*(sim.task(worker, number) for number in range(3)))
            return seen

        assert order(1) == order(1) != order(2)

    def test_every_client_of_a_task_is_its_own_and_has_its_label(self, sim: Sim) -> None:
        def worker(store: kv.Client, aio: Any, queue: Any, election: Any, survivor: list[int]) -> float:
            for client in (store, kv.start("a"), kv.connect("a", label="other"), sim.connect()):
                client.counter("n").add()
            asyncio.run(aio.counter("n").add())
            queue.put(survivor.pop())
            election.run(lambda term: None)
            kv.shutdown("a")
            return store._calls.timeout_s

        store, survivor = sim.connect(timeout_s=77), [7]
        arguments = store, store.aio, store.queue("q"), store.election("e"), survivor
        assert sim.gather(sim.task(worker, *arguments, label="ann")) == [77]
        assert {row["src"] for row in sim.faults.counts() if row["part"] == "request"} == {"client-0", "ann"}
        assert (store.get("n"), store.queue("q").get(), survivor) == (5, 7, [])

    @pytest.mark.parametrize("call", [kv.connect, kv.start, kv.shutdown])
    def test_a_second_store_is_rejected(self, sim: Sim, call: Callable[[str], object]) -> None:
        sim.gather(sim.task(kv.start, "staging"))
        with pytest.raises(UnsupportedEnvironment, match="named 'staging', so 'prod' is not simulated"):
            sim.gather(sim.task(call, "prod"))

    def test_a_deleted_store_is_not_used_again(self, sim: Sim) -> None:
        def main() -> None:
            kv.shutdown("a", delete_data=True)  # there is nothing to delete yet
            kv.start("a").put("a", 1, lease=kv.connect("a").lease(ttl_s=5))
            kv.shutdown("a", delete_data=True)

        sim.gather(sim.task(main))
        sim.sleep(6)  # the renewals of a lease are no mistake of the user's
        assert sim._time.misuse is None
        for use in (lambda: sim.connect().get("a"), lambda: sim.gather(sim.task(kv.start, "a"))):
            with pytest.raises(UnsupportedEnvironment, match="leave delete_data out"):
                use()

    def test_nor_is_a_deleted_group(self) -> None:
        with raft_actors.simulate(members=1, state_machine=CorrectBank) as sim:
            group = sim.connect()
            sim.gather(sim.task(lambda: raft_actors.connect("a").shutdown(delete_data=True)))
            with pytest.raises(UnsupportedEnvironment, match="leave delete_data out"):
                group.query(b"")

    def test_the_same_goes_for_a_users_own_class(self) -> None:
        def worker(group: Any, aio: Any) -> bytes:
            group.submit(b"1")
            asyncio.run(aio.submit(b"2"))
            raft_actors.start("a", CorrectBank).shutdown()
            with pytest.raises(ConfigError, match=r"call raft_actors\.connect"):
                kv.connect("a")
            with pytest.raises(UnsupportedEnvironment, match="has one store"):
                raft_actors.start("b", CorrectBank)
            return raft_actors.connect("a").submit(b"3")

        with raft_actors.simulate(members=1, state_machine=CorrectBank) as sim:
            assert sim.gather(sim.task(worker, sim.connect(), sim.connect().aio)) == [b"3"]

    def test_other_threads_keep_the_real_time_during_a_turn(self, sim: Sim) -> None:
        def worker() -> tuple[float, Callable[[], float]]:
            thread = threading.Thread(target=lambda: seen.append(time.time()))
            thread.start()
            thread.join()
            return time.time(), pickle.loads(pickle.dumps(time.time))

        seen, before_s = list[float](), time.time()
        [(virtual_s, kept)] = sim.gather(sim.task(worker))
        assert before_s <= seen[0] <= kept() <= time.time()
        assert virtual_s == pytest.approx(1_800_000_000 + sim.now_s, abs=0.001)

    def test_a_callback_or_a_poll_does_not_stop_the_clock(self, sim: Sim) -> None:
        def worker() -> None:
            done: list[Any] = []
            kv.connect().submit_put("a", 1).add_done_callback(lambda _: done.append(kv.connect().get("a")))
            while done != [1]:
                time.sleep(0)

        sim.gather(sim.task(worker))

    def test_a_process_outlives_its_function_and_is_killed_no_more(self, sim: Sim) -> None:
        def worker() -> kv.types.Lease:
            store = kv.connect()
            store.put("here", 1, lease=(lease := store.lease(ttl_s=5)))
            return lease

        [lease] = sim.gather(sim.task(worker))
        with pytest.raises(FaultFailed, match="'task-1' has ended"):
            sim.faults.kill("task-1")
        sim.sleep(10)
        assert lease.alive
        assert "here" in sim.connect()

    @pytest.mark.parametrize(
        ("raised", "seen"), [(KeyError, KeyError), (SystemExit, RuntimeError), (StopIteration, RuntimeError)]
    )
    def test_an_error_is_raised_even_if_nobody_waits(self, raised: type[BaseException], seen: type[Exception]) -> None:
        def worker() -> None:
            raise raised

        with raft_actors.simulate(members=1) as sim, pytest.raises(seen):
            sim.task(worker), sim.sleep(1)

    def test_so_is_that_of_a_coroutine_in_the_background(self) -> None:
        async def worker() -> None:
            kept.append(asyncio.create_task(kv.connect().aio.put("", 1)))
            await asyncio.sleep(1)

        kept: list[Any] = []
        with pytest.raises(kv.InvalidArgument), raft_actors.simulate(members=1) as sim:
            sim.gather(sim.task(worker))


class TestFaults:
    @each_worker
    def test_a_kill_releases_nothing_and_the_task_starts_again(self, worker: Any) -> None:
        trace: list[Any] = []
        with raft_actors.simulate(members=1) as sim:
            task, store = sim.task(worker, trace, label="ann"), sim.connect()
            sim.sleep(1)
            sim.faults.kill("ann")
            killed_s = sim.now_s
            sim.sleep(1)
            assert len(store.contenders("x")) == 1
            sim.gather(task)
            sim.faults.check()
            assert RESTART_S[0] <= trace[1] - killed_s <= RESTART_S[1]
            assert (trace[2:], store.get("ends")) == (["finally"], 1)
        assert list(sim.run.ops["op"]).count("add") == 1

    def test_it_starts_again_however_often_and_leaves_nothing_behind(self) -> None:
        @ray.remote
        def worker() -> None:
            if kv.connect().counter("starts").add() <= 20:
                sim.faults.kill("ann", 0)
                pytest.fail("a task that kills itself stops at once")

        threads = set(threading.enumerate())
        with raft_actors.simulate(members=3) as sim:
            sim.gather(sim.task(worker, label="ann"))
            assert len(sim.faults.faults()) == 40
        for thread in set(threading.enumerate()) - threads:
            thread.join(60)
            assert not thread.is_alive()
        world, sim = weakref.ref(sim._world), None  # type: ignore[assignment]
        gc.collect()
        assert world() is None

    def test_stay_down_lasts_until_restart(self, sim: Sim) -> None:
        trace: list[Any] = []
        sim.task(blocking, trace, label="ann")
        sim.sleep(1)
        sim.faults.kill("ann", stay_down=True)
        sim.sleep(5)
        sim.faults.restart("ann")
        sim.sleep(1)
        assert trace[1:] == [pytest.approx(sim.now_s - 1)]

    @each_worker
    def test_a_pause_stops_the_renewals_too(self, sim: Sim, worker: Any) -> None:
        task = sim.task(worker, trace := [], label="ann")
        sim.sleep(1)
        sim.faults.pause("ann")
        sim.sleep(15)
        assert (len(trace), sim.connect().contenders("x")) == (1, [])
        assert sim.faults.resume("ann")
        with pytest.raises(kv.LeaseEnded):
            sim.gather(task)

    @pytest.mark.parametrize("how", ["blocking", "async", "in a with block"])
    def test_a_write_in_flight_has_a_row_so_the_run_gets_its_verdict(self, how: str) -> None:
        def worker(own: kv.Client) -> Any:
            own.put("session", "open")
            time.sleep(1)
            with own if how == "in a with block" else contextlib.nullcontext():
                return (own.aio if how == "async" else own).put("a", 1)

        with raft_actors.simulate(members=1) as sim:
            store = sim.connect()
            sim.task(worker, store, label="ann")
            sim.sleep(0.5)
            sim.faults.drop(reply=1, dst="ann")
            sim.sleep(1)
            sim.faults.kill("ann", stay_down=True)
            assert store.get("a") == 1
        assert list(sim.run.ops.query("client == 'ann'")["status"]) == ["ok", "unknown"]
        assert analysis.check_run(sim.run)

    def test_a_list_hits_tasks_but_not_on_ray(self, sim: Sim) -> None:
        def worker() -> None:
            starts.append(round(time.monotonic() - began_s))
            time.sleep(5)

        faults = [(1, 4, "kill", "ann", {"stay_down": True}), (6, 7, "pause", "ann"), (14, 1, "kill", "ann")]
        starts, began_s = list[int](), sim.now_s
        sim.faults.play(faults)
        sim.gather(sim.task(worker, label="ann"))
        assert (starts, round(sim.now_s - began_s)) == ([0, 5], 13)
        sim.sleep(2)
        assert [row["kind"] for row in sim.faults.faults()] == ["kill", "pause"]
        sim.faults.check()
        sim.faults.play([(0, 1, "kill", "anne")])
        with pytest.raises(FaultFailed, match="anne"):
            sim.faults.check()
        with pytest.raises(ConfigError, match="Only a simulation can hit a worker"):
            Faults("jobs", None).play(faults)  # type: ignore[arg-type]

    def test_a_killed_task_logs_nothing_at_the_end(self, caplog: pytest.LogCaptureFixture) -> None:
        def worker() -> None:
            store = kv.connect()
            store.submit_put("a", 1).add_done_callback(lambda _: store.get("a"))

        with raft_actors.simulate(members=1) as sim:
            sim.gather(sim.task(worker))
        assert not caplog.records

    def test_a_task_that_has_not_begun_does_not_begin_at_the_end(self) -> None:
        with raft_actors.simulate(members=1) as sim:
            sim.task(blocking, trace := [])
        assert not trace

    def test_cancelling_kills_permanently(self, sim: Sim) -> None:
        task = sim.task(blocking, trace := [])
        sim.sleep(1)
        task.cancel()
        sim.sleep(15)
        assert (len(trace), sim.connect().contenders("x")) == (1, [])

    @pytest.mark.parametrize("wait", [lambda: time.sleep(1), lambda: kv.connect().queue("q").get()])
    def test_a_task_that_catches_everything_does_not_hold_up_the_end(self, wait: Any, monkeypatch: Any) -> None:
        def worker() -> None:
            while not is_over.is_set():
                with contextlib.suppress(BaseException):
                    wait()

        monkeypatch.setattr(process, "_NEVER", is_over := threading.Event())
        with raft_actors.simulate(members=1) as sim:
            sim.task(worker)
            sim.sleep(2)
        is_over.set()


class TestMistakes:
    @pytest.mark.parametrize("between", [int, lambda: time.sleep(1)], ids=["in one turn", "in many"])
    @pytest.mark.parametrize("left_s", [0.2, 0], ids=["time is left", "a turn has just used it up"])
    def test_a_real_wait_gets_a_warning_with_its_line(
        self, sim: Sim, between: Any, left_s: float, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
    ) -> None:
        def worker() -> None:
            time.sleep(1)  # on a busy machine, the thread may have been slow to start
            for _ in range(100):
                if caplog.records:
                    return
                sleep(0.1)
                between()

        task = sim.task(worker, label="ann")
        sim.sleep(0.5)
        monkeypatch.setattr(process, "HELD_S", sim._tasks["ann"].process._held_s + left_s)
        sim.gather(task)
        assert "the task 'ann' has held the simulation up" in caplog.text
        assert f"{__file__}:" in caplog.text

    def test_the_time_limit_says_where_each_task_waits(self) -> None:
        with raft_actors.simulate(members=1, time_limit_s=3) as sim:
            tasks = [sim.task(worker, []) for worker in (blocking, awaiting, with_its_own_loop, blocking)]
            sim.faults.kill("task-4", stay_down=True)
            with pytest.raises(TimeLimitReached) as caught:
                sim.gather(*tasks)
        first, second, third, fourth = caught.value.__notes__
        assert first.startswith(f"the task 'task-1' waits at {__file__}:")
        assert [each.rpartition(" ")[2] for each in (first, second, third)] == ["blocking", "awaiting", "awaiting"]
        assert fourth == "the task 'task-4' is down"

    @pytest.mark.parametrize("is_stuck", [False, True])
    def test_ctrl_c_during_a_turn_ends_the_simulation(self, is_stuck: bool, monkeypatch: pytest.MonkeyPatch) -> None:
        def worker() -> None:
            store = kv.connect()
            try:
                signal.pthread_kill(threading.main_thread().ident or os.getpid(), signal.SIGINT)
                if is_stuck:
                    is_over.wait()
                while True:
                    store.put("a", 1)
            finally:
                has_unwound.set()

        monkeypatch.setattr(process, "INTERRUPTED_TURN_S", 0.05)
        is_over, has_unwound = threading.Event(), threading.Event()
        with pytest.raises(KeyboardInterrupt), raft_actors.simulate(members=1) as sim:
            sim.gather(sim.task(worker))
        is_over.set()
        assert has_unwound.wait(60)

    def test_a_client_of_another_process_is_rejected(self, sim: Sim) -> None:
        store, [tasks_own] = sim.connect(), sim.gather(sim.task(kv.connect))
        for use in (lambda: store.put("a", 1), lambda: store.aio.put("a", 1), lambda: tasks_own.put("a", 1)):
            with pytest.raises(UnsupportedEnvironment, match=r"as an argument of sim\.task"):
                sim.gather(sim.task(use))
        with pytest.raises(UnsupportedEnvironment, match="belongs to a process of the task 'task-1'"):
            tasks_own.put("a", 1)
        assert "a" not in store

    @pytest.mark.parametrize(
        ("mistake", "error", "said"),
        [
            (lambda sim: sim.task(awaiting([])), TypeError, "not a function"),
            (lambda sim: sim.task(ray.remote(CorrectBank)), TypeError, "creates it and calls it"),
            (lambda sim: sim.task(ray.remote(blocking).options(num_cpus=0)), TypeError, "without .options"),
            (lambda sim: sim.task(print, kv.Client("jobs")), ConfigError, "not simulated"),
            (lambda sim: sim.task(int, label="leader"), ConfigError, "for a member"),
            (lambda sim: sim.task(int, label="s0"), ConfigError, "for a member"),
            (lambda sim: [sim.task(int, label="ann") for _ in "ab"], ConfigError, "already"),
            (lambda sim: sim.gather(sim.task(lambda: (yield))), ConfigError, "returned a generator"),
            (lambda sim: sim.gather(sim.task(kv.Client)), ConfigError, "not simulated"),
            (lambda sim: sim.gather(sim.task(sim.sleep, 1)), UnsupportedEnvironment, "time.sleep"),
            (lambda sim: sim.gather(sim.task(sim.task, int)), UnsupportedEnvironment, "outside the tasks"),
            (lambda sim: sim.connect("ann") and sim.faults.kill("ann"), FaultFailed, "sim.task"),
            (lambda sim: sim.task(int) and sim.faults.kill("task-1", only="peer"), FaultFailed, "one process"),
        ],
    )
    def test_each_says_what_to_do(self, sim: Sim, mistake: Any, error: type[Exception], said: str) -> None:
        with pytest.raises(error, match=said):
            mistake(sim)
