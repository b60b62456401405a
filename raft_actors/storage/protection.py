"""Checks that a data directory is a safe place for data: its file system, location, Unix owner and permissions.

directory.py runs these checks whenever a member opens its directory.

A symbolic link or another owner is always rejected. Another user's directory on the path, file systems that lose or
share data, and Ray's session folder are rejected unless `allow_unsafe_data_dir` is set.

Well-meaning programs widen permissions: `chmod -R g+rwX`, or Kubernetes, which does so to a whole volume at each start
of a pod with an `fsGroup`. Other users may then have changed the files, and no checksum detects that
(docs/reference/security.md). Rejecting the directory would not detect it either, and would only force a manual chmod
at each start. So widened permissions are restricted again.
"""

from __future__ import annotations

import logging
import os.path
import re
import stat
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Final

from raft_actors.errors import StorageError
from raft_actors.storage.files import DIRECTORY_MODE, FILE_MODE, READ, Files, FileStatus, closed_after

LOG: Final = logging.getLogger("raft_actors.storage")

_OTHERS: Final = 0o077
"""The permission bits of the file's group and of all other users."""
_REJECTED_FILESYSTEMS: Final = {
    **dict.fromkeys(("tmpfs", "ramfs"), "which forgets everything at a power cut"),
    **dict.fromkeys(("nfs", "smbfs", "cifs", "smb2", "afpfs", "webdav", "ftp", "9p"), "a network file system"),
    **dict.fromkeys(("ceph", "afs", "coda", "lustre", "gpfs", "acfs"), "a distributed file system"),
    **dict.fromkeys(("fuse", "fusefs", "macfuse", "osxfuse"), "whose syncs may not be durable"),
}
"""Types of file systems on Linux and macOS (`Files.filesystem_type`), and what is wrong with each."""
_ROOT: Final = 0
"""The user that may do everything anyway."""
_RAY_SESSION: Final = re.compile(r".*/session_\d{4}-\d\d-\d\d_\d\d-\d\d-\d\d_\d+_\d+(?=/|$)")
"""The folder of a running or an earlier Ray cluster, which Ray names by its start time and process id."""


# -- the location -------------------------------------------------------------------------------------------------


def is_rejected(files: Files, descriptor: int) -> bool:
    """Whether this is on a file system that loses or shares data."""
    return files.filesystem_type(descriptor) in _REJECTED_FILESYSTEMS


def in_ray_session(real_path: str) -> str | None:
    """If the path is in a session folder of Ray, returns a phrase that says so, and why data is not safe there.

    A job with a `working_dir` runs in such a folder, so every relative path and `os.path.abspath("data")` lead there.
    """
    if (found := _RAY_SESSION.match(real_path)) is None:
        return None
    return (
        f"in Ray's session folder {found[0]}, where the next cluster, or a job with changed code, will not find it, "
        "and where Ray may delete it"
    )


def check_location(files: Files, path: str, allow_unsafe: bool) -> bool:
    """Whether the directory exists. Raises `StorageError` for a link, and for a location where data is not safe."""
    existing = path
    while (found := _lstat(files, existing)) is None:
        existing = os.path.dirname(existing)
    if existing == path and stat.S_ISLNK(found.mode):
        raise StorageError(f"data directory {path} is a symbolic link; give the real path as data_dir", path=path)
    if not stat.S_ISDIR(found.mode):
        raise StorageError(f"{existing} is not a directory; move it away or give another data_dir", path=path)
    if not allow_unsafe:
        if where := in_ray_session(path):
            raise StorageError(
                f"data directory {path} is {where}: give a data_dir that lasts, such as '~/.raft_actors', or "
                "allow_unsafe_data_dir=True if losing the store is acceptable",
                path=path,
            )
        _check_ancestors(files, path)
        _check_filesystem(files, path, existing)
    return existing == path


def _check_ancestors(files: Files, path: str) -> None:
    """Rejects a path through another user's directory that is inside a world-writable directory without the sticky bit.

    For example, a volume's root is world-writable. Other users can rename our files there, but not read or change them.
    However, they can create a directory on our path before we do, and then they own it.
    """
    below = os.path.dirname(path)
    while (ancestor := os.path.dirname(below)) != below:
        found, inside = _lstat(files, ancestor), _lstat(files, below)
        is_world_writable = found is not None and found.mode & stat.S_IWOTH and not found.mode & stat.S_ISVTX
        if is_world_writable and inside is not None and inside.uid not in (files.user(), _ROOT):
            raise StorageError(
                f"{below}, above data directory {path}, belongs to user {inside.uid} and is in a world-writable "
                "directory: move it away, or give allow_unsafe_data_dir=True",
                path=path,
            )
        below = ancestor


def _check_filesystem(files: Files, path: str, existing: str) -> None:
    with closed_after(files, files.open_directory(existing)) as descriptor:
        kind = files.filesystem_type(descriptor)
    if (fault := _REJECTED_FILESYSTEMS.get(kind)) is not None:
        raise StorageError(
            f"data directory {path} is on {kind}, {fault}: give a data_dir on a local disk, or "
            "allow_unsafe_data_dir=True if losing acknowledged writes is acceptable",
            path=path,
        )


def _lstat(files: Files, path: str) -> FileStatus | None:
    try:
        return files.lstat(path)
    except FileNotFoundError:
        return None


def make_directories(files: Files, path: str) -> None:
    missing = []
    while _lstat(files, path) is None:
        missing.append(path)
        path = os.path.dirname(path)
    for each in reversed(missing):
        with suppress(FileExistsError):  # another member on this node made the directory of the group meanwhile
            files.make_directory(each)


def sync_ancestors(files: Files, path: str) -> None:
    """Syncs the ancestors, whichever start created them: a name is durable only once its parent is synced."""
    while path != os.path.dirname(path):
        path = os.path.dirname(path)
        if files.lstat(path).uid != files.user():
            return  # not made by us, so it was there before
        with closed_after(files, files.open_directory(path)) as parent:
            files.sync(parent)


# -- owners and modes ---------------------------------------------------------------------------------------------


def check_ours(files: Files, descriptor: int, path: str, right_type: Callable[[int], bool], what: str) -> FileStatus:
    """Status of an open file or directory. Raises `StorageError` unless it has this type and belongs to our user."""
    found = files.fstat(descriptor)
    if not right_type(found.mode):
        raise StorageError(
            f"{path} is not a plain {what}, which a member's data directory requires; move it away", path=path
        )
    if found.uid != files.user():
        raise StorageError(
            f"{path} belongs to user {found.uid} and this process runs as user {files.user()}; give a data_dir that "
            "this user owns",
            path=path,
        )
    return found


def open_file(files: Files, directory: int, path: str, name: str, flags: int) -> int:
    """Descriptor of a plain file of ours in the directory at `path`, whatever its mode. Raises as `check_ours`."""
    descriptor = files.open(directory, name, flags)
    try:
        check_ours(files, descriptor, os.path.join(path, name), stat.S_ISREG, "file")
    except BaseException:
        files.close(descriptor)
        raise
    return descriptor


def is_open_to_others(files: Files, descriptor: int) -> bool:
    """Whether the file's mode grants other users any access."""
    return bool(files.fstat(descriptor).mode & _OTHERS)


def close_to_others(files: Files, directory: int, path: str) -> None:
    """Removes other users' access to our member's directory and all its files. The caller holds the lock.

    Raises `StorageError`, and changes nothing, if another user may have planted an entry: anything but a regular
    file of our user, or a file with a hard link outside this directory, which could be any other file of ours.
    """
    with ExitStack() as opened:
        found: dict[str, tuple[int, FileStatus]] = {}
        for name in files.list_names(directory):
            with suppress(FileNotFoundError):  # the member that has this directory open removes files at any time
                descriptor = open_file(files, directory, path, name, READ)
                opened.callback(files.close, descriptor)
                found[name] = descriptor, files.fstat(descriptor)
        names_here = Counter(status.identity for _, status in found.values())
        for name, (_, status) in found.items():
            if status.links > names_here[status.identity]:
                file = os.path.join(path, name)
                raise StorageError(
                    f"{file} has a hard link outside its directory, which was open to other users: "
                    "replace the file with a copy of itself, so that the link no longer reaches it",
                    path=file,
                )
        too_open = [descriptor for descriptor, status in found.values() if status.mode & _OTHERS]
        old_mode = stat.S_IMODE(files.fstat(directory).mode)
        files.change_mode(directory, DIRECTORY_MODE)
        for descriptor in too_open:
            files.change_mode(descriptor, FILE_MODE)
    LOG.warning(
        "data directory %s was open to other users (mode %o, and %s open files in it) and is closed again; "
        "docs/reference/security.md says when not to trust what they may have written",
        path,
        old_mode,
        len(too_open),
    )
