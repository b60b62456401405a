"""Logs the calls of a state machine that block its server for long.

The peer cannot tell a query of 3 s from a hung server, so a leader steps down, and the client repeats the query at the
next leader. The log line tells the state machine's author which method caused that.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Final

LOG: Final = logging.getLogger("raft_actors.application")

SLOW_S: Final = 1.0
"""Seconds from which a call is logged. Calls do not overlap, so there is at most one line in this time."""


class SlowCalls:
    """A stopwatch for one call at a time. With the default clock, which stands still, it logs nothing."""

    def __init__(self, member: str = "", clock_s: Callable[[], float] = lambda: 0.0) -> None:
        self._member = member
        self._clock_s = clock_s
        self._began_s = 0.0

    def begin(self) -> None:
        self._began_s = self._clock_s()

    def end(self, method: str) -> None:
        took_s = self._clock_s() - self._began_s
        if took_s >= SLOW_S:
            LOG.warning(
                "%s the state machine's `%s` took %.1f s, in which this member served no caller; that can cost an "
                "election: make the method quicker, or check the load on this node",
                self._member,
                method,
                took_s,
            )
