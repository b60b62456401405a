"""Decides whether a durable actor's call runs, is answered from the record of an earlier run, or is rejected.

Ray repeats a call after a crash, so a call that arrives may have run before:

    the call's record                           decision
    none                                        `RunMethod`
    none, but one may have been lost            `RejectCall`, with `Interrupted`
    partial, and the method is resumable        `RunMethod`, on the changes that are saved
    an exception that this process has raised   `RunMethod`, because the repeat is Ray's `retry_exceptions`
    any other                                   `ReplayRecord`

A *partial* record says that a commit holds some of the call's changes, and that the call had not ended by then. A
*resumable* method has `@kv.resumable`, the user's permission to run it again on such changes. A *stream* is a call of a
generator method. A `kv.once` call takes its id from one of its arguments, and not from Ray's task.

A failed commit can also undo a call within one process, and the call then runs again. Such a call is rejected instead
if its arguments were not copied, or if it has no id and a commit may hold some of its changes.

`needs_record` makes a second decision, after the method has run: whether a call without changes gets a record.

The functions read no clock, and change nothing. instance.py carries their decisions out.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final, Literal, TypeAlias

from raft_actors.addons.durable_actors.records import RecordedEnding
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.call_errors import interrupted_stream
from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.kv.errors import Interrupted

RecordLoss: TypeAlias = Literal["expired", "deleted"] | None
"""How the record of an earlier run may have been lost.

- "expired": the call of an entity was first sent so long ago that its record may have expired, or a deletion of the
  entity has removed that record.
- "deleted": the call is Ray's retry of a stream, and a deletion or a copy has replaced the state with its records.
- None: there is no sign of a loss."""


@dataclass(frozen=True, slots=True)
class RunMethod:
    """Run the user's method."""

    resumes: bool
    """Whether an earlier run of this `kv.resumable` call has left some of its changes in the state."""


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
    """Applies the table at the top of this file.

    `has_arguments`: False if an undone run may have changed the arguments, and there is no copy of them."""
    resumes = False
    if record is not None:
        resumes = record.kind == "partial" and call.is_resumable
        if not resumes and not _retries_an_exception(call, record):
            return ReplayRecord(record)
    elif loss == "expired":
        return RejectCall(may_have_run(call.name), checks_owner=True)
    elif loss == "deleted" and call.method is not None and not call.method.may_run_again_after_items:
        # The caller may have items of the earlier run, and a second run might yield other ones.
        return RejectCall(interrupted_stream(call.name), checks_owner=True)

    # Without an id, no record could tell whether an undone run has left changes in the store.
    may_have_unrecorded_part = call.id is None and call.earlier_runs.may_have_part
    if not has_arguments or may_have_unrecorded_part:
        return RejectCall(call.error(), checks_owner=False)  # that error says what is left of the undone run
    return RunMethod(resumes=True) if resumes else _RUN


def _retries_an_exception(call: ActorCall, record: RecordedEnding) -> bool:
    """Whether this repeat comes from Ray's `retry_exceptions`, and so has to run although it has a record."""
    if not record.was_raised:
        return False  # this process has raised no exception for the call, whose answer a crash may have lost
    if call.is_duplicate:
        return False  # the repeat arrived while the first run was open, and so is no reaction to the exception
    # Ray's task id is shared only by retries. But the user chooses the id of a `kv.once` call, and may use it again.
    is_once_call = call.once_fingerprint is not None
    return call.id is not None and not is_once_call


def needs_record(call: ActorCall, earlier: RecordedEnding | None, ending: BodyEnding) -> bool:
    """Whether a call that has run gets a record even if it has changed nothing. There are three such cases:

    - The call's id has a record of an `earlier` run, which has to be replaced.
    - The call is a stream that wrote a partial record before its first item, which has to be replaced too.
    - The call is a `kv.once` call that has returned, and so must never run again."""
    has_partial_record = call.stream is not None and call.stream.has_partial_record
    is_returned_once_call = call.once_fingerprint is not None and ending.failure is None
    return earlier is not None or has_partial_record or is_returned_once_call


def may_have_run(name: str) -> Interrupted:
    """Returns the error of a call whose record has "expired"."""
    return Interrupted(
        f"an earlier attempt of this call of {name} may have taken effect, before the entity was deleted or so long "
        "ago that its record may have expired, so the call was not run: read the entity's state before you call "
        "again. A new call looks the same if it has waited nine minutes for a slow argument, such as a task's "
        "ObjectRef: then use ray.wait on that argument before the call. Otherwise check that the nodes' clocks agree"
    )
