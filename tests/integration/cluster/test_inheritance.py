"""Tests that a store outlives the placement group and the job that started it."""

from __future__ import annotations

import re
import secrets
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import ray
from ray.util.placement_group import PlacementGroup, placement_group, remove_placement_group
from ray.util.scheduling_strategies import PlacementGroupSchedulingStrategy

from raft_actors import analysis, faults, kv
from raft_actors.cluster.caller.group import Group
from tests.support.cluster.world import (
    FAST,
    REPOSITORY,
    actors_of,
    all_running,
    eventually,
    keeper_of,
    kill_process,
    run_script,
    shutting_down,
)

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]

CONFIG = kv.Config(raft=FAST)


@pytest.fixture
def caught(ray_cluster: None) -> Iterator[tuple[PlacementGroup, PlacementGroupSchedulingStrategy]]:
    """A placement group, and a strategy that captures child tasks and actors, as in Tune, Train and Serve."""
    group = placement_group([{"CPU": 1}])
    assert group.wait(30)
    yield group, PlacementGroupSchedulingStrategy(group, placement_group_capture_child_tasks=True)
    remove_placement_group(group)


def test_a_store_that_is_started_in_a_placement_group_outlives_it(
    group_name: str, data_dir: str, tmp_path: Path, caught: tuple[PlacementGroup, PlacementGroupSchedulingStrategy]
) -> None:
    """The store's recorder and fault injector must survive too."""
    group, strategy = caught

    def trial(name: str, data_dir: str, record_dir: str) -> int:
        config = kv.Config(raft=FAST)
        with kv.start(name, members=1, data_dir=data_dir, config=config, record_dir=record_dir, faults=True) as store:
            faults.connect(name)
            return store.put("k", 1, timeout_s=20.0)

    task = ray.remote(trial).options(num_cpus=1, scheduling_strategy=strategy)
    assert ray.get(task.remote(group_name, data_dir, str(tmp_path / "runs")), timeout=90) > 0
    before = actors_of(group_name)
    assert len(before) == 5
    pid = kv.status(group_name).members[0].pid
    remove_placement_group(group)
    eventually(lambda: ray.util.placement_group_table(group)["state"] == "REMOVED")
    with kv.connect(group_name, timeout_s=20.0) as store:
        assert store.put("k", 2) > 1
    assert actors_of(group_name) == before
    assert kv.status(group_name).members[0].pid == pid


DRIVER = """
import sys, ray, raft_actors
from raft_actors import kv
from tests.support.cluster.world import FAST, NO_FORKS
address, python, home, name = sys.argv[1:]
environment = {"py_executable": python, "env_vars": {"RAFT_ACTORS_HOME": home}}
ray.init(address=address, log_to_driver=False, logging_level="ERROR", runtime_env=environment)

import beside
class Large(beside.Machine):
    ballast = bytes(300_000)

options = {"members": 1, "config": FAST, "runtime_env": NO_FORKS, "start_timeout_s": None}
with raft_actors.start(name + "-large", Large, **options) as group:
    print("COUNTED", group.submit(b"a", timeout_s=20.0))
with kv.start(name, members=1, config=kv.Config(raft=FAST)) as store:
    print("VERSION", store.put("k", 1, timeout_s=20.0))
"""


def test_members_restart_after_the_starting_jobs_environment_is_gone(ray_cluster: None, tmp_path: Path) -> None:
    """The job takes with it its Python executable, its variables, its objects, and the module beside its script."""
    python, home, name = tmp_path / "python.sh", tmp_path / "home", f"g{secrets.token_hex(4)}"
    python.write_text(f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    python.chmod(0o755)
    (tmp_path / "beside.py").write_text("from tests.support.cluster.world import Tally\nclass Machine(Tally): pass\n")
    (tmp_path / "driver.py").write_text(DRIVER)
    with shutting_down(name), shutting_down(f"{name}-large"):
        address = ray.get_runtime_context().gcs_address
        environment = {"PYTHONPATH": str(REPOSITORY)}
        output = run_script(
            tmp_path / "driver.py", address, str(python), str(home), name, environment=environment, timeout_s=240
        )
        assert "COUNTED b'1'" in output
        assert "VERSION" in output
        python.unlink()
        (tmp_path / "beside.py").unlink()
        (before,) = kv.status(name).members
        (large,) = Group(f"{name}-large").status()
        for each in (name, f"{name}-large"):
            ray.kill(keeper_of(each), no_restart=False)
        kill_process(before.pid, before.server_pid, large.pid, large.server_pid)
        (after,) = eventually(lambda: all_running(name))
        assert after.directory_id == before.directory_id
        with kv.connect(name, timeout_s=20.0) as store:
            assert store.get("k") == 1
        with Group(f"{name}-large", timeout_s=100.0) as group:
            assert group.submit(b"a") == b"2"
        kv.shutdown(name)
        with kv.start(name, members=1, data_dir=str(home), config=CONFIG) as store:  # as the variable said
            assert store.get("k", timeout_s=20.0) == 1


JOB_WITHOUT_WORKERS = """
import contextlib, sys, ray
from unittest import mock
from raft_actors import faults, kv
from raft_actors.cluster import nodes
from raft_actors.cluster.caller import restoring, shutdown
from raft_actors.faults import control
from raft_actors.network.actors import find_actor
from raft_actors.network.names import faults_name
from tests.support.cluster.world import FAST, eventually
name, data_dir, folder = sys.argv[1:]
broken = {"py_executable": "false"}  # as under `uv run`, if Ray cannot build the project's environment
ray.init("local", num_cpus=2, include_dashboard=False, log_to_driver=False, logging_level="ERROR", runtime_env=broken)
options = {"members": 1, "data_dir": data_dir, "config": kv.Config(raft=FAST)}

def attempt(label, call, *arguments, **keywords):
    try:
        call(*arguments, **keywords)
    except kv.errors.RaftActorsError as error:
        print(label, error)

attempt("UNWRITABLE", kv.start, name, record_dir="/proc/nowhere", **options)
with kv.start(name, record_dir=f"{folder}/runs", faults=True, **options) as store:
    store.put("k", 1, timeout_s=20.0)
kv.admin.save_snapshot(name, f"{folder}/backup")

nodes.PROBE_TIMEOUT_S = restoring.LAUNCH_TIMEOUT_S = control.DISTRIBUTION_S = control.AGENT_S = 0.5
nodes.survey_from_job.__defaults__ = (0.5,)
delete = shutdown.deletion.delete_data
shutdown.deletion.delete_data = lambda group, data_dir, own, _: delete(group, data_dir, own, 0.5)
with mock.patch.object(control.Faults, "subscribers", side_effect=KeyboardInterrupt):
    with contextlib.suppress(KeyboardInterrupt):
        faults.connect(name)
assert find_actor(faults_name(name)) is not None  # an injector that will never start, whose creator has given up
attempt("FAULTS", faults.connect, name)
eventually(lambda: find_actor(faults_name(name)) is None)
attempt("RESTORE", kv.admin.restore_snapshot, f"{folder}/backup", f"{name}-copy", **options)
attempt("DELETE", kv.shutdown, name, delete_data=True)
attempt("RECOVER", kv.admin.plan_recovery, name, 0, data_dir=data_dir)
"""


def test_a_job_that_can_run_no_task_starts_and_records_a_store(data_dir: str, tmp_path: Path) -> None:
    """The calls that do need a task of the job name its environment, and leave no injector that would never start.

    The job has a Ray of its own, because each worker that fails to start holds up other jobs' workers for a minute.
    """
    (tmp_path / "driver.py").write_text(JOB_WITHOUT_WORKERS)
    environment = {"PYTHONPATH": str(REPOSITORY), "RAFT_ACTORS_HOME": str(tmp_path / "home")}
    output = run_script(tmp_path / "driver.py", "job", data_dir, str(tmp_path), environment=environment, timeout_s=480)
    errors = dict(re.findall(r"(?m)^([A-Z]+) (.*)", output))
    assert "record_dir='/proc/nowhere' cannot be written" in errors["UNWRITABLE"]
    (run,) = (tmp_path / "runs").iterdir()
    assert list(analysis.load_run(run).ops["op"]) == ["put"]
    for call in ("FAULTS", "RESTORE", "DELETE", "RECOVER"):
        assert re.search(r"job's runtime environment \(py_executable\).*RAY_ENABLE_UV_RUN_RUNTIME_ENV=0", errors[call])
