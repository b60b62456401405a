"""Gives each log segment and snapshot that the leader uploads the time that becomes part of its name.

A restore to a point in time selects by these times (archive/timeline.py), so they must rise. If the wall clock goes
back, or lags that of an earlier leader, the next time is the latest one plus a microsecond.
"""

from __future__ import annotations

from raft_actors.archive.uploading.inputs import Context


class Timestamps:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._latest_us = 0

    def note_existing(self, time_us: int) -> None:
        self._latest_us = max(self._latest_us, time_us)

    def next_us(self) -> int:
        self._latest_us = max(self._context.wall_clock_us(), self._latest_us + 1)
        return self._latest_us
