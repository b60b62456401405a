"""Time series of a recorded run's throughput and latency quantiles, and the cumulative distribution of its latencies.

An operation counts in the window in which it ended, and a window is labelled with its end: an outage then never appears
before its fault. A quantile needs enough operations: p99 a hundred, p99.9 a thousand; with fewer it is NaN. Do not
average the quantiles of several windows: recompute them from the operations.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Sequence
from itertools import pairwise
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import frame_of, positive_time_span
from raft_actors.analysis.run import Run
from raft_actors.analysis.run_uid import has_several_runs, require_known_runs, run_numbers
from raft_actors.analysis.stats.failures import is_answered, is_failure, ranked_latencies
from raft_actors.analysis.stats.gaps import Outage, end_of
from raft_actors.analysis.stats.summary import group_names, grouped_ops, quantiles_by
from raft_actors.common.checks import SHARE, checked, each
from raft_actors.errors import ConfigError

QUANTILES: Final = (0.5, 0.9, 0.99, 0.999)
TIMES: Final = ("t_invoke", "t_return", "time")
WINDOWS_MAX: Final = 1_000_000
"""Enough for a day in windows of 100 ms."""


@checked(window=positive_time_span)
def rate(ops: Run | pd.DataFrame, window: str = "1s", *, by: str | Sequence[str] = "status") -> pd.DataFrame:
    """Returns the operations that ended per second: a row per window, by its end (UTC), a column per value of `by`.

    An operation that never returned is counted at its invocation. Empty windows show 0. The first and the last window
    count only their time between the first invocation and the last return. Joined runs that overlap in time, as
    simulated ones do, give their mean.

    Args:
        ops: A run, or its `ops`.
        window: Length of a window, as pandas writes it: "1s", "100ms".
        by: The column or columns to group by. Of several, each combination gets a column, such as "put, ok".

    Raises:
        ConfigError: The data is neither a run nor a frame. Or `ops` does not have a column of `by`. Or the frame has
            neither `run_uid` nor `run`, or has the same run twice. Or there would be over a million windows.
    """
    source, (ops, by) = ops, grouped_ops(ops, by, *TIMES)
    require_known_runs(source, ops, by)
    ended, edges, index = _regular_windows(ops, window)
    groups = ops.groupby(by, dropna=False)
    names = ops[by[0]] if len(by) == 1 else groups.ngroup().map(dict(enumerate(group_names(groups))))
    rates = rate_between(edges, ended, names)
    run_counts = rates * 0.0
    for rows in ops.groupby(run_numbers(ops)).indices.values() if has_several_runs(ops) else ():
        times = np.clip(edges, ops["time"].iloc[rows].min().value, ended[rows].max())
        run_counts += np.outer(np.diff(times) / np.maximum(np.diff(edges), 1), rates.columns.isin(names.iloc[rows]))
    return (rates / run_counts.clip(lower=1)).set_axis(index)


@checked(window=positive_time_span, quantiles=each(SHARE))
def percentiles(ops: Run | pd.DataFrame, window: str = "1s", quantiles: Sequence[float] = QUANTILES) -> pd.DataFrame:
    """Returns latency quantiles in ms of the operations that ended in each window.

    The result has a row per window, by its end (UTC), a column per quantile, such as `p99_ms`, and `failed_share`, the
    fraction that got no answer. A failure ranks as slower than every answer. A quantile is NaN if it is among the
    failures, or if its window has too few operations.

    Args:
        ops: A run, or its `ops`.
        window: Length of a window, as pandas writes it: "1s", "100ms".
        quantiles: The quantiles, each from 0 to 1.

    Raises:
        ConfigError: The data is neither a run nor a frame. Or the frame is not `ops`. Or there would be over a
            million windows.
    """
    ops = frame_of(ops, "ops", *TIMES, "status", "latency_ms")
    ended, edges, index = _regular_windows(ops, window)
    return percentiles_between(edges, ended, ops, quantiles).set_axis(index)


def _regular_windows(ops: pd.DataFrame, window: str) -> tuple[Any, Any, pd.DatetimeIndex]:
    """Returns the operations' ends and the windows' edges in ns since 1970, and the windows' labels."""
    step = pd.Timedelta(window)
    begun = ops["time"].astype("int64").to_numpy()
    ended = begun + (end_of(ops) - ops["t_invoke"]).to_numpy()
    if ops.empty:
        return ended, np.zeros(1, dtype="int64"), pd.DatetimeIndex(ops["time"])
    _require_few_windows(window, int(ended.max() - begun.min()))
    # The first and the last label. With `+ 1`, an invocation exactly on an edge begins no window of length 0.
    first, last = (pd.Timestamp(int(at_ns), tz="UTC").ceil(step) for at_ns in (begun.min() + 1, ended.max()))
    index = pd.date_range(first, max(first, last), freq=step, name="time", unit="ns")
    return ended, np.array([begun.min(), *index[:-1].astype("int64"), ended.max()]), index


def _require_few_windows(window: str, length_ns: int) -> None:
    """Raises `ConfigError` if a time of this length has more than `WINDOWS_MAX` windows."""
    if length_ns > WINDOWS_MAX * pd.Timedelta(window).value:
        least_ms = math.ceil(length_ns / WINDOWS_MAX / 1e6)
        raise ConfigError(
            f"window={window!r} cuts {length_ns / 1e9:,.1f} s into more than {WINDOWS_MAX:,} windows: pass a longer "
            f'one, such as "{least_ms}ms"'
        )


def window_for(run: Run) -> str:
    """Returns the window of a figure whose caller cannot choose one: a second, unless the run is too long for that."""
    length_ns = 0 if run.ops.empty else int(end_of(run.ops).max() - run.ops["t_invoke"].min())
    return f"{1 + length_ns // (WINDOWS_MAX * 10**9)}s"


def edges_at_faults(run: Run, window: str, outages: Sequence[Outage] = (), frame: str = "ops") -> Any:
    """Returns the edges of windows of about this length, in ns since the run's start, from the first invocation to the
    last return in the `frame`. A window begins with each fault, so that none mixes the time before a fault with the
    time after it; only faults within half a window of another edge share one.

    Each of the `outages` gets windows of its own. The operations that waited are all answered at an outage's end, so a
    window that held both the outage and its end would have the usual rate.
    """
    if (rows := getattr(run, frame)).empty:
        return np.zeros(1, dtype="int64")
    step_ns, last = pd.Timedelta(window).value, int(end_of(rows).max())
    first = int(rows["t_invoke"].min())
    _require_few_windows(window, last - first)
    fixed_edges = _edges_of_outages(run, outages, first, last, step_ns // 4)
    for start in run.faults["t_start"]:
        at = bisect(fixed_edges, start)
        if 0 < at < len(fixed_edges) and fixed_edges[at - 1] + step_ns // 2 <= start <= fixed_edges[at] - step_ns // 2:
            fixed_edges.insert(at, start)
    # Divide the time between two fixed edges into equal windows.
    edges = fixed_edges[:1]
    for begin, end in pairwise(fixed_edges):
        count = max(1, round((end - begin) / step_ns))
        edges += [begin + (end - begin) * (number + 1) // count for number in range(count)]
    return np.array(edges)


def _edges_of_outages(run: Run, outages: Sequence[Outage], first: int, last: int, between_ns: int) -> list[int]:
    """Returns `first`, the edges of each outage, and `last`. Shortens an outage to keep `between_ns` beside it, because
    a few answers in a tiny window would be an enormous rate."""
    times = np.sort(np.append(end_of(run.ops)[is_answered(run.ops)], run.faults["t_start"]))
    edges = [first]
    for begin, end in outages:
        # Reads and writes stop and resume a moment apart, and the fault follows the last answer. Leave that out.
        inside = times[np.searchsorted(times, begin) : np.searchsorted(times, end)]
        margin_ns = (end - begin) // 10
        early, late = inside[inside < begin + margin_ns], inside[inside > end - margin_ns]
        since = max([begin, *early[-1:], edges[-1] + between_ns])
        until = min([end, *late[:1], last - between_ns]) - 1  # a window includes its end
        if until - since >= min(between_ns, (end - begin) // 4):
            edges += [int(since), int(until)]
    return [*edges, last]


def rate_between(edges: Any, ended: Any, names: pd.Series[Any]) -> pd.DataFrame:
    """Returns the operations that ended per second: a row for each window between two edges, a column for each name.

    `ended` has each operation's end, and `names` the label under which it is counted, such as its status.
    """
    counts = names.groupby([_window_of(edges, ended), names]).size().unstack(fill_value=0)
    counts.columns = pd.Index(counts.columns.tolist(), name=names.name)
    seconds = pd.Series(np.diff(edges) / 1e9)
    return counts.reindex(seconds.index, fill_value=0).div(seconds.where(seconds > 0), axis="index")


def percentiles_between(edges: Any, ended: Any, ops: pd.DataFrame, quantiles: Sequence[float]) -> pd.DataFrame:
    """Returns the latency quantiles and the share of failures: a row for each window between two edges."""
    names = {"max_ms" if share == 1 else f"p{100 * share:g}_ms": share for share in quantiles}
    windows = pd.Series(_window_of(edges, ended), index=ops.index)
    table = pd.DataFrame(quantiles_by(ranked_latencies(ops), windows, len(edges) - 1, names))
    return table.assign(failed_share=is_failure(ops).groupby(windows).mean().reindex(table.index))


def _window_of(edges: Any, ended: Any) -> Any:
    """Numbers the windows from 0. Each includes its end, and the first one its start too."""
    return np.searchsorted(edges[1:], ended, side="left")


@checked()
def ecdf(ops: Run | pd.DataFrame, by: str | Sequence[str] = "op") -> pd.DataFrame:
    """Returns the cumulative distribution of the latency: a row for each answered operation.

    The columns are `by`, `latency_ms`, and `share`: the fraction of operations that were answered within that time.
    Failures count too, so if a tenth of the operations failed, `share` ends at 0.9.

    Args:
        ops: A run, or its `ops`.
        by: The column or columns to group by.

    Raises:
        ConfigError: The data is neither a run nor a frame. Or `ops` does not have a column of `by`.
    """
    ops, by = grouped_ops(ops, by, "status", "latency_ms")
    ranked = ops[by].assign(latency_ms=ranked_latencies(ops)).dropna(subset="latency_ms")
    ordered = ranked.sort_values([*by, "latency_ms"], ignore_index=True)
    groups = ordered.groupby(by, dropna=False)["latency_ms"]
    ordered["share"] = groups.rank(method="max", pct=True)
    return ordered[ordered["latency_ms"] < np.inf].reset_index(drop=True)
