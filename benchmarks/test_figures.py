"""Tests the benchmarks' calculations: ratios, targets, the failover gap, lost puts, and whether a group is healthy."""

from __future__ import annotations

import dataclasses
import queue

import pytest

from benchmarks.failover import key_of, lost_puts
from raft_actors import kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.kv.cli.bench_faults import is_whole
from tests.campaigns.soak import CONFIG, Soak, elections, log_bytes, slope_mb_per_hour
from tests.support.measuring.figures import (
    Figure,
    as_unit_result,
    busy_cores,
    first_after,
    markdown_row,
    median_ratio,
    table,
)
from tests.support.measuring.load import Paced


class TestFigures:
    @pytest.mark.parametrize(
        ("figure", "is_met"),
        [
            (Figure(name="n", value=6.5, at_most=6.5), True),
            (Figure(name="n", value=6.6, at_most=6.5), False),
            (Figure(name="n", value=1.0, at_least=1.0), True),
            (Figure(name="n", value=0.9, at_least=1.0), False),
            (Figure(name="n", value=None, at_most=1.0), False),
            (Figure(name="n", value=0.0), None),
        ],
    )
    def test_is_met_compares_with_the_target_and_a_missing_value_misses_it(
        self, figure: Figure, is_met: bool | None
    ) -> None:
        assert figure.is_met is is_met

    def test_only_a_required_figure_that_misses_its_target_is_a_finding(self) -> None:
        slow, lost = Figure(name="time", value=70.2, unit="s", at_most=60), Figure(name="lost", value=1, at_most=0)
        met = Figure(name="elections", value=0, at_most=0)
        result = as_unit_result([slow, lost, met], required=[lost, met])
        assert [finding.rule for finding in result.findings] == ["lost"]
        assert result.counters == {"time, s": 70, "lost": 1, "elections": 0}

    def test_a_ratio_is_taken_turn_by_turn_so_that_a_slow_turn_slows_both(self) -> None:
        assert median_ratio([10.0, 100.0, 30.0], [5.0, 50.0, 10.0]) == 2.0

    def test_a_table_names_value_target_and_verdict(self) -> None:
        figures = [Figure(name="ratio", value=7.25, at_most=6.5), Figure(name="puts", value=12345.6, unit="/s")]
        assert table(figures).splitlines() == ["ratio  7.25       at most 6.5  MISSED", "puts   12,346 /s"]

    @pytest.mark.parametrize(("value", "text"), [(0.0, "0"), (6.504, "6.5"), (999.6, "1,000"), (12345.6, "12,346")])
    def test_a_number_is_readable_at_every_size(self, value: float, text: str) -> None:
        assert str(Figure(name="n", value=value)) == text

    def test_a_markdown_row_holds_what_was_measured_and_where(self) -> None:
        row = markdown_row("quick", [Figure(name="ratio", value=2.0, at_most=6.5)], {"cores": "2 cores"})
        assert row.endswith("| quick | ratio 2 (met) | 2 cores |")


class TestGapAfterAKill:
    def test_the_gap_ends_when_the_first_put_invoked_after_the_kill_succeeds(self) -> None:
        ms = 1_000_000
        acknowledged = [
            (90 * ms, 110 * ms),  # invoked before the kill, so the old leader may have answered
            (120 * ms, 900 * ms),
            (130 * ms, 850 * ms),
        ]
        assert first_after(100 * ms, acknowledged) == 750.0

    def test_there_is_no_gap_without_a_put_after_the_kill(self) -> None:
        assert first_after(100, [(90, 110)]) is None


def test_an_acknowledged_put_with_a_missing_or_wrong_value_is_lost() -> None:
    there = {key_of(1): 1, key_of(2): 3}
    assert lost_puts({1: None, 2: None, 3: None}, lambda keys: there) == [key_of(2), key_of(3)]


# -- members ---------------------------------------------------------------------------------------------------------


def member(number: int, **said: object) -> MemberStatus:
    row = MemberStatus(
        id=number,
        state="running",
        role="leader" if number == 1 else "follower",
        term=4,
        leader=1,
        commit_index=9,
        last_applied=9,
        log_bytes=100,
        server_pid=50 + number,
    )
    return dataclasses.replace(row, **said)  # type: ignore[arg-type]


def status(*members: MemberStatus) -> kv.types.Status:
    return kv.types.Status(name="s", members=members)


class TestWhole:
    def test_members_that_run_under_one_leader_and_have_caught_up_are_whole(self) -> None:
        later = member(1, commit_index=12, last_applied=12)
        assert is_whole(status(member(0), later, member(2)), members=3, committed=9)

    @pytest.mark.parametrize(
        "said",
        [{"state": "starting"}, {"leader": 2}, {"last_applied": 8}, {"last_applied": None}, {"server_pid": None}],
    )
    def test_a_group_with_a_lagging_absent_or_disagreeing_member_is_not_whole(self, said: dict[str, object]) -> None:
        assert not is_whole(status(member(0, **said), member(1), member(2)), members=3, committed=9)

    def test_a_group_without_all_members_or_a_leader_is_not_whole(self) -> None:
        assert not is_whole(status(member(0), member(1)), members=3, committed=0)
        assert not is_whole(status(member(0), member(2)), members=2, committed=0)


class TestSoak:
    def test_elections_are_terms_that_began(self) -> None:
        before, after = status(member(0), member(1)), status(member(0), member(1, term=6, log_bytes=300))
        assert elections(before, before) == 0
        assert elections(before, after) == 2
        assert log_bytes(after) == 300

    def test_a_stall_beyond_the_shortest_election_timeout_is_starvation(self) -> None:
        limit_ms = CONFIG.raft.election_timeout_ms_min
        assert not Soak(figures=[], elections=1, stall_ms_max=limit_ms).is_starved
        assert Soak(figures=[], elections=1, stall_ms_max=limit_ms + 1).is_starved

    def test_the_slope_is_that_of_the_line_through_the_samples(self) -> None:
        samples = [(second, 50e6 + second * 1000 + noise) for second, noise in ((0, 5), (10, -5), (20, -5), (30, 5))]
        assert slope_mb_per_hour(samples) == pytest.approx(3.6, rel=0.01)
        assert slope_mb_per_hour(samples[:1]) == 0.0


def test_a_paced_load_starts_numbered_operations_in_order() -> None:
    begun: queue.SimpleQueue[int] = queue.SimpleQueue()
    with Paced(begun.put, per_s=1000) as load:
        assert [begun.get(timeout=10) for _ in range(3)] == [1, 2, 3]
    assert not load._thread.is_alive()


@pytest.mark.parametrize(("percent", "is_busy"), [(5.0, False), (60.0, True)])
def test_a_busy_machine_gets_a_warning(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], percent: float, is_busy: bool
) -> None:
    monkeypatch.setattr("psutil.cpu_percent", lambda **_: [percent] * 2)
    monkeypatch.setattr("os.sched_getaffinity", lambda _: {0, 1})
    assert busy_cores.__wrapped__() == 2 * percent / 100
    assert ("keep 1.2 of 2 cores busy" in capsys.readouterr().err) == is_busy
