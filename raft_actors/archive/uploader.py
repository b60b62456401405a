"""The upload loop, which keeps the archive up to date while a member is the Raft leader.

The *archive* is the group's log and snapshots in a bucket. Its terms (__init__.py has them all):

- The *owner* is the one start of the group that may write to the archive. Owners are numbered.
- A *generation* is all that one owner writes. The generation's *record* is the object that declares it.
- A *successor* is an owner with a higher number, such as the group restored on another cluster. It ends our uploads.
- A *restore point* is a snapshot, plus the *segments* (ranges of log entries) that follow it without a gap.
- A *flush* is a client's wait until its writes are certain to be part of every later restore.
- A *survey* (`found`) is a listing of the archive, with the conclusions drawn from that listing.
- The *tail* is the newest restore point, which the next segment extends.

The caller runs `Uploader.step` repeatedly. Each step runs at most one short task, and never sleeps. Each task has
a method `_<task>_due_s`, which returns when to run the task: `-inf` means now, and `inf` means not at all.

    task       what it does                                              when it is due
    survey     finds the generation and its end; plans the clean-up      at first, after a snapshot, every 5 min
    heartbeat  shows that the owner runs, and how far it has uploaded    every 8 s, and soon after an upload
    log        uploads one segment, then runs the check                  every `upload_every_s`, or for a flush
    check      looks for a successor; only this moves `flushed_index`    after any other progress, and every 8 s
    snapshot   uploads one part, or finally the manifest                 when the log is long, old or has a gap
    settings   writes a change of the settings, and asks for a survey    when the log holds a later revision
    clean      in turns, runs the check or deletes one batch of objects  while there are objects to delete
    inspect    lists the objects of the newest restore point             every 50 s, and before a clean shutdown
    verify     reads one batch of the newest restore point               before the members' data is deleted

An upload alone never completes a flush. It advances `_archived_index`. Only a later check that finds no successor
copies that index to `status.flushed_index`, which a flush waits for. owners.py explains why this order is safe.

This file holds that rule and the order of the calls to the bucket. The state and the timing of each other duty are in
uploading/. At most one segment or one part is in memory.
"""

from __future__ import annotations

from dataclasses import replace
from math import inf

from raft_actors.archive.formats import ArchivedSegment, encode_segment, encode_settings
from raft_actors.archive.layout import Name, RecordName, RevisionName, SegmentName
from raft_actors.archive.owners import check_owner, find_generation
from raft_actors.archive.points import Flaw
from raft_actors.archive.retention import garbage, retention_warning
from raft_actors.archive.source import joins
from raft_actors.archive.survey import MISSING, Survey
from raft_actors.archive.tail import Tail
from raft_actors.archive.uploading.heartbeats import Heartbeats
from raft_actors.archive.uploading.inputs import Context, Demand, EndCheck
from raft_actors.archive.uploading.integrity import Integrity
from raft_actors.archive.uploading.ownership import LateOwnership, read_successor
from raft_actors.archive.uploading.rounds import Rounds
from raft_actors.archive.uploading.scheduler import UploadScheduler
from raft_actors.archive.uploading.snapshots import SnapshotUploader
from raft_actors.archive.uploading.status import UploadStatus
from raft_actors.archive.uploading.surveys import Surveyor
from raft_actors.archive.uploading.timestamps import Timestamps
from raft_actors.config import ArchiveSettings
from raft_actors.core.types import Term
from raft_actors.errors import ArchiveDamaged, ArchiveInUse


class Uploader:
    """Uploads for one member during one term as leader. Only one thread may call `step` and `close`."""

    def __init__(self, context: Context, term: Term) -> None:
        """`term` is the term of the last entry in the leader's log after its election."""
        self._context = context
        self._term = term
        self._settings = ArchiveSettings().started_with(context.options)  # a survey replaces them with the archive's
        self._change: ArchiveSettings | None = None  # the latest change in the log, which the archive may still lack
        self.status = UploadStatus(current_at_s=context.clock())
        self._demand = Demand(committed=context.source.committed())
        self._ownership = LateOwnership(context)  # acquires ownership if the keeper has not done so at the start
        self._rounds = Rounds(context)
        self._reset_generation_state()
        tasks = (
            (self._survey_due_s, self._survey),
            (self._heartbeat_due_s, self._write_heartbeat),
            (self._log_due_s, self._upload_log),
            (self._check_due_s, self._check),
            (self._snapshot_due_s, self._upload_snapshot),
            (self._settings_due_s, self._write_settings),
            (self._clean_due_s, self._clean),
            (self._inspect_due_s, self._inspect),
            (self._verify_due_s, self._verify),
        )
        self._scheduler = UploadScheduler(context, tasks)

    def _reset_generation_state(self) -> None:
        self._record: RecordName | None = None  # None until a survey has found this start's generation
        self._archived_index = 0  # the archive holds this member's log up to this index
        self._tail: Tail | None = None  # None: no segment can be uploaded until a snapshot is complete
        self._checked_s = -inf  # when the last check for a successor ended
        self._garbage: list[list[Name]] = []  # the batches that the clean-up has still to delete
        self._may_delete = False  # whether the clean-up has run the check for the first of them
        self._surveys = Surveyor(self._context)
        self._heartbeats = Heartbeats(self._context)
        self._integrity = Integrity(self._context)
        self._timestamps = Timestamps(self._context)
        self._snapshots = SnapshotUploader(self._context, self._timestamps, self._write, self._surveys.request)

    async def step(self, flush_index: int = 0, *, ending: EndCheck | None = None) -> float:
        """Runs at most one task, and returns the seconds until the next step. Failures appear in `status.error`.

        `flush_index` is the highest index that a flush is waiting for. When it rises, call `step` again immediately.
        If `ending` is given, the uploader records a clean shutdown once that index is flushed, and stops its
        heartbeats.
        """
        committed = self._context.source.committed()
        since_s = inf if ending is None else min(self._demand.ending_since_s, self._context.clock())
        self._demand = Demand(committed=committed, flush_index=flush_index, ending=ending, ending_since_s=since_s)
        if self.status.successor is not None:
            return self._context.limits.heartbeat_every_s
        if committed.term < self._term:  # an earlier leader may have committed more than this one knows (§5.4.2)
            return self._context.limits.snapshot_poll_s
        now_s = self._context.clock()
        await self._scheduler.run_one(now_s, is_urgent=self._is_urgent())
        self._publish(now_s)
        next_s = min(now_s + self._settings.upload_every_s, self._scheduler.next_run_s(is_urgent=self._is_urgent()))
        return max(0.0, next_s - self._context.clock())

    def note_change(self, change: ArchiveSettings | None) -> None:
        """Takes the latest change of the settings that the member knows to be committed."""
        self._change = change

    def want_snapshot(self, index: int) -> None:
        """Makes a snapshot due in the next step, unless a restore would begin with one that covers `index`."""
        self._snapshots.wanted_index = index

    def close(self) -> None:
        """Abandons the snapshot upload in progress, if any. A later clean-up deletes its parts."""
        self._snapshots.close()

    def _is_urgent(self) -> bool:
        return self._demand.flush_index > self.status.flushed_index or self._demand.ending is not None

    def _publish(self, began_s: float) -> None:
        """Updates `status` after the step that began at `began_s`."""
        self.status = replace(
            self.status,
            current_at_s=self._rounds.current_at_s(self.status, self._demand.committed.index, began_s),
            error=self._scheduler.latest_error() or self._integrity.loss,
            ended=self._heartbeats.has_ended and self._may_end(),
            snapshot_pending=self._snapshot_due_s() < inf,
            uploading_bytes=self._snapshots.written_bytes,
            verified_bytes=self._integrity.verified_bytes(self._tail, self._demand),
            snapshot_floor=self._snapshots.floor or 0,
            snapshot_index=0 if self._tail is None else self._tail.snapshot_index,
        )

    # -- survey ---------------------------------------------------------------------------------------------------

    def _forget_generation(self) -> None:
        self.close()
        self._reset_generation_state()
        self.status = replace(self.status, owner=None, flushed_index=0, ended=False)

    def _survey_due_s(self) -> float:
        return self._surveys.due_s()

    async def _survey(self) -> None:
        record = self._record or await self._find_generation()
        if record is None:
            return
        now_us = self._context.wall_clock_us()  # read first: the retention may be raised after the listing
        found = await self._surveys.run(record)
        if found.own.record is None:
            self._forget_generation()  # the next survey writes a new record
            self._note_loss(found.flaws[0])
            assert self._integrity.loss is not None, "a missing record was not noted as a loss"
            raise self._integrity.loss
        self._settings, self._garbage = found.settings, []  # the garbage was chosen under the previous settings
        self._record, self.status = record, replace(self.status, owner=record.generation.number)
        self._heartbeats.note_survey(found, found.own.record.start_id)
        self._timestamps.note_existing(found.own.latest_time_us)
        await self._continue_from(found, record)
        self._plan_clean_up(found, now_us)
        self._surveys.complete()

    async def _find_generation(self) -> RecordName | None:
        """Returns the record of this start's generation, and begins a generation if the archive has none for it.

        Returns None if a higher owner was found.
        """
        record = await find_generation(self._context.bucket, self._context.genesis.cluster_id, self._context.options)
        if record is not None:
            # Check before the survey, because the survey would fail on a successor that writes a newer format.
            if (successor := (await check_owner(self._context.bucket, record)).successor) is None:
                return record
            await self._give_way_to(successor)
        if self.status.successor is None:
            try:
                return await self._ownership.acquire()
            except ArchiveInUse as owned:
                await self._give_way_to(owned.details["owner"])
        return None

    async def _continue_from(self, found: Survey, record: RecordName) -> None:
        """Decides from a survey how uploading continues. If `_tail` is left None, a snapshot is uploaded next.

        - The archive has entries that this member lacks: raises `ArchiveDamaged`.
        - The archive has no complete restore point, or has lost an object: no `_tail`, and nothing counts as flushed.
        - This member's log continues the newest restore point: that point becomes `_tail`, and segments extend it.
        - Otherwise, for example if this member has compacted the entries that the archive needs next: no `_tail`.
        """
        context, point = self._context, found.newest
        try:
            is_joined = await joins(
                context.bucket, found, context.source, context.genesis.cluster_id, self._archived_index
            )
        except ArchiveDamaged:
            self._tail, self._surveys.is_current = None, False
            raise
        self._tail = None
        self._note_loss(self._integrity.confirmed_flaw(found))
        if point is None or self._integrity.loss is not None:
            self._archived_index, self.status = 0, replace(self.status, flushed_index=0)
            self._snapshots.restart_unless_covering(found.required_index)
        elif is_joined:
            self._tail = Tail(found, record, point)
            self._archived(point.last.index)

    def _note_loss(self, flaw: Flaw | None) -> None:
        if (what := self._integrity.set_loss(flaw)) is not None:
            self.status = replace(self.status, last_loss=what)

    def _archived(self, index: int, snapshot_index: int = 0) -> None:
        """Notes that the archive holds the log up to `index`. Those entries are not flushed until the next check."""
        self._archived_index = max(self._archived_index, index)
        self._heartbeats.note_reached(index, snapshot_index)

    # -- heartbeat ------------------------------------------------------------------------------------------------

    def _heartbeat_due_s(self) -> float:
        return inf if self._record is None else self._heartbeats.due_s(ended=self._may_end())

    async def _write_heartbeat(self) -> None:
        assert self._record is not None, "a heartbeat of no generation"
        await self._heartbeats.write(self._record, ended=self._may_end())

    # -- log ------------------------------------------------------------------------------------------------------

    def _log_due_s(self) -> float:
        if self._tail is None or self._tail.index >= self._demand.committed.index:
            return inf
        # A snapshot in progress needs the log up to its own index, or else it would follow a gap.
        needed_index = max(self._demand.flush_index, self._snapshots.index)
        return self._rounds.due_s(self._tail.index, needed_index, self._settings.upload_every_s)

    async def _upload_log(self) -> None:
        tail, record = self._tail, self._record
        assert tail is not None, "a segment after a gap"
        assert record is not None, "a segment of no generation"
        self._rounds.begin_unless_running(tail.index, self._demand.committed.index)
        log = self._context.source.read_log(tail.index, self._context.limits.segment_bytes_max)
        if log is None:
            self._tail = None
            return
        segment = ArchivedSegment(*log)
        last = segment.entries[-1].id
        name = SegmentName(
            record.generation, segment.entries[0].index, last.index, last.term, time_us=self._timestamps.next_us()
        )
        data = encode_segment(name, segment)
        await self._write(name, data)
        tail.append(name, len(data))
        self._archived(last.index)
        await self._check()

    async def _write(self, name: Name, data: bytes) -> None:
        await self._context.bucket.create(str(name), data)  # an existing object of this name has the same content
        self._integrity.note_written(name, self._demand)

    # -- check ----------------------------------------------------------------------------------------------------

    def _check_due_s(self) -> float:
        if self._record is None:
            return inf
        has_news = self._archived_index > self.status.flushed_index or self._settings != self.status.settings
        return -inf if has_news else self._checked_s + self._context.limits.heartbeat_every_s

    async def _check(self) -> None:
        """Checks for a successor (step A2 in owners.py), and marks the archived entries as flushed if there is none.

        A successor that this listing misses will list the archive later, and so will find everything that the archive
        held before this listing began.
        """
        assert self._record is not None, "a check of no generation"
        try:
            successor, revision = await check_owner(self._context.bucket, self._record)
        except ArchiveDamaged:
            lost = Flaw(str(self._record), MISSING)
            self._forget_generation()
            self._note_loss(lost)
            raise
        self._checked_s = self._context.clock()
        if revision > self._settings.revision:  # a deposed leader's log lacks a change that the next leader has made
            self._garbage = []
        if successor is not None:
            await self._give_way_to(successor)
        else:
            self.status = replace(self.status, flushed_index=self._archived_index, settings=self._settings)

    async def _give_way_to(self, number: int) -> None:
        """Handles an ownership marker with a higher number: stops, or switches to the group's own new generation."""
        if (successor := await read_successor(self._context, number)) is None:
            self._forget_generation()  # the higher owner is this same start: the next survey finds its generation
        else:
            self.close()
            self.status = replace(self.status, successor=successor)

    # -- snapshot -------------------------------------------------------------------------------------------------

    def _snapshot_due_s(self) -> float:
        if not self._surveys.is_current or not self._demand.committed.index:
            return inf
        return self._snapshots.due_s(self._tail, self._demand)

    async def _upload_snapshot(self) -> None:
        assert self._record is not None, "a snapshot of no generation"
        index = await self._snapshots.upload_next(self._record, self._demand, self._heartbeats.reached_index)
        if index is not None:
            self._archived(index, index)

    # -- settings -------------------------------------------------------------------------------------------------

    def _is_changing(self) -> bool:
        """Whether the log holds a later revision of the settings than the last survey found in the archive."""
        return self._settings.updated_by(self._change) != self._settings

    def _settings_due_s(self) -> float:
        return -inf if self._surveys.is_current and self._is_changing() else inf

    async def _write_settings(self) -> None:
        """Like an upload, a change is reported only after a later check has found no successor."""
        assert self._record is not None, "settings of no generation"
        settings = self._settings.updated_by(self._change)
        name = RevisionName(self._record.generation, settings.revision)
        await self._context.bucket.put(str(name), encode_settings(name, settings))  # all leaders write the same content
        self._surveys.request()

    # -- clean ----------------------------------------------------------------------------------------------------

    def _plan_clean_up(self, found: Survey, now_us: int) -> None:
        limits, self._may_delete = self._context.limits, False
        self._garbage = [] if self._integrity.loss or self._is_changing() else garbage(found, now_us, limits)
        if self.status.retention_warning is None:  # the warning that a clean-up deletes states younger than `retain_s`
            self.status = replace(
                self.status, retention_warning=retention_warning(found, self._garbage, now_us, limits)
            )
        self._heartbeats.note_clean_up(found, self._garbage)

    def _clean_due_s(self) -> float:
        """Nothing is deleted until a heartbeat has announced the *horizon*: how far back a restore can still go."""
        return -inf if self._garbage and self._heartbeats.is_horizon_announced else inf

    async def _clean(self) -> None:
        """Makes one round trip, so that no upload or heartbeat waits for more."""
        may_delete, self._may_delete = self._may_delete, False
        if self._is_changing():  # the retention may have been raised since these objects were chosen
            self._garbage = []
        elif may_delete:
            await self._context.bucket.delete([str(name) for name in self._garbage[0]])
            self._surveys.note_deleted(self._garbage.pop(0))
        else:
            await self._check()  # the check must come after the survey that chose these objects (retention.py)
            self._may_delete = self.status.successor is None

    # -- inspect and verify ---------------------------------------------------------------------------------------

    def _inspect_due_s(self) -> float:
        if self._tail is None or not self._surveys.is_current:
            return inf
        if self._is_flushed_for_shutdown() and not self._integrity.is_inspected_for_shutdown(self._demand):
            return -inf
        return inf if self.status.ended else self._integrity.inspect_due_s()

    async def _inspect(self) -> None:
        assert self._tail is not None, "an inspection of no point"
        if not await self._integrity.inspect(self._tail):
            self._block_flushes()

    def _verify_due_s(self) -> float:
        return -inf if self._is_flushed_for_shutdown() and self._surveys.is_current and self._has_unverified() else inf

    async def _verify(self) -> None:
        assert self._tail is not None, "a verification of no point"
        if not await self._integrity.verify_batch(self._tail):
            self._block_flushes()

    def _block_flushes(self) -> None:
        """Blocks flushes until a new survey has examined the missing or damaged object.

        The flaw may be harmless: a later leader's clean-up may have deleted an object that is no longer needed.
        """
        self._tail = None
        self._surveys.request_full()
        self._archived_index, self.status = 0, replace(self.status, flushed_index=0)

    def _is_flushed_for_shutdown(self) -> bool:
        return self._demand.ending is not None and self.status.flushed_index >= self._demand.flush_index

    def _has_unverified(self) -> bool:
        return self._integrity.has_unverified(self._tail, self._demand)

    def _may_end(self) -> bool:
        """Whether the heartbeat may record a clean shutdown: the log is flushed, and the archive has passed its checks.

        A group that has committed nothing has no restore point to check.
        """
        is_inspected = self._tail is not None and self._integrity.is_inspected_for_shutdown(self._demand)
        is_whole = is_inspected and not self._has_unverified()
        return self._is_flushed_for_shutdown() and (is_whole or not self._demand.committed.index)
