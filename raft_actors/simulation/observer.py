"""`Observer`: learns what happens inside a simulation. A recorder is an observer, and so are the safety checks."""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Literal, TypeAlias

from raft_actors.core.effects import Record
from raft_actors.core.messages import Envelope
from raft_actors.core.types import LogIndex, MemberId, RequestId, RpcId
from raft_actors.peer.snapshots.files import FileOrder, FileOrderResult
from raft_actors.protocol.application_messages import ReadAnswer
from raft_actors.recording.calls import UNRECORDED, CallRecord
from raft_actors.recording.recorder import Recorder
from raft_actors.storage.interface import Recovered

ProcessKind: TypeAlias = Literal["peer", "server"]


class SnapshotStep(Enum):
    """What has just happened to a snapshot at a member."""

    ASKED = "a slice was asked for"
    FETCHED = "the last slice of another peer's came"
    WRITTEN = "a slice is in the file"
    ORDERED = "the name was ordered"
    NAMED = "the file got its name"
    COMPACTING = "a compaction is under way"
    COMPACTED = "the log was compacted"
    SERVED = "another peer read a slice here"
    RESTORING = "its application read a slice"


class ObservedCall:
    """Reports a call's outcome once: when the call ends, or as soon as no answer can arrive any more."""

    def __init__(self, record: CallRecord = UNRECORDED) -> None:
        self.record = record
        self.copies = 1
        """How often the request arrives. Each copy gets its own reply, so one lost reply does not decide the call."""
        self._failures_us: list[int] = []

    def ended(self, outcome: str, in_ms: float = 0) -> None:
        record, self.record = self.record, UNRECORDED
        record(outcome, in_ms)

    def lost(self, now_us: int, delay_us: int) -> None:
        """Notes that the request or a reply is lost, which the caller finds out after `delay_us`."""
        self._failures_us.append(now_us + delay_us)
        if len(self._failures_us) >= self.copies:
            self.ended("dropped", (min(self._failures_us) - now_us) / 1000)


class Observer:
    """Ignores everything. A subclass overrides the methods that it needs, and must not change the simulation.

    An observer learns of a write or a message before the member's engine does.
    """

    @property
    def recorder(self) -> Recorder | None:
        """Takes the rows that the members' engines record themselves."""
        return None

    # -- processes ----------------------------------------------------------------------------------------------------

    def process_started(self, member: MemberId, process: ProcessKind) -> None:
        """A process has started, for the first time or again."""

    def process_ended(self, member: MemberId, process: ProcessKind) -> None:
        """A process has ended."""

    def event_reported(self, member: MemberId, kind: str, details: dict[str, object]) -> None:
        """An engine reports an event for the recording, such as a new role or a snapshot."""

    def failed(self, member: MemberId, why: str) -> None:
        """An engine has decided to stop its member."""

    # -- calls --------------------------------------------------------------------------------------------------------

    def call_began(self, src: int | str, dst: MemberId, method: str, data: bytes, operations: int) -> CallRecord:
        """A peer or a client calls a member. The result gets one outcome, unless the caller dies first."""
        return UNRECORDED

    def rpc_sent(self, member: MemberId, rpc_id: RpcId, envelope: Envelope) -> None:
        """A peer sends a Raft request."""

    def rpc_ended(self, member: MemberId, rpc_id: RpcId) -> None:
        """A peer's Raft request was answered, or has failed."""

    def request_received(self, member: MemberId, request_id: RequestId, envelope: Envelope) -> None:
        """A Raft request has reached a peer."""

    def request_answered(self, member: MemberId, request_id: RequestId, envelope: Envelope | None) -> None:
        """A peer answers a Raft request, or with None lets the call fail."""

    def read_began(self, member: MemberId, read_id: int) -> None:
        """A peer is asked for a read index or a read lease."""

    def read_ended(self, member: MemberId, read_id: int, answer: ReadAnswer | None) -> None:
        """A peer has answered a read, or with None has abandoned it."""

    # -- disks --------------------------------------------------------------------------------------------------------

    def recovered(self, member: MemberId, found: Recovered) -> None:
        """A starting peer has read its disk."""

    def wrote(self, member: MemberId, records: Sequence[Record]) -> None:
        """A write group is durable."""

    def compacted(self, member: MemberId, to: LogIndex) -> None:
        """The entries up to `to` were deleted from the log."""

    def filed(self, member: MemberId, order: FileOrder, result: FileOrderResult) -> None:
        """An operation on a snapshot file has ended."""

    def disk_interrupted(self, member: MemberId, records: Sequence[Record], order: FileOrder | None) -> None:
        """A peer ends during this write group and this operation on a snapshot file."""

    # -- servers ------------------------------------------------------------------------------------------------------

    def applied(self, member: MemberId) -> None:
        """A server has applied entries."""

    def restored(self, member: MemberId) -> None:
        """A server has replaced its state by a snapshot."""

    # -- coverage -----------------------------------------------------------------------------------------------------

    def snapshot_step(self, member: MemberId, step: SnapshotStep) -> None:
        """A snapshot is one step further."""

    def count(self, situation: str) -> None:
        """A rare situation has occurred."""
