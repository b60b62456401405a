"""A local or network folder as a bucket. Each object is a file that has been synced to disk.

A file is written under a temporary name. It then gets its final name by `rename`, or by `link` for create-if-absent.
Both operations are atomic on NFS, so a reader never sees a partial file.

An NFS client caches listings and missing names, but the archive needs current answers (bucket.py). So a listing first
makes the client drop its cache (`_revalidate`, `_refresh`), and a read of a missing file is tried a second time.

If the file system has been unmounted, the folder's absence must not look like an empty bucket. So with `must_exist`,
a call that writes, lists, deletes or finds nothing also checks that the folder exists (`_check_root`).
"""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import takewhile
from pathlib import Path
from typing import Final

from raft_actors.archive.bucket import Listed
from raft_actors.common.checks import expanded_path
from raft_actors.common.system import sync
from raft_actors.errors import (
    BucketError,
    BucketForbidden,
    BucketFull,
    BucketUnreachable,
    BucketUnsupported,
    FolderSquatted,
)
from raft_actors.storage.files import Files
from raft_actors.storage.protection import squatted_part

TEMPORARY: Final = ".raft-actors-writing-"
LEFTOVER_AGE_S: Final = 3600.0
"""A temporary file of this age is deleted as a crashed writer's. If the writer is still alive, its write fails."""

_NFS_DELETED: Final = ".nfs"
"""NFS gives such a name to a deleted file that is still open."""
_FORBIDDEN: Final = (errno.EACCES, errno.EPERM, errno.EROFS)
_FULL: Final = (errno.ENOSPC, errno.EDQUOT)
_NO_LINKS: Final = (errno.EPERM, errno.ENOTSUP, errno.ENOSYS)


class Folder:
    """The blocking calls of a folder bucket. As in a data directory, only the Unix owner can access the files."""

    deletes_singly = False

    def __init__(self, path: str, *, must_exist: bool, is_read_only: bool = False, any_owner: bool = False) -> None:
        self.uri = expanded_path(path)
        if "$" in self.uri or not os.path.isabs(self.uri):
            raise BucketError(
                f"the folder {path} does not expand to an absolute path on this node: set the environment variables "
                "that it uses on every node"
            )
        self._root = Path(self.uri)
        self._must_exist, self._is_read_only, self._any_owner = must_exist, is_read_only, any_owner
        self._made: set[Path] = set()  # the root and its parents, if this object created them

    def create(self, name: str, data: bytes) -> bool:
        path = self._root / name
        with self._checked_call(), self._written_beside(path, data) as temporary:
            try:
                os.link(temporary, path)
            except FileExistsError:
                return False
            except OSError as rejection:
                if rejection.errno in _NO_LINKS:
                    raise BucketUnsupported(
                        f"{self.uri} has no hard links, which create-if-absent needs: use another file system, or the "
                        "bucket's own URI if this is a mounted bucket"
                    ) from None
                raise
        return True

    def put(self, name: str, data: bytes) -> None:
        path = self._root / name
        with self._checked_call(), self._written_beside(path, data) as temporary:
            os.rename(temporary, path)

    def get(self, name: str) -> bytes | None:
        path = self._root / name
        with self._checked_call():
            with suppress(FileNotFoundError):
                return path.read_bytes()
            _revalidate(path)
            with suppress(FileNotFoundError):
                return path.read_bytes()
            self._check_root()
            return None

    def list(self, folder: str, start_after: str) -> Sequence[Listed]:
        with self._checked_call():
            _revalidate(self._root / folder)
            found = [*self._walk(self._root / folder, start_after)]
            self._check_root()
            return found

    def delete(self, names: Sequence[str]) -> None:
        paths = [self._root / name for name in names]
        with self._checked_call():
            for path in paths:
                path.unlink(missing_ok=True)
            for folder in {path.parent for path in paths}:
                with suppress(FileNotFoundError):
                    _sync(folder)
                self._prune(folder)
            self._check_root()

    @contextmanager
    def _written_beside(self, path: Path, data: bytes) -> Iterator[Path]:
        """Yields a synced temporary file, which the `with` block links or renames to `path`. Then syncs the folder."""
        temporary = _temporary_in(path.parent)
        try:
            with open(self._open_new(temporary), "wb") as file:
                file.write(data)
                file.flush()
                sync(file.fileno())
            yield temporary
        finally:
            with suppress(OSError):  # a later listing removes it
                temporary.unlink()
        with suppress(FileNotFoundError):  # the object is deleted already, and its folder too
            _sync(path.parent)
        self._check_root()

    def _open_new(self, path: Path) -> int:
        for _ in range(10):  # another process may prune the empty folder between the two steps
            with suppress(FileNotFoundError):
                return _open_exclusively(path)
            self._check_root()
            with suppress(FileNotFoundError):
                self._make(path.parent)
        return _open_exclusively(path)

    def _make(self, folder: Path) -> None:
        """Creates the folder and its missing parents, the outermost first, and syncs each new name."""
        missing = [*takewhile(lambda each: not each.exists(), (folder, *folder.parents))]
        for each in reversed(missing):
            with suppress(FileExistsError):
                each.mkdir(0o700)
                if self._root not in each.parents:
                    self._made.add(each)
            self._reject_squatters()  # another user may have been the first to create the name
            _sync(each.parent)

    def _prune(self, folder: Path) -> None:
        """Removes empty folders. The root and its parents are removed only if this object created them."""
        with suppress(OSError):
            while self._root in folder.parents or folder in self._made:
                folder.rmdir()
                folder = folder.parent

    def _walk(self, folder: Path, start_after: str) -> Iterator[Listed]:
        """Yields the objects below `folder`, and deletes the temporary files that crashed writers have left."""
        try:
            now_s = None if self._is_read_only else _refresh(folder)
            entries = [*os.scandir(folder)]
            if now_s is not None:
                _sync(folder)  # a writer may have died before syncing, and listed objects must be durable
        except FileNotFoundError:
            return
        for entry in entries:
            name = entry.path.removeprefix(f"{self._root}/")
            if name < start_after and not start_after.startswith(f"{name}/"):
                continue  # but the folder that contains `start_after` is entered: it may hold later names
            if entry.is_dir(follow_symlinks=False):
                yield from self._walk(Path(entry.path), start_after)
                continue
            try:
                status = entry.stat()
            except FileNotFoundError:
                continue
            if not entry.name.startswith((TEMPORARY, _NFS_DELETED)):
                yield Listed(name, status.st_size, status.st_mtime)
            elif entry.name.startswith(TEMPORARY) and now_s is not None and now_s - status.st_mtime > LEFTOVER_AGE_S:
                with suppress(OSError):
                    os.unlink(entry.path)

    def _check_root(self) -> None:
        if self._must_exist and not self._root.is_dir():
            raise BucketError(f"the folder {self.uri} does not exist: mount its file system, or correct the path")

    def _reject_squatters(self) -> None:
        """Any user can create /tmp/archives before we do, and so decide what a start restores, pickles included."""
        if not self._any_owner and (squatted := squatted_part(Files(), self.uri)):
            raise FolderSquatted(
                f"{squatted}, who could replace the archive at {self.uri}, and any user could have created it: give a "
                f"folder whose path belongs to user {os.geteuid()} or to root, such as '~/archives', or a team's "
                "folder whose parent is not world-writable; if the archive is yours, move it there, and start once "
                "with archive=kv.ArchiveConfig(detach=True) (--detach-archive)"
            )

    @contextmanager
    def _checked_call(self) -> Iterator[None]:
        """Checks the folder's owners before and after a call, and turns an `OSError` into a `BucketError`."""
        try:
            self._reject_squatters()
            yield
            self._reject_squatters()
        except OSError as failure:
            raise _named(self.uri, failure) from None


def _named(uri: str, failure: OSError) -> BucketError:
    cause = failure.strerror
    if failure.errno in _FORBIDDEN:
        return BucketForbidden(
            f"access to {uri} was denied ({cause}): let Ray's user on every node read and write there"
        )
    if failure.errno in _FULL:
        return BucketFull(f"{uri} is full ({cause}): free some space, or raise the quota")
    if failure.errno in (errno.ENOTDIR, errno.EISDIR, errno.ELOOP, errno.ENAMETOOLONG):
        return BucketError(f"{uri} cannot be used as a folder of objects ({cause}): correct the path")
    return BucketUnreachable(f"access to {uri} failed ({cause}): check its file system and its mount")


def _temporary_in(folder: Path) -> Path:
    return folder / f"{TEMPORARY}{secrets.token_hex(8)}"


def _open_exclusively(path: Path) -> int:
    return os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)


def _sync(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync(descriptor)
    except OSError as failure:
        if failure.errno != errno.EINVAL:  # some network file systems have no such call: their server syncs names
            raise
    finally:
        os.close(descriptor)


def _revalidate(path: Path) -> None:
    """Reopens the path's folders, because an NFS client caches the absence of a name until its folder is reopened."""
    for folder in reversed(path.parents):
        with suppress(OSError):
            os.close(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))


def _refresh(folder: Path) -> float | None:
    """Creates and removes a file, so that a network file system drops its cached listing of the folder.

    Returns the file server's time. Returns None if no file can be created, because listing must also work for a
    read-only user and on a full disk.
    """
    temporary = _temporary_in(folder)
    try:
        descriptor = _open_exclusively(temporary)
    except OSError as rejection:
        if rejection.errno in (*_FORBIDDEN, *_FULL):
            return None
        raise
    try:
        return os.fstat(descriptor).st_mtime
    finally:
        os.close(descriptor)
        temporary.unlink(missing_ok=True)
