"""An experiment in pandas: the column `fault`, marked steps, several runs, the sweep's figure, and pyplot."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import matplotlib.pyplot as plt
import numpy as np
import pandas as pd
import pytest
from matplotlib.collections import PolyCollection

from raft_actors import analysis
from raft_actors.analysis.answers import was_anything_slow
from raft_actors.analysis.plots.sweep import swept_parameter
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.faults import add_fault_columns
from raft_actors.client.operation_rows import Records
from raft_actors.faults import Plan
from raft_actors.recording.schema import SETUP_CLIENT
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import S, event, fault, legend_of, network_fault, op, points_of, run_of, steady

Rows = list[dict[str, Any]]


def loaded(path: Path, **frames: Rows) -> Run:
    with RunWriter(path, RunFacts(cluster_size=3)) as writer:
        for name, rows in frames.items():
            for row in rows:
                writer.record(name, row)
    return analysis.load_run(path)


def seconds_of(*latencies_ms: float) -> Rows:
    """One second of operations for each latency."""
    return [each for second, ms in enumerate(latencies_ms) for each in steady(second, second + 1, ms)]


def one_a_second(*rules: Any) -> Rows:
    """A network fault for each second, from 1 s on."""
    return [network_fault(second, second + 1, each) for second, each in enumerate(rules, start=1)]


@pytest.fixture(scope="module")
def sweep(tmp_path_factory: pytest.TempPathFactory) -> Run:
    tmp_path = tmp_path_factory.mktemp("sweep")
    rpcs = [{"method": "query", "src": 0, "dst": 1, "t_sent": second * S, "outcome": "ok"} for second in (0, 2)]
    faults = one_a_second(Plan().drop(request=0.1), Plan().drop(request=0.2))
    command = {"time": 0, "kind": "command", "details": {"line": "raft-kv bench --drop <shares>"}}
    return loaded(tmp_path / "sweep", ops=seconds_of(1, 2, 3), rpcs=rpcs, faults=faults, events=[command])


class TestTidyFrames:
    def test_operations_and_rpcs_name_their_faults(self, sweep: Run) -> None:
        assert sweep.ops["fault"].value_counts().to_dict() == {
            "none": 20,
            "drop request=0.1": 20,
            "drop request=0.2": 20,
        }
        assert sweep.rpcs["fault"].tolist() == ["none", "drop request=0.2"]
        assert (sweep.ops["fault"].dtype, sweep.rpcs["fault"].dtype) == ("category", "category")
        assert len(analysis.compare(sweep.ops, sweep.ops, by="fault", quantiles=[0.5])) == 3

    def test_the_column_is_not_stored_and_needs_no_other(self, sweep: Run) -> None:
        assert analysis.close_run(sweep.path)
        assert analysis.load_run(sweep.path, ops=["fault"]).ops["fault"].equals(sweep.ops["fault"])

    def test_a_filtered_frame_keeps_the_parameters(self, sweep: Run) -> None:
        table = analysis.summary(sweep.ops.query("latency_ms > 1"), by="fault")
        assert table[["drop_request", "p50_ms"]].to_numpy().tolist() == [[0.1, 2], [0.2, 3]]

    def test_a_column_of_the_users_own_gets_no_parameters(self, sweep: Run) -> None:
        table = analysis.summary(sweep.ops.assign(fault="mine"), by="fault")
        assert (table["count"].tolist(), table["drop_request"].isna().all()) == ([60], True)

    def test_no_column_denies_a_fault_in_force(self, tmp_path: Path) -> None:
        # The rest of a fault whose rule for requests was replaced, beside a rule for the same link and for all links.
        rest = network_fault(0, 3, Plan().drop(reply=0.2, src="c3"))
        faults = [rest, *one_a_second(Plan().drop(request=0.6, src="c3"), Plan().drop(request=0.6))]
        run = loaded(tmp_path / "run", ops=seconds_of(1, 2, 3), faults=faults)
        table = analysis.summary(run, by="fault")[["drop_request", "drop_reply", "drop_src"]].astype(object)
        assert table.where(table.notna(), None).to_numpy().tolist() == [
            [0, 0.2, "c3"],
            [0.6, 0.2, "c3"],
            [0.6, None, None],
        ]
        medians = analysis.plot_sweep(run, "drop_reply").get_lines()[::3]
        assert [points_of(line) for line in medians] == [[(0.2, 1)], [(0.2, 2)], [(0.2, 3)]]

    def test_the_set_up_of_an_experiment_is_in_no_phase_and_no_tail(self) -> None:
        set_up = op(0, 900, name="commit") | {"client": SETUP_CLIENT}
        run = run_of([set_up, *steady(1, 2)], faults=one_a_second(Plan().drop(request=0.1)))
        assert analysis.summary(run, by="phase")["phase"].tolist() == ["during"]
        assert analysis.summary(run_of([set_up]), by="phase").empty
        assert max(ms for ms, _ in points_of(analysis.plot_tails({"one": run}).get_lines()[0])) == 5
        assert "took 5 ms: put" in " ".join(finding.text for finding in was_anything_slow(run))

    def test_several_runs_keep_their_keys_parameters_types_and_rates(self, sweep: Run, tmp_path: Path) -> None:
        delayed = loaded(tmp_path / "delayed", ops=seconds_of(1, 9), faults=one_a_second(Plan().delay((4, 4))))
        runs = {(3, "lan"): sweep, (5, "wan"): delayed, (5, "idle"): loaded(tmp_path / "empty")}
        ops = analysis.concat(runs, names=["members", "network"])
        assert ops.dtypes[list(sweep.ops)].astype(str).equals(sweep.ops.dtypes.astype(str))
        assert (ops["members"].dtype, ops["run"].iloc[-1]) == ("int64", "members=5 network=wan")
        table = analysis.summary(ops, by=["members", "fault"])
        assert table[["members", "drop_request", "delay_ms_max"]].to_numpy().tolist() == [
            *([3, 0, 0], [3, 0.1, 0], [3, 0.2, 0]),
            *([5, 0, 0], [5, 0, 4]),
        ]
        assert analysis.summary(ops, by="fault")["rate"].tolist() == pytest.approx([21] * 4, rel=0.05)
        assert len(analysis.concat(runs, "rpcs", names=["members", "network"])) == 2

    @pytest.mark.parametrize(("key", "names"), [((3, 1), []), ((3, 1), ["a"]), (3, ["a", "b"]), (3, ["op"])])
    def test_keys_and_names_must_fit(self, sweep: Run, key: object, names: list[str]) -> None:
        with pytest.raises(analysis.ConfigError, match="name"):
            analysis.concat({key: sweep}, names=names)


class Stopwatch:
    """A recorder whose time a test sets."""

    enabled = True

    def __init__(self) -> None:
        self.second, self.events = 0, []

    def now_ns(self) -> int:
        return self.second * S

    def record(self, frame: str, row: dict[str, Any]) -> None:
        self.events.append(row)


def marked(*steps: dict[str, Any]) -> Rows:
    """The events of a `mark_step` block for each second, from 1 s on."""
    recorder = Stopwatch()
    for recorder.second, parameters in enumerate(steps, start=1):
        with Records(recorder, None).mark_step(parameters):
            recorder.second += 1
    return recorder.events


class TestMarkedSteps:
    def test_a_step_is_a_row_and_a_point_but_no_fault(self, tmp_path: Path) -> None:
        events = marked(*({"rate": rate, "lease": False} for rate in np.array([100, 200])))
        run = loaded(tmp_path / "run", ops=seconds_of(1, 2, 3, 4), events=events)
        table = analysis.summary(run, by="fault")
        assert table["fault"].tolist() == ["none", "step rate=100 lease=False", "step rate=200 lease=False"]
        assert table[["step_rate", "step_lease", "count"]][1:].to_numpy().tolist() == [
            [100, False, 20],
            [200, False, 20],
        ]
        assert points_of(analysis.plot_sweep(run).get_lines()[0]) == [(100, 2), (200, 3)], "the warm-up is no rate of 0"
        assert set(analysis.phases(run)) == {"steady"}

    def test_steps_with_a_network_each_are_one_series(self) -> None:
        faults = one_a_second(*(Plan().network(f"wan{ms}", round_trip_ms={(0, 1): ms}) for ms in (10, 80)))
        faults = [row | {"kind": "network", "target": row["params"]["rules"][0]["name"]} for row in faults]
        run = run_of(seconds_of(1, 2, 3), faults=faults, events=marked({"ms": 10}, {"ms": 80}))
        assert points_of(analysis.plot_sweep(run).get_lines()[0]) == [(10, 2), (80, 3)]

    def test_no_parameter_of_a_step_is_0_outside_it(self) -> None:
        run = run_of(seconds_of(1, 2), events=marked({"read_probability": 0.5}))
        assert analysis.summary(run, by="fault")["step_read_probability"].isna().tolist() == [True, False]

    def test_the_step_of_a_driver_that_has_died_lasts_until_the_end(self) -> None:
        run = run_of(seconds_of(1, 2, 3), events=marked({"size": 1})[:1])
        assert analysis.summary(run, by="fault")["count"].tolist() == [20, 40]

    def test_an_exception_ends_the_step(self) -> None:
        with pytest.raises(KeyError), Records(recorder := Stopwatch(), None).mark_step({"size": 1}):
            raise KeyError
        assert [event["kind"] for event in recorder.events] == ["step_start", "step_end"]

    @pytest.mark.parametrize("parameters", [{}, {"rate": float("nan")}, {"sizes": [1]}, {"rate": None}])
    def test_a_wrong_parameter_is_rejected_even_without_a_recording(self, parameters: dict[str, Any]) -> None:
        with pytest.raises(analysis.ConfigError, match="parameter"):
            Records(None, None).mark_step(parameters)


class TestTheFigure:
    def test_each_target_has_its_line(self) -> None:
        faults = one_a_second(*(Plan().delay((ms, ms), dst=member) for member in (0, 1) for ms in (5, 9)))
        axes = analysis.plot_sweep(run_of(seconds_of(1, 2, 3, 4, 5), faults=faults))
        assert [points_of(line) for line in axes.get_lines()[::3]] == [
            [(0, 1), (5, 2), (9, 3)],
            [(0, 1), (5, 4), (9, 5)],
        ]
        assert legend_of(axes) == ["delay_dst=0", "delay_dst=1", "p99", "p90", "p50", "no confidence\ninterval"]
        assert "left out" not in axes.get_title("left")

    def test_the_users_own_names_of_faults_change_no_point(self, sweep: Run) -> None:
        sweep.ops["fault"] = "mine"
        assert points_of(analysis.plot_sweep(sweep).get_lines()[0]) == [(0, 1), (0.1, 2), (0.2, 3)]

    def test_each_paused_member_has_its_line(self) -> None:
        pauses = [(member, for_s) for member in "01" for for_s in (0.2, 0.4)]
        faults = [
            fault(second, second + 1, "pause") | {"target": member, "params": {"for_s": for_s}}
            for second, (member, for_s) in enumerate(pauses)
        ]
        run = run_of(seconds_of(1, 2, 3, 4), faults=faults, events=[event(-1, 1, "leader", term=1)])
        assert legend_of(analysis.plot_sweep(run, "pause_for_s"))[:2] == ["member 0 (follower)", "member 1 (leader)"]

    def test_the_set_up_of_a_matrix_is_no_sweep(self) -> None:
        links = [(src, dst) for src in range(5) for dst in range(5) if src != dst]
        faults = [
            network_fault(number / 20, None, Plan().delay((number, number), src=src, dst=dst), f"{src}->{dst}")
            for number, (src, dst) in enumerate(links, start=1)
        ]
        run = run_of(steady(0, 10), faults=faults)
        assert swept_parameter(run) is None
        with pytest.raises(analysis.ConfigError, match="no sweep"):
            analysis.plot_sweep(run)
        analysis.plot_tail(run, by="fault")  # as the error advises

    def test_the_only_parameter_need_not_be_named(self) -> None:
        run = run_of(steady(0, 10), faults=[network_fault(5, None, Plan().drop(request=0.05), "*->*")])
        given = analysis.plot_sweep(run, "drop_request")
        chosen = analysis.plot_sweep(run)
        assert [list(line.get_xdata()) for line in chosen.lines] == [list(line.get_xdata()) for line in given.lines]
        assert list(chosen.lines[0].get_xdata()) == [0, 0.05]

    def test_overlapping_faults_are_shaded_once(self) -> None:
        faults = [*(fault(1 + number / 10, 5, "delay") for number in range(20)), fault(4, 6, "isolate")]
        axes = analysis.plot_latency(run_of([op(1, 5)], faults=faults))
        (shades,) = [each for each in axes.collections if isinstance(each, PolyCollection)]
        assert [tuple(shade.get_extents().intervalx) for shade in shades.get_paths()] == [(1, 4), (4, 6)]


def band_of(axes: Any, number: int = 0) -> dict[float, tuple[float, float]]:
    """The lowest and the highest value of a shaded band, by x."""
    (outline,) = [each for each in axes.collections if isinstance(each, PolyCollection)][number].get_paths()
    by_x = pd.DataFrame(outline.vertices).groupby(0)[1]
    return {x: (values.min(), values.max()) for x, values in by_x}


def of_seed(seed: int, ops: Rows, faults: Rows, events: Rows | None = None) -> Run:
    run = run_of(ops, faults=faults, events=events or [])
    run.meta.update(simulated=True, seed=seed)
    add_fault_columns(run)
    return run


DROPS = one_a_second(Plan().drop(request=0.1), Plan().drop(request=0.2))


class TestSeeds:
    @pytest.mark.slow
    def test_the_line_pools_the_seeds_and_the_band_is_the_interval_of_summary(self) -> None:
        runs = {seed: of_seed(seed, seconds_of(1, ms, 10 * ms), DROPS) for seed, ms in enumerate(range(2, 12))}
        axes = analysis.plot_sweep(ops := analysis.concat(runs, names=["seed"]))
        assert points_of(axes.get_lines()[0]) == [(0, 1), (0.1, 6), (0.2, 60)]
        table = analysis.summary(ops, "drop_request").set_index("drop_request")
        assert band_of(axes) == {x: tuple(table.loc[x, ["p50_low_ms", "p50_high_ms"]]) for x in (0, 0.1, 0.2)}
        assert band_of(axes)[0.1] == (3, 10)
        assert axes.get_title("left").endswith("600 put operations, from 10 seeds")
        assert "simulated with 10 seeds from 0 to 9" in [text.get_text() for text in axes.texts]
        assert "simulated with seed 1" in [text.get_text() for text in analysis.plot_sweep(runs[1].ops).texts]

    def test_a_seed_among_the_failures_ranks_last_and_is_not_skipped(self) -> None:
        failing = [*seconds_of(1, 1), *(each | {"status": "unknown"} for each in steady(2, 3))]
        ops = [*[seconds_of(1, 1, 2)] * 2, *[seconds_of(1, 1, 8)] * 3, *[failing] * 3]
        runs = {seed: of_seed(seed, each, DROPS) for seed, each in enumerate(ops)}
        axes = analysis.plot_sweep(analysis.concat(runs, names=["seed"]))
        assert points_of(axes.get_lines()[0])[-1] == (0.2, 8)
        assert band_of(axes)[0.2] == (2, axes.get_ylim()[1])
        assert points_of(axes.child_axes[0].get_lines()[0])[-1] == (0.2, 3 / 8)

    @pytest.mark.slow
    def test_another_key_separates_the_bands_or_is_the_parameter(self) -> None:
        keys = [(members, seed) for members in (3, 5) for seed in range(6)]
        runs = {key: of_seed(key[1], seconds_of(1, key[0] + key[1] // 4, 20), DROPS) for key in keys}
        ops = analysis.concat(runs, names=["members", "seed"])
        axes = analysis.plot_sweep(ops)
        assert legend_of(axes)[:2] == ["members=3", "members=5"]
        assert [band_of(axes, number)[0.1] for number in (0, 3)] == [(3, 4), (5, 6)]
        one_step = ops[ops["fault"] == "drop request=0.1"]
        assert band_of(analysis.plot_sweep(one_step, "members")) == {3: (3, 4), 5: (5, 6)}
        assert legend_of(analysis.plot_tail(ops)) == ["put, members=3", "put, members=5"]

    def test_the_leaders_of_all_seeds_are_one_series(self) -> None:
        def run(leader: int) -> Run:
            pauses = [(member, for_s) for member in "01" for for_s in (0.2, 0.4)]
            faults = [
                fault(second, second + 1, "pause") | {"target": member, "params": {"for_s": for_s}}
                for second, (member, for_s) in enumerate(pauses)
            ]
            ops = seconds_of(*((9, 9, 1, 1) if leader == 0 else (1, 1, 7, 7)))
            return of_seed(leader, ops, faults, [event(-1, leader, "leader", term=1)])

        axes = analysis.plot_sweep(analysis.concat({0: run(0), 1: run(1)}, names=["seed"]), "pause_for_s")
        assert legend_of(axes)[:2] == ["leader", "follower"]
        assert [points_of(line)[-1] for line in axes.get_lines()[:2]] == [(0.4, 7), (0.4, 9)]

    def test_a_tail_has_a_band_too(self) -> None:
        runs = {slow: of_seed(slow, seconds_of(*[100] * slow, *[1] * (4 - slow)), []) for slow in (1, 2, 3)}
        axes = analysis.plot_tail(analysis.concat(runs, names=["seed"]))
        ms, share = points_of(axes.get_lines()[0])[100]
        assert (1 < ms < 100, share, band_of(axes)[ms]) == (True, 0.5, (0.25, 0.75))

    def test_a_tails_band_reaches_0_where_a_seed_has_no_slower_operation(self) -> None:
        runs = {seed: of_seed(seed, seconds_of(1, ms), []) for seed, ms in enumerate((2, 100))}
        axes = analysis.plot_tail(analysis.concat(runs, names=["seed"]))
        assert (max(band_of(axes).items())[1], axes.get_ylim()[0] > 0.01) == ((0, 0.5), True)


@pytest.mark.usefixtures("without_figures")
@pytest.mark.parametrize(
    ("took_effect", "said"),
    [
        ((True, True), 'read.</p>\n<p class="verdict good">The history is linearizable'),
        ((True, False), "read. 1 of the faults took effect."),
        ((False, False), 'so the run proves nothing.</p>\n<p class="verdict open">'),
    ],
    ids=["all took effect", "some", "none"],
)
def test_the_report_of_chaos_begins_with_its_faults_its_verdict_and_its_timeline(
    took_effect: tuple[bool, bool], said: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raft_actors.analysis.plots.report.picture", lambda *_, alt="": f"[{alt}]")
    faults = one_a_second(Plan().drop(request=0.1), Plan().drop(request=0.2))
    for row, is_so in zip(faults, took_effect, strict=True):
        row["params"]["took_effect"] = is_so
    ops = [row | {"op": "get", "key": "a", "found": False} for row in seconds_of(1, 2, 3)]
    ops[0]["client"] = SETUP_CLIENT
    run = run_of(ops, faults=faults, events=[event(0, 0, "command", line="raft-kv bench --chaos 3")])
    analysis.write_report(run, analysis.check_run(run), tmp_path / "report.html")
    page = (tmp_path / "report.html").read_text()
    parts = ["injected 2 random faults", "is linearizable", "[What happened]", "Was anything lost?", "faults in force"]
    assert sorted(parts, key=page.index) == parts
    assert said in page
    assert [page.count(each) for each in ("[What happened]", "[The sweep]", "your program")] == [1, 0, 0]


class TestPyplot:
    @pytest.mark.slow
    def test_a_plot_without_axes_is_pyplots_current_figure(self, sweep: Run) -> None:
        plots = [getattr(analysis, name) for name in analysis.__all__ if name.startswith("plot_")]
        for plot in plots:
            if plot is not analysis.plot_messages:  # the run has no election
                axes = plot({"one": sweep} if plot is analysis.plot_tails else sweep)
                assert [axes.figure] == [plt.figure(number) for number in plt.get_fignums()]
                plt.close()

    def test_a_figure_that_shows_itself_is_not_shown_by_pyplot_too(self, sweep: Run) -> None:
        assert hasattr(sweep.plot(), "_repr_png_")
        assert plt.get_fignums() == []

    @pytest.mark.slow
    def test_a_report_loads_no_pyplot_and_begins_with_its_answer(self, sweep: Run, tmp_path: Path) -> None:
        program = (
            "import sys; from raft_actors import analysis; run = analysis.load_run(sys.argv[1]);"
            "from matplotlib.figure import Figure; Figure.draw = lambda *_: None;"  # blank pictures are much quicker
            "analysis.write_report(run, analysis.check_run(run), 'report.html');"
            "analysis.write_comparison(run, run, 'comparison.html');"
            "assert 'matplotlib.pyplot' not in sys.modules"
        )
        subprocess.run([sys.executable, "-c", program, sweep.path], cwd=tmp_path, check=True)
        page = (tmp_path / "report.html").read_text()
        parts = ["raft-kv bench --drop &lt;shares&gt;", 'alt="The sweep"', "drop request=0.2", "Was anything lost?"]
        assert sorted(parts, key=page.index) == parts
