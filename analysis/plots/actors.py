"""Plots of the durable actors of a run: where a call's time goes, who writes the most, and what each crash cost.

A plot names ten methods, attributes or actors, and shows all others together as *the rest*.
stats/actors.py computes the numbers, and figures.py has the conventions that all plots share.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import cycle
from typing import Any, Final

import numpy as np
import pandas as pd
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.patches import Patch
from matplotlib.ticker import EngFormatter
from rich.filesize import decimal

from raft_actors.analysis.actor_processes import ActorProcess
from raft_actors.analysis.arguments import require_run
from raft_actors.analysis.plots.figures import MARKERS, SERIES, axes_for, latency_axis, over_time
from raft_actors.analysis.plots.text import literal
from raft_actors.analysis.run import Run, processes_of
from raft_actors.analysis.stats.actors import actor_crashes, attribute_writes, by_collection, call_times
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.analysis.wording import PHASE_NAMES, actor_name, counted, main_phase, number
from raft_actors.common.checks import checked

PHASE_COLOURS: Final = dict(zip(PHASE_NAMES, ("#B0B0B0", "#0072B2", "#E69F00", "#009E73"), strict=True))
LOADING: Final[dict[str, Any]] = {"facecolor": "#E69F00"}
RUNNING: Final[dict[str, Any]] = {"facecolor": "#BFE1F6"}
GAP: Final[dict[str, Any]] = {"facecolor": "#FBE3D3", "edgecolor": "#D55E00", "hatch": "////"}
NAMED_MAX: Final = 10
REST_COLOUR: Final = "#B0B0B0"
POINTS_MAX: Final = 20_000
"""The most calls that `plot_calls` draws: the slowest tenth of this number, and a sample of the others."""
TICKS_MAX: Final = 1000
"""The most tick marks for calls in one lane. Calls that end in the same thousandth of the run share one mark."""
LABEL_WIDTH: Final = 0.06
"""The space that the label of a gap needs, as a fraction of the picture's width."""


def plot_calls(run: Run) -> Axes:
    """Plots the time of each call against its start, and the gap after each crash. Names the methods that took most of
    the time."""
    axes, by = axes_for(None, run, height=3.2), ["key", "class_name", "method"]
    calls = by_collection(run.calls.dropna(subset="total_ms"))
    busiest = calls.groupby(by)["total_ms"].sum().sort_values(ascending=False).reset_index()
    calls = calls.merge(busiest[by].assign(rank=busiest.index.to_series().clip(upper=NAMED_MAX)), on=by)
    title = "The time of each call inside its actor"
    if len(calls) > POINTS_MAX:
        title = f"The time of {POINTS_MAX:,} of {len(calls):,} calls, the slowest among them"
        slowest = calls.nlargest(POINTS_MAX // 10, "total_ms")
        calls = pd.concat([slowest, calls.drop(slowest.index).sample(POINTS_MAX - len(slowest), random_state=0)])
    entries: list[Artist] = []
    size = np.clip(20_000 / len(calls), 4, 16)
    for rank, (name, colour, marker) in enumerate(zip(_names(busiest, "method"), cycle(SERIES), cycle(MARKERS))):
        style: dict[str, Any] = {"color": REST_COLOUR if rank == NAMED_MAX else colour, "marker": marker}
        rows, layer = calls[calls["rank"] == rank], 2 if rank == NAMED_MAX else 3
        x, y = rows["t_start"] / 1e9, rows["total_ms"].clip(lower=0.001)
        axes.scatter(x, y, s=size, alpha=0.75, linewidths=0, zorder=layer, **style)
        entries.append(Line2D([], [], linestyle="", label=literal(name), **style))
    crashes = actor_crashes(run)
    for begin_s, gap_ms in zip(crashes["t_last_seen"] / 1e9, crashes["gap_ms"], strict=True):
        axes.axvspan(begin_s, begin_s + gap_ms / 1000, color=GAP["facecolor"], linewidth=0, zorder=0)
    entries += [Patch(color=GAP["facecolor"], label="an actor is down")] if len(crashes) else []
    latency_axis(axes)
    axes.set_ylabel("ms")
    return over_time(axes, run, title, leaders=False, named=entries)


@checked()
def plot_call_times(run: Run, *, ax: Axes | None = None) -> Axes:
    """Plots the mean call of the slowest methods of durable actors: waiting, running, pickling and committing.

    Args:
        run: A run, from `load_run`.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    table = call_times(require_run(run))
    means = list(PHASE_NAMES)
    shown = _with_rest(table[means].mul(table["count"], axis="index").assign(count=table["count"]))
    shown[means] = shown[means].div(shown["count"], axis="index")
    axes, left = _lanes(ax, run, _names(table, "method")), np.zeros(len(shown))
    for phase, colour in PHASE_COLOURS.items():
        axes.barh(range(len(shown)), shown[phase], left=left, height=0.62, color=colour)
        left = left + shown[phase].to_numpy()
    rows = shown.assign(mean_ms=left).to_dict("records")
    _notes(axes, [f"{number(x['mean_ms'])} ms, {main_phase(x)}; {counted(x['count'], 'call')}" for x in rows])
    axes.set_xlabel("mean time of a call inside the actor, in ms")
    axes.set_title("Where a call's time goes", loc="left", fontsize=10, pad=22)
    handles = [Patch(color=colour, label=PHASE_NAMES[phase]) for phase, colour in PHASE_COLOURS.items()]
    style: dict[str, Any] = {"ncols": len(handles), "frameon": False, "fontsize": 8, "borderaxespad": 0}
    axes.legend(handles=handles, loc="lower left", bbox_to_anchor=(0, 1), **style)
    return axes


@checked()
def plot_attribute_writes(run: Run, *, ax: Axes | None = None) -> Axes:
    """Plots the bytes written, for the attributes of durable actors that wrote the most.

    Args:
        run: A run, from `load_run`.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    table = attribute_writes(require_run(run))
    shown = _with_rest(table[["bytes", "commits"]])
    axes = _lanes(ax, run, _names(table, "attribute"))
    axes.barh(range(len(shown)), shown["bytes"], height=0.62, color=[*[SERIES[0]] * NAMED_MAX, REST_COLOUR])
    rows = zip(shown["bytes"], shown["commits"], strict=True)
    _notes(axes, [f"{decimal(size)}: {counted(count, 'write')} of {decimal(size // count)}" for size, count in rows])
    axes.xaxis.set_major_formatter(EngFormatter(unit="B"))
    axes.set_xlabel("written in the whole run")
    axes.set_title("Which attribute writes the most", loc="left", fontsize=10)
    return axes


@checked()
def plot_actor_crashes(run: Run, *, ax: Axes | None = None) -> Axes:
    """Plots a lane for each durable actor, with its loads, its calls, and the gap after each crash.

    Args:
        run: A run, from `load_run`.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.
    """
    crashes, end = actor_crashes(run), end_ns(run)
    by_key: dict[str, list[ActorProcess]] = {}
    for each in processes_of(run):
        by_key.setdefault(each.key, []).append(each)
    restarts = {key: sum(each.is_restart for each in processes) for key, processes in by_key.items()}
    # First the actors with the most restarts, and among equals those whose last process ended in a gap.
    keys = sorted(by_key, key=lambda key: (-restarts[key], not by_key[key][-1].has_gap, key))
    lanes = [(actor_name(key, by_key[key][-1].class_name), [key]) for key in keys[:NAMED_MAX]]
    lanes += [(_rest(len(rest), "actor"), rest)] if (rest := keys[NAMED_MAX:]) else []
    names = [f"{name}\n{counted(sum(restarts[key] for key in shown), 'restart')}" for name, shown in lanes]
    axes = _lanes(ax, run, names, lane_inches=0.6)
    for lane, (_, shown) in enumerate(lanes):
        _draw_processes(axes, lane, [process for key in shown for process in by_key[key]], end)
        calls = run.calls[run.calls["key"].isin(shown)].dropna(subset="total_ms")
        answered_ns = calls["t_start"] + 1e6 * calls["total_ms"]
        ticks = np.unique((answered_ns / end * TICKS_MAX).round()) * end / TICKS_MAX
        axes.vlines(ticks / 1e9, lane - 0.1, lane + 0.1, color=SERIES[0], linewidth=0.7, zorder=3)
        _label_gaps(axes, lane, crashes[crashes["key"].isin(shown)], end)
    legend_entries: list[Artist] = [
        Patch(**LOADING, label="loading"),
        Patch(**RUNNING, label="running"),
        Line2D([], [], color=SERIES[0], marker="|", linestyle="", label="answered call"),
        Patch(**GAP, linewidth=0, label="down, or rows missing"),
    ]
    return over_time(axes, run, "What each crash cost", leaders=False, named=legend_entries)


def _draw_processes(axes: Axes, lane: int, processes: Sequence[ActorProcess], end: int) -> None:
    for style, spans in (
        (LOADING, [(x.t_start, x.t_loaded or x.t_last_seen) for x in processes]),
        (RUNNING, [(x.t_loaded, x.t_last_seen) for x in processes if x.t_loaded is not None]),
        (GAP, [(x.t_last_seen, x.successor.t_start if x.successor else end) for x in processes if x.has_gap]),
    ):
        # A load of a few milliseconds stays visible: in a crash loop it is all that divides two gaps.
        bars = [(begin / 1e9, max(until - begin, 3 * end / TICKS_MAX) / 1e9) for begin, until in spans]
        axes.broken_barh(bars, (lane - 0.22, 0.44), linewidth=0, zorder=2.5 if style is LOADING else 2, **style)


def _label_gaps(axes: Axes, lane: int, crashes: pd.DataFrame, end: int) -> None:
    """Writes the length above each gap. Where labels would overlap, the longer gap gets one."""
    label_middles: list[float] = []
    for row in crashes.sort_values("gap_ms", ascending=False).to_dict("records"):
        middle = row["t_last_seen"] + 1e6 * row["gap_ms"] / 2
        if all(abs(middle - other) > LABEL_WIDTH * end for other in label_middles):
            label_middles.append(middle)
            text = f"{row['gap_ms'] / 1000:,.1f} s"
            axes.text(middle / 1e9, lane - 0.24, text, ha="center", va="bottom", fontsize=8, color="#A84300")


def _lanes(ax: Axes | None, run: Run, names: Sequence[str], lane_inches: float = 0.32) -> Axes:
    """Returns axes with a horizontal lane for each name, from the top down."""
    axes = axes_for(ax, run, height=1.4 + lane_inches * max(len(names), 2))
    axes.set_yticks(range(len(names)), [literal(name) for name in names])
    axes.set_ylim(max(len(names), 1) - 0.4, -0.6)
    axes.tick_params(axis="y", length=0)
    if not names:
        axes.text(0.5, 0.5, "nothing recorded of durable actors", ha="center", transform=axes.transAxes)
    return axes


def _notes(axes: Axes, notes: Sequence[str]) -> None:
    """Writes each bar's numbers at the right, where they stay readable beside a bar that is far longer."""
    for lane, note in enumerate(notes):
        axes.text(1.01, lane, note, va="center", fontsize=8, transform=axes.get_yaxis_transform())
    axes.set_xlim(left=0)
    axes.grid(axis="x", color="#000000", alpha=0.08)


def _names(table: pd.DataFrame, column: str) -> list[str]:
    """Names the first rows by their actor and their `column`, and then the rest."""
    first = table.head(NAMED_MAX)
    names = list(map(actor_name, first["key"], first["class_name"], first[column], strict=True))
    return [*names, _rest(len(table) - NAMED_MAX, column)] if len(table) > NAMED_MAX else names


def _with_rest(numbers: pd.DataFrame) -> pd.DataFrame:
    """Returns the first rows, and a row with the sums of the rest."""
    return numbers.groupby(np.minimum(np.arange(len(numbers)), NAMED_MAX)).sum()


def _rest(count: int, what: str) -> str:
    return f"the rest: {counted(count, what)}"
