"""The upload loop, which keeps the archive up to date while a member is the Raft leader.

The caller runs `Uploader.step` repeatedly. Each step runs at most one short task, and never sleeps.

    task       what it does                                              when it is due
    survey     finds the generation and its end; plans the clean-up      at first, after a snapshot, every 5 min
    heartbeat  shows that the owner runs, and how far it has uploaded    every 8 s, and soon after an upload
    log        uploads one segment, then runs the check                  every `upload_every_s`, or for a flush
    check      looks for a successor; only this moves `flushed_index`    after any other progress, and every 8 s
    snapshot   uploads one part, or finally the manifest                 when the log is long, old or has a gap
    settings   writes a change of the settings, and asks for a survey    when the log holds a later revision
    clean      runs the check, then deletes one batch of old objects     while there are objects to delete
    inspect    lists the objects of the newest restore point             every 50 s, and before a clean shutdown
    verify     reads one batch of the newest restore point               before the members' data is deleted

An upload alone never completes a flush. It advances `_archived_index`. Only a later check that finds no successor
copies that index to `status.flushed_index`, which a flush waits for. owners.py explains why this order is safe.

Of the tasks that are due, the one that ran least recently goes first, and each task has its own backoff. So a snapshot
delays a flush by only one part, and a task that keeps failing blocks no other task. At most one segment or one part is
in memory.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from math import inf
from random import Random

from raft_actors.archive.bucket import Bucket
from raft_actors.archive.formats import (
    ArchivedSegment,
    Heartbeat,
    Manifest,
    Owner,
    encode_heartbeat,
    encode_manifest,
    encode_part,
    encode_segment,
    encode_settings,
)
from raft_actors.archive.layout import (
    Generation,
    HeartbeatName,
    Listing,
    ManifestName,
    Name,
    PartName,
    RecordName,
    RevisionName,
    SegmentName,
    Upload,
    random_id,
)
from raft_actors.archive.limits import LIMITS, ArchiveLimits
from raft_actors.archive.owners import Waiting, check_owner, cluster_of, find_generation, read_owner, settings_revision
from raft_actors.archive.points import Flaw
from raft_actors.archive.retention import garbage, horizon_after, why_thinned
from raft_actors.archive.source import OpenSnapshot, Source, joins
from raft_actors.archive.starting import LeaderStarter
from raft_actors.archive.survey import MISSING, Survey, survey
from raft_actors.archive.tail import Tail
from raft_actors.config import ArchiveOptions, ArchiveSettings
from raft_actors.core.entries import Genesis
from raft_actors.core.types import LogIndex, Term
from raft_actors.errors import ArchiveDamaged, ArchiveInUse, ArchiveRejected, ArchiveTooNew, BucketError, StorageError
from raft_actors.retry import Backoff


class EndCheck(Enum):
    """How the uploader checks the archive before it records a clean shutdown."""

    LISTED = "listed"
    """A listing must show every object of the newest restore point."""
    VERIFIED = "verified"
    """Every object of that restore point must also be read, because the members' data is about to be deleted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class UploadStatus:
    """The uploader's state after a step. Any thread may read it."""

    owner: int | None = None
    """The generation's number, once it is known."""
    flushed_index: int = 0
    """Every later restore contains the log up to this index. A flush may return once this reaches its read index."""
    current_at_s: float
    """Everything that was committed at this time (by `clock`) is flushed. The archive's lag is measured from here."""
    error: Exception | None = None
    """The error of a task that is still due. Otherwise the loss of an object, until a new snapshot repairs it."""
    last_loss: str | None = None
    """The last object that this leader found missing or damaged. It stays set after the archive is repaired."""
    thinned: str | None = None
    """A warning, from the first clean-up of this leader that removes states younger than `retain_s`."""
    settings: ArchiveSettings | None = None
    """The settings in force, once they are known. Every later owner inherits them."""
    successor: Owner | None = None
    """The owner with a higher number, once one is found. The group is then superseded, and the uploader stops."""
    ended: bool = False
    """Whether the heartbeat in the bucket records a clean shutdown."""
    snapshot_pending: bool = False
    snapshot_floor: int = 0
    """The index that the next snapshot must cover. It is beyond the log's end if the last snapshot was unreadable."""
    uploaded_bytes: int = 0


@dataclass(slots=True)
class _Task:
    due_s: Callable[[], float]
    run: Callable[[], Awaitable[None]]
    backoff: Backoff
    last_run: int = 0
    error: Exception | None = None
    ended_s: float = -inf
    pause_s: float = 0.0


class _SnapshotUpload:
    """Encodes the objects of one snapshot, one at a time. A failed write is retried under the same name."""

    def __init__(self, snapshot: OpenSnapshot, upload: Upload, genesis: Genesis, now_s: float) -> None:
        self.snapshot, self.upload, self.progress_s = snapshot, upload, now_s
        self._genesis, self._chunks, self._count = genesis, snapshot.chunks(), 0
        self._next: tuple[Name, bytes] | None = None
        self.follows_a_gap = False

    def next_object(self, archived_index: int) -> tuple[Name, bytes]:
        """Returns the name and content of the next object to write.

        `archived_index` is the highest index that the archive is known to have reached.
        """
        if self._next is None:
            if (chunk := next(self._chunks, None)) is not None:
                part = PartName(self.upload, self._count + 1)
                self._next = part, encode_part(part, chunk)
            else:
                name = ManifestName(self.upload, self._count, archived_index + 1 if self.follows_a_gap else 0)
                self._next = name, encode_manifest(name, Manifest(genesis=self._genesis, meta=self.snapshot.meta))
        return self._next

    def note_gap(self) -> None:
        """Discards the encoded manifest, so that the next one names the first index that the archive lacks."""
        self._next, self.follows_a_gap = None, True

    def advance(self, now_s: float) -> None:
        self._next, self.progress_s = None, now_s
        self._count += 1


class Uploader:
    """Uploads for one member during one term as leader. Only one thread may call `step` and `close`."""

    def __init__(
        self,
        bucket: Bucket,
        source: Source,
        options: ArchiveOptions,
        *,
        genesis: Genesis,
        term: Term,
        clock: Callable[[], float],
        wall_clock_us: Callable[[], int],
        rng: Random,
        limits: ArchiveLimits = LIMITS,
    ) -> None:
        """`term` is the term of the last entry in the leader's log after its election.

        `clock` is monotonic, in seconds. `wall_clock_us` returns the microseconds since 1970.
        """
        self._bucket, self._source, self._genesis, self._term = bucket, source, genesis, term
        self._options, self._limits = options, limits
        self._settings = ArchiveSettings().started_with(options)  # each survey replaces them with the archive's
        self._change: ArchiveSettings | None = None
        self._clock, self._wall_clock_us, self._rng = clock, wall_clock_us, rng
        self.status = UploadStatus(current_at_s=clock())
        self._committed = source.committed()
        self._flush_index = 0
        self._ending: EndCheck | None = None
        self._ending_since_s = inf
        self._starter: LeaderStarter | None = None
        self._backlog_index, self._backlog_s = 0, clock()  # the commit index when this round of uploads began
        self._snapshot: _SnapshotUpload | None = None
        self._forget_generation()
        self._tasks = [
            _Task(due_s, run, Backoff(limits.retry_s_min, limits.retry_s_max))
            for due_s, run in (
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
        ]

    async def step(self, flush_index: int = 0, *, ending: EndCheck | None = None) -> float:
        """Runs at most one task, and returns the seconds until the next step. Failures appear in `status.error`.

        `flush_index` is the highest index that a flush is waiting for. When it rises, call `step` again immediately.
        If `ending` is given, the uploader records a clean shutdown once that index is flushed, and stops its
        heartbeats.
        """
        self._flush_index, self._ending, self._committed = flush_index, ending, self._source.committed()
        self._ending_since_s = inf if ending is None else min(self._ending_since_s, self._clock())
        if self.status.successor is not None:
            return self._limits.heartbeat_every_s
        if self._committed.term < self._term:  # an earlier leader may have committed more than this one knows (§5.4.2)
            return self._limits.snapshot_poll_s
        now_s = self._clock()
        if due := [task for task in self._tasks if self._ready_s(task) <= now_s]:
            await self._run(min(due, key=lambda task: task.last_run))
        self._publish(now_s)
        return max(0.0, min(now_s + self._settings.upload_every_s, *map(self._ready_s, self._tasks)) - self._clock())

    def note_change(self, change: ArchiveSettings | None) -> None:
        """Takes the latest change of the settings that the member knows to be committed."""
        self._change = change

    def close(self) -> None:
        """Abandons the snapshot upload in progress, if any. A later clean-up deletes its parts."""
        upload, self._snapshot = self._snapshot, None
        if upload is not None:
            upload.snapshot.close()

    # -- scheduling -----------------------------------------------------------------------------------------------

    def _ready_s(self, task: _Task) -> float:
        is_urgent = self._flush_index > self.status.flushed_index or self._ending is not None
        pause_s = min(task.pause_s, self._limits.flush_retry_s_max) if is_urgent else task.pause_s
        return max(task.due_s(), task.ended_s + pause_s)

    async def _run(self, task: _Task) -> None:
        task.last_run = 1 + max(other.last_run for other in self._tasks)
        try:
            await task.run()
        except (BucketError, ArchiveRejected, StorageError, OSError) as error:
            task.error, task.pause_s = error.with_traceback(None), task.backoff.next_pause()
        else:
            task.error, task.pause_s = None, 0.0
            task.backoff.reset()
        task.ended_s = self._clock()

    def _publish(self, began_s: float) -> None:
        now_s, status = self._clock(), self.status
        failed = [task for task in self._tasks if task.error is not None and task.due_s() <= now_s]
        current_at_s = status.current_at_s
        if status.flushed_index >= self._committed.index:
            current_at_s = began_s
        elif status.flushed_index >= self._backlog_index > 0:
            current_at_s = max(current_at_s, self._backlog_s)
        self.status = replace(
            status,
            current_at_s=current_at_s,
            error=max(failed, key=lambda task: task.last_run).error if failed else self._loss,
            ended=self._last_heartbeat is not None and self._last_heartbeat.ended and self._may_end(),
            snapshot_pending=self._snapshot_due_s() < inf,
            snapshot_floor=self._snapshot_floor or 0,
        )

    # -- survey ---------------------------------------------------------------------------------------------------

    def _forget_generation(self) -> None:
        self.close()
        self._record: RecordName | None = None
        self._is_surveyed = False
        self._archived_index = 0  # the archive holds this member's log up to this index
        self._tail: Tail | None = None  # None: no segment can be uploaded until a snapshot is complete
        self._snapshot_floor: LogIndex | None = None  # the index that a due snapshot must cover
        self._reached = Heartbeat(nonce="")  # the highest indexes that the archive is known to have reached
        self._last_heartbeat: Heartbeat | None = None
        self._found: Survey | None = None  # the last survey, if the next survey may reuse it
        self._garbage: list[list[Name]] = []
        self._deleted: set[Name] = set()  # objects deleted since the last survey
        self._loss: ArchiveDamaged | None = None  # set until a new snapshot replaces the lost object
        self._damaged: Flaw | None = None  # an object of the newest restore point that is listed but unusable
        self._intact: set[Name] = set()  # objects that were read or written since the shutdown began
        self._time_us = 0  # the latest time in the generation's objects
        self._surveyed_s = self._listed_all_s = self._inspected_s = -inf
        self._heartbeat_s = self._checked_s = self._polled_s = -inf
        self.status = replace(self.status, owner=None, flushed_index=0, ended=False)

    def _survey_due_s(self) -> float:
        return self._surveyed_s + self._limits.survey_every_s

    async def _survey(self) -> None:
        record = self._record or await self._find_generation()
        if record is None:
            return
        now_us = self._wall_clock_us()  # read first: the retention may be raised after the listing
        began_s, known = self._clock(), self._found
        if known is None or began_s >= self._listed_all_s + self._limits.full_survey_every_s:
            known = None
        elif self._deleted:
            left = {name: item for name, item in known.listing.objects.items() if name not in self._deleted}
            known = replace(known, listing=Listing((), left))
        found = await survey(self._bucket, of=record.generation, known=known)
        if found.own.record is None:
            self._forget_generation()  # the next survey writes a new record
            self._note_loss(found.flaws[0])
            assert self._loss is not None, "a missing record was not noted as a loss"
            raise self._loss
        self._settings, self._garbage = found.settings, []  # the garbage was chosen under the previous settings
        self._reached = replace(self._reached, start_id=found.own.record.start_id, settings=self._settings)
        self._found, self._deleted = found, set()
        self._listed_all_s = began_s if known is None else self._listed_all_s
        self._record, self.status = record, replace(self.status, owner=record.generation.number)
        self._reach(found.required_index, 0 if found.heartbeat is None else found.heartbeat.snapshot_index)
        self._time_us = max(self._time_us, found.own.latest_time_us)
        await self._continue_from(found, record)
        self._garbage = [] if self._loss or self._is_changing() else garbage(found, now_us, self._limits)
        if self.status.thinned is None:
            self.status = replace(self.status, thinned=why_thinned(found, self._garbage, now_us, self._limits))
        self._reached = replace(self._reached, horizon=max(self._reached.horizon, horizon_after(found, self._garbage)))
        self._surveyed_s, self._is_surveyed = self._clock(), True

    async def _find_generation(self) -> RecordName | None:
        """Returns the record of this start's generation, and begins a generation if the archive has none for it.

        Returns None if a higher owner was found.
        """
        record = await find_generation(self._bucket, self._genesis.cluster_id, self._options)
        if record is not None:
            # Check before the survey, because the survey would fail on a successor that writes a newer format.
            if (successor := await check_owner(self._bucket, record)) is None:
                return record
            await self._give_way_to(successor)
        if self.status.successor is None:
            try:
                return await self._acquire_ownership()
            except ArchiveInUse as owned:
                await self._give_way_to(owned.details["owner"])
        return None

    async def _acquire_ownership(self) -> RecordName:
        """Acquires ownership for a group that is already running, and returns the record of the new generation.

        Raises `ArchiveInUse` if another owner is running or has continued the archive, `ArchiveRejected` while that is
        undecided, and `BucketError`.
        """
        cluster_id = self._genesis.cluster_id
        starter = self._starter = self._starter or LeaderStarter(
            self._bucket,
            self._options,
            cluster_id,
            clock=self._clock,
            wall_clock_us=self._wall_clock_us,
            rng=self._rng,
            limits=self._limits,
        )
        try:
            plan = await starter.poll()
        except ArchiveRejected:
            self._starter = None
            raise
        if isinstance(plan, Waiting):
            raise ArchiveRejected(
                f"the archive at {self._bucket.uri} belongs to {plan.owner}, which may still be running: wait up to a "
                "minute, and uploads will begin if that store has stopped"
            )
        self._starter = None
        await plan.begin_generation(cluster_id)
        assert plan.ownership is not None, "a generation without ownership"
        return RecordName(plan.ownership.owner.generation, cluster_id)

    async def _continue_from(self, found: Survey, record: RecordName) -> None:
        """Continues uploading where the survey shows the archive to end.

        If this member's log does not connect to that end, `_tail` stays None, which makes a snapshot due.
        """
        point = found.newest
        try:
            is_joined = await joins(self._bucket, found, self._source, self._genesis.cluster_id, self._archived_index)
        except ArchiveDamaged:
            self._tail, self._is_surveyed = None, False
            raise
        if point is None or self._damaged is None or self._damaged.name not in map(str, point.objects()):
            self._damaged = None
        self._tail = None
        self._note_loss(self._damaged or next(iter(found.losses), None))
        if point is None or self._loss is not None:
            self._archived_index, self.status = 0, replace(self.status, flushed_index=0)
            if self._snapshot is None or self._snapshot.upload.index < found.required_index:
                self.close()
                self._snapshot_floor = None
        elif is_joined:
            self._tail = Tail(found, record, point)
            self._archived(point.last.index)

    def _note_loss(self, flaw: Flaw | None) -> None:
        self._loss = None
        if flaw is not None:
            what = f"in the archive at {self._bucket.uri}, {flaw}"
            self._loss = ArchiveDamaged(
                f"{what}; a new snapshot is being uploaded to repair the archive: check what else writes there",
                name=flaw.name,
                point=None,
            )
            self.status = replace(self.status, last_loss=what)

    def _archived(self, index: int, snapshot_index: int = 0) -> None:
        self._archived_index = max(self._archived_index, index)
        self._reach(index, snapshot_index)

    def _reach(self, index: int, snapshot_index: int = 0) -> None:
        reached = self._reached
        self._reached = replace(
            reached, index=max(reached.index, index), snapshot_index=max(reached.snapshot_index, snapshot_index)
        )

    # -- heartbeat ------------------------------------------------------------------------------------------------

    def _next_heartbeat(self) -> Heartbeat:
        return replace(self._reached, ended=self._may_end())

    def _heartbeat_due_s(self) -> float:
        heartbeat, last = self._next_heartbeat(), self._last_heartbeat
        if self._record is None:
            return inf
        if last is None or heartbeat.ended != last.ended or (heartbeat.ended and heartbeat != last):
            return -inf
        if heartbeat != last:
            return self._heartbeat_s + self._limits.heartbeat_pause_s
        return inf if heartbeat.ended else self._heartbeat_s + self._limits.heartbeat_every_s

    async def _write_heartbeat(self) -> None:
        assert self._record is not None, "a heartbeat of no generation"
        name, heartbeat = HeartbeatName(self._record.generation), self._next_heartbeat()
        await self._bucket.put(str(name), encode_heartbeat(name, replace(heartbeat, nonce=random_id(self._rng))))
        self._last_heartbeat, self._heartbeat_s = heartbeat, self._clock()

    # -- log ------------------------------------------------------------------------------------------------------

    def _log_due_s(self) -> float:
        if self._tail is None or self._tail.index >= self._committed.index:
            return inf
        snapshot_index = 0 if self._snapshot is None else self._snapshot.upload.index
        is_wanted = self._tail.index < max(self._flush_index, self._backlog_index, snapshot_index)
        return -inf if is_wanted else self._backlog_s + self._settings.upload_every_s

    async def _upload_log(self) -> None:
        tail, record = self._tail, self._record
        assert tail is not None, "a segment after a gap"
        assert record is not None, "a segment of no generation"
        if tail.index >= self._backlog_index:
            self._backlog_index, self._backlog_s = self._committed.index, self._clock()
        log = self._source.read_log(tail.index, self._limits.segment_bytes_max)
        if log is None:
            self._tail = None
            return
        segment = ArchivedSegment(*log)
        last = segment.entries[-1].id
        name = SegmentName(record.generation, segment.entries[0].index, last.index, last.term, time_us=self._stamp_us())
        data = encode_segment(name, segment)
        await self._write(name, data)
        tail.append(name, len(data))
        self._archived(last.index)
        await self._check()

    async def _write(self, name: Name, data: bytes) -> None:
        await self._bucket.create(str(name), data)  # an existing object of this name has the same content
        self.status = replace(self.status, uploaded_bytes=self.status.uploaded_bytes + len(data))
        if self._ending is not None:
            self._intact.add(name)

    def _stamp_us(self) -> int:
        """Returns the timestamp for an object of committed entries. Timestamps rise even if the clock goes back."""
        self._time_us = max(self._wall_clock_us(), self._time_us + 1)
        return self._time_us

    # -- check ----------------------------------------------------------------------------------------------------

    def _check_due_s(self) -> float:
        if self._record is None:
            return inf
        has_news = self._archived_index > self.status.flushed_index or self._settings != self.status.settings
        return -inf if has_news else self._checked_s + self._limits.heartbeat_every_s

    async def _check(self) -> None:
        """Checks for a successor (step A2 in owners.py), and marks the archived entries as flushed if there is none.

        A successor that this listing misses will list the archive later, and so will find everything that the archive
        held before this listing began.
        """
        assert self._record is not None, "a check of no generation"
        try:
            successor = await check_owner(self._bucket, self._record)
        except ArchiveDamaged:
            lost = Flaw(str(self._record), MISSING)
            self._forget_generation()
            self._note_loss(lost)
            raise
        self._checked_s = self._clock()
        if successor is not None:
            await self._give_way_to(successor)
        else:
            self.status = replace(self.status, flushed_index=self._archived_index, settings=self._settings)

    async def _give_way_to(self, number: int) -> None:
        """Handles an ownership marker with a higher number: the group is superseded, unless the marker is its own.

        The keeper or another leader of this same start may have acquired ownership again. The uploader then switches to
        that generation, unless the keeper has restored the archive again, which creates another cluster.
        """
        successor = Owner(generation=Generation(number, ""))
        with suppress(ArchiveTooNew):
            successor = await read_owner(self._bucket, number)
        is_own_start = successor.start_id == self._options.start_id
        if is_own_start and await cluster_of(self._bucket, successor.generation) in (None, self._genesis.cluster_id):
            self._forget_generation()
        else:
            self.close()
            self.status = replace(self.status, successor=successor)

    # -- snapshot -------------------------------------------------------------------------------------------------

    def _snapshot_due_s(self) -> float:
        tail, limits = self._tail, self._limits
        if not self._is_surveyed or not self._committed.index:
            return inf
        if self._snapshot is not None:
            return -inf
        share = 1 if self._ending is None else limits.ending_log_share
        is_due = (
            tail is None
            or tail.segment_count >= limits.snapshot_segments
            or tail.log_bytes > max(tail.snapshot_bytes * share, limits.snapshot_log_bytes)
            or self._wall_clock_us() - tail.snapshot_us >= limits.snapshot_age_s_max * 1e6
        )
        return self._polled_s + limits.snapshot_poll_s if is_due else inf

    async def _upload_snapshot(self) -> None:
        upload = self._snapshot or self._open_snapshot()
        if upload is None:
            return
        try:
            name, data = upload.next_object(self._reached.index)
        except BaseException:
            self.close()
            # Require a newer snapshot: each retry with this file would leave unused parts.
            self._snapshot_floor = LogIndex(upload.upload.index + 1)
            raise
        if isinstance(name, ManifestName) and not upload.follows_a_gap and 0 < self._reached.index < name.upload.index:
            # The manifest must say where the archived log ends. Another leader may have uploaded more, so survey first.
            upload.note_gap()
            self._is_surveyed, self._surveyed_s = False, -inf
            return
        try:
            await self._write(name, data)
        except BucketError:
            if self._clock() - upload.progress_s > self._limits.snapshot_stall_s:
                self.close()
            raise
        upload.advance(self._clock())
        if isinstance(name, ManifestName):
            self.close()
            self._archived(name.upload.index, name.upload.index)
            self._is_surveyed, self._surveyed_s = False, -inf  # a survey finds the new tail, and plans the clean-up

    def _open_snapshot(self) -> _SnapshotUpload | None:
        """Opens a snapshot that covers everything committed when the snapshot became due, or returns None for now.

        An older snapshot is not enough: a generation's first snapshot must hold everything that earlier generations
        have flushed.
        """
        assert self._record is not None, "a snapshot of no generation"
        if self._snapshot_floor is None:
            self._snapshot_floor = self._committed.index
        if self._snapshot_floor > self._committed.index:
            raise StorageError(
                f"the leader cannot read its snapshot file to upload it to {self._bucket.uri}: check the leader's "
                "disk; a new snapshot is taken and uploaded after the next write"
            )
        self._polled_s = self._clock()
        if (snapshot := self._source.open_snapshot(self._snapshot_floor)) is not None:
            last = snapshot.meta.last
            upload = Upload(
                self._record.generation, last.index, last.term, random_id(self._rng), time_us=self._stamp_us()
            )
            self._snapshot, self._snapshot_floor = _SnapshotUpload(snapshot, upload, self._genesis, self._clock()), None
        return self._snapshot

    # -- settings -------------------------------------------------------------------------------------------------

    def _is_changing(self) -> bool:
        return self._settings.updated_by(self._change) != self._settings

    def _settings_due_s(self) -> float:
        return -inf if self._is_surveyed and self._is_changing() else inf

    async def _write_settings(self) -> None:
        """Like an upload, a change is reported only after a later check has found no successor."""
        assert self._record is not None, "settings of no generation"
        settings = self._settings.updated_by(self._change)
        name = RevisionName(self._record.generation, settings.revision)
        await self._bucket.put(str(name), encode_settings(name, settings))  # all leaders write the same content
        self._is_surveyed, self._surveyed_s = False, -inf

    # -- clean ----------------------------------------------------------------------------------------------------

    def _clean_due_s(self) -> float:
        is_announced = self._last_heartbeat is not None and self._last_heartbeat.horizon == self._reached.horizon
        return -inf if self._garbage and is_announced else inf

    async def _clean(self) -> None:
        assert self._record is not None, "a clean-up of no generation"
        # A deposed leader does not find a later change in its log.
        revision = await settings_revision(self._bucket, self._record.generation)
        if self._is_changing() or revision > self._settings.revision:
            self._garbage = []
        await self._check()  # the check must come after the survey that chose these objects (retention.py)
        if self.status.successor is None and self._garbage:
            await self._bucket.delete([str(name) for name in self._garbage[0]])
            self._deleted.update(self._garbage.pop(0))

    # -- inspect and verify ---------------------------------------------------------------------------------------

    def _inspect_due_s(self) -> float:
        if self._tail is None or not self._is_surveyed:
            return inf
        if self._is_flushed_for_the_end() and self._inspected_s < self._ending_since_s:
            return -inf
        return inf if self.status.ended else self._inspected_s + self._limits.inspect_every_s

    async def _inspect(self) -> None:
        assert self._tail is not None, "an inspection of no point"
        began_s = self._clock()
        if (flaw := await self._tail.find_changed(self._bucket)) is not None:
            self._doubt(flaw)
        self._inspected_s = began_s

    def _verify_due_s(self) -> float:
        return -inf if self._is_flushed_for_the_end() and self._is_surveyed and self._has_unread() else inf

    async def _verify(self) -> None:
        assert self._tail is not None, "a verification of no point"
        if isinstance(read := await self._tail.read_batch(self._bucket, self._intact, self._limits), Flaw):
            self._doubt(read)
        else:
            self._intact.update(read)

    def _doubt(self, flaw: Flaw) -> None:
        """Blocks flushes until a new survey has examined the missing or damaged object.

        The flaw may be harmless: a later leader's clean-up may have deleted an object that is no longer needed.
        """
        self._damaged = None if flaw.why == MISSING else flaw
        self._tail, self._found, self._is_surveyed, self._surveyed_s = None, None, False, -inf
        self._archived_index, self.status = 0, replace(self.status, flushed_index=0)

    def _is_flushed_for_the_end(self) -> bool:
        return self._ending is not None and self.status.flushed_index >= self._flush_index

    def _has_unread(self) -> bool:
        tail = self._tail
        return self._ending is EndCheck.VERIFIED and tail is not None and not self._intact.issuperset(tail.sizes_bytes)

    def _may_end(self) -> bool:
        is_whole = self._tail is not None and self._inspected_s >= self._ending_since_s and not self._has_unread()
        return self._is_flushed_for_the_end() and (is_whole or not self._committed.index)
