"""Draws a linearizability violation as a timeline of each client's calls, like Porcupine's visualiser.

The input is the *failing prefix* that analysis/checker/search.py found: the calls for which no valid order exists.

How to read the picture:

- Each client has one lane, or more where its calls overlap. A bar reaches from a call's invocation to its return.
- A bar that ends in a tip is a call of unknown outcome, which may take effect at any later time, or never.
- The red frame marks the call that fits no order: without its answer there is an order, with it there is none.
- The black frame marks a call that contradicts the red one, if these two calls alone show the violation.
- Time is not to scale: each bar is wide enough for its text, and long waits are cut short. The order of the *moments*
  (invocations and returns) is exact, and ticks tell the times.

`layout` chooses the calls and computes their places without matplotlib, and `timeline` draws that layout.
"""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import Patch, Polygon, Rectangle

from raft_actors.analysis.checker.by_version import OrderVerdict
from raft_actors.analysis.checker.explain import NAME_SHOWN, answered, asked, last_returned, plain, shortened, why
from raft_actors.analysis.checker.history import Call, Op, lanes, occupied_until
from raft_actors.analysis.checker.search import Judgement, Verdict
from raft_actors.analysis.wording import simulated
from raft_actors.common.checks import checked
from raft_actors.errors import ConfigError, WrongArgumentType
from raft_actors.recording.files import replacing

COLORS: Final = {Op.GET: "#8CCBF0", Op.PUT: "#F2B84B", Op.APPEND: "#4DBB97", Op.DELETE: "#DDA0C3"}
"""Okabe and Ito's colour-blind-safe palette, lightened so that black text is readable on it."""
FRAME: Final = "#B00020"
FONT_SIZE: Final = 8.0

# inches
CHARACTER: Final = 0.602 * FONT_SIZE / 72
PADDING: Final = 0.14
TIP: Final = 0.14
LANE: Final = 0.44
BAR: Final = 0.34
MOMENT_GAP: Final = 0.10
"""Minimum distance between two moments."""
WAIT_MAX: Final = 1.2
"""Width of a wait in which nothing begins or ends, at most."""
SCALED_WIDTH: Final = 7.0
"""Width of all the time shown, where nothing is stretched or cut."""
TICK_GAP: Final = 0.5
WIDTH_MIN: Final = 7.5
HEADER_LINE: Final = 0.19


# -- the layout ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Bar:
    """One call of the picture."""

    client: str
    lane: int
    """The lane's index, counted from the top across all clients."""
    op: Op
    begin: int
    end: int | None
    """None: it reaches to the right edge."""
    asked: str
    answered: str
    is_last: bool
    """Whether this call returned last, and so is the call that fits no order."""
    contradicts: bool
    """Whether this call's answer contradicts the last call's."""

    @property
    def width(self) -> float:
        tip = TIP if self.end is None else 0.0
        return max(len(self.asked), len(self.answered)) * CHARACTER + PADDING + tip


@dataclass(frozen=True, slots=True, kw_only=True)
class Layout:
    """Everything that is drawn, except the colours."""

    bars: tuple[Bar, ...]
    """Sorted by lane, then by time."""
    clients: Mapping[str, range]
    """Each client's lanes, counted from the top."""
    x: Mapping[int, float]
    """Inches from the left edge, by moment."""
    width: float
    reason: str
    is_smallest: bool
    """False if a shorter prefix may fail too; the call that returned last is then not necessarily at fault."""
    hidden_count: int
    """Calls that are left out."""


def layout(calls: Sequence[Call], *, calls_max: int = 30, is_smallest: bool = True) -> Layout:
    """Lays out the last calls by invocation, plus the calls that explain why there is no order."""
    assert calls, "a picture of nothing: the caller should have skipped it"
    assert calls_max >= 2, "a call, and what contradicts it"
    by_time = sorted(calls, key=lambda call: call.invoked)
    last = last_returned(by_time)
    reason = why(by_time, is_smallest=is_smallest)
    # Show the calls that the explanation mentions, and fill up to `calls_max` with the latest other calls.
    shown_ids = {id(call) for call in reason.calls}
    spare_count = max(calls_max - len(shown_ids), 0)
    others = [call for call in by_time if id(call) not in shown_ids]
    shown_ids |= {id(call) for call in others[len(others) - min(spare_count, len(others)) :]}
    shown = [call for call in by_time if id(call) in shown_ids]

    with_key = len({call.key for call in shown}) > 1
    sub_lanes = lanes(shown)
    clients: dict[str, range] = {}
    for client in dict.fromkeys(call.client for call in shown):
        top = max((of_client.stop for of_client in clients.values()), default=0)
        count = 1 + max(lane for call, lane in zip(shown, sub_lanes, strict=True) if call.client == client)
        clients[client] = range(top, top + count)
    bars = [
        Bar(
            client=call.client,
            lane=clients[call.client][lane],
            op=call.op,
            begin=call.invoked,
            end=occupied_until(call),
            asked=asked(call, with_key=with_key),
            answered=answered(call),
            is_last=any(call is one for one in last),
            contradicts=any(call is one for one in reason.calls[1:]),
        )
        for call, lane in zip(shown, sub_lanes, strict=True)
    ]
    x, width = places(bars)
    return Layout(
        bars=tuple(sorted(bars, key=lambda bar: (bar.lane, bar.begin))),
        clients=clients,
        x=x,
        width=width,
        reason=reason.text,
        is_smallest=is_smallest,
        hidden_count=len(calls) - len(shown),
    )


def places(bars: Sequence[Bar]) -> tuple[dict[int, float], float]:
    """Returns each moment's x in inches, and the total width. Keeps the order, fits each text, and scales roughly."""
    moments = sorted({bar.begin for bar in bars} | {bar.end for bar in bars if bar.end is not None})
    scale = SCALED_WIDTH / max(moments[-1] - moments[0], 1)
    x: dict[int, float] = {}
    previous: int | None = None
    for moment in moments:
        place = PADDING
        if previous is not None:
            place = x[previous] + min(max(MOMENT_GAP, (moment - previous) * scale), WAIT_MAX)
        for bar in bars:
            if bar.end == moment and bar.begin < moment:
                place = max(place, x[bar.begin] + bar.width)
        x[moment] = place
        previous = moment
    edge = x[moments[-1]] + 2 * MOMENT_GAP
    edge = max([edge, *(x[bar.begin] + bar.width for bar in bars if bar.end is None or bar.end == bar.begin)])
    return x, edge + MOMENT_GAP


def unit_of(span_ns: int) -> tuple[str, int]:
    """Returns the name and the size in nanoseconds of a suitable unit for times up to `span_ns`."""
    for name, size, least in (("s", 10**9, 10**10), ("ms", 10**6, 10**6), ("µs", 10**3, 10**3)):
        if span_ns >= least:
            return name, size
    return "ns", 1


# -- the figure ------------------------------------------------------------------------------------------------------


def timeline(calls: Sequence[Call], *, title: str = "", calls_max: int = 30, is_smallest: bool = True) -> Figure:
    """Draws the last `calls_max` calls of a failing prefix (`Verdict.failing`). Times must be in nanoseconds."""
    plan = layout(calls, calls_max=calls_max, is_smallest=is_smallest)
    lane_count = max(lanes_of.stop for lanes_of in plan.clients.values())
    left = max(len(shortened(plain(client), NAME_SHOWN)) for client in plan.clients) * CHARACTER + 0.35
    plot_width = max(plan.width, WIDTH_MIN - left)
    header = [
        (line, weight) for text, weight in _header(plan, title) for line in _wrapped(text, left + plot_width, weight)
    ]
    top, bottom = 0.25 + HEADER_LINE * len(header) + 0.15, 0.95
    width, height = left + plot_width + 0.2, top + LANE * lane_count + bottom
    figure = Figure(figsize=(width, height), dpi=120, facecolor="white")
    for number, (line, weight) in enumerate(header):
        place = 1 - (0.2 + HEADER_LINE * number) / height
        figure.text(0.15 / width, place, line, fontsize=9.5, fontweight=weight, va="top", parse_math=False)
    axes = figure.add_axes((left / width, bottom / height, plot_width / width, LANE * lane_count / height))
    axes.set_xlim(0, plot_width)
    axes.set_ylim(lane_count, 0)
    _draw_clients(axes, plan, plot_width)
    for bar in plan.bars:
        _draw_bar(axes, bar, plan, plot_width)
    _draw_time(axes, plan)
    _draw_legend(figure, plan)
    return figure


@checked()
def save_timeline(verdict: Verdict | OrderVerdict, path: str | Path) -> None:
    """Draws a timeline of the calls of a history that is not linearizable, and saves it as an image.

    Args:
        verdict: An element of `RunVerdict.illegal`, or `RunVerdict.order`.
        path: The file to write, ending in .png or .svg, with mode 0600. A file or a link of this name is replaced.

    Raises:
        ConfigError: `path` has another suffix, or the history is not illegal. Or `verdict` is not a part of a
            `RunVerdict`.
    """
    if not isinstance(verdict, Verdict | OrderVerdict):
        raise WrongArgumentType(
            "pass one of `verdict.illegal`, or `verdict.order`, of `verdict = analysis.check_run(run)`"
        )
    path = Path(path)
    if path.suffix not in (".png", ".svg"):
        raise ConfigError(f"{path}: a timeline is written as .png or .svg, so pass a path with one of these suffixes")
    metadata: dict[str, Any] | None = {"Date": None} if path.suffix == ".svg" else None
    with replacing(path) as file:
        timeline_of(verdict).savefig(file, format=path.suffix[1:], metadata=metadata)


def timeline_of(verdict: Verdict | OrderVerdict) -> Figure:
    """The picture of an illegal history. Raises `ConfigError` for one that is not illegal."""
    if verdict.judgement is not Judgement.ILLEGAL:
        raise ConfigError(
            f"the history is {verdict.judgement.value}: a timeline shows only a violation, so pass a verdict whose "
            "judgement is ILLEGAL"
        )
    origin = "" if verdict.seed is None else f" ({simulated([verdict.seed])})"
    if isinstance(verdict, OrderVerdict):
        return timeline(verdict.calls, title=plain(verdict.fault) + origin, is_smallest=False)
    title = f"Key {shortened(plain(verdict.key), 60)}: no order of these calls explains all answers"
    if not verdict.is_smallest:
        title += " (nor perhaps of fewer: the budget was spent)"
    return timeline(verdict.failing, title=title + origin, is_smallest=verdict.is_smallest)


def _header(plan: Layout, title: str) -> list[tuple[str, str]]:
    hidden = f" {plan.hidden_count} other calls are not shown." if plan.hidden_count else ""
    return [(title, "bold"), (plan.reason + hidden, "normal")] if title else [(plan.reason + hidden, "normal")]


def _wrapped(text: str, width: float, weight: str) -> list[str]:
    # 0.088 and 0.077 are the estimated widths of a character, in inches.
    count_max = int(width / (0.088 if weight == "bold" else 0.077))
    return textwrap.wrap(text, count_max, break_long_words=False, break_on_hyphens=False)


def _draw_clients(axes: Axes, plan: Layout, width: float) -> None:
    axes.set_yticks(
        [(lanes_of.start + lanes_of.stop) / 2 for lanes_of in plan.clients.values()],
        [shortened(plain(client), NAME_SHOWN) for client in plan.clients],
        fontsize=FONT_SIZE + 0.5,
        parse_math=False,
    )
    axes.tick_params(axis="y", length=0)
    for number, lanes_of in enumerate(plan.clients.values()):
        shade = "#F4F4F4" if number % 2 == 0 else "white"
        axes.add_patch(Rectangle((0, lanes_of.start), width, len(lanes_of), facecolor=shade, zorder=0))
    axes.spines[["top", "right", "left"]].set_visible(False)


def _draw_bar(axes: Axes, bar: Bar, plan: Layout, width: float) -> None:
    left, half = plan.x[bar.begin], BAR / LANE / 2
    middle = bar.lane + 0.5
    right = width - MOMENT_GAP if bar.end is None else plan.x[bar.end]
    if bar.end == bar.begin:
        right = left + MOMENT_GAP
    tip = TIP if bar.end is None else 0.0
    corners = [(left, middle - half), (right - tip, middle - half), (right, middle)]
    corners += [(right - tip, middle + half), (left, middle + half)]
    edge, line = ("#555555", 0.7)
    if bar.is_last:
        edge, line = (FRAME, 3.0)
    elif bar.contradicts:
        edge, line = ("black", 2.0)
    axes.add_patch(
        Polygon(
            corners,
            closed=True,
            facecolor=COLORS[bar.op],
            edgecolor=edge,
            linewidth=line,
            linestyle="--" if bar.end is None else "-",
            zorder=2 + line,
        )
    )
    axes.text(
        left + PADDING / 2,
        middle,
        f"{bar.asked}\n{bar.answered}",
        family="monospace",
        fontsize=FONT_SIZE,
        va="center",
        linespacing=1.05,
        parse_math=False,
        zorder=6,
    )


def _draw_time(axes: Axes, plan: Layout) -> None:
    """Draws the ticks of the time axis, and a line at the moment from which no valid order exists."""
    moments = sorted(plan.x)
    first, last = moments[0], moments[-1]
    unit, size = unit_of(last - first)
    end = max((bar.end for bar in plan.bars if bar.is_last and bar.end is not None), default=None)
    ticks = [] if end is None else [end]
    for moment in moments:
        if all(abs(plan.x[moment] - plan.x[tick]) >= TICK_GAP for tick in ticks):
            ticks.append(moment)
    texts = [f"{(tick - first) / size:.4g}" for tick in ticks]
    axes.set_xticks([plan.x[tick] for tick in ticks], texts, fontsize=FONT_SIZE)
    axes.set_xlabel(f"{unit} since the first call shown; the order is exact, distances are not", fontsize=FONT_SIZE)
    if end is not None:
        axes.axvline(plan.x[end], color=FRAME, linewidth=1.2, linestyle=(0, (4, 3)), zorder=1)


def _draw_legend(figure: Figure, plan: Layout) -> None:
    ops = {bar.op for bar in plan.bars}
    handles = [
        Patch(facecolor=COLORS[op], edgecolor="#555555", linewidth=0.7, label=op.value) for op in Op if op in ops
    ]
    if any(bar.end is None for bar in plan.bars):
        open_label = "outcome unknown: any time after, or never"
        handles.append(Patch(facecolor="white", edgecolor="#555555", linestyle="--", label=open_label))
    if any(bar.is_last for bar in plan.bars):
        last_label = "has no place" if plan.is_smallest else "last return"
        handles.append(Patch(facecolor="white", edgecolor=FRAME, linewidth=2.5, label=last_label))
    if any(bar.contradicts for bar in plan.bars):
        handles.append(Patch(facecolor="white", edgecolor="black", linewidth=2.0, label="contradicts it"))
    figure.legend(handles=handles, loc="lower left", ncols=len(handles), frameon=False, fontsize=FONT_SIZE)
