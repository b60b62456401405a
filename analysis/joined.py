"""Joins a frame of several runs, so that the statistics and the plots take them as they take one run."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pandas as pd

from raft_actors.analysis.frames import join_frames, tags_of
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.parts import explain, has_parts
from raft_actors.analysis.stats.summary import phases
from raft_actors.common.checks import checked


@checked()
def concat(runs: Mapping[Any, Run], frame: str = "ops", *, names: Sequence[str] = ()) -> pd.DataFrame:
    """Concatenates one frame of several runs, and adds a column `run` with each run's name.

    Times of different runs are unrelated: each run measures time from its own start. If any run was simulated, the
    column `simulated_seed` has each run's seed, and is null for a run on Ray. Operations and spans also get the columns
    that only their whole run can give: `phase`, the `cause` and the parts of `explain`, and an operation's `tags`.

    Example:
        ops = analysis.concat({(3, "lan"): one, (5, "lan"): other}, names=["members", "network"])
        analysis.summary(ops, by=["members", "fault"])

    If `names` contains "seed", runs whose keys differ only in the seed count as repetitions of the same experiment.
    `plot_sweep` then pools their operations, and `plot_tail` draws their median and their range.

    Args:
        runs: The runs, by name; or by a tuple of what distinguishes them.
        frame: The frame's name.
        names: A new column for each part of the keys. `run` then has a text such as "members=3 network=lan".

    Raises:
        ConfigError: `runs` does not map names to runs. Or `runs` is empty, or there is no such frame. Or the keys do
            not have one part for each of `names`, or the frame has such a column already.
    """
    joined = join_frames(runs, frame, names)
    if frame in ("ops", "spans"):
        derived = pd.concat([_derived_columns(run, frame) for run in runs.values()], ignore_index=True)
        for name in derived.columns.difference(joined.columns, sort=False):  # a user's column keeps its name
            joined[name] = derived[name]
    return joined


def _derived_columns(run: Run, frame: str) -> pd.DataFrame:
    table = phases(replace(run, ops=getattr(run, frame))).to_frame()
    if frame == "ops" and run.spans["tags"].notna().any() and not (tags := tags_of(run).convert_dtypes()).empty:
        table["tags"] = pd.array(tags.to_json(orient="records", lines=True, double_precision=15).splitlines(), "string")
    return pd.concat([table, explain(run, frame)], axis="columns") if has_parts(run) else table
