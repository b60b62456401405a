"""The picture of what makes a put dearer: each panel shows its own sizes."""

from __future__ import annotations

from pathlib import Path

from tests.benchmarks.costs import COLUMNS, GROWING, draw


def test_a_picture_is_drawn_of_the_rows_that_the_table_shows(tmp_path: Path) -> None:
    rows = [
        dict(zip(COLUMNS, (grows, size, 5.0, 9_000 + size, 4_000, 100 + size), strict=True))
        for grows, sizes in GROWING.items()
        for size in sizes
    ]
    draw(rows, tmp_path / "costs.png")
    assert (tmp_path / "costs.png").read_bytes().startswith(b"\x89PNG")
