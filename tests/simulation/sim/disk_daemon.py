"""Simulates a peer's disk thread: it batches writes into groups, takes time for each, and then notifies the engine.

Like the real thread, it also runs compactions in order, and writes a sync mark when the log is idle.
"""

from __future__ import annotations

from itertools import takewhile
from typing import TYPE_CHECKING

from raft_actors.core.effects import Compact, Persist, Record
from raft_actors.core.types import LogIndex, WriteSeq
from raft_actors.errors import StorageFailed
from raft_actors.peer.disk import MEASURE_S
from tests.simulation.sim.steps import Step

if TYPE_CHECKING:
    from tests.simulation.sim.peer import PeerProcess


class DiskDaemon:
    """The disk thread of one peer process."""

    def __init__(self, process: PeerProcess) -> None:
        self.writing: list[Record] | None = None
        """The write group in progress."""
        self.tells_durable = False
        """True while the engine is being notified of a durable write."""
        self._process = process
        self._member = process.member
        self._world = process.member.world
        self._timeline = self._world.timeline
        self._waiting: list[Persist | Compact] = []
        self._compacting: LogIndex | None = None
        """The target index of the compaction in progress."""
        self._marked = True
        if (disk_bytes := self._world.options.disk_bytes) is not None:
            if not self._member.disk.files.counts_files:
                self._member.disk.files.limit(disk_bytes)
            self._timeline.after(0, process, self._measure_for_ever)

    def measure(self) -> None:
        """Report the disk's usage, in a world whose disks can fill."""
        if self._world.options.disk_bytes is not None and (usage := self._process.storage.measure()) is not None:
            self._process.hears(self._process.engine.measured, usage)

    def _measure_for_ever(self) -> None:
        self.measure()
        self._timeline.after(round(MEASURE_S * 1e6), self._process, self._measure_for_ever)

    def write(self, persist: Persist) -> None:
        """Queues a write."""
        self._put(persist)

    def compact(self, to: LogIndex) -> None:
        """Queues a compaction after the pending writes."""
        self._put(Compact(to=to))

    def finish(self) -> None:
        """At a crash, performs the current work as far as the disk allows."""
        if self.writing is not None:
            self._process.storage.write(self.writing)
        elif self._compacting is not None:
            self._process.storage.compact(self._compacting)

    @property
    def _is_busy(self) -> bool:
        return self.writing is not None or self._compacting is not None

    def _put(self, work: Persist | Compact) -> None:
        self._waiting.append(work)
        if not self._is_busy:
            self._begin()

    def _begin(self) -> None:
        """Starts the next compaction, or one group of the writes that have queued up."""
        first, delay_us = self._waiting[0], self._process.disk_us(self._world.options.disk_us)
        if isinstance(first, Compact):
            del self._waiting[0]
            self._compacting = first.to
            self._timeline.after(delay_us, self._process, self._compacted)
            self._world.snapshot_step(Step.COMPACTING, self._member)
            return
        group = list(takewhile(_is_write, self._waiting))
        del self._waiting[: len(group)]
        self.writing = [record for persist in group if isinstance(persist, Persist) for record in persist.records]
        last = group[-1]
        assert isinstance(last, Persist), "a compaction within a group"
        self._timeline.after(delay_us, self._process, self._written, last.seq)

    def _written(self, seq: WriteSeq) -> None:
        records, process = self.writing, self._process
        assert records is not None, "a write ended that had not begun"
        try:
            process.storage.write(records)
        except StorageFailed:
            self._member.disk_failed()
            return
        self.writing, self._marked = None, False
        self._world.checks.wrote(process.engine.state.directory_id, records)
        self._world.watch.wrote(records)
        process.hears(self._hear, seq, process.storage.log_bytes)
        self.measure()
        if not self._next() and self._member.disk.is_files:
            self._timeline.after(self._world.options.idle_mark_ms * 1000, process, self._mark)

    def _compacted(self) -> None:
        to, process = self._compacting, self._process
        assert to is not None, "a compaction ended that had not begun"
        try:
            process.storage.compact(to)
        except StorageFailed:
            self._member.disk_failed()
            return
        self._compacting = None
        self._world.checks.compacted(process.engine.state.directory_id, to)
        self._world.watch.count("log compacted")
        self._world.snapshot_step(Step.COMPACTED, self._member)
        process.hears(process.engine.compacted, process.storage.log_bytes)
        self.measure()
        self._next()

    def _next(self) -> bool:
        """Starts any pending work. Returns whether the disk is busy."""
        if self._waiting and not self._is_busy:
            self._begin()
        return self._is_busy

    def _hear(self, seq: WriteSeq, log_bytes: int) -> None:
        engine = self._process.engine
        self.tells_durable = True
        engine.written(seq, log_bytes)
        self.tells_durable = False

    def _mark(self) -> None:
        if not self._is_busy and not self._marked:
            self._marked = True
            try:
                self._process.storage.mark_synced()
            except StorageFailed:
                self._member.disk_failed()


def _is_write(work: Persist | Compact) -> bool:
    return isinstance(work, Persist)
