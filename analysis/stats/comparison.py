"""Tests whether the latencies and the failures of two recorded runs differ significantly (`raft-analysis compare`).

It does not check that both runs had the same machine and settings.

Each quantile has the confidence interval of `summary` (confidence.py). The interval of the ratio follows from the two,
by Zou and Donner's MOVER on their logarithms. A difference must also hold if all rows of the table share the
significance level (Bonferroni), so that two runs of the same setup differ in no row in 95 of 100 tables. Below five
runs a side, it must be 1.4 times as large again, because one slow spell may cover several blocks of a run.

An interval that contains 1 does not show that the runs are alike: 0.5 to 60 contains 1 too. So "no change" needs an
interval within `TOLERANCE`, and a wider interval means "cannot tell".

One outage is in one block, so it makes the interval of a tail very wide. Longer runs would only dilute the outage, so
the verdict names it instead.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np
import pandas as pd

from raft_actors.analysis.arguments import frame_of
from raft_actors.analysis.frames import selected
from raft_actors.analysis.run import Run, with_cache
from raft_actors.analysis.run_uid import has_several_runs, require_known_runs, run_columns
from raft_actors.analysis.stats.confidence import (
    ERRORS,
    RUNS_MIN,
    SECONDS_MIN,
    Estimate,
    GroupedLatencies,
    stable_order,
    student,
)
from raft_actors.analysis.stats.failures import is_failure, ranked_latencies
from raft_actors.analysis.stats.faults import NO_FAULT
from raft_actors.analysis.stats.gaps import Gaps, Outage, end_of, gaps_of_run
from raft_actors.analysis.stats.outages import OPS_COLUMNS, describe_outages
from raft_actors.analysis.stats.ranks import rank
from raft_actors.analysis.stats.summary import grouped_ops
from raft_actors.common.checks import SHARE, checked, each
from raft_actors.errors import ConfigError
from raft_actors.recording.schema import WRITE_OPS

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
ONLY_IN: Final = {"one": "only in one", "other": "only in other"}
"""The verdict on a group that only this side has."""


@checked(quantiles=each(SHARE))
def compare(
    one: Run | pd.DataFrame,
    other: Run | pd.DataFrame,
    *,
    by: str | Sequence[str] | None = None,
    quantiles: Sequence[float] = QUANTILES,
) -> pd.DataFrame:
    """Compares latency and failures: a row per quantile and per value of `by`.

    A failure ranks as slower than every answer. A rejection such as a version mismatch is an answer.

    Columns: `by`, quantile, one_ms, other_ms (NaN among the failures, or with too few operations), ratio (other / one),
    low and high (the ratio's 95 % confidence interval), and the verdict on `other`:

    - "slower" or "faster": the interval excludes 1, even if it is widened to hold for all rows at once. Or only one run
      has the quantile among its failures, and that run has significantly more failures.
    - "more failures": `other` is not "slower", but has significantly more failures. This overrules the next three, and
      "faster".
    - "no change": no difference is shown, and the interval is within a factor of 1.25; of 2 for quantiles above 0.9.
    - "cannot tell": the interval is wider, or reaches into the failures. Record longer runs.
    - "too short": a run is too short for this quantile to have an interval in `summary`.
    - "outage": replaces the last two if outages have raised the quantile in one run only, beyond the other run's.
    - "only in one" or "only in other": the other side has no such operations, and its columns are NaN. This is the
      failure_verdict too.

    outage: describes the outages that have raised the quantile by more than the factor of "no change", as in "run other
    had an outage of 685 ms at 6.1 s, after “kill member 0”"; else null. The fault is named only for a whole run.

    one_failed_share, other_failed_share: the fractions of the operations that got no answer. failure_verdict compares
    them: "more failures", "fewer failures", "no change" (within a factor of 1.25, or none at all), or "cannot tell".
    The failures of a single short outage may be chance, so they show no difference.

    runs: the number of runs on the side that has fewer. Below five, a verdict holds only for these very runs, because
    runs on Ray also differ by chance. To judge a change, pass five runs or more of each side, joined by `concat`.

    Args:
        one: The baseline: a run, its `ops`, or those of several runs from `concat`.
        other: What is compared with it, in any of these forms.
        by: The column or columns to group by, as in `summary`. By default "op", and for two sweeps "fault" too: if both
            sides have the same two or more sets of faults, each for five seconds or more in all runs together.
        quantiles: The quantiles, each from 0 to 1.

    Raises:
        ConfigError: The data is neither a run nor a frame. Or `ops` does not have a column of `by`. Or a failure has
            no value in that column. Or a frame has neither `run_uid` nor `run`, or has the same run twice.
    """
    one, other = (with_cache(each) if isinstance(each, Run) else each for each in (one, other))
    are_sweeps = by is None and _are_sweeps(one, other)
    by = ["op", "fault"] if are_sweeps else "op" if by is None else by
    by = list(dict.fromkeys([by] if isinstance(by, str) else by))
    ones, others = _samples(one, by, quantiles), _samples(other, by, quantiles)
    # A sweep's warm-up is no step, and comes last.
    keys = sorted(ones | others, key=lambda key: are_sweeps and NO_FAULT in key)
    pairs = {key: (ones[key], others[key]) for key in keys if key in ones and key in others}
    # All tests of the table share the significance level equally.
    test_count = sum(all(each.has_bounds(share) for each in pair) for pair in pairs.values() for share in quantiles)
    test_count += sum(any(each.failed_share for each in pair) for pair in pairs.values())
    errors = ERRORS / max(1, test_count)
    rows = []
    for key in keys:
        if key not in pairs:
            rows += [(*key, share, *_one_sided(ones.get(key), others.get(key), share)) for share in quantiles]
            continue
        first, second = pairs[key]
        failure_verdict = _compare_failures(first, second, errors)
        for share in quantiles:
            latency = _compare_quantile(first, second, share, errors, failure_verdict)
            outage = "; ".join(
                f"run {label} had {describe_outages(sample.outages, source if isinstance(source, Run) else None)}"
                for label, sample, source in (("one", first, one), ("other", second, other))
                if sample.is_raised_by_outages(share)
            )
            failures = first.failed_share, second.failed_share, failure_verdict
            rows.append((*key, share, *latency, *failures, outage or None, min(first.run_count, second.run_count)))
    return pd.DataFrame(rows, columns=[*by, *COLUMNS, *FAILURE_COLUMNS, "outage", "runs"]).astype({"outage": "string"})


def _one_sided(one: _Sample | None, other: _Sample | None, share: float) -> tuple[Any, ...]:
    """Returns the columns from one_ms on, for a group that only one side has."""
    verdict = ONLY_IN["other" if one is None else "one"]
    ms = (
        math.nan if each is None or each.quantile(share) == math.inf else each.quantile(share) for each in (one, other)
    )
    failed_shares = (math.nan if each is None else each.failed_share for each in (one, other))
    return *ms, math.nan, math.nan, math.nan, verdict, *failed_shares, verdict, None, 0


def _are_sweeps(*sources: Run | pd.DataFrame) -> bool:
    """Two sweeps are compared step by step, because a quantile of all steps together describes none of them."""
    steps = []
    for ops in (frame_of(source, "ops", "t_invoke") for source in sources):
        if "fault" not in ops:
            return False
        busy = ops.filter([*run_columns(ops), "fault"]).assign(second=ops["t_invoke"] // 10**9).drop_duplicates()
        seconds = busy.groupby("fault").size().drop(NO_FAULT, errors="ignore")
        if len(seconds) < 2 or seconds.min() < SECONDS_MIN:
            return False
        steps.append({*seconds.index})
    return steps[0] == steps[1]


def _tolerance(share: float) -> float:
    return TAIL_TOLERANCE if share > TAIL else TOLERANCE


def _compare_quantile(
    one: _Sample, other: _Sample, share: float, errors: float, failure_verdict: str
) -> tuple[float, float, float, float, float, str]:
    """Returns one_ms, other_ms, ratio, low, high and the verdict."""
    one_ranked, other_ranked = one.quantile(share), other.quantile(share)
    one_ms, other_ms = (math.nan if ms == math.inf else ms for ms in (one_ranked, other_ranked))
    ratio = other_ms / one_ms
    down, up = _margins(one.estimates[share], other.estimates[share])
    low, high = ratio * math.exp(-down), ratio * math.exp(up)
    freedom = min(one.block_count, other.block_count) - 1  # few blocks give heavy tails, most of all at a small level
    change, widening = math.log(ratio), student(errors, freedom) / student(ERRORS, freedom)
    if min(one.run_count, other.run_count) < RUNS_MIN:
        widening *= math.sqrt(2)  # a slow spell may span a run's neighbouring blocks, so they count as half as many
    tolerance = _tolerance(share)
    if change > widening * down or (one_ranked < other_ranked == math.inf and failure_verdict == "more failures"):
        verdict = "slower"
    elif failure_verdict == "more failures":
        verdict = failure_verdict
    elif -change > widening * up or (other_ranked < one_ranked == math.inf and failure_verdict == "fewer failures"):
        verdict = "faster"
    elif _differ_by_outages(one, other, share):
        verdict = "outage"
    elif one.is_too_short(share) or other.is_too_short(share):
        verdict = "too short"
    elif low >= 1 / tolerance and high <= tolerance:
        verdict = "no change"
    else:
        verdict = "cannot tell"
    return one_ms, other_ms, ratio, low or math.nan, math.nan if high == math.inf else high, verdict


def _margins(one: Estimate, other: Estimate) -> tuple[float, float]:
    """Returns how far the logarithm of other / one may be too high, and too low; NaN without both intervals."""
    if math.isnan(one.low) or math.isnan(other.low):
        return math.nan, math.nan
    down = math.hypot(math.log(other.ms / other.low), math.log(one.high / one.ms))
    return down, math.hypot(math.log(other.high / other.ms), math.log(one.ms / one.low))


def _differ_by_outages(one: _Sample, other: _Sample, share: float) -> bool:
    faster, slower = sorted((one, other), key=lambda each: each.quantile(share))
    is_far_apart = slower.quantile(share) > _tolerance(share) * faster.quantile(share)
    return is_far_apart and slower.is_raised_by_outages(share) and not faster.is_raised_by_outages(share)


def _compare_failures(one: _Sample, other: _Sample, errors: float) -> str:
    """Tests whether chance explains the difference between the shares of failures.

    An outage makes many operations fail together, so the binomial standard error can be too small. The test therefore
    also uses the variance between the blocks of both sides. One short outage is thus no evidence, whatever it fails:
    the same kill fails no operation in one run and dozens in the next. The verdict on the latency names that outage.
    """
    better, worse = sorted((one, other), key=lambda each: each.failed_share)
    pooled = (one.failed_share * one.size + other.failed_share * other.size) / (one.size + other.size)
    error_if_independent = math.sqrt(pooled * (1 - pooled) * (1 / one.size + 1 / other.size))
    critical_value = student(errors, min(one.block_count, other.block_count) - 1)
    error_of_blocks = math.hypot(one.failed_share_error, other.failed_share_error)
    margin = critical_value * max(error_if_independent, error_of_blocks)
    if worse.failed_share - margin > better.failed_share:
        return "more failures" if worse is other else "fewer failures"
    return "no change" if worse.failed_share + margin <= TOLERANCE * better.failed_share else "cannot tell"


def _samples(run: Run | pd.DataFrame, by: list[str], quantiles: Sequence[float]) -> dict[tuple[Any, ...], _Sample]:
    """Returns the sample of each group, by its values of `by`."""
    ops, _ = grouped_ops(run, by, "status", "latency_ms", "t_invoke")
    require_known_runs(run, ops, by)
    for name in by:
        if count := (ops[name].isna() & is_failure(ops)).sum():
            is_stored = name in frame_of(run, "ops")  # unlike a parameter of the faults
            way = f"pass `run.ops.dropna(subset={name!r})`" if is_stored else "by='fault'"
            raise ConfigError(
                f"{count:,} operations failed and have no {name!r}, so the comparison would leave them out: compare "
                f"by='op', or {way}"
            )
    ops = selected(ops, ops[by].notna().all(axis="columns") & ranked_latencies(ops).notna())
    groups, outages = ops.groupby(by), _outages(run)
    keys, numbers = groups.size().index.to_frame().itertuples(index=False, name=None), groups.ngroup().to_numpy()
    ranked = ranked_latencies(ops).clip(lower=LATENCY_MS_MIN).to_numpy("float64")
    samples = GroupedLatencies(ops, ranked, numbers, len(np.bincount(numbers)))
    estimates = {share: np.column_stack(samples.estimate(share)).tolist() for share in quantiles}
    failed_errors = samples.count_error(np.isinf(samples.latencies))
    met = _first_met(ops, outages) if outages else np.full(len(ops), -1)
    by_group = np.split(stable_order(numbers), np.cumsum(samples.counts))[:-1]
    return {
        key: _Sample(
            estimates={share: Estimate(*estimates[share][number]) for share in quantiles},
            size=len(rows),
            run_count=samples.run_counts[number],
            block_count=int(samples.block_counts[number]),
            is_long=samples.is_long[number],
            failed_share=float(np.isinf(ranked[rows]).mean()),
            failed_share_error=failed_errors[number] / len(rows),
            outages=[outages[position] for position in np.unique(met[rows]) if position >= 0],
            outside_outages=np.sort(ranked[rows][met[rows] < 0]),
        )
        for number, (key, rows) in enumerate(zip(keys, by_group, strict=True))
    }


def _outages(source: Run | pd.DataFrame) -> list[Outage]:
    """Operations show their outages only if they have the columns for that, and are those of a single run."""
    ops = source.ops if isinstance(source, Run) else source
    if ops.empty or not {*OPS_COLUMNS} <= {*ops} or (ops is source and has_several_runs(ops)):
        return []
    gaps = gaps_of_run(source) if isinstance(source, Run) else Gaps(ops, WRITE_OPS, int(end_of(ops).max()), 0)
    return gaps.outages


def _first_met(ops: pd.DataFrame, outages: Sequence[Outage]) -> Any:
    """Returns the position of the first outage during which each operation was due or in flight; -1 for none."""
    begins, ends = np.array(outages).T
    ended = end_of(ops).to_numpy()
    next_to_end = np.searchsorted(ends, ended - 1e6 * ops["latency_ms"].fillna(0).to_numpy(), side="right")
    return np.where(next_to_end < np.searchsorted(begins, ended), next_to_end, -1)


class _Sample(NamedTuple):
    """A group of operations, on one side of the comparison."""

    estimates: dict[float, Estimate]
    size: int
    run_count: int
    block_count: int
    is_long: bool
    """Whether it has enough seconds for a confidence interval."""
    failed_share: float
    failed_share_error: float
    """The standard error of `failed_share`, from the differences between the blocks."""
    outages: list[Outage]
    """The outages that these operations have met."""
    outside_outages: Any
    """The sorted latencies of the operations that met none."""

    def quantile(self, share: float) -> float:
        """Returns the latency at this quantile, in ms; infinity among the failures; NaN with too few operations."""
        return float(self.estimates[share].ms)

    def has_bounds(self, share: float) -> bool:
        return not math.isnan(self.estimates[share].low)

    def is_too_short(self, share: float) -> bool:
        """Whether more data would give the quantile an interval. They would not if it is among the failures."""
        return not (self.has_bounds(share) or (self.is_long and self.quantile(share) == math.inf))

    def is_raised_by_outages(self, share: float) -> bool:
        """Whether the quantile exceeds, by more than the tolerance, that of the operations that met no outage."""
        others = self.outside_outages
        usual_ms = others[int(rank(len(others), share))] if len(others) else 0
        return bool(self.outages and self.quantile(share) > _tolerance(share) * usual_ms)
