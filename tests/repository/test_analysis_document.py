"""docs/reference/runs.md explains every column and public function of the analysis, and its code examples run."""

from __future__ import annotations

import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from raft_actors import analysis, simulate
from raft_actors.recording.schema import FRAMES, Column, FrameSchema
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.repository.blocks import blocks

DOCUMENT = Path(__file__).resolve().parents[2] / "docs" / "reference" / "runs.md"
GUIDE = DOCUMENT.parents[1] / "guide" / "analysis.md"
MS = 1_000_000


def type_of(column: Column) -> str:
    """A column's type and unit as the document's tables have them."""
    return ("Int64" if column.is_member else column.kind.value) + (f", {column.unit}" if column.unit else "")


@pytest.mark.parametrize("frame", FRAMES.values(), ids=FRAMES)
def test_every_column_is_there_as_the_schema_has_it(frame: FrameSchema) -> None:
    """Names, types, units and values have to match. The wording of the explanation is free."""
    section = DOCUMENT.read_text().split(f"### `run.{frame.name}`")[1].split("\n#")[0]
    rows = re.findall(r"^\| `(\w+)` \| (.+?) \| (.+) \|$", section, re.MULTILINE)
    assert [row[:2] for row in rows] == [(column.name, type_of(column)) for column in frame.columns]
    for (*_, explanation), column in zip(rows, frame.columns, strict=True):
        assert not column.values or explanation.endswith(f"({', '.join(column.values)})")


def test_every_public_name_is_explained() -> None:
    first_cells = re.findall(r"^\| (.+?) \|", DOCUMENT.read_text(), re.MULTILINE)
    explained = set(re.findall(r"`(\w+)", " ".join(first_cells)))
    assert {name for name in analysis.__all__ if not name.startswith("_")} <= explained


def test_every_column_of_an_answer_is_explained(tmp_path: Path) -> None:
    """Except the grouping columns, and the percentiles that the page gives as a range."""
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
        "rpc_latency": analysis.rpc_latency(run.rpcs, "src").drop(
            columns=["src", "p90_ms", "p95_ms", "p99_ms", "p99.9_ms"]
        ),
        "batch_sizes": analysis.batch_sizes(run.rpcs),
        "call_times": analysis.call_times(run, "method").drop(columns="method"),
        "attribute_writes": analysis.attribute_writes(run),
        "actor_crashes": analysis.actor_crashes(run),
        "compare": analysis.compare(run, run).drop(columns="op"),
    }
    sections = DOCUMENT.read_text().split("\n#")
    (overview,) = (each for each in sections if "\n| answer of | columns |" in each)
    explained = dict(re.findall(r"^\| `(\w+)` \| (.*) \|$", overview, re.MULTILINE))
    for section in sections:  # an answer with many columns has a table of its own
        if heading := re.match(r"#+ Columns of `(\w+)`", section):
            explained[heading[1]] = " ".join(re.findall(r"^\| (.+?) \|", section, re.MULTILINE))
    assert {name: set(re.findall("`([^`]+)`", text)) - {"summary"} for name, text in explained.items()} == {
        name: set(answer.columns) for name, answer in answers.items()
    }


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
    for block in (blocks(GUIDE, "python"), blocks(DOCUMENT, "python")):
        exec(block, names)
    assert (tmp_path / "run.png").stat().st_size > 10_000
    assert set(names["size"]["log_bytes"]) == {100}
    with simulate() as sim:
        sim.gather(sim.task(names["drive"], sim.connect(), 5))
    assert sim.run.ops["t_intended"].count() == 5
