"""The conclusions that the analysis draws from a run with faults and failures.

`op(2, 5)` is an operation at 2 s that took 5 ms. The last test builds runs from known outages, and compares.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, replace
from fractions import Fraction
from pathlib import Path
from random import Random
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raft_actors import analysis
from raft_actors.analysis.answers import was_anything_slow
from raft_actors.analysis.run import Run
from raft_actors.analysis.wording import fault_name
from raft_actors.faults import Plan, Rule
from raft_actors.faults.fault_log import FaultLog
from tests.support.analysis.runs import (
    MS,
    S,
    event,
    fault,
    labels_of,
    legend_of,
    network_fault,
    op,
    points_of,
    run_of,
    steady,
)

Rows = list[dict[str, Any]]


def drop(begin_s: float, end_s: float | None, share: float) -> dict[str, Any]:
    return network_fault(begin_s, end_s, Plan().drop(request=share, reply=share))


def verdicts_on_the_page(one: Run, other: Run, tmp_path: Path) -> list[tuple[str, str]]:
    analysis.write_comparison(one, other, tmp_path / "page.html")
    return re.findall('<p class="verdict (.*?)">(.*?)</p>', (tmp_path / "page.html").read_text())


@pytest.mark.long
class TestFailures:
    @pytest.mark.parametrize("failures_from_s", [0, 10], ids=["throughout", "in one outage"])
    def test_a_run_that_adds_timeouts_is_worse(self, failures_from_s: int) -> None:
        good = [op(at / 10, 5) for at in range(94)]
        timeouts = [op(failures_from_s + at / 10, 1, "unknown") for at in range(94)]
        found = analysis.compare(run_of(good), run_of([*good, *timeouts]), quantiles=[0.5, 0.9])
        assert found["verdict"].tolist() == ["more failures", "slower"]
        assert found["other_ms"].isna().tolist() == [False, True]
        assert found[["one_failed_share", "other_failed_share"]].iloc[0].tolist() == [0, 0.5]
        back = analysis.compare(run_of([*good, *timeouts]), run_of(good), quantiles=[0.9])
        assert back[["verdict", "failure_verdict"]].iloc[0].tolist() == ["faster", "fewer failures"]

    def test_an_operation_that_only_failed_keeps_its_rows(self) -> None:
        found = analysis.compare(run_of(steady(0, 10)), run_of(steady(0, 10, 1, "not_done")))
        assert found["verdict"].tolist() == ["slower", "slower"]

    def test_two_outages_of_about_the_same_length_prove_no_difference(self) -> None:
        one, other = (run_of([*steady(0, 20), *[op(5, 1, "unknown")] * count]) for count in (100, 220))
        assert set(analysis.compare(one, other)["failure_verdict"]) == {"cannot tell"}

    def test_a_comparison_by_a_column_that_failures_lack_is_rejected(self) -> None:
        run = run_of([op(1, 5) | {"server": 0}, op(2, 5, "unknown")])
        with pytest.raises(analysis.ConfigError, match=r"dropna\(subset='server'\)"):
            analysis.compare(run, run, by="server")
        assert len(analysis.compare(*[run.ops.dropna(subset="server")] * 2, by="server")) == 2

    def test_a_rejection_is_an_answer_with_its_own_latency(self) -> None:
        rejected = [op(2, 7, "not_done") | {"term": 1, "server": 0}, op(3, 9, "not_done", "get") | {"server": 0}]
        run = run_of([op(1, 5), *rejected, op(4, 1, "not_done")])
        ranked = analysis.summary(run, "client")[["failed_share", "p50_ms", "max_ms", "mean_ms"]]
        assert ranked.fillna(-1).iloc[0].tolist() == [0.25, 7, -1, -1]

    def test_a_run_without_an_end_cannot_rule_out_a_last_outage(self) -> None:
        run = run_of(steady(0, 1))
        headline, *facts = was_anything_slow(replace(run, meta=run.meta | {"closed": False}))
        assert (headline.tone, "still waiting" in facts[-1].text) == ("open", True)

    def test_the_top_of_the_report_counts_quick_failures(self) -> None:
        failed = [op(1, 1, "not_done") | {"error": "Overloaded"}] * 62
        headline, *_ = was_anything_slow(run_of([*steady(0, 10), *failed]))
        assert headline == ("open", "Yes. 62 of 262 operations of your program failed (23.7 %): 62 Overloaded.")

    def test_the_plots_rank_failures_and_state_their_share(self) -> None:
        run = run_of([*steady(0, 3), *steady(0, 1, 1, "unknown")])
        tail, over_time = analysis.plot_tail(run), analysis.plot_percentiles(run, "5s")
        assert (legend_of(tail), points_of(tail.get_lines()[0])[-1][1]) == (["put (25 % failed)"], 0.25)
        assert [line.get_label() for line in over_time.get_lines()] == ["p50"]
        assert all("25 % failed" in axes.get_title("left") for axes in (over_time, analysis.plot_latency(run)))


@pytest.mark.long
class TestNoChangeNeedsEvidence:
    def scattered(self, *ms_by_second: float) -> Run:
        return run_of([each for second, ms in enumerate(ms_by_second) for each in steady(second, second + 1, ms)])

    def test_a_tail_has_a_wider_tolerance_than_the_median(self) -> None:
        run = run_of([op(at / 100, 1000 / (10 + at * 377 % 1000)) for at in range(1000)])
        found = analysis.compare(run, run, quantiles=[0.9, 0.99])
        assert found["high"].between(1.25, 2).all()
        assert found["verdict"].tolist() == ["cannot tell", "no change"]

    @pytest.mark.parametrize(
        ("other", "said"),
        [((20, 40, 314, 900, 2000), "put: cannot tell. The median went from 58 to 314 ms"), ((58,), "put: too short")],
    )
    @pytest.mark.usefixtures("without_figures")
    def test_a_page_without_evidence_is_not_green(self, other: tuple[int, ...], said: str, tmp_path: Path) -> None:
        verdicts = verdicts_on_the_page(self.scattered(*[58] * 5), self.scattered(*other), tmp_path)
        assert "good" not in dict(verdicts)
        assert verdicts[0][1].startswith(said)


@pytest.mark.long
class TestTheEndOfAGap:
    def gap_ms(self, *ops: dict[str, Any]) -> float:
        run = run_of(list(ops), 100, faults=[fault(0.5, 99, "isolate")])
        return float(analysis.unavailability(run)["gap_ms"].item())

    def test_idle_time_after_a_failure_is_no_gap(self) -> None:
        assert self.gap_ms(op(1, 200, "unknown", "get"), *steady(1.3, 9.3)) == 200

    @pytest.mark.parametrize(("failed_ms", "pause_s"), [(200, 2), (5000, 5)])
    def test_a_retry_continues_the_gap_within_two_seconds_or_its_length(self, failed_ms: int, pause_s: int) -> None:
        failure, retry_s = op(1, failed_ms, "unknown"), 1 + failed_ms / 1000 + pause_s
        assert self.gap_ms(failure, op(retry_s, 5)) == failed_ms + 1000 * pause_s + 5
        assert self.gap_ms(failure, op(retry_s + 0.001, 5)) == failed_ms

    def test_a_client_that_backs_off_shows_one_outage(self) -> None:
        failures = [op(at_s, 500, "not_done") for at_s in (1, 2.5, 5, 9.5, 18)]  # pauses of 1, 2, 4, 8 and 16 s
        assert self.gap_ms(*failures, op(34.5, 5)) == 33_505


@pytest.mark.long
class TestThePeriodOfAFault:
    def run(self, *faults: dict[str, Any]) -> Run:
        """Member 1 leads, and is silent from 2 s on. Member 0 is elected at 3 s."""
        events = [event(0, 1, "leader", term=1), event(3, 0, "leader", term=2)]
        return run_of([*steady(0, 2), op(2, 1100), *steady(3.1, 10)], events=events, faults=list(faults))

    @pytest.mark.parametrize(
        "first",
        [fault(2, 8, "isolate"), fault(2, None, "isolate"), fault(2, 2.4, "pause"), fault(2)],
        ids=["in force", "never ended", "over, but the store has not recovered", "kill"],
    )
    def test_overlapping_faults_both_show_the_election_and_name_each_other(self, first: dict[str, Any]) -> None:
        found = analysis.unavailability(self.run(first, fault(2.5, 8, "delay")))
        assert found[["elect_ms", "gap_ms"]].to_numpy().tolist() == [[1000, 1100], [500, 1100]]
        assert found["overlaps"].tolist() == ["f2.5", "f2"]

    def test_a_fault_from_which_the_store_has_recovered_has_no_later_election(self) -> None:
        (row,) = analysis.unavailability(self.run(fault(0.5, 1, "delay"))).to_dict("records")
        assert (math.isnan(row["elect_ms"]), row["gap_ms"]) == (True, 5)

    def test_in_an_idle_store_a_killed_leader_keeps_its_election_and_a_healed_fault_has_none(self) -> None:
        run = replace(self.run(fault(0.5, 1, "delay"), fault(2), fault(2.5, 8, "delay")), ops=run_of([]).ops)
        assert analysis.unavailability(run)["elect_ms"].fillna(-1).tolist() == [-1, 1000, 500]

    @pytest.mark.parametrize("lasting", [fault(2, None, "isolate"), fault(2) | {"params": {"stay_down": True}}])
    def test_a_fault_that_is_still_in_force_is_no_instant(self, lasting: dict[str, Any]) -> None:
        run = self.run(lasting)
        assert analysis.phases(run).iloc[-1] == "during"
        assert analysis.unavailability(run)["in_force"].tolist() == [True]
        assert analysis.summary(run, "fault")["count"].tolist() == [40, 139]

    def test_a_trimmed_run_labels_each_fault_with_its_own_gap(self) -> None:
        run = self.run(fault(0.5, 1, "delay"), fault(2))
        run = replace(run, meta=run.meta | {"trimmed": {"ops": {"until_ns": S, "rows": 1}}})
        assert list(labels_of(analysis.plot_rate(run))) == ["delay member 1\n", "kill member 1\ngap 1,100 ms"]


@pytest.mark.long
@pytest.mark.parametrize(
    ("faults", "steps_down", "counts"),
    [
        ([(1, 4.5, "cut")], False, {"none": 120, "cut": 80}),
        ([(1, 3, "cut")], True, {"none": 140, "cut": 60}),
        ([(1, 3, "cut")], False, {"none": 160, "cut": 40}),
        ([(1, 2.7, "cut")], True, {"none": 166, "cut": 34}),
        ([(1, 3, "cut"), (3.5, 3.6, "delay")], True, {"none": 138, "cut": 40, "delay": 22}),
        ([(1, 4.5, "cut"), (4.5, 6, "delay")], True, {"none": 100, "cut": 70, "delay": 30}),
    ],
    ids=["under way", "set off", "the leader stays", "too late", "after another fault", "in a sweep"],
)
def test_only_the_outage_that_a_fault_leaves_behind_gets_its_label(
    faults: list[tuple[float, float, str]], steps_down: bool, counts: dict[str, int]
) -> None:
    """The store answers nothing from 4 s to 5 s."""
    ops = [*steady(0, 4), *(op(4 + at / 20, 1000 - 50 * at) for at in range(20)), *steady(5, 10)]
    events = [event(0, 1, "leader", term=1), event(4.002, 1, "role", role="follower"), event(4.9, 0, "leader", term=2)]
    run = run_of(ops, events=events if steps_down else events[:1], faults=[fault(*each) for each in faults])
    table = analysis.summary(run, "fault")
    assert dict(zip(table["fault"].str.removesuffix(" member 1"), table["count"], strict=True)) == counts


class TestASweep:
    @pytest.fixture(scope="class")
    @classmethod
    def run(cls) -> Run:
        """No fault; 5 %; 10 %, where a fifth fail; 5 % again; and that with a delay."""
        ops = [*steady(0, 5, 4), *steady(5, 10, 6), *steady(10, 14, 9), *steady(14, 15, 1, "unknown")]
        ops += [*steady(15, 20, 6), *steady(20, 25, 30)]
        delay = network_fault(20, None, Plan().delay((5, 20)))
        return run_of(ops, 25, faults=[drop(5, 10, 0.05), drop(10, 15, 0.1), drop(15, None, 0.05), delay])

    def test_each_set_of_faults_has_a_row_with_its_parameters(self, run: Run) -> None:
        table = analysis.summary(run, by="fault")
        assert table[["fault", "drop_reply", "delay_ms_max", "count", "p50_ms"]].to_numpy().tolist() == [
            ["none", 0, 0, 100, 4],
            ["drop request=0.05 reply=0.05", 0.05, 0, 200, 6],
            ["drop request=0.1 reply=0.1", 0.1, 0, 100, 9],
            ["delay ms=5..20 + drop request=0.05 reply=0.05", 0.05, 20, 100, 30],
        ]
        assert table["rate"].tolist() == pytest.approx([20, 20, 16, 20], rel=0.02)

    def test_the_label_of_a_fault_says_how_strong_it_is(self, run: Run) -> None:
        names = map(fault_name, run.faults["kind"], run.faults["target"], run.faults["params"], strict=True)
        assert list(names) == ["drop 5 %", "drop 10 %", "drop 5 %", "delay 5..20 ms"]

    def test_an_operation_counts_where_it_was_due(self) -> None:
        run = run_of([op(3, 5) | {"t_intended": S}, op(3, 7)], faults=[drop(1, 2, 0.5)])
        table = analysis.summary(run, by=["fault", "op"])
        assert table[["drop_request", "max_ms"]].to_numpy().tolist() == [[0.5, 2005], [0, 7]]

    def test_a_kill_counts_until_its_member_runs_again(self) -> None:
        run = run_of(steady(0, 10), faults=[fault(2, 2.01)], events=[event(5, 1, "state", state="running")])
        table = analysis.summary(run, by="fault")
        assert table[["fault", "count"]].to_numpy().tolist() == [["none", 140], ["kill member 1", 60]]
        still_down = replace(run, events=run_of([], events=[event(0, 1, "state", state="running")]).events)
        assert analysis.summary(still_down, by="fault")["count"].tolist() == [40, 160]

    def test_a_run_without_faults_or_operations_has_a_table_and_no_plot(self) -> None:
        assert analysis.summary(run_of([op(1, 5)]), "fault")["fault"].tolist() == ["none"]
        assert analysis.summary(run_of([], faults=[drop(1, 2, 0.5)]), "fault").empty
        with pytest.raises(analysis.ConfigError, match="met a fault"):
            analysis.plot_sweep(run_of([op(1, 5)]))

    def test_the_plot_has_the_comparable_steps_and_no_point_among_the_failures(self, run: Run) -> None:
        axes = analysis.plot_sweep(run)
        p50, p90, _ = map(points_of, axes.get_lines())
        (failures,) = axes.child_axes
        assert p50 == [(0, 4), (0.05, 6), (0.1, 9)]
        assert math.isnan(p90[-1][1])
        assert points_of(failures.get_lines()[0]) == [(0, 0), (0.05, 0), (0.1, 0.2)]
        assert "100 others are left out" in axes.get_title("left")
        assert "whole calls are lost, not packets" in failures.get_xlabel()
        assert points_of(analysis.plot_sweep(run, "delay_ms_max").get_lines()[0]) == [(0, 6), (20, 30)]

    @pytest.mark.long
    @pytest.mark.parametrize(
        ("steps", "points"),
        [
            ([Plan().delay((5, 5)), Plan().delay((9, 9)), Plan().delay((99, 99), dst=1)], [(0, 1), (5, 2), (9, 3)]),
            ([Plan().delay((0, 0)), Plan().delay((1, 9))], [(0, 2), (9, 3)]),
            ([Plan().drop(request=a, reply=b) for a in (0.1, 0.2) for b in (0.1, 0.2)], [(0.1, 2), (0.2, 4)]),
        ],
        ids=["a step on another link", "a warm-up before a step of 0", "a grid"],
    )
    def test_the_plot_mixes_no_steps_that_differ_in_something_else(self, steps: list[Any], points: list[Any]) -> None:
        ops = [each for second in range(len(steps) + 1) for each in steady(second, second + 1, second + 1)]
        faults = [network_fault(second, second + 1, rules) for second, rules in enumerate(steps, start=1)]
        assert points_of(analysis.plot_sweep(run_of(ops, faults=faults)).get_lines()[0]) == points


@dataclass(frozen=True)
class Step:
    """The time under one fault: answered operations, then an outage, and then silence."""

    answers: list[tuple[int, bool]]
    """Each answer's latency in ms, and whether it is a rejection."""
    failures: list[tuple[int, float]]
    """How many ms each failure took, and the pause after it, as a fraction of the longest pause within one outage."""
    is_answered_at_last: bool


STEPS = st.builds(
    Step,
    answers=st.lists(st.tuples(st.integers(1, 300), st.booleans()), min_size=10, max_size=40),
    failures=st.lists(st.tuples(st.integers(1, 5000), st.floats(0, 1)), max_size=8),
    is_answered_at_last=st.booleans(),
)


def play(step: Step, now_ms: int) -> tuple[Rows, list[float], int]:
    """Returns the step's operations, their latencies with infinity for a failure, and the longest gap in ms."""
    ops: Rows = []
    latencies_ms: list[float] = []
    for ms, is_rejection in step.answers:
        ops.append(op(now_ms / 1000, ms, "not_done" if is_rejection else "ok") | {"term": 1})
        latencies_ms.append(ms)
        now_ms += ms + 7
    outage_start_ms, outage_ms = now_ms, 0
    for ms, pause in step.failures:
        # A second client fails sooner, while the first one still waits.
        ops += [op(now_ms / 1000, ms, "unknown"), op(now_ms / 1000, ms / 2, "not_done", number=1)]
        latencies_ms += [math.inf, math.inf]
        outage_ms = now_ms + ms - outage_start_ms
        now_ms += ms + int(pause * max(2000, outage_ms))
    if step.is_answered_at_last:
        ops.append(op(now_ms / 1000, 3))
        latencies_ms.append(3)
        outage_ms = now_ms + 3 - outage_start_ms
    return ops, latencies_ms, max(outage_ms, *(ms for ms, _ in step.answers))


@pytest.mark.long
@pytest.mark.timeout(600)  # it takes seconds of CPU time, and the machine may be busy
@settings(max_examples=30, deadline=None)
@given(steps=st.lists(STEPS, min_size=1, max_size=4))
def test_the_analysis_finds_the_true_gaps_failures_and_percentiles(steps: list[Step]) -> None:
    ops: Rows = []
    faults, truth, now_ms = [], [], 0
    for number, step in enumerate(steps, start=1):
        rows, latencies_ms, gap_ms = play(step, now_ms + 1)
        end_ms = max(row["t_return"] for row in rows) // MS + 1
        ops += rows
        faults.append(drop(now_ms / 1000, end_ms / 1000, number / 10))
        quantiles = [sorted(latencies_ms)[math.ceil(Fraction(tenths, 10) * len(rows)) - 1] for tenths in (5, 9, 10)]
        truth.append([gap_ms, len(step.failures), latencies_ms.count(math.inf) / len(rows), *quantiles])
        now_ms = end_ms + max(2000, gap_ms)
    Random(1).shuffle(ops)
    run = run_of(ops, now_ms / 1000, faults=faults)
    costs, table = analysis.unavailability(run), analysis.summary(run, "fault")
    found = costs[["gap_ms", "n_not_done"]].join(table[["failed_share", "p50_ms", "p90_ms", "max_ms"]])
    np.testing.assert_allclose(found.astype(float).fillna(math.inf), truth)
    compared = analysis.compare(run, run, by="fault", quantiles=[0.9])
    np.testing.assert_allclose(compared[["one_failed_share", "one_ms"]], table[["failed_share", "p90_ms"]])


class TestCombinedFaults:
    """The injector's own rows, as the summary shows them."""

    @staticmethod
    def summary_of(*steps: tuple[str, tuple[Rule, ...]]) -> list[dict[str, Any]]:
        """Adds a fault each second."""
        fault_log, plan = FaultLog(), Plan()
        for second, (word, rules) in enumerate(steps):
            fault_log.add(plan, word, rules, second * S)
        run = run_of(steady(0, len(steps)), faults=fault_log.rows())
        return [row.dropna().to_dict() for _, row in analysis.summary(run, by="fault").iterrows()]

    def test_a_replaced_share_leaves_the_summary(self) -> None:
        _, second = self.summary_of(("drop", Plan().drop(request=0.3, reply=0.01)), ("drop", Plan().drop(request=0.6)))
        assert second["fault"] == "drop reply=0.01 + drop request=0.6"
        assert (second["drop_request"], second["drop_reply"]) == (0.6, 0.01)

    def test_a_share_does_not_stand_beside_another_faults_link(self) -> None:
        _, both = self.summary_of(("drop", Plan().drop(request=0.5, src="c3")), ("drop", Plan().drop(request=0.01)))
        assert both["fault"] == "drop request=0.01 + drop request=0.5 src=c3"
        assert (both["drop_request"], both.get("drop_src")) == (0.01, None)

    def test_a_network_is_known_by_its_name_and_a_slow_disk_by_its_time(self) -> None:
        wan = Plan().network("wan", round_trip_ms=[[30] * 5] * 5, links=[(0, 1)])
        rows = self.summary_of(("network", wan), ("slow_disk", Plan().slow_disk(1, 20)))
        assert [(row["fault"], row["network_name"], row["slow_disk_sync_ms"]) for row in rows] == [
            ("network wan", "wan", 0),
            ("network wan + slow_disk member 1 sync_ms=20", "wan", 20),
        ]
