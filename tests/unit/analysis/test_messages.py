"""`plot_messages` draws the RPCs between members as a sequence diagram, and the report shows an election with it.

In the hand-written run of `election`, the leader 0 is cut off at 2 s, and member 1 campaigns from 3 s to 3.02 s.
"""

from __future__ import annotations

import math
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.patches import FancyArrowPatch

from raft_actors import analysis
from raft_actors.analysis import Run, plot_messages
from raft_actors.analysis.plots import page, report
from raft_actors.core.messages import Envelope, PreVote, RequestVote, TimeoutNow
from raft_actors.core.types import EntryId, Incarnation
from raft_actors.protocol.peer_messages import encode_envelope
from raft_actors.recording.schema import Row
from tests.support.analysis.runs import MS, S, event, fault, legend_of, run_of

SENDER = Incarnation(directory_id=bytes(16), start_count=1)
envelope = partial(Envelope, cluster_id=bytes(16), sender=1, incarnation=SENDER, to=2)
PRE_VOTE, VOTE, TIMEOUT_NOW = (
    {"method": "request_vote", "term": request.term, "bytes": len(encode_envelope(envelope(message=request)))}
    for request in (
        PreVote(term=1, last_entry=EntryId(1, 1), campaign=1),
        RequestVote(term=2, last_entry=EntryId(1, 1)),
        TimeoutNow(term=2, last_entry=EntryId(1, 1)),
    )
)


def rpc(at_s: float, src: int | str, dst: int, outcome: str = "ok", /, **more: Any) -> Row:
    sent = {"method": "append_entries", "src": src, "dst": dst, "t_sent": round(at_s * S)}
    return sent | {"latency_ms": 5, "outcome": outcome} | more


def election(*more_rpcs: Row, members: int = 3, faults: list[Row] | None = None) -> Run:
    events = [
        *(event(-1, member, "role", role="follower", term=1) for member in range(members)),
        event(0.5, 0, "role", role="leader", term=1),
        event(3, 1, "role", role="pre_candidate", term=1),
        event(3.01, 1, "role", role="candidate", term=2),
        event(3.013, 2, "role", role="follower", term=2),
        event(3.02, 1, "role", role="leader", term=2),
        event(3.023, 2, "role", role="follower", term=2, leader=1),
    ]
    rpcs = [
        rpc(0.49, 0, 1, **VOTE | {"term": 1}),
        rpc(3.001, 1, 2, **PRE_VOTE),
        rpc(3.011, 1, 2, **VOTE),
        rpc(3.011, 1, 0, "dropped", latency_ms=2000, **VOTE),
        rpc(3.021, 1, 2, entries=0, term=2),
        rpc(3.022, "c0", 1, method="submit"),
        rpc(3.03, 1, 2, entries=1),
    ]
    isolation = fault(2, kind="isolate") | {"target": 0}
    return run_of([], events=events, rpcs=[*rpcs, *more_rpcs], faults=[isolation] if faults is None else faults)


def arrows(axes: Axes) -> list[tuple[object, float, int, float, int]]:
    """Returns each arrow's kind, and the seconds and the lane of its tail and of its head."""
    ends = [(each.get_label(), *vars(each)["_posA_posB"]) for each in axes.patches if isinstance(each, FancyArrowPatch)]
    return [(kind, round(tail[0], 6), round(tail[1]), round(head[0], 6), round(head[1])) for kind, tail, head in ends]


def marks(axes: Any, marker: str) -> list[tuple[float, int]]:
    """Returns the seconds at which each line with this marker begins, and the lane that is nearest to its end."""
    return [(line.get_xdata()[0], round(line.get_ydata()[-1])) for line in axes.lines if line.get_marker() == marker]


def words(axes: Axes) -> str:
    return " ".join([axes.get_title("left"), *(text.get_text() for text in axes.texts)]).replace("\n", " ")


def test_the_default_is_the_first_election_after_a_fault() -> None:
    axes = plot_messages(election())
    assert arrows(axes) == [
        ("PreVote", 3.001, 1, 3.0035, 2),
        ("PreVote reply", 3.0035, 2, 3.006, 1),
        ("RequestVote", 3.011, 1, 3.013, 2),  # no later than member 2 enters the term
        ("RequestVote reply", 3.0135, 2, 3.016, 1),
        ("heartbeat", 3.021, 1, 3.023, 2),  # no later than it follows member 1
        ("heartbeat reply", 3.0235, 2, 3.026, 1),
        ("AppendEntries", 3.03, 1, 3.0325, 2),
        ("AppendEntries reply", 3.0325, 2, 3.035, 1),
    ]
    assert all(each.get_linestyle() != "-" for each in axes.patches if isinstance(each, FancyArrowPatch))
    assert marks(axes, "x") == [(3.011, 0)]
    in_lane_2 = [text.get_text() for text in axes.texts if text.get_position()[1] == 2]
    assert in_lane_2 == ["follower, term 1", "follower, term 2"]
    assert "Member 1 is elected leader of term 2" in words(axes)
    assert "isolate member 0 at 2.000 s" in words(axes)


@pytest.mark.long
class TestRpcs:
    def test_a_late_answer_gets_an_arrow(self) -> None:
        run = election(rpc(5, 1, 2, latency_ms=1500))
        late = replace(run, rpcs=run.rpcs.assign(outcome="late"))
        assert arrows(plot_messages(late, 4, 7)) == [
            ("AppendEntries", 5, 1, 5.001, 2),
            ("AppendEntries reply", 6.499, 2, 6.5, 1),
        ]

    def test_an_unavailable_receiver_gets_a_circle(self) -> None:
        axes = plot_messages(election(rpc(5, 1, 4, "unavailable"), members=5), 4, 7)
        assert (arrows(axes), marks(axes, "x"), marks(axes, "o")) == ([], [], [(5, 4)])

    def test_a_leader_that_hands_over_does_not_ask_for_a_vote(self) -> None:
        run = election(rpc(5, 1, 2, **TIMEOUT_NOW), rpc(5, 1, 0, method="hello"))
        assert legend_of(plot_messages(run, 4, 7)) == ["TimeoutNow", "hello"]

    @pytest.mark.parametrize("count", [200, 201])
    def test_no_rpc_is_left_out_silently(self, count: int) -> None:
        axes = plot_messages(election(*(rpc(5 + at / 1000, 1, 2) for at in range(count))), 5)
        assert len(arrows(axes)) == 2 * 200
        assert ("only 200 of" in words(axes)) == ("RPCs left out" in legend_of(axes)) == (count > 200)


@pytest.mark.long
class TestWindow:
    def test_one_end_gives_a_window_of_a_second(self) -> None:
        assert (
            plot_messages(election(), start_s=0).get_xlim() == plot_messages(election(), end_s=1).get_xlim() == (0, 1)
        )

    @pytest.mark.parametrize("window", [(2, 1), (1, 1), (math.nan, None), (0, math.inf), ("1s", None)])
    def test_a_wrong_window_is_rejected(self, window: Any) -> None:
        with pytest.raises(analysis.ConfigError, match="seconds since the run began"):
            plot_messages(election(), *window)

    def test_without_a_fault_it_is_the_first_election(self) -> None:
        assert "Member 0 is elected leader of term 1" in words(plot_messages(election(faults=[])))

    def test_without_an_election_it_is_the_first_fault(self) -> None:
        run = run_of([], rpcs=[rpc(1, 0, 7), rpc(5.5, 0, 7, "dropped")], faults=[fault(5, 6, "drop")])
        assert marks(plot_messages(run), "x") == [(5.5, 1)]

    def test_a_trimmed_run_shows_what_is_left_and_says_what_is_not(self) -> None:
        run = election(rpc(8, 1, 2))
        run.meta["trimmed"] = {"rpcs": {"rows": 7, "until_ns": 4 * S}}
        run = replace(run, rpcs=run.rpcs.tail(1))
        assert len(arrows(plot_messages(run))) == 2
        assert "deleted the rows of rpcs until 4.0 s" in words(plot_messages(run, 3))

    @pytest.mark.parametrize("events", [[], [event(3, 0, "role", role="leader", term=2)]], ids=["empty", "one member"])
    def test_a_run_without_rpcs_says_so(self, events: list[Row]) -> None:
        axes = plot_messages(run_of([], events=events))
        page.picture("", axes.figure)
        assert "No RPC between members is recorded" in words(axes)


@pytest.mark.long
class TestCaption:
    @pytest.mark.parametrize("layout", ["constrained", None])
    def test_it_is_visible_on_the_callers_axes(self, layout: Any) -> None:
        run, figure = election(), Figure(layout=layout)
        run.meta["clock_bounds_ns"] = {"rpcs": 3 * MS, "events": 2 * MS}
        axes = plot_messages(run, ax=figure.subplots())
        figure.draw_without_rendering()
        assert "a time is estimated" in words(axes)
        assert "off by up to 3 ms" in words(axes)
        assert all(
            figure.bbox.contains(*corner) for text in axes.texts for corner in text.get_window_extent().corners()
        )

    @pytest.mark.slow
    @pytest.mark.usefixtures("without_figures")
    def test_the_report_has_it_and_the_votes_under_load(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        shown: list[Axes] = []

        def picture(title: str, figure: Figure, **options: str) -> str:
            if "election" not in title:
                return ""
            shown.extend(figure.axes)
            return page.picture(title, figure, **options)

        monkeypatch.setattr(report, "picture", picture)
        monkeypatch.setattr(report, "plot_messages", analysis.plot_messages)
        busy = election(*(rpc(2.995 + at / 1e5, 0, 2, "dropped") for at in range(1000)))
        for run in (election(faults=[fault(5)]), busy):
            analysis.write_report(run, analysis.check_run(run), tmp_path / "page.html")
        (axes,) = shown  # the first run has no election after its fault
        assert [kind for kind, *_ in arrows(axes)] == ["PreVote", "PreVote reply", "RequestVote", "RequestVote reply"]
        assert "only 200 of 1,005 RPCs" in words(axes)
        assert "a time is estimated" in words(axes)
