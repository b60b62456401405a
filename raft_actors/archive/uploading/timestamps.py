"""The times in the names of a generation's segments and snapshots. They rise even if the wall clock goes back."""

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
