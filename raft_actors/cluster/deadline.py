"""The deadline of a call to `start`: `start_timeout_s` from now, extended by the waits that do not count.

For example, Ray takes two minutes to install a `runtime_env` on the nodes. With the default timeout of 60 s, the start
does not fail, because `installing` moves the deadline by that time. The keeper reports similar waits of its own, which
`excuse` adds.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from raft_actors.client.timeouts import UseDefault, finite_s, limit_or_default_s

START_TIMEOUT_S: Final = 60.0


def start_limit_s(timeout_s: float | UseDefault | None) -> float:
    """Returns the argument `start_timeout_s` as a number of seconds."""
    return limit_or_default_s(timeout_s, START_TIMEOUT_S)


class Deadline:
    """The time at which a start gives up, on the monotonic clock.

    The keeper reports time that does not count towards the timeout (`StartProgress.excused_s`). The deadline is
    extended by as much of that time as passes while this start is polling the keeper.
    """

    def __init__(self, timeout_s: float | UseDefault | None) -> None:
        self.timeout_s = start_limit_s(timeout_s)
        self.is_default = isinstance(timeout_s, UseDefault)
        """Whether the caller gave no `start_timeout_s`."""
        self.at_s = time.monotonic() + self.timeout_s
        self._excused_s: float | None = None
        """The total that `excuse` received last; None before its first call."""

    def excuse(self, total_s: float) -> None:
        """Extends the deadline. `total_s` is the keeper's running total, which resets when Ray restarts the keeper."""
        if self._excused_s is not None:
            self.at_s += max(0.0, total_s - self._excused_s)
        self._excused_s = total_s

    @contextmanager
    def installing(self, what: str, install_s_max: float, report: Callable[[str], None]) -> Iterator[float]:
        """Wraps a wait for Ray's installation of `what`, and yields the seconds that the wait may take.

        Only the default timeout excludes this wait. `report` gets a sentence at the beginning, and "" at the end.
        """
        began_s, before_s = time.monotonic(), self.at_s
        if self.is_default:
            self.at_s += install_s_max
        wait_s = min(install_s_max, self.left_s)
        report(f"Ray is installing {what} on the nodes; waiting up to {wait_s:.0f} s")
        try:
            yield wait_s
        finally:
            # Keep only as much of the extension as the wait has really taken.
            self.at_s = min(self.at_s, before_s + time.monotonic() - began_s)
            report("")

    @property
    def left_s(self) -> float:
        """Finite even without a timeout, because Ray's waits reject infinity."""
        return finite_s(max(0.0, self.at_s - time.monotonic()))

    @property
    def has_passed(self) -> bool:
        return time.monotonic() > self.at_s
