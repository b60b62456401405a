"""One entity in its host's memory, from the call that loads it to its deactivation.

An *activation* is a `DurableInstance` (calls/instance.py), and is in one of three states:

    activating      `__init__` runs, or the state loads: at the first call, and again after an undone commit
    active          calls run on the object
    deactivating    the activation has a `Cause` to end. It commits nothing new, and builds no further object

`Activation.deactivate` is the only way out, whatever the cause. Each call that is still open then raises `Deactivated`,
and the host tries that call again, or fails it (host.py). deactivation.py ends the user's object.
docs/internals/design/entities.md has a table of the states against all events.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Mapping
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Any, Final, TypeVar

from raft_actors.errors import OperationError
from raft_actors.kv.calls import run
from raft_actors.kv.durable_actors.calls import nested
from raft_actors.kv.durable_actors.calls.decision import RecordLoss
from raft_actors.kv.durable_actors.calls.instance import DurableInstance
from raft_actors.kv.durable_actors.calls.lifecycle import note_unknown_outcome
from raft_actors.kv.durable_actors.commit.committer import StateCheckpoint
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.commit.owner import Outgoing
from raft_actors.kv.durable_actors.entities.deletion import delete_from_within
from raft_actors.kv.durable_actors.entities.host.answered_results import find_separate_result
from raft_actors.kv.durable_actors.entities.host.context import Cause, EntityContext
from raft_actors.kv.durable_actors.entities.host.deactivation import Deactivations
from raft_actors.kv.durable_actors.entities.host.shared_parts import EntitySuccession, SharedParts
from raft_actors.kv.durable_actors.entities.host.thread_jobs import Parking, ThreadJob, park
from raft_actors.kv.durable_actors.entities.present_call import NO_CALL, PRESENT_CALL, EntityCall
from raft_actors.kv.durable_actors.layout import RecordedEnding
from raft_actors.kv.durable_actors.scheduling.actor_call import ActorCall, BodyEnding
from raft_actors.kv.durable_actors.scheduling.waiting import Blocking, CallWaiter, Latch
from raft_actors.kv.durable_actors.settings import Method
from raft_actors.kv.durable_actors.start.starting import Construction
from raft_actors.kv.errors import InvalidArgument

T = TypeVar("T")


class ActivationState(Enum):
    ACTIVATING = auto()
    ACTIVE = auto()
    DEACTIVATING = auto()


class Deactivated(Exception):
    """The activation has ended under a call, so the call has no answer here. The call may have taken effect, and may be
    tried again with its id."""

    def __init__(self, cause: Cause, rejection: Exception | None = None) -> None:
        self.cause, self.rejection = cause, rejection
        """`rejection`: the error for a state that is newer than this host's class."""


@dataclass(slots=True)
class OpenCall:
    """What an activation notes about a call that has not ended."""

    since_s: float
    """When the call has arrived, or has sent its last item, by the host's clock."""
    task: asyncio.Task[Any] | None
    holds_move: bool
    """Whether the call has arrived before a deployment replaced the host."""


class EntityObject(LiveObject):
    """An entity's object. It can delete its own state, and is deactivated as soon as it is discarded."""

    def __init__(self, entity_id: str, context: EntityContext, ends: Deactivations, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._entity_id, self._context, self._deactivations = entity_id, context, ends
        self._discarding, self._ended = threading.RLock(), Latch()
        self._deleters: set[ActorCall] = set()
        """The calls that have asked to delete the entity."""

    def discard(self) -> None:
        with self._discarding:
            if not self.is_discarded:
                self._deactivations.begin(self._entity_id, self, self._ended, super().discard)

    def announce_end(self) -> None:
        """For an object that is still being built, and so is discarded only when its build notices the deactivation."""
        with self._discarding:
            if not self.is_discarded:
                self._deactivations.expect(self._entity_id, self._ended)

    def delete_at_end_of_call(self, *, if_unchanged: bool) -> bool:
        """Makes the last commit of the running call delete the entity. Returns False, and does nothing, if
        `if_unchanged` is set and that call has made a change."""
        with run(nested.begin_hold(self, Blocking(), "delete")):
            if self.constructor.is_open:
                raise InvalidArgument("an entity cannot delete itself while it loads: delete it in a method or a timer")
            call = self.scheduler.call
            if if_unchanged and (nested.has_changed(self) or self.unsent.changes or call.has_changed):
                return False
            self._note_own_change()
            self._deleters.add(call)
        return True

    def before_step(self, call: ActorCall) -> None:
        """Background work has no last commit. Its deletion must not take the next call's changes along."""
        if self._deleters and self.scheduler.background in self._deleters and not call.is_background:
            self.find_changes(deletion := ActorCall("the deletion"))
            self.checkpoint(deletion)
        super().before_step(call)

    def checkpoint(self, waiting: ActorCall, *, is_stale: bool = False) -> StateCheckpoint:
        if not (self._deleters and any(call.is_background or not call.is_open for call in self._deleters)):
            return super().checkpoint(waiting, is_stale=is_stale)
        self._deleters.clear()
        self.unsent.delete_state = self._delete_state
        checkpoint = super().checkpoint(waiting)
        # No checkpoint may follow. If the store rejects the deletion, the next call loads the state again.
        self.committer.close()
        self.committer.commit_in_background()  # closing has cancelled the tasks that might have waited for the commit
        return checkpoint

    def _delete_state(self, items: list[Outgoing], endings: Mapping[str, RecordedEnding]) -> None:
        delete_from_within(self.current, items, endings)
        self._context.end(Cause.DELETED)
        self.timers.close()


class _EntityObjects:
    """Creates the objects of one activation. Each object either precedes `close`, or is never created. Thread-safe."""

    def __init__(self, entity_id: str, context: EntityContext, deactivations: Deactivations) -> None:
        self._new = partial(EntityObject, entity_id, context, deactivations)
        self._context, self._lock = context, threading.Lock()
        self._latest: EntityObject | None = None

    def create(self, *args: Any, **kwargs: Any) -> EntityObject:
        with self._lock:
            if (cause := self._context.cause) is not None:
                raise Deactivated(cause)
            self._latest = self._new(*args, **kwargs)
            return self._latest

    def close(self) -> None:
        """Call this once the activation has its `Cause`."""
        with self._lock:
            if self._latest is not None:
                self._latest.announce_end()


class Activation(DurableInstance):
    """Only the host's event loop uses the members that this class adds."""

    def __init__(
        self, entity_id: str, construction: Construction, shared: SharedParts, deactivations: Deactivations
    ) -> None:
        self._entity_id, self._shared, self._deactivations = entity_id, shared, deactivations
        self._context = context = EntityContext()
        self._succession = EntitySuccession(context, shared)
        dependencies = shared.dependencies(context, self._succession, construction, entity_id)
        self._objects = _EntityObjects(entity_id, context, deactivations)
        super().__init__(construction, shared.settings, replace(dependencies, new_object=self._objects.create))
        self.used_s = 0.0
        """When the last call has ended, by the host's clock."""
        self.open_calls: Final[dict[EntityCall, OpenCall]] = {}
        self.mutex: Final = asyncio.Lock()
        """Lets the calls of a sync class run one at a time, in the order in which they have arrived."""
        self._jobs: set[ThreadJob] = set()
        self._has_abandoned_jobs = False

    @property
    def state(self) -> ActivationState:
        if self._context.cause is not None:
            return ActivationState.DEACTIVATING
        return ActivationState.ACTIVATING if self.live is None or self.live.is_discarded else ActivationState.ACTIVE

    @property
    def head_version(self) -> int:
        """The head key's version as this activation has last written it, or read it with the state; 0: neither."""
        return 0 if (current := self._builder.current) is None else current.head_version

    @property
    def is_idle(self) -> bool:
        return not self.open_calls and (self.live is None or self.live.is_idle)

    def deactivate(self, cause: Cause) -> None:
        """Discards the object, which cancels its async methods. A sync method cannot be cancelled, so its call goes on
        without it. The exception is an activation that has found its own cause, as after deleting itself: its running
        call is about to end, with its own result."""
        if self._context.cause is None:
            self._context.end(cause)
            self._has_abandoned_jobs = True
            for job in self._jobs:
                job.wake()
        self.close()
        self._objects.close()

    def raise_if_deactivating(self) -> None:
        if (cause := self._context.cause) is not None:
            raise Deactivated(cause, self._rejection)

    async def run_in_thread(self, steps: Coroutine[Any, Any, T], *, may_end_on_loop: bool = False) -> T:
        """Runs a coroutine of a sync class, whose waiter blocks. A cancellation cannot stop the thread, so the call
        keeps the mutex until the coroutine has ended, or is abandoned.

        With a `Parking` waiter, the coroutine gives its thread back while it waits for its last commit.
        `may_end_on_loop`: whether it needs no thread once that commit has succeeded."""
        job = ThreadJob(steps)
        self._jobs.add(job)
        try:
            while not job.has_ended:
                if may_end_on_loop and job.is_committed:
                    job.step()
                    continue
                woken = job.begin(self._shared.method_pool)
                if not self._has_abandoned_jobs:
                    await job.wait(woken)
                if self._has_abandoned_jobs and not job.has_ended:
                    job.raise_if_cancelled()
                    self.raise_if_deactivating()
        finally:
            self._jobs.discard(job)
        job.raise_if_cancelled()
        result: T = job.ending.unwrap()
        return result

    # -- where an entity differs from a durable actor -----------------------------------------------------------------

    async def call(self, waiter: CallWaiter, method: Method, *args: Any, **kwargs: Any) -> BodyEnding:
        call = PRESENT_CALL.get() or NO_CALL
        try:
            ending = await super().call(waiter, method, *args, **kwargs)
        except Exception as failure:
            self.raise_if_deactivating()
            self._admit_doubt(failure)
            raise
        self._admit_doubt(ending.failure)
        if call.id is not None and self.live is not None:
            call.result = find_separate_result(self.live.committer, call.id)
        return ending

    def _admit_doubt(self, failure: BaseException | None) -> None:
        """Until the head key is taken, a dead host's delayed commit of this very call may still apply."""
        if isinstance(failure, OperationError) and self.live is not None and not self.live.current.has_begun:
            note_unknown_outcome(failure)

    async def _commit(self, waiter: CallWaiter, live: LiveObject, call: ActorCall, checkpoint: StateCheckpoint) -> bool:
        if type(waiter) is Parking and checkpoint.is_committed is None:
            call.measured.awaits_commit()
            live.committer.commit_in_background()
            await park(checkpoint)
            if checkpoint.is_committed:
                return True
        return await super()._commit(waiter, live, call, checkpoint)

    async def _before_init(self, waiter: CallWaiter) -> None:
        self._succession.creator = PRESENT_CALL.get() or NO_CALL
        await self._deactivations.wait(self._entity_id, waiter)

    def _record_loss(self, live: LiveObject, method: Method) -> RecordLoss:
        call = PRESENT_CALL.get() or NO_CALL
        is_lost = call.id and call.sent_s is not None and live.committer.may_have_forgotten(call.id, call.sent_s)
        return "expired" if is_lost else None

    async def _run_body(
        self, waiter: CallWaiter, live: LiveObject, method: Method, call: ActorCall, *rest: Any
    ) -> BodyEnding:
        present = PRESENT_CALL.get()
        assert present is not None
        # In this order, a method never runs after `deactivate` has let the host see that the call had not begun.
        present.has_begun = True
        present.on_active()
        self.raise_if_deactivating()
        call.task_id = None if call.arguments is None else present.id
        return await super()._run_body(waiter, live, method, call, *rest)
