"""Gives a server's state to its Raft peer, which has the files, for a snapshot.

The peer requests the state in *slices* (byte ranges with checksums), and gives each snapshot a job number. A request
for offset 0 of a new job fixes the state, and replaces any earlier job. The peer then asks for the following offsets,
and asks again if a slice is lost. `export` serves a backup in the same way, but returns each slice to its caller.

`SnapshotSender` reads each slice at once, and sends it over the link. The actor's subclass (snapshot_transfer.py) reads
in short steps, and uses Ray's object store.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final, Protocol

from raft_actors.protocol.application_messages import SNAPSHOT_RAISED, AskSlice, SliceRejected
from raft_actors.protocol.slices import Slice, StateSlicer
from raft_actors.server.applier import Applier, MachineFailed
from raft_actors.server.slow_calls import SlowCalls

LOG: Final = logging.getLogger("raft_actors.application")

SLICE_S_MAX: Final = 1.0
"""A slice that takes longer to gather is sent short."""
IDLE_S_MAX: Final = 30.0
"""A snapshot is released when the peer has requested no slice of it for this long."""


@dataclass(slots=True)
class OutgoingSnapshot:
    """A snapshot that is being sent to the peer."""

    job: int
    slicer: StateSlicer
    asked: AskSlice
    """The latest request. A retry after a timeout may ask for fewer bytes, or for an inline slice."""
    gathering: bool = False
    """Whether a call of `give` is gathering a slice, which will answer the latest request."""


class SliceReceiver(Protocol):
    """Where a slice goes: the peer's link, or a backup's call."""

    def slice(self, job: int, slice_: Slice, data: bytes) -> None: ...

    def reject_slice(self, rejected: SliceRejected) -> None: ...


@dataclass(slots=True)
class _Reply:
    """Keeps the answer to one call of a backup."""

    found: tuple[Slice, bytes] | None = None

    def slice(self, job: int, slice_: Slice, data: bytes) -> None:
        self.found = slice_, data

    def reject_slice(self, rejected: SliceRejected) -> None:
        self.found = None


class SnapshotSender:
    """Sends one state at a time. Runs on the server's event loop."""

    def __init__(self, subject: str, now_s: Callable[[], float]) -> None:
        """`subject` begins each log line, as in "store=jobs member=0"."""
        self._subject = subject
        self._now_s = now_s
        self._giving: OutgoingSnapshot | None = None
        """The snapshot that is being sent, if any. It may be replaced or dropped during any `await`."""
        self._asked_s = 0.0
        """When a slice was last requested or gathered."""
        self._slow_calls = SlowCalls(subject, now_s)
        self._logged: str | None = None
        """The last failure whose traceback was logged. Retries do not log it again."""
        self.machine_error: BaseException | None = None
        """That failure's exception, which a user's class has raised."""

    def peer_gone(self) -> None:
        """Drop the transfer: the next peer is a new process, and starts over."""
        self._giving = None

    @property
    def holds_state(self) -> bool:
        """Whether a snapshot is held for the peer, which keeps data that was deleted since in memory."""
        return self._giving is not None

    def expire(self) -> None:
        """Release a snapshot that the peer no longer asks for. Call this periodically."""
        if self._giving is not None and not self._giving.gathering and self._now_s() - self._asked_s > IDLE_S_MAX:
            self._giving = None

    async def give(self, applier: Applier | None, asked: AskSlice, link: SliceReceiver) -> None:
        """Answer the peer's request for a slice. Several calls may overlap, because the peer repeats a slow request.

        1. Offset 0 of a new job begins a snapshot. Any other request for an unknown job is rejected.
        2. If an earlier call is still gathering a slice, this call only leaves its request for that call to answer.
        3. Otherwise this call gathers the slice, and sends it. It sends nothing if the snapshot was dropped or replaced
           meanwhile, and a rejection if the offset cannot be served.

        An exception from the machine rejects and drops this snapshot, and does not stop the member.
        """
        self._asked_s = self._now_s()
        giving = self._giving
        if asked.offset == 0 and applier is not None and (giving is None or giving.job != asked.job):
            try:
                self._slow_calls.begin()
                slicer = StateSlicer(applier.applied, applier.snapshot(asked.provenance))
                self._slow_calls.end("snapshot")
            except Exception as failure:
                self._reject(asked.job, failure, link)
                return
            giving = self._giving = OutgoingSnapshot(asked.job, slicer, asked)
        if giving is None or giving.job != asked.job:
            link.reject_slice(SliceRejected(job=asked.job, why="the server has no such state"))
            return
        giving.asked = asked
        if giving.gathering:
            return  # the answer is on its way
        giving.gathering = True
        try:
            found = await self._slice(giving)
        except Exception as failure:
            if self._giving is giving:
                self._reject(asked.job, failure, link)
            return
        finally:
            giving.gathering = False
            self._asked_s = self._now_s()  # the machine's time is not the peer's silence
        if self._giving is not giving:
            return  # another job replaced this one, or the peer is gone
        if found is None:
            link.reject_slice(SliceRejected(job=asked.job, why="the server has no such state"))
        else:
            await self._send(giving.asked, *found, link)

    async def export(self, applier: Applier | None, asked: AskSlice) -> tuple[Slice, bytes] | None:
        """Returns a slice for a backup; None if there is none, or another backup is being read."""
        reply = _Reply()
        if self._giving is None or self._giving.job == asked.job:
            await self.give(applier, replace(asked, by_reference=False), reply)
        if reply.found is not None and reply.found[0].ends:
            self._giving = None
        return reply.found

    def _reject(self, job: int, failure: Exception, link: SliceReceiver) -> None:
        self._giving = None
        why = type(failure).__name__  # in the store, the exception's text could show keys and values
        if isinstance(failure, MachineFailed):
            why = f"{SNAPSHOT_RAISED} with {failure}"
            if why != self._logged:
                self._logged, self.machine_error = why, failure.__cause__
                LOG.error("%s %s", self._subject, why, exc_info=self.machine_error)
        link.reject_slice(SliceRejected(job=job, why=f"the state cannot be read: {why}"))

    async def _slice(self, giving: OutgoingSnapshot) -> tuple[Slice, bytes] | None:
        """Returns the requested slice.

        None: the offset is neither in the latest slice nor right after it, or the snapshot was dropped meanwhile.
        """
        found = giving.slicer.again(giving.asked.offset, giving.asked.bytes_max)
        if found is None and giving.asked.offset == giving.slicer.offset:
            return await self._next_slice(giving)
        return found

    async def _next_slice(self, giving: OutgoingSnapshot) -> tuple[Slice, bytes] | None:
        """Reads the next slice from the state machine. None: the snapshot was dropped meanwhile."""
        return giving.slicer.read(giving.asked.bytes_max)

    async def _send(self, asked: AskSlice, slice_: Slice, data: bytes, link: SliceReceiver) -> None:
        link.slice(asked.job, slice_, data)
