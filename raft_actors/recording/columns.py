"""Validates recorded rows and encodes them as JSON lines in columnar form; also decodes such lines.

The rows `{"a": 1}` and `{"a": 2}` become the column `"a": [1, 2]`. A *frame* is one table of a recording (a *run*), as
schema.py defines it. Recorders encode with `lines_of`, and analysis/load.py decodes with `columns_in`.

The code works per column, not per value. Checking and writing rows one by one takes three times as long, and competes
with the work being measured.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from itertools import batched
from typing import Any, Final, NamedTuple, TypeAlias

from raft_actors.recording.schema import FRAMES, FrameSchema, Row, column_fault

Columns: TypeAlias = dict[str, list[Any]]
"""Values by the column's name in a row, all of one length. A column without any value is left out."""

LINE_ROWS_MAX: Final = 1_000
"""Maximum number of rows in one line. A truncated line is lost."""


class Lines(NamedTuple):
    """Rows encoded as JSON lines."""

    data: bytes
    row_count: int
    malformed_count: int
    """Rows that do not fit the schema, and are left out."""
    first_malformed: str | None
    """What is wrong with the first of them."""


def columns_of(frame: FrameSchema, rows: Sequence[Row]) -> Columns:
    """Converts rows to validated columns. Raises ValueError, describing the fault, if a row is malformed."""
    if other := next((kind for kind in set(map(type, rows)) if kind is not dict), None):
        raise ValueError(f"a recorded row must be a dict, got {other.__name__}")
    names = set().union(*rows)
    columns: Columns = {}
    for column in frame.columns:
        key = column.key
        if key in names or (column.required and rows):
            values = [row.get(key) for row in rows]
            if (fault := column_fault(column, values)) is not None:
                raise ValueError(fault)
            if values[0] is not None or values.count(None) < len(values):
                columns[key] = values
            names.discard(key)
    if names:
        raise ValueError(
            f"unknown column {min(names, key=repr)!r:.80} in a recorded row: "
            "use only the columns in docs/guide/analysis.md#columns"
        )
    return columns


def lines_of(frame_name: str, rows: Sequence[Row]) -> Lines:
    """All rows that fit the schema, as the lines of a frame's file."""
    lines: list[bytes] = []
    faults: list[str] = []
    for some in batched(rows, LINE_ROWS_MAX, strict=False):
        try:
            lines.append(_line(frame_name, some))
        except _MALFORMED:  # find the malformed rows one by one, and keep the others
            fitting = []
            for row in some:
                try:
                    _line(frame_name, [row])
                    fitting.append(row)
                except _MALFORMED as fault:
                    faults.append(f"{frame_name}: {fault}")
            if fitting:
                lines.append(_line(frame_name, fitting))
    return Lines(b"".join(lines), len(rows) - len(faults), len(faults), faults[0] if faults else None)


_MALFORMED: Final = (TypeError, ValueError, RecursionError)
"""Errors raised for a row that violates the schema, or whose `details` (which have no schema) cannot be encoded."""


def _line(frame_name: str, rows: Sequence[Row]) -> bytes:
    frame = FRAMES.get(frame_name)
    if frame is None:
        raise ValueError(f"there is no frame of this name in a recorded run: use one of {sorted(FRAMES)}")
    return json.dumps(columns_of(frame, rows), separators=(",", ":"), allow_nan=False).encode("ascii") + b"\n"


def columns_in(frame: FrameSchema, found: object) -> Columns:
    """Validates a line's parsed JSON and returns its columns. Raises ValueError, describing the fault."""
    if type(found) is not dict or any(type(values) is not list for values in found.values()):
        raise ValueError("a line of a recorded run must be a JSON object with one list for each column")
    if len({len(values) for values in found.values()}) > 1:
        raise ValueError("the line has columns of different lengths: each column must have one value for each row")
    known = {column.key: column for column in frame.columns}
    if unknown := found.keys() - known.keys():
        raise ValueError(
            f"unknown column {min(unknown)!r:.80}: read the run with the version of raft-actors that recorded it"
        )
    for key, column in known.items():
        if (key in found or column.required) and (fault := column_fault(column, found.get(key, (None,)))):
            raise ValueError(fault)
    return found
