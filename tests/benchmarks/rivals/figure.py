"""A picture of the results: what each can do, and what it costs.

Here:   `draw`. Bars are medians of the rounds, lines go from the lowest to the highest round.
Never:  measuring (turn.py), tables (results.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure

from tests.benchmarks.rivals.registry import POWER_CUT, RIVALS
from tests.benchmarks.rivals.results import Row

OURS_COLOR: Final = "#1f5fa8"
DURABLE_COLOR: Final = "#7a7a7a"
LOST_COLOR: Final = "#cfcfcf"
SIZE_INCHES: Final = (11, 7)
DOTS_PER_INCH: Final = 120
ROOM_FOR_NUMBERS: Final = 0.15


def draw(rows: Sequence[Row], path: Path) -> None:
    """Puts with 1 and with 256 callers: rates above, CPU time below."""
    figure = Figure(figsize=SIZE_INCHES, layout="constrained")
    panels = figure.subplots(2, 2)
    for column, callers in enumerate((1, 256)):
        puts = [row for row in rows if (row.what, row.callers, row.value_bytes) == ("put", callers, 100)]
        title = f"{callers} caller{'s' if callers > 1 else ''}"
        _bars(panels[0][column], puts, lambda row: row.per_s, f"Puts per second, {title}")
        _bars(panels[1][column], puts, lambda row: row.cpu_us, f"CPU µs for a put, all processes, {title}")
    figure.suptitle(
        "Blue: this store. Dark grey: a write survives a power cut, too. Light grey: it does not.", fontsize="medium"
    )
    path.parent.mkdir(parents=True, exist_ok=True)
    figure.savefig(path, dpi=DOTS_PER_INCH)


def _bars(axes: Axes, rows: Sequence[Row], measure: Callable[[Row], float], title: str) -> None:
    measured = {rival: [measure(row) for row in rows if row.rival == rival.name] for rival in reversed(RIVALS)}
    found = {rival: values for rival, values in measured.items() if values}
    names = [f"{rival.name} ({rival.copies} cop{'ies' if rival.copies > 1 else 'y'})" for rival in found]
    middles = [median(values) for values in found.values()]
    spread = [
        [middle - min(values) for middle, values in zip(middles, found.values(), strict=True)],
        [max(values) - middle for middle, values in zip(middles, found.values(), strict=True)],
    ]
    colors = [
        OURS_COLOR if rival.module.startswith("raft_") else DURABLE_COLOR if rival.survives == POWER_CUT else LOST_COLOR
        for rival in found
    ]
    axes.barh(names, middles, xerr=spread, color=colors, ecolor="black", capsize=3)
    for place, (middle, values) in enumerate(zip(middles, found.values(), strict=True)):
        axes.annotate(f"{middle:,.0f}", (max(values), place), (6, 0), textcoords="offset points", va="center")
    axes.margins(x=ROOM_FOR_NUMBERS)
    axes.set_xlim(left=0)
    axes.set_xticks([])
    axes.set_title(title, fontsize="medium")
    axes.spines[["top", "right", "bottom"]].set_visible(False)
