"""Answers the requests for *slices* (byte ranges) of a peer's snapshot files, from other peers and its server."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from raft_actors.common.clock import Clock
from raft_actors.config import RaftConfig
from raft_actors.core.entries import Genesis
from raft_actors.core.types import LogIndex
from raft_actors.errors import SnapshotGone, StorageError, StorageFailed
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.snapshots.files import SnapshotSliceReader
from raft_actors.protocol.slices import INLINE_BYTES_MAX, Slice, SliceRequest
from raft_actors.storage.interface import SnapshotSource, Storage

Submit: TypeAlias = Callable[[Callable[[PeerEngine], None]], object]


class SliceServer:
    """Reads in the caller's thread, and leaves to the engine thread what follows from a bad file."""

    def __init__(
        self,
        storage: Storage,
        genesis: Genesis,
        config: RaftConfig,
        clock: Clock,
        *,
        queue_job: Submit,
        failed: Callable[[str, StorageFailed], object],
    ) -> None:
        """`queue_job` runs a job on the engine thread. `failed` ends the process."""
        self._storage = storage
        self._cluster_id = genesis.cluster_id
        self._bytes_max = config.snapshot_slice_bytes_max
        self._queue_job = queue_job
        self._failed = failed
        self.reader = SnapshotSliceReader(self._open, clock.now_ms)

    def read(self, request: SliceRequest) -> tuple[Slice, bytes] | None:
        """Returns the slice; None without that snapshot.

        An unreadable file is replaced from the server's memory. If the server needs the file itself, the
        process ends, and the restart recovers from the previous snapshot.
        """
        if request.cluster_id != self._cluster_id:
            self._queue_job(lambda engine: engine.dropped.update(["foreign_cluster"]))
            return None
        bytes_max = self._bytes_max if request.by_reference else INLINE_BYTES_MAX
        try:
            return self.reader.read(request, max(1, min(request.bytes_max, bytes_max)))
        except (StorageError, OSError) as damage:
            self._queue_job(partial(self._renew_or_fail, request, str(damage)))
            return None

    def check(self, index: LogIndex) -> str | None:
        """Returns why this snapshot cannot be opened, and has it renewed. None if it can."""
        try:
            self._storage.open_snapshot(index).close()
        except (StorageError, OSError) as damage:
            why = "its file is gone" if isinstance(damage, SnapshotGone) else str(damage)
            self._queue_job(lambda engine: engine.snapshots.unreadable(index, why))
            return f"its snapshot of index {index} cannot be read ({why})"
        return None

    def _open(self, index: LogIndex) -> SnapshotSource:
        """A missing file is normal once a newer snapshot has replaced it. The newest snapshot's file is renewed."""
        try:
            return self._storage.open_snapshot(index)
        except SnapshotGone:
            self._queue_job(lambda engine: engine.snapshots.unreadable(index, "its file is gone"))
            raise

    def _renew_or_fail(self, request: SliceRequest, why: str, engine: PeerEngine) -> None:
        if not engine.renew_unreadable_snapshot(request.index, request.asker, why):
            self._failed(why, StorageFailed(why))
