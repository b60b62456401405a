"""The trace of a simulation: a ring buffer of events, which are formatted only for a failure or a replay."""

from __future__ import annotations

from collections import deque
from typing import Final

from raft_actors.core.events import (
    ChangeRequested,
    CompactionRequested,
    Durable,
    ElectionTimedOut,
    Event,
    HeartbeatDue,
    HelloReceived,
    IncarnationEnded,
    LeaderTimerFired,
    LossDetected,
    Proposed,
    ReadAbandoned,
    ReadRequested,
    ReleaseRequested,
    ReplyReceived,
    RequestFailed,
    RequestReceived,
    SnapshotStored,
    StepDownRequested,
    TransferRequested,
)
from tests.simulation.rig.network import describe, place

KEPT: Final = 200


class Trace:
    """Events in order, each with its time and its process."""

    def __init__(self, kept: int | None = KEPT) -> None:
        """Keeps the last `kept` events, or all if that is None."""
        self._facts: deque[tuple[int, str, str | Event]] = deque(maxlen=kept)
        self.add = self._facts.append
        """(time_us, who, what)."""

    def lines(self) -> list[str]:
        """Returns the formatted events."""
        return [
            f"{at_us / 1e6:10.6f}  {who:<4} {what if isinstance(what, str) else _event(what)}"
            for at_us, who, what in self._facts
        ]


def _event(event: Event) -> str:
    match event:
        case RequestReceived(request_id=request_id, envelope=envelope):
            return f"request {request_id} of {envelope.sender}: {describe(envelope.message)}"
        case ReplyReceived(rpc_id=rpc_id, envelope=envelope):
            return f"reply {rpc_id} of {envelope.sender}: {describe(envelope.message)}"
        case RequestFailed(rpc_id=rpc_id, to=to):
            return f"request {rpc_id} to {to} failed"
        case LossDetected(rpc_id=rpc_id):
            return f"request {rpc_id} seems lost"
        case ElectionTimedOut(timer_id=timer_id):
            return f"election timer {timer_id} fires"
        case HeartbeatDue():
            return "heartbeat due"
        case LeaderTimerFired():
            return "leader timer fires"
        case Durable(seq=seq):
            return f"write {seq} is durable"
        case Proposed(proposal_id=proposal_id, data=data):
            return f"proposal {proposal_id} of {len(data)} B"
        case ReadRequested(read_id=read_id):
            return f"read {read_id}"
        case ReadAbandoned(read_id=read_id):
            return f"read {read_id} abandoned"
        case HelloReceived(sender=sender, incarnation=incarnation):
            return f"hello of {sender}, start {incarnation.start_count}"
        case IncarnationEnded(member_id=member_id, incarnation=incarnation):
            return f"{member_id} is said to have ended, start {incarnation.start_count}"
        case SnapshotStored(snapshot=snapshot):
            return f"snapshot {place(snapshot.last)} is durable"
        case ReleaseRequested():
            return "is asked to release what its snapshot covers"
        case CompactionRequested():
            return "is asked to compact its log"
        case StepDownRequested(why=why):
            return f"is asked to step down: {why}"
        case ChangeRequested(question_id=question_id, change=change, made_for=made_for):
            return f"change {question_id} of configuration {made_for}: {change}"
        case TransferRequested(question_id=question_id, to=to):
            return f"transfer {question_id} to {'the best' if to is None else to.hex()}"
