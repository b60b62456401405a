"""The transfer of snapshot slices between a simulated peer, its application and other peers.

A slice that is passed by reference may be lost from the object store.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, TypeAlias

from raft_actors.core.types import MemberId
from raft_actors.protocol.application_messages import AskSlice, SliceRejected, decode_slice, encode_slice
from raft_actors.protocol.slices import SLICE_REQUEST, Slice, SliceRequest
from tests.simulation.group.steps import Step
from tests.simulation.group.world import Call

if TYPE_CHECKING:
    from tests.simulation.group.peer import PeerProcess

GONE: Final = b""
"""The reply to a request for a snapshot that no longer exists."""

Found: TypeAlias = tuple[Slice, bytes]


class Transfers:
    """The slice transfers of one peer process."""

    def __init__(self, process: PeerProcess) -> None:
        self._process = process
        self._member = process.member
        self._world = process.world
        self._lost: int | None = None
        """The job whose last slice was lost."""

    def ask_application(self, asked: AskSlice) -> None:
        """Implements `Ports.ask_application`."""
        link = self._process.link
        if link is not None:
            self._asks(asked.job)
            link.ask_slice(asked)

    def given(self, asked: AskSlice, given: Found | SliceRejected) -> None:
        """Handles the application's answer."""
        if isinstance(given, SliceRejected):
            self._rejected(given.job, given.why)
        elif asked.by_reference and self._world.loses_a_reference():
            self._loses(asked.job)
        else:
            self._arrived(asked.job, *given)

    def ask_peer(self, to: MemberId, job: int, request: SliceRequest) -> None:
        """Implements `Ports.ask_peer`."""
        self._asks(job)
        world = self._world
        callee = world.callee(self._process, to)
        source = callee.peer

        def ended(content: Any) -> None:
            if content is None and (callee.peer is None or callee.peer is not source):
                world.count("transfer's source died")
            if content is None or (request.by_reference and world.loses_a_reference()):
                self._loses(job)
            elif content == GONE:
                self._rejected(job, "the snapshot is gone")
            else:
                slice_, data = world.decoded(decode_slice, content)
                if slice_.ends:
                    world.snapshot_step(Step.FETCHED, self._member)
                self._arrived(job, slice_, data)

        call = Call(self._process, callee, "read_snapshot", ended)
        world.network.request(call, world.encoded(SLICE_REQUEST.encode, request))

    def serve(self, call: Call, content: Any) -> None:
        """Answers another peer's request for a slice."""
        world = self._world
        found = self._process.read_slice(world.decoded(SLICE_REQUEST.decode, content))
        world.network.reply(call, GONE if found is None else world.encoded(lambda each: encode_slice(*each), found))
        world.snapshot_step(Step.SERVED, self._member)

    def _asks(self, job: int) -> None:
        self._world.snapshot_step(Step.ASKED, self._member)
        if self._lost == job:
            self._world.count("slice lost and asked for again")
        self._lost = None

    def _loses(self, job: int) -> None:
        self._lost = job
        self._process.engine.snapshots.slice_lost(job, self._member.clock.now_ms())

    def _rejected(self, job: int, why: str) -> None:
        self._process.engine.snapshots.slice_rejected(job, why, self._member.clock.now_ms())

    def _arrived(self, job: int, slice_: Slice, data: bytes) -> None:
        self._process.engine.snapshots.slice_arrived(job, slice_, memoryview(data), self._member.clock.now_ms())
