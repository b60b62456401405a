"""Draws the members' logs at one moment, as the Raft paper does: a row of boxes for each member, coloured by term."""

from __future__ import annotations

import math
from typing import Any, Final

import pandas as pd
from matplotlib.axes import Axes
from matplotlib.patches import Patch, Rectangle

from raft_actors.analysis.plots.figures import axes_for
from raft_actors.analysis.plots.text import literal
from raft_actors.analysis.run import MOMENT, Run
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.analysis.stats.logs import MemberLog, log_at
from raft_actors.analysis.stats.parts import require_parts
from raft_actors.analysis.stats.roles import spans_of
from raft_actors.common.checks import checked
from raft_actors.errors import ConfigError

INDEXES_MAX: Final = 20
TERM_COLOURS: Final = ("#D9C7A9", "#BFE1F6", "#F0E442", "#EE8866", "#44BB99", "#F3C4DD", "#B3A6E8")
STYLES: Final[dict[str, dict[str, Any]]] = {
    "known to be committed": {"edgecolor": "#000000", "linewidth": 2},
    "synced": {"edgecolor": "#555555", "linewidth": 0.7},
    "only in memory": {"edgecolor": "#555555", "linewidth": 0.9, "linestyle": ":"},
    "in a snapshot": {"edgecolor": "#B0B0B0", "linewidth": 0, "hatch": "////"},
}
INSTANT_NS: Final = 999
"""Added to `at_s`, so that the plot includes simultaneous changes, which a simulation records 1 ns apart."""


@checked(at_s=MOMENT)
def plot_logs(run: Run, at_s: float | None = None, *, first_index: int | None = None, ax: Axes | None = None) -> Axes:
    """Plots up to 20 entries of each member's log at one moment. Each entry is a box with its term's number and colour.

    A box's border says whether the member has synced the entry, and whether it knows the entry to be committed. A
    member that is down has the log that it recorded last.

    Args:
        run: A run, from `load_run`.
        at_s: The moment, in seconds since the run began, such as a `sim.now_s`; by default the run's end.
        first_index: The first log index to show. By default the plot ends with the longest log.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.

    Raises:
        RunError: The run was recorded by release 2.3 or earlier.
        ConfigError: `run` is not a run, `at_s` is negative or not finite, or `first_index` is no log index.
    """
    if first_index is not None and not (pd.api.types.is_integer(first_index) and first_index >= 1):
        raise ConfigError(f"first_index={first_index!r:.80} is no log index: pass an integer from 1 on")
    end = end_ns(require_parts(run))
    at_ns = end if at_s is None else round(min(at_s * 1e9 + INSTANT_NS, end))
    by_member: Any = run.logs.groupby("member")
    logs = {member: log_at(rows, at_ns) for member, rows in by_member}
    longest = max((log.last_index for log in logs.values() if log), default=0)
    first = first_index or max(1, longest - INDEXES_MAX + 1)
    indexes = range(first, min(first + INDEXES_MAX, longest + 1))

    axes, names, states = axes_for(ax, run, height=1.5 + 0.4 * max(2, len(logs))), [], set()
    for lane, (member, log) in enumerate(logs.items()):
        roles = [span.state for span in spans_of(run, member, end) if span.begin <= at_ns]
        names.append(", ".join([f"member {member}", *roles[-1:]]).replace("_", "-"))
        if log is None or log.last_index < first:
            note = "not recorded at this time" if log is None else f"ends at index {log.last_index:,}"
            axes.text(first - 0.4, lane, note, va="center", fontsize=8, color="#666666")
        else:
            states |= {_draw_entry(axes, lane, log, index) for index in indexes if index <= log.last_index}
    axes.set_yticks(range(len(names)), map(literal, names))
    ticks = indexes[:: math.ceil(len(str(longest)) / 4)]
    axes.set_xticks(ticks, map(str, ticks))
    axes.tick_params(length=0)
    axes.spines[:].set_visible(False)
    axes.set(xlim=(first - 0.6, first + max(len(indexes), 8) - 0.4), ylim=(len(names) - 0.4, -1), xlabel="log index")
    axes.set_title(f"The logs at {at_ns / 1e9:,.3f} s, with each entry's term", loc="left", fontsize=10)
    handles = [Patch(facecolor="white", label=state, **style) for state, style in STYLES.items() if state in states]
    axes.legend(handles=handles, loc="upper left", bbox_to_anchor=(1.01, 1), frameon=False, fontsize=8)
    return axes


def _draw_entry(axes: Axes, lane: int, log: MemberLog, index: int) -> str:
    """Returns the entry's state."""
    state, term = _state_at(log, index), log.term_at(index) if index >= log.first_index else None
    colour = "white" if term is None else TERM_COLOURS[term % len(TERM_COLOURS)]
    axes.add_patch(Rectangle((index - 0.44, lane - 0.38), 0.88, 0.76, facecolor=colour, **STYLES[state]))
    if term is not None:
        axes.text(index, lane, str(term), ha="center", va="center", fontsize=9)
    return state


def _state_at(log: MemberLog, index: int) -> str:
    """Returns a key of `STYLES`."""
    if index < log.first_index:
        return "in a snapshot"
    if index <= log.commit_index:
        return "known to be committed"
    return "synced" if index <= log.synced_index else "only in memory"
