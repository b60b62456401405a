"""The two threads of a simulated peer that write to its disk: one for the log, and one for snapshot files.

The engine `put`s work. The world decides when a thread `begin`s the oldest work, and when the thread `complete`s it. At
a crash in between, the world may `perform` the work, as far as the disk allows. The checks learn of completed work
before the engine does.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import TYPE_CHECKING

from raft_actors.core.effects import Compact, Persist, Record
from raft_actors.core.entries import SnapshotMeta
from raft_actors.peer.snapshot_files import (
    FileOrder,
    FileOrderResult,
    FileStep,
    NameSnapshot,
    SnapshotFileWriter,
    StoreSlice,
)
from tests.simulation.group.steps import Step

if TYPE_CHECKING:
    from tests.simulation.group.peer import PeerProcess


class LogWriter:
    """Batches writes into groups, and runs compactions in order with them."""

    def __init__(self, process: PeerProcess) -> None:
        self.waiting: list[Persist | Compact] = []
        self.doing: Persist | Compact | None = None
        """The compaction in progress, or the last write of the group in progress."""
        self.writing: list[Record] = []
        """The records of the group in progress."""
        self._process = process
        self._world = process.world

    def put(self, work: Persist | Compact) -> None:
        self.waiting.append(work)

    def begin(self, count_max: int | None = None) -> None:
        """Begins the next compaction, or one group of at most `count_max` of the writes that wait."""
        group = list(takewhile(lambda work: isinstance(work, Persist), self.waiting[:count_max]))
        self.writing = [record for persist in group for record in persist.records]
        self.doing = group[-1] if group else self.waiting[0]
        del self.waiting[: len(group) or 1]
        if not group:
            self._world.snapshot_step(Step.COMPACTING, self._process.member)

    def perform(self) -> None:
        if isinstance(self.doing, Persist):
            self._process.storage.write(self.writing)
        elif self.doing is not None:
            self._process.storage.compact(self.doing.to)

    def complete(self) -> Callable[[], None]:
        """Makes the work durable, or raises the storage's error. Returns a function that tells the engine."""
        self.perform()
        done, records, self.doing, self.writing = self.doing, self.writing, None, []
        assert done is not None, "work ended that had not begun"
        engine, log_bytes = self._process.engine, self._process.storage.log_bytes
        if isinstance(done, Persist):
            self._world.checks.wrote(engine.state.directory_id, records)
            return partial(engine.written, done.seq, log_bytes)
        self._world.checks.compacted(engine.state.directory_id, done.to)
        self._world.count("log compacted")
        self._world.snapshot_step(Step.COMPACTED, self._process.member)
        return partial(engine.compacted, log_bytes)


class SnapshotWriter:
    """Runs one operation on a snapshot file at a time."""

    def __init__(self, process: PeerProcess) -> None:
        self.waiting: deque[FileOrder] = deque()
        self.doing: FileOrder | None = None
        self._process = process
        self._world = process.world
        self._writer = SnapshotFileWriter(process.storage)
        self._meta: SnapshotMeta | None = None
        """The metadata of the file that is being written."""
        self._fragments: list[bytes] = []
        """The contents of that file so far."""

    @property
    def naming(self) -> SnapshotMeta | None:
        """The snapshot that is being renamed into place."""
        return self._meta if isinstance(self.doing, NameSnapshot) else None

    def put(self, order: FileOrder) -> None:
        self.waiting.append(order)

    def begin(self) -> None:
        self.doing = self.waiting.popleft()

    def perform(self) -> FileOrderResult | None:
        return None if self.doing is None else self._writer.do(self.doing)

    def complete(self) -> FileOrderResult:
        """Runs the operation. Returns its result, for `PeerEngine.filed`."""
        filed = self.perform()
        assert filed is not None, "an order ended that had not begun"
        order, naming, self.doing = self.doing, self.naming, None
        world, member, directory_id = self._world, self._process.member, self._process.engine.state.directory_id
        if isinstance(order, StoreSlice) and filed.step is FileStep.WRITTEN:
            if not order.slice_.offset:
                self._meta, self._fragments = order.meta, []
            self._fragments.append(bytes(order.data))
            world.snapshot_step(Step.WRITTEN, member)
        elif filed.step is FileStep.NAMED:
            assert naming is not None, "a name for no file"
            world.checks.named(directory_id, naming, self._fragments)
            world.snapshot_step(Step.NAMED, member)
        elif naming is not None and filed.why:
            world.checks.maybe_named(directory_id, naming)
        return filed
