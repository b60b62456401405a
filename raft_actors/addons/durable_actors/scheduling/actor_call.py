"""Defines `ActorCall`, which tracks one *run* of a durable call: one attempt of the call, on one object.

For example, `counter.add.remote(1)` changes these fields, whose enums are in call_states.py:

    event                             field
    the call arrives                  stage = OPEN
    `add` begins                      stage = RUNNING
    `add` returns                     stage = ENDED
    the dirty check finds a change    has_changed = True
    the store applies the commit      commit = COMMITTED

If the store rejects the commit instead, the user's object is rebuilt from the store. The call that was at fault gets a
`failure`, and raises `error()`. Other open calls start over on the new object, each as a new `ActorCall` (`next_run`).

An async call, a resumable call and a *stream*, which is the call of a generator, can span several commits. So the store
may hold a *part* of a call: some or all of its changes, or its record. Each part waits for its commit in a *checkpoint*
(commit/checkpoint.py). A *partial record* says that the call has begun, and has not ended. A retry that finds such a
record normally raises `Interrupted`, but a *resumable* method (`@kv.resumable`) runs again.

A `kv.once` call has an id that the user has chosen. A `kv.atomic` block commits in the middle of a method. A `kv.stale`
method may answer from an outdated state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from raft_actors.addons.durable_actors.monitoring.measuring import RUN, UNMEASURED, CallEvents
from raft_actors.addons.durable_actors.process.advice import RESUME, log_error, warn_once
from raft_actors.addons.durable_actors.records import RecordedEnding
from raft_actors.addons.durable_actors.scheduling.call_errors import interrupted, interrupted_stream, own_copy, undone
from raft_actors.addons.durable_actors.scheduling.call_states import CallStage, CommitState, EarlierRuns, Sharing
from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.kv.errors import StoreFull


@dataclass(slots=True)
class StreamProgress:
    """What a stream knows about the items that its caller may have received (calls/streams.py)."""

    has_sent_item: bool = False
    """Whether this process has handed an item to the consumer."""
    has_partial_record: bool = False
    """Whether the stream has queued a partial record for its first item. The stream's end has to replace that
    record."""
    is_first_run: bool = False
    """Whether it is certain that no earlier run of the call has sent an item."""


@dataclass(slots=True, eq=False)
class ActorCall:
    """One run of a call, including the tasks that it starts and the methods that it invokes on `self`.

    Other code that changes the state or waits for a commit, such as a periodic save, is represented by an `ActorCall`
    too."""

    # What was called. All runs of a call share these fields.
    name: str
    id: str | None = None
    """Identifies the repeats of this call. None: the call cannot be repeated, so its ending is not stored."""
    once_fingerprint: str | None = None
    """For a `kv.once` call, a hash of its arguments, which shows if an id is reused with others. None for any other
    call."""
    method: Method | None = None
    """None: this is no call of a method, but the constructor, a `kv.atomic` block or background work."""
    stream: StreamProgress | None = None
    """None: the call is no stream."""
    measured: CallEvents = UNMEASURED
    """Collects the call's metrics."""

    # Facts about this call that are set just before the method begins, for its commit.
    task_id: str | None = None
    """Ray's task id, if this is a `kv.once` call of an entity, whose `id` the user has chosen. The record stores both,
    because a deletion of the entity forgets `id`, and must still recognise Ray's retry (entities/deletion.py)."""
    is_timer: bool = False
    """Whether the call delivers a timer that the object has set for itself. Unless such a call changes an attribute,
    it does not count as a use of the state, so `Entities.prune` may still delete the entity."""

    # How far the run has come.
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

    # What the run has met or done. The flags are independent of each other, and only ever become true.
    is_duplicate: bool = False
    """Whether the call arrived while a call with its id was open."""
    has_changed: bool = False
    """Whether the call has changed the state, as a dirty check has found, or has added a queue item, a message, or the
    record of a `kv.once` method that it has invoked."""
    needs_commit: bool = False
    """Whether the call must wait for its commit even with write-behind or `kv.stale`. Set when the call uses
    `kv.enqueue`, `kv.send` or a nested `once` method, and for the delivery of a message."""
    begins_with_record_only: bool = False
    """Whether the call is a stream whose first checkpoint has its partial record, but none of its changes. If a full
    store rejects such a stream's next commit, the state is untouched, so the stream may raise `StoreFull`."""
    open_blocks: int = 0
    """How many `kv.atomic` blocks and nested `once` or `exclusive` methods the call is in."""

    # For the warnings about long calls, and for the detection of crash loops.
    has_entered_atomic: bool = False
    """Whether the call has entered a `kv.atomic` block."""
    checkpoint_count: int = 0
    """How many checkpoints have held a part of the call while it was open. calls/watchdog.py warns of a long call if
    this number stops growing."""
    on_progress: Callable[[ActorCall], None] | None = None
    """Called when a commit has saved a change of the call while the call is open. start/crashes.py sets this, to reset
    its count of the crashes that it blames on the call."""
    warn_if_slow: Callable[[float], None] | None = None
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
    def is_delivery(self) -> bool:
        """Whether this call delivers a message of `kv.send`, so that no caller gets its answer."""
        return self.method is not None and self.method.is_delivery

    @property
    def is_resumable(self) -> bool:
        return self.method is not None and self.method.is_resumable

    @property
    def commits_in_steps(self) -> bool:
        """Whether this is a resumable call that has entered a `kv.atomic` block, or whose code contains the name
        `atomic`. Such a call needs no advice to commit more often."""
        if self.method is None or not self.method.is_resumable:
            return False
        return self.has_entered_atomic or self.method.names_atomic

    @property
    def lacks_resumable(self) -> bool:
        """Whether `kv.resumable` could be added to the method."""
        return self.method is not None and self.method.can_be_resumable and not self.method.is_resumable

    @property
    def has_sent_items(self) -> bool:
        return self.stream is not None and self.stream.has_sent_item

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
        """Surrounds the code that turns `failure` into the caller's error. Resets the field afterwards, so that the
        discarded object can be freed. The delivery of a message keeps the field, because messages/delivery.py reads it
        later, and then resets it."""
        try:
            yield
        finally:
            if not self.is_delivery:
                self.failure = None

    # -- events --------------------------------------------------------------------------------------------------------

    def begin_body(self, *, has_record: bool) -> None:
        """Notes that the user's method begins. `has_record`: whether an earlier run of the call has left a record."""
        if self.stream is not None and self.method is not None:
            self.stream.is_first_run = not (has_record or self.method.may_run_again_after_items)
        self.stage = CallStage.RUNNING
        self.measured.enter(RUN)

    def close(self) -> None:
        """Notes that the call has ended. `SKIPPED`: its method never began, as for a retry that a record answers."""
        if self.stage.is_open:
            self.stage = CallStage.ENDED if self.stage.has_run else CallStage.SKIPPED

    def note_committed(self) -> None:
        """Called once for each committed checkpoint of this run, and for a committed record of an earlier run."""
        if self.begins_with_record_only and self.commit is CommitState.UNCOMMITTED:
            self.commit = CommitState.RECORDED  # the store has the stream's partial record, and no change
        else:
            self.commit = CommitState.COMMITTED

    def note_in_doubt(self) -> None:
        """Notes that a commit with a part of this run has an unknown outcome."""
        self.commit = CommitState.REST_IN_DOUBT if self.commit.has_part else CommitState.IN_DOUBT

    def note_partial_checkpoint(self) -> None:
        """Notes that a part of this open call is queued for a commit, and warns if a crash would then interrupt the
        call."""
        self.checkpoint_count += 1
        if self.lacks_resumable:
            warn_once(
                "a commit holds half of a call of %s. After a crash now, that half would stay, no `finally` block "
                "would run, and the caller would get kv.Interrupted: " + RESUME,
                self.name,
            )

    # -- what the run leaves: a record, an error, or the next run ------------------------------------------------------

    def partial_record(self) -> RecordedEnding:
        """Returns a record which says that the call has begun, and has not ended."""
        return RecordedEnding(
            "partial",
            once_fingerprint=self.once_fingerprint,
            task_id=self.task_id,
            is_stream=self.stream is not None,
            is_resumable=self.is_resumable,
        )

    def final_record(self, ending: BodyEnding, codec: StateCodec) -> RecordedEnding:
        """Returns the record of the ended call. A stream's record has no result, because a retry never gets one."""
        if self.stream is None:
            return ending.record(codec, self.once_fingerprint, self.task_id)
        return RecordedEnding("returned" if ending.failure is None else "raised", is_stream=True)

    def error(self) -> Exception:
        """Returns the error of a call that can neither be committed nor run again.

        `Interrupted` tells the caller that a part of the call stays, so it takes precedence over the failure's own
        error. But if that part is only a stream's record, a full store is reported as such."""
        may_have_changed_store = self.commit.may_have_change or self.earlier_runs.may_have_part
        if isinstance(self.failure, StoreFull) and not may_have_changed_store:
            return own_copy(self.failure)
        if self.has_committed_part:
            if self.stream is not None:
                return interrupted_stream(self.name, self.failure)
            return interrupted(self.name, self.failure, advises=self.lacks_resumable)
        if self.failure is not None:
            return own_copy(self.failure)
        # The call has no error of its own: its object was discarded for another reason.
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
            self.once_fingerprint,
            self.method,
            self.stream,
            self.measured,
            earlier_runs=earlier,
            is_duplicate=self.is_duplicate,
        )
