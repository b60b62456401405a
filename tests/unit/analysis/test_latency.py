"""`analysis.summary` computes counts, rates and latency quantiles from a run's operations, written by hand here."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors.analysis import frame_from_rows, phases, plot_tails, rate, summary, write_comparison
from raft_actors.analysis.stats.summary import quantiles_by
from raft_actors.errors import ConfigError
from tests.support.analysis.runs import points_of, run_of

pytestmark = pytest.mark.quick

MS = 1_000_000


def op(number: int, name: str = "put", status: str = "ok", invoke_ms: int = 0, latency_ms: int | None = 1) -> Any:
    return {
        "op_id": number,
        "client": f"c{number % 2}",
        "op": name,
        "status": status,
        "t_invoke": invoke_ms * MS,
        "t_return": None if latency_ms is None else (invoke_ms + latency_ms) * MS,
    }


def only_row(table: pd.DataFrame) -> dict[str, Any]:
    assert len(table) == 1
    return {str(name): value for name, value in table.iloc[0].items()}


class TestSummary:
    def test_quantiles_are_latencies_that_were_observed(self) -> None:
        latencies = list(range(1, 101))
        random.Random(1).shuffle(latencies)
        row = only_row(summary(frame_from_rows("ops", [op(n, latency_ms=n) for n in latencies])))
        assert (row["p50_ms"], row["p90_ms"], row["p99_ms"], row["max_ms"]) == (50.0, 90.0, 99.0, 100.0)

    @pytest.mark.long
    def test_a_quantile_needs_enough_operations_behind_it(self) -> None:
        rows = [op(number, "get") for number in range(99)] + [op(number, "put") for number in range(100)]
        get, put = summary(frame_from_rows("ops", [*rows, op(1, "scan")])).to_dict("records")[:2]
        assert (get["p50_ms"], get["p90_ms"], put["p99_ms"]) == (1, 1, 1)
        assert pd.isna(get["p99_ms"])
        scan = summary(frame_from_rows("ops", [op(1, "scan")])).iloc[0]
        assert pd.isna(scan["p50_ms"])
        assert scan["max_ms"] == 1

    def test_failed_operations_are_counted(self) -> None:
        rows = [op(1, latency_ms=10), op(2, status="not_done", latency_ms=500), op(3, status="unknown", latency_ms=900)]
        row = only_row(summary(frame_from_rows("ops", [*rows, op(4, status="unknown", latency_ms=None)])))
        assert (row["count"], row["ok"], row["not_done"], row["unknown"]) == (4, 1, 1, 2)

    def test_a_failure_ranks_as_slower_than_every_answer_unless_it_is_filtered_out(self) -> None:
        rows = [op(n, latency_ms=1) for n in range(950)] + [op(n, status="unknown", latency_ms=900) for n in range(50)]
        ops = frame_from_rows("ops", [*rows, op(1, status="unknown", latency_ms=None)])
        row = only_row(summary(ops))
        assert (row["p90_ms"], row["count"]) == (1, 1001)
        assert all(pd.isna(row[name]) for name in ("p95_ms", "p99_ms", "max_ms", "mean_ms"))
        row = only_row(summary(ops.query("status == 'ok'")))
        assert (row["p95_ms"], row["p99_ms"], row["mean_ms"], row["count"]) == (1, 1, 1, 950)
        assert pd.isna(row["p99.9_ms"]), "p99.9 needs a thousand operations"

    def test_rate_is_acknowledged_operations_from_first_invocation_to_last_answer(self) -> None:
        rows = [op(n, invoke_ms=1000 + 100 * n, latency_ms=100) for n in range(20)]
        row = only_row(
            summary(frame_from_rows("ops", [*rows, op(99, status="unknown", invoke_ms=1000, latency_ms=4000)]))
        )
        assert row["rate"] == 10.0

    def test_a_timeout_that_holds_up_its_client_lowers_the_rate(self) -> None:
        rows = [*stretch(0, 1000, term=1), op(1, status="unknown", invoke_ms=1000, latency_ms=4000) | {"term": 1}]
        table = summary(frame_from_rows("ops", [*rows, *stretch(5000, 6000, term=2)]), "term")
        assert table["rate"].tolist() == pytest.approx([20, 100])

    def test_an_operation_that_never_returned_counts_up_to_its_invocation(self) -> None:
        rows = [op(1, latency_ms=500), op(2, status="unknown", invoke_ms=2000, latency_ms=None)]
        assert only_row(summary(frame_from_rows("ops", rows)))["rate"] == 0.5

    def test_without_an_acknowledgement_there_is_no_quantile_and_the_rate_is_zero(self) -> None:
        row = only_row(summary(frame_from_rows("ops", [op(1, status="unknown", latency_ms=1000)])))
        assert row["rate"] == 0.0
        assert pd.isna(row["p50_ms"])
        assert pd.isna(row["max_ms"])

    def test_an_operation_that_took_no_time_has_no_rate(self) -> None:
        assert pd.isna(only_row(summary(frame_from_rows("ops", [op(1, latency_ms=0)])))["rate"])

    def test_one_row_per_operation_by_name_or_per_whatever_is_asked(self) -> None:
        ops = frame_from_rows("ops", [op(1, "put"), op(2, "get"), op(3, "put"), op(4, "get")])
        assert list(summary(ops)["op"]) == ["get", "put"]
        by_both = summary(ops, by=["op", "client"])
        assert list(zip(by_both["op"], by_both["client"], by_both["count"], strict=True)) == [
            ("get", "c0", 2),
            ("put", "c1", 2),
        ]

    def test_rows_without_a_value_to_group_by_are_not_lost(self) -> None:
        table = summary(frame_from_rows("ops", [op(1), op(2) | {"key": "k"}]), by=["key"])
        assert table["count"].sum() == 2

    def test_no_operations_give_no_rows_and_all_columns(self) -> None:
        table = summary(frame_from_rows("ops", []))
        assert table.empty
        assert list(table.columns[:5]) == ["op", "count", "ok", "not_done", "unknown"]

    @pytest.mark.parametrize("by", [[], ["colour"]])
    def test_a_column_that_is_not_there_is_rejected(self, by: list[str]) -> None:
        with pytest.raises(ValueError, match="column"):
            summary(frame_from_rows("ops", [op(1)]), by=by)


def stretch(begin_ms: int, end_ms: int, **columns: Any) -> list[Any]:
    """A hundred operations a second, one after the other."""
    return [op(at, invoke_ms=at, latency_ms=10) | columns for at in range(begin_ms, end_ms, 10)]


class TestTheRateCountsOnlyActiveTime:
    def test_a_phase_that_comes_back(self) -> None:
        ops = frame_from_rows("ops", stretch(0, 9000))
        faults = [
            {"fault_id": at, "kind": "pause", "t_start": at * MS, "t_end": (at + 200) * MS} for at in (2005, 6005)
        ]
        phase = phases(ops, frame_from_rows("faults", faults), after="500ms")
        for by in (["phase"], ["phase", "op"]):
            table = summary(ops.assign(phase=phase), by)
            assert table["rate"].tolist() == pytest.approx([100, 100, 100])
            assert table["active_s"].sum() == pytest.approx(9)

    def test_a_leader_that_comes_back(self) -> None:
        rows = [*stretch(0, 500, leader=0), *stretch(500, 1000, leader=1), *stretch(1000, 1500, leader=0)]
        failed = op(1, status="unknown", invoke_ms=205)
        table = summary(frame_from_rows("ops", [*rows, failed]), "leader")
        assert table["rate"].tolist() == pytest.approx([100, 100, 0])

    def test_operations_that_pause_or_were_filtered_out(self) -> None:
        ops = frame_from_rows("ops", [*stretch(0, 1000), *stretch(1000, 5000, op="get"), *stretch(5000, 6000)])
        assert summary(ops)["rate"].tolist() == pytest.approx([100, 100])
        assert only_row(summary(ops[ops["op"] == "put"]))["rate"] == pytest.approx(100)

    def test_runs_in_one_frame_have_each_their_time(self) -> None:
        ops = frame_from_rows("ops", stretch(0, 1000))
        both = pd.concat([ops.assign(run="one"), ops.assign(run="other")])
        assert only_row(summary(both))["rate"] == pytest.approx(100)

    def test_operations_that_take_turns_share_their_time(self) -> None:
        rows = [row | {"op": ("get", "put")[number % 2]} for number, row in enumerate(stretch(0, 10_000))]
        assert summary(frame_from_rows("ops", rows))["rate"].tolist() == pytest.approx([50, 50], rel=0.01)

    def test_an_outage_is_no_pause_of_those_that_wait_behind_another_operation(self) -> None:
        rows = [*stretch(0, 1000), op(1, "get", invoke_ms=1000, latency_ms=2000), *stretch(3000, 4000)]
        assert summary(frame_from_rows("ops", rows))["rate"].tolist()[1] == pytest.approx(50)

    def test_rare_operations_have_no_pauses_and_a_single_one_has_no_rate(self) -> None:
        rows = [op(at, invoke_ms=2000 * at) for at in range(100)] + [op(1, "scan")]
        rare, single = summary(frame_from_rows("ops", rows))["rate"]
        assert (rare, pd.isna(single)) == (pytest.approx(0.5, rel=0.02), True)

    def test_a_window_that_the_run_fills_in_part_has_the_same_rate(self) -> None:
        assert rate(frame_from_rows("ops", stretch(700, 2200)))["ok"].tolist() == pytest.approx([100, 100, 100])


@pytest.mark.long
@settings(max_examples=25)
@given(st.lists(st.integers(0, 50), min_size=1, max_size=40), st.sampled_from([0.01, 0.5, 0.9, 0.99, 1.0]))
def test_nearest_rank_is_the_smallest_value_that_the_share_does_not_exceed(values: list[int], share: float) -> None:
    def share_up_to(bound: float) -> float:
        return sum(value <= bound for value in values) / len(values)

    dumb = min(value for value in values if share_up_to(value) >= share)
    enough = pd.Series(values * 100, dtype="float64")  # p99 needs a hundred values; copies move no quantile
    (found,) = quantiles_by(enough, pd.Series([0] * len(enough)), 1, {"q": share})["q"]
    assert found == dumb


class TestTwoRuns:
    def test_each_run_has_its_own_tail(self) -> None:
        axes = plot_tails({f"{ms} ms": run_of([op(0, latency_ms=ms)]) for ms in (5, 9)})
        assert {line.get_label(): points_of(line) for line in axes.lines} == {"5 ms": [(5, 1)], "9 ms": [(9, 1)]}

    @pytest.mark.usefixtures("without_figures")
    def test_their_page_says_which_was_slower(self, tmp_path: Path) -> None:
        one, other = (run_of([op(n, invoke_ms=10 * n, latency_ms=ms) for n in range(1000)]) for ms in (5, 9))
        write_comparison(one, other, tmp_path / "page.html")
        assert "put: slower. The median went from 5 to 9 ms" in (tmp_path / "page.html").read_text()


def test_a_summary_rejects_groups_that_are_named_like_one_of_its_measures() -> None:
    ops = pd.DataFrame([{"rate": 200, "status": "ok", "t_invoke": 0, "t_return": 1_000_000, "latency_ms": 1.0}])
    ops["run"] = 0
    with pytest.raises(ConfigError, match=r"its own columns \['rate'\]: rename"):
        summary(ops, by="rate")
    assert summary(ops.rename(columns={"rate": "offered"}), by="offered")["offered"].tolist() == [200]
