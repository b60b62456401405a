"""Ray's tasks and actors in a simulation: they do what Ray does, and faults and `explore` reach them."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import os
import re
import time
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.exceptions import ActorDiedError, RayActorError, WorkerCrashedError

from raft_actors import ConfigError, Counterexample, TimeLimitReached, UnsupportedEnvironment, explore, kv, simulate
from raft_actors.simulation.ray_calls import calls, cluster
from tests.support.repository.blocks import DOCS
from tests.support.simulation import examples
from tests.support.simulation.like_ray import CASES, ORPHAN_SURVIVES, Log, job_with_an_orphan
from tests.support.simulation.no_real_ray import allow_ray_init
from tests.support.simulation.planted_bugs import Sim

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _no_real_ray(monkeypatch: pytest.MonkeyPatch) -> None:
    allow_ray_init(monkeypatch)


@pytest.fixture
def sim() -> Iterator[Sim]:
    with simulate(members=1, time_limit_s=200) as given:
        yield given


def driving(main: Callable[..., object]) -> Callable[[Sim], object]:
    return lambda sim: sim.gather(sim.task(main))


def failure_of(scenario: Callable[[Sim], object]) -> Counterexample:
    with pytest.raises(Counterexample) as raised:
        explore(scenario, members=1, runs=40)
    return raised.value


@ray.remote
class Cell:
    def __init__(self) -> None:
        self.value = 0

    def read(self) -> int:
        return self.value

    def write(self, value: int) -> None:
        self.value = value

    def tick(self, ticks: list[float]) -> None:
        while True:
            ticks.append(time.monotonic())
            time.sleep(1)


class TestLikeRay:
    @pytest.mark.parametrize("name", CASES)
    def test_a_program_has_rays_outcome_or_is_rejected(self, name: str, tmp_path: Path) -> None:
        case = CASES[name]
        for seed in range(2):
            with simulate(members=1, seed=seed, time_limit_s=200) as sim:
                task = sim.task(case.program, Log(tmp_path / str(seed)))
                if case.is_simulated:
                    assert sim.gather(task) == [case.outcome]
                else:
                    with pytest.raises(UnsupportedEnvironment, match="is not simulated"):
                        sim.gather(task)

    def test_the_manual_lists_the_subset(self) -> None:
        page = (DOCS / "guide" / "simulation.md").read_text()
        listed = {
            effect: {
                name for row in re.findall(rf"(?m)^\|(.*)\| {effect}", page) for name in re.findall(r"`(\w+)`", row)
            }
            for effect in ("honoured", "ignored")
        }
        assert listed == {"honoured": set(calls.HONOURED), "ignored": {*calls.IGNORED, "scheduling_strategy"}}
        assert all(f"{name}`" in page for name in cluster.SIMULATED if name.startswith("ray."))

    @pytest.mark.parametrize("name", [each for each in examples.SIMULATED if each != "crawler.py"])
    def test_an_example_prints_what_it_prints_on_ray(self, name: str) -> None:
        """The crawler takes a second, so only the benchmark runs it."""
        scenario, state_machine = examples.program_of(name)
        with simulate(members=1, state_machine=state_machine) as sim:
            scenario(sim)


class TestProcesses:
    def test_faults_take_an_actors_label(self, sim: Sim) -> None:
        ticks = sim.outside([])
        cell = Cell.options(max_restarts=1, max_task_retries=1)
        job = sim.task(lambda: ray.get(cell.remote().tick.remote(ticks)), at_most_once=True)
        sim.sleep(0.5)
        sim.faults.pause("Cell-1", for_s=3)
        sim.sleep(2.9)
        assert len(ticks) == 1
        sim.faults.kill("Cell-1")
        sim.sleep(3)
        assert len(ticks) > 1
        sim.faults.kill("Cell-1")
        sim.sleep(1)
        assert job.result() is None

    @pytest.mark.parametrize("ending", ["returns", "shuts Ray down", "is killed"])
    def test_a_drivers_actors_end_with_its_job(self, sim: Sim, ending: str) -> None:
        owned, detached = sim.outside([]), sim.outside([])

        def main() -> None:
            Cell.remote().tick.remote(owned)
            Cell.options(name="kept", lifetime="detached").remote().tick.remote(detached)
            time.sleep(1.5)
            if ending == "shuts Ray down":
                ray.shutdown()
            elif ending == "is killed":
                sim.faults.kill("task-1", stay_down=True)
            time.sleep(0 if ending == "returns" else 100)

        sim.task(main)
        sim.sleep(4.5)
        assert (len(owned), len(detached)) == (2, 5)

    @pytest.mark.parametrize("lifetime", ORPHAN_SURVIVES)
    def test_what_a_finished_task_has_started_ends_with_the_job(self, sim: Sim, tmp_path: Path, lifetime: Any) -> None:
        sim.gather(sim.task(job_with_an_orphan, log := Log(tmp_path / "log"), lifetime))
        count = log.count("tick")
        sim.sleep(1)
        assert (log.count("tick") > count) == ORPHAN_SURVIVES[lifetime]

    def test_a_cancelled_call_does_not_wait_for_its_argument_or_run(self, sim: Sim) -> None:
        """It is no row of the table, since Ray 2.61 may abort the driver when the argument arrives."""

        def main() -> Any:
            cell, slow = Cell.remote(), ray.remote(lambda: time.sleep(9) or 7).remote()
            for ref in (cell.write.remote(slow), ray.remote(lambda x: ray.get(cell.write.remote(x))).remote(slow)):
                ray.cancel(ref)
                with pytest.raises(ray.exceptions.TaskCancelledError):
                    ray.get(ref, timeout=1)
            early = ray.get(cell.read.remote(), timeout=1)
            time.sleep(10)
            return early, ray.get(cell.read.remote())

        assert sim.gather(sim.task(main)) == [(0, 0)]

    @pytest.mark.parametrize("wait", ["claim", "asyncio"])
    def test_a_cancelled_task_stops_in_any_wait(self, sim: Sim, wait: str) -> None:
        @ray.remote
        def work() -> None:
            store = kv.connect(timeout_s=None)

            async def later() -> None:
                await asyncio.sleep(2)
                await store.aio.put("late", True)

            store.queue("jobs").claim(ttl_s=5) if wait == "claim" else asyncio.run(later())
            store.put("late", True)

        def main() -> None:
            ref = work.remote()
            time.sleep(1)
            ray.cancel(ref)
            with pytest.raises(ray.exceptions.TaskCancelledError):
                ray.get(ref)
            time.sleep(5)

        sim.gather(sim.task(main))
        assert sim.connect().get("late") is None

    def test_a_drivers_namespace_is_that_of_its_tasks(self, sim: Sim) -> None:
        def main() -> Any:
            ray.init(namespace="shop")
            cell = Cell.options(name="cell").remote()
            return cell == ray.get_actor("cell", "shop") == ray.get(ray.remote(lambda: ray.get_actor("cell")).remote())

        assert sim.gather(sim.task(main)) == [True]

    def test_only_a_thing_from_outside_is_shared(self, sim: Sim) -> None:
        shared, copied = sim.outside([]), list[int]()

        @ray.remote
        def work(argument: dict[str, list[int]], append: Any) -> None:
            for each in (argument["nested"].append, append, shared.append, copied.append):
                each(1)

        sim.gather(sim.task(lambda: ray.get(work.remote({"nested": shared}, shared.append))))
        assert (shared, copied) == ([1, 1, 1], [])

    def test_a_client_arrives_as_one_of_the_receiver(self, sim: Sim) -> None:
        @ray.remote
        def work(store: kv.Client, queue: Any) -> None:
            store.put("a", 1)
            asyncio.run(queue.put(2))

        sim.gather(sim.task(lambda own: ray.get(work.remote(own, own.aio.queue("q"))), sim.connect()))
        assert set(sim.run.ops["client"]) == {"work-1"}

    def test_only_the_seed_decides_the_order(self) -> None:
        def order(seed: int) -> list[int]:
            with simulate(members=1, seed=seed) as sim:
                seen = sim.outside([])
                note = ray.remote(lambda seen, number: seen.append(number))
                sim.gather(sim.task(lambda: ray.get([note.remote(seen, number) for number in range(8)])))
            return seen

        assert order(1) == order(1) != order(2)

    def test_calls_to_an_async_actor_may_overtake_each_other(self, sim: Sim) -> None:
        @ray.remote
        class Notes:
            async def note(self, notes: list[int], number: int) -> None:
                notes.append(number)

        def main(actor: Any) -> None:
            ray.get([actor.note.remote(notes, number) for number in range(8)])

        notes = sim.outside([])
        sim.gather(sim.task(lambda: main(Notes.remote())))
        assert notes != sorted(notes) == list(range(8))

    def test_a_poll_does_not_stop_the_clock(self, sim: Sim) -> None:
        def main() -> None:
            ref = ray.remote(lambda: time.sleep(0.01) or Cell.options(name="late").remote()).remote()
            while not ray.wait([ref], timeout=0)[0]:
                with contextlib.suppress(ValueError):
                    ray.get_actor("late")

        sim.gather(sim.task(main))

    def test_a_deadlock_names_the_waiting_lines_and_no_idle_actor(self) -> None:
        def main() -> None:
            _idle, busy = Cell.remote(), Cell.remote()
            ray.get(busy.tick.remote([]))

        with pytest.raises(TimeLimitReached) as raised, simulate(members=1, time_limit_s=3) as sim:
            sim.gather(sim.task(main))
        waits = [re.sub(r" waits at .*, in", "", note) for note in raised.value.__notes__]
        assert waits == ["the task 'task-1' main", "the task 'Cell-2' tick"]

    def test_the_end_starts_no_task_whose_argument_it_fails(self) -> None:
        with simulate(members=1) as sim:
            refs, runs = sim.outside([]), sim.outside([])
            sim.task(lambda: (refs.append(ray.remote(lambda: time.sleep(9)).remote()), time.sleep(9)))
            sim.task(lambda: (ray.remote(lambda _: runs.append(1)).remote(refs[0]), time.sleep(9)))
            sim.sleep(1)
        assert not runs

    def test_a_closed_simulation_is_freed_although_a_handle_is_left(self) -> None:
        with simulate(members=1) as sim:
            sim.task(lambda: ray.get(Cell.remote().tick.remote([])))
            sim.sleep(1)
        freed = weakref.ref(sim)
        del sim
        gc.collect()
        assert freed() is None

    def test_a_handle_of_an_earlier_simulation_is_rejected(self, sim: Sim) -> None:
        with simulate(members=1) as earlier:
            [cell] = earlier.gather(earlier.task(lambda: Cell.options(name="a", lifetime="detached").remote()))
        with pytest.raises(UnsupportedEnvironment, match="from another simulation"):
            sim.gather(sim.task(lambda: cell.write.remote(1)))

    def test_the_number_of_processes_is_bounded(self, sim: Sim, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(cluster, "PROCESSES_MAX", 3)
        with pytest.raises(UnsupportedEnvironment, match="more than 3 tasks and actors"):
            sim.gather(sim.task(lambda: [Cell.remote() for _ in range(4)]))


class TestStatedRetries:
    @pytest.mark.parametrize("retries", [0, 2])
    def test_a_task_dies_when_they_are_used_up(self, sim: Sim, retries: int) -> None:
        starts = []

        @ray.remote(max_retries=retries)
        def work() -> None:
            starts.append(1)
            os._exit(1)

        with pytest.raises(WorkerCrashedError):
            sim.gather(sim.task(work))
        assert len(starts) == retries + 1

    @pytest.mark.parametrize(("options", "count"), [({}, 1), ({"retry_exceptions": True}, 4), ({"max_retries": 5}, 1)])
    def test_an_exception_is_retried_only_if_the_function_says_so(self, sim: Sim, options: Any, count: int) -> None:
        starts = list[int]()
        with pytest.raises(IndexError):
            sim.gather(sim.task(ray.remote(num_cpus=0, **options)(lambda: starts.append(1) or starts[9])))
        assert len(starts) == count


class TestExplore:
    @pytest.mark.slow
    @pytest.mark.parametrize("options", [{}, {"max_restarts": -1}], ids=["dead", "unavailable"])
    def test_rays_error_for_a_kill_is_no_bug_even_through_another_task(self, options: Any) -> None:
        @ray.remote(max_retries=-1)
        def ask() -> None:
            ray.get(Cell.options(**options).remote().read.remote())

        assert explore(driving(lambda: ray.get(ask.remote())), members=1, runs=8)["crash_points_tried"] == 4

    @pytest.mark.slow
    def test_a_name_that_a_kill_has_freed_is_no_bug_but_one_that_the_program_has_freed_is(self) -> None:
        def main(is_dropped: bool) -> None:
            held = [Cell.options(name="cell", lifetime=None if is_dropped else "detached", get_if_exists=True).remote()]
            ray.get(held[0].read.remote())
            if is_dropped:
                held.clear()
            time.sleep(1)
            ray.get_actor("cell")

        assert explore(driving(lambda: main(False)), members=1, runs=40)["faults"]["kill"] > 1
        assert "Failed to look up actor" in str(failure_of(driving(lambda: main(True))))

    @pytest.mark.parametrize("mistake", ["starts after heal", "does not wait"])
    def test_no_search_passes_if_no_fault_could_hit_a_remote_call(self, mistake: str) -> None:
        def scenario(sim: Sim) -> None:
            sim.connect(timeout_s=None).put("a", 1)
            if mistake == "starts after heal":
                sim.faults.heal()
                sim.gather(sim.task(lambda: ray.get(Cell.remote().read.remote())))
            else:
                sim.gather(sim.task(lambda: Cell.remote().write.remote(1)))

        with pytest.raises(ConfigError, match="none of their calls ends before"):
            explore(scenario, members=1, runs=1)

    def test_the_story_has_the_kill_of_a_task_whose_argument_has_failed(self) -> None:
        def scenario(sim: Sim) -> None:
            failing, waiting = ray.remote(lambda: 1 / 0), ray.remote(max_retries=1)(lambda _: None)
            with contextlib.suppress(ZeroDivisionError):
                sim.gather(sim.task(lambda: ray.get(waiting.remote(failing.remote()))))
            assert "lambda-2" not in sim._tasks or len(sim._tasks["lambda-2"].processes) == 1

        assert re.search(r"lambda-2 +\*\* is killed", str(failure_of(scenario)))

    def test_the_same_error_is_a_bug_if_a_retry_was_left(self) -> None:
        """The actor dies with its owner, although the owner restarts."""

        @ray.remote(max_restarts=-1, max_task_retries=-1)
        class Factory:
            def create(self) -> Any:
                return Cell.options(max_restarts=-1, max_task_retries=-1).remote()

        def main() -> None:
            factory = Factory.remote()
            cell = ray.get(factory.create.remote())
            time.sleep(1)
            ray.get(cell.read.remote())

        failure = failure_of(driving(main))
        assert isinstance(failure.__cause__, ActorDiedError)
        assert "its owner 'Factory-1' has ended" in str(failure)

    @pytest.mark.slow
    def test_a_constructors_error_is_reported_with_its_line(self) -> None:
        @ray.remote
        class Member:
            def __init__(self) -> None:
                kv.connect().put("joined", True)

            def ping(self) -> None:
                pass

        message = str(failure_of(driving(lambda: ray.get(Member.remote().ping.remote()))))
        assert re.search(r'in __init__ \(test_ray_calls.py:\d+\): kv.connect\(\).put\("joined"', message)
        assert re.search(r"Calls may fail under faults.*kv\.connect\(name, timeout_s=None\) in a task", message)

    def test_a_supervisor_of_actors_without_restarts_is_tested_and_killed_too(self) -> None:
        def scenario(sim: Sim) -> None:
            starts, replaced = sim.outside([]), sim.outside([])

            def main() -> None:
                starts.append(1)
                time.sleep(0)
                while True:
                    with contextlib.suppress(RayActorError):
                        return kv.connect(timeout_s=None).put("a", ray.get(Cell.remote().read.remote())) and None
                    replaced.append(1)

            sim.gather(sim.task(main))
            restarts.append(len(starts) - 1)
            replacements.append(len(replaced))

        restarts, replacements = list[int](), list[int]()
        explore(scenario, members=1, runs=40)
        assert any(restarts)
        assert any(replacements)

    @pytest.mark.slow
    def test_a_stall_finds_a_race_between_remote_calls_and_the_story_has_their_lines(self) -> None:
        @ray.remote(max_retries=0)
        def increment(cell: Any, delay_s: float) -> None:
            time.sleep(delay_s)
            ray.get(cell.write.remote(ray.get(cell.read.remote()) + 1))

        def main() -> None:
            cell = Cell.remote()
            ray.get([increment.remote(cell, 0), increment.remote(cell, 0.1)])
            assert ray.get(cell.read.remote()) == 2

        failure = failure_of(driving(main))
        assert {fault[2] for fault in failure.faults} == {"pause"}
        assert len(re.findall(r"Cell-1 +test_ray_calls.py:\d+ +write\(1\) returns", str(failure))) == 2
        with pytest.raises(AssertionError):
            exec(failure.code, {"scenario": driving(main)})

    def test_the_story_tells_of_the_programs_own_kills_and_crashes(self) -> None:
        def main() -> None:
            ray.kill(Cell.remote())
            ray.get(ray.remote(max_retries=0)(lambda: os._exit(1)).remote())

        message = str(failure_of(driving(main)))
        assert re.search(r"Cell-1 +\*\* is killed by ray.kill in task-1", message)
        assert re.search(r"lambda-1 +test_ray_calls.py:\d+ +\*\* crashes", message)
