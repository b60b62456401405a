"""Converts a run's `ops` into a history in the form of NumPy arrays, for by_version_fast.py and verifier.py.

history.py defines which calls a row stands for, and converts any row, one at a time. Most rows of a large run are
*simple*: acknowledged operations on one key, without a lease or an expiry. Those are converted here, column by column.
So an unusual row costs only its own conversion.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, TypeAlias

import numpy as np
import pandas as pd

from raft_actors.analysis.checker.deadline import CheckDeadline
from raft_actors.analysis.checker.history import (
    KEYED,
    UNSEEN,
    Call,
    Deleted,
    Found,
    Mismatch,
    Op,
    Outcome,
    Written,
    iter_calls,
    unnamed_reads,
    unnamed_writes,
)
from raft_actors.analysis.frames import rows_with
from raft_actors.recording.schema import INT64_MAX, OPS, ColumnType

COLUMNS: Final = (
    *("op_id", "client", "op", "key", "status", "t_invoke", "t_return", "version", "error"),
    *("value", "found", "if_version", "consistency", "parts", "scanned", "conditions", "leased", "expires"),
    *("otherwise", "lifetimes_ms"),
)
"""The columns of `ops` that a history needs."""

Array: TypeAlias = Any
"""A one-dimensional NumPy array. It is `Any`, because type checkers cannot follow most NumPy expressions."""

READ, PUT, APPEND, DELETE = range(4)
"""The effects of a call. A rejected write is a read, and so is a delete that found nothing."""
ANY_VERSION: Final = -1
NO_VERSION: Final = -2
"""No key has this version, so no order is valid if a call requires it. It marks a call that the table cannot express,
such as a rejection for a wrong type, or an answer that contradicts itself."""
UNRECORDED: Final = -1

_EFFECTS: Final = {"get": READ, "put": PUT, "add": PUT, "append": APPEND, "delete": DELETE}
_JSON_COLUMNS: Final = {each.name for each in OPS.columns if each.kind is ColumnType.DETAILS}
_FAILED_CONDITION: Final = Mismatch(current=None)
_PIECE_ROWS: Final = 10_000


@dataclass(frozen=True, slots=True, kw_only=True)
class CallTable:
    """A history. Each array has one element for each call."""

    operations: Array
    """The index of each call's operation. The calls of an atomic operation, such as `put_many`, have the same index."""
    keys: Array
    """An index into `key_names`."""
    effects: Array
    required: Array
    """The version that the key had before the call, by its result or its condition. 0: missing; or `ANY_VERSION`."""
    refuted: Array
    """A version that the key did not have, because the call's condition has failed; or `NO_VERSION`."""
    numbers: Array
    """The write number of an acknowledged write; 0 for any other call."""
    values: Array
    """What was put, appended or read: an index into `fingerprints`, or `UNRECORDED`."""
    invoked: Array
    returned: Array
    """`INT64_MAX` for an open call."""
    is_open: Array
    """Whether the call has no result, and so need not have happened. A call that surely did not is an open read."""
    key_names: pd.Index[str]
    fingerprints: pd.Index[str]
    unnamed_write_count: int
    unnamed_read_count: int
    """The operations that are left out because their rows name no keys."""


def rows_of(ops: pd.DataFrame, columns: Sequence[str] = COLUMNS) -> Iterator[dict[str, Any]]:
    """Yields the rows of a frame as they were recorded: None for what is missing, a dict for details."""
    for start in range(0, len(ops), _PIECE_ROWS):
        piece = ops.iloc[start : start + _PIECE_ROWS]
        cells = {name: objects_of(piece[name]) for name in columns}
        for name in _JSON_COLUMNS.intersection(columns):
            cells[name] = [text and json.loads(text) for text in cells[name]]
        yield from (dict(zip(columns, row, strict=True)) for row in zip(*cells.values(), strict=True))


def objects_of(column: pd.Series[Any]) -> list[Any]:
    """Returns the cells as Python's objects, with None for what is missing."""
    cells = np.array(column.array.astype(object))
    cells[column.array.isna()] = None
    return list(cells)


def call_table(
    ops: pd.DataFrame, deadline: CheckDeadline, is_left_out: Callable[[str], bool] | None = None
) -> CallTable:
    """Returns the same calls as `calls_of`, without the keys that are left out."""
    is_checked = rows_with(ops, "op", *KEYED) & ~rows_with(ops, "consistency", "stale")
    is_simple = is_checked & _is_simple(ops)
    rows = list(deadline.watch(rows_of(ops.iloc[np.flatnonzero(is_checked & ~is_simple)])))
    context = deadline.watch(_context(ops, is_simple, rows))
    other, other_keys, other_values = _other_calls(deadline.watch(iter_calls(rows, context, deadline)), len(ops))
    arrays = {name: np.concatenate([each[is_simple], other[name]]) for name, each in _simple_calls(ops)}
    deadline.check()

    keys = ops["key"].astype("category").cat
    key_names = keys.categories.append(pd.Index(other_keys, dtype="string")).unique()
    key_codes = np.concatenate([keys.codes.to_numpy()[is_simple], key_names.get_indexer(pd.Index(other_keys))])
    arrays["keys"] = key_codes.astype(np.min_scalar_type(len(key_names)))  # NumPy sorts small integers in linear time
    values = pd.concat([ops["value"][is_simple].astype("string"), pd.Series(other_values, dtype="string")])
    arrays["values"], fingerprints = values.factorize()
    if is_left_out is not None:
        is_kept = ~np.array([is_left_out(key) for key in key_names], dtype=bool)[arrays["keys"]]
        arrays = {name: each[is_kept] for name, each in arrays.items()}
    return CallTable(
        **arrays,
        key_names=key_names,
        fingerprints=fingerprints,
        unnamed_write_count=unnamed_writes(rows),
        unnamed_read_count=unnamed_reads(rows),
    )


# -- simple rows ------------------------------------------------------------------------------------------------------


def _is_simple(ops: pd.DataFrame) -> Array:
    versions, found, conditions = _integers(ops["version"], 0), _integers(ops["found"], -1), ops["if_version"]
    has_removed = (found == 1) & (versions > 0)
    found_nothing = (found == 0) & ops["version"].isna().to_numpy() & conditions.isna().to_numpy()
    requirements = [
        rows_with(ops, "op", *_EFFECTS),
        rows_with(ops, "status", "ok"),
        ~rows_with(ops, "op", "delete") | has_removed | found_nothing,
        (versions >= 0) & (_integers(conditions, 0) >= 0),
        *(~ops[name].array.isna() for name in ("key", "t_return")),
        *(ops[name].array.isna() for name in ("leased", "expires", "parts", "conditions")),
    ]
    return np.all(requirements, axis=0)


def _simple_calls(ops: pd.DataFrame) -> Iterator[tuple[str, Array]]:
    """Yields the table's numeric arrays with an element for each row. Only those of simple rows have a meaning."""
    versions = _integers(ops["version"], 0)
    effects = np.zeros(len(ops), dtype="int8")
    for op, effect in _EFFECTS.items():
        effects[rows_with(ops, "op", op)] = effect
    effects[(effects == DELETE) & (versions == 0)] = READ
    yield "operations", np.arange(len(ops))
    yield "effects", effects
    yield "required", np.where(effects == READ, versions, _integers(ops["if_version"], ANY_VERSION))
    yield "refuted", np.full(len(ops), NO_VERSION)
    yield "numbers", np.where(effects == READ, 0, versions)
    yield "invoked", ops["t_invoke"].to_numpy(dtype="int64")
    yield "returned", _integers(ops["t_return"], 0)
    yield "is_open", np.zeros(len(ops), dtype=bool)


def _integers(column: pd.Series[Any], null: int) -> Array:
    return column.to_numpy(dtype="int64", na_value=null)


def _context(ops: pd.DataFrame, is_simple: Array, rows: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Yields the simple rows on which the calls of `rows` may depend: deletes, and a key's first and last of a kind."""
    if any(row["scanned"] or row["leased"] or row["expires"] for row in rows):
        simple = ops.loc[is_simple, ["op", "key", "status", "t_invoke", "t_return"]].sort_values("t_return")
        is_needed = (simple["op"] == "delete") | ~simple.duplicated(["op", "key"], keep="last")
        is_needed |= simple["t_invoke"] == simple.groupby(["op", "key"], observed=True)["t_invoke"].transform("min")
        yield from rows_of(simple[is_needed], list(simple.columns))


# -- other rows -------------------------------------------------------------------------------------------------------


def _other_calls(calls: Iterator[Call], first_operation: int) -> tuple[dict[str, Array], list[str], list[str | None]]:
    """Returns the calls' numeric arrays, their keys, and their fingerprints."""
    operations: dict[str, int] = {}
    cells: list[int] = []
    keys, values = [], []
    for call in calls:
        effect, required, number, value = _meaning(call)
        is_open = call.result is None
        returned = INT64_MAX if is_open else call.returned
        if returned is None:
            required, returned = NO_VERSION, INT64_MAX
        operation = operations.setdefault(call.op_id, first_operation + len(operations))
        refuted = _version(call.if_version) if call.result == _FAILED_CONDITION else NO_VERSION
        cells += operation, effect, required, refuted, number, call.invoked, returned, is_open
        keys.append(call.key)
        values.append(None if value is UNSEEN else str(value))
    names = ("operations", "effects", "required", "refuted", "numbers", "invoked", "returned", "is_open")
    arrays = dict(zip(names, np.array(cells, dtype="int64").reshape(-1, len(names)).T, strict=True))
    arrays |= {"effects": arrays["effects"].astype("int8"), "is_open": arrays["is_open"].astype(bool)}
    return arrays, keys, values


def _meaning(call: Call) -> tuple[int, int, int, Hashable]:
    """Returns the call's effect, required version, write number and value."""
    condition = ANY_VERSION if call.if_version is None else _version(call.if_version)
    match call.op, call.result:
        case Op.GET, Found(version=version, value=value):
            return READ, _version(version), 0, value
        case Op.PUT | Op.APPEND, Written(version=number):
            return _EFFECTS[call.op.value], condition, _version(number), call.value
        case Op.DELETE, Deleted(found=True, version=number):
            return DELETE, condition, _version(number), UNSEEN
        case Op.DELETE, Deleted(found=False | None, version=None) if not call.if_version:
            return READ, 0, 0, UNSEEN
        case Op.PUT | Op.APPEND | Op.DELETE, Mismatch(current=None) if condition >= 0:
            return READ, ANY_VERSION, 0, UNSEEN
        case Op.PUT | Op.APPEND | Op.DELETE, Mismatch(current=version) if call.if_version not in (None, version):
            return READ, _version(version), 0, UNSEEN
        case _, None if call.outcome is Outcome.UNKNOWN and call.version_max is None:
            return _EFFECTS[call.op.value], condition, 0, call.value
        case _, None if call.outcome is Outcome.NOT_DONE:
            return READ, ANY_VERSION, 0, UNSEEN
    return READ, NO_VERSION, 0, UNSEEN


def _version(recorded: object) -> int:
    return recorded if type(recorded) is int and 0 <= recorded <= INT64_MAX else NO_VERSION
