"""The application of one member in the rig (rig.py): the real `ApplicationHost`, called directly
instead of by socket.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from raft_actors.application.host import ApplicationHost, ApplicationStopped
from raft_actors.application.settings import decode_settings
from raft_actors.kv.server.machine import KVMachine
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.feed import ApplyCall
from raft_actors.protocol.application_messages import (
    APPLY_ANSWER,
    ASK_SLICE,
    ATTACH,
    ATTACH_ANSWER,
    TERM_LOST,
    AskSlice,
    Attach,
    AttachAnswer,
    ClusterId,
    Epoch,
    SliceRejected,
    TermLost,
    decode_apply,
    encode_apply,
)
from raft_actors.protocol.client_messages import Answer, QueryAnswer
from raft_actors.protocol.slices import Slice, StateSlicer
from tests.support.application.builders import Journal


class SliceGiver:
    """Serves the application's state to the peer in slices, for one snapshot job at a time."""

    def __init__(self) -> None:
        self._job = 0
        self._slicer: StateSlicer | None = None

    def give(self, host: ApplicationHost, asked: AskSlice) -> tuple[Slice, bytes] | SliceRejected:
        """Returns the requested slice. The first request of a job captures the current state."""
        if asked.offset == 0 and asked.job > self._job:
            try:
                self._slicer = StateSlicer(host.applied, host.snapshot(asked.provenance))
            except ApplicationStopped as stopped:
                return SliceRejected(job=asked.job, why=str(stopped))
            self._job = asked.job
        if asked.job != self._job or self._slicer is None:
            return SliceRejected(job=asked.job, why="this application has no such state under way")
        found = self._slicer.again(asked.offset, asked.bytes_max)
        if found is None and asked.offset == self._slicer.offset:
            found = self._slicer.read(asked.bytes_max)
        return found or SliceRejected(job=asked.job, why=f"the slice at {asked.offset} was given before")


class Application:
    """A real `ApplicationHost` whose state machine is a `Journal` of the commands."""

    def __init__(self, settings: bytes, state: Iterable[bytes] | None = None) -> None:
        """`state` is a snapshot to start from, or None for an empty state."""
        self.journal = Journal()
        decoded = decode_settings(settings)
        self.store = KVMachine.from_settings(decoded.machine) if decoded.machine else None
        """Takes the journal's place if the settings are those of a store."""
        self.host = ApplicationHost(self.journal if self.store is None else self.store, decoded.sessions)
        self.slices = SliceGiver()
        if state is not None:
            self.host.restore(map(memoryview, state))
        self.cluster_id: ClusterId | None = None
        self.answers: dict[int, Answer] = {}
        self.query_answers: dict[int, QueryAnswer] = {}
        self.ticket_count = 0

    def attach(self, engine: PeerEngine, epoch: Epoch) -> AttachAnswer:
        """Attaches to the peer, and returns the peer's answer."""
        self.slices = SliceGiver()  # jobs are numbered again by each process of the peer
        request = Attach(
            epoch=epoch,
            cluster_id=self.cluster_id,
            applied_index=self.host.applied_index,
            checkpoints=self.host.checkpoints(),
            provenance=self.host.provenance,
        )
        return ATTACH_ANSWER.decode(ATTACH_ANSWER.encode(engine.attach(ATTACH.decode(ATTACH.encode(request)))))

    def work(self, call: ApplyCall | TermLost | AskSlice, now_ms: int) -> Callable[[PeerEngine], None] | None:
        """Handles one call from the peer. Returns a function that reports the result to the engine."""
        match call:
            case TermLost():
                self.host.term_lost(TERM_LOST.decode(TERM_LOST.encode(call)))
                self.take_answers()
                return None
            case AskSlice():
                return self._give(ASK_SLICE.decode(ASK_SLICE.encode(call)), now_ms)
        try:
            data = b"".join(encode_apply(call.epoch, call.first_index, call.entries, call.proposals))
            answer = self.host.apply(decode_apply(data))
        except ApplicationStopped:
            assert self.host.stopped is not None
            answer = self.host.stopped
        self.take_answers()
        decoded = APPLY_ANSWER.decode(APPLY_ANSWER.encode(answer))
        return lambda engine: engine.applied(call.call_id, decoded)

    def _give(self, asked: AskSlice, now_ms: int) -> Callable[[PeerEngine], None]:
        given = self.slices.give(self.host, asked)
        if isinstance(given, SliceRejected):
            return lambda engine: engine.snapshots.slice_rejected(given.job, given.why, now_ms)
        slice_, data = given
        return lambda engine: engine.snapshots.slice_arrived(asked.job, slice_, memoryview(data), now_ms)

    def take_answers(self) -> None:
        """Collects the host's new answers, by ticket."""
        answers, query_answers = self.host.take_answers()
        for ticket, answer in answers:
            assert ticket not in self.answers, f"ticket {ticket} was answered twice"
            self.answers[ticket] = answer
        self.query_answers.update(query_answers)
