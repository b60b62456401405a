"""Runs short fault experiments on real Ray: those of `raft-kv bench`, and the manual's program with its own drivers."""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil
import pytest
from click.testing import CliRunner

from raft_actors import analysis, faults, kv
from raft_actors.analysis.stats.disturbances import disturbances
from raft_actors.kv.cli.bench_faults import Setup
from raft_actors.kv.cli.bench_load import PlannedCall
from raft_actors.kv.cli.main import cli
from tests.support.cluster.programs import joining_environment
from tests.support.cluster.world import shutting_down
from tests.support.repository.blocks import EXPERIMENTS, SWEEP

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.usefixtures("ray_cluster", "a_real_disk")]


def bench(words: str, tmp_path: Path, exit_code: int = 0) -> tuple[list[dict[str, Any]], analysis.Run, str]:
    """Returns the printed rows, the recorded run and its report."""
    places = [f"--record-dir={tmp_path / 'runs'}", f"--data-dir={tmp_path / 'data'}"]
    result = CliRunner().invoke(cli, ["bench", *words.split(), *places, "--format=json"])
    assert result.exit_code == exit_code, result.output
    assert exit_code or "The history is linearizable" in result.stderr
    (path,) = (tmp_path / "runs").iterdir()
    return json.loads(result.stdout), analysis.load_run(path), (path / "report.html").read_text()


@pytest.mark.slow
@pytest.mark.usefixtures("without_pixels")
def test_a_sweep_has_a_row_for_each_share_even_if_all_calls_are_lost(tmp_path: Path) -> None:
    rows, run, report = bench("--drop 0,1 --seconds 1 --members 1", tmp_path)
    assert [(row["drop"], row["op"]) for row in rows] == [(0, "get"), (0, "put"), (1, "get"), (1, "put")]
    assert all(row["p50_ms"] > 0 for row in rows[:2])
    assert [(row["failed_share"], row["p50_ms"]) for row in rows[2:]] == [(1, None)] * 2
    assert list(run.faults["kind"]) == ["drop", "drop"]
    assert (run.rpcs["outcome"] == "dropped").sum() == analysis.detail(run.faults, "touched").sum()
    assert "drop request=1 reply=1" in report
    assert run.ops.loc[(run.ops["op"] == "get") & (run.ops["status"] == "ok"), "found"].all()
    assert "1,000 of 1,000 keys of the experiment were seen after their last write" in report
    assert analysis.summary(run, "fault")["count"].tolist() == [50, 50]
    # On Ray, the clients of one process share their timeouts unless their labels differ.
    assert run.ops.dropna(subset="fault")["client"].tolist() == ["step-1"] * 50 + ["step-2"] * 50


@pytest.mark.slow
def test_each_dropped_call_has_its_row_although_the_run_ends_before_the_call_fails(tmp_path: Path) -> None:
    with kv.start("drops", data_dir=str(tmp_path / "data"), faults=True, record_dir=str(tmp_path / "runs")) as store:
        try:
            with faults.connect("drops") as inject:
                inject.drop(request=0.1, reply=0.05)
                for number in range(100):
                    store.put("k", number, timeout_s=60)
        finally:
            kv.shutdown("drops", delete_data=True)
    run = analysis.load_run(max((tmp_path / "runs").iterdir()))
    assert (run.rpcs["outcome"] == "dropped").sum() == analysis.detail(run.faults, "touched").sum() > 10


@pytest.mark.slow
def test_rates_and_delays_are_swept_together_on_a_store_with_the_given_setting(tmp_path: Path) -> None:
    words = "--workload put --rate 20,40 --seconds 1 --delay 0,25 --members 1 --raft heartbeat_interval_ms=100"
    rows, run, report = bench(words, tmp_path)
    steps = [(rate, ms, rate) for rate in (20, 40) for ms in (0, 25)]
    assert [(row["rate"], row["delay_ms"], row["count"]) for row in rows] == steps
    assert all(row["p50_ms"] >= 2 * row["delay_ms"] for row in rows)
    assert run.meta["config"]["heartbeat_interval_ms"] == 100
    assert f"<code>raft-kv bench {words}</code>" in report


@pytest.mark.usefixtures("without_pixels")
def test_each_killed_leader_has_its_election_and_its_gap(tmp_path: Path) -> None:
    rows, run, report = bench("--kill-leader 2 --rate 20", tmp_path)
    assert [(row["measure"], row["count"]) for row in rows] == [("elect_ms", 2), ("gap_ms", 2)]
    assert analysis.detail(run.faults, "only").isna().all()
    assert analysis.unavailability(run)["overlaps"].isna().all()
    assert "What the repeated fault cost" in report


@pytest.mark.slow
def test_ctrl_c_gives_the_results_so_far_and_causes_no_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def calls(setup: Setup, rate: float) -> Iterator[PlannedCall]:
        yield from [PlannedCall("put", "a", 1, 0)] * 10
        raise KeyboardInterrupt

    monkeypatch.setattr(Setup, "calls", calls)
    (row,), run, _ = bench("--drop 1,0 --members 1 --timeout 1", tmp_path, exit_code=1)
    assert row["count"] == 10
    assert "ClientClosed" not in set(run.ops["error"])


@pytest.mark.slow
@pytest.mark.usefixtures("without_pixels")
def test_each_seed_and_number_of_members_gets_a_store_on_ray(tmp_path: Path) -> None:
    places = [f"--record-dir={tmp_path / 'runs'}", f"--data-dir={tmp_path / 'data'}"]
    words = ["bench", "--drop=0", "--seconds=1", "--workload=put", "--members=1,2", "--seeds=2", "--format=json"]
    result = CliRunner().invoke(cli, [*words, *places])
    assert result.exit_code == 0, result.output
    assert [(row["members"], row["count"]) for row in json.loads(result.stdout)] == [(1, 100), (2, 100)]
    sizes = {path.name: analysis.load_run(path).meta["cluster_size"] for path in tmp_path.glob("runs/*/members-*")}
    assert sizes == {f"members-{count}-seed-{seed}": count for count in (1, 2) for seed in (0, 1)}
    assert "simulated" not in next(tmp_path.glob("runs/*/report.html")).read_text()


@pytest.mark.slow
def test_seeds_give_the_same_results_as_ray_tasks_and_their_runs_come_here(tmp_path: Path) -> None:
    words = ["bench", "--simulate", "--seeds=2", "--drop=0.1", "--seconds=1", "--format=json"]
    invoke = CliRunner(catch_exceptions=False).invoke
    here = invoke(cli, [*words, f"--record-dir={tmp_path / 'here'}"])
    tasks = invoke(cli, [*words, f"--record-dir={tmp_path / 'tasks'}", "--address=auto"])
    assert (tasks.exit_code, tasks.stdout) == (0, here.stdout), tasks.output
    assert [analysis.load_run(path).meta["seed"] for path in sorted(tmp_path.glob("tasks/*/seed-*"))] == [0, 1]


@pytest.mark.slow
def test_the_manuals_program_prints_and_draws_a_sweep(tmp_path: Path) -> None:
    assert len(SWEEP.read_text().splitlines()) < 50
    program = tmp_path / SWEEP.name
    program.write_text(SWEEP.read_text().replace("    main()", "    main(seconds=2)"))
    printed = subprocess.check_output([sys.executable, program], cwd=tmp_path, env=joining_environment(), text=True)
    rows = [line.split()[1:3] for line in printed.splitlines()[-4:]]
    assert rows == [[share, "16"] for share in ("0.00", "0.01", "0.05", "0.10")]
    assert (tmp_path / "sweep.png").stat().st_size > 10_000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "drawn", "expected"),
    [
        ("value_sizes", "axes.get_lines()[0].get_xdata().tolist()", [100, 10_000, 1_000_000]),
        ("slow_disks", "[line.get_xdata().tolist() for line in axes.get_lines()[::3]]", [[0, 20, 50]] * 2),
        (
            "wan",
            "[line.get_label().split()[1] for line in axes.get_lines() if 'network' in line.get_label()]",
            ["lan", "wan"],
        ),
    ],
    ids=["sizes", "disks", "wan"],
)
def test_ten_lines_of_an_example_draw_their_figure(name: str, drawn: str, expected: object, tmp_path: Path) -> None:
    example = (EXPERIMENTS / f"{name}.py").read_text()
    assert len([line for line in example.partition("ray.init()")[2].splitlines() if line]) <= 10
    program = f"{example}\nimport json\naxes = plt.gca()\nprint(json.dumps({drawn}))"
    environment = joining_environment() | {"RAFT_ACTORS_HOME": str(tmp_path)}
    (store,) = re.findall(r'kv\.start\("(\w+)"', example)
    with shutting_down(store):  # a failed example would leave its store running, and slow later tests
        printed = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=environment, text=True)
    assert json.loads(printed.splitlines()[-1]) == expected


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("stop_s", [4, 0])
def test_stopping_the_bench_and_its_ray_disturbs_that_step_alone(stop_s: int, tmp_path: Path) -> None:
    """Needs a quiet machine: on a busy one, the other steps are disturbed too."""
    words = [
        "bench",
        "--drop=0,0.01,0.05",
        "--seconds=8",
        "--workload=put",
        f"--record-dir={tmp_path}",
        "--format=json",
    ]
    command = [sys.executable, "-m", "raft_actors.kv", *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as running:
        assert running.stderr is not None
        assert any(line.startswith("Step 2 of 3") for line in running.stderr)
        time.sleep(2)
        driver = psutil.Process(running.pid)
        processes = [driver, *driver.children(recursive=True)] if stop_s else []
        try:
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.suspend()
            time.sleep(stop_s)
        finally:
            for process in processes:
                with suppress(psutil.NoSuchProcess):
                    process.resume()
        printed, messages = running.communicate()
    assert running.returncode == 0, messages
    (path,) = tmp_path.iterdir()
    found = disturbances(analysis.load_run(path))
    of_the_stop = found.loc[found["stall_ms"] > 2500, "process"]
    assert sorted(of_the_stop) == (["driver", *["peer"] * 3, *["server"] * 3] if stop_s else [])
    assert [row["warning"] for row in json.loads(printed)] == [None, "disturbed" if stop_s else None, None], printed
    assert ("were disturbed" in (path / "report.html").read_text()) == bool(stop_s)
