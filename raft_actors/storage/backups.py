"""Writes and reads backup files. A backup is one snapshot of a group's state, in a file that the user names.

raft_actors/cluster/caller/backup.py uses `BackupWriter` to save a group, and `BackupReader` to restore one.

The format is that of a snapshot file (snapshots.py, docs/internals/formats.md), so one reader serves both, and a lost
member's newest snapshot file can serve as a backup.

A file gets its final name only after it is fully synced; until then, an existing file of that name is untouched. A file
is trusted only as a whole: a restore verifies all of it first, and again while restoring.
"""

from __future__ import annotations

import errno
import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final, NoReturn

from raft_actors.errors import AlreadyExists, BackupError
from raft_actors.storage.files import FILE_MODE, Files, closed_after
from raft_actors.storage.log_state import ImpossibleRecord
from raft_actors.storage.records import MAGIC, SNAPSHOT_HEADER, read_frame, reject_other_format
from raft_actors.storage.snapshots import RecordsWriter, SnapshotHeader, SnapshotRecords, decode_header

UNFINISHED_SUFFIX: Final = ".part"
"""Suffix of the temporary file that a backup is written to; such a file is not a backup."""
_NO_LINKS: Final = frozenset({errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS, errno.EMLINK})
"""Errors from a file system without hard links; backups must work on any file system."""


def header_of(record: bytes) -> SnapshotHeader:
    """Decodes the first record of a snapshot, as a member sends it. Raises `BackupError`."""
    frame = read_frame(record, 0, len(record), 0)
    try:
        if frame is None or frame.end_offset != len(record):
            raise ImpossibleRecord("no record")
        return decode_header(frame)
    except ImpossibleRecord as rejection:
        raise BackupError(
            f"the data that the member sent is not a snapshot header ({rejection}): "
            "run the same version of raft-actors here and on the members"
        ) from rejection


class BackupWriter(RecordsWriter):
    """Writes one backup file. The writer is unusable after `BackupError`, `commit` or `abandon`."""

    def __init__(self, path: str, header: SnapshotHeader, *, replace: bool) -> None:
        """Creates the temporary file. Raises `BackupError`, or `AlreadyExists` if `path` exists and not `replace`."""
        super().__init__(Files())
        self._path = os.path.abspath(path)
        self._replace = replace
        try:
            if not replace and os.path.lexists(self._path):
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST))
            folder, name = os.path.split(self._path)
            self._descriptor, self._temporary_path = tempfile.mkstemp(
                prefix=f"{name}.", suffix=UNFINISHED_SUFFIX, dir=folder
            )
            os.fchmod(self._descriptor, FILE_MODE)
            self._begin(header)
        except OSError as rejection:
            self._fail(rejection)

    def _name_durably(self) -> None:
        self._move_into_place()
        folder = os.open(os.path.dirname(self._path), os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        with closed_after(self._files, folder):
            self._files.sync(folder)

    def _remove(self) -> None:
        os.unlink(self._temporary_path)

    def _move_into_place(self) -> None:
        """Give the temporary file its final name. Raises FileExistsError instead of an unwanted replacement."""
        if not self._replace:
            try:
                os.link(self._temporary_path, self._path)  # unlike a rename, it replaces nothing
            except OSError as rejection:
                if rejection.errno not in _NO_LINKS:
                    raise
                if os.path.lexists(self._path):
                    raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST)) from rejection
            else:
                os.unlink(self._temporary_path)
                return
        os.rename(self._temporary_path, self._path)

    def _fail(self, rejection: OSError) -> NoReturn:
        self.abandon()
        if rejection.errno == errno.EEXIST:
            raise AlreadyExists(
                f"{self._path} exists: give another name, or --force (force=True) to replace it", path=self._path
            ) from rejection
        raise BackupError(
            f"no backup was written to {self._path}: {rejection.strerror or rejection}; check the disk (space, "
            "permissions), then save again",
            path=self._path,
        ) from rejection


class BackupReader(SnapshotRecords):
    """An open backup file whose header has been read. The rest is verified only once `chunks` is exhausted."""

    def __init__(self, path: str, uri: str | None = None) -> None:
        """Opens the file and reads its header. Messages name `uri`, if the file was downloaded from there.

        Raises `BackupError`.
        """
        self.path: Final = uri or os.path.abspath(path)
        files = Files()
        with self._os_errors_as_backup_errors():
            descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
            try:
                super().__init__(files, self.path, descriptor)
                self.size_bytes: Final = self._size
                self.snapshot_header: Final = self._read_snapshot_header()
            except BaseException:
                files.close(descriptor)
                raise

    def chunks(self) -> Iterator[bytes]:
        """The state, in the fragments in which it was written. Raises `BackupError`, also at the end."""
        with self._os_errors_as_backup_errors():
            yield from super().chunks()

    def verify(self) -> int:
        """Reads the whole file and returns the state's size in bytes. Raises `BackupError`."""
        return sum(map(len, self.chunks()))

    def damaged(self, offset: int, why: str) -> BackupError:
        """Returns the error for a file that was truncated or changed after it was written."""
        return BackupError(
            f"{self.path} is damaged at byte {offset}: {why}; "
            "nothing was restored, use an intact copy of this file or another backup",
            path=self.path,
            offset=offset,
            why=why,
        )

    def _read_snapshot_header(self) -> SnapshotHeader:
        begin = os.pread(self._descriptor, len(MAGIC), 0)
        if not MAGIC.startswith(begin):
            raise BackupError(
                f"{self.path} is not a raft-actors backup; give a file that `raft-kv snapshot save` wrote",
                path=self.path,
            )
        frame = self.header()
        if frame.kind != SNAPSHOT_HEADER:
            raise BackupError(
                f"{self.path} is a raft-actors file but not a backup; give a file that `raft-kv snapshot save` wrote",
                path=self.path,
            )
        reject_other_format(frame.version, self.path, self.path, error=BackupError)
        return self.decoded(frame)

    @contextmanager
    def _os_errors_as_backup_errors(self) -> Iterator[None]:
        """Converts an OSError to `BackupError`."""
        try:
            yield
        except OSError as rejection:
            raise BackupError(
                f"{self.path} cannot be read: {rejection.strerror or rejection}; nothing was restored: "
                "check the backup file's path and permissions",
                path=self.path,
            ) from rejection
