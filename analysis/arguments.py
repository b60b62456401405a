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


def _description(source: object) -> str:
    """Describes a wrong argument for an error message, such as "a value of type str" or "this frame of events"."""
    if not isinstance(source, pd.DataFrame):
        return "None" if source is None else f"a value of type {type(source).__name__}"
    # A frame is recognised by having all columns of a schema.
    matches = (f"this frame of {name}" for name, frame in FRAMES.items() if {*frame.column_names} <= {*source})
    return next(matches, "this frame")
