"""The clock by which users' keys expire: log time, plus the time for which the store was stopped.

Log time stands still while a store is stopped, which is right for leases. But a key of an hour must be gone next week.
So the log also carries *readings* of the wall clock (wall_clocks.py). Each has the id of the start under which it was
taken, and two bounds on the true time. The first reading of a new start shows for how long the store was stopped.

For example, the last reading says "12:00 at the latest" at log time 50 s. The next start's says "13:00 at the earliest"
at log time 52 s. So at least 3,598 s have passed beside log time, and the keys' clock jumps ahead by that much. No key
is rewritten: a key's stored expiry is a time on this clock.

docs/internals/decisions.md has the argument that no key expires early.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from raft_actors.kv.protocol.commands import ClockReading
from raft_actors.kv.protocol.encoded import INTERNAL

ADDON_PREFIXES: Final = (b".durable/", b"serve/consumers/", b"serve/records/", b"serve/tasks/")
"""The add-ons' keys, which expire by log time. Most record that a call has run, for a retry that may come only after
the stop. The prefixes decide what old logs do, so they never change."""
STOPPED_MS_MAX: Final = 2**62
"""Keeps every expiry within eight bytes, whatever readings a client sends."""


def counts_stops(key: bytes) -> bool:
    """Whether this key's time to live passes while the store is stopped."""
    return key < INTERNAL and not key.startswith(ADDON_PREFIXES)


class KeyClock(NamedTuple):
    """The clock's replicated state."""

    stopped_ms: int = 0
    """How far the clock is ahead of log time."""
    start_id: int = 0
    """The start that took the last reading. 0: there is no reading, so the next stop is not counted."""
    latest_ms: int = 0
    """That reading's upper bound, in milliseconds since 1970."""
    read_at_ms: int = 0
    """The log time of that reading."""

    def ahead_ms(self, key: bytes) -> int:
        """Returns how far the clock by which this key expires is ahead of log time."""
        return self.stopped_ms if self.stopped_ms and counts_stops(key) else 0

    def after(self, reading: ClockReading, now_ms: int) -> KeyClock:
        """Returns the clock after a reading at the log time `now_ms`. It never goes back."""
        stopped_ms = self.stopped_ms
        if self.start_id not in (0, reading.start_id):
            stopped_ms += max(0, (reading.earliest_ms - self.latest_ms) - (now_ms - self.read_at_ms))
        return KeyClock(min(stopped_ms, STOPPED_MS_MAX), reading.start_id, reading.latest_ms, now_ms)
