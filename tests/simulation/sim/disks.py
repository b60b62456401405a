"""The disk of a simulated member, with its faults: kills and power cuts during a write, I/O errors and bit flips."""

from __future__ import annotations

import errno
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from raft_actors.core.types import MemberId
from raft_actors.errors import StorageFailed
from raft_actors.storage.interface import Storage
from tests.support.storage.disks import Disks, FaultyDisks
from tests.support.storage.faulty_files import (
    FaultyFiles,
    Keep,
    MachineStopped,
    everything,
    first,
    nothing,
    only_sizes,
    some,
)

CALLS_IN_A_WRITE: Final = 3
"""An injected error hits one of this many next system calls."""
CALLS_IN_A_WORK: Final = 5
"""A crash hits one of this many next system calls. A write makes two, and a new segment or a snapshot more."""
CALLS_IN_AN_OPEN: Final = 12
REJECTIONS: Final = (errno.EIO, errno.ENOSPC)
AMPLE_BYTES: Final = 1 << 40


class Disk:
    """One member's disk, which outlives its processes."""

    def __init__(self, disks: Disks, member_id: MemberId, rng: random.Random) -> None:
        self._disks = disks
        self._files = disks.files(member_id) if isinstance(disks, FaultyDisks) else None
        self._member_id = member_id
        self._rng = rng
        self.storage: Storage | None = None
        self._settled: set[str] = set()
        """The log files before the newest at the last start. All their records are synced."""

    @property
    def is_files(self) -> bool:
        """Whether this is the product's file code: it can tear, reject and be damaged."""
        return self._files is not None

    @property
    def files(self) -> FaultyFiles:
        assert self._files is not None, "a storage in memory has no files"
        return self._files

    def open(self) -> Storage:
        """Opens the storage. Raises its errors, or `MachineStopped` after `stop_while_opening`."""
        self.storage = self._disks.open(self._member_id)
        if self._files is not None:
            self._files.stop_at = None  # the open finished before the crash
            self._settled = set(self._log_names()[:-1])
        return self.storage

    def _log_names(self) -> list[str]:
        assert self._files is not None, "a storage in memory has no files"
        return sorted(name for name in self._files.cached_names if name.startswith("log-"))

    def stop_while_opening(self) -> None:
        """Makes the process crash during the next `open`."""
        if self._files is not None:
            self._files.stop_at = self._rng.randrange(CALLS_IN_AN_OPEN)

    def reject(self) -> None:
        """One of the next system calls fails, once."""
        if self._files is not None:
            self._files.fail_at = len(self._files.calls) + self._rng.randrange(CALLS_IN_A_WRITE)
            self._files.error = self._rng.choice(REJECTIONS)

    def free(self) -> None:
        """Another program deletes the files with which it has filled the disk."""
        self.files.foreign_bytes = 0

    def enlarge(self) -> None:
        """Gives a disk that could fill ample space."""
        self.free()
        self.files.limit(AMPLE_BYTES)

    def end(self, works: Sequence[Callable[[], object]], *, power_cut: bool) -> None:
        """Crashes the process during these operations. Each completes fully, partly or not at all."""
        for work in works:
            self._do_some(work)
        self.storage = None
        if power_cut:
            if isinstance(self._disks, FaultyDisks):
                self._disks.keep = self._draw_keep()
            self._disks.power_cut(self._member_id)
        else:
            self._disks.kill(self._member_id)

    def _do_some(self, work: Callable[[], object]) -> None:
        if self._files is None:
            if self._rng.random() < 0.5:
                work()
            return
        self._files.stop_at = len(self._files.calls) + self._rng.randrange(CALLS_IN_A_WORK)
        with suppress(MachineStopped, StorageFailed):
            work()
        self._files.stop_at = None

    def _draw_keep(self) -> Keep:
        kinds: list[Keep] = [nothing, everything, only_sizes, some(self._rng), first(self._rng.randrange(4))]
        return self._rng.choice(kinds)

    def damage(self) -> str | None:
        """Flips a bit in the oldest log file, if that is in `_settled`. Returns a description, or None.

        Others are left alone: a flip in the last group, before a mark says that it was synced, is beyond what is
        promised (docs/internals/safety.md). A newer file alone says nothing: a start that ended too early leaves
        one, too.
        """
        if self._files is None:
            return None
        names = self._log_names()
        return self._flip(names[0]) if names and names[0] in self._settled else None

    def damage_snapshot(self) -> str | None:
        """Flip a bit in the newest snapshot, while nobody has it open; what was flipped, None: nothing was."""
        if self._files is None:
            return None
        names = sorted(name for name in self._files.cached_names if name.endswith(".snap"))
        return self._flip(names[-1]) if names else None

    def _flip(self, name: str) -> str | None:
        assert self._files is not None, "a storage in memory has no bits"
        inode = self._files.cached_names[name]
        if not inode.cache:
            return None
        offset, bit = self._rng.randrange(len(inode.cache)), 1 << self._rng.randrange(8)
        for data in (inode.cache, inode.platter):
            if offset < len(data):
                data[offset] ^= bit
        return f"{name} byte {offset}"

    def wipe(self) -> None:
        """Everything is gone; the next `open` draws another directory id."""
        self.storage = None
        self._disks.wipe(self._member_id)
        if isinstance(self._disks, FaultyDisks):
            self._files = self._disks.files(self._member_id)
