"""Pictures of a run: operations, members and faults over time, on axes that are given or new.

Never:  numbers (metrics.py, series.py, outages.py); the order of single calls (timeline.py).

Each function draws one picture and returns its axes. Those over time shade the faults and mark each change of leader.
Colours are those of Okabe and Ito, which most people can tell apart, in print too.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from io import BytesIO
from itertools import cycle
from textwrap import fill
from typing import Any, Final

import numpy as np
import pandas as pd
from matplotlib import rc_context
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.patches import Patch
from matplotlib.ticker import LogLocator, MaxNLocator

from raft_actors.analysis.load import Run, concat, detail
from raft_actors.analysis.metrics import run_end
from raft_actors.analysis.replication import replication_lag
from raft_actors.analysis.series import ecdf, percentiles, rate

OUTCOMES: Final = {"ok": "#0072B2", "not_done": "#E69F00", "unknown": "#D55E00"}
ROLES: Final = {
    "leader": "#009E73",
    "follower": "#56B4E9",
    "pre_candidate": "#F0E442",
    "candidate": "#E69F00",
    "down": "#4D4D4D",
}
SERIES: Final = ("#0072B2", "#E69F00", "#009E73", "#CC79A7", "#D55E00", "#56B4E9", "#000000")
FAULT: Final = "#999999"
SIZED: Final = ("put", "get", "append")
"""Operations on one value each."""
POINTS_MAX: Final = 100_000
"""Maximum operations in a picture. Beyond that a sample is drawn, and the title says so."""
FAULT_WIDTH: Final = 0.008
"""Minimum width of a fault, as a fraction of the picture's width, so that a momentary fault is visible."""
LINE_CHARACTERS: Final = 105
"""Characters in a line of a title: more are cut off at the picture's edge."""
TERM_WIDTH: Final = 0.08
"""Minimum width of a term that gets a label, as a fraction of the picture's width."""
SILENT_S: Final = 3.0
"""Each member is sampled twice a second. Its line breaks where samples are missing for longer than this."""
STYLE: Final[dict[Any, Any]] = {
    "font.size": 9,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlelocation": "left",
}


class Picture(Figure):
    """A figure that a notebook shows, whether pyplot was loaded or not."""

    def _repr_png_(self) -> bytes:
        with BytesIO() as file:
            self.savefig(file, format="png")
            return file.getvalue()


def overview(run: Run) -> Figure:
    """Returns a figure of three stacked plots: outcomes per second, latencies, and the members' roles."""
    with rc_context(STYLE):
        figure = Picture(figsize=(10, 8), layout="constrained")
        top, middle, bottom = figure.subplots(3, 1, sharex=True, height_ratios=(2, 3, 1.2))
        plot_rate(run, ax=top)
        plot_latency(run, ax=middle)
        plot_members(run, ax=bottom)
        for axes in (top, middle):
            axes.set_xlabel("")
        figure.suptitle(fill(conditions(run), LINE_CHARACTERS), x=0.01, ha="left", fontsize=9, color="#555555")
    return figure


def conditions(run: Run, *, named: bool = True) -> str:
    """Describes the run's setup in one line, which starts with the run's name if `named`."""
    meta = run.meta
    machines = len(meta.get("nodes") or ())
    facts = [
        str(meta.get("name", run.path.name)) if named else "",
        _counted(meta.get("cluster_size"), "member") + (f" on {_counted(machines, 'machine')}" if machines else ""),
        _counted(run.ops["client"].nunique(), "client"),
        _load(run.ops),
        _counted(meta.get("cpu_count"), "core"),
        meta.get("fsync"),
        f"raft-actors {meta.get('versions', {}).get('raft_actors', '')}".removesuffix("raft-actors "),
    ]
    return ", ".join(filter(None, facts))


def _counted(count: int | None, what: str) -> str:
    return f"{count} {what}{'' if count == 1 else 's'}" if count else ""


def _load(ops: pd.DataFrame) -> str:
    """Describes the load. A closed loop asks less of a slow store, so its latencies mean less."""
    if ops.empty:
        return ""
    is_open = ops["t_intended"].notna()
    load = "open loop" if is_open.all() else "open and closed loops" if is_open.any() else "closed loop"
    if "value_size" not in ops:  # it need not have been loaded
        return load
    sizes = ops.loc[ops["op"].isin(SIZED), "value_size"].dropna()
    return f"{load}, values of {sizes.median():.0f} B" if len(sizes) else load


# -- over time ---------------------------------------------------------------------------------------------------------


def plot_rate(run: Run, window: str = "1s", *, ax: Axes | None = None) -> Axes:
    """Operations per second, by how they ended."""
    axes = _axes(ax)
    rates = rate(run.ops, window)
    begins = _seconds(run, rates.index)
    seconds = np.append(begins, begins[-1:] + pd.Timedelta(window).total_seconds())  # the last window has a width, too
    below = np.zeros(len(seconds))
    for name in (name for name in OUTCOMES if name in rates.columns):
        above = below + np.append(rates[name], rates[name].iloc[-1:])
        axes.fill_between(seconds, below, above, step="post", color=OUTCOMES[name], label=name, linewidth=0)
        below = above
    axes.set_ylabel("operations / s")
    return _over_time(axes, run, "How operations ended")


def plot_latency(run: Run, *, ax: Axes | None = None) -> Axes:
    """One point for each operation: when it was invoked, how long it took, and how it ended."""
    axes, ops = _axes(ax), run.ops[run.ops["latency_ms"].notna()]
    title = "Latency of each operation"
    if len(ops) > POINTS_MAX:
        title = f"Latency of {POINTS_MAX:,} of {len(ops):,} operations, the slowest and those that failed among them"
        failed = ops[ops["status"] != "ok"].nlargest(POINTS_MAX // 2, "latency_ms")
        slowest = ops.nlargest(POINTS_MAX // 100, "latency_ms")  # few: more would look like a crowd
        kept = failed.index.union(slowest.index)
        others = ops.drop(kept).sample(POINTS_MAX - len(kept), random_state=0)
        ops = pd.concat([ops.loc[kept], others])
    named = []
    for name, colour in OUTCOMES.items():
        those = ops[ops["status"] == name]
        if those.empty:
            continue
        axes.scatter(
            those["t_invoke"] / 1e9,
            those["latency_ms"].clip(lower=0.001),
            s=4 if name == "ok" else 14,
            color=colour,
            alpha=0.4 if name == "ok" else 0.9,
            linewidths=0,
            rasterized=True,
        )
        named.append(Patch(color=colour, label=name))  # a point is too small to show its colour
    axes.set_yscale("log")
    _plain_numbers(axes.yaxis)
    axes.set_ylabel("latency in ms")
    return _over_time(axes, run, title, named=named)


def plot_percentiles(run: Run, window: str = "1s", *, ax: Axes | None = None) -> Axes:
    """Quantiles of the latency in each window that has enough operations."""
    axes = _axes(ax)
    found = percentiles(run.ops, window)
    seconds = np.maximum(0, _seconds(run, found.index))  # the first window may begin before the run
    for look, (name, values) in zip(_looks(), found.dropna(axis="columns", how="all").items(), strict=False):
        label = str(name).removesuffix("_ms")
        axes.plot(seconds, values, **look, marker=".", markersize=4, label=label)
    axes.set_yscale("log")
    _plain_numbers(axes.yaxis)
    axes.set_ylabel("latency in ms")
    return _over_time(axes, run, f"Latency by quantile, windows of {window}")


def plot_members(run: Run, *, ax: Axes | None = None) -> Axes:
    """A line for each member: its role, and the term in which it led."""
    axes = _axes(ax)
    end_s = _end_s(run)
    members = sorted(run.events["member"].dropna().unique(), key=lambda name: (len(name), name))
    shown = set()
    for lane, member in enumerate(members):
        spans = _roles(run, member)
        ends = [at_ns for at_ns, _, _ in spans[1:]]
        for (at_ns, role, term), until_ns in zip(spans, [*ends, int(end_s * 1e9)], strict=True):
            begin = max(0.0, at_ns / 1e9)  # members are recorded from before the run began
            width = until_ns / 1e9 - begin
            if width <= 0:
                continue
            axes.broken_barh([(begin, width)], (lane - 0.4, 0.8), color=ROLES.get(role, "#FFFFFF"), linewidth=0)
            if role == "leader" and width > TERM_WIDTH * end_s:
                axes.text(begin + width / 2, lane, f"term {term}", ha="center", va="center", color="white", fontsize=8)
            shown.add(role)
    axes.set_yticks(range(len(members)), [f"member {member}" for member in members])
    axes.set_ylim(len(members) - 0.4, -0.6)
    roles = [Patch(color=colour, label=role.replace("_", "-")) for role, colour in ROLES.items() if role in shown]
    return _over_time(axes, run, "Who led", leaders=False, named=roles)


def _roles(run: Run, member: str) -> list[tuple[int, str, Any]]:
    """Returns (time in ns, role, term) for each time that a member changed role or went down. A killed member records
    no event, so kills come from the faults."""
    killed = run.faults[(run.faults["kind"] == "kill") & (run.faults["target"] == member)]
    found: list[tuple[int, str, Any]] = [(int(at_ns), "down", None) for at_ns in killed["t_start"]]
    events = run.events[run.events["member"] == member]
    for at_ns, kind, text in zip(events["t_event"], events["kind"], events["details"], strict=True):
        details = {} if pd.isna(text) else json.loads(text)
        if kind == "role":
            found.append((int(at_ns), str(details.get("role")), details.get("term")))
        elif kind == "state" and details.get("state") not in (None, "running"):
            found.append((int(at_ns), "down", None))
    return sorted(found, key=lambda each: each[0])


def plot_lag(run: Run, *, ax: Axes | None = None) -> Axes:
    """Plots how many committed entries each member did not know yet. A line breaks where samples are missing."""
    axes = _axes(ax)
    for look, (member, lag) in zip(
        _looks(), replication_lag(run.samples).groupby("member", observed=True), strict=False
    ):
        seconds, behind = lag["t_sample"].to_numpy() / 1e9, lag["behind_entries"].to_numpy(dtype="float64")
        breaks = np.flatnonzero(np.diff(seconds) > SILENT_S) + 1
        seconds, behind = np.insert(seconds, breaks, np.nan), np.insert(behind, breaks, np.nan)
        axes.plot(seconds, behind, **look, marker=".", markersize=4, label=f"member {member}")
    axes.yaxis.set_major_locator(MaxNLocator(integer=True))
    axes.set_ylabel("entries behind")
    return _over_time(axes, run, "How far members were behind")


# -- over all of it ----------------------------------------------------------------------------------------------------


def plot_tail(run: Run, by: str = "op", *, ax: Axes | None = None) -> Axes:
    """Plots, for each latency, the fraction of acknowledged operations that took longer, on log-log axes."""
    return _tail(run.ops, by, ax, [run])


def plot_tails(runs: Mapping[str, Run], *, ax: Axes | None = None) -> Axes:
    """Like `plot_tail`, for several runs: a line for each, of all their acknowledged operations."""
    return _tail(concat(runs), "run", ax, runs.values())


def _tail(ops: pd.DataFrame, by: str, ax: Axes | None, runs: Iterable[Run]) -> Axes:
    axes = _axes(ax)
    found = ecdf(ops, by)
    for look, (name, group) in zip(_looks(), found.groupby(by, observed=True), strict=False):
        longer = 1 - group["share"] + 1 / len(group)  # the slowest one is seen, too
        axes.step(group["latency_ms"], longer, where="post", **look, label=str(name))
    axes.set_xscale("log")
    axes.set_yscale("log")
    _plain_numbers(axes.xaxis)
    _plain_numbers(axes.yaxis)
    axes.set_xlabel("latency in ms")
    axes.set_ylabel("share that took longer")
    _title(axes, "Tail of the latency", *runs)
    if len(found):
        axes.legend(loc="upper right", frameon=False)  # few latencies are long: the lines leave that corner free
    return axes


# -- what they share ---------------------------------------------------------------------------------------------------


def _looks() -> Iterator[dict[str, Any]]:
    """Returns an endless cycle of colours and line styles, one for each plotted line."""
    return cycle({"color": colour, "linestyle": style} for style in ("-", "--", ":", "-.") for colour in SERIES)


def _axes(ax: Axes | None) -> Axes:
    if ax is not None:
        return ax
    with rc_context(STYLE):
        return Picture(figsize=(10, 3.5), layout="constrained").subplots()


def _title(axes: Axes, title: str, *runs: Run) -> None:
    """Sets the title. Adds the runs' conditions only if the figure has no other plot, to avoid repeating them."""
    alone = len(axes.figure.axes) == 1
    facts = [fill(conditions(run), LINE_CHARACTERS) for run in (runs if alone else ())]
    axes.set_title("\n".join([title, *facts]), fontsize="medium", loc="left")


def _plain_numbers(axis: Axis) -> None:
    """Labels a logarithmic axis with plain numbers, including the minor ticks if its range is small."""

    def between(value: float, _: float) -> str:
        low, high = axis.get_view_interval()
        return f"{value:g}" if high < 1000 * low else ""

    axis.set_major_formatter(lambda value, _: f"{value:g}")
    axis.set_minor_locator(LogLocator(subs=(2, 5)))
    axis.set_minor_formatter(between)


def _seconds(run: Run, times: Any) -> Any:
    """Seconds since the start of the run."""
    return (times - pd.Timestamp(run.meta["utc_start_ns"], unit="ns", tz="UTC")).total_seconds()


def _end_s(run: Run) -> float:
    others = [*run.samples["t_sample"].nlargest(1), *run.faults["t_start"].nlargest(1)]
    return float(max(run_end(run.ops, run.events, run.meta.get("t_end")), *others, 1)) / 1e9


def _over_time(axes: Axes, run: Run, title: str, *, leaders: bool = True, named: Sequence[Artist] = ()) -> Axes:
    """Shades the faults, marks the leader changes, and adds a legend that includes `named`."""
    end_s = _end_s(run)
    for start, end in zip(run.faults["t_start"], run.faults["t_end"], strict=True):
        begin = start / 1e9
        until = begin if pd.isna(end) else end / 1e9
        axes.axvspan(begin, max(until, begin + FAULT_WIDTH * end_s), color=FAULT, alpha=0.25, linewidth=0, zorder=0)
    if leaders:
        changes = run.events[run.events["kind"] == "leader"].assign(term=lambda found: detail(found, "term"))
        moments = changes.drop_duplicates("term")["t_event"]
        for number, at_ns in enumerate(moments[moments > 0]):  # a leader from before the run is no change
            label = "_" if number else "new leader"  # the legend names one of them
            axes.axvline(at_ns / 1e9, color="#000000", linewidth=0.8, linestyle=":", zorder=1, label=label)
    axes.set_xlim(0, end_s)
    axes.set_xlabel("seconds since the run began")
    _title(axes, title, run)
    handles = [*named, *axes.get_legend_handles_labels()[0]]
    if len(run.faults):
        handles.append(Patch(color=FAULT, alpha=0.25, label="fault"))
    if handles:
        axes.legend(handles=handles, loc="upper left", bbox_to_anchor=(1, 1), frameon=False)
    return axes
