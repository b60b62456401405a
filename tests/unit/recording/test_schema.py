"""The schema of recorded runs: each row is validated against the columns of its frame (table) before it is written."""

from __future__ import annotations

import ast
from pathlib import Path
from typing import Any

import pytest

from raft_actors.recording.columns import columns_of
from raft_actors.recording.schema import FRAMES, WRITE_OPS, ColumnType, FrameSchema, Row

OP: Row = {"op_id": "1", "client": "c1", "op": "put", "status": "ok", "t_invoke": 5}


def validation_error(frame: FrameSchema, row: Any) -> str | None:
    try:
        columns_of(frame, [OP, row, OP] if frame.name == "ops" else [row])
    except ValueError as fault:
        return str(fault)
    return None


class TestARowFitsItsFrame:
    def test_columns_that_may_be_null_may_be_left_out_or_none(self) -> None:
        assert validation_error(FRAMES["ops"], OP) is None
        assert validation_error(FRAMES["ops"], OP | {"t_return": None, "term": None, "latency_ms": None}) is None

    def test_every_column_takes_a_value_of_its_kind(self) -> None:
        samples: dict[ColumnType, Any] = {
            ColumnType.INT: 7,
            ColumnType.NULLABLE_INT: 7,
            ColumnType.FLOAT: 0.5,
            ColumnType.FLAG: True,
            ColumnType.TEXT: "x",
            ColumnType.NAME: 3,
            ColumnType.DETAILS: {"term": 1},
        }
        for frame in FRAMES.values():
            row = {c.key: c.values[0] if c.values else samples[c.kind] for c in frame.columns}
            assert validation_error(frame, row) is None

    @pytest.mark.parametrize("missing", sorted(OP))
    def test_a_required_column_that_is_missing_is_named(self, missing: str) -> None:
        fault = validation_error(FRAMES["ops"], {name: value for name, value in OP.items() if name != missing})
        assert fault is not None
        assert repr(missing) in fault

    @pytest.mark.parametrize(
        ("column", "value"),
        [
            ("t_invoke", 1.5),
            ("t_invoke", True),
            ("t_invoke", "5"),
            ("t_invoke", 2**63),
            ("status", "fail"),
            ("status", ["ok"]),
            ("latency_ms", float("nan")),
            ("latency_ms", "1"),
            ("key", b"bytes"),
            ("key", "\ud800"),
            ("op_id", None),
            ("found", 1),
            ("consistency", "eventual"),
            ("parts", [1]),
        ],
    )
    def test_a_value_of_another_type_is_named(self, column: str, value: object) -> None:
        fault = validation_error(FRAMES["ops"], OP | {column: value})
        assert fault is not None
        assert repr(column) in fault

    def test_an_unknown_column_is_named(self) -> None:
        assert (
            validation_error(FRAMES["ops"], OP | {"colour": "red"})
            == "unknown column 'colour' in a recorded row: use only the columns in docs/guide/analysis.md#columns"
        )

    def test_a_row_must_be_a_dict(self) -> None:
        assert validation_error(FRAMES["ops"], [1]) == "a recorded row must be a dict, got list"


class TestTheSchemaDescribesItself:
    def test_every_column_says_what_it_means_and_every_number_its_unit(self) -> None:
        for frame in FRAMES.values():
            assert frame.clock in frame.column_names
            for column in frame.columns:
                assert column.meaning, (frame.name, column.name)
                assert column.unit or column.kind is not ColumnType.FLOAT, (frame.name, column.name)


def test_operations_that_go_through_the_log_are_known_as_writes() -> None:
    """Otherwise a run of only locks and queues would seem to have no writes."""
    writes = {"submit"}  # the write operation of a custom state machine
    files = (Path(__file__).parents[3] / "kv" / "protocol").glob("*requests.py")
    for node in (node for file in files for node in ast.walk(ast.parse(file.read_text()))):
        match node:
            case ast.Call(func=ast.Name("StoreRequest"), args=[ast.Constant(str(name)), _, _, *rest]):
                if not rest or ast.unparse(rest[0]) == "None":  # a read has its consistency in this argument
                    writes.add(name)
    assert writes == WRITE_OPS
