"""Monotonic time in milliseconds, and the interface through which tests and the simulator pass in their own.

Leases are timed by a second clock, which keeps running while the machine is suspended.
"""

from __future__ import annotations

import time
from typing import Final, Protocol


def monotonic_ms() -> int:
    """Returns the machine's monotonic time in milliseconds; only differences mean anything."""
    return time.monotonic_ns() // 1_000_000


def _best_clock() -> int:
    """Returns the clock that keeps running while the machine sleeps, unless this Python or its kernel lacks it."""
    try:
        time.clock_gettime(time.CLOCK_BOOTTIME)
    except (AttributeError, OSError):
        return time.CLOCK_MONOTONIC
    return time.CLOCK_BOOTTIME


LEASE_CLOCK: Final = _best_clock()
"""The clock by which a holder judges its lease or read lease. By a clock that stops while the machine sleeps, a holder
would trust a lease that has ended."""
COUNTS_SLEEP: Final = LEASE_CLOCK != time.CLOCK_MONOTONIC
"""Whether `LEASE_CLOCK` keeps running while the machine sleeps."""


def lease_clock_ms() -> int:
    """Returns the time on `LEASE_CLOCK` in milliseconds."""
    return time.clock_gettime_ns(LEASE_CLOCK) // 1_000_000


class Clock(Protocol):
    """Monotonic milliseconds; only differences mean anything."""

    def now_ms(self) -> int:
        """Returns the current time."""


class MonotonicClock:
    """The machine's monotonic clock."""

    now_ms = staticmethod(monotonic_ms)
