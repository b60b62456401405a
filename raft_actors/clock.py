"""Monotonic time in milliseconds, and the interface through which tests and the simulator pass in their own.

Never:  wall time; log time, which all members agree on (core/log_time.py).
"""

from __future__ import annotations

import time
from typing import Protocol


def monotonic_ms() -> int:
    """Returns the machine's monotonic time in milliseconds; only differences mean anything."""
    return time.monotonic_ns() // 1_000_000


def boottime_ms() -> int:
    """Like `monotonic_ms`, but this clock runs while the machine sleeps. Linux only, as members are."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


class Clock(Protocol):
    """Monotonic milliseconds; only differences mean anything."""

    def now_ms(self) -> int:
        """Returns the current time."""


class MonotonicClock:
    """The machine's monotonic clock."""

    now_ms = staticmethod(monotonic_ms)
