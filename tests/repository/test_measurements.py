"""The SQLite experiment still runs, and still shows that a flipped bit loses committed rows unnoticed."""

from __future__ import annotations

import re
import runpy
from pathlib import Path

import pytest

ADR = Path(__file__).resolve().parents[2] / "docs" / "internals" / "adr"
OUTPUT = re.compile(r"SQLite [\d.]+: (\d+) of 100 committed rows, integrity_check: ok")


def test_sqlite_loses_committed_rows_behind_a_flipped_bit_and_finds_nothing_wrong(
    capsys: pytest.CaptureFixture[str],
) -> None:
    runpy.run_path(str(ADR / "measure_sqlite.py"), run_name="__main__")
    now = OUTPUT.fullmatch(capsys.readouterr().out.strip())
    assert now is not None
    assert int(now[1]) < 100
