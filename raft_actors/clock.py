"""Monotonic time in milliseconds, and the interface through which tests and the simulator pass in their own.

Leases are timed by a second clock, which keeps running while the machine is suspended.
"""

from __future__ import annotations

import time
from typing import Final, Protocol

from raft_actors.system import clock_that_counts_sleep


def monotonic_ms() -> int:
    """Returns the machine's monotonic time in milliseconds; only differences mean anything."""
    return time.monotonic_ns() // 1_000_000


_SLEEP_CLOCK: Final = clock_that_counts_sleep()
LEASE_CLOCK: Final = time.CLOCK_MONOTONIC if _SLEEP_CLOCK is None else _SLEEP_CLOCK
"""The clock by which a holder judges its lease or read lease. By a clock that stops while the machine sleeps, a holder
would trust a lease that has ended."""
COUNTS_SLEEP: Final = _SLEEP_CLOCK is not None
"""Whether `LEASE_CLOCK` keeps running while the machine sleeps."""
ACTOR_LEASE_S: Final = 0.1
"""Seconds for which a durable actor answers reads without asking its store (kv/durable_actors/commit/lease.py)."""
ACTOR_LEASE_WAIT_S: Final = 0.15
"""Seconds to wait for the end of such a lease, which is enough until the holder's clock is a third slow. Releases work
together only if no lease of one outlasts the wait of another."""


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
