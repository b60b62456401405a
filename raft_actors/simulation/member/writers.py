"""The two threads of a simulated peer that write to its disk: one for the log, and one for snapshot files.

The engine `put`s work. A writer `begin`s the oldest work, and later `complete`s it. The timed writers do so by
themselves: each piece of work begins as soon as it can, and takes a random time.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from raft_actors.core.effects import Append, Compact, Persist, Record
from raft_actors.peer.daemons.queues import Job
from raft_actors.peer.disk.schedule import DiskSchedule, in_groups
from raft_actors.peer.snapshots.files import (
    FileOrder,
    FileOrderResult,
    FileStep,
    NameSnapshot,
    SnapshotFileWriter,
    StoreSlice,
)
from raft_actors.simulation.durations import Throughput
from raft_actors.simulation.member.surroundings import BaseMember, TimedMember
from raft_actors.simulation.observer import SnapshotStep
from raft_actors.simulation.timeline import SECOND_US, SimulatedProcess, TimelineAlarm
from raft_actors.storage.interface import Storage


class QueuedLogWriter:
    """Batches writes into groups, and runs compactions in order with them."""

    def __init__(self, member: BaseMember, storage: Storage) -> None:
        self.waiting: list[Persist | Compact] = []
        self.doing: Persist | Compact | None = None
        """The compaction in progress, or the last write of the group in progress."""
        self.writing: list[Record] = []
        """The records of the group in progress."""
        self._member = member
        self._storage = storage

    def put(self, work: Persist | Compact) -> None:
        self.waiting.append(work)

    def begin(self, count_max: int | None = None) -> None:
        """Begins the next compaction, or one group of at most `count_max` of the writes that wait."""
        work = next(in_groups(self.waiting[:count_max]))
        if isinstance(work, Compact):
            self.doing = self.waiting.pop(0)
            self._member.world.observer.snapshot_step(self._member.member_id, SnapshotStep.COMPACTING)
        else:
            self.doing, self.writing = work[-1], [record for persist in work for record in persist.records]
            del self.waiting[: len(work)]

    def perform(self) -> None:
        """Passes the work in progress to the storage."""
        if isinstance(self.doing, Persist):
            self._storage.write(self.writing)
        elif self.doing is not None:
            self._storage.compact(self.doing.to)

    def complete(self) -> Job:
        """Makes the work durable, or raises the storage's error. Returns the job that tells the engine."""
        self.perform()
        done, records, self.doing, self.writing = self.doing, self.writing, None, []
        assert done is not None, "work ended that had not begun"
        observer, member_id, log_bytes = self._member.world.observer, self._member.member_id, self._storage.log_bytes
        if isinstance(done, Persist):
            observer.wrote(member_id, records)
            return lambda engine: engine.written(done.seq, log_bytes)
        observer.compacted(member_id, done.to)
        observer.snapshot_step(member_id, SnapshotStep.COMPACTED)
        return lambda engine: engine.compacted(log_bytes)


class QueuedSnapshotWriter:
    """Runs one operation on a snapshot file at a time."""

    def __init__(self, member: BaseMember, storage: Storage) -> None:
        self.waiting: deque[FileOrder] = deque()
        self.doing: FileOrder | None = None
        self.files = SnapshotFileWriter(storage)
        self._member = member

    def put(self, order: FileOrder) -> None:
        self.waiting.append(order)
        if isinstance(order, NameSnapshot):
            self._member.world.observer.snapshot_step(self._member.member_id, SnapshotStep.ORDERED)

    def begin(self) -> None:
        self.doing = self.waiting.popleft()

    def complete(self) -> FileOrderResult:
        """Runs the operation. Returns its result, for `PeerEngine.filed`."""
        assert self.doing is not None, "an order ended that had not begun"
        result = self.files.do(self.doing)
        order, self.doing = self.doing, None
        observer, member_id = self._member.world.observer, self._member.member_id
        observer.filed(member_id, order, result)
        if isinstance(order, StoreSlice) and result.step is FileStep.WRITTEN:
            observer.snapshot_step(member_id, SnapshotStep.WRITTEN)
        elif result.step is FileStep.NAMED:
            observer.snapshot_step(member_id, SnapshotStep.NAMED)
        return result


class TimedLogWriter(QueuedLogWriter):
    """The disk thread of one peer process. `run` passes a job to the engine."""

    def __init__(
        self, member: TimedMember, storage: Storage, process: SimulatedProcess, run: Callable[[Job], None]
    ) -> None:
        super().__init__(member, storage)
        self.write_count = 0
        self.write_s = 0.0
        """How many write groups were synced, and how long that took in total."""
        self.disk = Throughput(member.world.timeline, member.world.durations.disk_mb_per_s)
        self._world = member.world
        self._process = process
        self._run = run
        self._began_us = 0
        self._clock = member.clock
        self._schedule = DiskSchedule(member.world.config.idle_mark_ms)
        self._is_marking = False
        self._alarm = TimelineAlarm(member.clock, process, self._work_while_idle)
        self._alarm.ring_within(0)

    def put(self, work: Persist | Compact) -> None:
        super().put(work)
        self._begin_next()

    def filed(self, result: FileOrderResult) -> None:
        """The snapshot thread has done an operation, after which the disk may have to be measured."""
        if self._schedule.filed(result):
            self._begin_next()

    def _begin_next(self) -> None:
        world = self._world
        if self.doing is not None or self._is_marking:
            return
        if not self.waiting:
            self._alarm.ring_within(self._clock.delay_us(self._schedule.due_s - self._clock.now_s()))
            return
        self._began_us, usual_us = world.timeline.now_us, world.disk_us(self._member)
        if isinstance(self.waiting[0], Persist):
            self.begin()
            sizes = (entry.size_bytes for each in self.writing if isinstance(each, Append) for entry in each.entries)
            usual_us += self.disk.queue_us(sum(sizes)) if self.disk.mb_per_s else 0
            world.syncs.begin(self._process, self._member.member_id, usual_us, self._done)
        else:
            world.timeline.after(usual_us, self._process, self._done)
            self.begin()

    def _done(self) -> None:
        if isinstance(self.doing, Persist):
            self.write_count += 1
            self.write_s += (self._world.timeline.now_us - self._began_us) / SECOND_US
            self._schedule.wrote(self._clock.now_s())
        else:
            self._schedule.compacted()
        self._run(self.complete())
        self._measure_if_due(self._clock.now_s())
        self._begin_next()

    def _work_while_idle(self) -> None:
        if self.doing is not None or self._is_marking:
            return
        now_s, due_s = self._clock.now_s(), self._schedule.due_s
        if self._clock.delay_us(due_s - now_s) == 0:
            now_s = max(now_s, due_s)  # the alarm is rounded, and may ring just short of its time
        if self._schedule.is_mark_due(now_s):
            self._is_marking = True
            usual_us = self._world.disk_us(self._member)
            self._world.syncs.begin(self._process, self._member.member_id, usual_us, self._mark)
        self._measure_if_due(now_s)
        self._begin_next()

    def _mark(self) -> None:
        self._storage.mark_synced()
        self._schedule.marked()
        self._is_marking = False
        self._begin_next()

    def _measure_if_due(self, now_s: float) -> None:
        if self._schedule.begin_measurement(now_s, self._storage.log_bytes):
            self._measure()

    def _measure(self) -> None:
        if (usage := self._storage.measure()) is not None:
            self._run(lambda engine: engine.measured(usage))


class TimedSnapshotWriter(QueuedSnapshotWriter):
    """The snapshot thread of one peer process. `run` passes a job to the engine."""

    def __init__(
        self,
        member: TimedMember,
        storage: Storage,
        process: SimulatedProcess,
        run: Callable[[Job], None],
        log_writer: TimedLogWriter,
    ) -> None:
        super().__init__(member, storage)
        self._world = member.world
        self._process = process
        self._run = run
        self._log_writer = log_writer

    def put(self, order: FileOrder) -> None:
        super().put(order)
        self._begin_next()

    def _begin_next(self) -> None:
        if not self.waiting or self.doing is not None:
            return
        self.begin()
        usual_us = self._world.disk_us(self._member, self.doing)
        if isinstance(self.doing, StoreSlice):
            usual_us += self._log_writer.disk.queue_us(len(self.doing.data))
        if isinstance(self.doing, NameSnapshot):  # the only operation that syncs
            self._world.syncs.begin(self._process, self._member.member_id, usual_us, self._done)
        else:
            self._world.timeline.after(usual_us, self._process, self._done)

    def _done(self) -> None:
        result = self.complete()
        self._run(lambda engine: engine.filed(result))
        self._log_writer.filed(result)
        self._begin_next()
