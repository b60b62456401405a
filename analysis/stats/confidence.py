"""Ranks the latencies of groups of operations, and gives each quantile a 95 % confidence interval.

Latencies are not independent: a slow disk delays all operations of a second. So the interval is Woodruff's, with batch
means:

1. Cut a group into *blocks*. Of `RUNS_MIN` or more runs, each run is a block. Otherwise the operations, in the order of
   their invocations, are cut into `BLOCKS` equal blocks, which cannot show how much whole runs differ.
2. Count each block's operations that are slower than the quantile. The scatter of these counts says by how many ranks
   the quantile may be off, which is at least as many as for independent operations.
3. The latencies at those ranks are the bounds. A rank outside the sample gives no interval: the slowest operation so
   far is no upper bound.

`make bench NAME=intervals` measures how often the intervals contain the true quantile.

Under heavy loss, one run can miss the rare stalls that decide p99, and even five runs may not show a change of 20 % in
p50.
"""

from __future__ import annotations

import math
from functools import cache
from statistics import NormalDist
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

from raft_actors.analysis.run_uid import run_numbers
from raft_actors.analysis.stats.ranks import is_enough, rank

ERRORS: Final = 0.05
"""The share of intervals that may miss the true value."""
BLOCKS: Final = 10
RUNS_MIN: Final = 5
SECONDS_MIN: Final = 5
"""An interval needs operations in this many different seconds, of all runs together."""
BEYOND_MIN: Final = 5
"""An interval needs this many operations on each side of its quantile: 500 in all for p99."""


class Estimate(NamedTuple):
    """A quantile and its bounds in ms, each as an array by group, or as one number. NaN is unknown, and infinity is
    among the failures."""

    ms: Any
    low: Any
    high: Any


def normal(errors: float) -> float:
    """Returns the normal distribution's two-sided critical value at the level `errors`."""
    return NormalDist().inv_cdf(1 - errors / 2)


@cache
def student(errors: float, freedom: int) -> float:
    """Returns Student's two-sided critical value at the level `errors`, for these degrees of freedom."""
    # With t = sqrt(freedom) * tan(angle), the angle's density is cos(angle) ** (freedom - 1).
    angles = np.linspace(0, math.pi / 2, 4001)
    mass = np.append(0, np.cumsum(np.cos((angles[1:] + angles[:-1]) / 2) ** (max(1, freedom) - 1)))
    return math.sqrt(max(1, freedom)) * math.tan(np.interp(1 - errors, mass / mass[-1], angles))


def stable_order(groups: Any) -> Any:
    """Returns the order that sorts the rows by their groups' numbers, and keeps the order within a group."""
    return np.argsort(groups.astype(np.min_scalar_type(groups.max(initial=0))), kind="stable")  # a radix sort


class GroupedLatencies:
    """The latencies of all groups at once: a loop would take seconds for the 100,000 groups of `by="key"`.

    `latencies` and `groups` are arrays in the order of `ops`. A failure's latency is infinite, and NaN is left out.
    `groups` numbers each row's group, from 0.
    """

    def __init__(self, ops: pd.DataFrame, latencies: Any, groups: Any, group_count: int) -> None:
        begins = ops["t_invoke"].to_numpy("int64")
        runs = run_numbers(ops)
        rows = np.flatnonzero(~np.isnan(latencies))
        if ((runs[1:] < runs[:-1]) | ((runs[1:] == runs[:-1]) & (begins[1:] < begins[:-1]))).any():
            rows = rows[np.lexsort((begins[rows], runs[rows]))]
        rows = rows[stable_order(groups[rows])]
        groups, runs, seconds = groups[rows], runs[rows], begins[rows] // 10**9
        self.latencies: Any = latencies[rows]
        """By group, then by run, then by invocation."""
        self.counts: Any = np.bincount(groups, minlength=group_count)
        self._starts = np.cumsum(self.counts) - self.counts
        self._ordered = self.latencies.copy()
        for start, count in np.column_stack([self._starts, self.counts])[self.counts > 1].tolist():
            self._ordered[start : start + count].sort()

        begins_run = _changes(groups) | _changes(runs)
        self.run_counts: Any = np.bincount(groups[begins_run], minlength=group_count)
        self.is_long: Any = np.bincount(groups[begins_run | _changes(seconds)], minlength=group_count) >= SECONDS_MIN
        begins_block = begins_run & np.repeat(self.run_counts >= RUNS_MIN, self.counts)
        is_cut = (self.run_counts < RUNS_MIN) & (self.counts > 0)
        begins_block[self._starts[is_cut, None] + np.arange(BLOCKS) * self.counts[is_cut, None] // BLOCKS] = True
        self._block_starts = np.flatnonzero(begins_block)
        self._group_of_block = groups[self._block_starts]
        self.block_counts: Any = np.bincount(self._group_of_block, minlength=group_count)

    def estimate(self, share: float) -> Estimate:
        """Returns each group's quantile (nearest rank), and its bounds where the data allow them."""
        counts = self.counts
        ms = self._at(rank(counts, share), is_enough(counts, share))
        has_bounds = self.is_long & (counts * min(share, 1 - share) >= BEYOND_MIN - 1e-6) & (ms < math.inf)
        if not has_bounds.any():
            return Estimate(ms, np.full(len(ms), math.nan), np.full(len(ms), math.nan))
        block_counts, positions = np.unique(self.block_counts, return_inverse=True)
        critical = np.array([student(ERRORS, count - 1) for count in block_counts.tolist()])[positions]
        deviation = math.sqrt(share * (1 - share))
        # Many latencies may equal the quantile, as in a simulation. They may count on either side of it.
        of_rows = np.repeat(ms, counts)
        error = np.maximum(self.count_error(self.latencies > of_rows), self.count_error(self.latencies >= of_rows))
        margin = np.maximum(critical * error, normal(ERRORS) * deviation * np.sqrt(counts))
        # The count of slower operations is skewed, so the margin is applied to the arcsine of their share.
        angle, turn = math.asin(math.sqrt(share)), margin / (2 * deviation * np.maximum(counts, 1))
        first = np.floor(counts * np.sin(angle - turn) ** 2 - 0.5)
        last = np.ceil(counts * np.sin(angle + turn) ** 2 - 0.5)
        has_bounds &= (turn < min(angle, math.pi / 2 - angle)) & (first >= 0) & (last < counts)
        return Estimate(ms, self._at(first, has_bounds), self._at(last, has_bounds))

    def count_error(self, marks: Any) -> Any:
        """Returns the standard error of each group's number of marked `latencies`, from the scatter of its blocks."""
        groups, group_count = self._group_of_block, len(self.counts)
        marked = np.add.reduceat(marks, self._block_starts, dtype="int64")
        sizes = np.diff(self._block_starts, append=len(marks))
        residuals = marked - sizes * np.bincount(groups, marked, group_count)[groups] / self.counts[groups]
        squares = np.bincount(groups, residuals**2, group_count)
        return np.sqrt(squares * self.block_counts / np.maximum(self.block_counts - 1, 1))

    def _at(self, ranks: Any, is_known: Any) -> Any:
        ms = np.full(len(ranks), math.nan)
        ms[is_known] = self._ordered[(self._starts + ranks.astype("int64"))[is_known]]
        return ms


def _changes(values: Any) -> Any:
    """Marks the first value, and each that differs from the one before it."""
    marks = np.ones(len(values), "bool")
    marks[1:] = values[1:] != values[:-1]
    return marks
