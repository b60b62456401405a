"""Draws the bar chart of the comparison with rivals. A bar is a median, and its line shows the range of the turns."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from benchmarks.shapes.side import STORE, Turn
from benchmarks.shapes.table import SHAPES
from benchmarks.shapes.turns import Results

PANELS: Final = ("far-16-put", "far-16-lease-get", "aio-256", "100-kb")
OURS_COLOR: Final = "#1f5fa8"
OTHERS_COLOR: Final = "#a8a8a8"
SIZE_INCHES: Final = (11, 5.5)
DOTS_PER_INCH: Final = 120
ROOM_FOR_NUMBERS: Final = 0.15


def draw(results: Results, path: Path) -> None:
    """Operations per second of each candidate, one panel for each of `PANELS`."""
    figure = Figure(figsize=SIZE_INCHES, layout="constrained")
    for axes, name in zip(figure.subplots(2, 2).flat, PANELS, strict=True):
        _bars(axes, results.get(name, {}), SHAPES[name].title.replace("`", ""))
    figure.suptitle("Operations per second")
    figure.savefig(path, dpi=DOTS_PER_INCH)


def _bars(axes: Axes, turns: Mapping[str, Sequence[Turn]], title: str) -> None:
    for place, (name, of_candidate) in enumerate(turns.items()):
        rates = [turn["per_s"] for turn in of_candidate]
        middle, color = median(rates), OURS_COLOR if name == STORE else OTHERS_COLOR
        axes.barh(name, middle, xerr=[[middle - min(rates)], [max(rates) - middle]], color=color, capsize=3)
        axes.annotate(f"{middle:,.0f}", (max(rates), place), (6, 0), textcoords="offset points", va="center")
    axes.invert_yaxis()
    axes.margins(x=ROOM_FOR_NUMBERS)
    axes.set_xlim(left=0)
    axes.set_xticks([])
    axes.set_title(title, fontsize="medium")
    axes.spines[["top", "right", "bottom"]].set_visible(False)
