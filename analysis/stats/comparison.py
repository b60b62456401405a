"""Tests whether the latencies of two recorded runs differ significantly (`raft-analysis compare`).

It does not check that both runs had the same machine and settings.

Latencies are not independent: a slow disk slows down all operations of a second, and often those of the following
seconds. So the error of a quantile is estimated with a *block bootstrap* (Efron):

1. Cut each run into `BLOCKS` blocks of whole seconds.
2. Make `DRAWS` *draws*. A draw picks `BLOCKS` blocks at random, with repetition, and computes their quantile.
3. The spread of these quantiles is the standard error.

That spread is itself estimated from few blocks, so the confidence interval uses Student's t. The interval is wide
enough for all rows of a table together (Bonferroni): two runs of the same setup differ in no row in 95 of 100 tables.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.summary import grouped_ops, is_enough

DRAWS: Final = 400
ERRORS: Final = 0.05
"""Significance level: the fraction of tables that may report a difference where there is none."""
QUANTILES: Final = (0.5, 0.99)
VERDICTS: Final = ("no change", "too short", "slower", "faster")
BLOCKS: Final = 5
"""Blocks of each run. With fewer seconds than that there is no verdict; `_student` holds for this number alone."""


def compare(
    one: Run | pd.DataFrame, other: Run | pd.DataFrame, *, by: str = "op", quantiles: Sequence[float] = QUANTILES
) -> pd.DataFrame:
    """Compares the latency of acknowledged operations: a row per quantile and per value of `by` that both runs have.

    Columns: `by`, quantile, one_ms, other_ms, ratio (other / one), low and high (95 % confidence bounds of the ratio,
    for all rows jointly), verdict: `other` is "faster" or "slower", "no change", or "too short": a run has fewer than
    five seconds with such operations, or too few operations for this quantile, which is then NaN.

    Args:
        one: The baseline: a run, or its `ops`.
        other: The run that is compared with it, or its `ops`.
        by: The column to group by.
        quantiles: The quantiles, each from 0 to 1.

    Raises:
        ConfigError: The data is neither a run nor a frame. Or `ops` does not have a column of `by`.
    """
    groups = [dict(list(_acknowledged(run, by).groupby(by, observed=True))) for run in (one, other)]
    rows = []
    for name in sorted(groups[0].keys() & groups[1].keys(), key=str):
        samples = [_Sample(group[name]) for group in groups]
        for share in quantiles:
            first, second = (sample.quantile(share) for sample in samples)
            error = math.hypot(*(sample.error(share, seed) for seed, sample in enumerate(samples)))
            rows.append((name, share, first, second, second / first, error))
    table = pd.DataFrame(rows, columns=[by, "quantile", "one_ms", "other_ms", "ratio", "error"])
    # The errors are those of logarithms, so the margin is a factor. The rows share the significance level equally.
    margin = np.exp(_student(ERRORS / max(1, table["error"].count())) * table.pop("error"))
    table = table.assign(low=table["ratio"] / margin, high=table["ratio"] * margin)
    is_too_short, is_slower, is_faster = table["low"].isna(), table["low"] > 1, table["high"] < 1
    verdicts = np.select([is_too_short, is_slower, is_faster], VERDICTS[1:], VERDICTS[0])
    return table.assign(verdict=verdicts)


def _student(errors: float) -> float:
    """Returns Student's two-sided critical value at level `errors`, for four degrees of freedom (Shaw 2006)."""
    root = math.sqrt(errors * (2 - errors))
    return 2 * math.sqrt(math.cos(math.acos(root) / 3) / root - 1)


def _acknowledged(run: Run | pd.DataFrame, by: str) -> pd.DataFrame:
    ops, _ = grouped_ops(run, by, "status", "latency_ms", "t_invoke")
    ok = ops[(ops["status"] == "ok") & (ops["latency_ms"] > 0)]
    return ok[[by, "latency_ms", "t_invoke"]]


class _Sample:
    """The sorted latencies of the selected operations of one run: the input of the block bootstrap."""

    def __init__(self, ops: pd.DataFrame) -> None:
        ordered = ops.sort_values("latency_ms")
        self._latencies: Any = ordered["latency_ms"].to_numpy(dtype="float64")
        seconds, second_of = np.unique(ordered["t_invoke"].to_numpy() // 10**9, return_inverse=True)
        self._is_short = len(seconds) < BLOCKS
        block_of = second_of * BLOCKS // len(seconds)
        self._counts_up_to: Any = np.array([np.cumsum(block_of == block) for block in range(BLOCKS)])
        """Element [b, i] is how many of the latencies 0 to i are in block b."""

    def quantile(self, share: float) -> float:
        """Returns the latency at this quantile, in ms; NaN if there are too few operations."""
        if not is_enough(len(self._latencies), share):
            return math.nan
        return float(self._quantile_of_draws(np.ones((1, BLOCKS), dtype="int64"), share)[0])

    def error(self, share: float, seed: int) -> float:
        """Returns the standard error of the quantile's logarithm; NaN if there is too little data."""
        if self._is_short or not is_enough(len(self._latencies), share):
            return math.nan
        draws = np.random.default_rng(seed).multinomial(BLOCKS, np.full(BLOCKS, 1 / BLOCKS), size=DRAWS)
        return float(np.log(self._quantile_of_draws(draws, share)).std() * math.sqrt(BLOCKS / (BLOCKS - 1)))

    def _quantile_of_draws(self, draws: Any, share: float) -> Any:
        """Returns the `share` quantile of each draw. A draw says how often each block was picked: [2, 0, 1, 1, 1].

        Bisects, in all draws at once, for the lowest latency at which the draw's count reaches the wanted rank.
        """
        wanted_rank = share * (draws @ self._counts_up_to[:, -1])
        low, high = np.zeros(len(draws), dtype="int64"), np.full(len(draws), len(self._latencies) - 1)
        while (low < high).any():
            middle = (low + high) // 2
            reaches_rank = (draws * self._counts_up_to[:, middle].T).sum(axis=1) >= wanted_rank
            low, high = np.where(reaches_rank, low, middle + 1), np.where(reaches_rank, middle, high)
        return self._latencies[low]
