"""Tests the chaos campaign's table of segments, and its rules for when a run has covered too little (is "void")."""

from __future__ import annotations

from pathlib import Path

import pandas as pd
import pytest

from tests.campaigns.chaos.command import segments_of, why_void
from tests.support.campaigns import UnitResult
from tests.support.campaigns.state import RunState


def run_of(started: str, *answered: int) -> RunState:
    state = RunState(started=started, parameters={}, code="")
    for unit, count in enumerate(answered):
        state.add(unit, UnitResult(rows=({"segment": unit, "answered": count},)))
    return state


def test_a_resumed_run_replaces_its_earlier_rows(tmp_path: Path) -> None:
    path = tmp_path / "segments.csv"
    segments_of(run_of("first", 7), path)
    segments_of(run_of("second", 8), path)
    segments_of(run_of("second", 8, 9), path)
    assert pd.read_csv(path).to_numpy().tolist() == [["first", 0, 7], ["second", 0, 8], ["second", 1, 9]]


def test_a_run_without_segments_writes_nothing(tmp_path: Path) -> None:
    segments_of(run_of("first"), tmp_path / "segments.csv")
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize(
    ("minutes", "bites", "why"),
    [
        (60, 5, []),
        (60, 4, ["kill took effect 4 times"]),
        (20, 1, ["kill took effect 1 times"]),
        (12, 1, []),
        (12, 0, ["kill took effect 0 times"]),
        (10, 0, []),
    ],
)
def test_each_kind_of_fault_must_take_effect_five_times_an_hour(minutes: int, bites: int, why: list[str]) -> None:
    run = run_of("now")
    run.counters.update({"seconds": 60 * minutes, "answered": 3000 * minutes, "kill": bites})
    assert why_void(["kill"], run) == why


def test_fifty_operations_a_second_have_to_be_answered() -> None:
    run = run_of("now")
    run.counters.update({"seconds": 100, "answered": 4900})
    assert why_void([], run) == ["49.0 operations a second were answered"]
