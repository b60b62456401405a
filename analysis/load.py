"""Loads a run's directory into five validated frames.

Never:  what the numbers say (metrics.py); how a run is written (raft_actors/recording).

Reads whatever is there: parquet where a frame was converted, JSON lines otherwise. A run that was cut off loads as far
as it goes and says so in its `meta`.
"""

from __future__ import annotations

import html
import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pandas as pd
from pandas.api.types import union_categoricals

from raft_actors.recording.columns import Columns, columns_in, columns_of
from raft_actors.recording.recorder import NewerRunFormat, NotARun, RunDamaged, RunError, RunNotClosed
from raft_actors.recording.schema import FRAMES, RUN_FORMAT, Column, ColumnType, FrameSchema, Row

if TYPE_CHECKING:
    from matplotlib.figure import Figure

try:
    from pyarrow.parquet import read_schema
except ImportError:  # an extra
    read_schema = None

META_FILE: Final = "meta.json"
META_TYPES: Final = (
    ("utc_start_ns", int, True),
    ("closed", bool, True),
    ("t_end", int, False),
    ("rows", dict, False),
    ("dropped", dict, False),
    ("malformed", dict, False),
    ("other_clocks", list, False),
    ("clock_bounds_ns", dict, False),
    ("clients_cut_off", int, False),
    ("versions", dict, False),
)
"""Fields of meta.json that the analysis computes with: name, type, and whether it is there from the start."""
GAPS: Final = {
    "dropped": "rows of {} were dropped when they were recorded",
    "malformed": "rows of {} were malformed when they were recorded",
    "lines_unreadable": "lines of {} cannot be read and are left out",
}
"""Counts in meta.json by frame, and what they count."""
REPR_VALUES_MAX: Final = 6
UTC_NS: Final = "datetime64[ns, UTC]"
OPS_ALWAYS: Final = ("client", "op", "status", "t_intended", "t_invoke", "t_return", "latency_ms")
"""Columns of `ops` that each run has: without them it could not be sorted, described or drawn."""
HAS_PARQUET: Final = read_schema is not None


@dataclass(frozen=True, slots=True, kw_only=True, repr=False)
class Run:
    """One run: its frames, with the columns and dtypes of the schema, empty ones included, and what is known of it.

    Each frame is sorted by its own time column (ops by `t_invoke`), regardless of the order of writing, and indexed 0
    to n - 1, so `rolling`, `diff`, `shift` and line plots work directly."""

    path: Path
    ops: pd.DataFrame
    rpcs: pd.DataFrame
    events: pd.DataFrame
    faults: pd.DataFrame
    samples: pd.DataFrame
    meta: dict[str, Any]
    """meta.json, and `complete` (closed, and every row written is here), `lines_unreadable` (by frame)."""

    def __repr__(self) -> str:
        """Summarises the run, with a line for each frame."""
        lines = [f"  .{name:8}{count:>10,} rows   {most}" for name, count, most in self._contents()]
        end = "  run.plot() draws it, analysis.summary(run.ops) counts and times it>"
        return "\n".join([f"<Run {self._headline()}", *lines, end])

    def _repr_html_(self) -> str:
        """The content as a table, for notebooks."""
        table = pd.DataFrame(self._contents(), columns=["frame", "rows", "most of them"])
        shown = table.to_html(index=False, border=0, justify="left", formatters={"rows": "{:,}".format})
        return f"<p>{html.escape(self._headline())}</p>\n{shown}"

    def _headline(self) -> str:
        end = self.meta.get("t_end")
        lasted = "cut off, or still being written" if end is None else f"{end / 1e9:,.1f} s"
        return f"{self.meta.get('name', self.path.name)}: {self.meta.get('cluster_size', '?')} members, {lasted}"

    def _contents(self) -> Iterator[tuple[str, int, str]]:
        """Name of each frame, how many rows it has, and of which kinds."""
        for name, of in {
            "ops": "status",
            "events": "kind",
            "faults": "kind",
            "samples": "member",
            "rpcs": "method",
        }.items():
            counts = getattr(self, name)[of].value_counts()
            most = ", ".join(f"{value} {count:,}" for value, count in counts[counts > 0].head(REPR_VALUES_MAX).items())
            yield name, int(counts.sum()), most

    def plot(self) -> Figure:
        """Returns the figure of `analysis.overview`. Imports matplotlib only when called."""
        figure: Figure = import_module("raft_actors.analysis.figures").overview(self)
        return figure

    @property
    def gaps(self) -> list[str]:
        """The reasons why the run is incomplete or void, a sentence each; empty if there are none."""
        return [*gaps_of(self, FRAMES), *void(self)]

    @property
    def ineffective(self) -> list[str]:
        """Ids of faults that certainly did nothing: a run with one of them shows nothing, it is void."""
        name = "bit" if self.meta.get("format", RUN_FORMAT) < 8 else "took_effect"
        took_effect = detail(self.faults, name, column="params")
        return [
            str(fault_id) for fault_id, each in zip(self.faults["fault_id"], took_effect, strict=True) if each is False
        ]


def gaps_of(run: Run, names: Iterable[str]) -> Iterator[str]:
    """Why rows of these frames may be missing."""
    if not run.meta["closed"]:
        yield "the run was cut off or is still being written: rows may be missing"
    for name in names:
        written, here = run.meta.get("rows", {}).get(name, 0), len(getattr(run, name))
        if run.meta["closed"] and written != here:
            yield f"{written} rows of {name} were written, {here} are here"
        for kind, said in GAPS.items():
            if count := run.meta.get(kind, {}).get(name):
                yield f"{count} {said.format(name)}"


def void(run: Run) -> Iterator[str]:
    """Why the run shows nothing, if a fault did nothing."""
    if run.ineffective:
        yield f"the run is void: faults that did nothing: {', '.join(run.ineffective)}"


def load_run(path: str | Path, *, ops: Collection[str] | None = None) -> Run:
    """Loads the run in this directory. `ops` limits that frame to these columns and `OPS_ALWAYS`, for runs that do not
    fit in memory. A function that needs another column then raises KeyError.

    Raises `NotARun` if the directory holds no run, `NewerRunFormat`, `RunDamaged` (with file, line or column) if a file
    violates the schema, and ValueError for an unknown column. A torn line is not damage: it is skipped and counted.
    """
    directory = Path(path)
    meta = _read_meta(directory)
    frames: dict[str, pd.DataFrame] = {}
    unreadable: dict[str, int] = {}
    if ops is not None and (unknown := {*ops} - {*FRAMES["ops"].column_names}):
        raise ValueError(f"ops has no columns {sorted(unknown)}; it has {list(FRAMES['ops'].column_names)}")
    for name, whole in FRAMES.items():
        frame = whole
        if name == "ops" and ops is not None:
            columns = tuple(column for column in whole.columns if column.name in {*ops, *OPS_ALWAYS})
            frame = replace(whole, columns=columns)
        frames[name], unreadable_count = _load_frame(directory, frame, meta)
        if unreadable_count:
            unreadable[name] = unreadable_count
    _share_names(frames)
    written = meta.get("rows", {})
    complete = meta["closed"] and not unreadable and all(len(frames[name]) == written.get(name, 0) for name in FRAMES)
    return Run(path=directory, meta=meta | {"complete": complete, "lines_unreadable": unreadable}, **frames)


def _share_names(frames: Mapping[str, pd.DataFrame]) -> None:
    """Give all columns that name members and clients the same categories, so that frames can be merged by them."""
    columns = [
        (name, column.name)
        for name, frame in FRAMES.items()
        for column in frame.columns
        if column.is_node and column.name in frames[name]
    ]
    names = set().union(*(frames[name][column].cat.categories for name, column in columns))
    shared = pd.CategoricalDtype(pd.Index(sorted(names, key=lambda name: (len(name), name)), dtype="string"))
    for name, column in columns:
        frames[name][column] = frames[name][column].astype(shared)


def concat(runs: Mapping[str, Run], frame: str = "ops") -> pd.DataFrame:
    """Concatenates this frame of several runs, and adds a column `run` with each run's name.

    Times of different runs are unrelated: each run counts from its own start. Raises KeyError for an unknown frame, and
    ValueError if `runs` is empty.
    """
    if not runs:
        raise ValueError("concat needs at least one run")
    columns = [column.name for column in FRAMES[frame].columns if column.kind is ColumnType.NAME]
    frames = [getattr(run, frame) for run in runs.values()]
    shared = {name: union_categoricals([each[name] for each in frames]).dtype for name in columns}
    joined: pd.DataFrame = pd.concat([each.astype(shared) for each in frames], ignore_index=True)
    names = np.repeat(np.array(list(runs), dtype=object), [len(each) for each in frames])
    joined.insert(0, "run", pd.Series(pd.Categorical(names, categories=list(runs))))
    return joined


def close_run(path: str | Path) -> bool:
    """Convert the JSON lines of a closed run to parquet; True when all its frames are parquet now.

    False when pyarrow is missing, or for a frame with lines that cannot be read: they stay, and load as before. May be
    called again. Raises `RunNotClosed` for a run without a closing meta (its writer may still be at work), and whatever
    `load_run` raises.
    """
    directory = Path(path)
    meta = _read_meta(directory)
    if not meta["closed"]:
        raise RunNotClosed(f"{directory} is still being written or was cut off; load it as it is, or close its writer")
    if not HAS_PARQUET:
        return False
    for name, frame in FRAMES.items():
        spool = directory / f"{name}.jsonl"
        if not spool.exists():
            continue
        loaded, unreadable_count = _load_frame(directory, frame, meta)
        if unreadable_count:
            continue
        aside = directory / f"{name}.parquet.new"
        aside.touch(mode=0o600)
        loaded.to_parquet(aside, index=False)
        aside.rename(directory / f"{name}.parquet")  # whole or not at all: after a crash here the spool is redundant
        spool.unlink()
    return not any((directory / f"{name}.jsonl").exists() for name in FRAMES)


def frame_from_rows(name: str, rows: Iterable[Row], *, utc_start_ns: int = 0) -> pd.DataFrame:
    """Converts rows, as `record` takes them, to the frame that `load_run` would return for them.

    `utc_start_ns`: the start of the run in UTC, ns since 1970, for the column `time`. Raises `RunDamaged` for a row
    that does not fit the schema, KeyError for an unknown frame.
    """
    frame, rows = FRAMES[name], list(rows)
    try:
        columns = columns_of(frame, rows)
    except ValueError:
        for number, row in enumerate(rows, start=1):
            try:
                columns_of(frame, [row])
            except ValueError as fault:
                raise RunDamaged(f"{name}, row {number}: {fault}") from None
        raise
    return _frame_of(frame, columns, len(rows), utc_start_ns)


def detail(frame: pd.DataFrame, name: str, *, column: str = "details") -> pd.Series[Any]:
    """One entry of the `details` of events (or the `params` of faults), row by row; None where it is not given."""
    found = [None if pd.isna(text) else json.loads(text).get(name) for text in frame[column]]
    return pd.Series(found, index=frame.index, dtype=object)


# -- meta.json ----------------------------------------------------------------------------------------------------


def _read_meta(directory: Path) -> dict[str, Any]:
    if not directory.is_dir():
        raise NotARun(f"there is no directory {directory}; give the directory of a run")
    path = directory / META_FILE
    try:
        meta = json.loads(path.read_bytes())
    except FileNotFoundError:
        raise NotARun(f"{directory} is not a run, it has no {META_FILE}; give the directory of a run") from None
    except ValueError as error:
        raise RunDamaged(f"{path} is not JSON ({error})") from error
    if not isinstance(meta, dict) or type(meta.get("format")) is not int:
        raise NotARun(f"{directory} is not a run, its {META_FILE} has no format; give the directory of a run")
    if meta["format"] > RUN_FORMAT:
        raise NewerRunFormat(
            f"{directory} has format {meta['format']}, this version reads up to {RUN_FORMAT}; update raft-actors"
        )
    for name, kind, opening in META_TYPES:
        if type(meta.get(name, None if opening else kind())) is not kind:
            raise RunDamaged(f"{path}: {name} must be {kind.__name__}, got {meta.get(name)!r:.80}")
    return meta


# -- files --------------------------------------------------------------------------------------------------------


def _load_frame(directory: Path, frame: FrameSchema, meta: dict[str, Any]) -> tuple[pd.DataFrame, int]:
    """The frame, and how many of its lines could not be read."""
    parquet, spool = directory / f"{frame.name}.parquet", directory / f"{frame.name}.jsonl"
    if parquet.exists():
        return _load_parquet(parquet, frame, meta), 0
    columns, row_count, unreadable_count = _read_lines(spool, frame) if spool.exists() else ({}, 0, 0)
    return _frame_of(frame, columns, row_count, meta["utc_start_ns"]), unreadable_count


def _read_lines(path: Path, frame: FrameSchema) -> tuple[Columns, int, int]:
    """Returns a spool's columns, its row count, and the number of lines that are not JSON: damaged lines, or the torn
    last line of a run that was cut off."""
    columns: Columns = {}
    wanted = {column.key for column in frame.columns}
    row_count = unreadable_count = 0
    with path.open("rb") as file:
        for number, line in enumerate(file, start=1):
            try:
                found = json.loads(line)
            except (ValueError, RecursionError):
                unreadable_count += 1
                continue
            try:
                some = columns_in(FRAMES[frame.name], found)
            except ValueError as fault:
                raise RunDamaged(f"{path}, line {number}: {fault}") from None
            for name in (some.keys() & wanted) - columns.keys():
                columns[name] = [None] * row_count
            row_count += len(next(iter(some.values())))
            for name, values in columns.items():
                values += some[name] if name in some else [None] * (row_count - len(values))
    return columns, row_count, unreadable_count


def _load_parquet(path: Path, frame: FrameSchema, meta: dict[str, Any]) -> pd.DataFrame:
    if not HAS_PARQUET:
        raise RunError(f"{path} needs pyarrow to be read: pip install pyarrow")
    try:
        present = read_schema(path).names
        loaded = pd.read_parquet(path, columns=[name for name in frame.column_names if name in present])
    except (ValueError, OSError) as error:
        raise RunDamaged(f"{path} cannot be read ({error})") from error
    younger = [column.name for column in frame.columns if column.since > meta["format"]]
    loaded = loaded.assign(**{name: None for name in younger if name not in loaded.columns})
    missing = [name for name in frame.column_names if name not in loaded.columns]
    if missing:
        raise RunDamaged(f"{path} lacks the columns {missing}")
    columns = {column.name: _series(column, loaded[column.name], f"{path}, {column.name}") for column in frame.columns}
    return _completed(frame, pd.DataFrame(columns), meta["utc_start_ns"])


# -- types --------------------------------------------------------------------------------------------------------


def _frame_of(frame: FrameSchema, columns: Columns, row_count: int, utc_start_ns: int) -> pd.DataFrame:
    """Builds the frame, emptying `columns` as it goes: a run may fill half the memory."""
    made = {}
    for column in frame.columns:
        values = columns.pop(column.key, None) or [None] * row_count
        if column.kind is ColumnType.DETAILS:
            values = [None if value is None else json.dumps(value) for value in values]
        made[column.name] = _series(column, pd.Series(values, dtype=object), column.name)
    return _completed(frame, pd.DataFrame(made), utc_start_ns)


def _series(column: Column, values: pd.Series[Any], where: str) -> pd.Series[Any]:
    """The values with the dtype of the column. Raises `RunDamaged` for values that it cannot hold."""
    if column.required and values.isna().any():
        raise RunDamaged(f"{where}: rows without a value")
    try:
        return _typed(column, values)
    except (ValueError, TypeError, OverflowError) as error:
        raise RunDamaged(f"{where}: values that are not of type {column.kind.value} ({error})") from error


def _typed(column: Column, values: pd.Series[Any]) -> pd.Series[Any]:
    if column.kind is not ColumnType.NAME:
        return values.astype("string" if column.kind is ColumnType.DETAILS else column.kind.value)
    names = values.astype("string")
    if not column.values:
        return names.astype("category")
    if not names.dropna().isin(column.values).all():
        raise ValueError(f"only {', '.join(column.values)}")
    return names.astype(pd.CategoricalDtype(pd.Index(column.values, dtype="string")))


def _completed(frame: FrameSchema, loaded: pd.DataFrame, utc_start_ns: int) -> pd.DataFrame:
    """Sorts the frame by time and adds the computed values: `time`, and the latency of operations that lack it.

    Rows with equal times keep the order in which they were written."""
    loaded = loaded.sort_values(frame.clock, kind="stable", ignore_index=True)
    if frame.name == "ops":
        if (loaded["t_return"] < loaded["t_invoke"]).any():
            raise RunDamaged("ops: an operation that returned before it was invoked; its t_* are not of one clock")
        since = loaded["t_intended"].fillna(loaded["t_invoke"])
        computed = (loaded["t_return"] - since).astype("float64") / 1e6
        loaded["latency_ms"] = loaded["latency_ms"].fillna(computed)
    loaded["time"] = pd.to_datetime(loaded[frame.clock] + utc_start_ns, unit="ns", utc=True).astype(UTC_NS)
    return loaded
