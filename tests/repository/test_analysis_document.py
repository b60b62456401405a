"""The analysis explains every column of its answers, and the code examples of docs/guide/analysis.md run."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from raft_actors import analysis, simulate
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.repository.blocks import DOCS, blocks

GUIDE = DOCS / "guide" / "analysis.md"
MS = 1_000_000


def test_every_column_of_an_answer_is_explained(tmp_path: Path) -> None:
    """In the function's docstring. Except the grouping columns, and the percentiles, which it gives as a range."""
    RunWriter(tmp_path / "run", RunFacts(cluster_size=3)).close()
    run = analysis.load_run(tmp_path / "run")
    answers = {
        "summary": analysis.summary(run.ops, "client").drop(columns="client"),
        "explain": analysis.explain(run),
        "percentiles": analysis.percentiles(run.ops),
        "ecdf": analysis.ecdf(run.ops, "client").drop(columns="client"),
        "unavailability": analysis.unavailability(run),
        "leader_gaps": analysis.leader_gaps(run.ops, run.events),
        "elections": analysis.elections(run.events),
        "replication_lag": analysis.replication_lag(run.samples),
        "rpc_latency": analysis.rpc_latency(run.rpcs, "src").drop(columns="src"),
        "batch_sizes": analysis.batch_sizes(run.rpcs),
        "call_times": analysis.call_times(run, "method").drop(columns="method"),
        "attribute_writes": analysis.attribute_writes(run),
        "actor_crashes": analysis.actor_crashes(run),
        "compare": analysis.compare(run, run).drop(columns="op"),
    }
    unexplained = [
        f"{name}: {column}"
        for name, answer in answers.items()
        for column in answer.columns
        if not re.match(r"p\d\d", column) and not re.search(rf"\b{column}\b", getattr(analysis, name).__doc__)
    ]
    assert unexplained == []


@pytest.mark.long
def test_the_code_examples_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    with RunWriter(tmp_path / "runs" / "one", RunFacts(cluster_size=3)) as writer:
        for number in range(200):
            asked = {"op_id": f"{number}", "client": "c", "op": "put", "key": "k", "status": "ok", "leader": "0"}
            writer.record("ops", asked | {"t_invoke": number * 9 * MS, "t_return": (number * 9 + 2) * MS})
        writer.record("samples", {"member": "0", "time": 0, "log_bytes": 100})
        writer.record("faults", {"fault_id": "f1", "kind": "kill", "target": "0", "t_start": 900 * MS})
    shutil.copytree(tmp_path / "runs" / "one", tmp_path / "runs" / "two")
    names: dict[str, Any] = {}
    exec(blocks(GUIDE, "python"), names)
    assert (tmp_path / "run.png").stat().st_size > 10_000
    assert set(names["size"]["log_bytes"]) == {100}
    with simulate() as sim:
        sim.gather(sim.task(names["drive"], sim.connect(), 5))
    assert sim.run.ops["t_intended"].count() == 5
