"""Simulates the peer's thread that writes snapshot files: one operation at a time, each with a disk delay.

A completed snapshot is reported to the checks first, and then to the engine.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING

from raft_actors.core.entries import SnapshotMeta
from raft_actors.peer.snapshot_files import AbandonSnapshot, FileOrder, NameSnapshot, SnapshotFileWriter, StoreSlice
from raft_actors.peer.snapshot_files import FileStep as FiledStep
from tests.simulation.sim.steps import Step

if TYPE_CHECKING:
    from tests.simulation.sim.peer import PeerProcess


class SnapshotWriterDaemon:
    """The snapshot thread of one peer process."""

    def __init__(self, process: PeerProcess) -> None:
        self._process = process
        self._world = process.member.world
        self._writer = SnapshotFileWriter(process.storage)
        self._doing: FileOrder | None = None
        self._waiting: deque[FileOrder] = deque()
        self._meta: SnapshotMeta | None = None
        """The metadata of the file that is being written."""
        self._fragments: list[bytes] = []
        """The contents of that file so far."""

    def file(self, order: FileOrder) -> None:
        """Queues a file operation."""
        self._waiting.append(order)
        if isinstance(order, NameSnapshot):
            self._world.snapshot_step(Step.ORDERED, self._process.member)
        elif isinstance(order, AbandonSnapshot):
            self._world.watch.count("snapshot given up")
        if self._doing is None:
            self._begin()

    @property
    def naming(self) -> SnapshotMeta | None:
        """The snapshot that is being renamed into place."""
        return self._meta if isinstance(self._doing, NameSnapshot) else None

    def finish(self) -> None:
        """At a crash, performs the current work as far as the disk allows."""
        if self._doing is not None:
            self._writer.do(self._doing)

    def _begin(self) -> None:
        self._doing = self._waiting.popleft()
        options = self._world.options
        usual = options.naming_us if isinstance(self._doing, NameSnapshot) else options.filing_us
        if self._world.resting:
            usual = options.disk_us  # nothing strikes a snapshot any more, so nothing is gained by a slow one
        self._world.timeline.after(self._process.disk_us(usual), self._process, self._done)

    def _done(self) -> None:
        order, process = self._doing, self._process
        assert order is not None, "an order ended that had not begun"
        filed = self._writer.do(order)
        naming = self.naming
        self._doing = None
        if isinstance(order, StoreSlice) and filed.step is FiledStep.WRITTEN:
            if not order.slice_.offset:
                self._meta, self._fragments = order.meta, []
            self._fragments.append(bytes(order.data))
            self._world.snapshot_step(Step.WRITTEN, process.member)
        elif filed.step is FiledStep.NAMED:
            assert naming is not None, "a name for no file"
            self._world.checks.named(process.engine.state.directory_id, naming, self._fragments)
            self._world.snapshot_step(Step.NAMED, process.member)
        elif naming is not None and filed.why:
            self._world.checks.maybe_named(process.engine.state.directory_id, naming)
        process.hears(process.engine.filed, filed)
        if filed.step is not FiledStep.WRITTEN:
            process.measure_disk()
        if self._waiting and self._doing is None:
            self._begin()
