"""The manual's transfers, on a store in memory. tests/integration/cluster/test_programs.py kills the program on Ray."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.repository.blocks import DOCS

PROGRAM = DOCS / "examples" / "transfers.py"

pytestmark = pytest.mark.usefixtures("kv_store")


def result_of(calls: Any) -> Any:
    return [each.result() for each in calls] if isinstance(calls, list) else calls.result()


def run(balance: int) -> list[str]:
    """Runs the program without Ray and without its pauses, with this opening balance. Returns its lines."""
    source, lines = PROGRAM.read_text(), list[str]()
    for old, new in [("import ray\n", ""), ("time.sleep(0.05)", ""), ("balance = 1000", f"balance = {balance}")]:
        assert old in source
        source = source.replace(old, new)
    names = {
        "__name__": "__main__",
        "ray": SimpleNamespace(init=lambda: None, get=result_of),
        "print": lambda *values: lines.append(" ".join(map(str, values))),
    }
    exec(source, names)
    return lines


def test_a_refused_transfer_neither_ends_the_run_nor_is_made_by_the_next_run() -> None:
    *first, balances = run(20)
    assert any(line.endswith("refused") for line in first)
    assert balances.endswith("sum 80")
    assert run(20)[-2:] == ["0 made, 60 skipped", balances]
