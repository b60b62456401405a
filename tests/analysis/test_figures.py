"""Frames over time, the cost of faults, comparisons, pictures and the page: of runs that are made here."""

from __future__ import annotations

import json
import math
import random
import re
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest
from matplotlib.figure import Figure
from matplotlib.text import Text

from raft_actors import analysis
from raft_actors.analysis import figures
from raft_actors.analysis.load import Run
from raft_actors.analysis.report import PAGE
from raft_actors.recording.schema import FRAMES

MS = 1_000_000
S = 1_000 * MS

PICTURES = {
    name: getattr(figures, f"plot_{name}") for name in ("rate", "latency", "percentiles", "members", "tail", "lag")
}


def op(begin_s: float, ms: float, status: str = "ok", name: str = "put", number: int = 0) -> dict[str, Any]:
    begin = round(begin_s * S)
    return {
        "op_id": f"{begin}-{number}",
        "client": f"c{number}",
        "op": name,
        "status": status,
        "t_invoke": begin,
        "t_return": begin + round(ms * MS),
    }


def run_of(ops: list[dict[str, Any]], seconds: float = 10, **frames: list[dict[str, Any]]) -> Run:
    rows = {"ops": ops, **frames}
    made = {name: analysis.frame_from_rows(name, rows.get(name, [])) for name in FRAMES}
    meta = {
        "name": "made",
        "utc_start_ns": 0,
        "t_end": round(seconds * S),
        "closed": True,
        "complete": True,
        "lines_unreadable": {},
        "rows": {name: len(frame) for name, frame in made.items()},
        "cluster_size": 3,
    }
    return Run(path=Path("made"), meta=meta, **made)


def fault(begin_s: float, end_s: float | None = None, kind: str = "kill") -> dict[str, Any]:
    end = None if end_s is None else round(end_s * S)
    return {"fault_id": f"f{begin_s}", "kind": kind, "target": "1", "t_start": round(begin_s * S), "t_end": end}


def event(at_s: float, member: int, kind: str, **details: object) -> dict[str, Any]:
    return {"time": round(at_s * S), "member": member, "kind": kind, "details": details}


@pytest.fixture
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
        ops = [op(0.9, 200), op(0.1, 100, "unknown"), op(3.5, 1)]
        found = analysis.rate(run_of(ops).ops)
        assert found["ok"].tolist() == [0, 1, 0, 1]
        assert found["unknown"].tolist() == [1, 0, 0, 0]
        assert found.index.freqstr == "s"

    def test_who_waits_in_an_open_loop_waits_from_when_he_was_due(self) -> None:
        """Else a client that a stall holds up would hide it (coordinated omission)."""
        run = run_of([op(2, 5) | {"t_intended": S}, op(2, 5)])
        assert run.ops["latency_ms"].tolist() == [1005, 5]
        assert analysis.summary(run.ops)["max_ms"].tolist() == [1005]

    def test_a_quantile_needs_enough_operations(self) -> None:
        ops = [op(at / 1000, at % 100 + 1) for at in range(999)] + [op(2 + at / 1000, 7) for at in range(99)]
        found = analysis.percentiles(run_of(ops).ops)
        assert found["p50_ms"].tolist()[::2] == [50, 7]
        assert found["p99_ms"].isna().tolist() == [False, True, True]
        assert found["p99.9_ms"].isna().all()

    @pytest.mark.parametrize("count", [100, 101, 1000])
    def test_a_quantile_of_one_window_is_that_of_the_summary(self, count: int) -> None:
        run = run_of([op(at / 10_000, at + 1) for at in range(count)])
        in_window, in_all = analysis.percentiles(run.ops), analysis.summary(run.ops)
        assert in_window["p99_ms"].tolist() == in_all["p99_ms"].tolist()
        assert in_window["p50_ms"].tolist() == in_all["p50_ms"].tolist()

    def test_one_column_is_named_as_pandas_takes_it(self, killed: Run) -> None:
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

    def test_an_ecdf_reaches_one(self, killed: Run) -> None:
        found = analysis.ecdf(killed.ops)
        assert (found["latency_ms"].iloc[-1], found["share"].iloc[-1]) == (50, 1)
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
        assert analysis.unavailability(killed)["first_commit_ms"].isna().all(), "no row says in which term it was"
        late = op(3.9, 1700) | {"term": 1}
        ops = [op(1, 5) | {"term": 1}, late, op(5.8, 200) | {"term": 2}, op(6, 5) | {"term": 2}]
        run = replace(killed, ops=run_of(ops).ops)
        assert analysis.unavailability(run)["first_commit_ms"].tolist() == [2000]
        calm = replace(run, faults=run_of([], faults=[fault(5.9)]).faults)
        assert analysis.unavailability(calm)["first_commit_ms"].isna().all(), "nobody else came to lead"

    def test_what_is_closer_than_the_clocks_agree_is_not_known(self, killed: Run) -> None:
        def known(**bounds_ms: int) -> list[bool]:
            bounds = {name: ms * MS for name, ms in bounds_ms.items()}
            found = analysis.unavailability(replace(killed, meta=killed.meta | {"clock_bounds_ns": bounds}))
            return found[["gap_ms", "detect_ms", "elect_ms"]].notna().to_numpy()[0].tolist()

        assert known(ops=900, events=900) == [True, True, True]
        assert known(ops=900, events=1200) == [True, False, True]
        assert known(ops=1100, events=900, faults=700) == [False, False, False]

    def test_an_operation_closer_to_a_fault_than_clocks_agree_may_be_of_either(self) -> None:
        def costs(bound_ms: int, *ops: dict[str, Any]) -> list[Any]:
            run = run_of(list(ops), faults=[fault(2), fault(4)])
            run = replace(run, meta=run.meta | {"clock_bounds_ns": {"ops": bound_ms * MS}})
            found = analysis.unavailability(run)[["longest_ms", "n_unknown"]].astype(object)
            return found.where(found.notna(), None).to_numpy().tolist()

        close, far = op(1, 995, status="unknown"), op(5, 10, status="unknown")
        assert costs(2, close, far) == [[None, 0], [10, 1]]
        assert costs(10, close, far) == [[None, None], [10, 1]]
        assert costs(10, close, op(2.5, 1000), op(9.99, 10)) == [[1000, None], [10, 0]]

    def test_who_wants_nothing_misses_nothing(self) -> None:
        ops = [op(1, 5), op(8, 5)]
        (row,) = analysis.unavailability(run_of(ops, faults=[fault(2)])).to_dict("records")
        assert row["gap_ms"] == pytest.approx(5)
        (row,) = analysis.unavailability(run_of([], faults=[fault(2)])).to_dict("records")
        assert pd.isna(row["first_ok_after"])
        assert pd.isna(row["gap_ms"]), "nobody asked: 0 would say that all was answered at once"

    @pytest.mark.parametrize(("caught", "other"), [("put", "get"), ("get", "put")])
    def test_whoever_waited_is_seen_in_reads_and_in_writes(self, caught: str, other: str) -> None:
        ops = [op(at / 100, 5, name=("put", "get")[at % 2]) for at in range(400)] + [op(4, 2000, name=caught)]
        run = run_of([*ops, *(op(6 + at / 100, 5, name=other) for at in range(400))], faults=[fault(4)])
        (row,) = analysis.unavailability(run).to_dict("records")
        assert row["gap_ms"] == row[f"{'write' if caught == 'put' else 'read'}_gap_ms"] == 2000
        assert row[f"{'write' if other == 'put' else 'read'}_gap_ms"] == 5
        assert (row["first_ok_after"], row["longest_ms"]) == (6 * S, 2000)

    def test_stale_reads_hide_no_outage(self) -> None:
        stale = [op(at / 100, 1, name="get") | {"consistency": "stale"} for at in range(1000)]
        run = run_of([*stale, op(4, 2000, name="get")], faults=[fault(4)])
        assert analysis.unavailability(run)["gap_ms"].tolist() == [2000]

    def test_faults_of_one_moment_share_what_they_cost(self) -> None:
        run = run_of([op(1, 5), op(4, 2000)], faults=[fault(4), fault(4)])
        assert analysis.unavailability(run)["gap_ms"].tolist() == [2000, 2000]

    def test_each_fault_has_its_own_and_one_without_an_answer_lasts_until_the_end(self) -> None:
        steady = [op(at / 10, 100) for at in range(30)]
        run = run_of([*steady, op(5, 9000, "unknown")], 20, faults=[fault(1), fault(3)])
        gaps = analysis.unavailability(run)["gap_ms"].tolist()
        assert gaps[0] == pytest.approx(100)
        assert gaps[1] == pytest.approx(15_000)


class TestCompare:
    def runs(self, seed: int, factor: float = 1.0) -> Run:
        """Latencies that depend on their second, as those of a shared machine do."""
        dice = random.Random(seed)
        ops = []
        for second in range(30):
            slow = dice.lognormvariate(0, 0.3)
            ops += [op(second + at / 100, factor * slow * dice.lognormvariate(1, 0.5)) for at in range(60)]
        return run_of(ops, 30)

    def noisy(self, dice: np.random.Generator, empty: Run, seconds: int = 20) -> Run:
        """Gets and puts whose latencies go up and down together, for seconds."""
        noise = [0.0]
        for step in dice.normal(0, 0.15, seconds):
            noise.append(0.6 * noise[-1] + step)
        begun = np.sort(dice.integers(0, seconds * S, 300 * seconds))
        latencies = 5 * np.exp(np.array(noise[1:])[begun // S] + dice.normal(0, 0.5, len(begun)))
        names = dice.choice(["get", "put"], len(begun))
        ops = pd.DataFrame({"op": names, "status": "ok", "latency_ms": latencies, "t_invoke": begun})
        return replace(empty, ops=ops)

    def test_two_runs_of_the_same_differ_in_no_row_in_95_of_100_tries(self) -> None:
        dice, empty = np.random.default_rng(1), run_of([], 20)
        tables = [analysis.compare(self.noisy(dice, empty), self.noisy(dice, empty)) for _ in range(100)]
        assert {len(table) for table in tables} == {4}
        assert sum((table["verdict"] == "no change").all() for table in tables) >= 95

    def test_one_that_takes_three_times_as_long_is_slower(self) -> None:
        found = analysis.compare(self.runs(1), self.runs(2, factor=3))
        assert found["verdict"].tolist() == ["slower", "slower"]
        assert analysis.compare(self.runs(2, factor=3), self.runs(1))["verdict"].iloc[0] == "faster"

    def test_a_short_run_gives_no_verdict(self) -> None:
        short = run_of([op(at / 100, 1) for at in range(200)])
        assert set(analysis.compare(short, self.runs(1))["verdict"]) == {"too short"}

    def test_nor_do_quantiles_with_too_few_operations_behind_them(self) -> None:
        few, slower = (run_of([op(at, ms) for at in range(10)]) for ms in (5, 9))
        found = analysis.compare(few, slower)
        assert found["verdict"].tolist() == ["slower", "too short"]
        assert found[["one_ms", "other_ms", "ratio", "low", "high"]].isna().all(axis=1).tolist() == [False, True]

    def test_runs_that_have_nothing_in_common_have_no_rows(self) -> None:
        found = analysis.compare(run_of([]), self.runs(1))
        assert found.empty
        assert list(found.columns) == ["op", "quantile", "one_ms", "other_ms", "ratio", "low", "high", "verdict"]


class TestPictures:
    @pytest.mark.parametrize("name", PICTURES)
    def test_each_is_drawn_where_it_is_told_and_of_an_empty_run_too(self, name: str, killed: Run) -> None:
        axes = Figure().subplots()
        assert PICTURES[name](killed, ax=axes) is axes  # type: ignore[call-arg]
        assert axes.has_data()
        PICTURES[name](run_of([])).figure.canvas.draw()

    @pytest.mark.parametrize("name", PICTURES)
    def test_one_alone_says_what_its_numbers_hold_for(self, name: str, killed: Run) -> None:
        assert PICTURES[name](killed).get_title(loc="left").endswith("\nmade, 3 members, 1 client, closed loop")

    def test_how_clients_asked_is_named(self) -> None:
        due = op(1, 5) | {"t_intended": S, "value_size": 12}
        for ops, said in (([due], "open loop, values of 12 B"), ([due, op(2, 5)], "open and closed loops, values of")):
            assert said in analysis.plot_rate(run_of(ops)).get_title(loc="left")

    def test_a_fault_and_a_new_leader_are_seen_and_named(self, killed: Run) -> None:
        for name in ("rate", "latency", "percentiles", "lag"):
            legend = PICTURES[name](killed).get_legend()
            assert legend is not None
            assert [text.get_text() for text in legend.get_texts()][-2:] == ["new leader", "fault"], name

    def test_long_conditions_stay_within_the_picture(self, killed: Run) -> None:
        run = replace(
            killed, meta=killed.meta | {"name": "a" * 60, "fsync": "fdatasync per write group", "nodes": ["n"]}
        )
        axes = analysis.plot_rate(run)
        axes.figure.canvas.draw()
        (title,) = [text for text in axes.findobj(Text) if text.get_text() == axes.get_title(loc="left")]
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

    def test_of_many_operations_the_slowest_and_the_failed_are_drawn(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(figures, "POINTS_MAX", 200)
        ops = [op(at / 1000, 1) for at in range(5000)] + [op(1, 900), op(2, 3, "unknown")]
        axes = analysis.plot_latency(run_of(ops))
        drawn = [latency for points in axes.collections for _, latency in np.asarray(points.get_offsets())]
        assert (len(drawn), drawn.count(1)) == (200, 198)
        assert {900, 3} <= set(drawn)

    def test_the_last_window_is_seen_and_the_only_one_too(self) -> None:
        (area,) = analysis.plot_rate(run_of([op(0.1, 5)], 1)).collections
        assert area.get_datalim(area.axes.transData).width == pytest.approx(1)

    def test_a_window_between_silent_ones_is_seen(self) -> None:
        slow = [op(0.1 + at / 100, 1) for at in range(20)] + [op(5 + at / 100, 4000) for at in range(20)]
        lines = analysis.plot_percentiles(run_of(slow)).get_lines()
        assert all(line.get_marker() == "." for line in lines)

    def test_a_term_that_began_before_the_run_is_named_within_the_picture(self) -> None:
        events = [event(-90, 0, "role", role="candidate", term=2), event(-80, 0, "role", role="leader", term=2)]
        axes = analysis.plot_members(run_of([], events=events))
        assert [(text.get_text(), text.get_position()[0]) for text in axes.texts] == [("term 2", 5)]
        legend = axes.get_legend()
        assert legend is not None
        assert [text.get_text() for text in legend.get_texts()] == ["leader"]

    def test_a_run_draws_and_describes_itself(self, killed: Run) -> None:
        killed.plot().canvas.draw()
        text = repr(killed)
        assert "made: 3 members, 10.0 s" in text
        assert "802 rows" in text
        assert text.count("\n") < 10


class TestTheCommandLine:
    def test_a_report_is_one_page_that_asks_nothing_of_the_network(self, killed: Run, tmp_path: Path) -> None:
        path = tmp_path / "page.html"
        analysis.write_report(killed, analysis.check_run(killed), path)
        page = path.read_text()
        assert "The longest time without an answer to writes or to reads was 2.0" in page
        assert "http" not in page.replace("http-equiv", "")
        assert page.count("<img") == 4
        assert len(page) < 5_000_000
        json.dumps(page)

    def test_the_longest_silence_is_said_without_a_fault_too(self, tmp_path: Path) -> None:
        answered = [op(at / 10, 100) for at in range(30)]
        for ops, faults, said in (
            ([*answered, op(3, 2500)], [], "answer to writes or to reads was 2.50 s, until 5.5 s."),
            (
                [*answered, op(3, 2500), op(6, 10)],
                [fault(5.8)],
                "answer to writes or to reads was 2.50 s, until 5.5 s.",
            ),
            ([*answered, op(3, 2500, "unknown")], [], "answer to writes or to reads was 7.00 s, until the run ended."),
            ([op(1, 5, name="get")], [], "answer to writes or to reads was 0.01 s"),
        ):
            run = run_of(ops, faults=faults)
            analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
            assert said in (tmp_path / "page.html").read_text()

    def test_an_open_loop_is_timed_in_both_ways(self, tmp_path: Path) -> None:
        run = run_of([op(2, 5) | {"t_intended": S}, op(3, 7)])
        analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
        tables = [text.split("</table>")[0] for text in (tmp_path / "page.html").read_text().split("<h2>")]
        waited, took = (
            next(table for table in tables if table.startswith(name)) for name in ("Operations", "Open-loop")
        )
        assert (">1,005</td>" in waited, ">5</td>" in took, ">7</td>" in took) == (True, True, False)

    def test_each_reason_is_said_once(self, killed: Run, tmp_path: Path) -> None:
        void = [fault(4.0) | {"params": {"took_effect": False}}]
        told = {"closed": False, "dropped": {"ops": 7, "rpcs": 8}, "lines_unreadable": {"ops": 1}, "rows": {}}
        run = replace(killed, faults=run_of([], faults=void).faults, meta=killed.meta | told)
        analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
        said = re.findall('<p class="verdict open">(.*?)</p>', (tmp_path / "page.html").read_text())
        for words in ("cut off", "7 rows of ops", "8 rows of rpcs", "lines of ops", "did nothing"):
            assert len([sentence for sentence in said if words in sentence]) == 1, words

    def test_nothing_is_said_of_what_nobody_read(self, tmp_path: Path) -> None:
        for name, is_told in (("put", True), ("claimed", True), ("get", False)):
            run = run_of([op(1, 5, name=name) | {"key": "a"} | ({"found": False} if name == "get" else {"version": 1})])
            analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
            page = (tmp_path / "page.html").read_text()
            assert ("No client read a key" in page) == is_told
            assert ("Nothing was lost of what they read again" in page) != is_told

    def test_a_silence_long_after_a_fault_is_not_said_to_follow_it_at_once(self, tmp_path: Path) -> None:
        answered = [op(at / 10, 100) for at in range(60)]
        for at_s, said in ((3, "2.50 s, 3.0 s after the kill of member 1 at 3.0 s"), (6, "2.50 s, after the kill")):
            run = run_of([*answered, op(6, 2500)], faults=[fault(at_s)])
            analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
            assert said in (tmp_path / "page.html").read_text()

    def test_conditions_are_told_as_people_read_them(self, killed: Run, tmp_path: Path) -> None:
        analysis.write_report(killed, analysis.check_run(killed), tmp_path / "page.html")
        told = (tmp_path / "page.html").read_text().split("<h2>Conditions</h2>")[1]
        assert "<td>10.0 s</td>" in told
        assert "<td>1970-01-01 00:00:00 UTC</td>" in told
        assert "_ns<" not in told

    def test_moments_are_told_to_the_millisecond(self, tmp_path: Path) -> None:
        run = run_of([op(at / 10, 100) for at in range(20_000)], 2000, faults=[fault(1234.5678)])
        analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
        assert ">1,234.568</td>" in (tmp_path / "page.html").read_text()

    def test_columns_of_numbers_sort_as_numbers(self, killed: Run, tmp_path: Path) -> None:
        analysis.write_report(killed, analysis.check_run(killed), tmp_path / "page.html")
        values = re.findall('data-value="([^"]*)"', (tmp_path / "page.html").read_text())
        assert len(values) > 20
        assert all(math.isfinite(float(value)) for value in values)

    def test_two_runs_beside_each_other(self, killed: Run, tmp_path: Path) -> None:
        slow = run_of([op(at / 100, 9) for at in range(1000)])
        for runs, said in (
            ((killed, slow), "put: slower. The median went from 5 to 9 ms"),
            ((slow, slow), "No difference"),
        ):
            analysis.write_comparison(*runs, tmp_path / "page.html")
            page = (tmp_path / "page.html").read_text()
            assert said in page
            assert page.count("<img") == 3


def test_what_makes_a_comparison_doubtful_is_said_with_it(tmp_path: Path) -> None:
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
    """One after the other they took four minutes."""
    count, dice = 100_000, np.random.default_rng(1)
    ops = run_of([op(at / 1000, 1 + at % 7) for at in range(1000)]).ops
    many = ops.iloc[dice.integers(0, len(ops), count)].assign(key=dice.integers(0, 25_000, count).astype("str"))
    began_s = time.process_time()
    found = analysis.summary(many, by=["key"])
    assert found["count"].sum() == count
    assert time.process_time() - began_s < 20


def test_the_page_has_no_control_characters() -> None:
    """Python reads an escape of CSS as an octal one."""
    assert PAGE.template.replace("\n", "").isprintable()
