"""A simulated run in which many writes time out gets a verdict, and a fault that is planted in it is found."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import replace
from pathlib import Path

import pytest

from raft_actors import analysis
from raft_actors.analysis import Judgement, Run
from raft_actors.recording.schema import Row
from tests.benchmarks import timed_out_writes as runs

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]

MEMORY_MB = 20
"""An exponential search exceeds this within a second."""


def recorded(path: Path, rows: list[Row], *, reveals_values: bool = True) -> Run:
    runs.record(path, deepcopy(rows), reveals_values=reveals_values)
    return analysis.load_run(path)


def test_twelve_appends_that_took_effect_but_timed_out_are_ok(tmp_path: Path) -> None:
    rows = runs.simulate_lone_client()
    run = recorded(tmp_path / "values", rows)
    older = replace(run, ops=run.ops.drop(columns="new_bytes", errors="ignore"))
    hashed = recorded(tmp_path / "hashes", rows, reveals_values=False)
    verdicts = [analysis.check_run(each, memory_budget_mb=MEMORY_MB) for each in (run, older, hashed)]
    assert [verdict.judgement for verdict in verdicts] == [Judgement.OK] * 3
    warnings = ["can pass, because 12 appends of unknown outcome" in " ".join(each.limits) for each in verdicts]
    assert warnings == [False, False, True]


@pytest.mark.parametrize("name", ["appends", "mixed"])
def test_a_true_run_is_ok_and_a_planted_fault_has_a_smallest_failing_prefix(tmp_path: Path, name: str) -> None:
    workload = runs.WORKLOADS[name]._replace(operations=400, key_count=1)
    rows = runs.simulate_faults(workload, seed=1, read_share=0.05)
    assert sum(row["status"] == "unknown" for row in rows) > 30
    for reveals_values in (True, False):
        run = recorded(tmp_path / str(reveals_values), rows, reveals_values=reveals_values)
        assert analysis.check_run(run, memory_budget_mb=MEMORY_MB)
    for fault in workload.faults:
        verdict = analysis.check_run(recorded(tmp_path / fault, runs.planted(rows, fault)), memory_budget_mb=MEMORY_MB)
        assert verdict.judgement is Judgement.ILLEGAL, fault
        assert [(each.is_smallest, len(each.failing) < len(rows)) for each in verdict.illegal] == [(True, True)]
