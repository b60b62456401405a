"""A simulated run in which many writes time out gets a verdict, and a fault that is planted in it is found."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import pytest

from benchmarks import timed_out_writes as runs
from raft_actors import analysis
from raft_actors.analysis import Judgement, Run
from raft_actors.analysis.checker import search
from raft_actors.recording.schema import Row
from tests.support.analysis.calls import append, get, history

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]

MEMORY_MB = 20
"""An exponential search exceeds this within a second."""


def recorded(path: Path, rows: list[Row], *, reveals_values: bool = True) -> Run:
    runs.record(path, deepcopy(rows), reveals_values=reveals_values)
    return analysis.load_run(path)


def test_twelve_appends_that_took_effect_but_timed_out_are_ok_with_values(tmp_path: Path) -> None:
    rows = runs.simulate_lone_client()
    run = recorded(tmp_path / "values", rows)
    older = replace(run, ops=run.ops.drop(columns="new_bytes", errors="ignore"))
    hashed = recorded(tmp_path / "hashes", rows, reveals_values=False)
    verdicts = [analysis.check_run(each, memory_budget_mb=MEMORY_MB) for each in (run, older, hashed)]
    assert [verdict.judgement for verdict in verdicts] == [Judgement.OK, Judgement.OK, Judgement.UNKNOWN]
    (reason,) = verdicts[2].reasons
    assert reason.startswith("12 writes of unknown outcome may make up for the size of a lost append")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["appends", "mixed"])
def test_a_true_run_is_ok_and_a_planted_fault_has_a_smallest_failing_prefix(tmp_path: Path, name: str) -> None:
    workload = runs.WORKLOADS[name]._replace(operations=400, key_count=1)
    rows = runs.simulate_faults(workload, seed=1, read_share=0.05)
    assert sum(row["status"] == "unknown" for row in rows) > 30
    for reveals_values in (True, False):
        run = recorded(tmp_path / str(reveals_values), rows, reveals_values=reveals_values)
        verdict = analysis.check_run(run, memory_budget_mb=MEMORY_MB)
        assert (bool(verdict), all(verdict.keys)) == (reveals_values, True)
    for fault in workload.faults:
        verdict = analysis.check_run(recorded(tmp_path / fault, runs.planted(rows, fault)), memory_budget_mb=MEMORY_MB)
        assert verdict.judgement is Judgement.ILLEGAL, fault
        assert [(each.is_smallest, len(each.failing) < len(rows)) for each in verdict.illegal] == [(True, True)]


def test_with_hashes_a_fault_that_the_sizes_reveal_has_a_smallest_failing_prefix(tmp_path: Path) -> None:
    rows = runs.simulate_faults(runs.WORKLOADS["appends, hasty"]._replace(operations=600), seed=1)
    assert sum(row["status"] == "unknown" for row in rows) > len(rows) / 5
    for fault in (runs.SHRUNK, runs.GROWN):
        run = recorded(tmp_path / fault, runs.planted(rows, fault), reveals_values=False)
        verdict = analysis.check_run(run, memory_budget_mb=MEMORY_MB // 4)
        assert (verdict.judgement, [each.is_smallest for each in verdict.illegal]) == (Judgement.ILLEGAL, [True]), fault


def test_in_a_prefix_a_guess_lets_a_write_that_returns_later_have_its_number(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other passes would find the prefix's order too, but not in time if the history is long."""
    for name in ("_refine", "_exact"):
        monkeypatch.setattr(search, name, search._guess_late)
    reads = [get(at, at + 5, "a", 1) for at in (20, 30, 40)]
    calls = history(append(0, 5, "x"), append(10, 100, "a", 1), *reads, get(110, 120, "aaa", 1))
    verdict = search.judge_key(calls, acknowledged={1})
    assert (verdict.judgement, verdict.is_smallest) == (Judgement.ILLEGAL, True)
