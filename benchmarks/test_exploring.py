"""The tables of the benchmark `explore` hide neither a missed bug nor a false alarm."""

from __future__ import annotations

from benchmarks.explore_tables import CORRECTED, TITLES, bug_rows, crash_rows
from benchmarks.searches import BUGS
from benchmarks.shapes.turns import Results
from tests.support.checkouts import HERE


def test_each_bug_has_a_title() -> None:
    assert list(TITLES) == list(BUGS)


def test_the_tables_show_a_miss_and_an_alarm() -> None:
    found, missed = {"cpu_s": 1.0, "runs": 3, "faults": 1}, {"cpu_s": 5.0}
    sides = {HERE: [found, found, missed], CORRECTED: [{"runs": 140.0, "alarms": 1}]}
    results: Results = {"bank": sides, "slot leak": sides, "a crash": sides}
    assert list(bug_rows(results)[-1].values()) == ["**all**", "4 of 6", "3", "1", "2 in 280 runs", "4.7"]
    assert [list(row.values()) for row in crash_rows(results)] == [["a crash", "2 of 3", "inf", "1 in 140 runs"]]
