"""The run of a simulation: its files, its repeatability, and that the whole analysis takes it."""

from __future__ import annotations

import inspect
import io
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pandas as pd
import pytest
from click.testing import CliRunner
from matplotlib.figure import Figure
from matplotlib.text import Text

import raft_actors
from raft_actors import ConfigError, RunError, analysis, kv
from raft_actors.analysis.__main__ import main as raft_analysis
from raft_actors.recording.spool import Spool
from raft_actors.simulation import recording
from tests.support.repository.sources import ROOT
from tests.support.simulation import programs

SAYS = "simulated with seed 7"


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> analysis.Run:
    return programs.contended_run(7, str(tmp_path_factory.mktemp("runs")))


def texts_of(figure: Figure) -> str:
    return "\n".join(text.get_text() for text in figure.findobj(Text))


class TestTheRun:
    def test_it_is_complete_and_linearizable(self, run: analysis.Run) -> None:
        assert (run.gaps, run.meta["complete"], run.meta["simulated"], run.meta["seed"]) == ([], True, True, 7)
        assert run.meta["simulation"]["link_ms"] == list(raft_actors.Durations().link_ms)
        assert SAYS in repr(run)
        verdict = analysis.check_run(run)
        assert (verdict.judgement, verdict.appends_by_size) == (analysis.Judgement.OK, False)
        assert list(run.faults["kind"]) == ["drop", "drop", "kill", "pause"]
        assert {*analysis.summary(run, "fault")["step_share"].dropna()} == {0.02, 0.1}
        assert 0 < analysis.unavailability(run).set_index("kind").loc["kill", "elect_ms"] < 3000

    def test_it_has_no_figure_that_only_a_real_process_has(self, run: analysis.Run) -> None:
        assert [*run.samples.columns[run.samples.isna().all()]] == ["rss_bytes", "cpu_percent", "longest_stall_ms"]
        assert not {"host", "cpu_count", "boot_id"} & {*run.meta}
        assert texts_of(analysis.resources(run)).count("not simulated") == 2

    @pytest.mark.slow
    def test_one_seed_gives_equal_frames_also_in_another_process(self, run: analysis.Run) -> None:
        hashes = programs.frame_hashes(run)
        environment = os.environ | {"PYTHONHASHSEED": "113"}
        command = [sys.executable, "-m", programs.__name__]
        assert subprocess.check_output(command, cwd=ROOT, env=environment, text=True).split() == hashes
        assert programs.frame_hashes(programs.contended_run(8))[0] != hashes[0]

    def test_the_experiment_that_also_runs_on_ray_is_linearizable(self) -> None:
        assert analysis.check_run(programs.simulated_experiment()).judgement is analysis.Judgement.OK

    def test_what_happens_at_one_virtual_instant_keeps_its_order(self) -> None:
        """With equal times, a read that misses the write before it would pass as concurrent."""
        with raft_actors.simulate() as sim:
            store = sim.connect()
            store.put("k", 1)
            sim.faults.delay((1, 1))
            store.get("k")
        ops = sim.run.ops
        returned_ns, fault_ns, invoked_ns = ops["t_return"][0], sim.run.faults["t_start"][0], ops["t_invoke"][1]
        assert returned_ns < fault_ns < invoked_ns < returned_ns + 1000

    def test_an_open_simulation_has_its_run_so_far(self) -> None:
        with raft_actors.simulate() as sim:
            store = sim.connect()
            sim.faults.delay((1, 1))
            store.put("k", 1)
            assert (len(sim.run.ops), len(sim.run.faults)) == (1, 1)
            assert analysis.check_run(sim.run).judgement is analysis.Judgement.UNKNOWN
            sim.faults.heal()
            store.put("k", 2)
        assert (len(sim.run.ops), sim.run.faults["t_end"].count(), sim.run.gaps) == (2, 1, [])
        assert sim.run is sim.run

    def test_a_block_that_raises_leaves_a_complete_run_with_its_open_operations(self, tmp_path: Path) -> None:
        def fail() -> None:
            with raft_actors.simulate(record_dir=str(tmp_path)) as sim:
                store = sim.connect("c1", timeout_s=None)
                store.put("k", 1)
                sim.faults.isolate("c1")
                store.submit_put("k", 2)
                sim.sleep(1)
                raise KeyError

        with pytest.raises(KeyError):
            fail()
        run = analysis.load_run(*tmp_path.iterdir())
        assert (run.gaps, [*run.ops["status"]], run.faults["t_end"].count()) == ([], ["ok", "unknown"], 0)


class TestFiles:
    def test_each_simulation_gets_its_own_directory(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("raft_actors.recording.writer.time.strftime", lambda *_: "T")
        monkeypatch.setenv("HOME", str(tmp_path))
        for seed in (1, 1, -1):
            raft_actors.simulate(1, seed=seed, record_dir="~/runs").close()
        assert {path.name for path in (tmp_path / "runs").iterdir()} == {"T-seed-1", "T-seed-1-run-2", "T-seed--1"}

    def test_an_unusable_record_dir_is_rejected_at_once(self, tmp_path: Path) -> None:
        (tmp_path / "file").touch()
        with pytest.raises(ConfigError, match="cannot be written"):
            raft_actors.simulate(record_dir=str(tmp_path / "file" / "runs"))
        with pytest.raises(ConfigError, match="record_dir"):
            raft_actors.simulate(record_dir="s3://bucket/runs")

    def test_a_long_run_goes_to_files_that_do_not_remain(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
        monkeypatch.setattr(recording, "BATCH_ROWS_MAX", 100)
        with raft_actors.simulate(1) as sim:
            store = sim.connect()
            store.put("k", 0)
            assert not [*tmp_path.iterdir()]
            for number in range(100):
                store.put("k", number)
            assert [*tmp_path.glob("*/*/ops.jsonl")]
        assert (len(sim.run.ops), sim.run.gaps, [*tmp_path.iterdir()]) == (101, [], [])

    def test_a_run_at_its_size_limit_loses_only_its_oldest_rows(self) -> None:
        with raft_actors.simulate(1, config=kv.Config(record_bytes_max=2**20)) as sim:
            store = sim.connect()
            for number in range(6):
                writes = [store.submit_put(f"{each:0500}", number) for each in range(400)]
                writes[-1].result()
        meta = sim.run.meta
        assert (meta["dropped"], meta["trimmed"]["ops"]["rows"] + len(sim.run.ops)) == ({}, 2400)
        assert analysis.check_run(sim.run).judgement is analysis.Judgement.OK

    def test_a_full_disk_is_reported_at_the_end(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        def full(*_: object) -> None:
            raise OSError(28, "No space left on device")

        monkeypatch.setattr(Spool, "append", full)
        monkeypatch.setattr(recording, "BATCH_ROWS_MAX", 1)
        sim = raft_actors.simulate(record_dir=str(tmp_path))
        sim.connect().put("k", 1)
        with pytest.raises(RunError, match="No space left"):
            sim.close()
        with pytest.raises(RunError, match="No space left"):
            _ = sim.run


FUNCTIONS = {name: found for name in analysis.__all__ if inspect.isfunction(found := getattr(analysis, name))}
OTHER_ARGUMENTS: dict[str, Callable[[analysis.Run], tuple[object, ...]]] = {
    "compare": lambda run: (run, run),
    "concat": lambda run: ({"one": run},),
    "plot_tails": lambda run: ({"one": run},),
    "detail": lambda run: (run, "term"),
    "plot_samples": lambda run: (run, "fsync_ms"),
    "write_porcupine": lambda run: (analysis.run_calls(run), io.StringIO()),
}
OF_DURABLE_ACTORS = ("call_times", "attribute_writes", "actor_crashes")
THROUGH_COMMANDS = ("load_run", "close_run", "write_report", "write_comparison")
WITHOUT_A_RUN = ("frame_from_rows", "save_timeline")
"""tests/unit/analysis/test_simulated_runs.py draws a timeline, which needs a violation."""


@pytest.mark.long
class TestAnalysis:
    @pytest.mark.slow(except_cases=10)
    @pytest.mark.parametrize("name", sorted({*FUNCTIONS} - {*THROUGH_COMMANDS, *WITHOUT_A_RUN}))
    def test_a_function_takes_the_run_and_a_figure_names_the_seed(self, run: analysis.Run, name: str) -> None:
        arguments = OTHER_ARGUMENTS.get(name, lambda run: (run,))(run)
        if name.startswith("plot_"):
            FUNCTIONS[name](*arguments, ax=(figure := Figure()).subplots())
            assert SAYS in texts_of(figure)
        elif isinstance(result := FUNCTIONS[name](*arguments), Figure):
            assert SAYS in texts_of(result)
        elif isinstance(result, pd.DataFrame | pd.Series):
            assert result.empty == (name in OF_DURABLE_ACTORS)
        else:
            assert result

    @pytest.mark.slow
    @pytest.mark.usefixtures("without_pixels")
    def test_every_command_takes_the_run_and_names_the_seed(self, tmp_path: Path) -> None:
        with raft_actors.simulate(1, seed=7, record_dir=str(tmp_path)) as sim:
            sim.connect().put("k", 1)
        path = str(sim.run.path)
        assert analysis.close_run(path)
        outputs = {}
        of_one_run = [[name] for name in ("summary", "check", "explain", "trace", "replay", "report")]
        for name, *arguments in (*of_one_run, ["compare", path], ["report", path]):
            result = CliRunner().invoke(raft_analysis, [name, path, *arguments])
            assert result.exit_code == 0, result.output
            outputs[name] = result.output
        assert {*outputs} == {*raft_analysis.commands}
        assert "simulated: True   seed: 7" in outputs["summary"]
        pages = [Path(path, name).read_text() for name in ("report.html", "comparison.html")]
        assert all(SAYS in text for text in (*(outputs[x] for x in ("check", "compare", "explain", "trace")), *pages))
