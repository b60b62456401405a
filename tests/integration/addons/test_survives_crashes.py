"""`kv.testing.assert_survives_crashes` on real Ray: it finds lost state, passes sound classes, and leaves nothing."""

from __future__ import annotations

import os
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import kv
from raft_actors.backends import CRASH_TEST_PREFIX
from raft_actors.network.actors import actor_names
from tests.support.addons import crash_subjects as subjects
from tests.support.addons.crash_subjects import three_steps
from tests.support.cluster.world import FAST, PATIENCE_S, eventually
from tests.support.repository.blocks import DURABLE_PAGE, blocks, each_block

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CONFIG = kv.Config(raft=FAST)
survives = partial(kv.testing.assert_survives_crashes, config=CONFIG, timeout_s=PATIENCE_S)


def failure_of(cls: Any, scenario: Callable[[Any], Any], **options: Any) -> kv.testing.CrashTestFailed:
    with pytest.raises(kv.testing.CrashTestFailed) as raised:
        survives(cls, scenario, **options)
    print(raised.value)
    return raised.value


@pytest.fixture(autouse=True)
def nothing_is_left(ray_cluster: None, tmp_path_factory: pytest.TempPathFactory, monkeypatch: Any) -> Iterator[None]:
    folder = tmp_path_factory.mktemp("left")
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    yield
    eventually(lambda: CRASH_TEST_PREFIX not in str(ray.util.list_named_actors(all_namespaces=True)))
    assert list(folder.iterdir()) == []


@pytest.mark.usefixtures("forked_drivers")
def test_a_global_random_seed_is_found_with_its_crash_point_and_attribute() -> None:
    failure = failure_of(subjects.GlobalSeed, three_steps, max_crashes=1, seed=1)
    assert (failure.kind, failure.crash_point) == ("difference", "after commit 2, in step()")
    assert "result[1] is 0.26" in str(failure)
    assert "After the scenario, self.total is" in str(failure)
    assert "call it with kv.send. Or mark its method with @kv.once" in str(failure)


@pytest.mark.slow
@pytest.mark.usefixtures("forked_drivers")
def test_a_transient_attribute_is_a_suspect_and_passes_once_it_is_saved() -> None:
    def stepper(*transient: str) -> type:
        @kv.durable(transient=transient)
        class Stepper:
            def __init__(self) -> None:
                self.steps, self.calls = 0, 0

            def step(self) -> int:
                self.steps, self.calls = self.steps + 1, self.calls + 1
                return self.steps

        return Stepper

    options = {"max_crashes": 1, "seed": 1}
    assert "transient attributes (self.steps)" in str(failure_of(stepper("steps"), three_steps, **options))
    assert survives(stepper(), three_steps, **options)


@pytest.mark.slow
def test_each_run_has_fresh_state_and_names_and_never_reaches_the_real_store() -> None:
    def scenario(parent: Any) -> None:
        assert three_steps(parent) == [[1], [1, 2], [1, 2, 3]]
        store = kv.start(subjects.REAL_STORE, storage_path="/no/such/folder")
        assert store.queue("steps").qsize() == 3
        assert ray.get(ray.remote(lambda: real.counter("runs").add(1)).remote()) == 1
        kv.shutdown(subjects.REAL_STORE, delete_data=True)
        with pytest.raises(kv.ConfigError, match="inside assert_survives_crashes"):
            kv.admin.recover_from_archive(subjects.REAL_STORE)
        ray.get(ray.util.placement_group([{"CPU": 0.01}], name="kept", lifetime="detached").ready())

    lines: list[str] = []
    with kv.testing.ray_store(subjects.REAL_STORE, members=1, config=CONFIG) as real:
        assert len(survives(subjects.Parent, scenario, max_crashes=1, on_progress=lines.append)) == 1
        assert (real.count(""), real.names()) == (0, [])
    assert "Parent: the class uses kv.atomic, kv.enqueue or kv.send, so the durable class is the reference" in lines
    assert {row["state"] for row in ray.util.placement_group_table().values() if row["name"] == "kept"} == {"REMOVED"}


@pytest.mark.slow
@pytest.mark.usefixtures("forked_drivers")
def test_a_start_in_a_run_is_checked_and_its_limits_apply_unless_the_test_has_others() -> None:
    def scenario(actor: Any) -> None:
        with pytest.raises(kv.ConfigError, match="members=99"):
            kv.start("jobs", members=99)
        kv.start("jobs", config=kv.Config(limits=kv.Limits(value_bytes_max=2**21))).put("large", bytes(2**21))
        three_steps(actor)

    assert survives(subjects.OwnSeed, scenario, max_crashes=1, compare_with_plain=False)
    with pytest.raises(kv.ConfigError, match="value_bytes_max: given 2097152, running 4194304"):
        survives(subjects.OwnSeed, scenario, config=kv.Config(raft=FAST, limits=kv.Limits(value_bytes_max=2**22)))


@pytest.mark.slow
@pytest.mark.usefixtures("forked_drivers")
def test_containers_that_are_saved_as_diffs_pass() -> None:
    @dataclass(frozen=True)
    class Visit:
        page: int

    @kv.durable
    class Visits:
        def __init__(self) -> None:
            self.log, self.nested = [*range(10_000)], {"seen": set(range(10_000))}

        def step(self) -> Any:
            self.log.append(Visit(page := self.log.pop(0)))
            self.nested["seen"].remove(page)
            return len(self.nested["seen"]), [each.page for each in self.log if type(each) is Visit]

    assert len(survives(Visits, three_steps, max_crashes=2, seed=1)) == 2


@pytest.mark.slow
@pytest.mark.usefixtures("forked_drivers")
class TestOutsideCI:
    def test_a_count_in_a_global_is_found_although_no_call_commits(self) -> None:
        failure = failure_of(subjects.GlobalCount, three_steps)
        assert failure.crash_point == "at the end of read-only call 2, in step()"
        assert "result[1] is 1, and should be 2" in str(failure)

    def test_a_seed_in_an_attribute_survives(self) -> None:
        assert survives(subjects.OwnSeed, three_steps, max_crashes=1, seed=1) == ["after commit 2, in step()"]

    def test_an_interrupted_call_fails_even_if_the_scenario_catches_the_error(self) -> None:
        failure = failure_of(subjects.Slots, subjects.use_a_slot)
        assert failure.kind == "interrupted"
        assert "work() raised kv.Interrupted" in str(failure)

    def test_a_slot_that_is_given_back_in_finally_is_found(self) -> None:
        failure = failure_of(subjects.Slots, subjects.use_a_slot, allow_interrupted=True)
        assert failure.kind == "difference"
        assert "self.free is 0, and should be 1" in str(failure)

    def test_a_resumable_method_with_a_repair_survives(self) -> None:
        assert "work()" in str(survives(subjects.RepairedSlots, subjects.use_a_slot, max_crashes=4, seed=1))

    def test_a_loop_with_a_child_survives(self) -> None:
        assert "step()" in str(survives(subjects.Training, three_steps, max_crashes=3, seed=1))

    @pytest.mark.parametrize("cls", [subjects.Stream, subjects.AsyncStream])
    def test_a_resumable_stream_survives_and_a_changing_one_is_interrupted(self, cls: type) -> None:
        failure = failure_of(cls, subjects.read_and_drain, max_crashes=2, seed=1)
        assert (failure.kind, failure.crash_point) == ("interrupted", "after commit 2, in drain()")

    def test_a_hang_lists_the_open_calls(self) -> None:
        def scenario(slots: Any) -> None:
            subjects.use_a_slot(slots)
            ray.get(slots.work.remote())

        failure = failure_of(subjects.Slots, scenario, allow_interrupted=True, timeout_s=20)
        assert (failure.kind, failure.crash_point is not None) == ("hang", True)
        assert "Open calls: work()." in str(failure)
        assert str(failure).count("ray.get(slots.work.remote())") == 1

    def test_plain_runs_that_disagree_are_reported_as_that(self) -> None:
        failure = failure_of(subjects.Tracker, lambda _: os.getpid(), args=lambda: (ray.put(5),))
        assert failure.kind == "nondeterministic"

    def test_a_result_with_a_reference_is_rejected(self) -> None:
        failure = failure_of(subjects.Tracker, lambda tracker: [tracker.report.remote()], kwargs={"total": 5})
        assert "return values, as from ray.get" in str(failure)

    def test_the_users_own_options_are_kept(self) -> None:
        failure = failure_of(ray.remote(max_restarts=0)(subjects.OwnSeed), three_steps, max_crashes=1)
        assert "neither max_restarts nor max_task_retries is 0" in str(failure)

    def test_a_held_lock_does_not_reach_the_next_run(self) -> None:
        async def scenario(actor: Any) -> Any:
            lock = kv.connect().aio.lock("held", ttl_s=600)
            assert not await lock.locked()
            await lock.acquire()
            return await actor.step.remote()

        assert survives(subjects.OwnSeed, scenario, max_crashes=1, compare_with_plain=False)

    def test_the_store_of_a_killed_test_is_removed_by_the_next(self, data_dir: str) -> None:
        kv.start(CRASH_TEST_PREFIX + "abandoned", members=1, data_dir=data_dir, config=CONFIG).close()
        assert "process has exited" in str(failure_of(subjects.OwnSeed, lambda _: os._exit(3)))
        assert "abandoned" not in str(actor_names())


SOUND_CLASS = """
import ray
from raft_actors import kv


@ray.remote
@kv.durable(store="prod")
class Tracker:
    def __init__(self, total):
        self.total = total
        self.done = []

    def finish(self, task):
        self.done.append(task)

    def report(self):
        return sorted(self.done), self.total - len(self.done)


def scenario(tracker):
    ray.get([tracker.finish.remote(task) for task in "ab"])
    return ray.get(tracker.report.remote())


def test_tracker_survives():
    kv.testing.assert_survives_crashes(Tracker, scenario, args=(5,))
"""
PROGRESS = """\
Tracker: starting a store for the test
Tracker: the plain class
Tracker: the durable class, without a crash
Tracker: crash 1 of 7: before commit 1, in __init__()
Tracker: crash 2 of 7: after commit 1, in __init__()
Tracker: crash 3 of 7: before commit 2, in finish('a')
Tracker: crash 4 of 7: after commit 2, in finish('a')
Tracker: crash 5 of 7: before commit 3, in finish('b')
Tracker: crash 6 of 7: after commit 3, in finish('b')
Tracker: crash 7 of 7: at the end of read-only call 1, in report()
Tracker: passed; 7 of 7 crash points were tested
"""


@pytest.mark.slow
@pytest.mark.parametrize(("test", "import_mode"), [("tracker", "prepend"), ("sampler", "importlib")])
def test_a_sound_class_passes_and_the_guides_class_fails_as_shown(test: str, import_mode: str, tmp_path: Path) -> None:
    """This pytest starts a Ray of its own, whose workers do not have the test's folder on their path."""
    (tmp_path / "checks").mkdir()
    (tmp_path / "checks" / "test_crashes.py").write_text(blocks(DURABLE_PAGE, "py") + SOUND_CLASS)
    command = [sys.executable, "-m", "pytest", "-s", "-k", f"test_{test}", f"--import-mode={import_mode}", "checks"]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    output = ended.stdout + ended.stderr
    assert ended.returncode == (test == "sampler"), output
    expected = (PROGRESS if test == "tracker" else each_block(DURABLE_PAGE, "output")[0]).splitlines()
    assert [line for line in expected if line not in output] == [], output


WITH_RUNTIME_ENV = """
import os, pathlib, ray
from raft_actors import kv

@kv.durable
class Reader:
    def read(self):
        return os.environ["COLOUR"], pathlib.Path("note.txt").read_text()

def scenario(reader):
    assert ray.get(reader.read.remote()) == ("red", "sent")

ray.init(runtime_env={"env_vars": {"COLOUR": "red"}, "working_dir": "app"})
kv.testing.assert_survives_crashes(Reader, scenario, max_crashes=1, compare_with_plain=False)
"""


@pytest.mark.slow
def test_the_runs_get_the_runtime_environment_of_the_tests_job(tmp_path: Path) -> None:
    (tmp_path / "app").mkdir()
    (tmp_path / "app" / "note.txt").write_text("sent")
    variables = {**os.environ, "RAY_ADDRESS": ray.get_runtime_context().gcs_address}
    subprocess.run([sys.executable, "-c", WITH_RUNTIME_ENV], cwd=tmp_path, env=variables, check=True)


@pytest.mark.slow
@pytest.mark.usefixtures("forked_drivers")
def test_write_behind_is_turned_off_and_the_test_says_so_and_supplies_a_name() -> None:
    @kv.durable(write_behind_s=3600, across_jobs=True)
    class Steps:
        count = 0

        def step(self) -> int:
            self.count += 1
            return self.count

    def scenario(steps: Any) -> Any:
        with kv.committed(steps):
            return three_steps(steps)

    lines: list[str] = []
    assert survives(Steps, scenario, max_crashes=1, seed=1, on_progress=lines.append) == ["after commit 2, in step()"]
    assert "write-behind is off" in lines[0]
