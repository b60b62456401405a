"""Decides what becomes of a call, from the call and the record of an earlier run. Reads no clock, and changes nothing.

Ray repeats a call after a crash, so a call that arrives may have run before:

    the call's record                           decision
    none                                        `RunMethod`
    none, but one may have been lost            `RejectCall`, with `Interrupted`
    partial, and the method is resumable        `RunMethod`, on the changes that are saved
    an exception that this process has raised   `RunMethod`, because the repeat is Ray's `retry_exceptions`
    any other                                   `ReplayRecord`

A call that was undone in this process, and cannot run again, is rejected too. instance.py carries the decision out.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from raft_actors.kv.durable_actors.errors import Interrupted
from raft_actors.kv.durable_actors.layout import RecordedEnding
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall, BodyEnding, interrupted_stream

RecordLoss: TypeAlias = Literal["expired", "deleted"] | None
"""How the record of an earlier run may have been lost. "expired": the call was sent long ago. "deleted": the call is
the retry of a stream, and a deletion or a copy has replaced the state."""


@dataclass(frozen=True, slots=True)
class RunMethod:
    """Run the user's method."""

    resumes: bool
    """Whether the state holds some changes of this call."""


@dataclass(frozen=True, slots=True)
class ReplayRecord:
    """Answer from the record."""

    record: RecordedEnding


@dataclass(frozen=True, slots=True)
class RejectCall:
    """Raise the error, without running the method."""

    error: Exception
    checks_owner: bool
    """Whether the error depends on the stored state, and so may leave only if this process still owns the state."""


_RUN: Final = RunMethod(resumes=False)


def decide(
    call: ActorCall, record: RecordedEnding | None, loss: RecordLoss, *, has_arguments: bool
) -> RunMethod | ReplayRecord | RejectCall:
    """`has_arguments`: False if an undone run may have changed the arguments, and there is no copy of them."""
    has_task_id = call.id is not None and call.arguments is None
    if record is None and has_task_id and loss == "expired":
        return RejectCall(_too_late(call.name), checks_owner=True)
    if record is None and loss == "deleted" and call.method is not None and not call.method.may_run_again_after_items:
        return RejectCall(interrupted_stream(call.name), checks_owner=True)
    resumes = record is not None and record.kind == "partial" and call.is_resumable
    # Only the process that has raised an exception knows that a repeat is a retry, and does not follow a lost answer.
    if record is not None and not (resumes or (record.was_raised and has_task_id and not call.is_duplicate)):
        return ReplayRecord(record)
    # Without an id, no record could tell whether an undone run has left changes in the store.
    if not has_arguments or (call.id is None and call.earlier_runs.may_have_part):
        return RejectCall(call.error(), checks_owner=False)
    return RunMethod(resumes=True) if resumes else _RUN


def needs_record(call: ActorCall, earlier: RecordedEnding | None, ending: BodyEnding) -> bool:
    """Whether a call that has run gets a record even if it has changed nothing: it has to replace an earlier record, or
    is a `kv.once` call that has returned."""
    has_partial_record = call.items is not None and call.items.is_recorded
    return earlier is not None or has_partial_record or (call.arguments is not None and ending.failure is None)


def _too_late(name: str) -> Interrupted:
    return Interrupted(
        f"this call of {name} was sent so long ago that the record of an earlier attempt may have expired, so it was "
        "not run: read the entity's state before you call again. If the call is new, check that the clocks of the "
        "cluster's nodes agree"
    )
