"""One entity in its host's memory, from the call that loads it to its deactivation.

For example, the first call of `sessions["ann"]` makes the host create an *activation*. The activation passes each call
to its `DurableInstance` (calls/instance.py), which loads the state, runs the method and commits, as for a durable
actor. call_hooks.py and entity_object.py have the differences. An activation is in one of three states:

    activating      `__init__` runs, or the state loads: at the first call, and again after an undone commit
    active          calls run on the object
    deactivating    the activation has a `Cause` to end, such as idleness, a move to another host or a deletion.
                    It commits nothing new, and builds no further object

`Activation.deactivate` is the only way out, whatever the cause. Each call that is still open then raises `Deactivated`,
and the host tries that call again, or fails it (host.py). deactivation.py ends the user's object.

An entity is evicted only without an open call, unsaved change, task or thread. The host tries open calls again under
their ids, unless this table says otherwise:

    event                activating                 active                            deactivating
    a call or message    waits                      runs                              a new activation awaits the hook
    a method raises or   a cancelled load passes    commits                           commits nothing
      is cancelled         to the next call
    the load fails       the call raises (*)
    a commit fails       the call raises            the hook runs; activating
    `delete`, `prune`    deactivates                deactivates; begun calls raise
    self-deletion        raises                     as above, after its commit        deletes nothing
    a later host asks    as when active             deactivates without open work,    answers after the hook
                                                      or after the timeout
    the head is taken    reloads or deactivates     deactivates at its next commit
    `stop()`             deactivates; calls raise   the same                          awaits the hook
    the host dies        Ray retries                the same, without a hook          the hook is cut off

(*) The entity is then deactivated, unless calls wait or it was active. The *hook* is the object's `__ray_shutdown__`.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine
from dataclasses import dataclass, replace
from enum import Enum, auto
from functools import partial
from typing import Final

from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.commit.owner import CurrentInstance
from raft_actors.addons.durable_actors.entities.host.call_hooks import EntityCallHooks
from raft_actors.addons.durable_actors.entities.host.context import Cause, EntityContext
from raft_actors.addons.durable_actors.entities.host.deactivation import Deactivations
from raft_actors.addons.durable_actors.entities.host.entity_object import EntityObject
from raft_actors.addons.durable_actors.entities.host.entity_succession import EntitySuccession
from raft_actors.addons.durable_actors.entities.host.shared_services import SharedServices
from raft_actors.addons.durable_actors.entities.host.thread_jobs import Parking, ThreadJob
from raft_actors.addons.durable_actors.entities.present_call import EntityCall
from raft_actors.addons.durable_actors.messages.delivery import deliver
from raft_actors.addons.durable_actors.messages.schedule import DeliveryOutcome, DueMessage
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.scheduling.endings import BodyEnding
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter, Suspending, Timers
from raft_actors.addons.durable_actors.settings import DurableSettings, Method
from raft_actors.addons.durable_actors.start.starting import Construction
from raft_actors.addons.durable_actors.state.objects.references import SavedReference


class ActivationState(Enum):
    ACTIVATING = auto()
    ACTIVE = auto()
    DEACTIVATING = auto()


class Deactivated(Exception):
    """The activation has ended under a call, so the call has no answer here. The call may have taken effect, and may be
    tried again with its id."""

    def __init__(self, cause: Cause, rejection: Exception | None = None) -> None:
        self.cause = cause
        self.rejection = rejection
        """The error for a state that is newer than this host's class, if that has ended the activation."""


@dataclass(slots=True)
class OpenCall:
    """What an activation notes about a call that has not ended."""

    since_s: float
    """When the call has arrived, or has sent its last item, by the host's clock."""
    task: asyncio.Task[object] | None
    """The host's task that serves the call. `Activations.hanging_calls` checks whether that task blocks the loop."""
    precedes_deployment: bool
    """Whether the call has arrived before a deployment replaced the host. While an async entity has such a call, its
    new calls still run in this host, instead of waiting for the move to the new host (`Activations.release`)."""


class _ObjectFactory:
    """Creates the objects of one activation. Thread-safe.

    A thread may begin a load just as the event loop deactivates the entity. The lock ensures that `close` either finds
    the new object, or that the object is never created."""

    def __init__(self, entity_id: str, context: EntityContext, deactivations: Deactivations) -> None:
        self._entity_id = entity_id
        self._context = context
        self._deactivations = deactivations
        self._lock = threading.Lock()
        self._latest: EntityObject | None = None

    def create(
        self, cls: type, settings: DurableSettings, current: CurrentInstance, timers: Timers, *, is_async: bool
    ) -> EntityObject:
        """The instance calls this before each run of `__init__`. Raises `Deactivated`."""
        with self._lock:
            if self._context.cause is not None:
                raise Deactivated(self._context.cause)
            self._latest = EntityObject(
                cls,
                settings,
                current,
                timers,
                is_async=is_async,
                entity_id=self._entity_id,
                context=self._context,
                deactivations=self._deactivations,
            )
            return self._latest

    def close(self) -> None:
        """Makes the entity's next `__init__` wait for the end of the latest object, even if that object is still being
        built. Call this once the activation has its `Cause`."""
        with self._lock:
            if self._latest is not None:
                self._latest.announce_end()


class Activation:
    """Runs the calls and messages of one entity. Only the host's event loop changes its attributes.

    The host's `Activations` (activations.py) keeps this object. It maintains `used_s` and `open_calls`, and takes
    `mutex` around each call of a sync class."""

    def __init__(
        self, entity_id: str, construction: Construction, shared: SharedServices, deactivations: Deactivations
    ) -> None:
        """`construction`: the class and the arguments of its `__init__`. `shared`: what all entities of the host share,
        such as threads and the store's client. `deactivations`: runs the `__ray_shutdown__` of discarded objects."""
        self.used_s = 0.0
        """When the last call has ended, or `Activations.evict` has found the entity busy, by the host's clock."""
        self.open_calls: Final[dict[EntityCall, OpenCall]] = {}
        self.mutex: Final = asyncio.Lock()
        """Lets the calls of a sync class run one at a time, in the order in which they have arrived."""
        self._method_pool = shared.method_pool
        self._jobs: set[ThreadJob] = set()
        """The work in threads for which calls of a sync class are waiting."""
        self._has_abandoned_jobs = False
        """Whether `deactivate` has told those calls to stop waiting."""
        self._context = EntityContext()
        """Its `cause` is None until the activation has to end."""
        self._succession = EntitySuccession(self._context, shared)
        """Keeps a load from bringing a deleted entity back."""
        self._factory = _ObjectFactory(entity_id, self._context, deactivations)
        # Make the instance build `EntityObject`s, and wait before each `__init__` until the entity's previous object
        # has ended its `__ray_shutdown__`.
        dependencies = replace(
            shared.dependencies(
                self._context, self._succession, self._succession.before_start_commit, construction, entity_id
            ),
            new_object=self._factory.create,
            before_init=partial(deactivations.wait, entity_id),
        )
        self._instance = DurableInstance(construction, shared.settings, dependencies)

    @property
    def state(self) -> ActivationState:
        if self._context.cause is not None:
            return ActivationState.DEACTIVATING
        live = self._instance.live
        if live is None or live.is_discarded:
            return ActivationState.ACTIVATING
        return ActivationState.ACTIVE

    @property
    def has_loaded(self) -> bool:
        """Whether the activation has ever been active."""
        return self._instance.live is not None

    @property
    def head_version(self) -> int:
        """The head key's version as this activation knows it, which `Activations.note_deletion` compares."""
        return self._instance.head_version

    @property
    def is_idle(self) -> bool:
        """Whether a deactivation now would lose no change, and would stop no work."""
        if self.open_calls:
            return False
        live = self._instance.live
        return live is None or live.is_idle

    # -- calls and messages -------------------------------------------------------------------------------------------

    async def call(self, call: EntityCall, method: Method, arguments: Arguments) -> BodyEnding:
        """Runs the method, and returns its result or exception after the commit. Raises `Deactivated`."""
        args, kwargs = arguments
        hooks = self._hooks_for(call)
        if self._instance.is_async:
            return await self._instance.call(Suspending(), method, args, kwargs, hooks=hooks)
        steps = self._instance.call(Parking(), method, args, kwargs, hooks=hooks)
        return await self.run_in_thread(steps, may_end_on_loop=True)

    def stream(
        self, waiter: CallWaiter, call: EntityCall, method: Method, arguments: Arguments
    ) -> Coroutine[object, None, BodyEnding]:
        """Returns the coroutine that runs a generator method. calls/generators.py turns it into an iterator."""
        args, kwargs = arguments
        return self._instance.stream(waiter, method, args, kwargs, self._hooks_for(call))

    async def deliver(self, call: EntityCall, message: DueMessage) -> DeliveryOutcome:
        """Applies a message (messages/delivery.py). Raises `Deactivated`, or `DeletionPending` if the entity is
        deleting itself."""
        hooks = self._hooks_for(call)
        if self._instance.is_async:
            return await deliver(self._instance, Suspending(), message, hooks=hooks)
        # `has_queue`: whether other calls wait behind this message, for the warning that a message blocks them.
        open_calls = self.open_calls  # the object keeps `has_queue`, so `self` in there would be a reference cycle
        steps = deliver(self._instance, Parking(), message, has_queue=lambda: len(open_calls) > 1, hooks=hooks)
        return await self.run_in_thread(steps)

    def _hooks_for(self, call: EntityCall) -> EntityCallHooks:
        return EntityCallHooks(call, self._instance, self._succession, self.raise_if_deactivating)

    async def run_in_thread[T](self, steps: Coroutine[object, None, T], *, may_end_on_loop: bool = False) -> T:
        """Runs a sync class's call in a thread. `steps`: the call's coroutine, which blocks instead of suspending.

        A cancellation cannot stop a thread. So it is raised only when the coroutine has ended or is abandoned, and the
        call keeps the `mutex` until then.

        With a `Parking` waiter, the coroutine *parks* while it waits for its last commit: it suspends, and gives its
        thread back. So a typical call takes two passes of the loop below:

        1. A thread runs the method, queues the checkpoint, and parks. The commit's outcome resolves `woken`.
        2. The rest of the coroutine runs. After a failed commit that needs a thread, because the method may run again.

        `may_end_on_loop`: nothing blocks after a successful commit, so pass 2 can then run on the event loop."""
        job = ThreadJob(steps)
        self._jobs.add(job)
        try:
            while not job.has_ended:
                if may_end_on_loop and job.is_committed:
                    job.step()  # continues the coroutine here, on the event loop
                    continue
                woken = job.begin(self._method_pool)
                if not self._has_abandoned_jobs:
                    await job.wait(woken)
                # `deactivate` has abandoned the thread, before or during the wait. One of the next two calls raises.
                if self._has_abandoned_jobs and not job.has_ended:
                    job.raise_if_cancelled()
                    self.raise_if_deactivating()
        finally:
            self._jobs.discard(job)
        job.raise_if_cancelled()
        result: T = job.ending.unwrap()
        return result

    # -- pending `ObjectRef`s, which a move to another host would lose ------------------------------------------------

    def unsaved_references(self) -> list[SavedReference]:
        """Returns the `ObjectRef`s of the state whose values are not committed yet."""
        live = self._instance.live
        if live is None or live.is_discarded:
            return []
        return live.codec.references.unsaved()

    # -- the end ------------------------------------------------------------------------------------------------------

    def deactivate(self, cause: Cause) -> None:
        """Discards the object, which cancels its async methods. A sync method cannot be cancelled, so its thread is
        *abandoned*: the thread runs on, and the call raises `Deactivated` at once."""
        # An activation that has a cause already has found it by itself, as after a self-deletion. Its running call is
        # about to end with its own result, and so is not abandoned.
        if self._context.cause is None:
            self._context.end(cause)
            self._has_abandoned_jobs = True
            for job in self._jobs:
                job.wake()
        self._instance.close()
        self._factory.close()

    def raise_if_deactivating(self) -> None:
        """Any thread may call this."""
        if self._context.cause is not None:
            raise Deactivated(self._context.cause, self._instance.rejection)
