"""Writes the files of a run and of its analysis: with mode 0600, and never through a link.

For example, a run from another person may hold a link `report.html` that points to `~/.bashrc`. The report then
replaces the link, and leaves its target alone.
"""

from __future__ import annotations

import os
import secrets
import weakref
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import IO, Any, Final

from raft_actors.common.checks import reject_uri
from raft_actors.errors import RunError

_STREAM_FOLDERS: Final = ("/dev", "/dev/fd")
"""A path in these folders, such as /dev/stdout, is a stream that the user has named, and must not be replaced."""


@contextmanager
def replacing(path: str | Path, mode: str = "wb", *, dir_fd: int | None = None) -> Iterator[IO[Any]]:
    """Yields a new file, which atomically replaces whatever is at `path` if the block succeeds.

    Raises `OSError`, and `ConfigError` for a URI.
    """
    reject_uri("path", path)
    encoding = None if "b" in mode else "utf-8"
    if dir_fd is None and os.path.dirname(os.path.abspath(path)) in _STREAM_FOLDERS:
        with open(path, mode, encoding=encoding) as stream:
            yield stream
        return
    temporary = os.path.join(os.path.dirname(path), f".{secrets.token_hex(8)}.new")
    try:
        with open(temporary, mode.replace("w", "x"), encoding=encoding, opener=partial(_open, dir_fd)) as file:
            yield file
        os.replace(temporary, path, src_dir_fd=dir_fd, dst_dir_fd=dir_fd)
    except OSError as failure:
        if failure.filename != temporary:
            raise
        raise OSError(failure.errno, failure.strerror, os.fspath(path)) from None  # the name that the user knows
    finally:
        with suppress(OSError):
            os.unlink(temporary, dir_fd=dir_fd)


def _open(dir_fd: int | None, path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o600, dir_fd=dir_fd)


class RunDirectory:
    """The directory of a run that is being written, with mode 0700.

    It is opened once. So a user who can write to its parent gains nothing by putting another directory in its place.
    """

    def __init__(self, path: Path) -> None:
        """Creates the directory, or takes an empty one of this user. Raises `RunError` and `OSError`."""
        existed = os.path.lexists(path)
        for folder in reversed((path, *path.parents)):
            if not os.path.lexists(folder):
                folder.mkdir(mode=0o700, exist_ok=True)
        taken = RunError(
            f"{path} is not empty, or is a link, or belongs to another user; give the run a directory of its own"
        )
        if path.is_symlink() or not path.is_dir():
            raise taken
        self._descriptor = _open(None, os.fspath(path), os.O_RDONLY | os.O_DIRECTORY)
        self.close = weakref.finalize(self, os.close, self._descriptor)
        self.close.atexit = False  # an exit handler may still complete the run
        owners = os.geteuid(), path.parent.stat().st_uid  # some mounted file systems give all files one owner
        if os.fstat(self._descriptor).st_uid not in owners or os.listdir(self._descriptor):
            self.close()
            raise taken
        if existed:
            os.fchmod(self._descriptor, 0o700)

    def open(self, name: str, mode: str) -> IO[bytes]:
        return open(name, mode, opener=partial(_open, self._descriptor))

    def replacing(self, name: str, mode: str) -> AbstractContextManager[IO[Any]]:
        return replacing(name, mode, dir_fd=self._descriptor)

    def delete(self, name: str) -> None:
        with suppress(FileNotFoundError):
            os.unlink(name, dir_fd=self._descriptor)
