"""Tracks one call of a durable actor (`ActorCall`), and its *ending*: the result or exception of the method's body.

A call such as `counter.add.remote(1)` goes through these steps, whose states are in call_states.py:

1. The call arrives, and its body begins (`stage`).
2. A *dirty check* pickles the attributes, and finds changes that the call has made (`has_changed`).
3. Their commit succeeds or has an unknown outcome (`commit`), or is rejected (`failure`).
4. After a failed commit, the user's object is rebuilt from the store. A call that was not at fault starts over on the
   new object (`next_run`, `earlier_runs`).

An async or resumable call can pass through steps 2 and 3 several times, so a commit may hold only some of its changes.
A *stream*, which is a call of a generator, can repeat these steps too.

In this file, a *part* of a call means some or all of its changes, or its record. A *partial* record says that the call
had not ended at the commit. A *run* is one attempt on one object.

An ending is copied before other calls run, because a result may refer to the actor's state. An ending is also stored
with the call's changes, so that `replay` can answer when Ray repeats the call after a crash.

The file has four sections, in this order:

- `ActorCall` and `StreamItems`: the state of one run of a call.
- `BodyEnding` and `replay`: an ending, how it is stored in a record, and how it is read back.
- `interrupted` to `undone`: the errors of a call that cannot be completed, and helpers for exceptions.
- `pickled_copy`: copies an ending or the arguments of a call.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import io
import pickle
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from types import FunctionType
from typing import Any, Final

from raft_actors.errors import OperationError
from raft_actors.kv.durable_actors.errors import Interrupted
from raft_actors.kv.durable_actors.layout import RecordedEnding
from raft_actors.kv.durable_actors.monitoring.measuring import RUN, UNMEASURED, CallEvents
from raft_actors.kv.durable_actors.process.advice import RESUME, log_error, warn_once
from raft_actors.kv.durable_actors.scheduling.call_states import (
    ENDED,
    RUNNING,
    CallStage,
    CommitState,
    EarlierRuns,
    Sharing,
)
from raft_actors.kv.durable_actors.settings import Method
from raft_actors.kv.durable_actors.state.changes.fingerprints import differ
from raft_actors.kv.durable_actors.state.objects.kinds import SCALARS, TypeKind, kind_of
from raft_actors.kv.durable_actors.state.objects.pickling import StateCodec
from raft_actors.kv.durable_actors.state.objects.trials import has_finalizer
from raft_actors.kv.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.kv.errors import Conflict, InvalidArgument, StoreFull
from raft_actors.kv.pickling import classes, pickles
from raft_actors.kv.pickling.type_rules import reducers_of

ENDINGS: Final = (Exception, asyncio.CancelledError, KeyboardInterrupt, SystemExit)
"""The exceptions that end a method in the regular way, so that its changes are committed. Ray raises the last three to
cancel a call or to exit an actor. But a `SystemExit` with an error code is no regular end (`is_a_crash`)."""


@dataclass(slots=True)
class StreamItems:
    """What a stream knows about the items that its caller may have received (calls/streams.py)."""

    has_sent: bool = False
    """Whether this process has handed an item to the consumer."""
    is_recorded: bool = False
    """Whether the stream has queued a partial record for its first item. The stream's end has to replace that
    record."""
    is_first_run: bool = False
    """Whether it is certain that no earlier run of the call has sent an item."""


@dataclass(slots=True, eq=False)
class ActorCall:
    """One run of a call, including the tasks that it starts and the methods that it invokes on `self`.

    Other code that changes the state or waits for a commit, such as a periodic save, is represented by an `ActorCall`
    too."""

    name: str
    id: str | None = None
    """Identifies the repeats of this call. None: the call cannot be repeated, so its ending is not stored."""
    arguments: str | None = None
    """For a `kv.once` call, a hash of its arguments, which shows if an id is reused with others. None for any other
    call."""
    method: Method | None = None
    """None: this is no call of a method, but the constructor, a `kv.atomic` block or background work."""
    items: StreamItems | None = None
    """None: the call is no stream."""
    measured: CallEvents = UNMEASURED
    """Collects the call's metrics. All runs of the call share this object."""

    task_id: str | None = None
    """Ray's task id, if this is a `kv.once` call of an entity, whose `id` the user has chosen. The record stores both,
    because a deletion of the entity forgets `id`, and must still recognise Ray's retry (entities/deletion.py)."""
    is_timer: bool = False
    """Whether the call delivers a timer that the object has set for itself. Unless such a call changes an attribute,
    commit/committer.py does not count it as a use of the state."""

    stage: CallStage = CallStage.OPEN
    """Whether the method has begun, and whether the call has ended."""
    commit: CommitState = CommitState.UNCOMMITTED
    """Whether the store holds changes of this run."""
    sharing: Sharing = Sharing.FORBIDDEN
    """Whether one dirty check may cover both this call and other calls. Only write-behind allows that."""
    earlier_runs: EarlierRuns = EarlierRuns.NONE
    """Whether the call was tried before in this process, and what the store holds of those runs."""
    failure: Exception | None = None
    """Why the call's changes could not be committed. The error's traceback leads back to this call and its object, so
    the last reader resets this field. Otherwise only the cycle collector could free the discarded object."""

    # These five are independent of each other, and only ever become true.
    is_duplicate: bool = False
    """Whether the call arrived while a call with its id was open."""
    has_changed: bool = False
    """Whether the call has changed the state, as a dirty check has found, or has added a queue item, a message, or the
    record of a `kv.once` method that it has invoked."""
    needs_commit: bool = False
    """Whether the call must wait for its commit even with write-behind or `kv.stale`. Set when the call uses
    `kv.enqueue`, `kv.send` or a nested `once` method, and for the delivery of a message."""
    has_blocks: bool = False
    """Whether the call has entered a `kv.atomic` block."""
    is_recorded_unchanged: bool = False
    """Whether the call is a stream whose first checkpoint has its partial record, but none of its changes. If a full
    store rejects such a stream's next commit, the state is untouched, so the stream may raise `StoreFull`."""

    open_blocks: int = 0
    """How many `kv.atomic` blocks and nested `once` or `exclusive` methods the call is in."""
    checkpoints: int = 0
    """How many checkpoints have held a part of the call while it was open. calls/watchdog.py warns of a long call if
    this number stops growing."""
    on_progress: Callable[[ActorCall], None] | None = None
    """Called when a commit has saved a change of the call while the call is open. start/crashes.py sets this, to reset
    its count of the crashes that it blames on the call."""
    on_check: Callable[[float], None] | None = None
    """Set if the call gives its own warning when it takes long, as the delivery of a message can. The thread of
    calls/watchdog.py then calls this regularly, with the monotonic time."""

    @property
    def is_open(self) -> bool:
        return self.stage.is_open

    @property
    def is_background(self) -> bool:
        return self.stage.is_background

    @property
    def has_committed_part(self) -> bool:
        """Whether a commit holds a part of this run or of an earlier run."""
        return self.commit.has_part or self.earlier_runs.have_part

    @property
    def may_have_committed_part(self) -> bool:
        """Like `has_committed_part`, but also true after a commit with an unknown outcome."""
        return self.commit.has_part or self.commit.is_in_doubt or self.earlier_runs.may_have_part

    @property
    def is_internal(self) -> bool:
        """Whether this call delivers a message of `kv.send`, so that no caller gets its answer."""
        return self.method is not None and self.method.is_internal

    @property
    def is_resumable(self) -> bool:
        return self.method is not None and self.method.is_resumable

    @property
    def commits_in_steps(self) -> bool:
        """Whether this is a resumable call that has entered a `kv.atomic` block, or whose code contains the name
        `atomic`. Such a call needs no advice to commit more often."""
        if self.method is None or not self.method.is_resumable:
            return False
        return self.has_blocks or self.method.names_atomic

    @property
    def lacks_resumable(self) -> bool:
        """Whether `kv.resumable` could be added to the method."""
        return self.method is not None and self.method.can_be_resumable and not self.method.is_resumable

    @property
    def has_sent_items(self) -> bool:
        return self.items is not None and self.items.has_sent

    @property
    def may_skip_owner_check(self) -> bool:
        """Whether the call, if it has no changes, may answer without checking that this process still owns the state.

        A `kv.stale` method may. So may a stream that has sent an item, because a stream makes that check when it sends
        items (calls/streams.py), and its end need not repeat the check."""
        if self.has_sent_items:
            return True
        return self.method is not None and self.method.is_stale and not self.needs_commit

    @contextlib.contextmanager
    def in_phase(self, phase: int) -> Iterator[None]:
        """Counts the time of the `with` block towards `phase`, such as waiting for a commit, and not towards the
        method's running time (monitoring/measuring.py)."""
        self.measured.enter(phase)
        try:
            yield
        finally:
            if self.is_open:
                self.measured.enter(RUN)

    @contextlib.contextmanager
    def reading_failure(self) -> Iterator[None]:
        """Resets `failure` after the `with` block, so that the discarded object can be freed. An internal call keeps
        the field, because the delivery of a message reads it later, and then resets it."""
        try:
            yield
        finally:
            if not self.is_internal:
                self.failure = None

    def begin_body(self, *, has_record: bool) -> None:
        """Notes that the user's method begins. `has_record`: whether an earlier run of the call has left a record."""
        if self.items is not None and self.method is not None:
            self.items.is_first_run = not (has_record or self.method.may_run_again_after_items)
        self.stage = RUNNING
        self.measured.enter(RUN)

    def close(self) -> None:
        if self.stage.is_open:
            self.stage = ENDED if self.stage.has_run else CallStage.SKIPPED

    def note_committed(self) -> None:
        """Called once for each committed checkpoint of this run, and for a committed record of an earlier run."""
        if self.is_recorded_unchanged and self.commit is CommitState.UNCOMMITTED:
            self.commit = CommitState.RECORDED
        else:
            self.commit = CommitState.COMMITTED

    def note_in_doubt(self) -> None:
        """Notes that a commit with a part of this run has an unknown outcome."""
        self.commit = CommitState.REST_IN_DOUBT if self.commit.has_part else CommitState.IN_DOUBT

    def note_partial_checkpoint(self) -> None:
        """Notes that a part of this open call is queued for a commit, and warns if a crash would then interrupt the
        call."""
        self.checkpoints += 1
        if self.lacks_resumable:
            warn_once(
                "a commit holds half of a call of %s. After a crash now, that half would stay, no `finally` block "
                "would run, and the caller would get kv.Interrupted: " + RESUME,
                self.name,
            )

    def partial_record(self) -> RecordedEnding:
        """Returns the record of the call while it is open."""
        return RecordedEnding(
            "partial",
            arguments=self.arguments,
            task_id=self.task_id,
            is_stream=self.items is not None,
            is_resumable=self.is_resumable,
        )

    def final_record(self, ending: BodyEnding, codec: StateCodec) -> RecordedEnding:
        """Returns the record of the ended call. A stream's record has no result, because `replay` never returns one."""
        if self.items is None:
            return ending.record(codec, self.arguments, self.task_id)
        return RecordedEnding("returned" if ending.failure is None else "raised", is_stream=True)

    def error(self) -> Exception:
        """Returns the error of a call that can neither be committed nor run again.

        `Interrupted` tells the caller that a part of the call stays, so it takes precedence over the failure's own
        error. But if that part is only a stream's record, a full store is reported as such."""
        may_have_changed_store = self.commit.may_have_change or self.earlier_runs.may_have_part
        if isinstance(self.failure, StoreFull) and not may_have_changed_store:
            return own_copy(self.failure)
        if self.has_committed_part:
            if self.items is not None:
                return interrupted_stream(self.name, self.failure)
            return interrupted(self.name, self.failure, advises=self.lacks_resumable)
        if self.failure is not None:
            return own_copy(self.failure)
        return undone(is_in_doubt=self.may_have_committed_part)

    def log_final_error(self, error: Exception) -> None:
        if self.is_resumable:  # often nobody waits for a resumable loop, so nobody would see the error
            log_error("%s has ended, and does not resume: %s", self.name, error)

    def next_run(self) -> ActorCall:
        """Returns a new run of this call, for the object that was rebuilt from the store. Each run sets the other
        fields anew, such as `task_id` and `is_timer`."""
        if self.has_committed_part:
            earlier = EarlierRuns.COMMITTED
        elif self.may_have_committed_part:
            earlier = EarlierRuns.IN_DOUBT
        else:
            earlier = EarlierRuns.UNDONE
        self.measured.runs_again()
        return ActorCall(
            self.name,
            self.id,
            self.arguments,
            self.method,
            self.items,
            self.measured,
            earlier_runs=earlier,
            is_duplicate=self.is_duplicate,
        )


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
        copied.__cause__ = failure.__cause__
        copied.__context__ = failure.__context__
        copied.__suppress_context__ = failure.__suppress_context__
        return BodyEnding(failure=copied.with_traceback(failure.__traceback__))

    def record(self, codec: StateCodec, arguments: str | None, task_id: str | None = None) -> RecordedEnding:
        """Returns the ending in its stored form. `arguments` and `task_id`: as in `ActorCall`."""
        recorded = RecordedEnding("returned" if self.failure is None else "raised")
        recorded.arguments = arguments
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
    recorded: RecordedEnding, codec: StateCodec, name: str, arguments: str | None, *, is_stream: bool = False
) -> BodyEnding:
    """Returns the ending for a repeated call that has a record. `arguments`: the repeat's `ActorCall.arguments`."""
    if is_stream:  # even if the stream has ended: its last items may have been lost with the process
        return BodyEnding(failure=interrupted_stream(name))
    if differ(recorded.arguments, arguments):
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
    return BodyEnding(failure=forgotten)


def interrupted(name: str, cause: Exception | None = None, *, advises: bool) -> Interrupted:
    """Returns the error of a call of which only a part is committed. `advises`: whether to recommend `kv.resumable`."""
    reason = f" ({cause})" if cause else ""
    advice = f". To prevent this error, {RESUME}" if advises else ""
    return Interrupted(
        f"{name} was interrupted after a part of its changes had been committed{reason}, and "
        f"was not run again: read the actor's state before you call again{advice}"
    )


def is_a_crash(failure: BaseException) -> bool:
    """Whether this exception has stopped the method at an arbitrary point, so that its changes must not be committed.

    At a SIGTERM, Ray raises `SystemExit(1)` wherever the method is. `ray.actor.exit_actor` raises a `SystemExit` with
    code 0, which is a regular end."""
    if isinstance(failure, SystemExit):
        return bool(failure.code)
    return not isinstance(failure, ENDINGS)


def interrupted_stream(name: str, cause: Exception | None = None) -> Interrupted:
    """Returns the error of a stream whose caller may have received only some of the items."""
    if isinstance(cause, StoreFull):
        return Interrupted(
            f"the stream of {name} was interrupted by a full store, after a part of its changes had been committed "
            f"({cause}). Once the store has space, read the actor's state before you call again"
        )
    reason = cause or "as by a crash of the actor, or the loss of a large item with its node"
    return Interrupted(
        f"the stream of {name} was interrupted ({reason}), so its items may be incomplete, and it was not run again: "
        "read the actor's state, and call again. If the generator changes nothing, and a second run yields the same "
        "items, mark it with @kv.resumable, so that its stream continues after a crash"
    )


def own_copy(failure: Exception) -> Exception:
    """Returns a copy of an error, so that several calls that fail with the same error do not share one traceback. Only
    this library's `OperationError`s without a cause are copied. Any other error is returned as it is."""
    if isinstance(failure, OperationError) and not failure.__cause__:
        return copy.copy(failure)
    return failure


def undone(*, is_in_doubt: bool) -> Conflict:
    """Returns the error of a call or block that was undone, or may have been, through no fault of its own.

    `is_in_doubt`: whether the store may hold changes of the call or block nevertheless."""
    if is_in_doubt:
        return Conflict(
            "the actor's state was restored, deleted or taken over during this commit, which may have been applied "
            "before: read the state before you try again",
            outcome="unknown",
        )
    return Conflict(
        "the durable actor's state that this call or block has seen was not committed, or is no longer current, "
        "and nothing was done: try again"
    )


# -- copies -----------------------------------------------------------------------------------------------------------

_SHARED: Final[ContextVar[tuple[list[Any], set[type]]]] = ContextVar("durable copy")
"""During a `pickled_copy`: the objects that the copy shares with the original, and the classes whose objects were found
to need no sharing."""


def pickled_copy(value: Any, new_file: type[io.BytesIO] = io.BytesIO) -> Any:
    """Copies by pickling, which is several times as fast as `copy.deepcopy`. A value that cannot be pickled is returned
    as it is: Ray may have a serializer for it.

    `new_file`: the class of the buffer, which may limit the pickle's size (arguments.py)."""
    for reducer in (_reduce_shared, _reduce_without_rules):
        token = _SHARED.set(([], set()))
        try:
            with new_file() as file:
                pickles.pickler(file, reducer).dump(value)
                return pickles.loads(file.getvalue())
        except Exception:  # the value's own methods may raise anything
            continue
        finally:
            _SHARED.reset(token)
    return value


def _reduce_without_rules(obj: Any) -> Any:
    """The reducer for the second try: like `_reduce_shared`, but bypasses the rules of kv/pickling/type_rules.py.

    Those rules reject some objects that could not be saved whole. Ray can still send such an object as a result, so it
    needs a copy too."""
    reduction = _reduce_shared(obj)
    if reduction is NotImplemented and reducers_of(type(obj)):
        return obj.__reduce_ex__(pickle.HIGHEST_PROTOCOL)
    return reduction


def _reduce_shared(obj: Any) -> Any:
    """Pickles an object that must not be copied, such as an `ObjectRef` or a local class, as its position in `_SHARED`.
    Unpickling then returns the very same object. Returns `NotImplemented` for any other object."""
    shared, copied_classes = _SHARED.get()
    cls = type(obj)
    if cls in copied_classes or obj is _shared:  # the pickle names the function `_shared` itself
        return NotImplemented
    is_definition = cls is FunctionType or issubclass(cls, type)
    if is_definition and classes.is_importable(obj):
        return NotImplemented
    if is_definition or has_finalizer(cls) or kind_of(obj) in (TypeKind.REFERENCE, TypeKind.HANDLE):
        shared.append(obj)
        return _shared, (len(shared) - 1,)
    copied_classes.add(cls)
    return NotImplemented


def _shared(position: int) -> Any:
    """Unpickles an object that `_reduce_shared` has replaced by its position."""
    shared, _ = _SHARED.get()
    return shared[position]
