"""What a peer's disk does when: which writes share a sync, and when the log is marked and the free space measured.

This file only decides. daemons/disk.py does the work in threads, and a simulation in virtual time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final

from raft_actors.core.effects import Compact, Persist
from raft_actors.peer.snapshots.files import FileOrderResult, FileStep

SWEEP_S: Final = 10.0
"""Seconds between two checks for snapshot files that are no longer read."""
MEASURE_S: Final = 1.0
"""Seconds between two measurements of the disk, which other programs fill too."""
MEASURE_BYTES: Final = 256 * 1024
"""Growth of the log after which the disk is measured without waiting for `MEASURE_S`."""


def in_groups(writes: Iterable[Persist | Compact]) -> Iterator[list[Persist] | Compact]:
    """Yields the queued work in order: each compaction, and the writes in between as one *write group*."""
    group: list[Persist] = []
    for each in writes:
        if isinstance(each, Persist):
            group.append(each)
            continue
        if group:
            yield group
            group = []
        yield each
    if group:
        yield group


class DiskSchedule:
    """The work of an idle disk. A *synced mark* tells crash recovery that everything before it was synced.

    Times are seconds on the caller's monotonic clock. `due_s` and `filed` need no lock.
    """

    def __init__(self, idle_mark_ms: int) -> None:
        self._idle_mark_s = idle_mark_ms / 1000
        self._mark_at_s: float | None = None
        """When the log is marked, unless it is written before. None: a mark follows the last write."""
        self._measure_at_s = 0.0
        """When the disk is measured next; 0 means at once."""
        self._measured_log_bytes = 0
        """The log's size at the last measurement."""

    @property
    def due_s(self) -> float:
        """When the next mark or measurement is due."""
        mark_at_s = self._mark_at_s
        return self._measure_at_s if mark_at_s is None else min(self._measure_at_s, mark_at_s)

    @property
    def is_marked(self) -> bool:
        """Whether a synced mark follows the last write."""
        return self._mark_at_s is None

    def is_mark_due(self, now_s: float) -> bool:
        return self._mark_at_s is not None and now_s >= self._mark_at_s

    def wrote(self, now_s: float) -> None:
        self._mark_at_s = now_s + self._idle_mark_s

    def marked(self) -> None:
        self._mark_at_s = None

    def compacted(self) -> None:
        self._measure_at_s = 0.0

    def filed(self, result: FileOrderResult) -> bool:
        """Returns whether a measurement is now due, because a snapshot's file is complete or removed."""
        if result.step is FileStep.WRITTEN:
            return False
        self._measure_at_s = 0.0
        return True

    def begin_measurement(self, now_s: float, log_bytes: int) -> bool:
        """Returns whether to measure the disk now, and if so schedules the next measurement."""
        if now_s < self._measure_at_s and log_bytes < self._measured_log_bytes + MEASURE_BYTES:
            return False
        self._measure_at_s, self._measured_log_bytes = now_s + MEASURE_S, log_bytes
        return True
