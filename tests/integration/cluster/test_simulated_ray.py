"""A simulation beside a connected Ray leaves that Ray alone, and the table of like_ray.py has Ray's outcomes."""

from __future__ import annotations

import asyncio
import contextlib
import operator
import subprocess
import sys
from pathlib import Path
from typing import Any

import psutil
import pytest
import ray

from raft_actors import ConfigError, UnsupportedEnvironment, explore, simulate
from tests.support.cluster.world import PATIENCE_S, eventually
from tests.support.simulation.like_ray import CASES, ORPHAN_SURVIVES, Log
from tests.support.simulation.planted_bugs import Sim

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.usefixtures("ray_cluster")]


class Witness:
    def __init__(self) -> None:
        self.calls = 0

    def call(self) -> int:
        self.calls += 1
        return self.calls


def new_witness(name: str) -> Any:
    witness = ray.remote(Witness).options(name=name, num_cpus=0).remote()
    ray.get(witness.call.remote(), timeout=PATIENCE_S)
    return witness


def test_no_call_reaches_the_connected_ray() -> None:
    witness, ref, context = new_witness("witness"), ray.put(1), ray.get_runtime_context()

    async def await_ref() -> None:
        await ref

    calls = [
        witness.call.remote,
        lambda: ray.kill(witness),
        lambda: ray.get(ref),
        lambda: ray.wait([ref]),
        lambda: asyncio.run(await_ref()),
        ref.future,
        lambda: ray.remote(lambda actor: actor.call.remote()).remote(witness),
        context.get_job_id,
        ray.nodes,
    ]
    for call in calls:

        def scenario(sim: Sim, call: Any = call) -> None:
            sim.connect().put("a", 1)
            with contextlib.suppress(UnsupportedEnvironment):
                sim.gather(sim.task(operator.call, call))

        with pytest.raises(ConfigError, match="is not simulated"):
            explore(scenario, members=1, runs=1)

    def by_name() -> None:
        with contextlib.suppress(UnsupportedEnvironment, ValueError):
            ray.get_actor("witness").call.remote()
        with contextlib.suppress(UnsupportedEnvironment):
            ray.shutdown()

    with simulate(members=1) as sim:
        sim.gather(sim.task(by_name))
        assert ray.get(witness.call.remote(), timeout=PATIENCE_S) == 2, "outside the tasks, Ray is real"


def test_a_real_handle_may_be_freed_in_a_task() -> None:
    held = [new_witness("freed"), ray.put(1)]

    with simulate(members=1) as sim:
        sim.gather(sim.task(held.clear))
    assert sim._time.misuse is None
    eventually(lambda: "freed" not in ray.util.list_named_actors())


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize("name", CASES)
def test_ray_gives_the_outcome_in_the_table_timing_sensitive(name: str, tmp_path: Path) -> None:
    """The programs give Ray a minute for each step."""
    assert CASES[name].program(Log(tmp_path / "log")) == CASES[name].outcome


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize("lifetime", ORPHAN_SURVIVES)
def test_ray_ends_what_a_finished_task_has_started_with_the_job(lifetime: str | None, tmp_path: Path) -> None:
    log = Log(tmp_path / "log")
    driver = (
        "import pathlib, ray; from tests.support.simulation.like_ray import Log, job_with_an_orphan\n"
        f"ray.init(address={ray.get_runtime_context().gcs_address!r})\n"
        f"job_with_an_orphan(Log(pathlib.Path({str(log.path)!r})), {lifetime!r})"
    )
    subprocess.run([sys.executable, "-c", driver], cwd=Path(__file__).parents[3], check=True, timeout=200)
    try:
        if ORPHAN_SURVIVES[lifetime]:
            assert log.until("tick", log.count("tick") + 60)
        else:
            eventually(lambda: not psutil.pid_exists(int(log.all()[0])))
    finally:
        log.add("end")
        with contextlib.suppress(ValueError):
            ray.kill(ray.get_actor("starter", f"orphan-{lifetime}"))


@pytest.mark.slow
def test_a_real_task_may_explore_a_ray_program() -> None:
    """Ray tasks can share a long search. The worker must still be able to send its result, and to call Ray."""

    def search() -> tuple[int, int]:
        def main() -> None:
            assert ray.get(ray.remote(lambda: 1).remote()) == 1

        runs = explore(lambda sim: sim.gather(sim.task(main)), members=1, runs=4)["runs"]
        return runs, ray.get(ray.put(1))

    assert ray.get(ray.remote(max_calls=1)(search).remote(), timeout=PATIENCE_S) == (4, 1)
