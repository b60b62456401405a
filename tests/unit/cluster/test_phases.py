"""The phases that a start reports to `on_progress`."""

from __future__ import annotations

from typing import Any

from raft_actors.cluster.caller.lifecycle import _report
from raft_actors.cluster.keeper.plan import NOT_STARTED
from raft_actors.cluster.phases import CHECKING_ARCHIVE, RESTORING, STALLED_S, STARTING_MEMBERS, STOPPED, PhaseReporter


def test_a_report_is_not_repeated_and_a_phase_never_goes_back() -> None:
    reports: list[str] = []
    phases = PhaseReporter(reports.append)
    phases.report(CHECKING_ARCHIVE)
    phases.report(CHECKING_ARCHIVE)
    phases.report(RESTORING, "1 of 2 MiB")
    phases.report(CHECKING_ARCHIVE, "/archive belongs to owner 2")
    assert reports == [CHECKING_ARCHIVE, f"{RESTORING}: 1 of 2 MiB", f"{RESTORING}: /archive belongs to owner 2"]


def test_the_reasons_of_members_are_reported_only_while_the_start_is_stalled() -> None:
    reports: list[str] = []
    now_s = 0.0
    phases = PhaseReporter(reports.append, lambda: now_s)
    phases.report(STARTING_MEMBERS, "1 of 3 ready", reasons="member 2: not created yet")
    now_s = STALLED_S - 0.1
    phases.report(STARTING_MEMBERS, "1 of 3 ready", reasons="member 2: starting")
    now_s = STALLED_S
    phases.report(STARTING_MEMBERS, "1 of 3 ready", reasons="member 2: disk full")
    phases.report(STARTING_MEMBERS, "2 of 3 ready", reasons="member 2: disk full")
    assert reports == [
        "starting members: 1 of 3 ready",
        "starting members: 1 of 3 ready; member 2: disk full",
        "starting members: 2 of 3 ready",
    ]


def test_a_normal_start_of_ten_seconds_advises_nothing() -> None:
    reports: list[str] = []
    now_s = 0.0
    phases = PhaseReporter(reports.append, lambda: now_s)
    phases.report(STARTING_MEMBERS, "0 of 3 ready", reasons=NOT_STARTED)
    now_s = 10.0
    phases.report(STARTING_MEMBERS, "0 of 3 ready", reasons=NOT_STARTED)
    assert reports == ["starting members: 0 of 3 ready"]


def test_a_stopped_keeper_does_not_hide_the_phases_of_the_next_one() -> None:
    reports: list[str] = []
    reporter = PhaseReporter(reports.append)
    for phase in (CHECKING_ARCHIVE, STOPPED, RESTORING):
        progress: Any = {"phase": phase, "ready": (0, 3), "problem": None, "waiting_for": {}}
        _report(reporter, progress)
    assert reports == [CHECKING_ARCHIVE, RESTORING]
