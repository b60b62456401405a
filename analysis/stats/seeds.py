"""Summarises an experiment that was repeated with several seeds: the median of each measure, and its range.

A frame from `concat(runs, names=["seed"])` holds such repetitions. Runs that differ in another key too, such as
`members`, are different experiments, and are never summarised together.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Final

import pandas as pd

from raft_actors.analysis.wording import measure

SEED: Final = "seed"
ENDS: Final = {"_lowest": "min", "_highest": "max"}
"""The suffixes of the columns with the ends of a range."""


def over_seeds(rows: pd.DataFrame, by: Sequence[str], measures: Sequence[str]) -> pd.DataFrame:
    """Returns a row for each value of `by`, with each measure's median, and its range in two further columns.

    A missing value, such as a quantile among the failures, ranks above all others. Skipping it would hide the worst
    seeds.
    """
    ranked = rows[list(measures)].astype("float64").fillna(math.inf)
    groups = ranked.groupby([rows[name] for name in by], dropna=False, sort=False)
    parts = [groups.median(), *(groups.agg(end).add_suffix(suffix) for suffix, end in ENDS.items())]
    table = pd.concat(parts, axis="columns").replace(math.inf, math.nan)
    return table[[name + suffix for name in measures for suffix in ("", *ENDS)]].reset_index()


def table_of_seeds(tables: Sequence[pd.DataFrame]) -> pd.DataFrame:
    """Applies `over_seeds` to a table of each seed. The columns before `count` name its rows."""
    rows = pd.concat(tables).drop(columns=["warning", "evidence", "disturbed"], errors="ignore")
    first_measure = list(rows.columns).index("count")
    return over_seeds(rows, list(rows.columns[:first_measure]), list(rows.columns[first_measure:]))


def with_ranges(table: pd.DataFrame) -> pd.DataFrame:
    """Returns a table of `over_seeds` for people: each measure is one column of texts, such as "5.1 [4.9, 6]"."""

    def text(name: str, *values: float) -> str:
        median, lowest, highest = ("-" if math.isnan(value) else measure(name, value) for value in values)
        return median if lowest == highest else f"{median} [{lowest}, {highest}]"

    shown = table.copy()
    for name in [name for name in table if all(f"{name}{suffix}" in table for suffix in ENDS)]:
        ends = [shown.pop(f"{name}{suffix}") for suffix in ENDS]
        shown[name] = [text(str(name), *values) for values in zip(table[name], *ends, strict=True)]
    return shown
