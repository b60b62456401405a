"""The program of "Raft by experiment" that changes members has the same rows on Ray as in a simulation.

With `-s`, the test prints the gaps of both. They depend on the machine's load, so it does not judge them.
"""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import analysis, kv, simulate
from raft_actors.analysis.stats.roles import spans_of
from raft_actors.cluster import recorder
from raft_actors.network.actors import find_actor
from raft_actors.network.names import recorder_name
from tests.support.cluster.world import PATIENCE_S, actors_of, eventually, leader_of
from tests.support.repository.blocks import FAULTS_PAGE, each_block

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.usefixtures("ray_cluster")]

PAGE = FAULTS_PAGE.parents[1] / "raft-by-experiment.md"


def test_the_run_on_ray_shows_the_same_changes(tmp_path: Path) -> None:
    (block,) = [each for each in each_block(PAGE, "python") if "def change_members" in each]
    names: dict[str, Any] = {"__name__": "__main__", "kv": kv, "ray": ray, "time": time}
    exec(block, names)
    with simulate() as sim:
        sim.gather(sim.task(names["write_during_changes"]))
    kv.start(members=3, data_dir=str(tmp_path / "data"), record_dir=str(tmp_path / "runs"))
    try:
        names["write_during_changes"]()
    finally:
        kv.shutdown(delete_data=True)
    (path,) = (tmp_path / "runs").iterdir()
    run = analysis.load_run(path)
    real, simulated = analysis.unavailability(run), analysis.unavailability(sim.run)
    print(f"the median put on Ray took {run.ops['latency_ms'].median():.1f} ms")
    print(real[["kind", "target", "gap_ms", "evidence"]], simulated[["kind", "target", "gap_ms"]], sep="\n")
    assert real["kind"].tolist() == simulated["kind"].tolist() == ["add", "move_leader", "remove"]
    assert "down" not in {
        span.state for member in range(4) for span in spans_of(run, member, run.ops["t_return"].max()) if span.end > 0
    }
    assert (real["gap_ms"] > 0).all()


def test_a_removed_leaders_handover_is_recorded_without_a_periodic_fetch(tmp_path: Path, group_name: str) -> None:
    def stop_fetching(actor: recorder.RunRecorder) -> None:
        actor._stop.set()
        actor._thread.join()
        actor._stop.clear()

    with kv.start(group_name, data_dir=str(tmp_path / "data"), record_dir=str(tmp_path / "runs")) as store:
        store.put("a", 1, timeout_s=PATIENCE_S)
    ray.get(find_actor(recorder_name(group_name)).__ray_call__.remote(stop_fetching), timeout=PATIENCE_S)
    kv.membership(group_name).remove(old := leader_of(group_name), timeout_s=PATIENCE_S)
    eventually(lambda: not any(name.endswith(f":{old}") for name in actors_of(group_name)))
    kv.shutdown(group_name, delete_data=True)
    (path,) = (tmp_path / "runs").iterdir()
    assert analysis.unavailability(analysis.load_run(path))["kind"].tolist() == ["move_leader", "remove"]
