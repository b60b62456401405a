"""Tests whether the latencies and the failures of two recorded runs differ significantly (`raft-analysis compare`).

It does not check that both runs had the same machine and settings.

Latencies are not independent: a slow disk slows down all operations of a second, and often those of the following
seconds. So the error of a quantile is estimated with a *block bootstrap* (Efron):

1. Cut each run into `BLOCKS` blocks of whole seconds.
2. Make `DRAWS` *draws*. A draw picks `BLOCKS` blocks at random, with repetition, and computes their quantile.
3. The spread of these quantiles is the standard error.

That spread is itself estimated from few blocks, so the confidence interval uses Student's t. The interval is wide
enough for all rows of a table together (Bonferroni): two runs of the same setup differ in no row in 95 of 100 tables.

An interval that contains 1 does not show that the runs are alike: 0.5 to 60 contains 1 too. So "no change" needs an
interval within `TOLERANCE`, and a wider interval means "cannot tell".

One outage is in one block, so it makes the interval of a tail very wide. Longer runs would only dilute the outage, so
the verdict names it instead.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from typing import Any, Final

import numpy as np
import pandas as pd

from raft_actors.analysis.run import Run, with_cache
from raft_actors.analysis.stats.failures import is_failure, ranked_latencies
from raft_actors.analysis.stats.gaps import Gaps, Outage, end_of, gaps_of_run
from raft_actors.analysis.stats.outages import OPS_COLUMNS, describe_outages
from raft_actors.analysis.stats.ranks import is_enough, rank
from raft_actors.analysis.stats.summary import grouped_ops
from raft_actors.common.checks import SHARE, checked, each
from raft_actors.errors import ConfigError
from raft_actors.recording.schema import WRITE_OPS

DRAWS: Final = 400
ERRORS: Final = 0.05
"""Significance level: the fraction of tables that may report a difference where there is none."""
QUANTILES: Final = (0.5, 0.99)
TOLERANCE: Final = 1.25
"""The largest factor, up or down, that "no change" leaves possible."""
TAIL_TOLERANCE: Final = 2.0
"""The tolerance for the quantiles above `TAIL`, which rest on few operations."""
TAIL: Final = 0.9
LATENCY_MS_MIN: Final = 1e-6
"""A latency of 0 has no logarithm, and counts as one tick of the run's clock."""
COLUMNS: Final = ("quantile", "one_ms", "other_ms", "ratio", "low", "high", "verdict")
FAILURE_COLUMNS: Final = ("one_failed_share", "other_failed_share", "failure_verdict")
BLOCKS: Final = 5
"""Blocks of each run. With fewer seconds than that there is no verdict; `_student` holds for this number alone."""


@checked(quantiles=each(SHARE))
def compare(
    one: Run | pd.DataFrame, other: Run | pd.DataFrame, *, by: str = "op", quantiles: Sequence[float] = QUANTILES
) -> pd.DataFrame:
    """Compares latency and failures: a row per quantile and per value of `by` that both runs have.

    A failure ranks as slower than every answer. A rejection such as a version mismatch is an answer.

    Columns: `by`, quantile, one_ms, other_ms (NaN among the failures, or with too few operations), ratio (other / one),
    low and high (95 % confidence bounds of the ratio, for all rows jointly), and the verdict on `other`:

    - "slower" or "faster": the interval excludes 1. Or only one run has the quantile among its failures, and that run
      has significantly more failures.
    - "more failures": `other` is not "slower", but has significantly more failures. This overrules the next three, and
      "faster".
    - "no change": the interval contains 1, and stays within a factor of 1.25, or of 2 for quantiles above 0.9.
    - "cannot tell": the interval contains 1 and is wider, or reaches into the failures. Record longer runs.
    - "too short": a run has fewer than five seconds with such operations, or too few operations for this quantile.
    - "outage": replaces the last two if outages have raised the quantile in one run only, beyond the other run's.

    outage: describes the outages that have raised the quantile by more than the factor of "no change", as in "run other
    had an outage of 685 ms at 6.1 s, after “kill member 0”"; else null. The fault is named only for a whole run.

    one_failed_share, other_failed_share: the fractions of the operations that got no answer. failure_verdict compares
    them: "more failures", "fewer failures", "no change" (within a factor of 1.25, or none at all), or "cannot tell".

    Args:
        one: The baseline: a run, or its `ops`.
        other: The run that is compared with it, or its `ops`.
        by: The column to group by.
        quantiles: The quantiles, each from 0 to 1.

    Raises:
        ConfigError: The data is neither a run nor a frame. Or `ops` does not have a column of `by`. Or a failure has
            no value in that column.
    """
    one, other = (with_cache(each) if isinstance(each, Run) else each for each in (one, other))
    ones, others = _samples(one, by), _samples(other, by)
    pairs = {name: (ones[name], others[name]) for name in sorted(ones.keys() & others.keys(), key=str)}
    # All tests of the table share the significance level equally.
    test_count = sum(all(each.has_enough(share) for each in pair) for pair in pairs.values() for share in quantiles)
    test_count += sum(any(each.failed_share for each in pair) for pair in pairs.values())
    critical_value = _student(ERRORS / max(1, test_count))
    rows = []
    for name, (first, second) in pairs.items():
        failure_verdict = _compare_failures(first, second, critical_value)
        for share in quantiles:
            latency = _compare_quantile(first, second, share, critical_value, failure_verdict)
            outage = "; ".join(
                f"run {label} had {describe_outages(sample.outages, source if isinstance(source, Run) else None)}"
                for label, sample, source in (("one", first, one), ("other", second, other))
                if sample.is_raised_by_outages(share)
            )
            failures = first.failed_share, second.failed_share, failure_verdict
            rows.append((name, share, *latency, *failures, outage or None))
    return pd.DataFrame(rows, columns=[by, *COLUMNS, *FAILURE_COLUMNS, "outage"]).astype({"outage": "string"})


def _tolerance(share: float) -> float:
    return TAIL_TOLERANCE if share > TAIL else TOLERANCE


def _compare_quantile(
    one: _Sample, other: _Sample, share: float, critical_value: float, failure_verdict: str
) -> tuple[float, float, float, float, float, str]:
    """Returns one_ms, other_ms, ratio, low, high and the verdict."""
    one_ranked, other_ranked = one.quantile(share), other.quantile(share)
    one_ms, other_ms = (math.nan if ms == math.inf else ms for ms in (one_ranked, other_ranked))
    ratio = other_ms / one_ms
    # The errors are those of logarithms, so the margin is a factor.
    margin = float(np.exp(critical_value * math.hypot(one.error(share, seed=0), other.error(share, seed=1))))
    low, high = ratio / margin, ratio * margin
    tolerance = _tolerance(share)
    if low > 1 or (one_ranked < other_ranked == math.inf and failure_verdict == "more failures"):
        verdict = "slower"
    elif failure_verdict == "more failures":
        verdict = failure_verdict
    elif high < 1 or (other_ranked < one_ranked == math.inf and failure_verdict == "fewer failures"):
        verdict = "faster"
    elif _differ_by_outages(one, other, share):
        verdict = "outage"
    elif not (one.has_enough(share) and other.has_enough(share)):
        verdict = "too short"
    elif low >= 1 / tolerance and high <= tolerance:
        verdict = "no change"
    else:
        verdict = "cannot tell"
    return one_ms, other_ms, ratio, low, high, verdict


def _differ_by_outages(one: _Sample, other: _Sample, share: float) -> bool:
    faster, slower = sorted((one, other), key=lambda each: each.quantile(share))
    is_far_apart = slower.quantile(share) > _tolerance(share) * faster.quantile(share)
    return is_far_apart and slower.is_raised_by_outages(share) and not faster.is_raised_by_outages(share)


def _compare_failures(one: _Sample, other: _Sample, critical_value: float) -> str:
    """Tests whether chance explains the difference between the shares of failures.

    An outage makes many operations fail together, so the binomial standard error can be too small. The test therefore
    also uses the variance between the blocks of the run with fewer failures. The worse run's variance is not used,
    because a long outage would widen the confidence interval enough to hide that outage.
    """
    better, worse = sorted((one, other), key=lambda each: each.failed_share)
    pooled = (one.failed_share * one.count + other.failed_share * other.count) / (one.count + other.count)
    error_if_independent = math.sqrt(pooled * (1 - pooled) * (1 / one.count + 1 / other.count))
    margin = critical_value * max(error_if_independent, math.sqrt(2) * better.failed_share_error)
    if worse.failed_share - margin > better.failed_share:
        return "more failures" if worse is other else "fewer failures"
    return "no change" if worse.failed_share + margin <= TOLERANCE * better.failed_share else "cannot tell"


def _student(errors: float) -> float:
    """Returns Student's two-sided critical value at level `errors`, for four degrees of freedom (Shaw 2006)."""
    root = math.sqrt(errors * (2 - errors))
    return 2 * math.sqrt(math.cos(math.acos(root) / 3) / root - 1)


def _samples(run: Run | pd.DataFrame, by: str) -> dict[Any, _Sample]:
    ops, _ = grouped_ops(run, by, "status", "latency_ms", "t_invoke")
    ranked = ops[[by, "t_invoke"]].assign(latency_ms=ranked_latencies(ops).clip(lower=LATENCY_MS_MIN))
    if count := (ranked[by].isna() & is_failure(ops)).sum():
        raise ConfigError(
            f"{count:,} operations failed and have no {by!r}, so the comparison would leave them out: compare by='op', "
            f"or pass `run.ops.dropna(subset={by!r})`"
        )
    outages = _outages(run)
    ranked["met_outage"] = _first_met(ops, outages) if outages else -1
    return {name: _Sample(rows, outages) for name, rows in ranked.dropna().groupby(by, observed=True)}


def _outages(source: Run | pd.DataFrame) -> list[Outage]:
    """Operations show their outages only if they have the columns for that, and are those of a single run."""
    ops = source.ops if isinstance(source, Run) else source
    if ops.empty or not {*OPS_COLUMNS} <= {*ops} or ("run" in ops and ops["run"].nunique() > 1):
        return []
    gaps = gaps_of_run(source) if isinstance(source, Run) else Gaps(ops, WRITE_OPS, int(end_of(ops).max()), 0)
    return gaps.outages


def _first_met(ops: pd.DataFrame, outages: Sequence[Outage]) -> Any:
    """Returns the position of the first outage during which each operation was due or in flight; -1 for none."""
    begins, ends = np.array(outages).T
    ended = end_of(ops).to_numpy()
    next_to_end = np.searchsorted(ends, ended - 1e6 * ops["latency_ms"].fillna(0).to_numpy(), side="right")
    return np.where(next_to_end < np.searchsorted(begins, ended), next_to_end, -1)


@cache
def _draws(seed: int) -> tuple[Any, Any]:
    """Returns the bootstrap's distinct draws, and which of them each draw is. Five blocks allow only 126."""
    draws = np.random.default_rng(seed).multinomial(BLOCKS, np.full(BLOCKS, 1 / BLOCKS), size=DRAWS)
    distinct, picks = np.unique(draws, axis=0, return_inverse=True)
    return distinct, picks.ravel()


class _Sample:
    """The sorted latencies of the selected operations of one run: the input of the block bootstrap."""

    def __init__(self, ops: pd.DataFrame, outages: Sequence[Outage]) -> None:
        ordered = ops.sort_values("latency_ms")
        self._latencies: Any = ordered["latency_ms"].to_numpy(dtype="float64")
        met = ordered["met_outage"].to_numpy()
        self.outages = [outages[position] for position in np.unique(met[met >= 0])]
        """The outages that these operations have met."""
        self._outside_outages: Any = self._latencies[met < 0]
        seconds, second_of = np.unique(ordered["t_invoke"].to_numpy() // 10**9, return_inverse=True)
        self._is_short = len(seconds) < BLOCKS
        block_of = second_of * BLOCKS // len(seconds)
        self._counts_up_to: Any = np.array([np.cumsum(block_of == block) for block in range(BLOCKS)])
        """Element [b, i] is how many of the latencies 0 to i are in block b."""
        has_failed = pd.Series(np.isinf(self._latencies))
        self.count = len(has_failed)
        self.failed_share = float(has_failed.mean())
        by_block = has_failed.groupby(block_of).mean().to_numpy(dtype="float64")
        self.failed_share_error = float(by_block.std() / math.sqrt(max(1, len(by_block) - 1)))
        """The standard error of `failed_share`, from the differences between the blocks."""

    def has_enough(self, share: float) -> bool:
        """Whether there are enough seconds and operations to estimate this quantile's error."""
        return not self._is_short and bool(is_enough(self.count, share))

    def quantile(self, share: float) -> float:
        """Returns the latency at this quantile, in ms; infinity among the failures; NaN with too few operations."""
        if not is_enough(len(self._latencies), share):
            return math.nan
        return float(self._quantile_of_draws(np.ones((1, BLOCKS), dtype="int64"), share)[0])

    def is_raised_by_outages(self, share: float) -> bool:
        """Whether the quantile exceeds, by more than the tolerance, that of the operations that met no outage."""
        others = self._outside_outages
        usual_ms = others[int(rank(len(others), share))] if len(others) else 0
        return bool(self.outages and self.quantile(share) > _tolerance(share) * usual_ms)

    def error(self, share: float, seed: int) -> float:
        """Returns the standard error of the quantile's logarithm; NaN with too little data, or near the failures."""
        if not self.has_enough(share):
            return math.nan
        distinct, picks = _draws(seed)
        drawn_ms = self._quantile_of_draws(distinct, share)[picks]
        if np.isinf(drawn_ms).any():
            return math.nan
        return float(np.log(drawn_ms).std() * math.sqrt(BLOCKS / (BLOCKS - 1)))

    def _quantile_of_draws(self, draws: Any, share: float) -> Any:
        """Returns the `share` quantile of each draw. A draw says how often each block was picked: [2, 0, 1, 1, 1].

        Bisects, in all draws at once, for the lowest latency at which the draw's count reaches the wanted rank.
        """
        wanted_rank = np.round(share * (draws @ self._counts_up_to[:, -1]), 6)  # as in `quantiles_by`
        low, high = np.zeros(len(draws), dtype="int64"), np.full(len(draws), len(self._latencies) - 1)
        while (low < high).any():
            middle = (low + high) // 2
            reaches_rank = (draws * self._counts_up_to[:, middle].T).sum(axis=1) >= wanted_rank
            low, high = np.where(reaches_rank, low, middle + 1), np.where(reaches_rank, middle, high)
        return self._latencies[low]
