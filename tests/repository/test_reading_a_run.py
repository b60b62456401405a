"""The guide's way to read a run works on a run: here one of five operations, written as a recorder writes it.

Here:   the first Python block of docs/guide/analysing-a-run.md; test_analysis_document.py runs the others.
Never:  what a run holds (tests/unit/recording), what is made of it (tests/unit/analysis).
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from raft_actors.recording.writer import RunFacts, RunWriter

PAGE = Path(__file__).resolve().parents[2] / "docs" / "guide" / "analysing-a-run.md"
PLACEHOLDER = "runs/<the run's directory>"


def test_the_readmes_lines_print_latencies_by_operation_and_outcome(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (block,) = [each for each in re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL) if PLACEHOLDER in each]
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
    exec(block.replace(PLACEHOLDER, str(tmp_path / "run")), {})
    said = capsys.readouterr().out
    assert re.search(r"put +ok +5\.0 +7\.4 +7\.94", said), said  # four of them: 2, 4, 6 and 8 ms
    assert re.search(r"unknown +0\.0", said), said
