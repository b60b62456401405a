"""Collects the catalogue's tests ("rows") from all rows_*.py modules into `ALL_ROWS`."""

from __future__ import annotations

from importlib import import_module
from pathlib import Path
from typing import Final

from tests.support.catalogue.row import Row, rows

ALL_ROWS: Final[tuple[Row, ...]] = rows(
    *(
        row
        for path in sorted(Path(__file__).parent.glob("rows_*.py"))
        for row in import_module(f"{__package__}.{path.stem}").ROWS
    )
)


def row_named(name: str) -> Row:
    """Returns the row with this name."""
    for row in ALL_ROWS:
        if row.name == name:
            return row
    raise LookupError(f"there is no row {name!r}; there are {', '.join(row.name for row in ALL_ROWS)}")
