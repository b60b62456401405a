"""A run over time, and before, during and after its faults: frames in, frames out.

Never:  pictures (figures.py), numbers of a whole run (metrics.py).

A quantile needs enough operations: p99 a hundred, p99.9 a thousand; with fewer it is NaN. Do not average the quantiles
of several windows: recompute them from the operations.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.metrics import columns_of, quantiles_by, refuse_several_runs
from raft_actors.recording.schema import INT64_MAX

QUANTILES: Final = (0.5, 0.9, 0.99, 0.999)
PHASES: Final = ("steady", "during", "after")


def rate(ops: pd.DataFrame, window: str = "1s", *, by: str = "status") -> pd.DataFrame:
    """Returns the operations that ended per second: a row per time window (UTC), a column per value of `by`.

    An operation that never returned counts at its invocation. Empty windows show 0. The run covers the first and the
    last window only in part, so their rates are lower.
    """
    step = pd.Timedelta(window)
    ended = ops["time"] + pd.to_timedelta((ops["t_return"].fillna(ops["t_invoke"]) - ops["t_invoke"]).astype("int64"))
    counts = ops.groupby([ended.dt.floor(step).rename("time"), ops[by]], observed=True).size().unstack(fill_value=0)
    counts.columns = pd.Index(counts.columns.astype("string"), name=by)
    return _every_window(counts, step).fillna(0.0) / step.total_seconds()


def percentiles(ops: pd.DataFrame, window: str = "1s", quantiles: Sequence[float] = QUANTILES) -> pd.DataFrame:
    """Returns latency quantiles of acknowledged operations in ms: a row per window of invocation time (UTC), and a
    column per quantile, such as `p99_ms`. A quantile is NaN if its window has too few operations."""
    step, ok = pd.Timedelta(window), ops[ops["status"] == "ok"]
    windows = ok.groupby(ok["time"].dt.floor(step))
    begins = windows.size().index
    names = {f"p{100 * share:g}_ms": share for share in quantiles}
    found = quantiles_by(ok["latency_ms"], windows.ngroup(), len(begins), names)
    return _every_window(pd.DataFrame(found, index=begins), step)


def _every_window(frame: pd.DataFrame, step: pd.Timedelta) -> pd.DataFrame:
    if frame.empty:
        return frame
    return frame.reindex(pd.date_range(frame.index[0], frame.index[-1], freq=step, name="time"))


def ecdf(ops: pd.DataFrame, by: str | Sequence[str] = "op") -> pd.DataFrame:
    """The share of acknowledged operations that took no longer, for each latency: columns `by`, latency_ms, share.

    Raises ValueError for a column that `ops` does not have."""
    by = columns_of(ops, by, "ops")
    ok = ops.loc[(ops["status"] == "ok") & ops["latency_ms"].notna(), [*by, "latency_ms"]]
    ordered = ok.sort_values([*by, "latency_ms"], ignore_index=True)
    groups = ordered.groupby(by, observed=True)["latency_ms"]
    return ordered.assign(share=(groups.cumcount() + 1) / groups.transform("size"))


def phases(ops: pd.DataFrame, faults: pd.DataFrame, *, after: str = "10s", clock_bound_ns: int = 0) -> pd.Series[Any]:
    """Labels each operation "during" if it was in flight during a fault, "after" if it was invoked within `after` of a
    fault's end, else "steady". `summary(ops.assign(phase=phases(ops, faults)), "phase")` compares the phases.

    A fault without an end, such as a kill, lasts an instant. `clock_bound_ns`: the possible skew between the clocks of
    clients and of faults, the sum of `run.meta["clock_bounds_ns"]` for "ops" and "faults"; an operation that close to a
    boundary has no phase (null). Raises ValueError for frames of several runs (`concat`).
    """
    refuse_several_runs(ops, faults)
    begun, ended = ops["t_invoke"].to_numpy(), ops["t_return"].fillna(INT64_MAX).to_numpy()
    spans = list(zip(faults["t_start"], faults["t_end"].fillna(faults["t_start"]), strict=True))
    after_ns = pd.Timedelta(after).value

    def found(margin_ns: int) -> tuple[Any, Any]:
        """Returns which operations are "during" and "after" by this margin. A negative margin admits near misses."""
        is_after, is_during = np.zeros(len(ops), dtype=bool), np.zeros(len(ops), dtype=bool)
        for start, end in spans:
            is_after |= (begun >= end + margin_ns) & (begun <= end + after_ns - margin_ns)
            is_during |= (begun <= end - margin_ns) & (ended >= start + margin_ns)
        return is_during, is_after

    (surely_during, surely_after), (maybe_during, maybe_after) = found(clock_bound_ns), found(-clock_bound_ns)
    cases = [surely_during, maybe_during, surely_after, maybe_after]
    codes = np.select(cases, [1, -1, 2, -1], 0)
    kinds = pd.CategoricalDtype(pd.Index(PHASES), ordered=True)
    return pd.Series(pd.Categorical.from_codes(codes, dtype=kinds), index=ops.index, name="phase")
