"""Chooses the part of a run that a replay has, and the time at which it opens."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import numpy as np

from raft_actors.analysis.run import Run
from raft_actors.analysis.stats.faults import new_leaders
from raft_actors.analysis.stats.gaps import end_ns
from raft_actors.analysis.stats.messages import between_members
from raft_actors.errors import ConfigError

ROWS_MAX: Final = 18_000
"""The most rows of `rpcs`, `logs`, `events` and `faults` in a page. Each takes up to about 150 bytes."""


class ReplayWindow(NamedTuple):
    """Times are ns since the run's start."""

    start: int
    end: int
    opening: int
    is_shortened: bool
    """Whether it is shorter than the window that was asked for, because that has too many rows."""


def choose_window(
    run: Run, start_s: float | None, end_s: float | None, at_s: float | None, violations_ns: Sequence[int]
) -> ReplayWindow:
    """Returns the window for the arguments of `Run.replay`. Raises `ConfigError` if they contradict each other."""
    run_end = end_ns(run)
    start, end = _in_run(start_s or 0, run_end), run_end if end_s is None else _in_run(end_s, run_end)
    if start >= end:
        raise ConfigError(
            f"the window has no part of the run, which lasted {run_end / 1e9:.3f} s: "
            "pass a start that is before the window's end, and before the run's end"
        )
    if at_s is None:
        opening = next((at_ns for at_ns in violations_ns if start <= at_ns <= end), None)
    elif not start <= (opening := _in_run(at_s, run_end)) <= end:
        raise ConfigError(f"the replay cannot open at {at_s} s: pass a time from {start / 1e9} to {end / 1e9} s")

    times = _row_times(run, start, end)
    if len(times) <= ROWS_MAX:
        return ReplayWindow(start, end, start if opening is None else opening, is_shortened=False)
    if opening is None:
        opening = start if start_s is not None else _cause_of_failover(run, start, end)
    # Half of the rows lead up to the opening, unless the window ends sooner on one side.
    first = min(max(0, times.searchsorted(opening) - ROWS_MAX // 2), len(times) - ROWS_MAX)
    if first > 0:
        start = min(int(times[first]), opening)
    if first + ROWS_MAX < len(times):
        end = max(int(times[first + ROWS_MAX - 1]), opening)
    return ReplayWindow(start, end, opening, is_shortened=True)


def _in_run(seconds: float, run_end_ns: int) -> int:
    return round(min(seconds * 1e9, run_end_ns))


def _row_times(run: Run, start: int, end: int) -> Any:
    """Returns the times of the window's rows, in order. The page has no calls of clients."""
    sent = between_members(run)["t_sent"]
    columns = (sent, run.logs["t_change"], run.events["t_event"], run.faults["t_start"])
    times = np.concatenate([column.to_numpy("int64") for column in columns])
    return np.sort(times[(start <= times) & (times <= end)])


def _cause_of_failover(run: Run, start: int, end: int) -> int:
    """Returns the start of the last fault before the window's first election that follows one; or else the start of
    its first fault; or else `start`."""
    faults = run.faults.loc[run.faults["t_start"].between(start, end), "t_start"].to_numpy("int64")
    if not len(faults):
        return start
    elected, _ = new_leaders(run)
    elected = elected[(faults[0] < elected) & (elected <= end)]
    return int(faults[faults < elected[0]][-1] if len(elected) else faults[0])
