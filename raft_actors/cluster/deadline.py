"""The deadline of a call whose duration grows with the state: a start, a shutdown, a backup or a new member.

A timeout that the caller has set limits the whole call. A default timeout limits only the time without progress. For
example, a member needs three minutes to load its snapshot. The start passes the loaded bytes to `note`, and each higher
number begins the default 60 s anew. If the member crashes at 900 MB and begins again, only a number above 900 MB is
progress, so a member that keeps crashing cannot make the start wait for ever.

A start also has waits that do not count. For example, Ray takes two minutes to install a `runtime_env` on the nodes,
and `installing` moves the deadline by that time. The keeper reports similar waits of its own, which `extend` adds.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import Final, Protocol

from raft_actors.client.timeouts import UseDefault, finite_s, limit_or_default_s
from raft_actors.common.clock import TimeLimit

START_TIMEOUT_S: Final = 60.0


def start_limit_s(timeout_s: float | UseDefault | None) -> float:
    """Returns the argument `start_timeout_s` as a number of seconds."""
    return limit_or_default_s(timeout_s, START_TIMEOUT_S)


def total_limit_s(timeout_s: float | UseDefault | None) -> float:
    """Returns the seconds that the whole call may take: `math.inf`, unless the caller has set a timeout."""
    return limit_or_default_s(timeout_s, math.inf)


class WaitingClock(Protocol):
    """The module `time`, or a simulation's substitute."""

    def monotonic(self) -> float: ...

    def sleep(self, seconds: float, /) -> None: ...


class Deadline(TimeLimit):
    """The time at which a call gives up, on the monotonic clock.

    The keeper reports time that does not count towards the timeout (`StartProgress.extension_s`). The deadline is
    extended by as much of that time as passes while this start is polling the keeper.
    """

    def __init__(
        self, timeout_s: float | UseDefault | None, default_s: float | None = None, clock: WaitingClock | None = None
    ) -> None:
        """`timeout_s` is the caller's argument. `default_s` is the call's default, if the call is not a start."""
        self.clock: WaitingClock = clock or time
        self.timeout_s = limit_or_default_s(timeout_s, default_s or START_TIMEOUT_S)
        self.is_default = isinstance(timeout_s, UseDefault)
        """Whether the caller gave no timeout."""
        super().__init__(self.timeout_s, self.clock.monotonic)
        self._extension_s: float | None = None
        """The total that `extend` received last; None before its first call."""
        self._highest: dict[Hashable, float] = {}
        """The highest amount that each step has reached."""
        self._advanced_s = self.clock.monotonic()

    def note(self, step: Hashable, amount: float) -> None:
        """Notes how far a step has got. An amount above all earlier ones of that step is progress."""
        if amount <= self._highest.get(step, -math.inf):
            return
        self._highest[step] = amount
        self._advanced_s = self.clock.monotonic()
        if self.is_default:
            self.at_s = max(self.at_s, self._advanced_s + self.timeout_s)

    def polls(self, pause_s: float) -> Iterator[None]:
        """Paces a loop: yields at once, and again after each pause, until a round has ended after the deadline."""
        yield
        while not self.has_passed:
            self.clock.sleep(pause_s)
            yield

    @property
    def stalled_s(self) -> float:
        """Seconds since the last progress."""
        return self.clock.monotonic() - self._advanced_s

    def describe(self) -> str:
        """Returns the limit for an error message, such as "within 60 s of its last progress"."""
        if self.is_default and self._highest:
            return f"within {self.timeout_s:.0f} s of its last progress"
        return f"within {self.timeout_s:.0f} s"

    def extend(self, total_s: float) -> None:
        """Extends the deadline. `total_s` is the keeper's running total, which resets when Ray restarts the keeper."""
        if self._extension_s is not None:
            self.at_s += max(0.0, total_s - self._extension_s)
        self._extension_s = total_s

    @contextmanager
    def installing(self, what: str, install_s_max: float, report: Callable[[str], None]) -> Iterator[float]:
        """Wraps a wait for Ray's installation of `what`, and yields the seconds that the wait may take.

        Only the default timeout excludes this wait. `report` gets a sentence at the beginning, and "" at the end.
        """
        began_s, before_s = self.clock.monotonic(), self.at_s
        if self.is_default:
            self.at_s += install_s_max
        wait_s = min(install_s_max, self.left_s)
        report(f"Ray is installing {what} on the nodes; waiting up to {wait_s:.0f} s")
        try:
            yield wait_s
        finally:
            # Keep only as much of the extension as the wait has really taken.
            self.at_s = min(self.at_s, before_s + self.clock.monotonic() - began_s)
            report("")

    @property
    def left_s(self) -> float:
        """Finite even without a timeout, because Ray's waits reject infinity."""
        return finite_s(super().left_s)

    @property
    def has_passed(self) -> bool:
        """Progress at the very moment of the deadline is still in time."""
        return self.clock.monotonic() > self.at_s
