"""`CheckingObserver`: passes what happens at the members to the safety checks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raft_actors.core.effects import Record
from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.messages import Envelope
from raft_actors.core.types import DirectoryId, LogIndex, MemberId, RequestId, RpcId
from raft_actors.peer.snapshots.files import FileOrder, FileOrderResult, FileStep, NameSnapshot, StoreSlice
from raft_actors.protocol.application_messages import ReadAnswer, ReadAt
from raft_actors.protocol.client_messages import Answer, Done, QueryAnswer
from raft_actors.server.applier import Applier
from raft_actors.server.reads import ReadLease
from raft_actors.simulation.observer import Observer, ProcessKind
from raft_actors.storage.interface import Recovered
from tests.simulation.group.checks import Checks


class CheckingObserver(Observer):
    """The observer of a world. The world must also run `Checks.after_event` after each event of a peer."""

    def __init__(self, checks: Checks) -> None:
        self.checks = checks
        self.members: dict[MemberId, Any] = {}
        """Every machine, by its id. The world fills this."""
        self._directories: dict[MemberId, DirectoryId] = {}
        self._files: dict[MemberId, tuple[SnapshotMeta, list[bytes]]] = {}
        """The snapshot file that each member writes, with its contents so far."""
        self._committed: dict[tuple[MemberId, int], int] = {}
        """How many entries were committed when each open read arrived."""
        self._reached: dict[tuple[MemberId, int], set[DirectoryId]] = {}
        """For each open read: its member's directory, and those that have received a request from it since."""

    def process_started(self, member: MemberId, process: ProcessKind) -> None:
        if process == "peer":
            self.checks.started(self.members[member])

    # -- calls --------------------------------------------------------------------------------------------------------

    def rpc_sent(self, member: MemberId, rpc_id: RpcId, envelope: Envelope) -> None:
        self.checks.called(self.members[member], rpc_id, envelope)

    def rpc_ended(self, member: MemberId, rpc_id: RpcId) -> None:
        self.checks.call_ended(self.members[member], rpc_id)

    def request_received(self, member: MemberId, request_id: RequestId, envelope: Envelope) -> None:
        self.checks.received(self.members[member], request_id, envelope)
        for (reader, _), reached in self._reached.items():
            if self._directories[reader] == envelope.directory_id:
                reached.add(self._directories[member])

    def request_answered(self, member: MemberId, request_id: RequestId, envelope: Envelope | None) -> None:
        self.checks.answered(self.members[member], request_id, envelope)

    def read_began(self, member: MemberId, read_id: int) -> None:
        self._committed[member, read_id] = self.checks.committed_count
        self._reached[member, read_id] = {self._directories[member]}

    def read_ended(self, member: MemberId, read_id: int, answer: ReadAnswer | None) -> None:
        committed = self._committed.pop((member, read_id))
        reached = self._reached.pop((member, read_id))
        if isinstance(answer, ReadAt):
            self.count("read confirmed")
            self.checks.read_confirmed(self.members[member], answer.index, committed)
            self.checks.read_reached(self.members[member], reached)
        elif answer is not None:
            self.count("read rejected")

    # -- disks --------------------------------------------------------------------------------------------------------

    def recovered(self, member: MemberId, found: Recovered) -> None:
        self._directories[member] = found.incarnation.directory_id
        self.checks.recovered(found.incarnation.directory_id, found, found.snapshot)

    def wrote(self, member: MemberId, records: Sequence[Record]) -> None:
        self.checks.wrote(self._directories[member], records)

    def compacted(self, member: MemberId, to: LogIndex) -> None:
        self.checks.compacted(self._directories[member], to)
        self.count("log compacted")

    def filed(self, member: MemberId, order: FileOrder, result: FileOrderResult) -> None:
        if isinstance(order, StoreSlice) and result.step is FileStep.WRITTEN:
            if not order.slice_.offset:
                self._files[member] = order.meta, []
            self._files[member][1].append(bytes(order.data))
        elif result.step is FileStep.NAMED:
            self.checks.named(self._directories[member], *self._files[member])
        elif result.why:
            self._maybe_named(member, order)

    def disk_interrupted(self, member: MemberId, records: Sequence[Record], order: FileOrder | None) -> None:
        self.checks.stopped(self.members[member], records)
        self._maybe_named(member, order)
        self._files.pop(member, None)

    def _maybe_named(self, member: MemberId, order: FileOrder | None) -> None:
        if isinstance(order, NameSnapshot) and member in self._files:
            self.checks.maybe_named(self._directories[member], self._files[member][0])

    # -- servers ------------------------------------------------------------------------------------------------------

    def applied(self, member: MemberId) -> None:
        self.checks.after_event(self.members[member])

    def restored(self, member: MemberId) -> None:
        self.count("application restored from a snapshot")
        self.checks.restored(self.members[member])

    def client_answered(self, member: MemberId, batch: bytes | None, answer: Answer | QueryAnswer) -> None:
        server = self.members[member].application
        if type(answer) is Done:
            self.checks.done(answer.index, answer.term, server.link.peer.engine.state.directory_id, server.name)

    def read_lease_answered(self, member: MemberId, applier: Applier, lease: ReadLease) -> None:
        self.checks.read_leases.granted(f"s{member}", applier, lease, self.members[member].clock)
