"""Draws the RPCs between members as a sequence diagram: a *lane* for each member, with time from left to right.

stats/messages.py says when each request and reply left and arrived.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from itertools import groupby
from textwrap import fill
from typing import Any, Final, NamedTuple

import pandas as pd
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.lines import Line2D
from matplotlib.patches import FancyArrowPatch, Patch
from matplotlib.transforms import ScaledTranslation

from raft_actors.analysis.arguments import clock_bound, require_run
from raft_actors.analysis.frames import detail
from raft_actors.analysis.plots.figures import ROLES, axes_for
from raft_actors.analysis.plots.text import literal
from raft_actors.analysis.plots.time_axis import FAULTS, LABEL_PT, PT_PER_INCH
from raft_actors.analysis.run import Run, gaps_of, trimmed_until_ns
from raft_actors.analysis.stats.faults import KILLS, fault_ends
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.analysis.stats.messages import between_members, messages_of
from raft_actors.analysis.stats.roles import RolePeriod, spans_of
from raft_actors.analysis.wording import counted, duration, fault_name
from raft_actors.common.checks import checked, number
from raft_actors.errors import ConfigError

RPCS_MAX: Final = 200
"""The most RPCs in a diagram."""
_MOMENT: Final = number("seconds since the run began", math.isfinite)
WINDOW_NS: Final = 1_000_000_000
"""The length of a window of which only one end is known."""
KINDS: Final[Mapping[str, dict[str, Any]]] = {
    "PreVote": {"color": "#6A3D9A", "linewidth": 1.5},
    "RequestVote": {"color": "#D55E00", "linewidth": 1.5},
    "TimeoutNow": {"color": "#000000", "linewidth": 1.5},
    "AppendEntries": {"color": "#0072B2", "linewidth": 1.1},
    "heartbeat": {"color": "#7C8791", "linewidth": 0.8},
}
VOTING: Final = ("PreVote", "RequestVote", "TimeoutNow")
OTHER_KIND: Final[dict[str, Any]] = {"color": "#CC79A7", "linewidth": 0.8}
UNDELIVERED: Final = {"dropped": "x", "unavailable": "o", "open": ">"}
"""The marker of each fate of a message. A delivered one gets an arrow."""
REPLY_ALPHA: Final = 0.55
ESTIMATED: Final = (0, (4, 2))
"""The dashes of a message whose times are estimates."""
REFUSED: Final[dict[str, Any]] = {"marker": "s", "markersize": 5, "markerfacecolor": "#B00020", "markeredgewidth": 0}
LANE_HALF: Final = 0.11
"""Half the thickness of a lane. Lanes are 1 apart."""
FAULTS_NAMED_MAX: Final = 3
LEGEND_ENTRY_CHARACTERS: Final = 19
CHARACTER_PT: Final = 0.52 * LABEL_PT
"""The mean width of a character of small text."""
LINE_PT: Final = 13
"""The height of a line of small text."""


class Window(NamedTuple):
    """The time that a diagram shows, in ns since the run's start."""

    start: int
    end: int
    title: str = "RPCs between members"


@checked(start_s=_MOMENT, end_s=_MOMENT)
def plot_messages(
    run: Run, start_s: float | None = None, end_s: float | None = None, *, ax: Axes | None = None
) -> Axes:
    """Plots the RPCs that members sent to each other in a window of time, with each member's role and term.

    An arrow leads from a message's departure to its arrival. A reply is paler than its request, and begins with a red
    square if it refuses. A cross ends a dropped message. On Ray, and in a run of release 4.0 or earlier, the times at
    the callee are estimates, and the arrows are dashed.

    Without a window, it shows the first recorded election after a fault, or else the first recorded election. In a run
    without one, it shows a second at the first fault, or else at the first RPC.

    Of more than 200 RPCs it draws 200: first the requests for votes, then the earliest others. The title then says so,
    and the time in which RPCs are left out is hatched.

    Args:
        run: A run, from `load_run`.
        start_s: The window's start, in seconds since the run began; one second before `end_s` if only that is given.
        end_s: The window's end, in seconds since the run began; one second after `start_s` if only that is given.
        ax: The axes to draw on; by default those of a new pyplot figure.

    Returns:
        The axes.

    Raises:
        ConfigError: `start_s` or `end_s` is not a finite number, or the window does not end after its start.
    """
    rpcs = between_members(require_run(run))
    window = _given_window(start_s, end_s) or _default_window(run, rpcs)
    sent = rpcs[rpcs["t_sent"].between(window.start, window.end)]
    votes_first = sent.sort_values("method", key=lambda methods: methods != "request_vote", kind="stable")
    drawn, left_out = votes_first.iloc[:RPCS_MAX], votes_first.iloc[RPCS_MAX:]
    started = run.events.loc[run.events["t_event"] <= window.end, "member"].dropna()
    members = sorted({*started, *sent["src"], *sent["dst"]})
    lanes = {int(member): lane for lane, member in enumerate(members)}

    axes = axes_for(ax, run, height=2.2 + 0.9 * max(3, len(lanes)))
    _set_up_axes(axes, window, lanes)
    role_entries = _draw_lanes(axes, run, window, lanes)
    messages = messages_of(run, drawn)
    rpc_entries = _draw_messages(axes, messages, window, lanes)
    title = window.title
    if len(left_out):
        title += f" (only {RPCS_MAX} of {len(sent):,} RPCs; a shorter window shows all)"
        hatched: dict[str, Any] = {"fill": False, "hatch": "//", "color": "#CCCCCC", "linewidth": 0, "zorder": 0}
        since_s = left_out["t_sent"].min() / 1e9
        rpc_entries.append(axes.axvspan(since_s, window.end / 1e9, label="RPCs left out", **hatched))
    elif sent.empty:
        title = "No RPC between members is recorded in this window"
    _write_above(axes, title, _mark_faults(axes, run, window))
    _write_below(axes, [*rpc_entries, *role_entries], " ".join(_caption(run, window, messages)))
    return axes


def _roles(run: Run) -> pd.DataFrame:
    """Returns the events in which a member took a role, with the columns `role` and `term`."""
    events = run.events[run.events["kind"] == "role"]
    return events.assign(role=detail(events, "role"), term=detail(events, "term"))


# -- the window --------------------------------------------------------------------------------------------------------


def _given_window(start_s: float | None, end_s: float | None) -> Window | None:
    given = [seconds for seconds in (start_s, end_s) if seconds is not None]
    if not given:
        return None
    start = round(given[0] * 1e9) - (WINDOW_NS if start_s is None else 0)
    end = round(given[-1] * 1e9) + (WINDOW_NS if end_s is None else 0)
    if start < end:
        return Window(start, end)
    raise ConfigError(
        f"start_s={start_s!r} and end_s={end_s!r} are not a window: "
        "pass seconds since the run began, with the start before the end, such as start_s=2, end_s=2.5"
    )


def _default_window(run: Run, rpcs: pd.DataFrame) -> Window:
    if election := election_after_fault(run) or _first_election(run, after_ns=0):
        return election
    first_rpc_ns = rpcs["t_sent"].min() if len(rpcs) else 0
    first_fault_ns = run.faults["t_start"].min() if len(run.faults) else 0
    start = int(max(first_rpc_ns, first_fault_ns)) - WINDOW_NS // 10
    return Window(start, start + WINDOW_NS)


def election_after_fault(run: Run) -> Window | None:
    """Returns the window of the first recorded election after a fault; None if there is no such election."""
    return _first_election(run, after_ns=run.faults["t_start"].min()) if len(run.faults) else None


def _first_election(run: Run, after_ns: int) -> Window | None:
    """Returns the window of the first election that was won after `after_ns`, and whose RPCs are in the run.

    The window leaves out the election timeout, beside which the votes would be too narrow to read."""
    rpcs = between_members(run)
    votes = rpcs[rpcs["method"] == "request_vote"]
    roles = _roles(run)
    wins = roles[(roles["role"] == "leader") & (roles["t_event"] > after_ns)]
    for won_ns, winner, term in zip(wins["t_event"], wins["member"], wins["term"], strict=True):
        asked_ns = votes.loc[(votes["src"] == winner) & (votes["term"] == term), "t_sent"].min()
        if pd.isna(asked_ns) or asked_ns > won_ns:
            continue
        # The winning campaign is a round as pre-candidate, which a leadership transfer skips, and one as candidate.
        earlier = roles[(roles["member"] == winner) & (roles["t_event"] < won_ns)].tail(2)
        began_ns = min([asked_ns, *earlier.loc[earlier["role"].isin(["pre_candidate", "candidate"]), "t_event"]])
        # The margins show the roles before the election, and the new leader's first RPCs.
        campaign_ns = max(won_ns - began_ns, 1_000_000)
        title = f"Member {winner} is elected leader of term {term}"
        return Window(int(began_ns - 0.4 * campaign_ns), int(won_ns + 1.2 * campaign_ns), title)
    return None


# -- the diagram -------------------------------------------------------------------------------------------------------


def _set_up_axes(axes: Axes, window: Window, lanes: Mapping[int, int]) -> None:
    axes.set_xlim(window.start / 1e9, window.end / 1e9)
    axes.ticklabel_format(axis="x", style="plain", useOffset=False)
    axes.set_xlabel(f"seconds since the run began (a window of {duration((window.end - window.start) / 1e6)})")
    axes.set_yticks(range(len(lanes)), [f"member {member}" for member in lanes])
    margin = 0.28 if len(lanes) > 1 else 1.28  # a single lane would otherwise be very thick
    axes.set_ylim(len(lanes) - 1 + margin, -margin)
    axes.tick_params(axis="y", length=0)
    axes.spines[["left", "top", "right"]].set_visible(False)


def _draw_lanes(axes: Axes, run: Run, window: Window, lanes: Mapping[int, int]) -> list[Artist]:
    """Draws each member's roles and terms. Returns a legend entry for each role that is too short for its name."""
    unnamed = set()
    for member, lane in lanes.items():
        axes.axhline(lane, color="#BBBBBB", linewidth=0.8, zorder=0)  # visible where the role is unknown
        for begin, end, state, term in _spans_within(run, member, window):
            bar, colour = (begin / 1e9, (end - begin) / 1e9), ROLES.get(state, "#FFFFFF")
            axes.broken_barh([bar], (lane - LANE_HALF, 2 * LANE_HALF), facecolor=colour, edgecolor="white")
            role = state.replace("_", "-")
            labels = [role] if term is None else [f"{role}, term {term}", f"term {term}", f"{term}"]
            characters = _line_characters(axes) * (end - begin) / (window.end - window.start)
            label = next((label for label in labels if len(label) <= characters), "")
            if label != labels[0]:
                unnamed.add(state)
            ink = "white" if state in ("leader", "down") else "#1A1A1A"
            backing = {"facecolor": colour, "linewidth": 0, "pad": 0.5}  # so that no arrow strikes the label out
            text = axes.text((begin + end) / 2e9, lane, label, color=ink, fontsize=LABEL_PT, bbox=backing)
            text.set(ha="center", va="center", zorder=4)
    return [Patch(color=colour, label=role.replace("_", "-")) for role, colour in ROLES.items() if role in unnamed]


def _spans_within(run: Run, member: int, window: Window) -> Iterator[RolePeriod]:
    """Yields the member's spans, cut to the window. Neighbours with the same role and term are joined."""
    run_end_ns = max([end_ns(run), *run.rpcs["t_sent"].tail(1)])  # a run that was cut off may end with an RPC
    for (state, term), group in groupby(spans_of(run, member, run_end_ns), lambda span: (span.state, span.term)):
        spans = list(group)
        begin, end = max(spans[0].begin, window.start), min(spans[-1].end, window.end)
        if begin < end:
            yield RolePeriod(begin, end, state, term)


def _draw_messages(axes: Axes, messages: pd.DataFrame, window: Window, lanes: Mapping[int, int]) -> list[Artist]:
    """Draws an arrow, or a line with a marker, for each message. Returns the legend's entries."""
    is_refusal = messages["accepted"].eq(False).fillna(False)
    for message in messages.assign(is_refusal=is_refusal).to_dict("records"):
        kind, fate, is_reply = message["kind"], message["fate"], message["is_reply"]
        style: dict[str, Any] = KINDS.get(kind, OTHER_KIND) | {
            "label": literal(f"{kind} reply" if is_reply else kind),
            "linestyle": ESTIMATED if message["is_estimated"] else "-",
            "alpha": REPLY_ALPHA if is_reply else 1,
            "zorder": 3 if kind in VOTING else 2,
        }
        sender, receiver = lanes[message["src"]], lanes[message["dst"]]
        edge = math.copysign(LANE_HALF, receiver - sender)
        until_ns = min(message["t_end"], max(window.end, message["t_sent"])) if fate == "open" else message["t_end"]
        tail, head = (message["t_sent"] / 1e9, sender + edge), (until_ns / 1e9, receiver - edge)
        if fate in UNDELIVERED:
            # The line stops short of the receiver's lane, which shows whom the message was for.
            axes.plot([tail[0], head[0]], [tail[1], receiver - 2.2 * edge], markevery=[1], **style, **_marker(fate))
        else:
            axes.add_patch(
                FancyArrowPatch(tail, head, arrowstyle="-|>", mutation_scale=10, shrinkA=0, shrinkB=0, **style)
            )
        if message["is_refusal"]:
            axes.plot(*tail, zorder=3, **REFUSED)
    kinds = {*messages["kind"]}
    entries: list[Artist] = [Line2D([], [], label=kind, **style) for kind, style in KINDS.items() if kind in kinds]
    entries += [Line2D([], [], label=literal(kind), **OTHER_KIND) for kind in sorted(kinds - {*KINDS})]
    marks = {fate: _marker(fate) for fate in UNDELIVERED if fate in {*messages["fate"]}}
    marks |= {"refused": REFUSED} if is_refusal.any() else {}
    return entries + [Line2D([], [], color="#333333", linestyle="", label=name, **mark) for name, mark in marks.items()]


def _marker(fate: str) -> dict[str, Any]:
    return {"marker": UNDELIVERED[fate], "markersize": 6.5, "markeredgewidth": 1.5, "markerfacecolor": "white"}


def _mark_faults(axes: Axes, run: Run, window: Window) -> str:
    """Draws a line where a fault begins. Returns a text on the latest fault, and on those that reach the window."""
    begun = run.faults[run.faults["t_start"] <= window.end]
    reaches_window = fault_ends(begun) >= window.start
    is_latest = begun["t_start"] == begun["t_start"].max()
    texts = []
    for fault in begun[reaches_window | is_latest].to_dict("records"):
        if fault["t_start"] >= window.start:
            axes.axvline(fault["t_start"] / 1e9, color=FAULTS[0], linewidth=1, linestyle="--")
        name = fault_name(fault["kind"], fault["target"], fault["params"])
        shows_end = pd.notna(fault["t_end"]) and fault["kind"] not in KILLS  # a killed member stays down for longer
        until = f", until {fault['t_end'] / 1e9:.3f} s" if shows_end else ""
        texts.append(f"{name} at {fault['t_start'] / 1e9:.3f} s{until}")
    if earlier := texts[:-FAULTS_NAMED_MAX]:
        texts = [counted(len(earlier), "earlier fault"), *texts[-FAULTS_NAMED_MAX:]]
    return f"Injected: {'; '.join(texts)}" if texts else ""


# -- the texts around it -----------------------------------------------------------------------------------------------


def _caption(run: Run, window: Window, messages: pd.DataFrame) -> Iterator[str]:
    yield "An arrow leads from a message's departure to its arrival. A reply is paler than its request."
    if messages["is_estimated"].any():
        yield "Dashed: a time is estimated, because only the caller has recorded the RPC."
    if messages.loc[messages["fate"] == "dropped", "is_estimated"].any():
        yield "A cross then stands for a dropped request or a dropped reply."
    if not run.meta.get("simulated"):
        yield "A killed sender's last RPCs are missing."
    if bound_ns := max(clock_bound(run, frame) for frame in ("rpcs", "events", "faults")):
        yield f"Each machine's clock may be off by up to {duration(bound_ns / 1e6)}."
    else:
        yield "All times are from one clock, so the clocks' bound is 0 ms."
    for frame in ("rpcs", "events"):
        if (until_ns := trimmed_until_ns(run, frame)) is not None and until_ns >= window.start:
            yield f"The run's size limit has deleted the rows of {frame} until {until_ns / 1e9:,.1f} s."
    for gap in gaps_of(run, ("rpcs", "events")):
        yield f"{gap.capitalize()}."


def _write_above(axes: Axes, title: str, faults: str) -> None:
    text = literal(fill(faults, _line_characters(axes)))
    axes.annotate(text, (0, 1), xycoords="axes fraction", va="bottom", color=FAULTS[0], fontsize=LABEL_PT)
    wrapped_title = fill(title, _line_characters(axes) * LABEL_PT // 10)
    axes.set_title(literal(wrapped_title), loc="left", fontsize=10, pad=4 + LINE_PT * len(text.splitlines()))


def _write_below(axes: Axes, entries: list[Artist], caption: str) -> None:
    """Adds the legend and the caption. Both belong to the axes, so they also appear in a figure of the caller's."""
    columns = max(1, _line_characters(axes) // LEGEND_ENTRY_CHARACTERS)
    below_label = axes.transAxes + ScaledTranslation(0, -3 * LINE_PT / PT_PER_INCH, axes.figure.dpi_scale_trans)
    if entries:
        style = {"frameon": False, "fontsize": LABEL_PT, "borderpad": 0, "borderaxespad": 0, "columnspacing": 1.5}
        axes.legend(
            handles=entries, ncols=columns, loc="upper left", bbox_to_anchor=(0, 0), bbox_transform=below_label, **style
        )
    legend_pt = LINE_PT * math.ceil(len(entries) / columns) + 4
    text = literal(fill(caption, _line_characters(axes)))
    note = axes.annotate(text, (0, 0), (0, -legend_pt), xycoords=below_label, textcoords="offset points")
    note.set(va="top", color="#555555", fontsize=LABEL_PT)
    if axes.figure.figure.get_layout_engine() is None:  # nothing else will make space, so the axes give up their own
        below_pt = legend_pt + LINE_PT * len(text.splitlines())
        left, bottom, width, height = axes.get_position().bounds
        taken = min(height / 2, below_pt / PT_PER_INCH * axes.figure.dpi / axes.figure.bbox.height)
        axes.set_position((left, bottom + taken, width, height - taken))


def _line_characters(axes: Axes) -> int:
    """Estimates how many characters of small text fit across the axes."""
    return int(axes.bbox.width * PT_PER_INCH / axes.figure.dpi / CHARACTER_PT)
