"""The clock by which users' keys expire: log time, plus the time for which the store was stopped.

Log time stands still while a store is stopped, which is right for leases. But a key of an hour must be gone next week.
So the log also carries *readings* of the wall clock (wall_clocks.py). Each has the id of the start under which it was
taken, and two bounds on the true time. The first reading of a new start shows for how long the store was stopped.

For example, the last reading says "12:00 at the latest" at log time 50 s. The next start's says "13:00 at the earliest"
at log time 52 s. So at least 3,598 s have passed beside log time, and the keys' clock jumps ahead by that much. No key
is rewritten: a key's stored expiry is a time on this clock.

The add-ons' keys stay on log time, or a call that is retried after the stop could run twice.

*No key expires early if one of the members' clocks is right.* The invariant: the stored latest time, plus what a key
had left at that reading, is at or after the key's true deadline.

1. A new key follows a reading whose latest time is after its put was sent, whatever outage came before.
2. An older key keeps the invariant at each new reading, because log time never outruns real time. A margin covers the
   log time between taking a reading and stamping it.
3. A start subtracts at most the true time since the stored latest time. So counting is safe at any moment, and the
   start id only keeps an outage from counting.

*A stop counts once*, because one command advances the clock and replaces the reading. A restore of a chosen state
begins by forgetting the reading.

A new server takes no writes until all peers have answered, or a majority and 2 s have passed. A majority suffices at
once if the state has a reading of this start. Without a majority, it rejects writes for 10 s under a leader. Each write
then makes the store forget its reading, and the keys keep their time. That happens if a client writes to a restored
store whose other nodes have yet to arrive.

A time that the shutdown writes would not do, because a script just ends. Nor would the leader's clock or the archive's
upload time, because each is one clock. Rewriting the expiries would make each replay of the log visit every key.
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
