"""`explore` finds, shrinks and reports a failure, and a member that its class has stopped fails a simulation."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import itertools
import json
import operator
import pickle
import random
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raft_actors
import raft_actors.faults
from raft_actors import ConfigError, Counterexample, Durations, OperationError, PeerFailed, RaftConfig, explore, kv
from raft_actors.kv import testing
from raft_actors.simulation.explore import schedule, search
from raft_actors.simulation.explore.machine_check import AppliedCommands
from raft_actors.simulation.explore.outline import first_run
from raft_actors.simulation.explore.trial import Trial
from tests.support.simulation.planted_bugs import BUGS, Bank, CorrectBank, Sim
from tests.support.simulation.published_bugs import PUBLISHED
from tests.support.simulation.repeating import count_repeated

pytestmark = pytest.mark.long

SNAPSHOTS = RaftConfig(snapshot_log_bytes=256)


def failure_of(scenario: Any, **options: Any) -> Counterexample:
    with pytest.raises(Counterexample) as caught:
        explore(scenario, **options)
    assert len(str(caught.value).splitlines()) <= 24 + 42, "the story has up to 42 lines"
    return caught.value


def draw_always(monkeypatch: pytest.MonkeyPatch, *faults: tuple[Any, ...]) -> None:
    monkeypatch.setattr(schedule, "draw_list", lambda *_: list(faults))
    monkeypatch.setattr(schedule, "_aimed_trials", schedule.random_trials)


def idle(sim: Sim, seconds: float) -> None:
    """Lets time pass, after a call that no fault can make fail."""
    sim.connect("ann").submit_get("a")
    sim.sleep(seconds)


def one_put(sim: Sim) -> None:
    sim.sleep(0.1)
    sim.connect("ann").put("a", 1)


def task_after_heal(sim: Sim, use: Callable[[kv.Client], object]) -> None:
    sim.connect(timeout_s=None).put("a", 1)
    sim.faults.heal()
    sim.gather(sim.task(lambda: use(kv.connect(timeout_s=None))))


class Fragile(CorrectBank):
    def apply(self, index: int, command: bytes) -> bytes:
        if command == b"poison":
            raise KeyError("the class's own error")
        return super().apply(index, command)


def test_a_scenario_may_call_check_and_is_not_warned_of_lists_that_miss(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def scenario(sim: Sim) -> None:
        sim.faults.check()
        one_put(sim)
        sim.faults.check()

    draw_always(monkeypatch, (0, 1, "kill", "leader"), (0.01, 0.01, "isolate", "a client that comes only at times"))
    explore(scenario, runs=2)
    assert "skipped" not in caplog.text


class TestFailures:
    def test_a_bug_is_found_and_shrunk_and_a_new_process_repeats_it(self, tmp_path: Path) -> None:
        failure = failure_of(BUGS["retried append"].wrong.scenario, record_dir=str(tmp_path))
        assert isinstance(failure, AssertionError)
        assert str(failure.__cause__) == "an entry is logged twice"
        assert 1 <= len(failure.faults) <= 2
        assert 1 <= failure.runs <= 300
        assert "assert len(entries) == len(set(entries))" in str(failure)
        assert str(failure).endswith(failure.code.rstrip())
        assert [failure.run.path] == list(tmp_path.iterdir())
        assert count_repeated("retried append", [failure]) == 1
        copy = pickle.loads(pickle.dumps(failure))
        assert (copy.code, copy.faults, len(copy.run.faults)) == (failure.code, failure.faults, len(failure.faults))

    def test_shrinking_keeps_the_line_that_failed(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def scenario(sim: Sim) -> None:
            idle(sim, 1)
            kinds = {row["kind"] for row in sim.faults.faults()}
            assert not kinds >= {"pause", "duplicate"}
            assert not kinds

        faults = [(0.1, 1, "pause", "leader"), (0.2, 1, "reorder", 0.3), (0.3, 1, "duplicate", 0.3), (2, 1, "kill", 0)]
        draw_always(monkeypatch, *faults)
        failure = failure_of(scenario, members=1)
        assert [each[2] for each in failure.faults] == ["pause", "duplicate"]
        assert "config" not in failure.code, "the failure needs no snapshots"

    def test_a_call_that_fails_gets_advice_that_works(self, monkeypatch: pytest.MonkeyPatch) -> None:
        draw_always(monkeypatch, (0, 7, "isolate", "ann", {"held": True}))
        failure = failure_of(one_put, members=1)
        assert isinstance(failure.__cause__, OperationError)
        assert "Calls may fail under faults" in str(failure)
        assert "at 0 s, for 6 s: client 'ann' is cut off" in str(failure), "the call's timeout ends at 5.1 s"
        assert "On Ray" not in str(failure)
        tried = explore(lambda sim: sim.connect("ann", timeout_s=None).put("a", 1), members=1, runs=2)
        assert tried == {"runs": 2, "crash_points": 0, "crash_points_tried": 0, "faults": {"isolate": 2}}

    def test_a_lease_that_ends_gets_advice_that_works(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def once(sim: Any) -> None:
            store = sim.connect("ann", timeout_s=None)
            with store.lock("l", ttl_s=5) as held:
                sim.sleep(1)
                store.put("a", 1, fence=held)

        def again(sim: Any) -> None:
            try:
                once(sim)
            except OperationError:
                once(sim)

        draw_always(monkeypatch, (0.5, 9, "isolate", "ann", {"held": True}))
        assert "can outlast a lease, even with timeout_s=None" in str(failure_of(once, members=1))
        assert explore(again, members=1, runs=1)["faults"] == {"isolate": 1}

    def test_a_stopped_member_is_reported_before_the_call_that_failed(self) -> None:
        failure = failure_of(lambda sim: sim.connect().submit(b"poison"), state_machine=Fragile, members=1)
        headline, _, member, own_error, *rest = str(failure).splitlines()
        assert (headline, failure.runs, failure.faults) == ("the scenario fails without any fault", 0, [])
        assert member.startswith("PeerFailed: member 0 was stopped")
        assert "the class's own error" in own_error
        assert "Calls may fail" not in "".join(rest)

    def test_a_stopped_member_is_one_failure_however_the_scenario_ends(self) -> None:
        def scenario(sim: Sim, ending: Exception | None) -> None:
            sim.connect().submit(b"1")
            with contextlib.suppress(OperationError):
                sim.connect().submit(b"poison")
            if ending is not None:
                raise ending

        calm = Trial(scenario=id, seed=0, options={"state_machine": Fragile, "members": 1})
        endings = None, AssertionError(), TimeoutError()
        [symptom] = {replace(calm, scenario=partial(scenario, ending=each)).run().symptom for each in endings}
        assert symptom is not None
        assert symptom[0] is PeerFailed

    def test_a_scenario_that_does_not_repeat_itself_is_not_shrunk(self) -> None:
        numbers = itertools.count()

        def scenario(sim: Sim) -> None:
            idle(sim, 0.1)
            assert next(numbers) != 1

        assert "does not repeat itself" in str(failure_of(scenario, members=1))

    def test_random_is_seeded_for_each_run_and_in_the_code_and_then_restored(self) -> None:
        def scenario(sim: Sim) -> None:
            drawn.append(random.random())
            idle(sim, 0.1 + drawn[-1])
            assert not sim.faults.faults()

        drawn, before = list[float](), random.getstate()
        failure = failure_of(scenario, members=1)
        assert random.getstate() == before
        assert "and still does" in str(failure)
        assert len(set(drawn)) > 1
        with pytest.raises(AssertionError):
            exec(failure.code, {"scenario": scenario})
        random.setstate(before)
        assert drawn[-1] == drawn[-2]

    def test_state_that_outlives_a_run_is_not_taken_for_a_bug(self) -> None:
        seen = []

        def scenario(sim: Sim) -> None:
            idle(sim, 0.1)
            seen.append(sim.now_s)
            assert len(seen) == 1

        assert "does not repeat itself" in str(failure_of(scenario, members=1))

    @pytest.mark.slow
    def test_a_wait_without_end_fails_two_minutes_after_the_faults(self, monkeypatch: pytest.MonkeyPatch) -> None:
        async def wait(sim: Sim) -> None:
            sim.connect().submit_get("a")
            await asyncio.sleep(1)
            if sim.faults.faults():
                await asyncio.Event().wait()

        draw_always(monkeypatch, (0, 7, "reorder", 0.3))
        failure = failure_of(lambda sim: sim.gather(wait(sim)), members=1)
        assert "limit of 121 s" in str(failure)
        assert "wait waits at" in str(failure)

    @pytest.mark.slow
    def test_a_deadlock_takes_two_runs_of_five_minutes_and_a_long_scenario_gets_advice_that_works(self) -> None:
        ends_s = []

        def scenario(sim: Sim) -> None:
            try:
                idle(sim, 301)
            finally:
                ends_s.append(sim.now_s)

        assert "pass a larger time_limit_s to explore" in str(failure_of(scenario, members=1))
        assert ends_s == [300, 300]
        explore(scenario, members=1, runs=1, time_limit_s=3600)

    def test_the_code_has_every_setting_and_pytests_own_failure_counts(self) -> None:
        worlds = []

        def scenario(sim: Sim) -> None:
            worlds.append((sim._world.config, sim._world.durations, sim._limits, sim.now_s))
            pytest.fail("no")

        config = kv.Config(raft=RaftConfig(standby_delay_ms=0), limits=kv.Limits(key_bytes_max=99))
        failure = failure_of(scenario, config=config, durations=Durations(link_ms=(3, 4)), seed=-2, time_limit_s=None)
        with pytest.raises(pytest.fail.Exception):
            exec(failure.code, {"scenario": scenario})
        assert worlds[0] == worlds[-1]

    def test_ctrl_c_while_shrinking_keeps_the_failure(self) -> None:
        numbers = itertools.count()

        def scenario(sim: Sim) -> None:
            idle(sim, 0.1)
            if (number := next(numbers)) == 3:
                raise KeyboardInterrupt
            assert number == 0

        with pytest.raises(KeyboardInterrupt) as caught:
            explore(scenario, members=1)
        assert "sim.faults.play(" in caught.value.__notes__[0]


class TestAiming:
    def test_a_kill_finds_the_gap_between_an_effect_and_the_write_after_it(self) -> None:
        def worker(sent: list[str]) -> None:
            store = kv.connect("mail", timeout_s=None)
            if "sent" not in store:
                time.sleep(0.2)
                sent.append("mail")
                store.put("sent", True)

        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(worker, sent := sim.outside(list[str]()), label="ann"))
            assert len(sent) == 1

        failure = failure_of(scenario, members=1, runs=4)
        assert "task 'ann' is killed, and restarts\nThis can happen on Ray too, but" in str(failure)
        with pytest.raises(AssertionError, match="2 == 1"):
            exec(failure.code, {"scenario": scenario})

    def test_each_write_gets_each_kind_and_only_stale_reads_get_partitions(self) -> None:
        def aimed_kinds(consistency: Any) -> set[tuple[str, float]]:
            def scenario(sim: Sim) -> None:
                store = sim.connect(timeout_s=None, consistency=consistency)
                sim.gather(sim.task(lambda own: (own.put("a", 1), own.get("a")), store))

            first, outline = first_run(Trial(scenario=scenario, seed=0, options={}), AppliedCommands())
            runs = list(itertools.islice(schedule.trials(first.trial, outline), 400))
            aimed = [fault for run in runs if run.seed == 0 for fault in run.faults]
            aimed = [fault for fault in aimed if fault[2] != "pause" or fault[1] > 2.5]  # without the stalls
            assert len(aimed) == len(outline.writes) * (5 if consistency == "stale" else 3)
            assert {run.seed for run in runs} >= set(range(1, 201))
            return {(kind, length_s > 15.45) for _, length_s, kind, *_ in aimed}

        usual = {("isolate", True), ("drop", True), ("pause", True)}
        assert aimed_kinds("linearizable") == usual
        assert aimed_kinds("stale") == usual | {("partition", False)}

    @pytest.mark.slow
    def test_stalls_find_a_race_that_needs_two_late_tasks_and_a_new_process_repeats_it(self) -> None:
        failure = failure_of(PUBLISHED[name := "child of a finished parent"].wrong.scenario, members=1, runs=40)
        assert sorted(each[2:] for each in failure.faults) == [("pause", "adder"), ("pause", "parent")]
        assert count_repeated(name, [failure]) == 1

    def test_stalls_replace_no_run_and_come_at_each_start_read_and_write(self) -> None:
        def work() -> None:
            store = kv.connect()
            store.put("a", store.get("a"))

        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(work, label="ann"), sim.task(time.sleep, 1, label="bob"))

        first, outline = first_run(Trial(scenario=scenario, seed=0, options={}), AppliedCommands())
        assert [point.task for point in outline.stall_points] == ["ann", "bob", "ann", "ann"]
        others = list(itertools.islice(schedule.trials(first.trial, replace(outline, stall_points=[])), 300))
        runs = list(itertools.islice(schedule.trials(first.trial, outline), 400))
        assert [run for run in runs if run in others] == others
        stalls = [fault for run in runs if run not in others for fault in run.faults]
        assert {(round(start_s * 1e6), task) for start_s, _, _, task in stalls} == set(outline.stall_points)
        assert max(length_s for _, length_s, *_ in stalls) <= 2.5

    def test_a_downtime_that_does_not_matter_becomes_a_plain_kill(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(lambda: (kv.connect().counter("starts").add(), time.sleep(1))))
            assert sim.connect().get("starts") == 1

        draw_always(monkeypatch, (0.5, 20, "kill", "task-1", {"stay_down": True}))
        assert [each[2:] for each in failure_of(scenario, members=1).faults] == [("kill", "task-1")]


def new_ledger(*, is_stamped: bool) -> type:
    """A local class is sent to the other processes by value, so they need not import this module, which is slow."""

    class Ledger:
        """A command may name an earlier entry by its index, and a query shows the clock. Both are right."""

        def __init__(self) -> None:
            self.opened: list[list[float]] = []

        def apply(self, index: int, command: bytes) -> bytes:
            now_s = time.time() if is_stamped else 0  # the bug
            if not command:
                self.opened.append([index, now_s])
                return b"%d" % index
            return b"late" if now_s > dict(self.opened)[int(command)] + 60 else b"in time"  # type: ignore[arg-type]

        def query(self, request: bytes) -> bytes:
            return b"%f" % time.time()

        def snapshot(self) -> Iterator[bytes]:
            yield json.dumps(self.opened).encode()

        def restore(self, chunks: Iterator[memoryview]) -> None:
            self.opened = json.loads(b"".join(chunks))

    return Ledger


def name_earlier_entries(sim: Sim) -> None:
    group = sim.connect(timeout_s=None)
    for index in sim.gather(group.aio.submit(b""), group.aio.submit(b""), group.aio.submit(b"")):
        group.submit(index)
    group.query(b"")


def submit_one(sim: Sim) -> None:
    sim.connect(timeout_s=None).submit(b"1")


class TestDeterminism:
    def test_a_clock_in_apply_is_found_and_restore_is_not_blamed(self) -> None:
        failure = failure_of(name_earlier_entries, state_machine=new_ledger(is_stamped=True), members=1, seed=3)
        assert (failure.runs, failure.faults) == (0, [])
        assert "let the caller put times" in str(failure)
        assert "Make snapshot()" not in str(failure)
        assert failure.code.endswith("explore(name_earlier_entries, runs=1, seed=3, state_machine=Ledger, members=1)\n")

    def test_the_commands_keep_their_indexes_and_no_query_is_asked(self) -> None:
        explore(name_earlier_entries, state_machine=new_ledger(is_stamped=False), members=1, runs=1)

    @pytest.mark.slow
    def test_a_class_that_needs_a_patch_fails_with_advice_that_works(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(Fragile, "apply", CorrectBank.apply)
        options: dict[str, Any] = {"state_machine": Fragile, "members": 1, "runs": 1}
        with pytest.raises(Counterexample, match="pass check_determinism=False"):
            explore(lambda sim: sim.connect(timeout_s=None).submit(b"poison"), **options)
        explore(lambda sim: sim.connect(timeout_s=None).submit(b"poison"), check_determinism=False, **options)

    def test_a_class_that_cannot_be_pickled_is_skipped(self) -> None:
        locked = type("Locked", (CorrectBank,), {"lock": threading.Lock()})
        with pytest.warns(RuntimeWarning, match="has not checked that Locked") as caught:
            explore(submit_one, state_machine=locked, members=1, runs=1)
        assert caught[0].filename == __file__

    @pytest.mark.slow
    def test_so_is_one_whose_module_explores(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        (tmp_path / "eager.py").write_text(
            "from raft_actors import explore\n"
            "from tests.support.simulation.planted_bugs import CorrectBank\n"
            "class Eager(CorrectBank): pass\n"
            "explore(lambda sim: sim.connect(timeout_s=None).submit(b'1'), state_machine=Eager, members=1, runs=1)\n"
        )
        monkeypatch.syspath_prepend(tmp_path)
        with pytest.warns(RuntimeWarning, match="explore is called while the class's module is imported"):
            importlib.import_module("eager")
        del sys.modules["eager"]


class TestRuns:
    def test_seeds_share_no_run_and_most_runs_take_snapshots_unless_the_user_decides(self) -> None:
        seen: list[tuple[int, int]] = []

        def scenario(sim: Sim) -> None:
            seen.append((sim._seed, sim._world.config.snapshot_log_bytes))
            idle(sim, 0.01)

        explore(scenario, members=1, runs=20)
        assert sum(log_bytes < 10_000 for _, log_bytes in seen) > 10
        assert [seed for seed, _ in seen[1::2]] == list(range(1, 11))
        explore(scenario, members=1, runs=3, seed=1, config=kv.Config(raft=RaftConfig(snapshot_log_bytes=9999)))
        assert {log_bytes for _, log_bytes in seen[21:]} == {9999}
        assert not {seed for seed, _ in seen[:21]} & {seed for seed, _ in seen[21:]}

    def test_faults_aim_at_the_time_and_the_clients_before_heal(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def scenario(sim: Sim) -> None:
            idle(sim, 2)
            sim.faults.heal()
            sim.connect("checker")
            sim.sleep(1)

        drawn = []
        monkeypatch.setattr(schedule, "draw_list", lambda _, *outline: drawn.append(outline) or [])
        explore(scenario, members=1, runs=1)
        assert drawn == [(["ann"], 1, pytest.approx(2))]

    def test_a_long_search_shows_progress(self, monkeypatch: pytest.MonkeyPatch, capsys: Any) -> None:
        monkeypatch.setattr(search, "QUIET_S", 0)
        explore(lambda sim: idle(sim, 0.01), members=1, runs=2)
        assert "explore after 0 s: searching" in capsys.readouterr().err

    @pytest.mark.parametrize(
        ("scenario", "options", "said"),
        [
            (lambda sim: sim.faults.kill(0), {}, "injects faults itself"),
            (lambda sim: sim.faults.isolate("ann") and one_put(sim), {}, "injects faults itself"),
            (lambda sim: sim.faults.play([(9, 1, "kill", 0)]), {}, "injects faults itself"),
            (lambda sim: sim.faults.heal() or one_put(sim), {}, "no fault could hit it"),
            (lambda sim: sim.connect() and sim.sleep(1), {}, "no simulated client makes a call"),
            (lambda sim: (sim.sleep(1), sim.faults.heal(), one_put(sim)), {}, "no simulated client makes a call"),
            (lambda sim: one_put(sim) or sim.task(kv.connect), {}, "no task has begun"),
            (lambda sim: (one_put(sim), sim.task(kv.connect), sim.faults.heal(), sim.sleep(1)), {}, "no task has"),
            (lambda sim: task_after_heal(sim, lambda store: store.put("a", 2)), {}, "no task calls it before heal"),
            (lambda sim: task_after_heal(sim, lambda store: store.lock("a").acquire()), {}, "no task calls it before"),
            (
                lambda sim: sim.task(time.sleep, 1) and task_after_heal(sim, lambda s: s.delete("a")),
                {},
                "no task calls",
            ),
            (lambda sim: one_put(sim) or asyncio.sleep(1), {}, "whose body has not run"),
            (lambda sim: one_put(sim) or (each for each in "ab"), {}, "whose body has not run"),
            (asyncio.sleep, {}, "an async function"),
            (one_put, {"runs": 0}, "runs=0"),
            (one_put, {"seed": "7"}, "whole number"),
            (one_put, {"config": {}}, "not a raft_actors.RaftConfig"),
        ],
    )
    def test_a_mistake_is_no_counterexample(self, scenario: Any, options: dict[str, Any], said: str) -> None:
        with pytest.raises(ConfigError, match=said):
            explore(scenario, members=1, **options)

    def test_a_task_that_only_reads_may_come_after_heal(self) -> None:
        def check(store: kv.Client) -> None:
            with store.watch("a") as changes, store.transaction() as t:
                assert next(changes).value == t.get("a") == store.wait_for("a") == store.scan()["a"]

        explore(lambda sim: task_after_heal(sim, check), members=1, runs=1)

    def test_a_task_that_writes_may_come_after_heal_if_one_has_called_before(self) -> None:
        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(lambda: kv.connect(timeout_s=None).get("a")))
            task_after_heal(sim, lambda store: store.put("a", 2))

        explore(scenario, members=1, runs=1)


def in_a_thread(call: Callable[[], object]) -> None:
    """Swallows the call's error."""
    with ThreadPoolExecutor(1) as pool:
        pool.submit(call)


class TestEscapes:
    @pytest.mark.parametrize("run", [operator.call, in_a_thread])
    @pytest.mark.parametrize(
        "call",
        [
            lambda: kv.connect("jobs").put("a", 1),
            lambda: kv.start("jobs").put("a", 1),
            lambda: kv.Client("jobs").put("a", 1),
            lambda: kv.shutdown("jobs"),
            lambda: kv.admin.restore_snapshot("jobs.backup", "jobs"),
            lambda: kv.admin.recover_from_archive("jobs"),
            lambda: kv.admin.delete_archive("jobs", storage_path="no-such-archive"),
            lambda: raft_actors.connect("jobs"),
            lambda: raft_actors.start("jobs", Bank),
            lambda: raft_actors.Group("jobs"),
            lambda: raft_actors.faults.connect("jobs"),
        ],
    )
    def test_no_call_reaches_another_store(self, call: Callable[[], object], run: Any) -> None:
        with testing.memory_store("jobs") as store:
            with pytest.raises(ConfigError, match=r"not simulated.*sim\.task"):
                explore(lambda sim: one_put(sim) or run(call), members=1)
            assert "a" not in store

    def test_a_task_reaches_none_either_and_plain_simulate_keeps_them(self) -> None:
        def scenario(sim: Sim) -> None:
            sim.gather(sim.task(lambda: kv.connect("jobs", timeout_s=None).put("a", 1)))

        with testing.memory_store("jobs") as store:
            explore(scenario, members=1, runs=1)
            with raft_actors.simulate(members=1) as sim:
                scenario(sim)
                kv.connect("jobs").put("b", 1)
            assert store.scan() == {"b": 1}

    @pytest.mark.parametrize(
        "run",
        [
            lambda _, use: use(),
            lambda _, use: in_a_thread(use),
            lambda sim, use: sim.gather(sim.task(use)),
            lambda sim, use: sim.gather(sim.task(lambda: in_a_thread(use))),
        ],
    )
    @pytest.mark.parametrize(
        "call",
        [
            lambda store: store.put("a", 1),
            lambda store: store.submit_put("a", 1).result(),
            lambda store: asyncio.run(store.aio.put("a", 1)),
            lambda store: store.queue("a").put(1),
            lambda store: store.lock("a").acquire(),
            lambda store: store.watch("a", since=0),
        ],
    )
    def test_nor_through_a_client_from_before_the_search(self, call: Callable[[kv.Client], object], run: Any) -> None:
        """A worker's module may keep its client in a global or a cache."""
        with testing.memory_store("jobs") as store:
            with pytest.raises(ConfigError, match=r"not simulated.*global or a cache"):
                explore(lambda sim: one_put(sim) or run(sim, lambda: call(store)), members=1, runs=1)
            assert store.scan() == {}

    def test_a_threads_call_fails_the_run_although_its_error_is_swallowed(self) -> None:
        def scenario(sim: Sim) -> None:
            (store := sim.connect()).put("a", 1)
            in_a_thread(lambda: store.put("a", 2))

        with pytest.raises(ConfigError, match=r"another thread.*sim\.task"):
            explore(scenario, members=1)

    def test_a_thread_may_read_whether_a_lease_is_alive(self) -> None:
        def scenario(sim: Sim) -> None:
            lease = sim.connect(timeout_s=None).lease()
            with ThreadPoolExecutor(1) as pool:
                assert pool.submit(lambda: lease.alive).result() == lease.alive

        explore(scenario, members=1, runs=1)


def restart_a_follower_and_repeat_a_transfer(sim: Sim) -> None:
    group = sim.connect()
    for number in range(20):
        group.submit(b"%d" % number)
    sim.sleep(1.5)
    sim.faults.kill("follower")
    assert group.submit(b"0") == b"20"


class TestStoppedMembers:
    def test_a_follower_that_restores_a_faulty_snapshot_fails_the_block(self) -> None:
        suspects = "was stopped: .*snapshot and restore.*replace the member"
        with (
            pytest.raises(PeerFailed, match=suspects),
            raft_actors.simulate(state_machine=Bank, config=SNAPSHOTS) as sim,
        ):
            restart_a_follower_and_repeat_a_transfer(sim)
        assert len(sim.run.ops) == 21
        sim.close()

    def test_a_kill_does_not_and_the_comparison_is_in_no_run(self) -> None:
        with raft_actors.simulate(state_machine=CorrectBank, config=SNAPSHOTS) as sim:
            restart_a_follower_and_repeat_a_transfer(sim)
            ended_s = sim.now_s
        assert sim.now_s == pytest.approx(ended_s, abs=0.01)
        assert sim.run.samples["t_sample"].max() <= 1e9 * sim.now_s
        assert not sim.run.gaps

    def test_two_members_that_disagree_fail_it_although_neither_is_stopped(self) -> None:
        numbers = itertools.count()

        class Erratic(Bank):
            def apply(self, index: int, command: bytes) -> bytes:
                return b"%d" % next(numbers)

        with pytest.raises(PeerFailed, match="no majority"), raft_actors.simulate(2, state_machine=Erratic) as sim:
            sim.connect().submit(b"")

    def test_an_apply_that_raises_is_the_cause(self) -> None:
        def program() -> None:
            with raft_actors.simulate(state_machine=Fragile) as sim, pytest.raises(OperationError):
                sim.connect().submit(b"poison", timeout_s=1)

        with pytest.raises(PeerFailed, match="KeyError in apply") as caught:
            program()
        assert isinstance(caught.value.__cause__, KeyError)

    def test_the_users_own_exception_is_not_hidden(self) -> None:
        with pytest.raises(OperationError) as caught, raft_actors.simulate(state_machine=Fragile) as sim:
            sim.connect().submit(b"poison", timeout_s=1)
        assert "PeerFailed: member 0 was stopped" in caught.value.__notes__[0]

    @pytest.mark.parametrize("method", ["snapshot", "restore"])
    def test_a_snapshot_or_a_restore_that_raises_fails_the_block(self, method: str) -> None:
        def fail(*_: object) -> Iterator[bytes]:
            raise KeyError(method)

        machine = type("Broken", (CorrectBank,), {method: fail})
        with (
            pytest.raises((PeerFailed, RuntimeError), match="KeyError") as caught,
            raft_actors.simulate(state_machine=machine, config=SNAPSHOTS) as sim,
        ):
            restart_a_follower_and_repeat_a_transfer(sim)
        assert caught.value.__cause__.args == (method,)
