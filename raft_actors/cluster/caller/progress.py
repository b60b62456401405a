"""Shows that a slow operation is still advancing, in Python and for `raft-kv` (kv/cli/progress.py).

The operation calls `on_progress` with *reports* of the form "PHASE: DETAIL", such as "starting members: 2 of 3 ready".
A start without an `on_progress` is silent for `QUIET_S`, and then prints whole lines, which suit a terminal, a log and
a notebook alike:

    store 'jobs' after 3 s: starting members: 2 of 3 ready
    store 'jobs' after 5 s: ready (resumed)
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Final

from raft_actors.cluster.phases import STARTING_KEEPER, phase_of
from raft_actors.common.process import repeating

REFRESH_S: Final = 0.1
QUIET_S: Final = 3.0
"""Seconds after which an operation prints its progress."""
SLOW_S: Final = 5.0
"""Seconds that a phase must last before a log gets a second line about that phase."""
REPEAT_S: Final = 15.0
"""Seconds between any further lines about the same phase."""


class ProgressLog:
    """Decides which reports are worth a line in a log."""

    def __init__(self) -> None:
        self.phase = ""
        """The phase that was logged last; empty before the first line."""
        self._next_s = math.inf
        """The time for another line about the same phase."""

    def accepts(self, report: str, now_s: float) -> bool:
        """Returns whether the latest report should be logged now. Call it for each new report, and periodically."""
        is_new_phase = phase_of(report) != self.phase
        if not is_new_phase and now_s < self._next_s:
            return False
        self.phase, self._next_s = phase_of(report), now_s + (SLOW_S if is_new_phase else REPEAT_S)
        return True


@contextmanager
def refreshing(show: Callable[[str, float], None]) -> Iterator[Callable[[str], None]]:
    """Yields an `on_progress` callback. During the block, `show` gets the latest report and the elapsed seconds: at
    each report, and every `REFRESH_S`, because a stalled operation sends no reports."""
    began_s, latest = time.monotonic(), ""
    lock = threading.Lock()

    def on_progress(report: str | None = None) -> None:
        nonlocal latest
        with lock:
            latest = report or latest
            show(latest, time.monotonic() - began_s)

    with repeating(on_progress, every_s=REFRESH_S, thread_name="progress"):
        yield on_progress


def progress_of_start(
    group: str, on_progress: Callable[[str], None] | None, began: Callable[[], str]
) -> AbstractContextManager[Callable[[str], None]]:
    """`began` is called after the block. It returns the outcome for the last line, such as "created" or "resumed"."""
    return printed_progress(group, on_progress, STARTING_KEEPER, lambda: f"ready ({began()})")


@contextmanager
def printed_progress(
    group: str, on_progress: Callable[[str], None] | None, first: str, last: Callable[[], str]
) -> Iterator[Callable[[str], None]]:
    """Yields the caller's `on_progress`, or else a callback that prints a slow operation's progress to stderr.

    The lines bypass `logging`, which by default shows only warnings, and a slow operation is no reason for an alert.
    `first` is the report until the callback gets one. `last` is called after the block, and returns the last line.
    """
    if on_progress is not None:
        yield on_progress
        return
    log, began_s = ProgressLog(), time.monotonic()

    def write(report: str, elapsed_s: float) -> None:
        with suppress(AttributeError, OSError, ValueError):  # a daemon's stderr may be None, broken or closed
            sys.stderr.write(f"store {group!r} after {elapsed_s:.0f} s: {report}\n")
            sys.stderr.flush()

    def show(report: str, elapsed_s: float) -> None:
        if elapsed_s >= QUIET_S and log.accepts(report, elapsed_s):
            write(report, elapsed_s)

    with refreshing(show) as report:
        report(first)
        yield report
    if log.phase:
        write(last(), time.monotonic() - began_s)
