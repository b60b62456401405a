"""Keeps the log segment that `FileStorage` (wal.py) is writing in place, whatever another program does to it.

Suppose that a backup tool replaces the last segment by a copy. Writes and syncs through our descriptor still succeed,
but no start will read them. Stopping would not help: a last segment that is gone, outdated or cut short looks like a
power cut, so the next start would silently forget acknowledged writes and votes. So the last segment's bytes stay in
memory, and after each sync we check three things:

- its name still leads to the descriptor's inode, whose number cannot be reused while the descriptor is open;
- the file ends where our write ended;
- the CRC before our write is still there. A write beyond the end of a truncated file leaves zeros in its place.

Some file systems report unstable inode numbers or outdated sizes. So if one of the first two checks fails, we read the
file by its name, and accept and sync it if it has exactly our bytes.

Otherwise the segment is *rewritten*: all its bytes go into a new file, which is synced and renamed, and the name is
synced. A lost IDENTITY and a deleted or moved directory are rewritten too. The check follows the sync, so it sees a
change before or during the write, and `write` returns only when the group and all before it in the segment are durable
under the segment's path. On a full disk it waits for that (`wait_for_space`), and the file LOG_LOST rejects a start
meanwhile. After any other failure of a rewrite, `LogDamaged` is raised, and the member does not restart by itself.

The same check precedes a new segment and `close`. `check_files` makes it every second, and also checks all else that a
start needs (lost_files.py). Only a crash between the change and the end of the rewrite goes unnoticed: the next start
finds what the other program has left. The loss of an earlier segment or of a snapshot is reported by that start.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Final, NoReturn

from raft_actors.errors import StorageError
from raft_actors.network.names import shell_command
from raft_actors.storage.directory import IDENTITY, LOG_LOST, DataDirectory
from raft_actors.storage.files import OPEN_OR_CREATE, READ_WRITE, FileStatus, read_all
from raft_actors.storage.lost_files import DIRECTORY_GONE, KnownFiles, no_space, pause_before_rewrite, warn_of_rewrite
from raft_actors.storage.records import CRC_BYTES, Position, last_crc
from raft_actors.storage.recovery import segment_name
from raft_actors.storage.reserve import is_full

REWRITES_MAX: Final = 8
"""Rewrites in a row after which the member gives up, because another program keeps undoing them."""


class LastSegment:
    """The open file of the current segment, and its bytes. Used by one thread at a time."""

    def __init__(self, directory: DataDirectory, known_files: KnownFiles, fail: Callable[..., NoReturn]) -> None:
        """`fail(file, why, cause=None)` stops the storage after a failed rewrite, and raises `LogDamaged`."""
        self._directory, self._files, self._known_files = directory, directory.files, known_files
        self._fail_as_damaged = fail
        self.descriptor: int | None = None
        self._inode: tuple[int, int] | None = None
        """The descriptor's `FileStatus.identity`, once it was needed."""
        self._intact_status: FileStatus | None = None
        """The current segment's status when it was last found intact."""
        self.written: list[bytes] = []
        """All bytes of the current segment, in case it has to be rewritten."""
        self._is_log_lost = False
        """Whether the file LOG_LOST may exist."""

    def close(self) -> None:
        descriptor, self.descriptor, self._inode = self.descriptor, None, None
        if descriptor is not None:
            self._files.close(descriptor)

    def continue_in(self, descriptor: int) -> None:
        self.close()
        self.descriptor = descriptor

    def rewrite_lost_files(self, end: Position, checked: Position) -> str | None:
        """Rewrites the directory, the current segment and IDENTITY until all are intact, or returns the obstacle.

        `end` is the segment's end, and `checked` its end at the last check. Raises `LogDamaged`, or OSError if a
        check fails.
        """
        for _ in range(REWRITES_MAX):
            # The directory is checked first: a deletion that begins after this check shows in the files.
            if not self._directory.is_in_place():
                obstacle = self._recreate_directory(segment_name(end.segment))
            elif name := self.lost_file(end, checked):
                obstacle = self._rewrite(name)
            else:
                self._unmark_log_lost()
                self._known_files.moves.cancel_recreation()
                return None
            if obstacle is not None:
                return obstacle
        self._fail_as_damaged(self._directory.path, "another program keeps changing it")

    def lost_file(self, end: Position, checked: Position, torn_bytes: int = 0) -> str | None:
        """Returns the name of the current segment or of IDENTITY, unless both are intact. Raises OSError."""
        if not self._is_intact(end, checked, torn_bytes):
            return segment_name(end.segment)
        return None if self._known_files.is_small_file_intact(IDENTITY) else IDENTITY

    def _is_intact(self, end: Position, checked: Position, torn_bytes: int) -> bool:
        """Makes the three checks of the module docstring. A failed write may have left up to `torn_bytes`."""
        assert self.descriptor is not None, "a storage that is open has a segment"
        name = segment_name(end.segment)
        try:
            named = self._files.stat(self._directory.descriptor, name)
        except FileNotFoundError:
            return False
        self._inode = self._inode or self._files.fstat(self.descriptor).identity
        if named.identity != self._inode or not 0 <= named.size - end.offset <= torn_bytes:
            return self._directory.confirm(name, b"".join(self.written), 0)
        if named != self._intact_status:
            crc = read_all(self._files, self.descriptor, CRC_BYTES, checked.offset - CRC_BYTES)
            self._intact_status = named if last_crc(crc) == checked.chain else None
        return self._intact_status is not None

    def _rewrite(self, name: str) -> str | None:
        """Rewrites the current segment or IDENTITY, or returns the obstacle. Does nothing if the directory goes."""
        pause_before_rewrite()
        if not self._directory.is_in_place():
            return None
        file = f"{self._directory.path}/{name}"
        try:
            if name == IDENTITY:
                self._known_files.rewrite(IDENTITY)
            else:
                self._free_deleted_segment()
                self.continue_in(self._directory.replace(name, self.written))
        except FileNotFoundError:
            pass  # the other program has deleted the new file too, or the directory
        except OSError as rejection:
            if is_full(rejection):
                if name != IDENTITY:  # a start notices that loss by itself
                    self._mark_log_lost()
                return no_space([file]).why
            if self._directory.is_in_place():
                self._fail_as_damaged(file, rejection.strerror or rejection, rejection)
        else:
            warn_of_rewrite(file)
        return None

    def _free_deleted_segment(self) -> None:
        """A deleted file keeps its space while it is open. On a full disk, its replacement needs that space."""
        assert self.descriptor is not None, "a storage that is open has a segment"
        if not self._files.fstat(self.descriptor).links:
            self._files.truncate(self.descriptor, 0)

    def _mark_log_lost(self) -> None:
        """After a crash, a start would take the loss for a power cut. The file is empty, so a full disk takes it."""
        self._is_log_lost = True
        with suppress(OSError), self._directory.naming:  # the next attempt to rewrite repeats this
            self._files.close(self._directory.open(LOG_LOST, OPEN_OR_CREATE))
            self._files.sync(self._directory.descriptor)

    def _unmark_log_lost(self) -> None:
        if self._is_log_lost:
            with self._directory.naming, suppress(FileNotFoundError):
                self._files.unlink(self._directory.descriptor, LOG_LOST)
                self._files.sync(self._directory.descriptor)
            self._is_log_lost = False

    def _recreate_directory(self, name: str) -> str | None:
        """Returns the obstacle, if any. A failure leaves the member running: its memory may have the last copy."""
        pause_before_rewrite()
        try:
            if self._directory.is_in_place():
                return None
            if (obstacle := self._known_files.moves.obstacle()) is not None:
                return f"{DIRECTORY_GONE}: {obstacle}"
            self._free_deleted_segment()
            self._known_files.recreate_directory(name, b"".join(self.written))
            self.continue_in(self._directory.open(name, READ_WRITE))
        except FileNotFoundError, FileExistsError:
            pass  # the other program is still deleting or moving
        except (OSError, StorageError) as rejection:
            if is_full(rejection):
                return no_space([self._directory.path]).why
            return (
                f"{DIRECTORY_GONE}, and making it again has failed ({rejection}): fix that, or save a backup "
                f"({shell_command(None, 'snapshot save')}) before the next write"
            )
        return None
