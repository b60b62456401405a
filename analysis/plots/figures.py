"""Matplotlib plots of a recorded run: throughput, latency, the members' roles, replication lag and resource use.

Users call these in notebooks, and report.py puts them into the HTML report. analysis/stats computes the numbers.

Each `plot_` function draws one picture of a run and returns its axes. It raises `ConfigError` if it is given no run.
`overview` and `resources` stack several such pictures. Conventions:

- A plot over time ends with `over_time`, which shades and names the faults and marks each change of leader.
- A value that holds for a window is drawn across that window, and no line crosses a time without samples.
- Colours are those of Okabe and Ito, which most people can tell apart, in print too.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from importlib import import_module
from io import BytesIO
from itertools import cycle
from textwrap import fill
from typing import Any, Final, cast

import numpy as np
import pandas as pd
from matplotlib import rc_context
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.patches import Patch, StepPatch
from matplotlib.text import Text
from matplotlib.ticker import LogLocator, MaxNLocator, NullFormatter
from rich import filesize

from raft_actors.analysis.arguments import columns_of, positive_time_span, require_run, timed_frame
from raft_actors.analysis.frames import join_frames, key_columns, simulated_seeds
from raft_actors.analysis.overloads import overloads
from raft_actors.analysis.plots.text import literal
from raft_actors.analysis.plots.time_axis import (
    STEP,
    character_ns,
    hatch_disturbances,
    mark_leaders,
    name_faults,
    shade_faults,
)
from raft_actors.analysis.run import Run, cached, origin_of, with_cache
from raft_actors.analysis.stats.failures import is_answered, is_failure, ranked_latencies
from raft_actors.analysis.stats.faults import program_ops
from raft_actors.analysis.stats.gaps import end_ns, end_of, gaps_of_run
from raft_actors.analysis.stats.replication import TOGETHER_NS, replication_lag, snapshots
from raft_actors.analysis.stats.roles import ABSENT, SILENT_NS, spans_of
from raft_actors.analysis.stats.seeds import SEED
from raft_actors.analysis.stats.series import (
    QUANTILES,
    ecdf,
    edges_at_faults,
    percentiles_between,
    rate_between,
    window_for,
)
from raft_actors.analysis.stats.summary import group_names, grouped_ops
from raft_actors.analysis.terminal import printable
from raft_actors.analysis.wording import as_called, counted, duration, kinds_of, percent, simulated
from raft_actors.common.checks import checked
from raft_actors.recording.schema import SETUP_CLIENT

FAILURES: Final = {"not_done": "#F0E442", "unknown": "#D55E00"}
ROLES: Final = {
    "leader": "#009E73",
    "follower": "#BFE1F6",
    "pre_candidate": "#F0E442",
    "candidate": "#E69F00",
    "paused": "#B0B0B0",
    "down": "#333333",
    "learner": "#CC79A7",
    "not a member": "#F2F2F2",
}
SNAPSHOTS: Final = {"installed": ("D", "#6A3D9A"), "taken": ("^", "#000000")}
"""The marker and the colour of each kind of snapshot. Installed ones are rarer, so they get their labels first."""
SNAPSHOT_PT: Final = 6.5
SERIES: Final = ("#0072B2", "#E69F00", "#009E73", "#CC79A7", "#56B4E9", "#000000", "#D55E00")
MARKERS: Final = "o^sDvP<>X*"
BAND: Final[dict[str, Any]] = {"alpha": 0.18, "linewidth": 0}
"""The style of a confidence interval, or of the range of several seeds."""
BAND_POINTS: Final = 400
GAUGES: Final = {
    "cpu_percent": ("CPU of each member's peer", "% of one core", 1),
    "rss_bytes": ("Memory of each member's peer", "resident MB", 1e-6),
    "fsync_ms": ("Mean time of a write to the log with its fsync", "ms", 1),
    "log_bytes": ("Size of the log", "MB", 1e-6),
}
"""The columns of `samples` that `resources` draws: title, unit, and the factor to that unit."""
NOT_SIMULATED: Final = ("cpu_percent", "rss_bytes", "longest_stall_ms")
"""Columns of `samples` that only a real process has."""
SINCE_LAST_SAMPLE: Final = ("cpu_percent", "fsyncs", "fsync_ms")
"""Columns of `samples` that describe the time since the previous sample, and so are drawn as steps."""
NEVER_EMPTY: Final = ("rss_bytes",)
"""Columns of `samples` whose axis begins at their lowest value. On an axis from 0, their changes would not show."""
SIZED: Final = ("put", "get", "append")
"""The operations on a single value, from which a run's median value size is computed."""
POINTS_MAX: Final = 100_000
"""Maximum operations in a picture. Beyond that a sample is drawn, and the title says so."""
LAYERS: Final = 8
"""`plot_latency` draws its points in this many rounds, so that no kind of operation covers all the others."""
LINE_CHARACTERS: Final = 160
"""Characters in a line of a run's conditions: more are cut off at the picture's edge."""
LAG_AXIS_MIN: Final = 20
"""The minimum height of the lag axis, in entries. A lag of a few entries is normal, and should look small."""
LEGEND_ROWS_MAX: Final = 12
TAILS_NAMED_MAX: Final = 20
LEGEND_CHARACTERS: Final = 45
LEGEND: Final[dict[str, Any]] = {
    "loc": "upper left",
    "bbox_to_anchor": (1.01, 1),
    "frameon": False,
    "fontsize": 8,
    "labelspacing": 0.35,
    "borderaxespad": 0,
}
FAILED_HEIGHT_MIN: Final = 0.02
"""The lowest bar for a share of failures, as a fraction of the plot's height, so that a single failure shows."""
TERM_WIDTH: Final = 0.06
"""Minimum width of a term that gets a label, as a fraction of the picture's width."""
STYLE: Final[dict[Any, Any]] = {"font.size": 9, "axes.spines.top": False, "axes.spines.right": False}
_IS_FOR_A_FILE: Final = ContextVar("without pyplot", default=False)


class Picture(Figure):
    """A figure that a notebook shows, whether pyplot was loaded or not."""

    def _repr_png_(self) -> bytes:
        with BytesIO() as file:
            self.savefig(file, format="png")
            return file.getvalue()


class _SimulationMark(Text):
    """Says in a corner of a plot that it shows simulated runs. It belongs to the axes, so it is in a user's own figure
    too."""

    def __init__(self, axes: Axes) -> None:
        backing = {"facecolor": "white", "alpha": 0.8, "linewidth": 0, "pad": 1}
        super().__init__(0.995, 0.99, ha="right", va="top", color="#666666", fontsize=7.5, bbox=backing, zorder=10)
        self.set(transform=axes.transAxes, in_layout=False)
        self.seeds: set[int | None] = set()
        axes.add_artist(self)


def overview(run: Run) -> Figure:
    """Returns a figure of three stacked plots: operations per second, latencies, and the members' roles.

    The third plot also shows the snapshots. It is left out if the run has only one member and no snapshot.

    On every time axis, a fault is a coloured line and shading, a dotted line is a new leader, and hatching is a
    disturbance or missing rows. A member that is down or paused is a bar along the bottom. A triangle is a snapshot
    taken, and a diamond one installed.

    Args:
        run: A run, from `load_run`.
    """
    has_snapshots = len(snapshots(require_run(run))) > 0
    plots: list[Callable[..., Axes]] = [partial(plot_rate, window=window_for(run)), plot_latency]
    if has_one_member(run) and not has_snapshots:
        return _stacked(run, plots, [2.2, 3.6])
    lanes = max(3, run.events["member"].nunique())
    return _stacked(run, [*plots, plot_members], [2.2, 3.6, (0.6 if has_snapshots else 0.4) * lanes])


def has_one_member(run: Run) -> bool:
    """Whether the store began with one member, and no other joined."""
    return run.meta.get("cluster_size") == 1 and run.events["member"].nunique() <= 1


def resources(run: Run) -> Figure:
    """Returns a figure of four stacked plots, with a line for each member: CPU, memory, fsync time and log size.

    A simulated run has no figures of CPU and memory, and these two plots then say so.

    Args:
        run: A run, from `load_run`.
    """
    return _stacked(require_run(run), [partial(plot_samples, column=column) for column in GAUGES], [1.7] * len(GAUGES))


def _stacked(run: Run, plots: Sequence[Callable[..., Axes]], inches: Sequence[float]) -> Figure:
    run = with_cache(run)
    figure = _picture(run, height=sum(inches) + 1.2)
    with rc_context(STYLE):
        panels = figure.subplots(len(plots), 1, sharex=True, height_ratios=inches)
    for plot, axes in zip(plots, panels, strict=True):
        plot(run, ax=axes)
    for axes in panels[:-1]:
        axes.set_xlabel("")
    for mark in [text for axes in panels[1:] for text in axes.texts if isinstance(text, _SimulationMark)]:
        mark.remove()  # one is enough, and each covers some data
    figure.align_ylabels([axes for axes in panels if axes.get_ylabel()])
    return figure


@cached
def conditions(run: Run, *, named: bool = True) -> str:
    """Describes the run's setup in one line, which starts with the run's name if `named`.

    Clients and load are those of the program's own operations: a user has not chosen how durable actors save."""
    meta, ops = run.meta, program_ops(run)
    machines = len(meta.get("nodes") or ())
    facts = [
        str(meta.get("name", run.path.name)) if named else "",
        origin_of(run),
        _counted(meta.get("cluster_size"), "member") + (f" on {_counted(machines, 'machine')}" if machines else ""),
        _counted(ops["client"].nunique(), "client"),
        _load(ops, run.spans),
        _counted(meta.get("cpu_count"), "core"),
        "overloaded by other programs" if overloads(run.events) else "",
        meta.get("fsync"),
        f"raft-actors {meta.get('versions', {}).get('raft_actors', '')}".removesuffix("raft-actors "),
    ]
    return ", ".join(filter(None, facts))


def _counted(count: int | None, what: str) -> str:
    return counted(count, what) if count else ""


def _load(ops: pd.DataFrame, spans: pd.DataFrame) -> str:
    """Describes the load, as in "timed from due times, values of 100 B".

    A run does not show how its clients chose when to call. It only shows whether they gave due times.
    """
    if ops.empty:
        return ""
    is_due = ops["t_intended"].notna()
    origin = "due times" if is_due.all() else "due times where given" if is_due.any() else "invocations"
    load = f"timed from {origin}"
    if not is_due.any() and spans["t_intended"].count():
        load = "spans timed from due times"
    if "value_size" not in ops:  # it need not have been loaded
        return load
    sizes = ops.loc[ops["op"].isin(SIZED), "value_size"].dropna()
    return f"{load}, values of {sizes.median():.0f} B" if len(sizes) else load


# -- over time ---------------------------------------------------------------------------------------------------------


@checked(window=positive_time_span)
def plot_rate(run: Run, window: str = "1s", *, frame: str = "ops", ax: Axes | None = None) -> Axes:
    """Plots the answered operations per second, by operation, and the failed ones. Each fault starts a new window.

    An outage has its own window, so it shows even if it is shorter than `window`.

    Args:
        run: A run, from `load_run`.
        window: Length of a window, as pandas writes it: "1s", "100ms". Over a million windows raise `ConfigError`.
        frame: Which frame to draw: "ops" or "spans".
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    ops = timed_frame(run, frame)
    edges = edges_at_faults(run, window, gaps_of_run(run).outages, frame)
    axes, ops = axes_for(ax, run), as_called(ops)
    # An answered operation is counted under its kind, and a failed one under its status.
    names = ops["op"].astype("string").where(is_answered(ops), ops["status"].astype("string").where(is_failure(ops)))
    rates, styles = rate_between(edges, end_of(ops).to_numpy(), names), _op_styles(ops)
    if len(rates):
        answered = rates.drop(columns=list(FAILURES), errors="ignore").sum(axis="columns")
        axes.stairs(answered, edges / 1e9, fill=True, color="#000000", alpha=0.13, linewidth=0, label="all answered")
    for name in (name for name in styles if name in rates):
        _stairs(axes, edges, _while_present(rates[name]), **styles[name], label=literal(name))
    for name in (name for name in FAILURES if name in rates):
        axes.stairs(rates[name], edges / 1e9, fill=True, color=FAILURES[name], alpha=0.8, zorder=3, label=name)
    axes.set_ylim(bottom=0)
    axes.set_ylabel("operations / s" if frame == "ops" else "spans / s")
    return over_time(axes, run, f"Throughput, in windows of about {window}")


def _while_present(rates: pd.Series[float]) -> pd.Series[float]:
    """Blanks the windows before the first and after the last such operation, so that lines at 0 do not overlap."""
    has_begun, has_more = rates.cumsum() > 0, rates[::-1].cumsum()[::-1] > 0
    return rates.where(has_begun & has_more)


@checked()
def plot_latency(run: Run, *, frame: str = "ops", ax: Axes | None = None) -> Axes:
    """Plots the latency of each operation against the time of its invocation.

    The shape and colour of a point show the kind of operation. A failed operation has a larger point, in the colour of
    its outcome.

    Args:
        run: A run, from `load_run`.
        frame: Which frame to draw: "ops" or "spans".
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    rows = as_called(timed_frame(run, frame))
    axes, ops = axes_for(ax, run), rows[["op", "status", "t_invoke", "latency_ms"]]
    ops = ops.assign(status=ops["status"].mask(is_answered(rows), "ok"))  # a rejection is drawn as any other answer
    ops = ops.dropna(subset="latency_ms")
    what = "operation" if frame == "ops" else "span"
    title = f"Latency of each {what}, at its invocation"
    if len(ops) > POINTS_MAX:
        title = f"Latency of {POINTS_MAX:,} of {len(ops):,} {what}s, the slowest and those that failed among them"
        failed = ops[ops["status"] != "ok"].nlargest(POINTS_MAX // 2, "latency_ms")
        slowest = ops.nlargest(POINTS_MAX // 100, "latency_ms")  # few: more would look like the bulk
        kept = failed.index.union(slowest.index)
        others = ops.drop(kept).sample(POINTS_MAX - len(kept), random_state=0)
        ops = pd.concat([ops.loc[kept], others])
    points = ops[["op", "status"]].assign(x=ops["t_invoke"] / 1e9, y=ops["latency_ms"].clip(lower=0.001))
    ok, styles = points[points["status"] == "ok"], _op_styles(rows)
    markers = dict(zip(styles, cycle(MARKERS), strict=False))
    # The slowest are few and matter most, so they are large; the other points shrink as their number grows.
    ok = ok.assign(size=np.where(ok["y"] >= ok["y"].quantile(0.998), 22, np.clip(60_000 / (len(ok) + 1), 3, 14)))
    for (_, name), group in ok.groupby([np.arange(len(ok)) % LAYERS, "op"]):
        style = {"color": styles[name]["color"], "marker": markers[name], "alpha": 0.7, "linewidths": 0}
        axes.scatter(group["x"], group["y"], s=group["size"], rasterized=True, zorder=2, **style)
    for (status, name), group in points[points["status"] != "ok"].groupby(["status", "op"]):
        style = {"color": FAILURES[str(status)], "marker": markers[name], "edgecolors": "#000000", "linewidths": 0.5}
        axes.scatter(group["x"], group["y"], s=30, rasterized=True, zorder=3, **style)
    entry = partial(Line2D, [], [], linestyle="", markersize=6)
    legend_entries = [entry(color=styles[name]["color"], marker=markers[name], label=literal(name)) for name in styles]
    for status in (status for status in FAILURES if (points["status"] == status).any()):
        legend_entries.append(entry(color=FAILURES[status], marker="o", markeredgecolor="#000000", label=status))
    latency_axis(axes)
    return over_time(axes, run, title + _failed_note(rows), named=legend_entries)


@checked(window=positive_time_span)
def plot_percentiles(run: Run, window: str = "1s", *, frame: str = "ops", ax: Axes | None = None) -> Axes:
    """Plots latency quantiles of the operations that ended in each time window, and the share that failed.

    A failure ranks as slower than every answer. A quantile is omitted where it is among the failures, or where a
    window has too few operations. Each fault starts a new window.

    Args:
        run: A run, from `load_run`.
        window: Length of a window, as pandas writes it: "1s", "100ms". Over a million windows raise `ConfigError`.
        frame: Which frame to draw: "ops" or "spans".
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    rows = timed_frame(run, frame)
    edges = edges_at_faults(run, window, frame=frame)
    axes = axes_for(ax, run)
    found = percentiles_between(edges, end_of(rows).to_numpy(), rows, (*QUANTILES, 1))
    if (failed_shares := found.pop("failed_share").fillna(0)).any():
        heights = failed_shares.mask(failed_shares > 0, failed_shares.clip(lower=FAILED_HEIGHT_MIN))
        style: dict[str, Any] = {
            "color": FAILURES["unknown"],
            "alpha": 0.3,
            "linewidth": 0,
            "label": "share that failed\n(top: 100 %)",
        }
        axes.add_artist(StepPatch(heights, edges / 1e9, transform=axes.get_xaxis_transform(), **style))
    styles = dict(zip(found, _styles(), strict=False)) | {"max_ms": {"color": "#777777", "linewidth": 0.9}}
    for name in found.dropna(axis="columns", how="all").columns[::-1]:  # the legend has the order of the lines
        _stairs(axes, edges, found[name], **styles[name], label=name.removesuffix("_ms"))
    latency_axis(axes)
    title = f"Latency of {literal(kinds_of(rows))} by quantile, in windows of about {window}"
    return over_time(axes, run, title + _failed_note(rows))


def _failed_note(ops: pd.DataFrame) -> str:
    """Returns the end of a title or label, such as " (2.5 % failed)"; "" if no operation failed."""
    has_failed = is_failure(ops)
    return f" ({percent(has_failed.mean())} failed)" if has_failed.any() else ""


@checked()
def plot_members(run: Run, *, ax: Axes | None = None) -> Axes:
    """Plots a lane for each member, showing its role, the terms in which it led, and when it was down or paused.
    A learner, and a number without a member, have colours of their own.

    Below each lane are the snapshots that the member has taken or installed, with their sizes and durations as far as
    there is space.

    Args:
        run: A run, from `load_run`.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    axes, end = axes_for(ax, run), end_ns(run)
    members, shown = sorted(run.events["member"].dropna().unique()), set()
    stored = snapshots(run)
    height = 0.4 if len(stored) else 0.8
    for lane, member in enumerate(members):
        bars, colours = [], []
        for begin, until, state, term in spans_of(run, member, end):
            left, width = max(0, begin) / 1e9, (until - max(0, begin)) / 1e9  # events begin before the run
            if width <= 0:
                continue
            bars.append((left, width))
            colours.append(ROLES.get(state, "#FFFFFF"))
            if state == "leader" and width > TERM_WIDTH * end / 1e9:
                axes.text(left + width / 2, lane, f"term {term}", ha="center", va="center", color="white", fontsize=8)
            shown.add(state)
        axes.broken_barh(bars, (lane - height / 2, height), facecolors=colours, linewidth=0)
        _draw_snapshots(axes, run, stored[stored["member"] == member], lane + 0.48)
    axes.set_yticks(range(len(members)), [f"member {member}" for member in members])
    axes.set_ylim(len(members) - (0.2 if len(stored) else 0.4), -0.6)
    roles = [Patch(color=colour, label=role.replace("_", "-")) for role, colour in ROLES.items() if role in shown]
    marks = [
        Line2D([], [], marker=marker, color=colour, markersize=4, linestyle="", label=f"snapshot {how}")
        for how, (marker, colour) in SNAPSHOTS.items()
        if (stored["how"] == how).any()
    ]
    return over_time(axes, run, "Who led", leaders=False, named=[*roles, *marks])


def _draw_snapshots(axes: Axes, run: Run, stored: pd.DataFrame, y: float) -> None:
    """Draws a line for the time of each snapshot, and a marker at its end. Leaves out a label that would overlap."""
    end_s, character_s = end_ns(run) / 1e9, character_ns(axes, run, SNAPSHOT_PT) / 1e9
    stored = stored.assign(begin=stored["t_start"] / 1e9, end=stored["t_start"] / 1e9 + stored["duration_ms"] / 1000)
    taken = list(zip(stored["begin"], stored["end"], strict=True))
    for how, (marker, colour) in SNAPSHOTS.items():
        if (rows := stored[stored["how"] == how]).empty:
            continue
        axes.hlines([y] * len(rows), rows["begin"], rows["end"], color=colour, linewidth=1.5)
        axes.plot(rows["end"], [y] * len(rows), marker=marker, color=colour, markersize=4, linestyle="")
        for begin, end, size_bytes, ms in rows[["begin", "end", "bytes", "duration_ms"]].to_numpy():
            lines = filesize.decimal(int(size_bytes)), duration(ms)
            width_s = character_s * max(map(len, lines))
            for left in (end + character_s, begin - character_s - width_s):
                if 0 <= left <= end_s - width_s and not any(
                    low < left + width_s and left < high for low, high in taken
                ):
                    axes.text(left, y, "\n".join(lines), va="center", fontsize=SNAPSHOT_PT, color=colour)
                    taken.append((left, left + width_s))
                    break


@checked()
def plot_lag(run: Run, *, ax: Axes | None = None) -> Axes:
    """Plots by how many committed entries each member lagged. A member has no line while it is down or paused.

    Args:
        run: A run, from `load_run`.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    axes = axes_for(ax, run)
    named = _member_lines(axes, run, replication_lag(run), "behind_entries")
    low, high = axes.get_ylim()
    axes.set_ylim(low * max(1, LAG_AXIS_MIN / high), max(high, LAG_AXIS_MIN))
    axes.yaxis.set_major_locator(MaxNLocator(integer=True, nbins=6))
    axes.set_ylabel("entries behind")
    return over_time(axes, run, "How far members were behind", named=named)


@checked()
def plot_samples(run: Run, column: str = "cpu_percent", *, ax: Axes | None = None) -> Axes:
    """Plots a column of `run.samples`, with a line for each member.

    Args:
        run: A run, from `load_run`.
        column: The column's name.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.

    Raises:
        ConfigError: `run.samples` does not have the column.
    """
    columns_of(require_run(run).samples, column, "samples")
    axes = axes_for(ax, run)
    title, unit, factor = GAUGES.get(column, (column, column, 1))
    if column in NOT_SIMULATED and origin_of(run):
        advice = "not simulated: record a run on Ray to measure this"
        axes.text(0.5, 0.5, advice, ha="center", va="center", transform=axes.transAxes)
        axes.set_yticks([])
        return over_time(axes, run, title)
    named = _member_lines(axes, run, run.samples.assign(**{column: run.samples[column] * factor}), column)
    axes.set_ylabel(unit)
    return over_time(axes, run, title, named=named)


def _member_lines(axes: Axes, run: Run, samples: pd.DataFrame, column: str) -> list[Artist]:
    """Draws a line for each member, broken where it missed a round of samples or was down or paused; a bar along the
    bottom marks the latter. Returns the legend's entry for the bars."""
    # The recorder samples all members at once, in rounds. A longer interval between two samples begins a new round.
    round_numbers = (samples["t_sample"].diff() > TOGETHER_NS).cumsum()
    has_bars, along_bottom, end = False, axes.get_xaxis_transform(), end_ns(run)
    for style, (member, rows) in zip(_styles(), samples.groupby("member"), strict=False):
        times, values = rows["t_sample"].to_numpy(), rows[column].to_numpy(dtype="float64", na_value=np.nan, copy=True)
        is_broken = (np.diff(times) > SILENT_NS) | (np.diff(round_numbers[rows.index]) > 1)
        absences = [span for span in spans_of(run, cast(int, member), end) if span.state in ABSENT]
        for span in absences:
            is_broken |= (times[:-1] < span.end) & (times[1:] > span.begin)
            values[(times > span.begin) & (times < span.end)] = np.nan  # requested while absent, but answered later
        if bars := [(span.begin / 1e9, (span.end - span.begin) / 1e9) for span in absences if span.end > 0]:
            has_bars = True
            axes.broken_barh(bars, (0.015, 0.05), color=style["color"], linewidth=0, transform=along_bottom)
        # `is_broken[i]` is about the line from sample i to the next. Matplotlib draws no line across a NaN.
        breaks = np.flatnonzero(is_broken) + 1
        x, y = np.insert(times / 1e9, breaks, np.nan), np.insert(values, breaks, np.nan)
        shape = {"drawstyle": "steps-pre"} if column in SINCE_LAST_SAMPLE else {"marker": ".", "markersize": 3}
        axes.plot(x, y, **style, **shape, label=f"member {member}")
    known = samples[column].dropna()
    low, high = (known.min() if column in NEVER_EMPTY else 0, known.max()) if len(known) else (0, 0)
    height = high - low or 1
    axes.set_ylim(low - (0.12 if has_bars else 0.03) * height, low + 1.07 * height)
    return [Patch(color="#999999", label="down or paused")] if has_bars else []


# -- over all of it ----------------------------------------------------------------------------------------------------


@checked()
def plot_tail(run: Run | pd.DataFrame, by: str | Sequence[str] = "op", *, ax: Axes | None = None) -> Axes:
    """Plots, for each latency, the fraction of operations that took longer, on log-log axes.

    A failure ranks as slower than every answer, so a line levels off at the share that failed.

    If the frame has a column "seed", each line is the median of the seeds, in a band from the lowest to the highest.

    Args:
        run: A run, from `load_run`; or its `ops`, or those of several runs from `concat`.
        by: The column or columns whose values get a line each, as in `summary`.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    ops, by = grouped_ops(run, by, "status", "latency_ms")
    ops = as_called(ops)
    axes = axes_for(ax, run) if isinstance(run, Run) else axes_for(ax, ops=ops)
    return _tail(axes, ops, by, _op_styles(ops) if by == ["op"] else {})


@checked()
def plot_tails(runs: Mapping[str, Run], *, ax: Axes | None = None) -> Axes:
    """Like `plot_tail`, for several runs by name: a line for each, of all their measured operations.

    Args:
        runs: The runs, by name.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    ops = join_frames(runs)
    return _tail(axes_for(ax, *runs.values()), ops[ops["client"] != SETUP_CLIENT], ["run"], {})


def _tail(axes: Axes, ops: pd.DataFrame, by: list[str], styles: Mapping[Any, dict[str, Any]]) -> Axes:
    seeds = ops[SEED].nunique() if SEED in ops and SEED not in by else 0
    # Runs that differ in more than their seeds are different experiments, and share no band.
    others = [name for name in key_columns(ops) if name not in (SEED, *by)] if seeds else []
    groups = ops.groupby([*by, *others], dropna=False)
    for own_style, name, (_, group) in zip(_styles(), group_names(groups), ops.groupby(groups.ngroup()), strict=False):
        label = literal(fill(printable(name) + _failed_note(group), LEGEND_CHARACTERS, max_lines=3, placeholder="…"))
        style = styles.get(name, own_style) | {"label": label}
        if seeds:
            _draw_tails_of_seeds(axes, group, style)
        else:
            _draw_tail(axes, group, by, ops["latency_ms"], style)
    if not (ops["latency_ms"] > 0).any():  # a logarithmic axis cannot find its range in empty lines
        axes.set(xlim=(1, 10), ylim=(0.01, 1))
    axes.set_xscale("log")
    axes.set_yscale("log")
    _plain_numbers(axes.xaxis)
    axes.yaxis.set_major_formatter(lambda share, _: f"{100 * share:g} %")
    axes.yaxis.set_minor_formatter(NullFormatter())
    axes.grid(color="#000000", alpha=0.08)
    axes.set_xlabel("latency in ms")
    axes.set_ylabel("share that took longer")
    title = f"Tail of the latency of {literal(kinds_of(ops))}{of_seeds(seeds) if seeds else ''}"
    axes.set_title(title, loc="left", fontsize=10)
    if handles := axes.get_legend_handles_labels()[0]:
        # Beside the plot, because a line that levels off at its failures may cross any corner.
        cut = f"the first {TAILS_NAMED_MAX} of {len(handles):,}" if len(handles) > TAILS_NAMED_MAX else None
        axes.legend(handles=handles[:TAILS_NAMED_MAX], title=cut, title_fontsize=8, **LEGEND)
    return axes


def _draw_tail(axes: Axes, ops: pd.DataFrame, by: list[str], all_ms: pd.Series[float], style: dict[str, Any]) -> None:
    distribution = ecdf(ops, by)
    # The step that ends at a latency shows the share that took at least that long, so shift by one row.
    latencies_ms = distribution["latency_ms"].to_numpy()
    longer = 1 - distribution["share"].shift(fill_value=0).to_numpy()
    if failed_share := is_failure(ops).mean():
        latencies_ms = np.append(latencies_ms, [latencies_ms.max(initial=all_ms.min()), 2 * all_ms.max()])
        longer = np.append(longer, [failed_share, failed_share])
    axes.step(latencies_ms, np.where(longer > 0, longer, np.nan), **style)


def _draw_tails_of_seeds(axes: Axes, ops: pd.DataFrame, style: dict[str, Any]) -> None:
    """Draws the median of the seeds' shares at each latency, and shades their range."""
    known_ms, ranked = ops["latency_ms"][ops["latency_ms"] > 0], ranked_latencies(ops).dropna()
    if known_ms.empty:
        return
    at_ms = np.geomspace(known_ms.min(), known_ms.max(), BAND_POINTS)
    by_seed = [np.sort(each) for _, each in ranked.groupby(ops[SEED])]
    longer = np.array([1 - np.searchsorted(each, at_ms) / len(each) for each in by_seed])
    median = np.median(longer, axis=0)
    axes.plot(at_ms, np.where(median > 0, median, np.nan), **style)
    axes.fill_between(at_ms, longer.min(axis=0), longer.max(axis=0), color=style["color"], **BAND)


def of_seeds(count: int) -> str:
    """Returns the end of the title of a plot with a band."""
    return f": median and range of {counted(count, 'seed')}"


# -- what they share ---------------------------------------------------------------------------------------------------


def _styles() -> Iterator[dict[str, Any]]:
    """Returns an endless cycle of colours and line styles, one for each plotted line."""
    dashes = ("-", "--", ":", "-.")
    return cycle({"color": colour, "linestyle": dash, "linewidth": 1.3} for dash in dashes for colour in SERIES)


def _op_styles(ops: pd.DataFrame) -> dict[Any, dict[str, Any]]:
    """Returns each operation's style, the same in all pictures of a run."""
    return dict(zip(sorted(ops["op"].unique()), _styles(), strict=False))


def _stairs(axes: Axes, edges: Any, values: pd.Series[float], **style: Any) -> None:
    """Draws each value across its window; nothing for NaN."""
    axes.plot(np.repeat(edges / 1e9, 2)[1:-1], np.repeat(values.to_numpy(), 2), **style)


def _picture(*runs: Run, height: float, create: Callable[..., Figure] = Picture) -> Figure:
    """Returns an empty figure that names the runs' conditions."""
    figure = create(figsize=(10, height), layout="constrained")
    facts = "\n".join(fill(conditions(run), LINE_CHARACTERS) for run in runs)
    figure.supxlabel(literal(facts), x=0.005, ha="left", fontsize=7.5, color="#666666")
    return figure


def axes_for(ax: Axes | None, *runs: Run, ops: pd.DataFrame | None = None, height: float = 3.8) -> Axes:
    """Returns `ax`, or else the axes of a new figure that is `height` inches high. Marks them if a run was simulated.
    A plot that has only a frame passes it as `ops`.

    The figure is pyplot's current one, as after a plot of pandas. So a notebook shows it, and `plt.savefig` writes it.
    """
    sources: list[Run | pd.DataFrame] = [*map(require_run, runs), *([] if ops is None else [ops])]
    seeds = {seed for source in sources for seed in simulated_seeds(source)}
    axes = _new_axes(runs, height) if ax is None else ax
    mark_simulated(axes, seeds)
    return axes


def mark_simulated(axes: Axes, seeds: Collection[int | None]) -> None:
    """Writes the seeds of the simulated runs in the plot, beside those of earlier calls. None is a run on Ray."""
    mark = next((each for each in axes.texts if isinstance(each, _SimulationMark)), None)
    if mark is not None or any(seed is not None for seed in seeds):
        mark = mark or _SimulationMark(axes)
        mark.seeds.update(seeds)
        mark.set_text(simulated(mark.seeds))


def _new_axes(runs: Sequence[Run], height: float) -> Axes:
    create = Picture if _IS_FOR_A_FILE.get() else import_module("matplotlib.pyplot").figure
    # pyplot's first figure turns on a notebook's interactive mode, which the end of `rc_context` would turn off again.
    figure = _picture(*runs, height=height, create=create)
    with rc_context(STYLE):
        return figure.subplots()


@contextmanager
def without_pyplot() -> Iterator[None]:
    """Keeps the block's new figures from pyplot, which would load a window system, and show and keep each figure."""
    with _IS_FOR_A_FILE.set(True):
        yield


def latency_axis(axes: Axes) -> None:
    axes.set_yscale("log")
    _plain_numbers(axes.yaxis)
    axes.set_ylabel("latency in ms")


def _plain_numbers(axis: Axis) -> None:
    """Labels a logarithmic axis with plain numbers, including the minor ticks if its range is small."""

    def between(value: float, _: float) -> str:
        low, high = axis.get_view_interval()
        return f"{value:g}" if high < 1000 * low else ""

    axis.set_major_formatter(lambda value, _: f"{value:g}")
    axis.set_minor_locator(LogLocator(subs=(2, 5)))
    axis.set_minor_formatter(between)


def over_time(axes: Axes, run: Run, title: str, *, leaders: bool = True, named: Sequence[Artist] = ()) -> Axes:
    """Marks the faults and the changes of leader, and adds the title and a legend that includes `named`.

    Plots that share their time axis name the faults and the changes once, in the first of them."""
    run = with_cache(run)
    is_first = axes is min(axes.get_shared_x_axes().get_siblings(axes), key=axes.figure.axes.index)
    handles = [*axes.get_legend_handles_labels()[0], *named]
    leader_entries, fault_entries = mark_leaders(axes, run) if leaders else [], shade_faults(axes, run)
    stall_entries = hatch_disturbances(axes, run)
    labels_pt = name_faults(axes, run) if is_first else 0
    if is_first:
        # Faults whose labels did not fit above the plot (`labels_pt` is 0) are named in the legend instead.
        handles += leader_entries + [each for each in fault_entries if not labels_pt or each.get_label() == STEP]
        handles += stall_entries
    axes.set_xlim(0, end_ns(run) / 1e9)
    axes.set_xlabel("seconds since the run began")
    if leaders:
        axes.grid(axis="y", color="#000000", alpha=0.08)
    axes.set_title(title, loc="left", fontsize=10, pad=labels_pt + 5, y=1)  # without `y`, each drawing searches for it
    if handles:
        axes.legend(handles=handles, ncols=math.ceil(len(handles) / LEGEND_ROWS_MAX), **LEGEND)
    return axes
