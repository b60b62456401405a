"""`raft-kv bench --simulate`: the experiments in virtual time, for one seed and for several."""

from __future__ import annotations

import json
import os
import pickle
import select
import signal
import subprocess
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import chdir
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import matplotlib.pyplot as plt
import pandas as pd
import psutil
import pytest
from click.testing import CliRunner, Result
from matplotlib.text import Text

from raft_actors import analysis
from raft_actors.analysis.plots import seeds_report
from raft_actors.analysis.stats.seeds import table_of_seeds, with_ranges
from raft_actors.cluster.recording import record_dir
from raft_actors.kv.cli import bench_faults, bench_load, bench_results, bench_seeds, bench_simulated
from raft_actors.kv.cli.main import cli
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import points_of
from tests.support.kv.waiters import until
from tests.support.other_user import NOBODY, needs_other_user
from tests.support.repository.blocks import EXPERIMENTS

pytestmark = pytest.mark.long

TINY = "--drop 0 --seconds 0.1 --members 1"


@pytest.fixture(autouse=True)
def _one_core_and_few_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench_seeds, "cpu_count", lambda: 1)
    monkeypatch.setattr(bench_load, "KEYS_MAX", 10)


@pytest.fixture
def figures(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """The figures of the seeds' reports. Nothing is rendered, which would be most of a test's time."""
    drawn: list[Any] = []
    monkeypatch.setattr(analysis, "write_report", Mock())
    monkeypatch.setattr(seeds_report, "picture", lambda _, figure, alt: drawn.append(figure))
    return drawn


@pytest.fixture
def no_figures(figures: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench_results, "_plot_seeds", Mock())


def bench(words: str, runs: Path, exit_code: int = 0) -> Result:
    result = CliRunner().invoke(cli, [*words.split(), f"--record-dir={runs}", "--format=json"])
    assert result.exit_code == exit_code, result.output
    return result


def test_seeds_are_pooled_and_each_run_names_the_command_that_repeats_it(tmp_path: Path, figures: list[Any]) -> None:
    words = "bench --simulate --seed 4 --seeds 2 --drop 0,0.2 --seconds 3 --rate 20 --members 1"
    result = bench(words, tmp_path / "runs")
    runs = [analysis.load_run(path) for path in sorted(tmp_path.glob("runs/*/seed-*"))]
    assert [run.meta["seed"] for run in runs] == [4, 5]
    pooled = analysis.summary(analysis.concat(dict(enumerate(runs))), ["fault", "op"])
    printed = pd.DataFrame(json.loads(result.stdout))
    assert list(zip(printed["drop"], printed["op"], strict=True)) == [*product((0, 0.2), ("get", "put"))]
    for name in ("count", "p50_low_ms", "p50_ms", "p50_high_ms"):
        assert list(printed[name]) == pytest.approx(list(pooled[name]))
    assert "--simulate --seed 4 --seeds 2</code>" in next(tmp_path.glob("runs/*/report.html")).read_text()

    with chdir(tmp_path):
        exec((EXPERIMENTS / "seeds.py").read_text(), {})
    assert points_of(plt.gca().get_lines()[1]) == points_of(figures[0].axes[0].get_lines()[1])
    plt.close()

    (line,) = analysis.detail(runs[1].events, "line").dropna()
    bench(line.removeprefix("raft-kv "), tmp_path / "again")
    again = analysis.load_run(next(tmp_path.glob("again/*")))
    for frame in ("ops", "rpcs", "events", "faults", "samples"):
        pd.testing.assert_frame_equal(getattr(again, frame), getattr(runs[1], frame))


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["--drop 0,0.1 --seconds 0.2 --workload put", "--kill-leader 1 --rate 10"])
def test_each_number_of_members_has_its_rows_its_curves_and_its_runs(
    fault: str, tmp_path: Path, figures: list[Any]
) -> None:
    rows = json.loads(bench(f"bench --simulate {fault} --members 3,5", tmp_path).stdout)
    assert [row["members"] for row in rows] == [3, 3, 5, 5]
    shown = " ".join(text.get_text() for text in figures[0].findobj(Text))
    assert ("members=3" in shown, "members=5" in shown) == (True, True)
    run = analysis.load_run(next(tmp_path.glob("*/members-5-seed-0")))
    (line,) = analysis.detail(run.events, "line").dropna()
    assert (run.meta["cluster_size"], line.endswith("--members 5 --simulate --seed 0")) == (5, True)


@pytest.fixture
def traffic(tmp_path: Path) -> Path:
    """A run of a store that had the key "old"."""
    calls = [("get", "old", 300), ("append", "log", 5), ("get", "log", 5), ("delete", "old", None)]
    with RunWriter(tmp_path / "traffic", RunFacts(cluster_size=3)) as writer:
        for number, (op, key, size) in enumerate(calls):
            row = {"op_id": f"{number}", "client": "c", "op": op, "key": key, "status": "ok", "value_size": size}
            writer.record("ops", row | {"t_invoke": number * 10**8})
    return tmp_path / "traffic"


@pytest.mark.usefixtures("figures")
def test_each_step_replays_the_run_once_and_finds_the_same_keys(traffic: Path, tmp_path: Path) -> None:
    result = bench(f"bench --simulate --drop 0,0.05 --members 1 --replay {traffic}", tmp_path / "runs")
    counts = [(row["op"], row["count"]) for row in json.loads(result.stdout)]
    assert counts == [("append", 1), ("delete", 1), ("get", 2)] * 2
    run = analysis.load_run(next(tmp_path.glob("runs/*")))
    sizes = list(run.ops.dropna(subset="fault").query("op == 'get'")["value_size"])
    assert (sizes[:2] == sizes[2:], sizes[0] >= 300) == (True, True)
    assert list(run.ops["key"][-2:]) == ["replay/old", "replay/log"], "the keys are read back"
    assert f"--replay {traffic} " in analysis.detail(run.events, "line").dropna().item()


@pytest.mark.slow
@pytest.mark.usefixtures("figures")
@pytest.mark.parametrize("fault", ["--kill-leader 1", "--chaos 4 --seed 3"])
def test_a_replay_begins_again_until_the_faults_have_ended(fault: str, traffic: Path, tmp_path: Path) -> None:
    bench(f"bench --simulate {fault} --replay {traffic}", tmp_path / "runs")
    counts = analysis.load_run(next(tmp_path.glob("runs/*"))).ops["op"].value_counts()
    assert counts["get"] > counts["append"] > 3


@pytest.mark.slow
@pytest.mark.usefixtures("figures")
def test_a_step_is_as_fast_after_a_slow_step_as_alone_and_its_warm_up_is_in_no_row(tmp_path: Path) -> None:
    (alone,), (slow, after) = (
        json.loads(bench(f"bench --simulate --delay {delays} --seconds 1 --workload put", tmp_path).stdout)
        for delays in ("0", "1000,0")
    )
    assert [row["count"] for row in (alone, slow, after)] == [50, 50, 50]
    assert after["max_ms"] < 1.5 * alone["max_ms"]
    assert alone["max_ms"] < 1.8 * alone["p50_ms"], "no measured call has to find the leader"


@pytest.mark.slow
def test_each_kill_has_its_election_and_the_worst_seed_decides_the_exit_code(
    tmp_path: Path, figures: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    judgements = (analysis.Judgement.OK, analysis.Judgement.ILLEGAL)
    monkeypatch.setattr(
        analysis, "check_run", Mock(side_effect=[Mock(judgement=each, limits=[]) for each in judgements])
    )
    result = bench("bench --simulate --seeds 2 --kill-leader 2 --rate 10", tmp_path, exit_code=1)
    elect, gap = json.loads(result.stdout)
    assert (elect["count_lowest"], gap["count_lowest"]) == (2, 2)
    assert 400 < elect["min_lowest"] < elect["max_highest"] <= gap["max_highest"]
    assert "Seed 1: NOT LINEARIZABLE" in result.stderr
    assert "run: raft-kv bench --rate 10 --kill-leader 2 --simulate --seed 1\n" in result.stderr
    assert [line.get_label() for line in figures[0].axes[0].get_lines()] == ["elect_ms", "gap_ms"]


def test_a_seed_that_fails_is_named_and_leaves_no_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench_faults, "is_whole", lambda *_: False)
    monkeypatch.setattr(bench_faults, "STALL_S", 2)
    result = bench("bench --simulate --seed 3 --drop 0 --members 1", tmp_path, exit_code=1)
    assert "Seed 3 failed: while waiting for a whole store, before step 1, the store was not whole" in result.stderr
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("stop", "printed"),
    [
        (KeyboardInterrupt(), "Interrupted after 1 of 3 runs"),
        (AssertionError("a bug"), "Seed 1 failed: a bug.\nTo repeat it, run: raft-kv bench --seconds 0.1 --drop 0"),
    ],
    ids=["Ctrl-C", "a failure"],
)
@pytest.mark.usefixtures("no_figures")
def test_the_seeds_that_have_ended_are_shown_and_their_report_says_what_is_wrong(
    stop: BaseException, printed: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def conduct(experiment: bench_faults.Experiment, setup: bench_faults.Setup, *rest: Any) -> bench_faults.Recorded:
        if setup.seed == 1:
            raise stop
        return bench_faults.conduct(experiment, setup, *rest)._replace(ineffective="f1 had no effect")

    monkeypatch.setattr(bench_simulated, "conduct", conduct)
    result = bench(f"bench --simulate --seeds 3 {TINY}", tmp_path, exit_code=1)
    assert printed in result.stderr
    assert sum(row["count"] for row in json.loads(result.stdout)) == 5
    report = next(tmp_path.glob("*/report.html")).read_text()
    assert "2 of the 3 runs did not end" in report
    assert "Seed 0: f1 had no effect" in report
    assert '<a href="seed-0/replay.html">' in report
    assert [path.parent.name for path in tmp_path.glob("*/*/replay.html")] == ["seed-0"]


@pytest.mark.slow
@pytest.mark.usefixtures("no_figures")
def test_a_worker_answers_in_one_write_which_its_death_cannot_cut_short(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    futures: list[Future[Any]] = []

    class Pool(ThreadPoolExecutor):
        def submit(self, *arguments: Any, **options: Any) -> Future[Any]:
            futures.append(super().submit(*arguments, **options))
            return futures[-1]

    monkeypatch.setattr(bench_seeds, "cpu_count", lambda: 2)
    monkeypatch.setattr(bench_seeds, "ProcessPoolExecutor", lambda *_, **__: Pool(1))
    bench(f"bench --simulate --seeds 2 {TINY}", tmp_path)
    assert [len(pickle.dumps(future.result())) < select.PIPE_BUF for future in futures] == [True, True]
    assert len(list(tmp_path.glob("*/seed-*/meta.json"))) == 2


def test_a_record_dir_of_another_user_is_rejected_as_on_ray(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record_dir, "squatted_part", lambda _, path: "It belongs to eve" if "of-eve" in path else None)
    result = bench(f"bench --simulate {TINY}", tmp_path / "of-eve", exit_code=1)
    assert "It belongs to eve, who could read or replace the recorded run" in result.stderr
    assert not list(tmp_path.iterdir())


@needs_other_user
@pytest.mark.usefixtures("no_figures")
def test_a_volume_of_another_user_gets_one_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    os.chown(tmp_path, NOBODY, NOBODY)
    bench(f"bench --simulate {TINY}", tmp_path)
    assert caplog.text.count(f"belongs to user {NOBODY}") == 1


def test_a_missing_package_shows_before_the_experiment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    result = bench(f"bench --simulate {TINY}", tmp_path, exit_code=1)
    assert result.stderr == "Error: The analysis needs matplotlib: pip install --upgrade pandas pyarrow matplotlib.\n"


def test_a_percentile_among_the_failures_is_the_top_of_its_range() -> None:
    tables = [pd.DataFrame({"drop": [0.1], "count": [100], "p99_ms": [ms]}) for ms in (7.0, None, 5.0)]
    assert with_ranges(table_of_seeds(tables)).to_dict("records") == [
        {"drop": 0.1, "count": "100", "p99_ms": "7 [5, -]"}
    ]


@pytest.mark.slow
def test_ctrl_c_ends_the_processes_of_the_seeds_and_leaves_no_file(tmp_path: Path) -> None:
    program = "from raft_actors.kv.cli import bench_seeds, main; bench_seeds.cpu_count = lambda: 2; main.cli()"
    words = ["bench", "--simulate", "--seeds=3", "--kill-leader=10000", f"--record-dir={tmp_path}"]
    with psutil.Popen(
        [sys.executable, "-c", program, *words],
        env={**os.environ, "TMPDIR": str(tmp_path)},
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    ) as command:
        try:
            until(lambda: len(list(tmp_path.glob("*/*/*/meta.json"))) == 2, within_s=120, poll_s=0.05)
            children = command.children()
        finally:
            os.killpg(command.pid, signal.SIGINT)
        _, printed = command.communicate()
    assert (command.returncode, "Traceback" in printed) == (1, False), printed
    assert "Interrupted after 0 of 3 runs" in printed
    assert not list(tmp_path.iterdir())
    until(lambda: not any(each.is_running() and each.status() != psutil.STATUS_ZOMBIE for each in children))


@pytest.mark.usefixtures("figures")
def test_chaos_does_not_warn_of_a_vacant_role(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", logger="raft_actors.faults")
    monkeypatch.setattr(bench_faults, "draw_series", lambda *_: [(0, 1, "kill", "leader"), (0.1, 1, "pause", "leader")])
    result = bench("bench --simulate --chaos 2 --rate 10", tmp_path)
    assert [row["kind"] for row in json.loads(result.stdout)] == ["kill"]
    assert [each.levelname for each in caplog.records if "skipped" in each.message] == ["INFO"]
    assert "skipped" not in result.stderr


@pytest.mark.usefixtures("figures")
def test_chaos_counts_its_faults_and_fails_if_none_took_effect(tmp_path: Path) -> None:
    result = bench("bench --simulate --chaos 8 --seed 3 --rate 10", tmp_path)
    assert sum(row["took_effect"] for row in json.loads(result.stdout)) > 0
    assert "The history is linearizable" in result.stderr
    run = analysis.load_run(next(tmp_path.iterdir()))
    assert [set(run.ops["op"][run.ops["client"] == each]) for each in ("writer", "reader")] == [{"put"}, {"get"}]
    assert list(analysis.detail(run.events, "line").dropna()) == [
        "raft-kv bench --rate 10 --chaos 8 --simulate --seed 3"
    ]
    assert "Injected: " in (run.path / "replay.html").read_text()
    assert "no fault took effect" in bench("bench --simulate --chaos 0.001", tmp_path, exit_code=1).output
