"""Builds a run's dataframes (*frames*) from Arrow arrays: gives each column its dtype, and sorts the rows by time.

    JSON lines, rows  -> FrameBuilder -+
                                       +-> an Arrow array for each column -> build_frame -> the frame
    a Parquet file    -> parquet.py ---+

A Python object for each cell would take several times the memory of the finished frame. So `FrameBuilder` holds only
one *piece* of rows as objects, and the earlier pieces as arrays. load.py reads and validates the JSON lines.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Sequence
from functools import cache, lru_cache
from typing import Any, Final

import numpy as np
import pandas as pd
import pyarrow as pa

from raft_actors.errors import RunError
from raft_actors.recording.columns import Columns
from raft_actors.recording.schema import ABANDONED, CALL_PHASES, FRAMES, Column, ColumnType, FrameSchema

UTC_NS: Final = pd.DatetimeTZDtype("ns", "UTC")
STRING: Final[Any] = pd.StringDtype()
TEXT: Final = pa.large_string()
NAMES: Final = pa.dictionary(pa.int32(), TEXT)
ARROW_TYPES: Final = {
    ColumnType.INT: pa.int64(),
    ColumnType.NULLABLE_INT: pa.int64(),
    ColumnType.FLOAT: pa.float64(),
    ColumnType.FLAG: pa.bool_(),
    ColumnType.TEXT: TEXT,
    ColumnType.NAME: TEXT,
    ColumnType.DETAILS: TEXT,
}
MEMBER: Final = re.compile(r"0|[1-9][0-9]{0,17}")
"""Matches a member's number, as opposed to the name of another process."""
PIECE_ROWS: Final = 10_000
"""A piece ends with the first line that brings it to this many rows."""
CUT_SHORT_NS: Final = 250_000_000
"""An operation that has waited this long when its client ends is a failure."""


class NodeNames(pd.Categorical):
    """A column with the members' numbers beside the names of other processes. Arrow has no type for such a mix, so
    `to_parquet` and its like get all of them as text, as in a run's own files."""

    def __arrow_array__(self, type: Any = None) -> Any:
        names = pa.array([str(name) for name in self.categories], TEXT)
        return pa.DictionaryArray.from_arrays(pa.array(self.codes, mask=self.codes < 0), names)


def exportable(frame: pd.DataFrame) -> pd.DataFrame:
    """Makes the frame's columns of nodes `NodeNames` again, after pandas has joined or grouped them."""
    for name, dtype in frame.dtypes.items():
        if isinstance(dtype, pd.CategoricalDtype) and dtype.categories.inferred_type == "mixed-integer":
            frame[name] = NodeNames(frame[name])
    return frame


class FrameBuilder:
    """Builds a dataframe from rows, which it converts to arrays a piece at a time."""

    def __init__(self, frame: FrameSchema) -> None:
        self.row_count = 0
        self._frame = frame
        self._arrays: dict[str, list[Any]] = {column.key: [] for column in frame.columns}
        self._piece: Columns = {}
        self._piece_count = 0

    def add(self, columns: Columns) -> None:
        """Adds rows, as `columns_in` or `columns_of` has returned them. Ignores columns that the frame lacks."""
        row_count = len(next(iter(columns.values()), ()))
        # The rows may lack some columns. None pads all columns to the same length.
        for key in (columns.keys() & self._arrays.keys()) - self._piece.keys():
            self._piece[key] = [None] * self._piece_count
        for key, values in self._piece.items():
            values += columns.get(key) or [None] * row_count
        self.row_count += row_count
        self._piece_count += row_count
        if self._piece_count >= PIECE_ROWS:
            self._end_piece()

    def build(self, utc_start_ns: int) -> pd.DataFrame:
        """Returns the frame, and empties the builder as it goes: a run may fill half the memory."""
        if not self.row_count:
            return _empty_frame(self._frame).copy()
        self._end_piece()
        return build_frame(self._frame, self._pop, utc_start_ns)

    def _end_piece(self) -> None:
        nulls = pa.nulls(self._piece_count)  # without a type, they take no memory
        for column in self._frame.columns:
            values = self._piece.pop(column.key, None)
            self._arrays[column.key].append(typed(column, _to_arrow(column, values)) if values else nulls)
        self._piece_count = 0

    def _pop(self, column: Column) -> Any:
        pieces = self._arrays.pop(column.key)
        kind = next((each.type for each in pieces if each.null_count < len(each)), pa.null())
        return pa.chunked_array([each if each.type == kind else pa.nulls(len(each), kind) for each in pieces], kind)


@lru_cache(maxsize=2 * len(FRAMES))
def _empty_frame(frame: FrameSchema) -> pd.DataFrame:
    """Built once and then copied, because most runs have several empty frames."""
    return build_frame(frame, lambda _: pa.nulls(0), 0)


def _to_arrow(column: Column, values: list[Any]) -> Any:
    try:
        return pa.array(values, pa.int64() if column.is_node else ARROW_TYPES[column.kind])
    except TypeError, ValueError:  # dicts, numbers among names, or an int that no float holds exactly
        convert: Any = {ColumnType.DETAILS: json.dumps, ColumnType.FLOAT: float}.get(column.kind, str)
        return pa.array([None if each is None else convert(each) for each in values], ARROW_TYPES[column.kind])


def typed(column: Column, values: Any) -> Any:
    """Returns an Arrow array with the type that `build_frame` expects. Raises what Arrow's `cast` raises."""
    if values.null_count == len(values):
        return pa.nulls(len(values))
    kind = ARROW_TYPES[column.kind]
    if column.kind is ColumnType.NAME:
        values, kind = values.dictionary_encode(), NAMES
    return values if values.type == kind else values.cast(kind)


def build_frame(frame: FrameSchema, read: Callable[[Column], Any], utc_start_ns: int) -> pd.DataFrame:
    """Sorts the rows by time and adds the computed values: `time`, and durations that the rows leave out.

    Rows with equal times keep the order in which they were written. `read` returns a column as a chunked array from
    `typed`. It is called once for each column, so that only one column at a time is in memory twice.
    """
    clock = next(column for column in frame.columns if column.name == frame.clock)
    times = _to_pandas(clock, read(clock))
    order = None if (times[:-1] <= times[1:]).all() else np.argsort(times, kind="stable")
    if order is not None:
        times = times[order]
    columns = {}
    for column in frame.columns:
        columns[column.name] = times if column is clock else _to_pandas(column, read(column), order)
        if len(times) > 10 * PIECE_ROWS:
            pa.default_memory_pool().release_unused()  # NumPy cannot reuse the memory that Arrow has freed
    if frame.name in ("ops", "spans"):
        _fill_latencies(columns)
    columns["time"] = pd.DatetimeIndex(times + int(utc_start_ns), dtype=UTC_NS, copy=False).array
    loaded = pd.DataFrame(columns, copy=False)
    if frame.name == "ops" and (rows := _cut_short(loaded)) is not None:
        loaded.loc[rows, "latency_ms"] = np.nan
    if frame.name == "calls":
        loaded["total_ms"] = loaded[list(CALL_PHASES)].sum(axis="columns", min_count=1).round(3)
    return loaded


def _fill_latencies(ops: dict[str, Any]) -> None:
    invoked, returned, due = ops["t_invoke"], ops["t_return"], ops["t_intended"]
    if (returned < invoked).any():
        raise RunError(
            "the frame ops has an operation that returned before it was invoked (t_return < t_invoke): record "
            "both timestamps with the same clock"
        )
    if (is_missing := np.isnan(ops["latency_ms"]) & ~returned.isna()).any():
        since = np.where(due.isna(), invoked, due.to_numpy("int64", na_value=0))
        np.divide(returned.to_numpy("int64", na_value=0) - since, 1e6, out=ops["latency_ms"], where=is_missing)


def _cut_short(ops: pd.DataFrame) -> pd.Series[bool] | None:
    """Marks the operations that had only just begun when their client ended. Their latency is not known.

    This is decided here, because a frame that a user has filtered no longer shows a client's last invocation.
    """
    if "error" not in ops or not (is_abandoned := ops["error"].isin(ABANDONED)).any():
        return None
    last_invoked_ns = ops.groupby("client")["t_invoke"].transform("max")
    is_brief = ops["t_return"] - ops["t_invoke"] < CUT_SHORT_NS
    return (is_abandoned & is_brief & (last_invoked_ns <= ops["t_return"])).fillna(False).astype(bool)


def _to_pandas(column: Column, values: Any, order: Any = None) -> Any:
    """Returns a writable array with the column's dtype. `order` lists the rows, unless they are sorted already."""
    if values.null_count == len(values):
        return _nulls(column, len(values))
    if order is not None:
        values = pa.chunked_array([values.combine_chunks()])  # frees the pieces before `take` makes another copy
        values = values.take(order)
    match column.kind:
        case ColumnType.NAME:
            return _names(column, values.combine_chunks())
        case ColumnType.TEXT | ColumnType.DETAILS:
            return STRING.__from_arrow__(values)
        case ColumnType.NULLABLE_INT:
            return pd.arrays.IntegerArray(*_with_mask(values, 0))
        case ColumnType.FLAG:
            return pd.arrays.BooleanArray(*_with_mask(values, False))
        case ColumnType.INT | ColumnType.FLOAT:
            return _to_numpy(values)


def _to_numpy(values: Any) -> Any:
    array = values.to_numpy(zero_copy_only=False)
    return array if array.flags.writeable else array.copy()


def _with_mask(values: Any, filler: int) -> tuple[Any, Any]:
    """Returns the values with `filler` for each null, and where those are."""
    if not values.null_count:
        return _to_numpy(values), np.zeros(len(values), "bool")
    return _to_numpy(values.fill_null(filler)), _to_numpy(values.is_null())


def _nulls(column: Column, count: int) -> Any:
    """Many columns of a run have only nulls. They use `np.zeros`, which takes no memory until it is written."""
    match ColumnType.NULLABLE_INT if column.is_member else column.kind:
        case ColumnType.NAME:
            return pd.Categorical.from_codes(np.full(count, -1, "int8"), dtype=_declared_dtype(column), validate=False)
        case ColumnType.TEXT | ColumnType.DETAILS:
            validity = offsets = characters = pa.py_buffer(np.zeros(count + 1, "int64"))
            return STRING.__from_arrow__(pa.Array.from_buffers(TEXT, count, [validity, offsets, characters], count))
        case ColumnType.NULLABLE_INT:
            return pd.arrays.IntegerArray(np.zeros(count, "int64"), np.ones(count, "bool"))
        case ColumnType.FLAG:
            return pd.arrays.BooleanArray(np.zeros(count, "bool"), np.ones(count, "bool"))
        case ColumnType.FLOAT:
            return np.full(count, np.nan)
        case ColumnType.INT:  # never null, so the frame has no rows
            return np.zeros(count, "int64")


def _names(column: Column, values: Any) -> Any:
    """Converts a dictionary array: each name once, and not each row.

    The members' numbers, which files hold as text, become the ints that they are everywhere else. A column that only
    names members becomes Int64. Any other becomes categorical: members by their numbers, then the other names.
    """
    names = values.dictionary.to_numpy(zero_copy_only=False).tolist()
    if column.is_node:
        names = [int(name) if MEMBER.fullmatch(name) else name for name in names]
    indexes, is_null = _with_mask(values.indices, len(names))
    # A file's dictionary may have names that no row uses.
    used = column.values or [names[index] for index in values.indices.unique().to_pylist() if index is not None]
    if column.is_member and all(isinstance(name, int) for name in used):
        numbers = np.array([name if isinstance(name, int) else 0 for name in (*names, None)], "int64")
        return pd.arrays.IntegerArray(numbers[indexes], is_null)
    categories = column.values or sorted(used, key=lambda name: (isinstance(name, str), name))
    code_of = {name: code for code, name in enumerate(categories)}
    codes = np.array([code_of.get(name, -1) for name in (*names, None)], np.min_scalar_type(-len(categories)))
    dtype = _declared_dtype(column) if column.values else _categorical_dtype(column, categories)
    kind: Any = NodeNames if column.is_node else pd.Categorical
    return kind.from_codes(codes[indexes], dtype=dtype, validate=False)


def _categorical_dtype(column: Column, names: Sequence[int | str]) -> pd.CategoricalDtype:
    return pd.CategoricalDtype(pd.Index(names, dtype=object if column.is_node else STRING))


@cache
def _declared_dtype(column: Column) -> pd.CategoricalDtype:
    """The dtype with the values that the schema lists, if any."""
    return _categorical_dtype(column, column.values)
