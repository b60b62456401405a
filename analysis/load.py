"""Loads a recorded run from its directory into pandas dataframes (*frames*), and validates them.

A *run* is what a store records if it is started with `record_dir`: one table each for operations, spans, events,
faults, RPCs, samples, logs, and the calls and commits of durable actors (raft_actors/recording/schema.py). A table is
stored as JSON lines, until `close_run` converts it to parquet. An interrupted run loads as far as it goes, and says so
in its `meta`.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any, Final

import pandas as pd

from raft_actors.analysis.arguments import NANOSECONDS
from raft_actors.analysis.frame_builder import FrameBuilder
from raft_actors.analysis.meta import DAMAGED, find_run, read_meta
from raft_actors.analysis.overloads import log_overload
from raft_actors.analysis.parquet import read_parquet, write_parquet
from raft_actors.analysis.player.page import make_replay
from raft_actors.analysis.run import Run
from raft_actors.analysis.run_uid import add_run_uid
from raft_actors.analysis.stats.faults import add_fault_columns
from raft_actors.common.checks import checked
from raft_actors.errors import ConfigError, RunError
from raft_actors.recording.columns import columns_in, columns_of
from raft_actors.recording.files import replacing
from raft_actors.recording.schema import FRAMES, FrameSchema, Row
from raft_actors.recording.spool import segment_files

OPS_ALWAYS: Final = (
    "client",
    "op",
    "status",
    "t_intended",
    "t_invoke",
    "t_return",
    "latency_ms",
    "server",
    "term",
    "error",
    "consistency",
)
"""The columns of `ops` that are always loaded, because sorting, describing and plotting a run need them."""
READ_BYTES: Final = 2**18
"""A buffer that holds a whole line of a thousand rows."""


@checked()
def load_run(path: str | Path, *, ops: Collection[str] | None = None) -> Run:
    """Loads a recorded run. An incomplete line, as a crash leaves it, is skipped and counted in the run's `meta`.

    A run that has reached its size limit lacks its oldest rows. `Run.gaps` says how many, and until when.

    If other programs overloaded a machine during the run, the call logs a warning.

    A run of an older release has these limits:

    - 4.0 or earlier: it does not know whether a machine was overloaded, unless `raft-kv bench` recorded it. An
      operation in a span also has the span's due time. An RPC has neither its arrival nor its reply's fields, and
      an open one has no row.
    - 3.1 or earlier: it has no spans.
    - 3.0 or earlier: it has no stalls of disks.
    - 2.3 or earlier: `explain`, `plot_breakdown` and `plot_logs` raise `RunError`. The check misses early expiries,
      wrongly failed conditions, and the keys of later `delete_prefix` steps.
    - 2.2 or earlier: it reveals values, and has unkeyed hashes of durable states. It has no stall events, so a row
      without a warning may have been disturbed. Each message met only the newest matching fault of each kind.
    - Format 12 or lower: a late RPC between members has the outcome "ok".

    Args:
        path: The run's directory; or a folder of runs, such as a `record_dir`, for its newest run. If the folder has
            several, a warning in the log names the one that is loaded.
        ops: Loads only these columns of the frame `ops` and `OPS_ALWAYS`, for runs that do not fit in memory. A
            function that needs another column then raises `ConfigError`.

    Returns:
        The run, with a dataframe for each kind of row.

    Raises:
        RunError: The directory holds no run. Or the run has a newer format than this version reads. Or a file violates
            the schema. The message names the file, and the line or column.
        ConfigError: `ops` names an unknown column, or `path` is a URI.
    """
    directory = find_run(Path(path))
    meta = read_meta(directory)
    run = _run_of(directory, meta, *_load_frames(directory, meta, ops))
    frames = [getattr(run, name) for name in FRAMES]
    add_run_uid(frames, meta, [getattr(run, name)[frame.clock] for name, frame in FRAMES.items()])
    log_overload(directory, run.events)
    return run


def _load_frames(
    directory: Path, meta: dict[str, Any], ops: Collection[str] | None = None
) -> tuple[dict[str, pd.DataFrame], dict[str, int]]:
    """Returns all frames, and for those with unreadable lines the number of these."""
    frames: dict[str, pd.DataFrame] = {}
    unreadable: dict[str, int] = {}
    if ops is not None and (unknown := {*ops} - {*FRAMES["ops"].column_names, "fault"}):
        raise ConfigError(
            f"ops has no columns {sorted(unknown)}; it has {list(FRAMES['ops'].column_names)}: pass some of these"
        )
    for name, full_schema in FRAMES.items():
        frame = full_schema
        if name == "ops" and ops is not None:
            columns = tuple(column for column in full_schema.columns if column.name in {*ops, *OPS_ALWAYS})
            frame = replace(full_schema, columns=columns)
        frames[name], unreadable_count = _load_frame(directory, frame, meta)
        if unreadable_count:
            unreadable[name] = unreadable_count
    return frames, unreadable


def _run_of(directory: Path, meta: dict[str, Any], frames: dict[str, pd.DataFrame], unreadable: dict[str, int]) -> Run:
    """Returns the run without its outdated rows. Adds the column `fault` to the given frames."""
    written, frames = meta.get("rows", {}), dict(frames)
    complete = meta["closed"] and not unreadable and all(len(frames[name]) == written.get(name, 0) for name in FRAMES)
    for name, outdated in _OUTDATED.items():
        if len(frames[name]) > 1 and (is_outdated := outdated(frames[name])).any():
            frames[name] = frames[name][~is_outdated].reset_index(drop=True)
            if name in written:  # lower the count of written rows too, or the dropped rows would look lost
                written[name] -= int(is_outdated.sum())
    meta |= {"complete": complete and not meta.get("trimmed"), "lines_unreadable": unreadable}
    run = Run(path=directory, meta=meta, _draw=_draw_overview, _replay=make_replay, **frames)
    add_fault_columns(run)
    return run


def _draw_overview(run: Run) -> Any:
    """Imports the figures only when called, so that loading a run needs no matplotlib."""
    return import_module("raft_actors.analysis.plots.figures").overview(run)


def _outdated(name: str, end: str, frame: pd.DataFrame) -> pd.Series[bool]:
    """Marks all rows with one id in the column `name` but the newest: the last row with an `end`, or else the last."""
    by_age = frame[[name, end]].sort_values(end, key=lambda ends: ends.notna(), kind="stable")
    return by_age.duplicated(name, keep="last").sort_index()


_outdated_faults: Final = partial(_outdated, "fault_id", "t_end")
_outdated_spans: Final = partial(_outdated, "span_id", "t_return")


def _outdated_calls(calls: pd.DataFrame) -> pd.Series[bool]:
    """Marks the rows of unfinished calls that have been answered since, and so have a second row."""
    return (calls["outcome"] == "unfinished") & calls.duplicated(["process", "number"], keep=False)


def _outdated_rpcs(rpcs: pd.DataFrame) -> pd.Series[bool]:
    """Marks the rows of open RPCs that have a later row, or one with their end."""
    is_open = rpcs["outcome"] == "open"
    related = rpcs.loc[rpcs["t_sent"].isin(rpcs.loc[is_open, "t_sent"]), ["src", "dst", "t_sent", "outcome"]]
    by_age = related.sort_values("outcome", key=lambda outcomes: outcomes != "open", kind="stable")
    return is_open & by_age.duplicated(["src", "dst", "t_sent"], keep="last").reindex(rpcs.index, fill_value=False)


_OUTDATED: Final[Mapping[str, Callable[[pd.DataFrame], pd.Series[bool]]]] = {
    "calls": _outdated_calls,
    "faults": _outdated_faults,
    "rpcs": _outdated_rpcs,
    "spans": _outdated_spans,
}


@checked()
def close_run(path: str | Path) -> bool:
    """Converts the JSON lines of a closed run to parquet. May be called again.

    The files of `ops`, `spans` and `rpcs` have the column `fault` too.

    A frame with lines that cannot be read, or with a file that is a link, stays as it is, and loads as before.
    The call also raises what `load_run` raises.

    Args:
        path: The run's directory.

    Returns:
        Whether all frames are parquet now.

    Raises:
        RunError: The run has not been closed, so it may still be being written.
    """
    directory = Path(path)
    meta = read_meta(directory)
    if not meta["closed"]:
        raise RunError(f"{directory} is still being written or was cut off; load it as it is, or close its writer")
    if not any(segment_files(directory, name) for name in FRAMES):
        return True
    frames, unreadable = _load_frames(directory, meta)
    _run_of(directory, meta, frames, unreadable)
    for name, frame in FRAMES.items():
        segments, parquet = segment_files(directory, name), directory / f"{name}.parquet"
        if not segments or any(each.is_symlink() for each in (*segments, parquet)):  # copy no other file into the run
            continue
        if name in unreadable:
            continue
        with replacing(parquet) as file:
            write_parquet(file, frame, frames.pop(name))
        # After a crash past this point, the JSON lines are redundant.
        for segment in segments:
            segment.unlink()
    return not any(segment_files(directory, name) for name in FRAMES)


@checked(utc_start_ns=NANOSECONDS)
def frame_from_rows(name: str, rows: Iterable[Row], *, utc_start_ns: int = 0) -> pd.DataFrame:
    """Converts rows to the frame that `load_run` would return for them.

    Args:
        name: The frame's name, such as "ops".
        rows: The rows, as `record` takes them.
        utc_start_ns: The start of the run in UTC, ns since 1970, for the column `time`. Frames with the same start get
            the same `run_uid`, and so count as one run.

    Raises:
        RunError: A row does not fit the schema.
        KeyError: There is no such frame.
    """
    frame, rows = FRAMES[name], list(rows)
    try:
        columns = columns_of(frame, rows)
    except ValueError:
        for number, row in enumerate(rows, start=1):
            try:
                columns_of(frame, [row])
            except ValueError as fault:
                raise RunError(f"{name}, row {number}: {fault}; correct the row to match the frame's schema") from None
        raise
    builder = FrameBuilder(frame)
    builder.add(columns)
    built = builder.build(utc_start_ns)
    add_run_uid([built], {"utc_start_ns": int(utc_start_ns)})
    return built


# -- files --------------------------------------------------------------------------------------------------------


def _load_frame(directory: Path, frame: FrameSchema, meta: dict[str, Any]) -> tuple[pd.DataFrame, int]:
    """The frame, and how many of its lines could not be read."""
    if (parquet := directory / f"{frame.name}.parquet").exists():
        return read_parquet(parquet, frame, meta), 0
    rows, unreadable_count = _read_lines(segment_files(directory, frame.name), frame)
    loaded = rows.build(meta["utc_start_ns"])
    if frame.name == "calls" and rows.row_count:
        _join_commits(loaded, _load_frame(directory, FRAMES["commits"], meta)[0])
    return loaded, unreadable_count


def _join_commits(calls: pd.DataFrame, commits: pd.DataFrame) -> None:
    """Fills in, in `calls`, what a durable actor's call could not record about its commit.

    A process numbers its sets of changes (*checkpoints*). A call has one number, and a commit holds a range: the
    call with checkpoint 7 belongs to the same process's commit of 5 to 9. Each call gets its commit's `op_id`. A
    write-behind call is recorded before its commit exists, so it also gets the commit's `attribute`, and an equal share
    of the commit's `bytes` that no call has recorded as its own.
    """

    def ordered(frame: pd.DataFrame, by: str) -> pd.DataFrame:
        return frame.dropna(subset=by).astype({by: "int64", "process": "string"}).sort_values(by)

    # For each call, the last commit that begins at or before the call's checkpoint. The index is that of `calls`.
    joined = pd.merge_asof(
        ordered(calls[["process", "checkpoint", "write_behind"]].reset_index(), "checkpoint"),
        ordered(commits, "first_checkpoint"),
        left_on="checkpoint",
        right_on="first_checkpoint",
        by="process",
    ).set_index("index")
    joined = joined[joined["checkpoint"] <= joined["last_checkpoint"]]
    calls["op_id"] = calls["op_id"].fillna(joined["op_id"])
    joined = joined.assign(own=calls["bytes"].reindex(joined.index))
    joined["bytes"] -= joined.groupby(["process", "first_checkpoint"])["own"].transform("sum")
    write_behind = joined[joined["write_behind"].fillna(False)]
    sharer_counts = write_behind.groupby(["process", "first_checkpoint"])["bytes"].transform("size")
    calls["bytes"] = calls["bytes"].fillna(write_behind["bytes"].clip(lower=0) // sharer_counts)
    names = calls["attribute"].astype("string").fillna(write_behind["attribute"].astype("string"))
    calls["attribute"] = names.astype("category")


def _lines_in(paths: Iterable[Path]) -> Iterator[tuple[Path, int, bytes]]:
    """Yields each line with its file and number. A run that is still being written may delete a file meanwhile."""
    for path in paths:
        with suppress(FileNotFoundError), path.open("rb", buffering=READ_BYTES) as file:
            yield from ((path, number, line) for number, line in enumerate(file, start=1))


def _read_lines(paths: Iterable[Path], frame: FrameSchema) -> tuple[FrameBuilder, int]:
    """Returns the rows of JSON lines files, and the number of damaged or truncated lines."""
    rows, unreadable_count = FrameBuilder(frame), 0
    for path, number, line in _lines_in(paths):
        try:
            parsed = json.loads(line)
        except ValueError, RecursionError:
            unreadable_count += 1
            continue
        try:
            columns = columns_in(FRAMES[frame.name], parsed)
        except ValueError as fault:
            raise RunError(f"{path}, line {number}: {fault}{DAMAGED}") from None
        rows.add(columns)
    return rows, unreadable_count
