"""Decides whether a member may make its directory again after a move, and recognises the copy that was moved away.

A start looks for the data at the member's path, so a running member makes its directory again there (lost_files.py).
The moved copy has the same directory id, but lacks the later votes and writes, so no member may ever open it. The file
LOCATION tells the two apart:

    {"directory_id": "9f...", "path": "/data/prod/0", "recreations": 1, "is_outdated": false}

After a rename, the member still has the copy open, and sets `is_outdated` there before the new directory takes the
path. A move to another file system makes a copy that the member cannot reach. That copy is outdated if the directory at
its `path` has the same id and more `recreations`.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from raft_actors.errors import StorageError
from raft_actors.network.names import shell_command
from raft_actors.storage.directory import QUARANTINE_SUFFIX, RECREATING_SUFFIX, DataDirectory, exists, read_text
from raft_actors.storage.files import READ, Files, closed_after

LOCATION: Final = "LOCATION"


class DirectoryLocation(NamedTuple):
    """The content of the LOCATION file."""

    directory_id: str
    path: str
    """Where a member last ran on this directory."""
    recreations: int = 0
    """How often a member has made the directory again."""
    is_outdated: bool = False

    def encode(self) -> bytes:
        return json.dumps(self._asdict()).encode()

    def is_older_than(self, other: DirectoryLocation | None) -> bool:
        return other is not None and other.directory_id == self.directory_id and self.recreations < other.recreations


def _decode(content: str | bytes) -> DirectoryLocation | None:
    with suppress(ValueError, TypeError, KeyError, OverflowError, RecursionError):
        fields = json.loads(content)
        return DirectoryLocation(
            str(fields["directory_id"]), str(fields["path"]), int(fields["recreations"]), bool(fields["is_outdated"])
        )
    return None


def _read_location(files: Files, path: str) -> DirectoryLocation | None:
    """Returns None unless `path` is a directory with a readable LOCATION of our user."""
    with suppress(OSError, StorageError, ValueError):
        return _decode(read_text(files, path, LOCATION) or "")
    return None


def why_outdated(files: Files, path: str) -> str | None:
    """If the directory is a copy that was moved away from a running member, returns a message with what to do."""
    found = _read_location(files, path)
    if found is None or not (found.is_outdated or found.is_older_than(_read_location(files, found.path))):
        return None
    return (
        f"data directory {path} is outdated: its member continued in a new directory at {found.path} after this one "
        "was moved or copied, so use that directory; if it is lost, and the other members are a majority, replace "
        f"the member ({shell_command(None, 'member replace')}); to go back to this copy and lose the later writes, "
        f"delete {os.path.join(path, LOCATION)}, and recover from this member ({shell_command(None, 'recover')})"
    )


class Moves:
    """The moves of one open data directory. For the thread that writes the log."""

    def __init__(self, directory: DataDirectory, content: bytes) -> None:
        """`content` is that of the directory's LOCATION, or empty."""
        self._directory, self._files = directory, directory.files
        recreations = found.recreations if (found := _decode(content)) else 0
        self.location = DirectoryLocation(directory.identity.directory_id.hex(), directory.path, recreations)
        """What LOCATION should say."""
        self._was_quarantined = False
        """Stays set, because the quarantined directory may be moved or deleted while its member still runs."""
        self._is_recreating = False
        """Whether `recreate` has begun, but has not succeeded."""
        self.shared: set[str] = set()
        """The files that are hard links to those of the moved copy, where a chown or a shred would reach them."""

    def obstacle(self) -> str | None:
        """Returns why the directory, which is not at its path, must not be made again there. Raises OSError."""
        directory, path = self._directory, self._directory.path
        is_deleted = not self._files.list_names(directory.descriptor)
        self._was_quarantined = self._was_quarantined or (not is_deleted and self._is_quarantined())
        if self._was_quarantined:
            return "it was quarantined, so this member is no longer in use"
        backup = f"or save a backup ({shell_command(None, 'snapshot save')}), before the next write"
        if not is_deleted and not self._is_mounted():
            return f"its disk is no longer mounted at {path}, so mount it there again, {backup}"
        if exists(self._files, path) and not self._is_older_copy_at_path():  # it may be a successor's
            return f"another directory has taken the path {path}, so move that one away, {backup}"
        return None

    def _is_quarantined(self) -> bool:
        """A quarantine is a rename too, and must stop this very member. Only the new name tells the two apart."""
        files, descriptor = self._files, self._directory.descriptor
        prefix = os.path.basename(self._directory.path) + QUARANTINE_SUFFIX
        with closed_after(files, files.open(descriptor, os.pardir, READ)) as parent:
            for name in files.list_names(parent):
                with suppress(FileNotFoundError):
                    if (
                        name.startswith(prefix)
                        and files.stat(parent, name).identity == files.fstat(descriptor).identity
                    ):
                        return True
        return False

    def _is_mounted(self) -> bool:
        """A lazily unmounted disk looks renamed, but a new directory would be on the disk below the mount point."""
        files, descriptor, path = self._files, self._directory.descriptor, Path(self._directory.path)
        nearest = next(str(each) for each in (path, *path.parents) if exists(files, str(each)))
        top, up = files.fstat(descriptor).identity, os.pardir
        if files.lstat(files.real_path(nearest)).identity[0] != top[0]:
            return False
        # A bind mount may be of the same device. Once it is unmounted, ".." no longer leads to the root.
        while (above := files.stat(descriptor, up).identity) != top:
            top, up = above, os.path.join(up, os.pardir)
        return top == files.lstat("/").identity

    def _is_older_copy_at_path(self) -> bool:
        """Whether somebody has put a moved copy back in place of the directory that has succeeded it."""
        found = _read_location(self._files, self._directory.path)
        return found is not None and found.is_older_than(self.location)

    def recreate(self, contents: dict[str, bytes]) -> None:
        """Makes the directory again, with these files and a new LOCATION. Raises as `DataDirectory.recreate` does."""
        new = self.location._replace(recreations=self.location.recreations + 1)
        self._is_recreating = True
        self.shared = set(self._directory.recreate({**contents, LOCATION: new.encode()}, self._retire_copies))
        self.location, self._is_recreating = new, False

    def cancel_recreation(self) -> None:
        """Undoes an unfinished `recreate`, because the directory is back at its path. Raises OSError."""
        if self._is_recreating:
            directory = self._directory
            if (found := _read_location(self._files, directory.path)) and found.is_outdated:
                self._files.close(directory.replace(LOCATION, [self.location.encode()]))
            shutil.rmtree(directory.path + RECREATING_SUFFIX, ignore_errors=True)
            self._is_recreating = False

    def _retire_copies(self) -> None:
        directory, files, path = self._directory, self._files, self._directory.path
        if self._is_older_copy_at_path():
            name = os.path.basename(path)
            with closed_after(files, files.open_directory(os.path.dirname(path))) as parent:
                files.rename(parent, name, f"{name}{QUARANTINE_SUFFIX}-{files.random_bytes(8).hex()}")
        if files.list_names(directory.descriptor) and not exists(files, path):  # else deleted, or moved back in time
            files.close(directory.replace(LOCATION, [self.location._replace(is_outdated=True).encode()]))
