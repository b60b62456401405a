"""Keeps the copy up to date while a member leads: one bounded task at each step, and no waiting in between.

    survey      finds the life and where its copy ends; plans the clean-up      first, after a snapshot, and rarely
    sign        shows that the owner lives, and how far the copy reaches        every 8 s, and soon after an upload
    log         uploads a piece, then checks                                    every `upload_every_s`, or for a flush
    check       lists the owners; only this raises `flushed_index`              after any other progress, and every 8 s
    snapshot    uploads one part, or at last the manifest                       when the log is long, or has a gap
    clean       checks, then deletes one batch                                  while there is garbage

Of the tasks that are due, the one that ran longest ago goes first. Each has its own backoff. So a snapshot delays a
flush by one part, and a task that keeps failing stops no other. Memory holds one piece or one part.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from math import inf
from random import Random

from raft_actors.copy.bucket import Bucket
from raft_actors.copy.formats import (
    Manifest,
    Owner,
    Piece,
    Sign,
    encode_manifest,
    encode_part,
    encode_piece,
    encode_sign,
)
from raft_actors.copy.layout import (
    Life,
    ManifestName,
    Name,
    PartName,
    PieceName,
    RecordName,
    SignName,
    Upload,
    random_id,
)
from raft_actors.copy.limits import LIMITS, CopyLimits
from raft_actors.copy.owners import check_owner, find_life, read_owner
from raft_actors.copy.retention import garbage
from raft_actors.copy.source import OpenSnapshot, Source, joins
from raft_actors.copy.survey import Survey, survey
from raft_actors.core.entries import Genesis
from raft_actors.core.types import LogIndex, Term
from raft_actors.errors import BucketError, CopyDamaged, CopyRefused, StorageError
from raft_actors.retry import Backoff


@dataclass(frozen=True, slots=True, kw_only=True)
class UploadStatus:
    """What an uploader knows after a step. Any thread may read it."""

    owner: int | None = None
    """The life's number, once it is known."""
    flushed_index: int = 0
    """Every later restore holds the log up to here. A flush may return once this reaches its read index."""
    current_at_s: float
    """All that was committed at this time is flushed. The copy lags since then, if more is committed."""
    trouble: Exception | None = None
    """Why a task that is due has failed."""
    successor: Owner | None = None
    """The higher owner. The group is deposed, and the uploader does nothing more."""
    ended: bool = False
    """The orderly end is marked."""
    snapshot_pending: bool = False
    snapshot_floor: int = 0
    """The index that the next snapshot has to cover. It lies beyond the log if the last one could not be read."""
    uploaded_bytes: int = 0


@dataclass(slots=True)
class _Task:
    due_s: Callable[[], float]
    run: Callable[[], Awaitable[None]]
    backoff: Backoff
    turn: int = 0
    trouble: Exception | None = None
    ended_s: float = -inf
    pause_s: float = 0.0


@dataclass(slots=True)
class _Tail:
    """The copy's newest point: where it ends, and what a restore of it would read."""

    index: LogIndex
    snapshot_bytes: int
    log_bytes: int
    piece_count: int


class _SnapshotUpload:
    """The objects of one snapshot, made one at a time. A failed write is repeated under the same name."""

    def __init__(self, snapshot: OpenSnapshot, upload: Upload, genesis: Genesis, now_s: float) -> None:
        self.snapshot, self.upload, self.progress_s = snapshot, upload, now_s
        self._genesis, self._chunks, self._count = genesis, snapshot.chunks(), 0
        self._next: tuple[Name, bytes] | None = None

    def next_object(self) -> tuple[Name, bytes]:
        if self._next is None:
            if (chunk := next(self._chunks, None)) is not None:
                part = PartName(self.upload, self._count + 1)
                self._next = part, encode_part(part, chunk)
            else:
                name = ManifestName(self.upload, self._count)
                self._next = name, encode_manifest(name, Manifest(genesis=self._genesis, meta=self.snapshot.meta))
        return self._next

    def advance(self, now_s: float) -> None:
        self._next, self.progress_s = None, now_s
        self._count += 1


class Uploader:
    """The uploader of one leadership. One thread calls `step` and `close`."""

    def __init__(
        self,
        bucket: Bucket,
        source: Source,
        *,
        genesis: Genesis,
        term: Term,
        upload_every_s: float,
        clock: Callable[[], float],
        rng: Random,
        limits: CopyLimits = LIMITS,
    ) -> None:
        """`term` is that of the leader's last entry after its election. `clock` is monotonic, in seconds."""
        self._bucket, self._source, self._genesis, self._term = bucket, source, genesis, term
        self._upload_every_s, self._clock, self._rng, self._limits = upload_every_s, clock, rng, limits
        self.status = UploadStatus(current_at_s=clock())
        self._committed = source.committed()
        self._flush_index, self._ending = 0, False
        self._backlog_index, self._backlog_s = 0, clock()  # what was committed when the present round began
        self._snapshot: _SnapshotUpload | None = None
        self._forget_life()
        self._tasks = [
            _Task(due_s, run, Backoff(limits.retry_s_min, limits.retry_s_max))
            for due_s, run in (
                (self._survey_due_s, self._survey),
                (self._sign_due_s, self._write_sign),
                (self._log_due_s, self._upload_log),
                (self._check_due_s, self._check),
                (self._snapshot_due_s, self._upload_snapshot),
                (self._clean_due_s, self._clean),
            )
        ]

    async def step(self, flush_index: int = 0, *, ending: bool = False) -> float:
        """Runs at most one task, and returns the seconds until the next step. Failures go to `status.trouble`.

        `flush_index`: the highest index that a flush waits for; step again at once when it rises.
        `ending`: mark the orderly end once that index is flushed, and give no more signs of life.
        """
        self._flush_index, self._ending, self._committed = flush_index, ending, self._source.committed()
        if self.status.successor is not None:
            return self._limits.sign_every_s
        if self._committed.term < self._term:  # an earlier leader may have committed more than this one knows (§5.4.2)
            return self._limits.snapshot_poll_s
        now_s = self._clock()
        if due := [task for task in self._tasks if self._ready_s(task) <= now_s]:
            await self._run(min(due, key=lambda task: task.turn))
        self._publish(now_s)
        return max(0.0, min(now_s + self._upload_every_s, *map(self._ready_s, self._tasks)) - self._clock())

    def close(self) -> None:
        """Abandons a snapshot that is on its way. A later clean-up removes its parts."""
        upload, self._snapshot = self._snapshot, None
        if upload is not None:
            upload.snapshot.close()

    # -- taking turns ---------------------------------------------------------------------------------------------

    def _ready_s(self, task: _Task) -> float:
        is_urgent = self._flush_index > self.status.flushed_index or self._ending
        pause_s = min(task.pause_s, self._limits.flush_retry_s_max) if is_urgent else task.pause_s
        return max(task.due_s(), task.ended_s + pause_s)

    async def _run(self, task: _Task) -> None:
        task.turn = 1 + max(other.turn for other in self._tasks)
        try:
            await task.run()
        except (BucketError, CopyRefused, StorageError, OSError) as trouble:
            task.trouble, task.pause_s = trouble.with_traceback(None), task.backoff.next_pause()
        else:
            task.trouble, task.pause_s = None, 0.0
            task.backoff.reset()
        task.ended_s = self._clock()

    def _publish(self, began_s: float) -> None:
        now_s, status = self._clock(), self.status
        failed = [task for task in self._tasks if task.trouble is not None and task.due_s() <= now_s]
        current_at_s = status.current_at_s
        if status.flushed_index >= self._committed.index:
            current_at_s = began_s
        elif status.flushed_index >= self._backlog_index > 0:
            current_at_s = max(current_at_s, self._backlog_s)
        self.status = replace(
            status,
            current_at_s=current_at_s,
            trouble=max(failed, key=lambda task: task.turn).trouble if failed else None,
            snapshot_pending=self._snapshot_due_s() < inf,
            snapshot_floor=self._snapshot_floor or 0,
        )

    # -- survey ---------------------------------------------------------------------------------------------------

    def _forget_life(self) -> None:
        self.close()
        self._record: RecordName | None = None
        self._is_surveyed = False
        self._copied_index = 0  # the copy holds this member's history up to here
        self._tail: _Tail | None = None  # None: the log cannot go on before a snapshot is complete
        self._snapshot_floor: LogIndex | None = None  # what the next snapshot has to cover, once one is due
        self._reached = Sign(nonce="")  # the highest indexes that the copy is known to have reached
        self._signed: Sign | None = None
        self._garbage: list[list[Name]] = []
        self._surveyed_s = self._signed_s = self._checked_s = self._polled_s = -inf
        self.status = replace(self.status, owner=None, flushed_index=0, ended=False)

    def _survey_due_s(self) -> float:
        return self._surveyed_s + self._limits.survey_every_s

    async def _survey(self) -> None:
        record = self._record or await find_life(self._bucket, self._genesis.cluster_id, self._rng)
        if self._record is None and (successor := await check_owner(self._bucket, record)) is not None:
            await self._depose(successor)  # before the survey, which refuses a successor's newer format
            return
        found = await survey(self._bucket, of=record.life)
        if found.sign is not None:
            self._reach(found.sign.index, found.sign.snapshot_index)
        self._record, self.status = record, replace(self.status, owner=record.life.number)
        await self._go_on_from(found)
        self._garbage, self._surveyed_s, self._is_surveyed = garbage(found, self._limits), self._clock(), True

    async def _go_on_from(self, found: Survey) -> None:
        """Takes the copy's end from a survey. Unless this member's log goes on from there, a snapshot is due."""
        point, listing = found.newest, found.listing
        try:
            is_joined = await joins(self._bucket, found, self._source, self._genesis.cluster_id, self._copied_index)
        except CopyDamaged:
            self._tail, self._is_surveyed = None, False
            raise
        self._tail = None
        if point is None:
            self._copied_index, self.status = 0, replace(self.status, flushed_index=0)
            if self._snapshot is None or self._snapshot.upload.index < found.required_index:
                self.close()
                self._snapshot_floor = None
        elif is_joined:
            snapshot_bytes = listing.size_bytes([point.snapshot, *point.snapshot.parts()])
            self._tail = _Tail(point.last.index, snapshot_bytes, listing.size_bytes(point.pieces), len(point.pieces))
            self._copied(point.last.index)

    def _copied(self, index: int, snapshot_index: int = 0) -> None:
        self._copied_index = max(self._copied_index, index)
        self._reach(index, snapshot_index)

    def _reach(self, index: int, snapshot_index: int = 0) -> None:
        reached = self._reached
        self._reached = replace(
            reached, index=max(reached.index, index), snapshot_index=max(reached.snapshot_index, snapshot_index)
        )

    # -- sign -----------------------------------------------------------------------------------------------------

    def _next_sign(self) -> Sign:
        return replace(self._reached, ended=self._ending and self.status.flushed_index >= self._flush_index)

    def _sign_due_s(self) -> float:
        sign, signed = self._next_sign(), self._signed
        if self._record is None:
            return inf
        if signed is None or sign.ended != signed.ended or (sign.ended and sign != signed):
            return -inf
        if sign != signed:
            return self._signed_s + self._limits.sign_pause_s
        return inf if sign.ended else self._signed_s + self._limits.sign_every_s

    async def _write_sign(self) -> None:
        assert self._record is not None, "a sign of no life"
        name, sign = SignName(self._record.life), self._next_sign()
        await self._bucket.put(str(name), encode_sign(name, replace(sign, nonce=random_id(self._rng))))
        self._signed, self._signed_s = sign, self._clock()
        self.status = replace(self.status, ended=sign.ended)

    # -- log ------------------------------------------------------------------------------------------------------

    def _log_due_s(self) -> float:
        if self._tail is None or self._tail.index >= self._committed.index:
            return inf
        snapshot_index = 0 if self._snapshot is None else self._snapshot.upload.index
        is_wanted = self._tail.index < max(self._flush_index, self._backlog_index, snapshot_index)
        return -inf if is_wanted else self._backlog_s + self._upload_every_s

    async def _upload_log(self) -> None:
        tail, record = self._tail, self._record
        assert tail is not None, "a piece behind a hole"
        assert record is not None, "a piece of no life"
        if tail.index >= self._backlog_index:
            self._backlog_index, self._backlog_s = self._committed.index, self._clock()
        log = self._source.read_log(tail.index, self._limits.piece_bytes_max)
        if log is None:
            self._tail = None
            return
        piece = Piece(*log)
        last = piece.entries[-1].id
        name = PieceName(record.life, piece.entries[0].index, last.index, last.term)
        data = encode_piece(name, piece)
        await self._write(name, data)
        tail.log_bytes += len(data)
        tail.index = last.index
        tail.piece_count += 1
        self._copied(last.index)
        await self._check()

    async def _write(self, name: Name, data: bytes) -> None:
        await self._bucket.create(str(name), data)  # if it exists, it has this content
        self.status = replace(self.status, uploaded_bytes=self.status.uploaded_bytes + len(data))

    # -- check ----------------------------------------------------------------------------------------------------

    def _check_due_s(self) -> float:
        if self._record is None:
            return inf
        has_news = self._copied_index > self.status.flushed_index
        return -inf if has_news else self._checked_s + self._limits.sign_every_s

    async def _check(self) -> None:
        """Whatever the copy held before this listing began is in every later restore, unless it finds a successor."""
        assert self._record is not None, "a check of no life"
        try:
            successor = await check_owner(self._bucket, self._record)
        except CopyDamaged:
            self._forget_life()
            raise
        self._checked_s = self._clock()
        if successor is not None:
            await self._depose(successor)
        else:
            self.status = replace(self.status, flushed_index=self._copied_index)

    async def _depose(self, number: int) -> None:
        self.close()
        self.status = replace(self.status, successor=Owner(life=Life(number, "")))
        with suppress(BucketError, CopyRefused):
            self.status = replace(self.status, successor=await read_owner(self._bucket, number))

    # -- snapshot -------------------------------------------------------------------------------------------------

    def _snapshot_due_s(self) -> float:
        tail, limits = self._tail, self._limits
        if not self._is_surveyed or not self._committed.index:
            return inf
        if self._snapshot is not None:
            return -inf
        share = limits.ending_log_share if self._ending else 1
        is_due = (
            tail is None
            or tail.piece_count >= limits.snapshot_pieces
            or tail.log_bytes > max(tail.snapshot_bytes * share, limits.snapshot_log_bytes)
        )
        return self._polled_s + limits.snapshot_poll_s if is_due else inf

    async def _upload_snapshot(self) -> None:
        upload = self._snapshot or self._open_snapshot()
        if upload is None:
            return
        try:
            name, data = upload.next_object()
        except BaseException:
            self.close()
            self._snapshot_floor = LogIndex(upload.upload.index + 1)  # each try with this file would leave parts behind
            raise
        try:
            await self._write(name, data)
        except BucketError:
            if self._clock() - upload.progress_s > self._limits.snapshot_stall_s:
                self.close()
            raise
        upload.advance(self._clock())
        if isinstance(name, ManifestName):
            self.close()
            self._copied(name.upload.index, name.upload.index)
            self._is_surveyed, self._surveyed_s = False, -inf  # a survey finds the new tail, and plans the clean-up

    def _open_snapshot(self) -> _SnapshotUpload | None:
        """Only a fresh snapshot will do: a life's first one must hold all that earlier lives have flushed."""
        assert self._record is not None, "a snapshot of no life"
        if self._snapshot_floor is None:
            self._snapshot_floor = self._committed.index
        if self._snapshot_floor > self._committed.index:
            raise StorageError("the leader cannot read its snapshot; the copy gets a new one after the next write")
        self._polled_s = self._clock()
        if (snapshot := self._source.open_snapshot(self._snapshot_floor)) is not None:
            last = snapshot.meta.last
            upload = Upload(self._record.life, last.index, last.term, random_id(self._rng))
            self._snapshot, self._snapshot_floor = _SnapshotUpload(snapshot, upload, self._genesis, self._clock()), None
        return self._snapshot

    # -- clean ----------------------------------------------------------------------------------------------------

    def _clean_due_s(self) -> float:
        return -inf if self._garbage else inf

    async def _clean(self) -> None:
        await self._check()  # after the survey that found the garbage
        if self.status.successor is None:
            await self._bucket.delete([str(name) for name in self._garbage[0]])
            del self._garbage[0]
