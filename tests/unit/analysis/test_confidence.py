"""The confidence intervals of the percentiles, in `summary`, `compare`, the tables and the sweep's figure."""

from __future__ import annotations

import math
from typing import Any

import numpy as np
import pandas as pd
import pytest
from matplotlib.collections import LineCollection, PathCollection
from matplotlib.figure import Figure

from raft_actors import analysis
from raft_actors.analysis import wording
from raft_actors.analysis.plots.page import table
from raft_actors.analysis.stats.confidence import student
from raft_actors.analysis.stats.faults import add_fault_columns
from raft_actors.analysis.stats.summary import BOUNDS
from tests.support.analysis.runs import S, legend_of, op, run_of


def frame(latencies_ms: Any, seconds: float = 10, **columns: Any) -> pd.DataFrame:
    """Puts at an even rate. An infinite latency is a failure."""
    begun = np.linspace(0, seconds * S, len(latencies_ms), endpoint=False).astype("int64")
    status = np.where(np.isinf(latencies_ms), "unknown", "ok")
    times = {"t_invoke": begun, "t_return": pd.array(begun + 1, "Int64"), "latency_ms": np.minimum(latencies_ms, 1e6)}
    return pd.DataFrame({"run": 0, "op": "put", "status": status, **times, **columns})


def scattered(count: int, seed: int = 0) -> Any:
    return np.random.default_rng(seed).lognormal(0, 0.5, count)


def bounds(ops: pd.DataFrame, quantile: str) -> list[float]:
    row = analysis.summary(ops).iloc[0]
    return [row[f"{quantile}_low_ms"], row[f"{quantile}_high_ms"]]


def test_the_critical_values_are_those_of_students_table() -> None:
    assert [student(0.05, 4), student(0.05, 9), student(0.01, 39)] == pytest.approx([2.776, 2.262, 2.708], abs=1e-3)


def test_the_intervals_cover_the_truth_although_latencies_rise_and_fall_together() -> None:
    random, groups = np.random.default_rng(0), np.tile(np.arange(200), 2000)
    shared = np.repeat(random.normal(0, 0.3, (40, 200)), 50, axis=0).ravel()  # by 50 operations of a group in a row
    found = analysis.summary(frame(np.exp(shared + random.normal(0, 0.4, len(groups))), key=groups), "key")
    for name, deviations in (("p50", 0), ("p90", 1.2816)):
        truth, low, high = math.exp(0.5 * deviations), found[f"{name}_low_ms"], found[f"{name}_high_ms"]
        assert ((low <= truth) & (truth <= high)).mean() >= 0.92
        assert (high / low).median() < 1.3


@pytest.mark.parametrize(
    ("ops", "quantile"),
    [
        (frame(scattered(5000), seconds=4), "p50"),
        (frame(scattered(499)), "p99"),
        (frame(np.append(scattered(980), scattered(20) + 100)), "p99"),
        (frame(np.append(scattered(980), [math.inf] * 20)), "p99"),
    ],
    ids=["four seconds", "four operations beyond it", "one burst", "among the failures"],
)
def test_there_is_no_interval_where_the_data_cannot_bound_the_percentile(ops: pd.DataFrame, quantile: str) -> None:
    assert np.isnan(bounds(ops, quantile)).all()


def test_an_upper_bound_among_the_failures_has_no_number_and_allows_no_verdict() -> None:
    ops = frame(np.where(np.arange(1000) % 11, scattered(1000), math.inf))
    assert np.isnan(bounds(ops, "p90")).tolist() == [False, True]
    assert ", failed]" in wording.table(analysis.summary(ops))
    row = analysis.compare(ops, ops, quantiles=[0.9]).iloc[0]
    assert (row["verdict"], math.isnan(row["high"])) == ("cannot tell", True)


def test_an_interval_depends_neither_on_the_order_of_the_rows_nor_on_other_groups() -> None:
    ops = frame(scattered(6000) * np.linspace(1, 2, 6000), key=np.arange(6000) % 3)
    together = analysis.summary(ops.sample(frac=1, random_state=0), "key").filter(BOUNDS)
    alone = pd.concat([analysis.summary(rows) for _, rows in ops.groupby("key")], ignore_index=True).filter(BOUNDS)
    pd.testing.assert_frame_equal(together, alone)
    assert together["p90_high_ms"].notna().all()


def runs_of(*factors: float, seed: int) -> pd.DataFrame:
    return pd.concat([frame(factor * scattered(2000, seed + run), run=run) for run, factor in enumerate(factors)])


def test_five_runs_tell_a_change_from_the_scatter_between_runs() -> None:
    one, other = runs_of(0.9, 1, 1.1, 0.95, 1.05, seed=0), runs_of(1.1, 0.95, 1.1, 1, 1.05, seed=5)

    def judged(one: pd.DataFrame, other: pd.DataFrame) -> list[Any]:
        return list(analysis.compare(one, other).loc[0, ["verdict", "runs"]])

    assert judged(one, other) == ["no change", 5]
    assert judged(one.query("run == 0"), other.query("run == 0")) == ["slower", 1]
    assert judged(one, other.assign(latency_ms=1.3 * other["latency_ms"])) == ["slower", 5]


def with_outages(*failure_counts: int) -> pd.DataFrame:
    """A run of 600 puts for each count, in which that many puts in a row fail."""
    is_lost = [(np.arange(600) >= 200) & (np.arange(600) < 200 + count) for count in failure_counts]
    return pd.concat(frame(np.where(each, math.inf, scattered(600, run)), run=run) for run, each in enumerate(is_lost))


@pytest.mark.parametrize(
    ("failure_counts", "verdicts"),
    [((0, 40, 0, 0, 30), ["cannot tell"] * 2), ((30, 40, 25, 35, 30), ["more failures", "fewer failures"])],
    ids=["in two runs", "in every run"],
)
def test_five_runs_tell_more_failures_from_a_chance_outage(
    failure_counts: tuple[int, ...], verdicts: list[str]
) -> None:
    calm, hit = with_outages(0, 0, 0, 0, 0), with_outages(*failure_counts)
    assert [analysis.compare(*pair)["failure_verdict"][0] for pair in ((calm, hit), (hit, calm))] == verdicts


def test_one_short_outage_shows_no_difference_between_single_runs() -> None:
    assert analysis.compare(with_outages(0), with_outages(40))["failure_verdict"][0] == "cannot tell"


def test_an_operation_that_only_one_side_has_gets_its_rows() -> None:
    puts, gets, adds = frame(np.ones(200)), frame(np.full(200, 2.0), op="get"), frame(np.full(200, math.inf), op="add")
    found = analysis.compare(pd.concat([puts, gets]), pd.concat([puts, adds]), quantiles=[0.5]).set_index("op")
    shown = found[["one_ms", "other_ms", "verdict", "one_failed_share", "other_failed_share"]].fillna(-1)
    assert shown.T.to_dict("list") == {
        "get": [2, -1, "only in one", 0, -1],
        "put": [1, 1, "no change", 0, 0],
        "add": [-1, -1, "only in other", -1, 1],
    }


@pytest.mark.slow
@pytest.mark.parametrize("last_s", [10, 2])
def test_a_sweep_marks_the_points_that_have_no_interval(last_s: int) -> None:
    puts = [[op(seconds * at / 1000, ms) for at, ms in enumerate(scattered(1000))] for seconds in (10, 10, last_s)]
    runs = dict(enumerate(map(run_of, puts)))
    for run in runs.values():
        add_fault_columns(run)
    axes = analysis.plot_sweep(analysis.concat(runs, names=["size"]), ax=Figure().subplots())
    points = next(each for each in axes.collections if isinstance(each, PathCollection))
    firm = next(each for each in axes.collections if isinstance(each, LineCollection))
    is_short = last_s < 5
    assert (np.asarray(points.get_facecolor()) == 1).all(axis=1).tolist() == [False, False, is_short]
    assert (len(firm.get_segments()), "no confidence\ninterval" in legend_of(axes)) == (2 - is_short, is_short)


def test_tables_for_people_show_an_interval_beside_its_percentile() -> None:
    found = analysis.summary(frame(scattered(200)))
    interval = "[{}, {}]".format(*map(wording.number, found.loc[0, ["p50_low_ms", "p50_high_ms"]]))
    for text in (wording.table(found), table("", found)):
        assert (interval in text, "low_ms" in text, text.count("[")) == (True, False, 3)
    assert "95 % confidence interval" in table("", found)


def test_a_table_of_many_rows_allows_for_the_heavy_tails_of_five_runs() -> None:
    """A ratio of 1.3 is beyond a normal distribution's bound for 40 rows, but not beyond Student's for five runs."""
    one, other = runs_of(*[1] * 20, seed=0), runs_of(0.9, 1, 1.1, 0.95, 1.05, seed=20)
    other = other.assign(latency_ms=1.3 * other["latency_ms"])
    assert analysis.compare(one, other, quantiles=[0.5])["verdict"].item() == "slower"
    assert "slower" not in {*analysis.compare(one, other, quantiles=np.linspace(0.48, 0.52, 40).tolist())["verdict"]}
