"""An in-memory file system that simulates kills, power cuts, I/O errors, and short reads and writes.

It implements `Files` for one data directory, `/data/member`. Each file has two contents: what a process sees (the page
cache) and what is durable (the "platter"). A `Change` is a write or a name change that is not synced yet. A kill keeps
the page cache. A power cut keeps those changes that the test chooses, in sectors of 512 bytes.

The model is harsher than real file systems: name changes become durable in any order, half of a rename may survive, and
syncing a file does not make its name durable.
"""

from __future__ import annotations

import errno
import os
import random
import stat
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TypeAlias

from raft_actors.storage.files import FileStatus, Space

SECTOR_BYTES = 512
PATH = "/data/member"


class MachineStopped(BaseException):
    """Simulates the death of the process or the machine. The product must not catch it."""


@dataclass(slots=True)
class Inode:
    cache: bytearray = field(default_factory=bytearray)
    platter: bytearray = field(default_factory=bytearray)
    mode: int = stat.S_IFREG | 0o600
    allocated: int = 0
    """Bytes that it occupies without holding data."""


@dataclass(slots=True)
class Change:
    """One thing that is not durable yet: bytes of a file, or a name in the directory."""

    inode: Inode | None
    offset: int = 0
    data: bytes = b""
    name: str = ""
    target: Inode | None = None


Keep: TypeAlias = Callable[[Change], Change | None]
"""Returns the part of a change that survives a power cut."""

Watch: TypeAlias = Callable[[str], None]
"""A callback that runs before each modifying call."""


@dataclass(slots=True)
class Descriptor:
    inode: Inode | None
    """None: the directory."""
    locks: bool = False


class FaultyFiles:
    """`Files` with faults. `stop_at` and `fail_at` select a modifying call by its number.

    Read-only calls are numbered separately, for `fail_read_at`.
    """

    def __init__(self, *, seed: int = 1) -> None:
        self.rng = random.Random(seed)
        self.exists = False
        self.cached_names: dict[str, Inode] = {}
        self.platter_names: dict[str, Inode] = {}
        self.changes: list[Change] = []
        self.writing: Change | None = None
        """The write that is about to happen while `watch` runs."""
        self.descriptors: dict[int, Descriptor] = {}
        self.next_descriptor = 3
        self.calls: list[str] = []
        self.read_calls = 0
        self.watch: Watch | None = None
        self.on_failure: Callable[[], None] | None = None
        """A callback for each call that fails."""
        self.stop_at: int | None = None
        self.fail_at: int | None = None
        self.fail_for_ever = False
        """All calls from `fail_at` on fail, until the process ends."""
        self.fail_read_at: int | None = None
        self.error = errno.EIO
        self.failed_sync: Keep = nothing
        """Chooses the changes that a failed sync still makes durable."""
        self.short_writes = False
        self.short_reads = False
        self.space_left = Space(free=1 << 40, total=1 << 40)
        self.counts_files = False
        self.foreign_bytes = 0
        """The space that other programs use on a disk with a `limit`."""

    # -- faults

    def _call(self, what: str) -> None:
        if self.watch is not None:
            self.watch(what)
        number = len(self.calls)
        self.calls.append(what)
        if number == self.stop_at:
            raise MachineStopped(f"call {number}, {what}")
        if self.fail_at is not None and (number == self.fail_at or (self.fail_for_ever and number > self.fail_at)):
            self._fail()

    def _read_call(self) -> None:
        number, self.read_calls = self.read_calls, self.read_calls + 1
        if number == self.fail_read_at:
            self._fail()

    def _fail(self) -> None:
        if self.on_failure is not None:
            self.on_failure()
        raise OSError(self.error, os.strerror(self.error))

    def kill(self) -> None:
        """Simulates SIGKILL: drops descriptors, locks and pending faults, and keeps the page cache."""
        self.descriptors.clear()
        self.writing = None
        self.stop_at = self.fail_at = self.fail_read_at = None
        self.calls, self.read_calls = [], 0

    def power_cut(self, keep: Keep) -> None:
        """Makes the part of each change that `keep` returns durable, in order, and discards the page cache."""
        for change in self.changes:
            kept = keep(change)
            if kept is not None:
                self._to_platter(kept)
        self.changes = []
        self.cached_names = dict(self.platter_names)
        for inode in self.cached_names.values():
            inode.cache = bytearray(inode.platter)
        self.kill()

    def copy(self) -> FaultyFiles:
        """Returns a copy with the same files, changes and descriptors, but without pending faults or callbacks.

        The copy's random generator gets a new seed, because a generator's state is too large to copy at every call.
        """
        inodes: dict[int, Inode] = {}

        def twin_of(inode: Inode) -> Inode:
            twin = inodes.get(id(inode))
            if twin is None:
                twin = inodes[id(inode)] = Inode(inode.cache[:], inode.platter[:], inode.mode)
            return twin

        def maybe(inode: Inode | None) -> Inode | None:
            return None if inode is None else twin_of(inode)

        def twin_change(change: Change) -> Change:
            return Change(maybe(change.inode), change.offset, change.data, change.name, maybe(change.target))

        twin = FaultyFiles(seed=self.rng.getrandbits(32))
        twin.exists = self.exists
        twin.cached_names = {name: twin_of(inode) for name, inode in self.cached_names.items()}
        twin.platter_names = {name: twin_of(inode) for name, inode in self.platter_names.items()}
        twin.changes = list(map(twin_change, self.changes))
        twin.writing = None if self.writing is None else twin_change(self.writing)
        twin.descriptors = {
            number: Descriptor(maybe(each.inode), each.locks) for number, each in self.descriptors.items()
        }
        twin.next_descriptor = self.next_descriptor
        twin.calls = list(self.calls)
        twin.short_writes, twin.short_reads = self.short_writes, self.short_reads
        return twin

    def on_platter(self) -> tuple[tuple[str, bytes], ...]:
        """What is durable now: names and bytes, to tell two images apart."""
        return tuple(sorted((name, bytes(inode.platter)) for name, inode in self.platter_names.items()))

    def _to_platter(self, change: Change) -> None:
        if change.inode is None:
            if change.target is None:
                self.platter_names.pop(change.name, None)
            else:
                self.platter_names[change.name] = change.target
            return
        platter = change.inode.platter
        if len(platter) < change.offset + len(change.data):
            platter.extend(bytes(change.offset + len(change.data) - len(platter)))
        platter[change.offset : change.offset + len(change.data)] = change.data

    # -- Files

    def user(self) -> int:
        return 0

    def process(self) -> int:
        return 4711

    def random_bytes(self, count: int) -> bytes:
        return self.rng.randbytes(count)

    def real_path(self, path: str) -> str:
        return path

    def lstat(self, path: str) -> FileStatus:
        if (path == PATH and not self.exists) or path.startswith(f"{PATH}."):
            raise FileNotFoundError(errno.ENOENT, path)
        return FileStatus(mode=stat.S_IFDIR | 0o700, uid=0, size=0, identity=(1, 1), links=2)

    def make_directory(self, path: str) -> None:
        assert path == PATH
        self.exists = True

    def open_directory(self, path: str) -> int:
        return self._descriptor(Descriptor(inode=None))

    def _descriptor(self, opened: Descriptor) -> int:
        self.next_descriptor += 1
        self.descriptors[self.next_descriptor] = opened
        return self.next_descriptor

    def open(self, directory: int, name: str, flags: int) -> int:
        assert directory in self.descriptors
        inode = self.cached_names.get(name)
        if inode is not None and flags & os.O_EXCL:
            raise FileExistsError(errno.EEXIST, name)
        if inode is None:
            if not flags & os.O_CREAT:
                raise FileNotFoundError(errno.ENOENT, name)
            self._call(f"create {name}")
            inode = self.cached_names[name] = Inode()
            self.changes.append(Change(inode=None, name=name, target=inode))
        return self._descriptor(Descriptor(inode=inode))

    def close(self, descriptor: int) -> None:
        del self.descriptors[descriptor]

    def fstat(self, descriptor: int) -> FileStatus:
        self._read_call()
        inode = self.descriptors[descriptor].inode
        if inode is None:
            return FileStatus(mode=stat.S_IFDIR | 0o700, uid=0, size=0, identity=(1, 1), links=2)
        return self._status(inode)

    def stat(self, directory: int, name: str) -> FileStatus:
        self._read_call()
        if name not in self.cached_names:
            raise FileNotFoundError(errno.ENOENT, name)
        return self._status(self.cached_names[name])

    def _status(self, inode: Inode) -> FileStatus:
        links = sum(1 for each in self.cached_names.values() if each is inode)
        return FileStatus(mode=inode.mode, uid=0, size=len(inode.cache), identity=(1, id(inode)), links=links)

    def change_mode(self, descriptor: int, mode: int) -> None:
        self._file(descriptor).mode = stat.S_IFREG | mode

    def filesystem_type(self, descriptor: int) -> str:
        return "ext4"

    def space(self, descriptor: int) -> Space:
        self._read_call()
        return Space(free=self.free_bytes, total=self.space_left.total)

    @property
    def free_bytes(self) -> int:
        """A file occupies space until it has neither a name nor a descriptor."""
        if not self.counts_files:
            return self.space_left.free
        inodes = (*self.cached_names.values(), *(each.inode for each in self.descriptors.values()))
        used = {id(inode): len(inode.cache) + inode.allocated for inode in inodes if inode is not None}
        return max(0, self.space_left.total - self.foreign_bytes - sum(used.values()))

    def limit(self, total_bytes: int) -> None:
        """From now on the disk has this size, and rejects what does not fit."""
        self.counts_files, self.space_left = True, Space(free=0, total=total_bytes)

    def fill(self) -> None:
        """Another program takes all that is free."""
        self.foreign_bytes += self.free_bytes

    def _require_space(self, size_bytes: int) -> None:
        if self.counts_files and size_bytes > self.free_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def open_unnamed(self, directory: int) -> int:
        return self._descriptor(Descriptor(inode=Inode()))

    def allocate(self, descriptor: int, size: int) -> None:
        self._require_space(size - self._file(descriptor).allocated)
        self._file(descriptor).allocated = size

    def truncate(self, descriptor: int, size: int) -> None:
        inode = self._file(descriptor)
        assert not self._status(inode).links, "only the reserve and a deleted segment are truncated"
        inode.cache.clear()
        inode.allocated = size

    def list_names(self, directory: int) -> list[str]:
        self._read_call()
        names = list(self.cached_names)
        self.rng.shuffle(names)
        return names

    def _file(self, descriptor: int) -> Inode:
        inode = self.descriptors[descriptor].inode
        assert inode is not None
        return inode

    def read(self, descriptor: int, size: int, offset: int) -> bytes:
        self._read_call()
        if self.short_reads and size > 1:
            size = self.rng.randrange(1, size)
        return bytes(self._file(descriptor).cache[offset : offset + size])

    def write(self, descriptor: int, data: bytes | memoryview, offset: int) -> int:
        inode = self._file(descriptor)
        count = len(data) if not self.short_writes or len(data) == 1 else self.rng.randrange(1, len(data))
        if self.counts_files:  # as a kernel does: a short write first, and the error with the next call
            self._require_space(offset + 1 - len(inode.cache))
            count = min(count, len(inode.cache) - offset + self.free_bytes)
        self.writing = Change(inode=inode, offset=offset, data=bytes(data))
        try:
            self._call("write")
        except OSError:
            count = count // 2  # a failed write may leave a part of its data
            raise
        finally:
            self.write_part(count)
        return count

    def write_part(self, count: int) -> None:
        """Ends the current write after its first `count` bytes have reached the page cache."""
        write, self.writing = self.writing, None
        assert write is not None, "no write is under way"
        assert write.inode is not None, "a write is to a file"
        part, cache = write.data[:count], write.inode.cache
        self.changes.append(Change(inode=write.inode, offset=write.offset, data=part))
        if len(cache) < write.offset + count:
            cache.extend(bytes(write.offset + count - len(cache)))
        cache[write.offset : write.offset + count] = part

    def sync_data(self, descriptor: int) -> None:
        inode = self.descriptors[descriptor].inode
        try:
            self._call("sync directory" if inode is None else "sync")
        except OSError:
            # The kernel marks the pages clean: they are still read, never written, and the next sync says ok.
            self._persist(inode, self.failed_sync)
            raise
        self._persist(inode, everything)

    def _persist(self, inode: Inode | None, keep: Keep) -> None:
        """Makes what `keep` returns of a file's or the directory's changes durable, and drops the rest."""
        for kept in filter(None, (keep(change) for change in self.changes if change.inode is inode)):
            self._to_platter(kept)
        self.changes = [change for change in self.changes if change.inode is not inode]

    def sync(self, descriptor: int) -> None:
        self.sync_data(descriptor)

    def rename(self, directory: int, old: str, new: str) -> None:
        self._call(f"rename {new}")
        inode = self.cached_names.pop(old)
        self.cached_names[new] = inode
        self.changes.append(Change(inode=None, name=new, target=inode))
        self.changes.append(Change(inode=None, name=old, target=None))

    def link(self, directory: int, old: str, new: str) -> None:
        assert new not in self.cached_names, f"{new} exists"
        self._call(f"link {new}")
        inode = self.cached_names[new] = self.cached_names[old]
        self.changes.append(Change(inode=None, name=new, target=inode))

    def unlink(self, directory: int, name: str) -> None:
        if name not in self.cached_names:
            raise FileNotFoundError(errno.ENOENT, name)
        self._call(f"unlink {name}")
        del self.cached_names[name]
        self.changes.append(Change(inode=None, name=name, target=None))

    def lock(self, descriptor: int) -> bool:
        inode = self.descriptors[descriptor].inode
        if any(other.locks and other.inode is inode for other in self.descriptors.values()):
            return False
        self.descriptors[descriptor].locks = True
        return True


# -- what a power cut keeps -----------------------------------------------------------------------------------------


def nothing(change: Change) -> Change | None:
    """Keeps no unsynced change."""
    return None


def everything(change: Change) -> Change | None:
    """Keeps every unsynced change."""
    return change


def first(count: int) -> Keep:
    """Keeps the first `count` changes."""
    left = count

    def keep(change: Change) -> Change | None:
        nonlocal left
        left -= 1
        return change if left >= 0 else None

    return keep


def only_sizes(change: Change) -> Change | None:
    """Keeps names and file sizes, but zeroes the written bytes."""
    if change.inode is None:
        return change
    return Change(inode=change.inode, offset=change.offset, data=bytes(len(change.data)))


def some(rng: random.Random) -> Keep:
    """Keeps random changes, and random sectors of a write. Other sectors keep their old bytes, or are zero."""

    def keep(change: Change) -> Change | None:
        if change.inode is None:
            return change if rng.random() < 0.5 else None
        old = change.inode.platter[change.offset : change.offset + len(change.data)].ljust(len(change.data), b"\0")
        data = bytearray(old)
        at = 0
        while at < len(data):
            end = min(len(data), ((change.offset + at) // SECTOR_BYTES + 1) * SECTOR_BYTES - change.offset)
            if rng.random() < 0.5:
                data[at:end] = change.data[at:end]
            at = end
        size = len(data) if rng.random() < 0.7 else rng.randrange(len(data) + 1)
        return Change(inode=change.inode, offset=change.offset, data=bytes(data[:size]))

    return keep
