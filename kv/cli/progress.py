"""Shows the progress of a long operation, such as a start or a restore, on stderr.

The operation calls `on_progress` with *reports* of the form "PHASE: DETAIL", such as "starting members: 2 of 3 ready".

On a terminal, one line shows the elapsed time and the latest report, and is updated in place. In a log, each phase gets
one line. A phase that takes long gets further lines, which say what it is waiting for.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext

from raft_actors.cluster.caller.progress import ProgressLog, refreshing
from raft_actors.kv.cli.options import say
from raft_actors.kv.cli.top import live_screen


@contextmanager
def showing_progress() -> Iterator[Callable[[str], None]]:
    """Yields an `on_progress` callback for reports of the form "PHASE: DETAIL", and shows them during the block."""
    live, log = live_screen(sys.stderr, transient=True), ProgressLog()

    def show(report: str, elapsed_s: float) -> None:
        line = f"{elapsed_s:5.1f} s  {report}"
        if live is not None:
            live.update(line, refresh=True)
        elif log.accepts(report, elapsed_s):
            say(line)

    with live or nullcontext(), refreshing(show) as on_progress:
        yield on_progress


@contextmanager
def unlogged(*messages: str) -> Iterator[None]:
    """Hides these log messages of cluster/phases.py, for a command that says the same in its own words."""

    def is_shown(record: logging.LogRecord) -> bool:
        return record.msg not in messages

    with ExitStack() as stack:
        for handler in logging.getLogger("raft_actors").handlers:
            handler.addFilter(is_shown)
            stack.callback(handler.removeFilter, is_shown)
        yield
