"""Schedules a peer's two writing threads: each piece of work begins as soon as it can, and takes a random time.

Like the real thread, the log's writer also measures the disk, and writes a sync mark when the log is idle.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from raft_actors.core.effects import Compact, Persist
from raft_actors.errors import StorageFailed
from raft_actors.peer.disk import MEASURE_S
from raft_actors.peer.snapshot_files import AbandonSnapshot, FileOrder, FileStep, NameSnapshot
from tests.simulation.group.steps import Step
from tests.simulation.group.writers import LogWriter, SnapshotWriter

if TYPE_CHECKING:
    from tests.simulation.sim.peer import TimedPeer
    from tests.simulation.sim.world import Simulation


class TimedLogWriter(LogWriter):
    """The disk thread of one peer process."""

    _process: TimedPeer
    _world: Simulation

    def __init__(self, process: TimedPeer) -> None:
        super().__init__(process)
        self.tells_durable = False
        """True while the engine is being notified of a durable write."""
        self._marked = True
        if (disk_bytes := self._world.options.disk_bytes) is not None:
            if not process.member.disk.files.counts_files:
                process.member.disk.files.limit(disk_bytes)
            self._world.timeline.after(0, process, self._measure_for_ever)

    def measure(self) -> None:
        """Report the disk's usage, in a world whose disks can fill."""
        if self._world.options.disk_bytes is not None and (usage := self._process.storage.measure()) is not None:
            self._process.hears(self._process.engine.measured, usage)

    def _measure_for_ever(self) -> None:
        self.measure()
        self._world.timeline.after(round(MEASURE_S * 1e6), self._process, self._measure_for_ever)

    def put(self, work: Persist | Compact) -> None:
        super().put(work)
        self._next()

    def _next(self) -> None:
        if self.waiting and self.doing is None:
            self._world.timeline.after(self._process.disk_us(self._world.options.disk_us), self._process, self._done)
            self.begin()

    def _done(self) -> None:
        process, records, is_write = self._process, self.writing, isinstance(self.doing, Persist)
        try:
            tell = self.complete()
        except StorageFailed:
            process.member.disk_failed()
            return
        if is_write:
            self._marked = False
            self._world.watch.wrote(records)
        process.hears(self._report_completion, tell, is_write)
        self.measure()
        self._next()
        if is_write and self.doing is None and process.member.disk.is_files:
            self._world.timeline.after(self._world.options.idle_mark_ms * 1000, process, self._mark)

    def _report_completion(self, report: Callable[[], None], is_write: bool) -> None:
        self.tells_durable = is_write
        report()
        self.tells_durable = False

    def _mark(self) -> None:
        if self.doing is None and not self._marked:
            self._marked = True
            try:
                self._process.storage.mark_synced()
            except StorageFailed:
                self._process.member.disk_failed()


class TimedSnapshotWriter(SnapshotWriter):
    """The snapshot thread of one peer process."""

    _process: TimedPeer
    _world: Simulation

    def put(self, order: FileOrder) -> None:
        super().put(order)
        if isinstance(order, NameSnapshot):
            self._world.snapshot_step(Step.ORDERED, self._process.member)
        elif isinstance(order, AbandonSnapshot):
            self._world.count("snapshot given up")
        self._next()

    def _next(self) -> None:
        if self.waiting and self.doing is None:
            self.begin()
            options = self._world.options
            usual = options.naming_us if isinstance(self.doing, NameSnapshot) else options.filing_us
            if self._world.resting:
                usual = options.disk_us  # nothing strikes a snapshot any more, so nothing is gained by a slow one
            self._world.timeline.after(self._process.disk_us(usual), self._process, self._done)

    def _done(self) -> None:
        process, filed = self._process, self.complete()
        process.hears(process.engine.filed, filed)
        if filed.step is not FileStep.WRITTEN:
            process.log_writer.measure()
        self._next()
