"""Tells the author of a sync durable actor when `max_concurrency` would make the actor faster.

An actor that takes one call at a time is idle during each call's commit, whereas overlapping calls could share a
commit. `ConcurrencyHint` adds up these waits, and logs a warning once if they fill more than half of 10 s.
"""

from __future__ import annotations

from typing import Final

from raft_actors.kv.durable_actors.advice import warn_once

WINDOW_S: Final = 10.0
"""Seconds over which the waits are added up. A short burst of calls is not worth a line in the log."""


class ConcurrencyHint:
    """Logs once that an actor which takes one call at a time spends most of its time waiting for the store."""

    def __init__(self, class_name: str) -> None:
        self._class_name = class_name
        self._window_began_s: float | None = None
        self._waited_s = 0.0

    def note_wait(self, began_s: float, ended_s: float) -> None:
        """Takes one call's wait for its commit. Both times are of one monotonic clock."""
        if self._window_began_s is None:
            self._window_began_s, self._waited_s = began_s, 0.0
        # One long wait is an outage, which overlapping calls would not shorten.
        self._waited_s += min(ended_s - began_s, WINDOW_S / 100)
        if (window_s := ended_s - self._window_began_s) < WINDOW_S:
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
