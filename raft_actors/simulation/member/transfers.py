"""The transfer of snapshot slices between a simulated peer, its server and other peers."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeAlias

from raft_actors.core.types import MemberId
from raft_actors.peer.snapshots.manager import SnapshotManager
from raft_actors.protocol.application_messages import AskSlice, SliceRejected, decode_slice, encode_slice
from raft_actors.protocol.slices import SLICE_REQUEST, Slice, SliceRequest
from raft_actors.simulation.member.surroundings import BaseMember, PeerCall
from raft_actors.simulation.observer import SnapshotStep
from raft_actors.simulation.timeline import SimulatedProcess

GONE: Final = b""
"""The reply to a request for a snapshot that no longer exists."""

FoundSlice: TypeAlias = tuple[Slice, bytes]


class SliceTransfers:
    """The slice transfers of one peer process."""

    def __init__(self, member: BaseMember, process: SimulatedProcess, snapshots: SnapshotManager) -> None:
        self._member = member
        self._world = member.world
        self._process = process
        self._snapshots = snapshots
        self._lost_job: int | None = None
        """The job whose last slice was lost."""

    def report_request(self, job: int) -> None:
        """Tells the observer that this job asks for a slice."""
        self._step(SnapshotStep.ASKED)
        if self._lost_job == job:
            self._world.observer.count("slice lost and asked for again")
        self._lost_job = None

    def given(self, asked: AskSlice, given: FoundSlice | SliceRejected) -> None:
        """Handles the server's answer."""
        if isinstance(given, SliceRejected):
            self._rejected(given.job, given.why)
        elif asked.by_reference and self._world.loses_a_reference():
            self._lost(asked.job)
        else:
            self._arrived(asked.job, *given)

    def ask_peer(self, to: MemberId, job: int, request: SliceRequest) -> None:
        """Fetches a slice of another peer's snapshot."""
        self.report_request(job)
        world = self._world
        callee = world.callee(self._process, to)
        source = callee.engine

        def ended(content: Any) -> None:
            if content is None and (source is None or callee.engine is not source):
                world.observer.count("transfer's source died")
            if content is None:
                self._lost_job = job
                self._snapshots.call_failed(job, request, self._member.clock.now_ms())
            elif request.by_reference and world.loses_a_reference():
                self._lost(job)
            elif content == GONE:
                self._rejected(job, "the snapshot is gone")
            else:
                slice_, data = world.decoded(decode_slice, content)
                if slice_.ends:
                    self._step(SnapshotStep.FETCHED)
                self._arrived(job, slice_, data)

        call = PeerCall(self._process, "read_snapshot", ended, self._member.member_id, callee)
        world.network.request(call, world.encoded(SLICE_REQUEST.encode, request))

    def serve(self, call: PeerCall, content: Any, read_slice: Callable[[SliceRequest], FoundSlice | None]) -> None:
        """Answers another peer's request for a slice."""
        world = self._world
        found = read_slice(world.decoded(SLICE_REQUEST.decode, content))
        world.network.reply(call, GONE if found is None else world.encoded(lambda each: encode_slice(*each), found))
        self._step(SnapshotStep.SERVED)

    def _step(self, step: SnapshotStep) -> None:
        self._world.observer.snapshot_step(self._member.member_id, step)

    def _lost(self, job: int) -> None:
        self._lost_job = job
        self._snapshots.slice_lost(job, self._member.clock.now_ms())

    def _rejected(self, job: int, why: str) -> None:
        self._snapshots.slice_rejected(job, why, self._member.clock.now_ms())

    def _arrived(self, job: int, slice_: Slice, data: bytes | memoryview) -> None:
        self._snapshots.slice_arrived(job, slice_, memoryview(data), self._member.clock.now_ms())
