"""The storage interface and its durability guarantees.

A member's Raft peer stores its log, term, vote and snapshots through `Storage`; wal.py implements it with files. A
*write group* is the records that share one fsync. A *synced mark* is a record which says that all before it was synced,
so that recovery can distinguish a torn write from damage. The *genesis* is the log's record at index 0.

tests/unit/storage/contract.py checks every implementation for these guarantees:

1. `open` locks the directory, recovers, makes the start counter durable, and leaves nothing of what it returns
   dependent on the page cache: whatever recovery kept after the last synced mark is written again and synced first.
2. `write` is one write group: when it returns, its records and everything before are durable. After a crash a group is
   there as a whole or not at all. If it raises, nothing is promised any more and every later call raises too.
   It raises, too, if the directory was renamed or replaced: a start would not find it. A directory or a last log file
   that was deleted under it is written again before it returns (both for files only).
3. Recovery returns exactly what was written and synced, or a prefix of the groups that were not; or it raises
   `LogDamaged`. It never returns changed data, and it never drops a group that a synced mark says was synced.
   It joins the log to the newest good snapshot: a log that ends below it, or differs there, is reset.
4. `mark_synced` durably records that the last group was synced. Calling it twice writes once.
5. Once `SnapshotWriter.commit` returns, the snapshot is durable and complete. Before that, or if it raises, the
   snapshot is either absent or complete. `compact` discards only what a durable snapshot covers.
6. `close` releases the lock and may be called again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Protocol, TypeAlias

from raft_actors.core.effects import HardState, Record
from raft_actors.core.entries import Entry, Genesis, SnapshotMeta
from raft_actors.core.types import EntryId, Incarnation, LogIndex, MemberId


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovered:
    """The content of a data directory when it was opened."""

    incarnation: Incarnation
    """The directory's id and this start's number, both durable."""
    genesis: Genesis | None
    """None: an empty directory, the peer is `uninitialised`."""
    hard_state: HardState
    base: EntryId
    """The entry before the first one in `entries`: the genesis, or one that `snapshot` covers."""
    entries: tuple[Entry, ...]
    """The log, consecutive from `base` on."""
    snapshot: SnapshotMeta | None
    """The newest snapshot that is whole. The log holds its last entry, or begins there."""
    torn_bytes: int
    """Bytes of an unacknowledged tail that were dropped; 0 after a clean end."""
    damaged_snapshots: tuple[str, ...]
    """A sentence for each newer snapshot that is damaged; the log was enough without them."""

    @property
    def last(self) -> EntryId:
        """The log's last entry."""
        return self.entries[-1].id if self.entries else self.base


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskUsage:
    """One measurement of a member's disk."""

    path: str
    """The data directory."""
    free_bytes: int
    """What this member can still write, its reserve included."""
    total_bytes: int
    log_bytes: int
    snapshot_bytes: int
    """Size of the newest snapshot's file."""
    older_bytes: int
    """Size of the snapshots before it."""
    unfinished_bytes: int
    """Size of the snapshot that is being written."""


class SnapshotSink(Protocol):
    """A snapshot that is being written."""

    def write(self, chunk: bytes | memoryview) -> None:
        """Write the next chunk of the state, 1 byte to 4 MiB. Raises `SnapshotFailed`."""

    def commit(self) -> None:
        """Make the snapshot durable; it becomes the newest snapshot. Raises `SnapshotFailed`."""

    def abandon(self) -> None:
        """Discard the snapshot if it is unfinished. Safe to call repeatedly, and after any other call."""


class SnapshotSource(Protocol):
    """A snapshot that is being read; later ones do not disturb it."""

    @property
    def meta(self) -> SnapshotMeta:
        """Position, time and configuration that the snapshot stands for."""

    def chunks(self) -> Iterator[bytes]:
        """The state, in the fragments in which it was written. Raises `SnapshotDamaged`, or OSError from the disk."""

    def close(self) -> None:
        """Closes it. Call it once, after the last read."""


class Storage(Protocol):
    """A durable log with term, vote and genesis in it, and snapshots beside it.

    One thread at a time uses it, except for snapshots: one other thread may write them, and any thread may read them.

    To use a *persister* of your own, pass its class as `storage=` to every start. docs/examples/persister.py has one on
    SQLite. It must follow these rules:

    - **Sync before a method returns**, and make each `write` atomic. The member votes and acknowledges as soon as it
      returns.
    - **Create the folder `path`, and keep the data there.** The group finds a member's node by it, `delete_data=True`
      deletes it, and the fault `wipe` empties it. The member's umask is 077.
    - **Leave the member's files alone:** `PERSISTER`, `PERSISTER_ERROR`, `PERSISTER_GENESIS`, `STOPPED`, `STARTS`,
      `COPY` and `DEPOSED`. The member also locks the folder.
    - **Release everything in `close`.** The library may open and close the persister in another process, to inspect the
      data before the member starts.
    - **Choose a lasting format.** A later release may not load pickles of the library's objects.
    - **Archives and recoveries need the default persister.** You can save a backup, which restores to the default.

    Nobody knows what a failed write has left on disk, so it is never repeated. Errors are logged, and `group.status()`
    shows the latest for five minutes. If the persister raises:

    - While it writes a snapshot: the member takes another one later.
    - While it opens or reads a snapshot: the member takes a new one. If it needs the unreadable one to restore its
      state, its peer actor restarts.
    - `OSError` or `StorageFailed` in `write`, `write_genesis`, `mark_synced` or `compact`: the peer's process exits.
      Ray restarts it, and it opens the persister again.
    - `OSError` or `StorageFailed` in its constructor: the peer tries again, with pauses of up to 4 s.
    - Another error in those four methods or the constructor: the member stops until you run `raft-kv restart-member`,
      because a bug would recur. So raise `StorageFailed` for transient errors.
    - In `measure` or `log_bytes`, or a snapshot's `abandon` or `close`: the member continues.
    - In `close`: `kill` and `shutdown` raise `PeerFailed`.
    """

    @property
    def recovered(self) -> Recovered:
        """The state that `open` found. Later writes do not change it, except that the first releases its entries."""

    @property
    def log_bytes(self) -> int:
        """Bytes of all log files now."""

    def measure(self) -> DiskUsage | None:
        """Refill the reserve and measure the disk; None if there is none, or it cannot be measured now."""

    def write_genesis(self, genesis: Genesis) -> None:
        """Make the genesis durable, once per directory. A second, different one is an AssertionError."""

    def write(self, records: Sequence[Record]) -> None:
        """Make one write group durable. Raises `StorageFailed`; never returns before the sync did."""

    def mark_synced(self) -> None:
        """Durably record that the last group was synced, unless that is recorded already. Raises `StorageFailed`."""

    def begin_snapshot(self, meta: SnapshotMeta) -> SnapshotSink:
        """Begin a snapshot newer than all others, in any thread, one at a time. Raises `SnapshotFailed`."""

    def open_snapshot(self, index: LogIndex) -> SnapshotSource:
        """Read the snapshot of this index, in any thread. Raises `SnapshotDamaged`; when it is gone, `SnapshotGone`.

        Also raises the errors of `open` for a foreign or incompatible file, and OSError from the disk.
        """

    def compact(self, to: LogIndex) -> None:
        """Forget entries up to and including `to`, the index of a durable snapshot, and the snapshots before that one.

        Raises `StorageFailed`.
        """

    def close(self) -> None:
        """Abandon any unfinished snapshot, `mark_synced`, release the lock, close the files. Safe to call again."""


Reading: TypeAlias = Callable[[], AbstractContextManager[object]]
"""Encloses the reading of the log and the snapshot at a start. Any other long wait counts as a stuck disk."""


class OpenStorage(Protocol):
    """A factory that opens one member's storage on the member's node, like `FileStorage.open`.

    Raises `StorageError`. The peer tries again if another process holds the directory, or if the disk has failed.
    """

    def __call__(
        self, path: str, *, group: str, member_id: MemberId, segment_bytes_max: int, allow_unsafe_data_dir: bool
    ) -> Storage: ...
