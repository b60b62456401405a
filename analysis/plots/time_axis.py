"""Annotates a plot's time axis: shades and labels each injected fault, and draws a line at each change of leader.
It shows changes of members and marked steps like faults, and hatches each disturbance.

figures.py calls this for every plot over time. A fault's label includes its *gap*: how long clients got no answer.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from functools import partial
from itertools import cycle, pairwise
from textwrap import shorten
from typing import Any, Final, NamedTuple

import numpy as np
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.collections import LineCollection, PolyCollection
from matplotlib.lines import Line2D
from matplotlib.patches import Patch

from raft_actors.analysis.plots.text import literal
from raft_actors.analysis.run import Run, cached
from raft_actors.analysis.stats.disturbances import DISTURBED, disturbances
from raft_actors.analysis.stats.faults import aftermaths, effect_ends, fault_ends, marked_steps, new_leaders
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.analysis.stats.member_changes import with_changes
from raft_actors.analysis.stats.outages import unavailability
from raft_actors.analysis.wording import fault_name, number

FAULTS: Final = ("#B2182B", "#8C6D1F", "#6A3D9A", "#1B7837", "#4D4D4D", "#01665E", "#C51B7D", "#2166AC")
"""A colour for each kind of fault, dark enough for text."""
STEP: Final = "step"
STEP_COLOUR: Final = "#777777"
SHADE: Final = 0.11
"""Opacity of a fault's shading."""
HATCHED: Final[dict[str, Any]] = {"facecolor": "none", "edgecolor": "#999999", "hatch": "////", "linewidth": 0}
"""The style of a disturbance."""
OPAQUE_MARKS_MAX: Final = 20
"""More lines of faults, or of leaders, than this are ever paler, or they would cover the picture."""
OPACITY_MIN: Final = 0.05
LABEL_PT: Final = 8
CHARACTER_WIDTH_EM: Final = 0.6
"""The estimated width of a character, as a share of the font size."""
PT_PER_INCH: Final = 72
LABEL_CHARACTERS: Final = 32
ROW_PT: Final = 23
"""Height of a row of labels, each of two lines."""
ROWS_MAX: Final = 3
"""The most rows of labels. If the labels need more, none is drawn, and the legend names the faults by their colours."""
NEARBY_NS: Final = 1_000_000_000
"""A fault's label shows a gap only if the gap began during the fault or its aftermath, or this soon after its start."""
AXES_SHARE: Final = 0.85
"""The share of its width that the axes keep beside their legend: labels are placed before the layout is known."""


class _Mark(NamedTuple):
    """A fault, a change of members or a step."""

    kind: str
    name: str
    start_ns: int
    end_ns: int
    fault_id: str | None = None


@cached
def _marks(run: Run) -> list[_Mark]:
    """The steps come first, so that the shade of a fault covers theirs."""
    faults = with_changes(run).faults
    names = map(fault_name, faults["kind"], faults["target"], faults["params"], strict=True)
    steps = [_Mark(STEP, step.name, start, end) for step, start, end in marked_steps(run)]
    return [
        *steps,
        *map(_Mark, faults["kind"], names, faults["t_start"], fault_ends(faults), faults["fault_id"], strict=True),
    ]


@cached
def mark_leaders(axes: Axes, run: Run) -> list[Artist]:
    """Draws a dotted line for each new leader. Returns the legend's entries."""
    moments, _ = new_leaders(run)
    moments = moments[moments > 0]  # a leader from before the run is no change
    style: dict[str, Any] = {"color": "#000000", "linewidth": 0.8, "linestyle": ":"}
    _draw_vertical_lines(axes, moments, **style)
    return [Line2D([], [], label="new leader", **style)] if len(moments) else []


def _draw_vertical_lines(axes: Axes, times_ns: Iterable[int], **style: Any) -> None:
    """Draws all lines as one artist: `axvline` takes seconds for the hundreds of lines of a long experiment."""
    if segments := [[(at_ns / 1e9, 0), (at_ns / 1e9, 1)] for at_ns in times_ns]:
        opacity = max(OPACITY_MIN, min(1, OPAQUE_MARKS_MAX / len(segments)))
        lines = LineCollection(segments, transform=axes.get_xaxis_transform(), zorder=1, alpha=opacity, **style)
        axes.add_collection(lines, autolim=False)


def shade_faults(axes: Axes, run: Run) -> list[Artist]:
    """Draws a line where each fault began, and shades the time that it lasted. Returns a legend's entry per kind."""
    colours, marks = _colours(run), _marks(run)
    line_colours = [colours[each.kind] for each in marks]
    _draw_vertical_lines(axes, [each.start_ns for each in marks], color=line_colours, linewidth=0.9)
    if spans := _shaded_spans(run):
        # One artist, because `axvspan` takes milliseconds for each shade.
        corners = [[(start, 0), (start, 1), (end, 1), (end, 0)] for _, start, end in spans]
        style: dict[str, Any] = {"facecolors": [colours[kind] for kind, _, _ in spans], "alpha": SHADE, "linewidths": 0}
        shades = PolyCollection(corners, transform=axes.get_xaxis_transform(), zorder=0, **style)
        axes.add_collection(shades, autolim=False)
    return [Patch(facecolor=(colour, SHADE), edgecolor=colour, label=literal(kind)) for kind, colour in colours.items()]


@cached
def _shaded_spans(run: Run) -> list[tuple[str, float, float]]:
    """Returns spans in seconds, each with the kind of the newest fault in force. None overlap: shades would add up."""
    spans: list[tuple[str, float, float]] = []
    marks = _marks(run)
    kinds, starts = np.array([each.kind for each in marks], object), np.array([each.start_ns for each in marks]) / 1e9
    ends = np.array([min(each.end_ns, end_ns(run)) for each in marks]) / 1e9
    for start, end in pairwise(np.union1d(starts, ends).tolist()):
        for kind in kinds[(starts <= start) & (end <= ends)][-1:]:
            is_continued = bool(spans) and (spans[-1][0], spans[-1][2]) == (kind, start)
            spans.append((kind, spans.pop()[1] if is_continued else start, end))
    return spans


def hatch_disturbances(axes: Axes, run: Run) -> list[Artist]:
    """Hatches the time of each stall that no fault explains. Returns the legend's entries."""
    found = disturbances(run)
    spans = list(zip(found["t_start"] / 1e9, found["stall_ms"] / 1000, strict=True))
    if spans:
        axes.broken_barh(spans, (0, 1), transform=axes.get_xaxis_transform(), zorder=0, **HATCHED)
    return [Patch(label="disturbed\nby a stall", **HATCHED)] if spans else []


def character_ns(axes: Axes, run: Run, font_pt: float) -> float:
    """Returns how many nanoseconds of the time axis one character of a label covers."""
    return end_ns(run) * CHARACTER_WIDTH_EM * font_pt / (AXES_SHARE * axes.bbox.width * PT_PER_INCH / axes.figure.dpi)


def name_faults(axes: Axes, run: Run) -> int:
    """Writes each fault's name and gap above its start, and the steps' names if there is space for them too. Returns
    the height taken in points, 0 if the faults do not fit."""
    marks = sorted(_marks(run), key=lambda mark: mark.start_ns)
    return _name(axes, run, marks) or _name(axes, run, [mark for mark in marks if mark.kind != STEP])


def _name(axes: Axes, run: Run, marks: list[_Mark]) -> int:
    if not marks:
        return 0
    each_ns = character_ns(axes, run, LABEL_PT)
    names = [shorten(mark.name, LABEL_CHARACTERS, placeholder=" ...") for mark in marks]
    gap_characters = len(f"gap 1,000 ms, {DISTURBED}" if len(disturbances(run)) else "gap 1,000 ms")
    # `leftmost_ns` holds where the leftmost label of each row begins; -inf while the row is empty.
    leftmost_ns, rows = [-math.inf] * ROWS_MAX, []
    # From right to left, so that a label in a higher row passes above the later ones, and its line crosses none.
    for start, name in reversed([(mark.start_ns, name) for mark, name in zip(marks, names, strict=True)]):
        right_ns = start + each_ns * (max(len(name), gap_characters) + 1)
        # One row above the highest label that this label would overlap.
        row = max((row + 1 for row, left_ns in enumerate(leftmost_ns) if -math.inf < left_ns < right_ns), default=0)
        if row == ROWS_MAX:
            return 0
        leftmost_ns[row] = start
        rows.append(row)
    colours = _colours(run)
    # A fault has no cost if the run's size limit has deleted the operations of its time.
    costs = {cost["fault_id"]: cost for cost in unavailability(run).to_dict("records")}
    run = with_changes(run)
    last_ns = aftermaths(run)["end"]
    ends = dict(
        zip(run.faults["fault_id"], last_ns.where(last_ns > effect_ends(run), fault_ends(run.faults)), strict=True)
    )
    for name, row, mark in zip(names, reversed(rows), marks, strict=True):
        text, cost = f"{name}\n", costs.get(mark.fault_id)
        # A gap that began well after the fault is left out, because the label would show it at the wrong time.
        if cost and cost["gap_ms"] > 0 and cost["t_gap_start"] <= max(ends[mark.fault_id], mark.start_ns + NEARBY_NS):
            text += f"gap {number(cost['gap_ms'])} ms" + (f", {cost['warning']}" if cost["warning"] else "")
        colour, top = colours[mark.kind], (mark.start_ns / 1e9, 1)
        annotate = partial(axes.annotate, xy=top, xycoords=("data", "axes fraction"), textcoords="offset points")
        annotate(literal(text), xytext=(3, row * ROW_PT + 2), color=colour, fontsize=LABEL_PT, va="bottom")
        line = {"arrowstyle": "-", "color": colour, "linewidth": 0.9, "shrinkA": 0, "shrinkB": 0}
        annotate("", xytext=(0, (row + 1) * ROW_PT - 2), arrowprops=line)
    return ROW_PT * (max(rows) + 1)


def _colours(run: Run) -> dict[str, str]:
    colours = cycle(FAULTS)
    kinds = dict.fromkeys(mark.kind for mark in _marks(run))
    return {kind: STEP_COLOUR if kind == STEP else next(colours) for kind in kinds}
