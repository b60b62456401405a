"""Tells the user when `max_concurrency` would make a durable actor faster, or `kv.send` safer.

An actor that takes one call at a time is idle during each call's commit, whereas overlapping calls could share a
commit. `ConcurrencyHint` adds up these waits, and logs a warning once if the waits fill more than half of 10 s.

A crash loses a timer of the event loop, so `warn_of_loop_timers` warns of each method that sets such a timer.
"""

from __future__ import annotations

import inspect
import weakref
from typing import Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.process.advice import warn_once

WINDOW_S: Final = 10.0
"""Seconds over which the waits are added up. A short burst of calls is not worth a line in the log."""

_CHECKED: Final = weakref.WeakSet[type]()
"""The classes that `warn_of_loop_timers` has checked, so that it checks each class once, and not for each object."""


def warn_of_loop_timers(cls: type) -> None:
    """Warns of each method that sets a timer of the event loop.

    `__init__` and `__setstate__` run again after a crash, and can set a timer again. So there is no warning for
    `__init__`, and none for a class that has `__setstate__`."""
    if cls in _CHECKED or hasattr(cls, "__setstate__"):
        return
    _CHECKED.add(cls)
    for name, method in inspect.getmembers_static(cls, inspect.isfunction):
        if name == "__init__":
            continue
        if cpython.uses_name(method, "call_later") or cpython.uses_name(method, "call_at"):
            warn_once(
                "%s uses loop.call_later or loop.call_at, and a crash loses such a timer: use "
                "kv.send(self.method, delay_s=...), which is committed with the call",
                f"{cls.__name__}.{name}",
            )


class ConcurrencyHint:
    """Logs once that an actor which takes one call at a time spends most of its time waiting for the store."""

    def __init__(self, class_name: str) -> None:
        self._class_name = class_name
        self._window_began_s: float | None = None
        self._waited_s = 0.0

    def note_wait(self, began_s: float, ended_s: float) -> None:
        """Records that a call has waited for its commit from `began_s` to `ended_s`, by `time.monotonic`."""
        if self._window_began_s is None:
            self._window_began_s = began_s
            self._waited_s = 0.0
        # A wait counts for at most 1 % of the window. A longer wait is an outage, which overlapping calls would not
        # shorten.
        self._waited_s += min(ended_s - began_s, WINDOW_S / 100)
        window_s = ended_s - self._window_began_s
        if window_s < WINDOW_S:
            return
        self._window_began_s = None
        if self._waited_s > window_s / 2:
            warn_once(
                "%s has spent %.0f %% of the last %.0f s waiting for its store, one call at a time. If several calls "
                "are sent at once, create the actor with max_concurrency=64, so that they share a commit. The calls of "
                "one caller may then run in another order than they were sent",
                self._class_name,
                100 * self._waited_s / window_s,
                window_s,
            )
