"""Checks that a data directory is a safe place for data: its file system, location, Unix owner and permissions.

directory.py runs these checks whenever a member opens its directory.

A symbolic link or another owner is always rejected. Another user's folder or link on the path, file systems that lose
or share data, and Ray's session folder are rejected unless `allow_unsafe_data_dir` is set.

Well-meaning programs widen permissions: `chmod -R g+rwX`, or Kubernetes, which does so to a whole volume at each start
of a pod with an `fsGroup`. Other users may then have changed the files, and no checksum detects that
(docs/operations/security.md). Rejecting the directory would not detect it either, and would only force a manual chmod
at each start. So widened permissions are restricted again.

Until then, the Unix group could read and forge the member's data, and a process that has opened a file keeps its access
afterwards.

A world-writable `data_dir`, such as an `emptyDir`, is accepted. Other users cannot read or change the store's directory
in it, but may be able to rename it. A running member then recreates it (lost_files.py), but a stopped one has lost its
data. If that happens to all members, the next start creates an empty store, unless you pass `must_exist=True`. Keep no
old copies of the store's directory there, because another user could rename one into its place.

The owners of a `record_dir`, of a folder as `storage_path` or as a restore's source, and of a backup to restore are
checked less strictly. Another user's part of such a path is rejected only if it is directly in a world-writable folder
such as /tmp. Otherwise a start warns, so a team can share a folder.
"""

from __future__ import annotations

import logging
import os.path
import re
import stat
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

from raft_actors.errors import StorageError
from raft_actors.storage.files import DIRECTORY_MODE, FILE_MODE, READ, Files, FileStatus, closed_after

LOG: Final = logging.getLogger("raft_actors.storage")

_OTHERS: Final = 0o077
"""The permission bits of the file's group and of all other users."""
_REJECTED_FILESYSTEMS: Final = {
    **dict.fromkeys(("tmpfs", "ramfs"), "which forgets everything at a power cut"),
    **dict.fromkeys(("nfs", "smbfs", "cifs", "smb2", "afpfs", "webdav", "ftp", "9p"), "a network file system"),
    **dict.fromkeys(("ncpfs", "prl_fs", "vboxsf", "vmhgfs"), "which a server or a virtual machine's host keeps"),
    **dict.fromkeys(("ceph", "afs", "coda", "lustre", "gpfs", "beegfs", "panfs"), "a distributed file system"),
    **dict.fromkeys(("orangefs", "acfs", "gfs2", "ocfs2", "stornext", "ibrix"), "which several machines share"),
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


def with_real_parent(files: Files, path: str) -> str:
    """Resolves all links but one in the last place, which `check_location` rejects."""
    parent, name = os.path.split(path.rstrip("/"))
    return os.path.join(files.real_path(parent or "."), name)


def check_location(files: Files, path: str, allow_unsafe: bool) -> None:
    """Raises `StorageError` for a link, and for a location where data is not safe. The directory need not exist."""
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
        _check_filesystem(files, path, existing)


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


def make_directories(files: Files, path: str, check: Callable[[], None]) -> None:
    """Creates a directory and its missing parents. Calls `check` before each step and after the last one, because
    another user may have been the first to create a name."""
    for each in _from_the_top(path):
        if _lstat(files, each) is None:
            check()
            with suppress(FileExistsError):  # another member on this node made the directory of the group meanwhile
                files.make_directory(each)
    check()


def _from_the_top(path: str) -> list[str]:
    """Returns ["/", "/a", "/a/b"] for "/a/b"."""
    return [*map(str, reversed(Path(path).parents)), path]


def sync_ancestors(files: Files, path: str) -> None:
    """Syncs the ancestors, whichever start created them: a name is durable only once its parent is synced."""
    while path != os.path.dirname(path):
        path = os.path.dirname(path)
        is_ours = files.lstat(path).uid == files.user()
        if is_ours or os.access(path, os.R_OK | os.W_OK):  # another user's home may hold a folder that we made
            with closed_after(files, files.open_directory(path)) as parent:
                files.sync(parent)
        if not is_ours:
            return  # not made by us, so it was there before


# -- owners and modes ---------------------------------------------------------------------------------------------


def foreign_part(files: Files, path: str) -> str | None:
    """If a folder or link on the way to `path` belongs to another user, returns a phrase that says which.

    That user can rename or replace everything below.
    """
    return next((f"{part} belongs to user {owner}" for part, owner in _foreign_parts(files, path)), None)


def squatted_part(files: Files, path: str) -> str | None:
    """Like `foreign_part`, but only for a name directly in a world-writable folder, which any user could have taken."""
    for part, owner in _foreign_parts(files, path):
        folder = os.path.dirname(os.path.normpath(with_real_parent(files, part)))  # a part may end in ".."
        if files.lstat(folder).mode & stat.S_IWOTH:
            return f"{part} belongs to user {owner}"
    return None


def _foreign_parts(files: Files, path: str) -> Iterator[tuple[str, int]]:
    """Yields each folder or link on the way to `path` whose owner is not trusted, with that owner.

    Root and the owner of "/" can replace anything, and are trusted: inside a user namespace, root's folders may show
    another id. So is the owner of our home, who controls our shell's and our tools' settings. On OpenShift
    that is the image's user, while the process runs under a random id.
    """
    trusted = (files.user(), _ROOT, files.lstat("/").uid)
    for part, found in _parts(files, str(Path(path).absolute())):
        if found.uid not in trusted and found.uid != _home_owner(files):
            yield part, found.uid


def _home_owner(files: Files) -> int | None:
    home = os.path.expanduser("~")
    try:
        return files.lstat(files.real_path(home)).uid if os.path.isabs(home) else None
    except OSError:
        return None


def _parts(files: Files, path: str) -> Iterator[tuple[str, FileStatus]]:
    """Yields each existing folder and link of an absolute path, and those of each link's target."""
    paths, followed = [path], set()
    while paths:
        for part in _from_the_top(paths.pop()):
            try:
                found = files.lstat(part)
            except OSError:  # missing or unreachable, so nothing below can be opened either
                break
            yield part, found
            if stat.S_ISLNK(found.mode):
                folder = files.real_path(os.path.dirname(part))
                if (target := os.path.join(folder, files.read_link(part))) not in followed:  # links can form a cycle
                    followed.add(target)
                    paths.append(target)


def check_owners(files: Files, path: str, allow_unsafe: bool) -> None:
    """Raises `StorageError` if another user could rename or replace the data directory at `path`."""
    if not allow_unsafe and (foreign := foreign_part(files, path)):
        raise StorageError(
            f"{foreign}, who could replace the store's data: give a data_dir whose folders all belong to you or to "
            "root, and move the store's folder there if it has one; or, if you trust that user, give "
            "allow_unsafe_data_dir=True",
            path=path,
        )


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
        "docs/operations/security.md says when not to trust what they may have written",
        path,
        old_mode,
        len(too_open),
    )
