"""Tests `SimLab`, the simulated harness of the catalogue: its commands, links, time limits and failure reports."""

from __future__ import annotations

import sys
from collections.abc import Callable

import pytest

from tests.simulation.catalogue import sim_lab
from tests.simulation.catalogue.sim_lab import SimLab, play_row
from tests.simulation.group.checks import Violation
from tests.simulation.sim.watch import Watch
from tests.simulation.sim.world import WorldFailed
from tests.support.catalogue import rows_snapshots
from tests.support.catalogue.lab import Lab
from tests.support.catalogue.row import Row
from tests.support.catalogue.rows_elections import re_election

BEATS_S = 0.5
"""Some heartbeats, and no election."""


def nothing(lab: Lab) -> None:
    """A row that does nothing."""


def wrong(lab: Lab) -> None:
    """A row that always fails."""
    lab.check_one_leader()
    raise AssertionError("the row says no")


def lab_of(
    size: int = 3, *, seed: int = 1, play: Callable[[Lab], None] = nothing, log_bytes: int | None = None
) -> SimLab:
    return SimLab(Row(play, size=size, snapshot_log_bytes=log_bytes), seed)


class TestSeeds:
    def test_the_same_seed_gives_the_same_trace(self) -> None:
        row = Row(re_election, size=3)
        traces = [play_row(row, seed, kept=None).world.trace() for seed in (7, 7, 8)]
        assert traces[0] == traces[1] != traces[2]

    def test_a_failing_row_reports_its_seed_and_replay_command(self) -> None:
        with pytest.raises(WorldFailed) as failed:
            play_row(Row(wrong, size=3), 11)
        text = str(failed.value)
        assert "seed 11, event" in text
        assert "AssertionError: the row says no" in text
        assert "again: python -m tests.simulation.catalogue.sim_lab wrong 11" in text
        assert "last events:" in text

    def test_a_rule_that_is_broken_fails_the_row(self, monkeypatch: pytest.MonkeyPatch) -> None:
        def broken(self: Watch, *_: object) -> None:
            raise Violation("a rule", "what was seen")

        monkeypatch.setattr(Watch, "role_changed", broken)
        with pytest.raises(WorldFailed) as failed:
            play_row(Row(re_election, size=3), 3)
        assert failed.value.rule == "a rule"
        assert "again: python -m tests.simulation.catalogue.sim_lab re_election 3" in str(failed.value)

    def test_the_command_line_plays_one_row_again(
        self, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
    ) -> None:
        monkeypatch.setattr(sys, "argv", ["sim_lab", "re_election", "4", "--lines", "5"])
        assert sim_lab.main() == 0
        assert len(capsys.readouterr().out.splitlines()) == 6
        monkeypatch.setattr(sim_lab, "row_named", lambda _: Row(wrong, size=3))
        assert sim_lab.main() == 1
        assert "raise AssertionError" in capsys.readouterr().out


class TestCommands:
    def test_only_the_leader_accepts_a_command_and_no_time_passes(self) -> None:
        lab = lab_of()
        leader = lab.check_one_leader()
        now_s = lab.now_s()
        answers = [lab.start(member, b"x") for member in lab.members]
        assert [member for member, index in enumerate(answers) if index is not None] == [leader]
        assert (lab.start(leader, b"y") or 0) == (answers[leader] or 0) + 1
        assert lab.now_s() == now_s
        lab.sleep(BEATS_S)
        assert [list(lab.applied_by(member).values()) for member in lab.members] == [[b"x", b"y"]] * 3

    def test_applied_by_includes_commands_received_in_a_snapshot(self) -> None:
        lab = lab_of(log_bytes=1000)
        behind = lab.others(lab.check_one_leader())[0]
        lab.crash(behind)
        commands = {lab.one(b"command %d" % number, by=2): b"command %d" % number for number in range(50)}
        lab.restart(behind)
        lab.until(lambda: lab.applied_by(behind) == commands, 10.0, "all of it is there")
        counts = lab.world.watch.counts
        assert counts["snapshot fetched"] > 0
        assert counts["application restored from a snapshot"] > 0
        assert lab.snapshot_index(behind) > 0

    def test_a_crashed_member_returns_empty_answers(self) -> None:
        lab = lab_of()
        lab.one(by=3)
        lab.crash(0)
        assert lab.down == {0}
        assert (lab.start(0, b"x"), lab.state_of(0), lab.applied_by(0), lab.snapshot_index(0)) == (None, None, {}, 0)
        lab.restart(0)
        assert lab.down == set()
        lab.one(by=3)

    def test_log_bytes_grows_by_the_size_of_a_command(self) -> None:
        lab = lab_of()
        before_bytes = lab.log_bytes()
        lab.one(b"x" * 5000, by=3)
        assert before_bytes + 5000 < lab.log_bytes() < before_bytes + 6000


class TestLimits:
    def test_check_one_leader_fails_after_five_seconds_in_total(self, monkeypatch: pytest.MonkeyPatch) -> None:
        lab = lab_of()
        monkeypatch.setattr(lab, "leaders", lambda: {1: [0], 2: [1]} if lab.now_s() > 4.0 else {})
        with pytest.raises(AssertionError, match="not within 5 s: one leads"):
            lab.check_one_leader()
        assert lab.now_s() < 5.1

    def test_a_heal_that_brings_no_agreement_within_two_seconds_fails(self) -> None:
        lab = lab_of()
        lab.one(by=3)
        lab.crash(0, 1)
        before_s = lab.now_s()
        with pytest.raises(AssertionError, match="within 2 s"):
            lab.heal()
        assert lab.now_s() < before_s + 2.1

    def test_offer_to_all_reaches_a_disconnected_leader(self) -> None:
        lab = lab_of()
        lab.one(by=3)
        leader = lab.check_one_leader()
        lab.disconnect(leader)
        before = lab.log_bytes()
        assert lab.offer_to_all(b"x" * 1000) is None
        lab.sleep(0.01)
        assert lab.log_bytes() > before + 1000

    def test_a_row_of_snapshots_fails_where_none_is_taken(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(SimLab, "save_snapshots", lambda _: None)
        monkeypatch.setattr(rows_snapshots, "LOG_BYTES", 1 << 20)
        with pytest.raises(WorldFailed, match="in 0 of 4 rounds a snapshot was fetched"):
            play_row(Row(rows_snapshots.snapshot_install, size=3), 1)


class TestLinks:
    def test_a_link_is_cut_in_its_direction_alone(self) -> None:
        lab = lab_of()
        leader = lab.check_one_leader()
        deaf, _ = lab.others(leader)
        lab.set_links({(leader, deaf)})
        lab.sleep(0.01)  # what was under way has arrived
        index = lab.start(leader, b"x")
        assert index is not None
        lab.sleep(BEATS_S)
        assert (index in lab.applied_by(deaf), lab.committed(index)) == (False, 2)
        rows = [row for row in lab.world.plan.counts() if row["cut"]]
        assert {(row["src"], row["dst"]) for row in rows} == {(leader + 1, deaf + 1)}

    def test_a_disconnected_member_catches_up_after_connect(self) -> None:
        lab = lab_of()
        lab.one(by=3)
        alone = lab.others(lab.check_one_leader())[0]
        lab.disconnect(alone)
        index = lab.one(by=2)
        lab.sleep(BEATS_S)
        assert index not in lab.applied_by(alone)
        lab.connect(alone)
        lab.until(lambda: index in lab.applied_by(alone), 5.0, "it has caught up")

    def test_a_profile_stays_while_links_change(self) -> None:
        lab = lab_of()
        lab.set_network(unreliable=True, long_reordering=True)
        lab.disconnect(0)
        lab.connect(0)
        assert {rule.profile for rule in lab.world.plan.rules} == {"unreliable", "long_reordering", "long_delays"}
        lab.set_network(unreliable=False, long_reordering=False)
        assert {rule.profile for rule in lab.world.plan.rules} == {"long_delays"}

    def test_calls_and_their_bytes_are_counted(self) -> None:
        lab = lab_of()
        lab.one(by=3)
        calls, size_bytes = lab.rpc_count(), lab.rpc_bytes()
        lab.sleep(BEATS_S)
        assert 4 <= lab.rpc_count() - calls <= 10, "two followers, a heartbeat in 150 ms"
        size_bytes = lab.rpc_bytes()
        lab.one(b"x" * 5000, by=3)
        assert 10_000 < lab.rpc_bytes() - size_bytes < 12_000
