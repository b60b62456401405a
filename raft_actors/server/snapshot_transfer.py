"""Moves snapshots through Ray between a member's two processes: the server, which has the state, and the Raft peer.

Only the peer has files. snapshot_sender.py decides which *slices* (byte ranges) of the state to give it, and
snapshot_download.py which to read back. This file produces the slices in short steps, so that clients are still served,
and restores in a thread. Slices travel through Ray's object store, or inline if that is full.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterator
from typing import Any, Final

import ray
from ray.exceptions import RayError

from raft_actors.core.types import DirectoryId, MemberId
from raft_actors.network.head import check_head
from raft_actors.network.names import NAMESPACE, peer_name
from raft_actors.network.object_store import GET_TIMEOUT_S, share, shared
from raft_actors.protocol.application_messages import AskSlice, Restore
from raft_actors.protocol.slices import INLINE_BYTES_MAX, SLICE, SLICE_REQUEST, Slice, SliceRequest
from raft_actors.server.applier import Applier
from raft_actors.server.snapshot_download import SLICE_TIMEOUT_S, SnapshotDownload, snapshot_gone
from raft_actors.server.snapshot_sender import SLICE_S_MAX, OutgoingSnapshot, SliceReceiver, SnapshotSender
from raft_actors.server.watchdog import Watchdog

STEP_S: Final = 0.001
"""How long reading a state may block the event loop at a time."""
LOOKUP_S_MAX: Final = 2.0
"""How long the peer's handle is waited for; without it slices go over the socket."""


def read_snapshot(peer: Any, restore: Restore) -> Iterator[memoryview]:
    """Yields the state in a peer's snapshot, in chunks of at most 4 MiB. Blocks, so do not call it on an event loop.

    Raises `SnapshotGone`, or `SnapshotFailed` if nothing arrives for long.
    """
    download = SnapshotDownload(restore, DirectoryId(os.urandom(16)), time.monotonic())
    while not download.is_complete:
        found = _fetch(peer, download.request())
        if found is None:
            time.sleep(download.lost(time.monotonic()))
            continue
        slice_, data = found
        yield from download.arrived(slice_, data)
        download.advance(slice_, time.monotonic())


def _fetch(peer: Any, request: SliceRequest) -> tuple[Slice, memoryview] | None:
    try:
        answer = ray.get(peer.read_snapshot.remote(SLICE_REQUEST.encode(request)), timeout=SLICE_TIMEOUT_S)
    except RayError:
        check_head()  # for a backup: the peer may be lost with the head
        return None
    if answer is None:
        raise snapshot_gone(request)
    head, data = answer
    found = shared(data, GET_TIMEOUT_S)
    return None if found is None else (SLICE.decode(head), found)


class SnapshotTransfer(SnapshotSender):
    """Sends or restores one state at a time. Runs on the server's loop, except for fetching and copying."""

    def __init__(self, group: str, member_id: MemberId) -> None:
        super().__init__(f"store={group} member={member_id}", time.monotonic)
        self._peer_name = peer_name(group, member_id)
        self._peer: Any = None
        self._lookup: asyncio.Future[Any] | None = None
        self.restoring_bytes = 0
        """The bytes that the state machine has taken of the snapshot that it is restoring; 0 without one."""

    def peer_gone(self) -> None:
        """Drop the transfer and the handle: the next peer is a new process, and starts over."""
        super().peer_gone()
        self._peer = None

    async def _next_slice(self, giving: OutgoingSnapshot) -> tuple[Slice, bytes] | None:
        """The slice is shortened if gathering is slow, so that the peer does not time out."""
        begun_s = step_s = time.monotonic()
        while not self._gather(giving):
            now_s = time.monotonic()
            if now_s - begun_s > SLICE_S_MAX and giving.slicer.gathered_bytes:
                break
            if now_s - step_s > STEP_S:
                await asyncio.sleep(now_s - step_s)  # leave half of the loop's time to its callers
                step_s = time.monotonic()
                if self._giving is not giving:
                    return None
        return await asyncio.to_thread(giving.slicer.take, giving.asked.bytes_max)  # copies and checksums megabytes

    def _gather(self, giving: OutgoingSnapshot) -> bool:
        self._slow_calls.begin()
        is_ready = giving.slicer.gather(giving.asked.bytes_max)
        self._slow_calls.end("snapshot")
        return is_ready

    async def _send(self, asked: AskSlice, slice_: Slice, data: bytes, link: SliceReceiver) -> None:
        """Send the slice through the object store if the peer asked for that and the store has free space; else by
        socket."""
        if asked.by_reference and len(data) > INLINE_BYTES_MAX:
            peer = await self._find_peer()
            reference = None if peer is None else await asyncio.to_thread(share, data)
            if peer is not None and reference is not None:
                peer.take_slice.remote(asked.job, SLICE.encode(slice_), reference)
                return
        link.slice(asked.job, slice_, data)

    async def restore(self, restore: Restore, make_applier: Callable[[], Applier], watchdog: Watchdog) -> Applier:
        """Returns a new applier restored from the peer's snapshot. Raises if reading fails; a retry may succeed."""
        peer = await self._find_peer()
        if peer is None:
            raise LookupError(
                "this member's peer actor is not registered in the Ray cluster yet, so its snapshot cannot be read: "
                "the server retries by itself"
            )
        return await asyncio.to_thread(self._restored, make_applier, peer, restore, watchdog)

    def _restored(
        self, make_applier: Callable[[], Applier], peer: Any, restore: Restore, watchdog: Watchdog
    ) -> Applier:
        def counted_chunks() -> Iterator[memoryview]:
            watchdog.forget_thread()  # the wait for a chunk is not the class's time
            for chunk in read_snapshot(peer, restore):
                self.restoring_bytes += len(chunk)
                watchdog.note_progress()
                yield chunk
                watchdog.forget_thread()
            watchdog.note_progress()

        watchdog.note_progress()
        try:
            applier = make_applier()
            applier.restore(counted_chunks())
        finally:
            watchdog.forget_thread()
            self.restoring_bytes = 0
        return applier

    async def meet_peer(self) -> None:
        """Look up the peer before serving clients: its actor class takes a tenth of a second to load."""
        await self._find_peer()

    async def _find_peer(self) -> Any:
        """Returns the peer's handle, or None. One lookup at a time runs in a thread: it may hang without Ray's head."""
        if self._peer is None:
            if self._lookup is None:
                look_up = asyncio.to_thread(ray.get_actor, self._peer_name, namespace=NAMESPACE)
                self._lookup = asyncio.ensure_future(look_up)
            lookup = self._lookup  # another waiting task may clear `_lookup` first
            await asyncio.wait([lookup], timeout=LOOKUP_S_MAX)
            if not lookup.done():
                return None
            if self._lookup is lookup:
                self._lookup = None
            try:
                self._peer = lookup.result()
            except ValueError, RayError:
                return None
        return self._peer
