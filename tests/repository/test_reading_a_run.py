"""The first example of docs/guide/analysis.md prints the right latencies for a run of five operations."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raft_actors.recording.writer import RunFacts, RunWriter

PAGE = Path(__file__).resolve().parents[2] / "docs" / "guide" / "analysis.md"
LOADING = 'load_run("runs")'


def test_the_example_prints_latencies_by_operation_and_outcome(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (block,) = [each for each in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL) if LOADING in each]
    with RunWriter(tmp_path / "run", RunFacts(cluster_size=3)) as writer:
        for number in range(5):
            row = {
                "op_id": f"{number}",
                "client": "c",
                "op": "put",
                "key": "k",
                "status": "ok" if number else "unknown",
            }
            writer.record("ops", row | {"t_invoke": number * 1_000_000, "t_return": number * 3_000_000})
    exec(block.replace(LOADING, f"load_run({str(tmp_path)!r})"), {})
    printed = capsys.readouterr().out
    assert re.search(r"put +ok +5\.0 +7\.4 +7\.94", printed), printed  # four of them: 2, 4, 6 and 8 ms
    assert re.search(r"unknown +0\.0", printed), printed
