"""The demo, small, on real processes: it kills a leader, restarts everything, finds nothing lost."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from raft_actors import analysis
from raft_actors.analysis.wording import number
from raft_actors.kv.app.demo import demo

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def run_small_demo(directory: Path) -> tuple[int, str]:
    arguments = ["--keys=2500", "--seconds=4", "--clients=4"]
    places = [f"--data-dir={directory / 'data'}", f"--record-dir={directory / 'runs'}"]
    result = CliRunner().invoke(demo, arguments + places)
    return result.exit_code, result.output


def test_a_killed_leader_and_a_restart_of_all_lose_nothing(
    ray_cluster: None, a_real_disk: None, tmp_path: Path
) -> None:
    code, output = run_small_demo(tmp_path)
    assert code == 0, output
    assert "nothing lost: 2,500 loaded keys" in output
    assert "NaN" not in output

    (path,) = (tmp_path / "runs").iterdir()
    assert "linearizable: one order of the operations explains all results" in output
    assert f"the run as a page: {path / 'report.html'}" in output
    assert (path / "report.html").stat().st_size > 50_000
    run = analysis.load_run(path)
    assert run.meta["complete"]
    assert set(run.ops["op"]) == {"put_many", "get", "put", "append"}
    assert list(run.faults["kind"]) == ["kill"]
    (kill,) = run.faults.to_dict("records")
    gaps = analysis.leader_gaps(run)
    (change,) = gaps[gaps["t_leader"] > kill["t_start"]].to_dict("records")
    assert change["leader_before"] == kill["target"]
    events = run.events[(run.events["member"] == kill["target"]) & (run.events["kind"] == "state")]
    came_back = events[events["t_event"] > kill["t_start"]]
    assert not came_back.empty
    assert change["leader_after"] != kill["target"] or came_back["t_event"].min() < change["t_leader"]
    assert change["recovered"]
    (cost,) = analysis.unavailability(run).to_dict("records")
    assert f"kill peer {kill['target']} at {kill['t_start'] / 1e9:.1f} s" in output
    assert f"elected {number(cost['elect_ms'])} ms later" in output
    assert f"had no answer, was {number(change['gap_ms'])} ms" in output
    assert "after the kill" not in output, "what a status poll sees is no measure of the fail-over"
