"""Plots what the median and the tail of a run's latency are made of. stats/parts.py computes the numbers."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from textwrap import fill
from typing import Any, Final

import numpy as np
import pandas as pd
from matplotlib.axes import Axes

from raft_actors.analysis.arguments import frame_of
from raft_actors.analysis.joined import concat
from raft_actors.analysis.plots.figures import axes_for
from raft_actors.analysis.plots.text import literal
from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.parts import BANDS, breakdown, columns_in, failures_in, largest_parts
from raft_actors.analysis.wording import duration, kinds_of
from raft_actors.common.checks import checked
from raft_actors.recording.schema import SETUP_CLIENT

COLOURS: Final = {
    "sent late": "#D9C7A9",
    "client queue": "#D5D5D5",
    "lost calls": "#EE8866",
    "no leader": "#CC79A7",
    "finding leader": "#F3C4DD",
    "client network": "#BFE1F6",
    "server queue": "#ABABAB",
    "delayed appends": "#E69F00",
    "member network": "#56A4E0",
    "disk": "#44BB99",
    "confirming leader": "#B3A6E8",
    "applying": "#F0E442",
    "unanswered": "#E0554D",
    "unexplained": "#F2F2F2",
    "lock wait": "#C98F5A",
    "barrier wait": "#8FBC5A",
    "queue wait": "#7FD1D9",
    "rate limit": "#D98FD1",
    "watch wait": "#C5D98F",
    "hand-over": "#FFC48C",
    "conflict": "#F2A0A0",
    "own code": "#8FA3B8",
}
GROUPS_MAX: Final = 10
LINE_CHARACTERS: Final = 150
"""How many characters fit across the figure: a group's name, its bar, and the bar's label."""
NAME_CHARACTERS: Final = 28


@checked()
def plot_breakdown(
    run: Run | pd.DataFrame, by: str | Sequence[str] = "op", *, frame: str = "ops", ax: Axes | None = None
) -> Axes:
    """Plots what the median and the tail of the latency are made of, in the parts of `explain`.

    The *median* is the mean of the operations from p45 to p55 that are within 10 % of the p50. The *tail* is the mean
    of the slowest 1 %. A failure ranks as slower than every answer, and adds its own latency to the mean.
    Of more than ten groups, the plot shows the baseline and the slowest tails. The baseline is up to five groups that
    met no fault; if the faults do not tell the groups apart, it is the group with the fastest tail.

    A bar's label names its largest part. If that part is a wait for other operations, the label adds their cause. It
    also says if the cause is an overloaded machine, and which share of the bar's operations failed.

    Args:
        run: A run, from `load_run`; or the operations or spans of runs from `concat`, which you may filter first.
        by: The column or columns whose values get two bars each, as in `summary`.
        frame: Which frame of a run to draw: "ops" or "spans".
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.

    Raises:
        RunError: The run was recorded by release 2.3 or earlier.
        ConfigError: `run` is neither a run nor a frame from `concat`, or lacks a column.
    """
    if frame != "ops" and isinstance(run, Run):
        run = concat({"run": run}, frame)
    table, ops = breakdown(run, by), frame_of(run, "ops")
    kinds = literal(kinds_of(ops.filter(["op", "marked"])[ops["client"] != SETUP_CLIENT]))
    title = f"What the median and the tail (the slowest 1 %) of {kinds} are made of"
    tails = table[table["band"] == "tail"].sort_values(["failed_share", "latency_ms"], ascending=False)
    if len(tails) > GROUPS_MAX:
        baseline = tails[tails["baseline"]].nlargest(GROUPS_MAX // 2, "count")
        baseline = baseline if 0 < tails["baseline"].sum() < len(tails) else tails.tail(1)
        slowest = tails.drop(baseline.index).head(GROUPS_MAX - len(baseline))
        table = table[table["group"].isin([*baseline["group"], *slowest["group"]])]
        title += f":\nthe baseline and the {len(slowest)} slowest of {len(tails):,} groups"
    height = 1.5 + 0.22 * len(table)
    axes = axes_for(ax, run, height=height) if isinstance(run, Run) else axes_for(ax, ops=ops, height=height)
    labels = list(map(_label, table.to_dict("records"), largest_parts(table), strict=True))
    names = [fill(name, NAME_CHARACTERS, max_lines=3, placeholder="…") for name in table["group"].iloc[:: len(BANDS)]]
    bar_characters = LINE_CHARACTERS - NAME_CHARACTERS - max(map(len, labels), default=0)
    positions = np.arange(len(table))
    lanes, left = positions + 0.4 * (positions // len(BANDS)), np.zeros(len(table))
    for cause, column in columns_in(table).items():
        percents = (100 * table[column] / table["latency_ms"]).fillna(0).to_numpy()
        if (percents >= 0.1).any():
            axes.barh(lanes, percents, left=left, height=0.9, color=COLOURS[cause], label=cause)
        for lane, begin, percent, ms in zip(lanes, left, percents, table[column], strict=True):
            texts = (f"{cause} {duration(ms)}", cause)
            if text := next((each for each in texts if 100 * len(each) < percent * bar_characters), ""):
                axes.text(begin + percent / 2, lane, text, ha="center", va="center", fontsize=7.5)
        left = left + percents
    for lane, label in zip(lanes, labels, strict=True):
        axes.text(101, lane, label, va="center", fontsize=8)
    axes.set_yticks(lanes[:: len(BANDS)] + 0.5, map(literal, names), fontsize=8)
    axes.tick_params(axis="y", length=0)
    axes.set(xlim=(0, 100), ylim=(lanes.max(initial=0) + 0.6, -1.3))
    axes.xaxis.set_major_formatter("{x:.0f} %")
    shown = len(axes.containers)
    axes.set_title(title, loc="left", fontsize=10, pad=10 + 13 * np.ceil(shown / 6))
    if shown:
        style: dict[str, Any] = {"frameon": False, "fontsize": 8, "borderaxespad": 0, "columnspacing": 1}
        axes.legend(loc="lower left", bbox_to_anchor=(0, 1), ncols=6, handlelength=1, **style)
    return axes


def _label(row: Mapping[Any, Any], largest: str) -> str:
    cause = "" if largest == row["cause"] else f" (cause: {row['cause']})"
    return f"{row['band']} {duration(row['latency_ms'])}{failures_in(row)}: {largest}{cause}"
