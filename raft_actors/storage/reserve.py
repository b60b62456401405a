"""Disk space that a member holds back, so that it can still write its log when another program fills the disk.

The reserve is a file without a name and without data. Recovery never sees it, and it is free again when the process
ends, which lets the next process start.
"""

from __future__ import annotations

import errno
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from raft_actors.storage.files import Files

RESERVE_BYTES_MAX: Final = 32 * 1024 * 1024
RESERVE_DIVISOR: Final = 16
"""The reserve takes at most 1/16 of the disk."""
SNAPSHOT_LEAVES_DIVISOR: Final = 8
"""A snapshot leaves an eighth of the reserve to the log."""
MARGIN_DIVISOR: Final = 64
"""A refill leaves 1/64 of a reserve free: the file system needs some blocks for its own records."""
STEP_BYTES: Final = 1024
"""The least space that a write frees from the reserve. It is small, because the other program takes any excess."""


def is_full(failure: Exception) -> bool:
    """Whether a call has failed because the disk or the user's quota is full."""
    return isinstance(failure, OSError) and failure.errno in (errno.ENOSPC, errno.EDQUOT)


def reserve_of(total_bytes: int) -> int:
    """Returns the size of the reserve on a disk of this size."""
    return min(RESERVE_BYTES_MAX, total_bytes // RESERVE_DIVISOR)


class Reserve:
    """The reserve of one data directory; empty until `refill`. Thread-safe."""

    def __init__(self, files: Files, directory: int) -> None:
        self._files = files
        self._directory = directory
        self._descriptor: int | None = None
        self.held_bytes = 0
        """The current size of the reserve."""
        self._lock = threading.Lock()

    def refill(self) -> bool:
        """Grows the reserve as far as the disk has free space. Returns False if the disk rejects bytes that it calls
        free, as it does beyond a user's quota. Raises OSError if the disk cannot be measured."""
        with self._lock:
            space = self._files.space(self._directory)
            full_bytes = reserve_of(space.total)
            size_bytes = min(full_bytes, self.held_bytes + space.free - full_bytes // MARGIN_DIVISOR)
            if size_bytes <= self.held_bytes:
                return True
            try:
                if self._descriptor is None:
                    self._descriptor = self._files.open_unnamed(self._directory)
                self._files.allocate(self._descriptor, size_bytes)
            except (AttributeError, OSError) as rejection:  # where Python or the file system lacks a call: no reserve
                self._shrink(self.held_bytes)
                # Any failure other than a lack of space returns True, because the disk may still take writes.
                return not is_full(rejection)
            self.held_bytes = size_bytes
            return True

    def retry_if_full[T](self, write: Callable[[], T], size_bytes: int) -> T:
        """Calls `write`. While it finds the disk full, frees `size_bytes` of the reserve and calls it again.

        `write` must be safe to repeat, so it must not sync: after a failed sync, the next one reports success although
        the data is lost. Raises its OSError.
        """
        while True:
            try:
                return write()
            except OSError as rejection:
                with self._lock:
                    if not is_full(rejection) or not self.held_bytes:
                        raise
                    self._shrink(max(0, self.held_bytes - max(size_bytes, STEP_BYTES)))

    def close(self) -> None:
        with self._lock:
            descriptor, self._descriptor, self.held_bytes = self._descriptor, None, 0
            if descriptor is not None:
                self._files.close(descriptor)

    def _shrink(self, size_bytes: int) -> None:
        self.held_bytes = size_bytes
        if self._descriptor is not None:
            with suppress(OSError):  # the write that needs the space fails then, and says so
                self._files.truncate(self._descriptor, size_bytes)
