"""Argument checks shared by the public functions of `raft_actors.analysis`.

A `Run` is a store's recorded activity, as several pandas dataframes (*frames*). Most functions accept either the whole
run or the one frame that they need: both `summary(run)` and `summary(run.ops)` work.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Final

import numpy as np
import pandas as pd

from raft_actors.analysis.run import Run
from raft_actors.common.checks import number
from raft_actors.errors import ConfigError, WrongArgumentType
from raft_actors.recording.schema import FRAMES

NANOSECONDS: Final = number("nanoseconds, finite and at least 0", lambda ns: 0 <= ns < math.inf)
RECORDED_ID: Final = r"[0-9a-f]{12}-\d+-s?\d+"
"""A client's random prefix, its process, and a counter. Ids of any other form may repeat."""
IDENTITIES: Final = {
    "op_id": ["op_id"],
    "span_id": ["span_id"],
    "t_event": ["t_event", "member", "kind", "details"],
    "t_sample": ["t_sample", "member"],
}
"""The primary key of each kind of frame, which is unique within one run. Each kind is named by a column that only it
has."""


def time_span(name: str, span: object, least_ns: int = 0) -> object:
    """The check of a length of time. A bare number is rejected, because pandas would read it as nanoseconds."""
    if isinstance(span, str | timedelta | np.timedelta64):
        with suppress(ValueError, OverflowError):
            if pd.Timedelta(span).value >= least_ns:
                return span
    raise ConfigError(f'{name}={span!r:.80} must be a length of time as pandas writes it, such as "1s" or "100ms"')


def positive_time_span(name: str, span: object) -> object:
    """Like `time_span`, and rejects a length of 0."""
    return time_span(name, span, least_ns=1)


def frame_of(source: object, name: str, *columns: str) -> pd.DataFrame:
    """Returns the frame `name` of a run, or `source` itself if it is a frame.

    Raises `WrongArgumentType` if `source` is neither, and `ConfigError` if the frame lacks one of `columns`."""
    frame = getattr(source, name) if isinstance(source, Run) else source
    if not isinstance(frame, pd.DataFrame):
        raise WrongArgumentType(
            f"pass a run, as `analysis.load_run(path)` returns it, or `run.{name}`, not {_description(source)}"
        )
    if missing := [column for column in columns if column not in frame]:
        raise ConfigError(f"pass a run or `run.{name}` with the columns {missing}, which {_description(frame)} lacks")
    return frame


def timed_frame(run: object, frame: str) -> pd.DataFrame:
    """Returns the run's operations or spans. Raises `ConfigError` if `frame` names neither, or `run` is not a run."""
    if frame not in ("ops", "spans"):
        raise ConfigError(f'frame={frame!r:.80} must be "ops" or "spans"')
    return frame_of(require_run(run), frame)


def require_run(source: object) -> Run:
    """Returns `source`. Raises `WrongArgumentType` if it is not a run."""
    if not isinstance(source, Run):
        raise WrongArgumentType(
            f"pass the whole run, as `analysis.load_run(path)` returns it, not {_description(source)}"
        )
    return source


def clock_bound(source: object, *frames: str) -> int:
    """Returns the sum of these frames' largest possible clock errors, in ns; 0 unless `source` is a run."""
    bounds = source.meta.get("clock_bounds_ns", {}) if isinstance(source, Run) else {}
    return sum(bounds.get(name, 0) for name in frames)


def columns_of(frame: pd.DataFrame, by: str | Sequence[str], name: str, advice: str = "") -> list[str]:
    """One column or several, as a list. Raises `ConfigError` for one that the frame does not have."""
    columns = [by] if isinstance(by, str) else list(by)
    if missing := [column for column in columns if column not in frame.columns]:
        raise ConfigError(f"{name} has no columns {missing}; it has {list(frame.columns)}: pass one of these{advice}")
    return columns


def reject_several_runs(*frames: pd.DataFrame) -> None:
    """Raises `ConfigError` if a frame mixes several runs, whose times cannot be compared."""
    if any(map(mixes_runs, frames)):
        raise ConfigError(
            "the frame has rows from several runs, whose timestamps cannot be compared: pass the rows of one run, "
            "selected by the column `run` of `analysis.concat`"
        )


def require_named_runs(source: object, frame: pd.DataFrame, by: Sequence[str] = ()) -> None:
    """For a function that keeps runs apart by the column `run`. Raises `ConfigError` if a group needs that column."""
    if not isinstance(source, Run) and "run" not in frame and mixes_runs(frame, by):
        raise ConfigError(
            "the frame seems to have rows from several runs, or repeated rows: join runs with `analysis.concat`, or "
            "name each row's run in a column `run`"
        )


def mixes_runs(frame: pd.DataFrame, by: Sequence[str] = ()) -> bool:
    """Whether a group has rows of several runs. Without the column `run`, as after `pd.concat`, that shows in rows that
    one run cannot have. A user may have rounded `time`, or sampled the operations with replacement."""
    rows = frame[list(by)].set_axis(range(len(by)), axis="columns").assign(group=0).reset_index(drop=True)
    group = list(rows)
    if "run" in frame:
        return bool(rows.assign(run=frame["run"].array).drop_duplicates().duplicated(group).any())
    name = next((name for name in IDENTITIES if name in frame), None)
    clock = next((name for name in ("t_invoke", "t_event", "t_sample") if name in frame), None)
    if name is None or clock is None or "time" not in frame or frame["time"].dtype.kind not in "MO":
        return False
    times = pd.to_datetime(frame["time"].array, "coerce", utc=True, format="ISO8601").as_unit("ns")
    rows = rows.assign(at=frame[clock].array, time=times.asi8)[~times.isna()].dropna(subset="at")
    starts_ns = rows["time"] - rows["at"].astype("int64")
    starts = starts_ns.groupby([rows[column] for column in group], dropna=False)
    if (starts.max() - starts.min() > np.gcd.reduce(rows.pop("time").to_numpy())).any():  # more than by rounding
        return True
    ids = frame.filter(IDENTITIES[name]).reset_index(drop=True)
    if not name.endswith("_id"):
        return bool(rows.join(ids).duplicated().any())
    if frame.attrs and ids[name].is_unique:  # the usual case, for which the rest would take longer than a summary
        return False
    ids = ids.astype("string").loc[lambda ids: ids[name].str.fullmatch(RECORDED_ID, na=False)]
    # All simulations start at the same whole second, so only their ids tell them apart. Without its random prefix, an
    # id repeats in another run, but also in a process's second client. So the prefix is dropped only if the frame has
    # lost its `attrs`, which `pd.concat` discards when it joins runs with different seeds.
    if not frame.attrs and not (starts_ns % 10**9).any():
        ids[name] = ids[name].str.replace("^[^-]*", "", regex=True)
    rows = rows.join(ids, how="inner")
    # Two simulations with the same seed and program give identical rows, so joining them duplicates every row.
    are_all_duplicated = len(rows) and rows.duplicated(keep=False).all()
    return bool(are_all_duplicated or rows.drop_duplicates().duplicated([*group, name]).any())


def _description(source: object) -> str:
    """Describes a wrong argument for an error message, such as "a value of type str" or "this frame of events"."""
    if not isinstance(source, pd.DataFrame):
        return "None" if source is None else f"a value of type {type(source).__name__}"
    # A frame is recognised by having all columns of a schema.
    matches = (f"this frame of {name}" for name, frame in FRAMES.items() if {*frame.column_names} <= {*source})
    return next(matches, "this frame")
