"""A peer's two writing threads on a disk with files, which can fail and fill."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors.core.effects import Persist, Record
from raft_actors.errors import StorageFailed
from raft_actors.peer.daemons.queues import Job
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.snapshots.files import AbandonSnapshot, FileOrder
from raft_actors.simulation.member.writers import TimedLogWriter, TimedSnapshotWriter

if TYPE_CHECKING:
    from tests.simulation.sim.peer import WatchedPeer
    from tests.simulation.sim.world import Simulation


class FaultyLogWriter(TimedLogWriter):
    """The disk thread of one peer process."""

    _process: WatchedPeer
    _world: Simulation

    def __init__(self, process: WatchedPeer) -> None:
        super().__init__(process.member, process.storage, process, process.run)
        self.is_reporting_durable = False
        """True while the engine is being notified of a durable write."""
        disk_bytes = self._world.options.disk_bytes
        if disk_bytes is not None and not process.member.disk.files.counts_files:
            process.member.disk.files.limit(disk_bytes)
            if "fill_disk" in self._world.options.faults:  # a short world would seldom meet a full disk otherwise
                process.member.disk.files.foreign_bytes = disk_bytes * 2 // 3

    @property
    def pending_records(self) -> list[Record]:
        """The records that are being written, or wait for it."""
        queued = [record for work in self.waiting if isinstance(work, Persist) for record in work.records]
        return self.writing + queued

    def _measure(self) -> None:
        """Reports the disk's usage only in a world whose disks can fill."""
        if self._world.options.disk_bytes is not None:
            super()._measure()

    def complete(self) -> Job:
        is_write = isinstance(self.doing, Persist)
        job = super().complete()

        def report_completion(engine: PeerEngine) -> None:
            self.is_reporting_durable = is_write
            job(engine)
            self.is_reporting_durable = False

        return report_completion

    def _done(self) -> None:
        try:
            super()._done()
        except StorageFailed:
            self._process.member.disk_failed()

    def _mark(self) -> None:
        try:
            super()._mark()
        except StorageFailed:
            self._process.member.disk_failed()


class FaultySnapshotWriter(TimedSnapshotWriter):
    """The snapshot thread of one peer process."""

    _process: WatchedPeer

    def __init__(self, process: WatchedPeer, log_writer: FaultyLogWriter) -> None:
        super().__init__(process.member, process.storage, process, process.run, log_writer)

    def put(self, order: FileOrder) -> None:
        if isinstance(order, AbandonSnapshot):
            self._world.observer.count("snapshot given up")
        super().put(order)

    def perform(self) -> None:
        """Runs the operation in progress, without telling the engine."""
        if self.doing is not None:
            self.files.do(self.doing)
