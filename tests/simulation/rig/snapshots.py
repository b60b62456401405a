"""Writes, serves and reads the snapshot files of one member of the rig (rig.py), slice by slice."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from raft_actors.clock import Clock
from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.types import DIRECTORY_ID_BYTES, DirectoryId
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.snapshot_files import (
    FileOrder,
    FileStep,
    NameSnapshot,
    SnapshotFileWriter,
    SnapshotSliceReader,
    StoreSlice,
)
from raft_actors.protocol.application_messages import Restore, decode_slice, encode_slice
from raft_actors.protocol.slices import SLICE_REQUEST, SliceRequest, checked
from raft_actors.storage.interface import Storage
from tests.simulation.rig.application import Application
from tests.simulation.sim.checks import Checks

RESTORE_BYTES: Final = 100
"""The slice size for a restore, small enough that a snapshot has several slices."""
GONE: Final = b""
"""The reply to a read of a snapshot that no longer exists."""


class Snapshots:
    """The snapshot reader and writer of one peer process."""

    def __init__(self, storage: Storage, clock: Clock, checks: Checks) -> None:
        self._directory_id = storage.recovered.incarnation.directory_id
        self._clock = clock
        self._checks = checks
        self._writer = SnapshotFileWriter(storage)
        self._reader = SnapshotSliceReader(storage.open_snapshot, clock.now_ms)
        self._unnamed: dict[int, tuple[SnapshotMeta, list[bytes]]] = {}
        """By job: what its file holds so far."""

    def do(self, order: FileOrder) -> Callable[[PeerEngine], None]:
        """Runs one file operation. Returns a function that reports the result to the engine."""
        filed = self._writer.do(order)
        if isinstance(order, StoreSlice) and filed.step is FileStep.WRITTEN:
            self._unnamed.setdefault(order.job, (order.meta, []))[1].append(bytes(order.data))
        elif filed.step is not FileStep.WRITTEN:
            unnamed = self._unnamed.pop(order.job, None)
            if unnamed is not None and isinstance(order, NameSnapshot):
                meta, fragments = unnamed
                if filed.step is FileStep.NAMED:
                    self._checks.named(self._directory_id, meta, fragments)
                else:
                    self._checks.maybe_named(self._directory_id, meta)
        return lambda engine: engine.filed(filed)

    def read(self, data: bytes) -> bytes:
        """Another peer asks for a slice of a snapshot of ours, or our application does."""
        request = SLICE_REQUEST.decode(data)
        found = self._reader.read(request, request.bytes_max)
        return GONE if found is None else encode_slice(*found)

    def fetched(self, job: int, data: bytes | None) -> Callable[[PeerEngine], None]:
        """Returns a function that passes another peer's slice to the engine. `data` is None if the call failed."""
        now_ms = self._clock.now_ms()
        if data is None:
            return lambda engine: engine.snapshots.slice_lost(job, now_ms)
        if data == GONE:
            return lambda engine: engine.snapshots.slice_rejected(job, "the snapshot is gone", now_ms)
        slice_, fragment = decode_slice(data)
        return lambda engine: engine.snapshots.slice_arrived(job, slice_, fragment, now_ms)

    def restored(self, news: Restore) -> Application:
        """A new application, from the snapshot that its peer names."""
        state: list[bytes] = []
        behind, ends = 0, False
        while not ends:
            request = SliceRequest(
                cluster_id=news.cluster_id,
                asker=DirectoryId(bytes(DIRECTORY_ID_BYTES)),
                term=news.term,
                index=news.index,
                offset=behind,
                bytes_max=RESTORE_BYTES,
                by_reference=True,
            )
            slice_, data = decode_slice(self.read(SLICE_REQUEST.encode(request)))
            state += [bytes(fragment) for fragment in checked(slice_, data)]
            behind, ends = slice_.end_offset, slice_.ends
        application = Application(news.settings, state)
        application.cluster_id = news.cluster_id
        return application
