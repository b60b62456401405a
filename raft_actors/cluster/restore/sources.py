"""Reads each source of a restore as a `RestoreSource`: the archive, a backup, or a member's old directory.

The later steps of a restore (restorer.py) are therefore the same for all three. The *archive* is the group's log and
snapshots in a bucket.
"""

from __future__ import annotations

import queue
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from itertools import chain
from typing import Final

from raft_actors.archive.bucket import complete
from raft_actors.archive.reading import PointReader
from raft_actors.archive.starting import Survivor
from raft_actors.cluster.clock import BlockingClock
from raft_actors.cluster.restore.attempt import POLL_S, RestoreAttempt
from raft_actors.cluster.settings.compatibility import RECOVER_CALL, judge_archive, other_machine
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.core.types import MemberId
from raft_actors.errors import DirectoryLocked, RaftActorsError, RecoveryRejected
from raft_actors.server.settings import is_of_own_class
from raft_actors.storage.backups import header_of
from raft_actors.storage.inspection import inspect_directory, peek_identity, read_settings
from raft_actors.storage.restoring import RestoreSource, RestoreTarget
from raft_actors.storage.wal import FileStorage

LOCK_WAIT_S: Final = 15.0
"""Seconds to wait for an exiting process to release its lock on a data directory."""
LOCK_POLL_S: Final = 0.1
CHUNKS_AHEAD_MAX: Final = 2
"""Chunks of a backup that may wait to be written, so that one chunk travels while the previous one is written."""


def archive_source(options: GroupOptions, reader: PointReader) -> RestoreSource:
    """Reads only the restore point's header at once. Raises the errors of `PointReader` and `judge_archive`."""
    header = complete(reader.header())
    count = judge_archive(options, header.genesis.settings, header.meta.configuration)
    entries = chain.from_iterable(_blocking(reader.entries()))
    return RestoreSource(header.genesis, _slots(count), header.meta, _blocking(reader.chunks()), entries)


class BackupChunks:
    """Passes a backup's chunks from the thread that receives them to the thread that writes the directory."""

    def __init__(self, attempt: RestoreAttempt) -> None:
        self._abandoned = attempt.abandoned
        self._chunks: queue.Queue[bytes | None] = queue.Queue(CHUNKS_AHEAD_MAX)

    def put(self, chunk: bytes | None) -> bool:
        """Adds the next chunk, or None after the last one. Returns False if the restore was abandoned."""
        while not self._abandoned.is_set():
            with suppress(queue.Full):
                self._chunks.put(chunk, timeout=POLL_S)
                return True
        return False

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._next_chunk, None)

    def _next_chunk(self) -> bytes | None:
        while not self._abandoned.is_set():
            with suppress(queue.Empty):
                return self._chunks.get(timeout=POLL_S)
        raise RecoveryRejected("the restore was abandoned before the whole backup had arrived: try again")


def backup_source(options: GroupOptions, header: bytes, chunks: Iterable[bytes]) -> RestoreSource:
    decoded = header_of(header)
    return RestoreSource(decoded.genesis, _slots(options.members), decoded.meta, chunks)


def survivor_slots(options: GroupOptions, survivor: Survivor) -> list[MemberId]:
    """Returns the slots of a group that continues from this survivor. Raises the errors of `judge_archive`.

    If the start asks for another number of members, the survivor still keeps its id. An id selects its `placement`
    modulo that number, so the survivor takes the place of the slot with the same remainder.
    """
    count = judge_archive(options, survivor.settings, survivor.configuration)
    slots = survivor.configuration.slots(preferred=survivor.member_id)
    if count != len(slots):
        slots = _slots(count)
        slots[survivor.member_id % count] = survivor.member_id
    return slots


def open_old_directory(options: GroupOptions, target: RestoreTarget, clock: BlockingClock) -> FileStorage:
    """Opens the member's directory for `member_source`, waiting for an exiting process to release the lock.

    Raises `RecoveryRejected`, `IncompatibleVersion`, and the errors of opening a directory.
    """
    if peek_identity(target.path, group=target.group, member_id=target.member_id) is None:
        raise RecoveryRejected(
            f"member {target.member_id} of store {target.group!r} has no data directory at {target.path}: "
            "check data_dir, or recover from another member"
        )
    deadline_s = clock.now_s() + LOCK_WAIT_S
    while True:
        try:
            _check_settings(options, target)  # first, because opening a directory writes to it
            return target.open(target.path)
        except DirectoryLocked:
            if clock.now_s() > deadline_s:
                raise
            clock.sleep(LOCK_POLL_S)


def _check_settings(options: GroupOptions, target: RestoreTarget) -> None:
    """Raises unless the group's code can continue the directory's data. Also raises the errors of opening it."""
    try:
        settings = read_settings(target.path, group=target.group, member_id=target.member_id)
    except RaftActorsError, OSError:  # the newest snapshot may be damaged, and the log has the settings too
        settings = inspect_directory(target.path, group=target.group, member_id=target.member_id).settings
    if settings is not None:
        if why := other_machine(options, is_of_own_class(settings), RECOVER_CALL):
            raise RecoveryRejected(why)
        options.application.check_settings(settings)


def _slots(count: int) -> list[MemberId]:
    return [MemberId(number) for number in range(count)]


def _blocking[T](items: AsyncIterator[T]) -> Iterator[T]:
    """Turns an async iterator that never suspends, such as one that reads a real bucket, into an ordinary iterator."""

    async def take() -> T | None:
        return await anext(items, None)

    while (item := complete(take())) is not None:
        yield item
