"""The analysis of recorded runs: statistics over time, outages after faults, comparisons, plots and the HTML report.

`run_of` builds a run from hand-written rows; `op(2, 5)` is an operation at 2 s that took 5 ms. A *gap* is a time in
which clients waited and got no answer.
"""

from __future__ import annotations

import inspect
import json
import math
import random
import re
import time
from base64 import b64encode
from dataclasses import replace
from io import BytesIO, StringIO
from itertools import combinations, pairwise
from pathlib import Path
from typing import Any, Final

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure
from matplotlib.text import Text

from raft_actors import analysis
from raft_actors.analysis import wording
from raft_actors.analysis.plots import figures
from raft_actors.analysis.plots.page import DPI, PAGE, picture
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.roles import spans_of
from raft_actors.errors import RaftActorsError
from raft_actors.recording.schema import FRAMES
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.analysis.runs import MS, S, event, fault, labels_of, legend_of, op, points_of, run_of

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]


PICTURES = {
    name: getattr(figures, f"plot_{name}")
    for name in ("rate", "latency", "percentiles", "members", "tail", "lag", "samples")
}


@pytest.fixture(scope="module")
def killed() -> Run:
    """A put each 10 ms; the leader is killed at 4 s, and 2 s later the next put is acknowledged."""
    before = [op(at / 100, 5) for at in range(400)]
    lost = [op(4.0, 1000, "unknown"), op(5.0, 900, "not_done")]
    after = [op(6 + at / 100, 50 if at == 7 else 5) for at in range(400)]
    events = [
        event(0, 0, "role", role="leader", term=1),
        event(0, 0, "leader", term=1),
        event(0, 1, "role", role="follower", term=1),
        event(4.0, 0, "state", state="restarting"),
        event(5.0, 1, "role", role="candidate", term=2),
        event(5.5, 1, "role", role="leader", term=2),
        event(5.5, 1, "leader", term=2),
    ]
    samples = [{"time": at * S, "member": 0, "lag_entries": at} for at in range(10)]
    return run_of([*before, *lost, *after], events=events, faults=[fault(4.0)], samples=samples)


class TestOverTime:
    def test_a_rate_counts_what_ended_in_each_window(self) -> None:
        ops = [op(0.9, 200), op(0.1, 100, "unknown"), op(3.5, 500), op(0, 1, "not_done")]
        found = analysis.rate(run_of(ops).ops)
        assert found["ok"].tolist() == [0, 1, 0, 1]
        assert found["unknown"].tolist() == [1, 0, 0, 0]
        assert found.index.freqstr == "s"

    def test_open_loop_latency_counts_from_the_scheduled_time(self) -> None:
        """Otherwise a client that a stall holds up would hide it (coordinated omission)."""
        run = run_of([op(2, 5) | {"t_intended": S}, op(2, 5, number=1)])
        assert run.ops["latency_ms"].tolist() == [1005, 5]
        assert analysis.summary(run.ops)["max_ms"].tolist() == [1005]

    def test_a_quantile_needs_enough_operations(self) -> None:
        ops = [op(at / 2000, at % 100 + 1) for at in range(999)] + [op(2 + at / 1000, 7) for at in range(99)]
        found = analysis.percentiles(run_of(ops).ops)
        assert found["p50_ms"].tolist()[::2] == [50, 7]
        assert found["p99_ms"].isna().tolist() == [False, True, True]
        assert found["p99.9_ms"].isna().all()

    @pytest.mark.parametrize("count", [100, 101, 1000])
    def test_a_quantile_of_one_window_is_that_of_the_summary(self, count: int) -> None:
        run = run_of([op(at / 10_000, (at + 1) / 2) for at in range(count)])
        in_window, in_all = analysis.percentiles(run.ops), analysis.summary(run.ops)
        assert in_window["p99_ms"].tolist() == in_all["p99_ms"].tolist()
        assert in_window["p50_ms"].tolist() == in_all["p50_ms"].tolist()

    def test_a_single_column_may_be_given_as_a_string(self, killed: Run) -> None:
        for of in (analysis.summary, analysis.ecdf):
            pd.testing.assert_frame_equal(of(killed.ops, "client"), of(killed.ops, ["client"]))
            assert set(of(killed.ops, ["client", "op"])["op"]) == {"put"}
            with pytest.raises(ValueError, match="no columns"):
                of(killed.ops, "colour")
        pd.testing.assert_frame_equal(
            analysis.rpc_latency(killed.rpcs, "method"), analysis.rpc_latency(killed.rpcs, ["method"])
        )

    def test_order_of_rows_changes_nothing(self, killed: Run) -> None:
        shuffled = killed.ops.sample(frac=1, random_state=1)
        for of in (analysis.rate, analysis.percentiles, analysis.ecdf, analysis.summary):
            pd.testing.assert_frame_equal(of(killed.ops), of(shuffled))

    def test_an_ecdf_reaches_the_share_that_was_answered(self, killed: Run) -> None:
        found = analysis.ecdf(killed.ops)
        assert (found["latency_ms"].iloc[-1], found["share"].iloc[-1]) == (50, 800 / 802)
        assert found["share"].is_monotonic_increasing

    def test_phases_are_before_during_and_after_a_fault(self) -> None:
        ops = [op(1, 10), op(2, 1500), op(3.2, 10), op(4.5, 10), op(30, 10)]
        run = run_of(ops, 40, faults=[fault(3, 4, "pause")])
        assert analysis.phases(run.ops, run.faults).tolist() == ["steady", "during", "during", "after", "steady"]

    def test_an_operation_closer_to_a_fault_than_clocks_agree_is_in_no_phase(self) -> None:
        ops = [op(1, 10), op(2.9, 60), op(2.9, 600), op(3.5, 10), op(4.05, 10), op(4.2, 10), op(14.05, 10), op(30, 10)]
        run = run_of(ops, 40, faults=[fault(3, 4, "pause")])
        found = analysis.phases(run.ops, run.faults, clock_bound_ns=100 * MS).astype(object)
        told = ["steady", None, "during", "during", None, "after", None, "steady"]
        assert found.where(found.notna(), None).tolist() == told


class TestUnavailability:
    def test_a_planted_gap_is_found_as_it_is(self, killed: Run) -> None:
        (row,) = analysis.unavailability(killed).to_dict("records")
        assert row["gap_ms"] == pytest.approx(2005, abs=10)  # from the last answer before
        assert (row["detect_ms"], row["elect_ms"], row["longest_ms"]) == (1000, 1500, 1000)
        assert (row["n_unknown"], row["n_not_done"]) == (1, 1)

    def test_the_first_commit_is_of_a_leader_that_came_after_the_fault(self, killed: Run) -> None:
        assert analysis.unavailability(killed)["first_commit_ms"].isna().all(), "no row has a term"
        late = op(3.9, 1700) | {"term": 1}
        ops = [op(1, 5) | {"term": 1}, late, op(5.8, 200) | {"term": 2}, op(6, 5) | {"term": 2}]
        run = replace(killed, ops=run_of(ops).ops)
        assert analysis.unavailability(run)["first_commit_ms"].tolist() == [2000]
        calm = replace(run, faults=run_of([], faults=[fault(5.9)]).faults)
        assert analysis.unavailability(calm)["first_commit_ms"].isna().all(), "the leader did not change"

    def test_a_duration_within_the_clock_uncertainty_is_unknown(self, killed: Run) -> None:
        def known(**bounds_ms: int) -> list[bool]:
            bounds = {name: ms * MS for name, ms in bounds_ms.items()}
            found = analysis.unavailability(replace(killed, meta=killed.meta | {"clock_bounds_ns": bounds}))
            return found[["gap_ms", "detect_ms", "elect_ms"]].notna().to_numpy()[0].tolist()

        assert known(ops=900, events=900) == [True, True, True]
        assert known(ops=900, events=1200) == [True, False, True]
        assert known(ops=1100, events=900, faults=700) == [False, False, False]

    def test_an_operation_within_the_clock_uncertainty_of_a_fault_makes_its_cost_unknown(self) -> None:
        def costs(bound_ms: int, *ops: dict[str, Any]) -> list[Any]:
            run = run_of(list(ops), faults=[fault(2), fault(4)])
            run = replace(run, meta=run.meta | {"clock_bounds_ns": {"ops": bound_ms * MS}})
            found = analysis.unavailability(run)[["longest_ms", "n_unknown"]].astype(object)
            return found.where(found.notna(), None).to_numpy().tolist()

        close, far = op(1, 995, status="unknown"), op(5, 10, status="unknown")
        assert costs(2, close, far) == [[None, 0], [10, 1]]
        assert costs(10, close, far) == [[None, None], [10, 1]]
        assert costs(10, close, op(2.5, 1000), op(9.99, 10)) == [[1000, None], [10, 0]]

    def test_idle_clients_cause_no_gap(self) -> None:
        ops = [op(1, 5), op(8, 5)]
        (row,) = analysis.unavailability(run_of(ops, faults=[fault(2)])).to_dict("records")
        assert row["gap_ms"] == pytest.approx(5)
        (row,) = analysis.unavailability(run_of([], faults=[fault(2)])).to_dict("records")
        assert pd.isna(row["first_ok_after"])
        assert pd.isna(row["gap_ms"]), "without operations the gap is unknown, and not 0"

    @pytest.mark.parametrize(("caught", "other"), [("put", "get"), ("get", "put")])
    def test_waiting_reads_and_waiting_writes_both_make_a_gap(self, caught: str, other: str) -> None:
        ops = [op(at / 100, 5, name=("put", "get")[at % 2]) for at in range(400)] + [op(4, 2000, name=caught)]
        run = run_of([*ops, *(op(6 + at / 100, 5, name=other) for at in range(400))], faults=[fault(4)])
        (row,) = analysis.unavailability(run).to_dict("records")
        assert row["gap_ms"] == row[f"{'write' if caught == 'put' else 'read'}_gap_ms"] == 2000
        assert pd.isna(row[f"{'write' if other == 'put' else 'read'}_gap_ms"]), "none of these waited meanwhile"
        assert (row["first_ok_after"], row["longest_ms"]) == (6 * S, 2000)

    def test_stale_reads_hide_no_outage(self) -> None:
        stale = [op(at / 100, 1, name="get") | {"consistency": "stale"} for at in range(1000)]
        run = run_of([*stale, op(4, 2000, name="get")], faults=[fault(4)])
        assert analysis.unavailability(run)["gap_ms"].tolist() == [2000]

    def test_faults_of_one_moment_share_what_they_cost(self) -> None:
        run = run_of([op(1, 5), op(4, 2000)], faults=[fault(4), fault(4)])
        assert analysis.unavailability(run)["gap_ms"].tolist() == [2000, 2000]

    def test_each_fault_has_its_own_gap_and_an_open_gap_lasts_until_its_client_gives_up(self) -> None:
        steady = [op(at / 10, 100) for at in range(30)]
        run = run_of([*steady, op(5, 9000, "unknown")], 20, faults=[fault(1), fault(3)])
        gaps = analysis.unavailability(run)["gap_ms"].tolist()
        assert gaps[0] == pytest.approx(100)
        assert gaps[1] == pytest.approx(9000)


class TestOneOutageHasOneLength:
    @pytest.fixture(scope="class")
    @classmethod
    def run(cls) -> Run:
        """The leader dies at 2 s and all are caught in reads, which name no term. At 6 s the machine stalls."""
        times = [at / 100 for at in (*range(200), *range(219, 600), *range(630, 900))]
        ops = [op(at, 10) | {"term": 1 + (at > 2)} for at in times]
        ops += [op(2, 188, name="get"), op(2.188, 11, name="get"), op(6, 300) | {"term": 2}]
        events = [event(-1, 1, "leader", term=1), event(2.112, 0, "leader", term=2)]
        events += [event(2.074, 0, "role", role="candidate", term=2), event(2.112, 0, "role", role="leader", term=2)]
        return run_of(ops, events=events, faults=[fault(2)])

    def test_the_fault_and_the_leader_change_have_the_same_gap(self, run: Run) -> None:
        columns = ["gap_ms", "write_gap_ms", "read_gap_ms", "last_ok_before", "first_ok_after"]
        of_fault, of_change = analysis.unavailability(run)[columns], analysis.leader_gaps(run)[columns]
        pd.testing.assert_frame_equal(of_fault, of_change[1:].reset_index(drop=True))
        assert of_fault["gap_ms"].tolist() == [188], "the later stall is not attributed to the kill"

    @pytest.mark.usefixtures("without_figures")
    def test_headline_tables_and_plot_show_the_same_gap(self, run: Run, tmp_path: Path) -> None:
        run = replace(run, ops=run.ops[run.ops["t_invoke"] < 5 * S])
        run = replace(run, meta=run.meta | {"rows": run.meta["rows"] | {"ops": len(run.ops)}})
        analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
        page = (tmp_path / "page.html").read_text()
        assert "was 188 ms, after" in page
        for title in ("Faults, and what each cost", "Changes of leader"):
            assert ">188</td>" in page.split(f"<h3>{title}")[1].split("</table>")[0]
        assert labels_of(analysis.plot_rate(run)) == {"kill member 1\ngap 188 ms": 2}

    def test_a_time_in_two_tables_has_two_names_if_it_is_measured_in_two_ways(self, run: Run) -> None:
        cost, election = (of(run).iloc[-1] for of in (analysis.unavailability, analysis.elections))
        assert (cost["detect_ms"], election["campaign_ms"], cost["elect_ms"]) == (74, 38, 112)
        assert not [name for name in cost.index.intersection(election.index) if name.endswith("_ms")]

    def test_a_second_fault_during_an_outage_shares_its_gap(self) -> None:
        run = run_of([op(1, 5), op(4, 2000)], faults=[fault(4), fault(4.1)])
        assert analysis.unavailability(run)["gap_ms"].tolist() == [2000, 2000]

    def test_an_earlier_fault_is_not_charged_with_the_gap(self) -> None:
        ops = [*(op(at / 10, 100) for at in range(40)), op(4, 2000)]
        found = analysis.unavailability(run_of(ops, faults=[fault(1, 2, "isolate"), fault(4.01)]))
        assert found[["gap_ms", "longest_ms"]].to_numpy().tolist() == [[100, 100], [2000, 2000]]

    @pytest.mark.parametrize(("value", "text"), [(38.44, "38.4"), (188.2, "188"), (999.7, "1,000"), (0.0123, "0.0123")])
    def test_text_and_tables_format_a_number_alike(self, value: float, text: str) -> None:
        assert wording.number(value) == wording.table(pd.DataFrame({"gap_ms": [value]})).split()[1] == text


class TestPositionsOnTheTimeAxis:
    @pytest.fixture(scope="class")
    @classmethod
    def run(cls) -> Run:
        """Member 1 is killed at 4.9 s and runs again at 6.2 s; twenty operations wait for 300 ms."""
        ops = [op(at / 500, 2) for at in range(5000) if not 2445 <= at < 2600] + [op(4.89, 300)] * 20
        samples = [
            {"time": at * S // 2, "member": member, "commit_index": at, "cpu_percent": 10, "fsync_ms": 2}
            | {"rss_bytes": 130_000_000, "log_bytes": 4_000_000}
            for at in range(20)
            for member in range(2)
            if member == 0 or not 10 <= at <= 12
        ]
        events = [event(0, member, "state", state="running") for member in range(2)]
        return run_of(
            ops, events=[*events, event(6.2, 1, "state", state="running")], samples=samples, faults=[fault(4.9)]
        )

    def test_a_spike_and_a_dip_begin_with_their_fault(self, run: Run) -> None:
        spike = [x for line in analysis.plot_percentiles(run).get_lines() for x, ms in points_of(line) if ms == 300]
        dip = [x for x, rate in points_of(analysis.plot_rate(run).get_lines()[0]) if rate < 450]
        assert min(spike) == min(dip) == 4.9
        assert max(dip) < 6, "the partial last window shows no dip"

    def test_the_frames_also_place_spike_and_dip_after_the_fault(self, run: Run) -> None:
        slowest = analysis.percentiles(run)["p99_ms"].idxmax()
        assert slowest == analysis.rate(run)["ok"].idxmin() > run.faults["time"][0]

    @pytest.mark.parametrize("is_injected", [True, False])
    @pytest.mark.parametrize("name", ["lag", "samples"])
    def test_no_line_crosses_the_time_in_which_its_member_was_down(
        self, run: Run, name: str, is_injected: bool
    ) -> None:
        axes = PICTURES[name](run if is_injected else replace(run, faults=run.faults[:0]))
        alive, dead = ([(a, b) for (a, _), (b, _) in pairwise(points_of(line))] for line in axes.get_lines()[:2])
        assert [any(a < 5.6 < b for a, b in segments) for segments in (alive, dead)] == [True, False]
        assert "down or paused" in legend_of(axes)

    @pytest.mark.parametrize(
        ("done", "states"),
        [
            (fault(4), [(0, "leader"), (4, "down")]),
            (fault(4, kind="wipe"), [(0, "leader"), (4, "down")]),
            (fault(4) | {"params": {"only": "server"}}, [(0, "leader")]),
            (fault(4) | {"params": {"took_effect": False}}, [(0, "leader")]),
            (fault(4, 6, "pause"), [(0, "leader"), (4, "paused"), (6, "leader")]),
        ],
    )
    def test_a_member_is_down_or_paused_when_its_peer_is(self, done: Any, states: list[tuple[int, str]]) -> None:
        run = run_of([], events=[event(0, 1, "role", role="leader", term=1)], faults=[done])
        assert [(span.begin / S, span.state) for span in spans_of(run, 1, 10 * S)] == states

    def test_the_tail_falls_at_each_latency_to_the_share_that_took_longer(self) -> None:
        (line,) = analysis.plot_tail(run_of([op(1, ms) for ms in (1, 2, 2, 100)])).get_lines()
        corners = np.asarray(line.get_path().vertices).tolist()
        assert {share for (a, share), (b, _) in pairwise(corners) if a < 50 < b} == {0.25}

    def test_each_resource_has_its_own_panel(self, run: Run) -> None:
        panels = {axes.get_ylabel(): axes.get_lines()[0] for axes in analysis.resources(run).axes}
        drawn = {unit: points_of(line)[0][1] for unit, line in panels.items()}
        assert drawn == pytest.approx({"% of one core": 10, "resident MB": 130, "ms": 2, "MB": 4})
        assert panels["% of one core"].get_drawstyle() == "steps-pre", "a sample covers the time before it"

    def test_points_of_two_operations_differ_in_colour_and_shape_and_failed_ones_in_colour(self) -> None:
        axes = analysis.plot_latency(run_of([op(1, 5), op(2, 5, name="get"), op(3, 5, "unknown")]))
        assert legend_of(axes) == ["get", "put", "unknown"]
        assert len({np.asarray(points.get_facecolor()).tobytes() for points in axes.collections}) == 3
        assert len({np.asarray(points.get_paths()[0].vertices).tobytes() for points in axes.collections}) == 2

    @pytest.mark.slow
    def test_labels_of_faults_do_not_cover_each_other(self) -> None:
        faults = [fault(4) | {"params": {"only": "peer"}}, fault(4.2, 6, "partition") | {"target": "0|1,2"}]
        figure = analysis.overview(run_of([], faults=[*faults, fault(9.9) | {"target": "s2"}]))
        figure.draw_without_rendering()
        labels = [text for axes in figure.axes for text in axes.texts if text.get_text()]
        assert [text.get_text().strip() for text in labels] == ["kill peer 1", "partition 0|1,2", "kill server 2"]
        boxes = [text.get_window_extent() for text in labels]
        assert not any(one.overlaps(other) for one, other in combinations(boxes, 2))
        assert all(box.x1 <= figure.bbox.x1 for box in boxes)

    def test_too_many_faults_for_labels_are_named_by_colour(self) -> None:
        axes = analysis.plot_rate(
            run_of([], faults=[fault(at / 10, kind=("kill", "pause")[at % 2]) for at in range(40)])
        )
        assert (labels_of(axes), legend_of(axes)) == ({}, ["kill", "pause"])


class TestARunOrItsFrame:
    TAKE_NO_RUN: Final = frozenset(
        {
            *("Call", "Judgement", "Op", "OrderVerdict", "Outcome", "Run", "RunVerdict", "Spent", "Verdict"),
            *("RaftVerdict", "RaftViolation", "Replay"),
            *("ConfigError", "RunError", "__version__", "load_run", "close_run", "frame_from_rows"),
        }
    )
    FRAMES_OF: Final = {
        **dict.fromkeys(("summary", "rate", "percentiles", "ecdf"), ("ops",)),
        **dict.fromkeys(("rpc_latency", "batch_sizes"), ("rpcs",)),
        "phases": ("ops", "faults"),
        "leader_gaps": ("ops", "events"),
        "elections": ("events",),
        "replication_lag": ("samples",),
    }

    @pytest.mark.parametrize("name", FRAMES_OF)
    def test_a_function_accepts_a_run_or_its_frames(self, name: str, killed: Run) -> None:
        function = getattr(analysis, name)
        assert function(killed).equals(function(*(getattr(killed, frame) for frame in self.FRAMES_OF[name])))
        with pytest.raises(ValueError, match=f"pass a run or `run.{self.FRAMES_OF[name][0]}`.*frame of faults"):
            function(killed.faults, *[killed.faults] * (len(self.FRAMES_OF[name]) - 1))

    @pytest.mark.parametrize("name", sorted({*analysis.__all__} - TAKE_NO_RUN))
    @pytest.mark.usefixtures("without_figures")
    def test_every_function_works_or_says_what_it_wants(self, name: str, killed: Run, tmp_path: Path) -> None:
        function = getattr(analysis, name)
        required = [each.name for each in inspect.signature(function).parameters.values() if each.default is each.empty]
        for given in (killed.ops, killed.rpcs, "runs/one", *([] if required[0] == "run" else [killed])):
            others = {"path": tmp_path / "out.png", "file": StringIO(), "name": "term"}
            try:
                function(*(others.get(each, given) for each in required))
            except analysis.ConfigError as rejection:
                assert str(rejection).startswith("pass "), rejection  # noqa: PT017 - some work, and others reject

    def test_the_root_error_catches_a_bad_argument(self, killed: Run) -> None:
        with pytest.raises(RaftActorsError) as wrong_type:
            analysis.summary("runs/one")  # type: ignore[arg-type]
        with pytest.raises(RaftActorsError) as wrong_value:
            analysis.summary(killed, "no_such_column")
        assert isinstance(wrong_type.value, TypeError)
        assert isinstance(wrong_value.value, ValueError)

    def test_a_run_knows_its_phases_and_its_clocks(self, killed: Run) -> None:
        by_hand = analysis.summary(killed.ops.assign(phase=analysis.phases(killed.ops, killed.faults)), "phase")
        pd.testing.assert_frame_equal(analysis.summary(killed, "phase"), by_hand)
        skewed = replace(killed, meta=killed.meta | {"clock_bounds_ns": {"ops": 2 * S, "events": S}})
        assert analysis.leader_gaps(skewed)["gap_ms"].isna().all()
        assert analysis.elections(skewed)["campaign_ms"].isna().all()
        assert analysis.phases(skewed).isna().any()


class TestCompare:
    def runs(self, seed: int, factor: float = 1.0) -> Run:
        """Latencies that depend on their second, as those of a shared machine do."""
        rng = random.Random(seed)
        ops = []
        for second in range(30):
            slow = rng.lognormvariate(0, 0.3)
            ops += [op(second + at / 100, factor * slow * rng.lognormvariate(1, 0.5)) for at in range(60)]
        return run_of(ops, 30)

    def noisy(self, rng: np.random.Generator, empty: Run, seconds: int = 20) -> Run:
        """Gets and puts whose latencies go up and down together, for seconds."""
        noise = [0.0]
        for step in rng.normal(0, 0.15, seconds):
            noise.append(0.6 * noise[-1] + step)
        begun = np.sort(rng.integers(0, seconds * S, 300 * seconds))
        latencies = 5 * np.exp(np.array(noise[1:])[begun // S] + rng.normal(0, 0.5, len(begun)))
        names = rng.choice(["get", "put"], len(begun))
        ops = pd.DataFrame({"op": names, "status": "ok", "latency_ms": latencies, "t_invoke": begun})
        return replace(empty, ops=ops)

    @pytest.mark.slow
    def test_two_runs_of_the_same_differ_in_no_row_in_95_of_100_tries(self) -> None:
        rng, empty = np.random.default_rng(1), run_of([], 20)
        tables = [analysis.compare(self.noisy(rng, empty), self.noisy(rng, empty)) for _ in range(100)]
        assert {len(table) for table in tables} == {4}
        assert sum(table["verdict"].isin(["no change", "cannot tell"]).all() for table in tables) >= 95

    def test_a_run_with_three_times_the_latency_is_slower(self) -> None:
        found = analysis.compare(self.runs(1), self.runs(2, factor=3))
        assert found["verdict"].tolist() == ["slower", "slower"]
        assert analysis.compare(self.runs(2, factor=3), self.runs(1))["verdict"].iloc[0] == "faster"

    def test_a_short_run_gives_no_verdict(self) -> None:
        short = run_of([op(at / 100, 1) for at in range(200)])
        assert set(analysis.compare(short, self.runs(1))["verdict"]) == {"too short"}

    def test_a_quantile_with_too_few_operations_gives_no_verdict(self) -> None:
        few, slower = (run_of([op(at, ms) for at in range(10)]) for ms in (5, 9))
        found = analysis.compare(few, slower)
        assert found["verdict"].tolist() == ["slower", "too short"]
        assert found[["one_ms", "other_ms", "ratio", "low", "high"]].isna().all(axis=1).tolist() == [False, True]

    def test_runs_without_operations_have_no_rows(self) -> None:
        found = analysis.compare(run_of([]), run_of([]))
        assert found.empty
        assert list(found.columns) == list(analysis.compare(self.runs(1), self.runs(1)).columns)


class TestPictures:
    @pytest.mark.slow(except_cases=2)
    @pytest.mark.parametrize("name", PICTURES)
    def test_each_plot_uses_the_given_axes_and_accepts_an_empty_run(self, name: str, killed: Run) -> None:
        axes = Figure().subplots()
        assert PICTURES[name](killed, ax=axes) is axes  # type: ignore[call-arg]
        assert axes.has_data()
        PICTURES[name](run_of([])).figure.canvas.draw()

    @pytest.mark.parametrize("name", PICTURES)
    def test_a_standalone_plot_names_the_conditions_the_fault_and_the_new_leader(self, name: str, killed: Run) -> None:
        axes = PICTURES[name](killed)
        assert axes.figure.get_supxlabel() == "made, 3 members, 1 client, timed from invocations"
        if name in ("rate", "latency", "percentiles", "lag"):
            assert legend_of(axes)[-1] == "new leader"
            assert labels_of(axes) == {"kill member 1\ngap 2,005 ms": 4}

    def test_the_caption_says_whether_latency_counts_from_due_times(self) -> None:
        due = op(1, 5) | {"t_intended": S, "value_size": 12}
        for ops, said in (([due], "from due times, values of 12 B"), ([due, op(2, 5)], "from due times where given")):
            assert said in analysis.overview(run_of(ops)).get_supxlabel()

    def test_long_conditions_stay_within_the_picture(self, killed: Run) -> None:
        run = replace(
            killed, meta=killed.meta | {"name": "a" * 60, "fsync": "fdatasync per write group", "nodes": ["n"]}
        )
        axes = analysis.plot_rate(run)
        axes.figure.canvas.draw()
        (title,) = [text for text in axes.figure.findobj(Text) if "a" * 60 in text.get_text()]
        assert title.get_window_extent().x1 <= axes.figure.bbox.width

    def test_a_member_that_is_cut_off_is_behind_and_the_line_of_a_dead_one_breaks(self) -> None:
        cut_off = [{"time": at * S, "member": 0, "commit_index": 5, "lag_entries": 0} for at in range(10)]
        leader = [{"time": at * S, "member": 1, "commit_index": 5 + at} for at in (0, 1, 8, 9)]
        behind, leading = analysis.plot_lag(run_of([], samples=[*cut_off, *leader])).get_lines()
        assert behind.get_ydata()[-1] == 9
        assert np.isnan(leading.get_xdata()).tolist() == [False, False, True, False, False]

    @pytest.mark.parametrize("name", ["rate", "latency", "members", "lag"])
    def test_a_run_that_was_cut_off_is_drawn_to_its_end(self, name: str) -> None:
        never = op(7, 0, "unknown") | {"t_return": None}
        for run in (run_of([op(1, 5), never]), run_of([], samples=[{"time": 7 * S, "member": 0, "commit_index": 1}])):
            meta = {name: value for name, value in run.meta.items() if name != "t_end"} | {"closed": False}
            assert PICTURES[name](replace(run, meta=meta)).get_xlim() == (0, 7)

    def test_no_line_is_left_out_and_no_two_look_alike(self) -> None:
        ops = [op(number / 10, 5, name=f"kind {number}") for number in range(15)]
        samples = [{"time": S, "member": member, "commit_index": 1} for member in range(15)]
        run = run_of(ops, samples=samples)
        for axes in (analysis.plot_tail(run), analysis.plot_lag(run)):
            assert len({(line.get_color(), line.get_linestyle()) for line in axes.get_lines()}) == 15

    def test_thinning_keeps_the_slowest_and_the_failed_operations(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(figures, "POINTS_MAX", 200)
        ops = [op(at / 1000, 1) for at in range(5000)] + [op(1, 900), op(2, 3, "unknown")]
        axes = analysis.plot_latency(run_of(ops))
        drawn = [latency for points in axes.collections for _, latency in np.asarray(points.get_offsets())]
        assert (len(drawn), drawn.count(1)) == (200, 198)
        assert {900, 3} <= set(drawn)

    def test_the_last_window_is_seen_and_the_only_one_too(self) -> None:
        (line,) = analysis.plot_rate(run_of([op(0.1, 500)], 1)).get_lines()
        assert points_of(line) == [(0.1, 2), (0.6, 2)]

    def test_a_window_between_silent_ones_is_seen(self) -> None:
        ops = [op(0, 1), op(2.5, 7), op(4.999, 1)]
        (line,) = analysis.plot_percentiles(run_of(ops)).get_lines()
        assert [x for x, ms in points_of(line) if ms == 7] == [2, 3]

    def test_a_term_that_began_before_the_run_is_named_within_the_picture(self) -> None:
        events = [event(-90, 0, "role", role="candidate", term=2), event(-80, 0, "role", role="leader", term=2)]
        axes = analysis.plot_members(run_of([], events=events))
        assert [(text.get_text(), text.get_position()[0]) for text in axes.texts] == [("term 2", 5)]
        assert legend_of(axes) == ["leader"]

    def test_a_loaded_run_draws_itself(self, killed: Run, tmp_path: Path) -> None:
        with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
            writer.record("ops", op(0, 5))
        analysis.load_run(tmp_path / "run").plot().canvas.draw()
        with pytest.raises(RaftActorsError, match=r"call `analysis.overview\(run\)` instead"):
            killed.plot()

    def test_a_run_describes_itself(self, killed: Run) -> None:
        text = repr(killed)
        assert "made: 3 members, 10.0 s" in text
        assert "802 rows" in text
        assert text.count("\n") == len(FRAMES) + 1


class TestTheHtmlReport:
    @pytest.fixture(scope="class")
    @classmethod
    def page(cls, killed: Run, tmp_path_factory: pytest.TempPathFactory) -> str:
        path = tmp_path_factory.mktemp("report") / "page.html"
        analysis.write_report(killed, analysis.check_run(killed), path)
        return path.read_text()

    def test_a_picture_is_drawn_once_and_has_the_pixels_of_savefig(self, killed: Run) -> None:
        ours, theirs, drawings = analysis.plot_rate(killed).figure, analysis.plot_rate(killed).figure, []
        ours.canvas.mpl_connect("draw_event", drawings.append)
        theirs.supxlabel("")
        theirs.savefig(saved := BytesIO(), format="png", dpi=DPI)
        is_same = b64encode(saved.getvalue()).decode() in picture("", ours)
        assert (is_same, len(drawings)) == (True, 1)

    def test_a_report_is_one_self_contained_page(self, page: str) -> None:
        assert "The store&#x27;s longest gap in its answers was 2 s, after “kill member 1” at 4.0 s." in page
        assert "http" not in page.replace("http-equiv", "")
        assert page.count("<img") == 5
        assert len(page) < 5_000_000
        json.dumps(page)

    @pytest.mark.slow
    @pytest.mark.usefixtures("without_figures")
    def test_the_longest_silence_is_said_without_a_fault_too(self, tmp_path: Path) -> None:
        answered = [op(at / 10, 100) for at in range(30)]
        for ops, faults, said in (
            ([*answered, op(3, 2500)], [], "answers was 2.5 s, until 5.5 s."),
            (
                [*answered, op(3, 2500), op(6, 10)],
                [fault(5.8)],
                "answers was 2.5 s, until 5.5 s.",
            ),
            ([*answered, op(3, 2500, "unknown")], [], "answers was 2.5 s, until 5.5 s."),
            ([op(1, 5, name="get")], [], "answers was 5 ms"),
        ):
            run = run_of(ops, faults=faults)
            analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
            assert said in (tmp_path / "page.html").read_text()

    @pytest.mark.usefixtures("without_figures")
    def test_an_open_loop_is_timed_in_both_ways(self, tmp_path: Path) -> None:
        run = run_of([op(2, 5) | {"t_intended": S}, op(3, 7)])
        analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
        tables = [text.split("</table>")[0] for text in (tmp_path / "page.html").read_text().split("<h3>")]
        waited, took = (
            next(table for table in tables if table.startswith(name))
            for name in ("Operations of", "Operations with a due")
        )
        assert (">1,005</td>" in waited, ">5</td>" in took, ">7</td>" in took) == (True, True, False)

    @pytest.mark.usefixtures("without_figures")
    def test_each_reason_is_said_once(self, killed: Run, tmp_path: Path) -> None:
        void = [fault(4.0) | {"params": {"took_effect": False}}]
        told = {"closed": False, "dropped": {"ops": 7, "rpcs": 8}, "lines_unreadable": {"ops": 1}, "rows": {}}
        run = replace(killed, faults=run_of([], faults=void).faults, meta=killed.meta | told)
        analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
        said = re.findall('<li class="open">(.*?)</li>', (tmp_path / "page.html").read_text())
        for words in ("cut off", "7 rows of ops", "8 rows of rpcs", "lines of ops", "did nothing"):
            assert len([sentence for sentence in said if words in sentence]) == 1, words

    @pytest.mark.slow
    @pytest.mark.usefixtures("without_figures")
    def test_a_silence_long_after_a_fault_is_not_said_to_follow_it_at_once(self, tmp_path: Path) -> None:
        answered = [op(at / 10, 100) for at in range(60)]
        for at_s, said in ((3, "2.5 s, at 6.0 s: 3.0 s after “slow member 1”."), (6, "2.5 s, after “slow")):
            run = run_of([*answered, op(6, 2500)], faults=[fault(at_s, 9, "slow")])
            analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
            assert said in (tmp_path / "page.html").read_text()

    def test_conditions_use_readable_units(self, page: str) -> None:
        told = page.split("<h2>Conditions</h2>")[1]
        assert ">10.0 s</td>" in told
        assert ">1970-01-01 00:00:00 UTC</td>" in told
        assert "_ns<" not in told

    @pytest.mark.slow
    @pytest.mark.usefixtures("without_figures")
    def test_times_are_shown_to_the_millisecond(self, tmp_path: Path) -> None:
        run = run_of([op(at, 1000) for at in range(2000)], 2000, faults=[fault(1234.5678)])
        analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
        assert ">1,234.568</td>" in (tmp_path / "page.html").read_text()

    def test_columns_of_numbers_sort_as_numbers(self, page: str) -> None:
        cells = re.findall('data-value="([^"]*)">([^<]*)', page)
        assert len(cells) > 20
        assert {value for value, text in cells if text == "failed"} == {"Infinity"}
        assert all(math.isfinite(float(value)) for value, text in cells if text != "failed")

    @pytest.mark.usefixtures("without_pixels")
    def test_a_comparison_page_states_its_verdict(self, killed: Run, tmp_path: Path) -> None:
        slow = run_of([op(at / 100, 9) for at in range(1000)])
        for runs, said in (
            ((killed, slow), "put: slower. The median went from 5 to 9 ms"),
            ((slow, slow), "No difference"),
        ):
            analysis.write_comparison(*runs, tmp_path / "page.html")
            page = (tmp_path / "page.html").read_text()
            assert said in page
            assert page.count("<img") == 3


@pytest.mark.usefixtures("without_figures")
def test_a_comparison_page_lists_its_caveats(tmp_path: Path) -> None:
    one, other = (run_of([op(at / 100, 9, number=at % clients) for at in range(1000)]) for clients in (1, 4))
    for runs, said in (
        ((one, other), ["The runs had different conditions: 1 client against 4 clients."]),
        ((one, replace(one, meta=one.meta | {"closed": False})), ["Run other: the run was cut off"]),
        ((one, one), []),
    ):
        analysis.write_comparison(*runs, tmp_path / "page.html")
        doubts = re.findall('<p class="verdict open">(.*?)</p>', (tmp_path / "page.html").read_text())
        assert len(doubts) == len(said)
        assert all(doubt.startswith(words) for doubt, words in zip(doubts, said, strict=True))


def test_a_summary_of_25000_keys_takes_seconds() -> None:
    """A loop over the keys would take minutes."""
    count, rng = 100_000, np.random.default_rng(1)
    ops = run_of([op(at / 1000, 1 + at % 7) for at in range(1000)]).ops
    many = ops.iloc[rng.integers(0, len(ops), count)].assign(key=rng.integers(0, 25_000, count).astype("str"))
    began_s = time.process_time()
    found = analysis.summary(many, by=["key"])
    assert found["count"].sum() == count
    assert time.process_time() - began_s < 20


def test_the_page_has_no_control_characters() -> None:
    """Python reads an escape of CSS as an octal one."""
    assert PAGE.template.replace("\n", "").isprintable()
