"""Holds a call's *ending*, its result or exception, from the end of the user's method to the answer.

Suppose that a method appends 2 to `self.jobs`, and returns that list, `[1, 2]`:

1. `BodyEnding.copy` copies the list, because another call may append 3 before the answer is sent.
2. `BodyEnding.record` encodes the copy as the call's record, which is committed with the call's changes.
3. `BodyEnding.unwrap` returns the copy to the caller.

If the process crashes before step 3, Ray repeats the call. If the record was committed, `replay` turns it back into an
ending, and the caller gets `[1, 2]` without a second run of the method.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from raft_actors.addons.durable_actors.records import RecordedEnding
from raft_actors.addons.durable_actors.scheduling.call_errors import interrupted, interrupted_stream
from raft_actors.addons.durable_actors.scheduling.copies import pickled_copy
from raft_actors.addons.durable_actors.state.changes.fingerprints import differ
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.addons.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.kv.errors import Interrupted, InvalidArgument

REGULAR_EXCEPTIONS: Final = (Exception, asyncio.CancelledError, KeyboardInterrupt, SystemExit)
"""The exceptions that end a method in the regular way, so that its changes are committed. Ray raises the last three to
cancel a call or to exit an actor. But a `SystemExit` with an error code is no regular end (`is_a_crash`)."""


def is_a_crash(failure: BaseException) -> bool:
    """Whether this exception has stopped the method at an arbitrary point, so that its changes must not be committed.

    At a SIGTERM, Ray raises `SystemExit(1)` wherever the method is. `ray.actor.exit_actor` raises a `SystemExit` with
    code 0, which is a regular end."""
    if isinstance(failure, SystemExit):
        return bool(failure.code)
    return not isinstance(failure, REGULAR_EXCEPTIONS)


@dataclass(slots=True)
class BodyEnding:
    """The result or the exception of a method.

    The exception is passed as a value, and not raised, because the call's path consists of coroutines. Python would
    turn a `StopIteration` that leaves a coroutine into a `RuntimeError`."""

    result: Any = None
    failure: BaseException | None = None

    def unwrap(self) -> Any:
        """Returns the result, or raises the exception. An ending that has raised gives its exception up, and cannot be
        used again: the traceback leads to the ending, and such a reference cycle would keep the actor alive."""
        if self.failure is None:
            return self.result
        try:
            raise self.failure
        finally:
            del self.failure

    def pass_to(self, send: Callable[[Any], Any], throw: Callable[[Any], Any]) -> Any:
        """Resumes a generator or coroutine with this value or exception. Gives the exception up, as `unwrap` does."""
        if self.failure is None:
            return send(self.result)
        try:
            return throw(self.failure)
        finally:
            del self.failure

    def copy(self) -> BodyEnding:
        """Returns a copy of the ending. The original may refer to the actor's state, which later calls can change
        before the answer is sent. An ending that holds only numbers, strings and the like needs no copy."""
        failure = self.failure
        if failure is None:
            if type(self.result) in SCALARS:
                return self
            return BodyEnding(pickled_copy(self.result))
        contents = (*failure.args, *vars(failure).values())
        if SCALARS.issuperset(map(type, contents)):
            return self
        copied = pickled_copy(failure)
        if hasattr(failure, "__notes__"):  # the pickles of our own errors leave them out
            copied.__notes__ = list(failure.__notes__)
        copied.__cause__ = failure.__cause__
        copied.__context__ = failure.__context__
        copied.__suppress_context__ = failure.__suppress_context__
        return BodyEnding(failure=copied.with_traceback(failure.__traceback__))

    def record(self, codec: StateCodec, once_fingerprint: str | None, task_id: str | None = None) -> RecordedEnding:
        """Returns the ending in its stored form. Only a `kv.once` call has the other two arguments: `once_fingerprint`
        is a hash of the call's arguments, and `task_id` is Ray's id of an entity's call."""
        recorded = RecordedEnding("returned" if self.failure is None else "raised")
        recorded.once_fingerprint = once_fingerprint
        recorded.task_id = task_id
        if self.failure is None:
            value = self.result
        elif isinstance(self.failure, Exception):
            value = self.failure
        else:
            return recorded  # the exception of a cancellation or an exit is not stored
        try:
            recorded.data = codec.encode(value, is_state=False)
        except Unsaveable:  # the caller still gets the value, but a repeat of the call gets `Interrupted`
            return recorded
        return recorded


def replay(
    recorded: RecordedEnding, codec: StateCodec, name: str, once_fingerprint: str | None, *, is_stream: bool = False
) -> BodyEnding:
    """Returns the ending for a repeated call that has a record. `once_fingerprint`: that of the repeat."""
    if is_stream:  # even if the stream has ended: its last items may have been lost with the process
        return BodyEnding(failure=interrupted_stream(name))
    if differ(recorded.once_fingerprint, once_fingerprint):
        return BodyEnding(
            failure=InvalidArgument(
                f"{name} was already called with this id and other arguments, so this call has not run: give each "
                "distinct call its own id"
            )
        )
    if recorded.kind == "partial":
        return BodyEnding(failure=interrupted(name, advises=True))
    cause = None
    if recorded.data is not None:
        try:
            value = codec.decode(recorded.data)
            return BodyEnding(value) if recorded.kind == "returned" else BodyEnding(failure=value)
        except Exception as failure:  # a pickle runs its writer's code, which may raise anything
            cause = failure
    forgotten = Interrupted(
        f"an earlier run of this call of {name} has taken effect, but its result is not stored, and it was not run "
        "again. Ray repeats a call after a crash, and for the reconstruction of a large result that was lost with its "
        "node: read the actor's state instead. To store more results, raise keep_bytes in kv.durable; keep_calls and "
        "keep_after_start_s limit their age"
    )
    forgotten.__cause__ = cause
    forgotten._is_once_repeat = once_fingerprint is not None
    return BodyEnding(failure=forgotten)
