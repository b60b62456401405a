"""`explore` tries a kill at every crash point, and a job that a kill has ended is submitted again."""

from __future__ import annotations

import functools
import itertools
import re
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import ray
from ray.exceptions import ActorDiedError, WorkerCrashedError

from raft_actors import ConfigError, Counterexample, explore, kv, simulate
from raft_actors.simulation.explore import schedule, shrinking
from raft_actors.simulation.explore.machine_check import AppliedCommands
from raft_actors.simulation.explore.outline import first_run
from raft_actors.simulation.explore.trial import Trial
from tests.support.simulation.crash_bugs import DOUBLE_PAYMENTS, paid_once, pay
from tests.support.simulation.no_real_ray import allow_ray_init
from tests.support.simulation.planted_bugs import Sim

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def _no_shrinking(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shrinking, "RUNS_MAX", 0)


@pytest.fixture
def sim() -> Iterator[Sim]:
    with simulate(members=1, time_limit_s=200) as given:
        yield given


def failure_of(scenario: Any, **options: Any) -> Counterexample:
    with pytest.raises(Counterexample) as raised:
        explore(scenario, members=1, **options)
    return raised.value


def fails_at_a_crash_point(scenario: Any) -> bool:
    first, outline = first_run(Trial(scenario=scenario, seed=0, options={"members": 1}), AppliedCommands())
    assert first.error is None
    return any(isinstance(run.run().error, AssertionError) for run in schedule.crash_trials((first.trial, outline)))


@ray.remote
class Teller:
    def add(self, *keys: str) -> None:
        for key in keys:
            kv.connect(timeout_s=None).counter(key).add()


@functools.cache
def greeting() -> str:
    return "hello"


class TestCrashPoints:
    @pytest.mark.slow(except_cases=1)
    @pytest.mark.parametrize("name", DOUBLE_PAYMENTS)
    def test_one_crash_is_found_early_whatever_the_seed(self, name: str) -> None:
        for seed in range(3):
            assert [each[2] for each in failure_of(DOUBLE_PAYMENTS[name].wrong.scenario, seed=seed, runs=6).faults] == [
                "kill"
            ]
        tried = explore(DOUBLE_PAYMENTS[name].corrected.scenario, members=1, runs=10)
        assert tried["crash_points_tried"] == tried["crash_points"] > 0

    def test_they_lie_on_both_sides_of_a_write_and_before_a_reply(self) -> None:
        counts = []

        def main() -> None:
            ray.get(Teller.remote().add.remote("a", "b"))

        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(main, at_most_once=True))
            sim.faults.heal()
            sim.sleep(0.1)  # a write that was sent is still on its way
            counts.append(sim.connect().count())

        tried = explore(scenario, members=1, runs=14)
        assert (tried["crash_points"], tried["crash_points_tried"]) == (5 + 2, 7)  # the driver's call has two
        assert sorted(counts[1:-1:2]) == [0, 0, 1, 1, 2, 2, 2]  # the first and the last run have no fault

    @pytest.mark.parametrize("ray_call", ["init", "get_runtime_context"])
    def test_a_driver_is_killed_like_any_task(self, ray_call: str, monkeypatch: pytest.MonkeyPatch) -> None:
        def main(is_fixed: bool) -> None:
            getattr(ray, ray_call)()
            pay(is_fixed)

        allow_ray_init(monkeypatch)
        failure = failure_of(functools.partial(paid_once, main, False), runs=6)
        assert [each[2:] for each in failure.faults] == [("kill", "task-1")]
        tried = explore(functools.partial(paid_once, main, True), members=1, runs=6)
        assert tried["crash_points_tried"] == tried["crash_points"] > 0

    @pytest.mark.slow
    @pytest.mark.parametrize("is_async", [False, True])
    def test_they_take_half_of_the_runs_and_hit_each_line_first(self, is_async: bool) -> None:
        def work() -> None:
            store = kv.connect(timeout_s=None)
            for number in range(10):
                store.put("a", number)
            store.counter("n").add()
            store.put("b", 1)

        async def work_async() -> None:
            store = kv.connect(timeout_s=None).aio
            for number in range(10):
                await store.put("a", number)
            await store.counter("n").add()
            await store.put("b", 1)

        def scenario(sim: Sim, count_max: int = 1) -> None:
            sim.gather(sim.task(work_async if is_async else work))
            sim.faults.heal()
            assert sim.connect().get("n") <= count_max

        assert failure_of(scenario, runs=6).runs == 5
        tried = explore(lambda sim: scenario(sim, 9), members=1, runs=3)
        assert (tried["crash_points"], tried["crash_points_tried"]) == (24, 1)

    def test_one_lies_after_an_actors_reply(self) -> None:
        @ray.remote(max_restarts=-1, max_task_retries=-1)
        class Total:
            value = 0

            def add(self) -> int:
                self.value += 1
                return self.value

            def log(self, disk: dict[str, int]) -> None:
                disk.setdefault("total", self.value)

        def main(disk: dict[str, int]) -> None:
            ray.get((total := Total.remote()).add.remote())
            ray.get(total.log.remote(disk))

        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(main, disk := sim.outside(dict[str, int]())))
            assert disk == {"total": 1}

        assert fails_at_a_crash_point(scenario)

    @pytest.mark.parametrize("order", ["mark, send", "send, mark"])
    def test_they_lie_on_both_sides_of_a_remote_call(self, order: str) -> None:
        @ray.remote
        def put() -> None:
            kv.connect(timeout_s=None).put("mark", True)

        @ray.remote
        def notify(sent: list[int]) -> None:
            if not kv.connect(timeout_s=None).get("mark"):
                sent += [1] * (order == "send, mark")
                ray.get(put.remote())
                sent += [1] * (order == "mark, send")

        def scenario(sim: Sim) -> None:
            sent = sim.outside(list[int]())
            sim.gather(sim.task(notify, sent))
            assert sent == [1]

        assert fails_at_a_crash_point(scenario)

    def test_one_lies_after_a_change_of_the_outside_world(self) -> None:
        def export(disk: dict[str, str]) -> None:
            if "file" not in disk:
                disk["file"] = "half"
                time.sleep(0)
                disk["file"] = "whole"
            kv.connect(timeout_s=None).get("a")

        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(export, disk := sim.outside(dict[str, str]())))
            assert disk == {"file": "whole"}

        assert fails_at_a_crash_point(scenario)

    @pytest.mark.parametrize("kind", ["plain", "coroutine", "remote", "driver", "loop"])
    def test_two_changes_without_a_wait_are_rejected_and_the_advice_finds_the_bug(self, kind: str) -> None:
        def send(sent: list[str], marks: dict[str, int], waits: bool) -> None:
            if not marks:
                sent.append("hello")
                _ = waits and time.sleep(0)
                marks["hello"] = 1

        def send_each(sent: list[str], marks: dict[str, int], waits: bool) -> None:
            for word in [] if sent else ["hel", "lo"]:
                sent.append(word)
                _ = waits and time.sleep(0)

        async def send_async(*arguments: Any) -> None:
            send(*arguments)

        def scenario(sim: Sim, waits: bool) -> None:
            def main(*arguments: Any) -> None:
                ray.get(ray.remote(send).remote(*arguments))

            def driver(*arguments: Any) -> None:
                ray.put(1)
                send(*arguments)

            work = {"plain": send, "coroutine": send_async, "remote": main, "driver": driver, "loop": send_each}[kind]
            sim.connect(timeout_s=None).get("a")
            sim.gather(sim.task(work, sent := sim.outside(list[str]()), sim.outside(dict[str, int]()), waits))
            assert "".join(sent) == "hello"

        with pytest.raises(ConfigError, match=r"twice without waiting, near .*test_crash_points.py:\d+, in send"):
            explore(lambda sim: scenario(sim, waits=False), members=1)
        assert fails_at_a_crash_point(lambda sim: scenario(sim, waits=True))

    def test_a_method_of_the_outside_object_is_one_change(self) -> None:
        class Mail:
            def __init__(self) -> None:
                self.sent, self.ids = list[str](), set[int]()

            def send_once(self, number: int) -> None:
                if number not in self.ids:
                    self.sent.append("hello")
                    self.ids.add(number)

        def main(mail: Mail) -> None:
            ray.get(ray.remote(lambda: mail.send_once(1)).remote())
            mail.send_once(2)

        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(main, mail := sim.outside(Mail())))
            assert len(mail.sent) == 2

        assert explore(scenario, members=1, runs=6)["crash_points_tried"] >= 1

    @pytest.mark.parametrize("kind", ["in the line that waits", "late in a loop"])
    def test_no_second_change_is_overlooked(self, kind: str) -> None:
        def in_the_line_that_waits(todo: list[int]) -> None:
            todo.pop()
            kv.connect(timeout_s=None).put("a", todo.pop())

        def late_in_a_loop(todo: list[int]) -> None:
            for number in range(20):
                if number in (10, 11):
                    todo.pop()
                _ = number
            kv.connect(timeout_s=None).get("a")

        work = late_in_a_loop if kind == "late in a loop" else in_the_line_that_waits
        with pytest.raises(ConfigError, match=f"twice without waiting, near .*, in {work.__name__}"):
            explore(lambda sim: sim.gather(sim.task(work, sim.outside([0] * 50))), members=1, runs=1)

    @pytest.mark.parametrize("call", ["class method", "setter", "method with a cache"])
    def test_every_kind_of_method_is_one_change(self, call: str) -> None:
        def scenario(sim: Sim) -> None:
            def work(mail: Any) -> None:
                kv.connect(timeout_s=None).get("a")
                greeting()
                if call == "setter":
                    mail.latest = "hello"
                else:
                    mail.send() if call == "class method" else mail.greet()

            class Mail:
                sent, ids = set[str](), set[int]()

                @classmethod
                def send(cls) -> None:
                    cls.sent.add("hello")
                    cls.ids.add(1)

                def _set_latest(self, text: str) -> None:
                    self.sent.add(text)
                    self.ids.add(1)

                latest = property(fset=_set_latest)
                del _set_latest

                def greet(self) -> None:
                    self.sent.add(greeting())

            sim.gather(sim.task(work, sim.outside(Mail())))

        assert explore(scenario, members=1, runs=2)["crash_points_tried"] == 1

    def test_one_lies_between_a_tasks_last_change_and_its_result(self) -> None:
        def scenario(sim: Sim) -> None:
            sent = sim.outside(list[object]())
            sim.gather(sim.task(lambda: sent.append(kv.connect(timeout_s=None).get("address"))))
            assert len(sent) == 1

        assert fails_at_a_crash_point(scenario)

    @pytest.mark.parametrize(("marker", "run"), [("scenario", "run 1"), ("task", "the second run")])
    def test_a_kill_that_misses_is_no_pass(self, tmp_path: Path, marker: str, run: str) -> None:
        done = tmp_path / "done"

        def work() -> None:
            if not done.exists():
                kv.connect(timeout_s=None).put("a", 1)
                if marker == "task":
                    done.touch()

        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(work))
            done.touch()

        with pytest.raises(ConfigError, match=f"{run} differs from the first run"):
            explore(scenario, members=1, runs=4)
        assert (
            explore(lambda sim: (done.unlink(missing_ok=True), scenario(sim)), members=1, runs=4)["crash_points_tried"]
            == 2
        )

    def test_a_long_task_has_the_time_to_start_again(self) -> None:
        def work() -> None:
            time.sleep(130)
            kv.connect(timeout_s=None).put("a", 1)

        assert explore(lambda sim: sim.gather(sim.task(work)), members=1, runs=2)["crash_points_tried"] == 1


class TestJobs:
    def test_the_checks_see_the_second_run_and_the_story_and_the_code_have_it(self) -> None:
        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(lambda: ray.get(Teller.remote().add.remote("debits", "credits"))))
            sim.faults.heal()
            assert sim.connect().get("debits") == sim.connect().get("credits"), "money is lost"

        failure = failure_of(scenario, runs=10)
        assert re.search(r"task-1 +\*\* ends with ActorDiedError, so the job is submitted again", str(failure))
        with pytest.raises(AssertionError, match="money is lost"):
            exec(failure.code, {"scenario": scenario})

    def test_rays_error_is_the_finding_if_no_run_succeeds(self) -> None:
        def main() -> None:
            if not kv.connect(timeout_s=None).get("a"):
                Teller.options(name="teller", lifetime="detached", get_if_exists=True).remote()
            ray.get(ray.get_actor("teller").add.remote("a"))

        failure = failure_of(lambda sim: sim.gather(sim.task(main)), runs=12)
        assert "an injected kill has used up the retries" in str(failure)
        assert str(failure).count("so the job is submitted again") == 2

    def test_a_detached_actor_outlives_a_driver_that_is_killed_while_the_actor_starts(self) -> None:
        def main() -> None:
            options = {"name": "teller", "lifetime": "detached", "get_if_exists": True, "max_restarts": -1}
            ray.get(Teller.options(**options, max_task_retries=-1).remote().add.remote("a"))

        tried = explore(lambda sim: sim.gather(sim.task(main)), members=1, runs=10)
        assert tried["crash_points_tried"] == tried["crash_points"] > 0

    def test_each_run_has_all_retries(self, sim: Sim) -> None:
        starts = []
        work = ray.remote(max_retries=1)(lambda: starts.append(1) or sim.faults.kill("task-1"))
        with pytest.raises(WorkerCrashedError):
            sim.gather(sim.task(work))
        assert len(starts) == 3 * 2

    def test_the_programs_own_kill_is_raised_at_once(self, sim: Sim) -> None:
        def main() -> None:
            kv.connect().counter("runs").add()
            ray.kill(teller := Teller.remote())
            ray.get(teller.add.remote("a"))

        with pytest.raises(ActorDiedError):
            sim.gather(sim.task(main))
        assert sim.connect().get("runs") == 1

    @pytest.mark.parametrize("how", ["at most once", "cancelled"])
    def test_a_job_that_must_not_run_again_does_not(self, sim: Sim, how: str) -> None:
        starts = []

        def work() -> int:
            starts.append(1)
            sim.faults.kill("task-1")
            return 1

        if how == "cancelled":
            job = sim.task(ray.remote(max_retries=0)(work))
            sim.sleep(1)
            job.cancel()
        else:
            assert sim.gather(sim.task(work, at_most_once=True)) == [None]
        sim.sleep(5)
        assert starts == [1]

    def test_no_list_has_enough_kills_to_end_every_run(self) -> None:
        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(ray.remote(max_retries=0)(lambda: (kv.connect().put("a", 1), time.sleep(5)))))

        first, outline = first_run(Trial(scenario=scenario, seed=0, options={"members": 1}), AppliedCommands())
        runs = itertools.islice(schedule.trials(first.trial, outline), 400)
        assert max(sum(fault[2:4] == ("kill", "task-1") for fault in run.faults) for run in runs) == 2

    @pytest.mark.slow
    def test_a_remote_function_as_the_driver_is_killed(self) -> None:
        def main() -> None:
            ray.get(Teller.remote().add.remote("a"))
            kv.connect(timeout_s=None).counter("runs").add()

        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(ray.remote(main)))
            sim.faults.heal()
            assert sim.connect().get("runs") == 1

        assert [each[2:] for each in failure_of(scenario, runs=16).faults] == [("kill", "task-1")]
