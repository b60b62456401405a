"""Shows the progress of a long operation, such as a start or a restore, on stderr.

The operation calls `on_progress` with *reports* of the form "PHASE: DETAIL", such as "starting members: 2 of 3 ready".

On a terminal, one line shows the elapsed time and the latest report, and is updated in place. In a log, or if `rich` is
not installed, each phase gets one line. A phase that takes long gets further lines, which say what it is waiting for.
"""

from __future__ import annotations

import math
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from typing import Final

from raft_actors.cluster.phases import phase_of
from raft_actors.kv.cli.options import say
from raft_actors.kv.cli.top import live_screen

with suppress(ImportError):  # rich is optional: without it `live_screen` returns None, and `Text` is not needed
    from rich.text import Text

REFRESH_S: Final = 0.1
SLOW_S: Final = 5.0
"""Seconds that a phase must last before a log gets a second line about that phase."""
REPEAT_S: Final = 15.0
"""Minimum seconds between any further lines about the same phase."""


class ProgressLog:
    """Decides which reports are worth a line in a log."""

    def __init__(self) -> None:
        self._logged = ""
        """The report that was logged last."""
        self._next_s = math.inf
        """The earliest time for another line about the same phase."""

    def accepts(self, report: str, now_s: float) -> bool:
        """Returns whether the latest report should be logged now. Call it for each new report, and periodically."""
        is_new_phase = phase_of(report) != phase_of(self._logged)
        if not is_new_phase and (report == self._logged or now_s < self._next_s):
            return False
        self._logged, self._next_s = report, now_s + (SLOW_S if is_new_phase else REPEAT_S)
        return True


@contextmanager
def showing_progress() -> Iterator[Callable[[str], None]]:
    """Yields an `on_progress` callback for reports of the form "PHASE: DETAIL", and shows them during the block."""
    live, log = live_screen(sys.stderr, transient=True), ProgressLog()
    began_s, latest = time.monotonic(), ""
    lock, finished = threading.Lock(), threading.Event()

    def show() -> None:
        elapsed_s = time.monotonic() - began_s
        line = f"{elapsed_s:5.1f} s  {latest}"
        if live is not None:
            live.update(Text(line), refresh=True)
        elif log.accepts(latest, elapsed_s):
            say(line)

    def on_progress(report: str) -> None:
        nonlocal latest
        with lock:
            latest = report
            show()

    def refresh() -> None:
        """A stalled operation sends no reports, but its time must advance and its last report must be logged."""
        while not finished.wait(REFRESH_S):
            with lock:
                show()

    thread = threading.Thread(target=refresh, name="progress", daemon=True)
    with live or nullcontext():
        thread.start()
        try:
            yield on_progress
        finally:
            finished.set()
            thread.join()
