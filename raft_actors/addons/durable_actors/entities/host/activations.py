"""Keeps the activations of one host: runs their calls and messages, and decides when each one ends. Needs no Ray.

For example, the first call of `sessions["ann"]` creates an `Activation` (activation.py), which loads the state. From
there the call takes the path of any durable call (calls/instance.py). `evict` deactivates the idle activations, the
least recently used first, once they have been unused for `idle_s`, or while the host has more than `live_max`.

An async class runs on the host's event loop. A sync class runs in pool threads, so that an entity can wait for its
neighbour: another entity of this host.

After a deployment, each entity *moves*: the replaced host deactivates the entity, and then a new host loads it.
`release` and `force_moves` decide when. A deletion (`note_deletion`) and the host's end (`close`) deactivate too.
Unlike `evict`, these four can end an activation that has open calls. Such a call raises `Deactivated` to the host,
which may try the call again with the same id.

`hanging_calls` finds the calls that make no progress, for the host's status.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Container
from dataclasses import replace
from functools import partial
from typing import Any, Final, Literal, NamedTuple, TypeAlias

from raft_actors.addons.durable_actors.collection_keys import CollectionPlan, state_prefix
from raft_actors.addons.durable_actors.entities.host.activation import (
    Activation,
    ActivationState,
    Deactivated,
    OpenCall,
)
from raft_actors.addons.durable_actors.entities.host.class_mismatch import find_class_mismatch
from raft_actors.addons.durable_actors.entities.host.context import Cause
from raft_actors.addons.durable_actors.entities.host.deactivation import Deactivations
from raft_actors.addons.durable_actors.entities.host.shared_services import SharedServices
from raft_actors.addons.durable_actors.entities.host.stream_items import items_from_threads, items_on_the_loop
from raft_actors.addons.durable_actors.entities.host.suspects import EntitySuspects
from raft_actors.addons.durable_actors.entities.host.thread_jobs import ThreadJob
from raft_actors.addons.durable_actors.entities.present_call import PRESENT_CALL, EntityCall
from raft_actors.addons.durable_actors.messages.schedule import DeliveryOutcome, DueMessage
from raft_actors.addons.durable_actors.process.advice import warn_of_event
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.scheduling.call_errors import interrupted_stream
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.start.starting import Construction
from raft_actors.addons.durable_actors.wrapping.wrappers import SETTINGS, methods_of
from raft_actors.kv.errors import DurableActorError, InvalidArgument

Release: TypeAlias = Literal["moved", "send", "wait"]
"""What a replaced host answers when a later host asks it for an entity:

- "moved": the entity is not here, so the later host may activate it.
- "send": the entity stays here for now, so send the call here.
- "wait": ask again."""

EXAMINED_AT_A_CALL: Final = 8
"""The most entities that the end of a call examines for eviction. Thousands may be busy."""
HANGS_AFTER_S: Final = 60.0
"""Seconds without an answer or an item after which a call is reported."""
HANGING_MAX: Final = 3
"""The most such calls in one report."""


class ReleaseRequest(NamedTuple):
    """Describes the call or message for which a host asks for an entity."""

    entity_id: str
    method: str | None = None
    """None: for a message."""
    is_stream: bool = False
    callers: tuple[str, ...] = ()
    """The ids of the entities' calls that have led to this call, as in `EntityCall.callers`."""


class _HangingCall(NamedTuple):
    """A call that makes no progress. The first two fields sort the calls for a report."""

    is_suspended: bool
    """False for the call that blocks the event loop."""
    since_s: float
    entity_id: str
    method: str


class Activations:
    """The activations of one host. Only the host's event loop uses this object, and has to create it."""

    def __init__(
        self, cls: Any, store: str, name: str, plan: CollectionPlan, process: Process, clock: Callable[[], float]
    ) -> None:
        """`store` and `name`: those of the deployed collection. `process`: the `Process` of the host itself. `clock`: a
        monotonic clock, in seconds."""
        self.class_mismatch: Final = find_class_mismatch(cls, store, plan)
        """Why the host loads no entity, with the cure. None: its class is the deployed one."""
        # Whatever store the class names now, the host has to follow the plan of its own deployment.
        settings = replace(getattr(cls, SETTINGS), store=store)
        self.shared: Final = SharedServices(settings, plan.deployment, clock)
        """What all entities of this host share, such as their settings and the pools of threads."""
        self.suspects: Final = EntitySuspects(process)
        """Knows which entities were running when this host's last process died, and runs those one at a time. An entity
        that keeps killing the host is *barred*: its calls raise for ten minutes."""
        self.deactivations: Final = Deactivations(
            cls, self.shared.settings.timeout_s, partial(_run_hook_in_thread, self.shared)
        )
        """The discarded objects whose `__ray_shutdown__` has not ended yet."""
        self.is_replaced = False
        """Whether a deployment has replaced the host. host.py sets this after each read of the plan."""
        self.references_hold_until_s = math.inf
        """From this time on, by the host's clock, no pending `ObjectRef` keeps its entity here. Set when Ray announces
        that the host's node will stop."""
        self.is_closed = False
        self._cls = cls
        self._plan = plan
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._prefix = state_prefix(name)
        self._methods = methods_of(cls)
        self._activations: OrderedDict[str, Activation] = OrderedDict()
        """By id, the least recently used first."""
        self._called: Final[dict[Activation, str]] = {}
        """The activations with an open call, and their ids. So `hanging_calls` need not visit the idle ones."""

    def __len__(self) -> int:
        return len(self._activations)

    def ids(self) -> list[str]:
        return list(self._activations)

    def find(self, entity_id: str) -> Activation | None:
        """Returns the activation on which the entity's next call would run, if there is one."""
        activation = self._activations.get(entity_id)
        if activation is None:
            return None
        # An activation whose time is over ends now, so that no call depends on when `evict` runs.
        is_over = activation.used_s <= self._clock() - self._plan.idle_s and activation.is_idle
        # DEACTIVATING: the activation has ended by itself, as when the entity has deleted itself.
        if is_over or activation.state is ActivationState.DEACTIVATING:
            self._deactivate(entity_id, Cause.IDLE)
            return None
        return activation

    # -- calls and messages. Each may raise `Deactivated` -------------------------------------------------------------

    async def call(self, entity_id: str, call: EntityCall, arguments: Arguments) -> Any:
        """Returns the method's result, or raises its exception."""
        method = self.method(call.method, is_stream=False)
        async with self.using(entity_id, call) as activation:
            return (await activation.call(call, method, arguments)).unwrap()

    async def stream(self, entity_id: str, call: EntityCall, arguments: Arguments) -> AsyncGenerator[Any]:
        """Yields the items of a generator method.

        After `Deactivated`, the host runs the stream again, and skips as many items as it has sent. So once an item has
        left, a stream whose second run might yield other items raises an error for its caller instead."""
        method = self.method(call.method, is_stream=True)
        may_run_again = True
        items_of = items_on_the_loop if self._plan.is_async else items_from_threads
        try:
            async with (
                self.using(entity_id, call) as activation,
                contextlib.aclosing(items_of(activation, call, method, arguments)) as items,
            ):
                async for item in items:
                    activation.open_calls[call].since_s = self._clock()  # an item is progress, for `hanging_calls`
                    may_run_again = method.may_run_again_after_items
                    yield item
        except Deactivated as ended:
            # After a deletion, the host never repeats a call that has begun, and raises its own error (arrival.py).
            if may_run_again or ended.cause is Cause.DELETED:
                raise
            raise interrupted_stream(f"{self._cls.__name__}.{method.name}", _LEFT_ITS_HOST) from None

    async def deliver(self, entity_id: str, message: DueMessage, on_active: Callable[[], object]) -> DeliveryOutcome:
        """Applies a message. `on_active`: called, in any thread, just before the message's method."""
        call = EntityCall(message.method, message=message, on_active=on_active)
        async with self.using(entity_id, call) as activation:
            return await activation.deliver(call, message)

    def method(self, name: str, *, is_stream: bool) -> Method:
        """Returns the method. The calling process has checked the name, but perhaps against an earlier class."""
        self._require_deployed_class()  # the better explanation of a missing method
        method = self._methods.get(name)
        if method is None or method.is_generator != is_stream:
            raise InvalidArgument(
                f"the deployed {self._cls.__name__} has no {'generator' if is_stream else 'ordinary method'} {name!r}, "
                "so nothing was done: deploy a class that has it, with kv.entities(..., replace=True)"
            )
        return method

    def _require_deployed_class(self) -> None:
        if self.class_mismatch is not None:
            # The call may be Ray's retry of one that was committed before the host's crash.
            raise DurableActorError(f"this entity's host {self.class_mismatch}", outcome="unknown")

    @contextlib.asynccontextmanager
    async def using(self, entity_id: str, call: EntityCall) -> AsyncIterator[Activation]:
        """Gives the block the entity's activation, and for a sync class its mutex. The call counts as open before this
        method first suspends, so no move can come between the host's choice to run the call, and the call."""
        if self.is_closed:
            raise Deactivated(Cause.STOPPED)
        barred = self.suspects.objection(entity_id)
        if barred is not None:
            raise barred
        PRESENT_CALL.set(call)  # for the handles that the user's method calls
        activation = self.find(entity_id)
        if activation is None:
            activation = self._activate(entity_id)
        activation.open_calls[call] = OpenCall(
            self._clock(), asyncio.current_task(), precedes_deployment=not self.is_replaced
        )
        self._called[activation] = entity_id
        mutex = contextlib.nullcontext() if self._plan.is_async else activation.mutex
        try:
            # `watching`: if the process dies during the block, that death can count against this entity.
            async with mutex, self.suspects.watching(entity_id):
                activation.raise_if_deactivating()  # the activation may have ended while this call waited
                yield activation
        except (SystemExit, KeyboardInterrupt) as stop:  # either would end the event loop, and so every neighbour
            raise DurableActorError(
                f"the entity {entity_id!r} has raised {type(stop).__name__}, but cannot exit, because it shares its "
                "process: return or raise an Exception instead, and read the entity's state before you call again",
                outcome="unknown",
            ) from stop
        finally:
            self._end_call(entity_id, activation, call)

    def _end_call(self, entity_id: str, activation: Activation, call: EntityCall) -> None:
        """Notes that the call is no longer open, and drops the activations that are useless or too many now."""
        del activation.open_calls[call]
        if not activation.open_calls:
            del self._called[activation]
        if self._activations.get(entity_id) is activation:  # otherwise the activation has ended during the call
            self._note_use(entity_id)
            has_failed_to_load = not activation.has_loaded and not activation.open_calls
            if has_failed_to_load or activation.state is ActivationState.DEACTIVATING:
                self._deactivate(entity_id, Cause.IDLE)
        if len(self._activations) > self._plan.live_max:
            self.evict(examined_max=EXAMINED_AT_A_CALL)

    def _activate(self, entity_id: str) -> Activation:
        """Creates an activation, which loads the state only at its first call."""
        self._require_deployed_class()
        construction = Construction(
            cls=self._cls,
            is_async=self._plan.is_async,
            init=self._cls.__init__,
            args=(entity_id,),
            kwargs={},
            preset={},
            key=self._prefix + entity_id,
        )
        activation = Activation(entity_id, construction, self.shared, self.deactivations)
        self._activations[entity_id] = activation
        return activation

    def hanging_calls(self) -> list[tuple[str, str]]:
        """Returns the ids and methods of a few entities with a call that makes no progress. Any thread may ask. A call
        that blocks the event loop comes first, and then the oldest."""
        until_s = self._clock() - HANGS_AFTER_S
        running_task = asyncio.current_task(self._loop)
        worst_of_each_entity = []
        # The event loop changes both dicts meanwhile, so each is copied in one step.
        for activation, entity_id in self._called.copy().items():
            if self._activations.get(entity_id) is not activation:
                continue  # the entity was deactivated under its call
            hanging = []
            for call, open_call in activation.open_calls.copy().items():
                # A `kv.resumable` method is expected to run for a long time.
                if open_call.since_s <= until_s and self._plan.methods.get(call.method) != "resumable":
                    is_suspended = open_call.task is not running_task
                    hanging.append(_HangingCall(is_suspended, open_call.since_s, entity_id, call.method))
            if hanging:
                worst_of_each_entity.append(min(hanging))
        return [(worst.entity_id, worst.method) for worst in sorted(worst_of_each_entity)[:HANGING_MAX]]

    # -- the ways out -------------------------------------------------------------------------------------------------

    def _deactivate(self, entity_id: str, cause: Cause) -> None:
        activation = self._activations.pop(entity_id)
        if cause in (Cause.MOVED, Cause.STOPPED) and _has_unfinished_task(activation):
            warn_of_event(
                "the entity %r leaves its host with an ObjectRef whose task has not finished, so ray.get will raise "
                "for that reference: submit the task again. A deployment waits for tasks only for "
                "graceful_shutdown_timeout_s",
                entity_id,
            )
        activation.deactivate(cause)

    def evict(self, *, examined_max: int = sys.maxsize) -> None:
        """Deactivates the idle entities that were unused for `idle_s`, those beyond `live_max`, and in a replaced host
        all of them. Runs every second, and at the end of a call while the host has more than `live_max`."""
        idle_s = 0 if self.is_replaced else self._plan.idle_s
        unused_since_s = self._clock() - idle_s
        for _ in range(min(examined_max, len(self._activations))):
            entity_id, activation = next(iter(self._activations.items()))
            if activation.used_s > unused_since_s and len(self._activations) <= self._plan.live_max:
                return
            if activation.is_idle:
                self._deactivate(entity_id, Cause.IDLE)
            else:  # a busy entity goes to the back, so that the next pass sees another entity
                self._note_use(entity_id)

    def _note_use(self, entity_id: str) -> None:
        self._activations[entity_id].used_s = self._clock()
        self._activations.move_to_end(entity_id)

    def awaits_references(self) -> bool:
        """Whether a pending `ObjectRef` keeps any entity in this host."""
        return any(map(self._awaits_reference, self._activations.values()))

    def _awaits_reference(self, activation: Activation) -> bool:
        if self._clock() >= self.references_hold_until_s:
            return False
        return bool(activation.unsaved_references())

    def release(self, request: ReleaseRequest, *, is_forced: bool) -> Release:
        """Deactivates the entity for a later deployment's host, unless something keeps the entity here. A new host asks
        this before it activates the entity. This replaced host asks too, for each call that still reaches it.

        Any open call keeps the entity, and the new call usually waits. But suppose that Ann's async `wait_for_reply`
        awaits an `asyncio.Event`, which the new call `reply` would set. Each call would wait for the other. So an async
        entity's new call runs here ("send") in two cases:

        - A call from before the deployment is open (`precedes_deployment`). Later calls do not count, or an entity with
          overlapping calls would never move.
        - An open call has caused the new call, as when Ann calls Bob, and Bob calls Ann back.

        A pending `ObjectRef` keeps the entity too, because only this process can get the task's value. That task may
        call the entity, so meanwhile even a sync entity's calls run here. If such a call saves another pending
        `ObjectRef`, the entity stays for that one too.

        `is_forced`: whether `graceful_shutdown_timeout_s` has passed, after which nothing keeps the entity."""
        entity_id = request.entity_id
        activation = self.find(entity_id)
        if activation is not None:
            method = self._methods.get(request.method or "")
            # False for a message, and for a method that only the new class has.
            can_run = method is not None and method.is_generator == request.is_stream
            if self._awaits_reference(activation) and not is_forced:
                return "send" if can_run else "wait"
            if activation.open_calls and not is_forced:
                may_be_awaited = any(
                    open_call.precedes_deployment or call.id in request.callers
                    for call, open_call in activation.open_calls.items()
                )
                return "send" if self._plan.is_async and can_run and may_be_awaited else "wait"
            self._deactivate(entity_id, Cause.MOVED)
        is_shutting_down = entity_id in self.deactivations  # its `__ray_shutdown__` has not ended yet
        return "wait" if is_shutting_down else "moved"

    def force_moves(self, awaited_ids: Container[str]) -> None:
        """Deactivates each sync entity for which a call waits in this host, so that its calls go to the new host. A
        replaced host calls this every second once `graceful_shutdown_timeout_s` has passed.

        Suppose that Ann's method hangs. A new call would force her move through `release`, but a call that is already
        queued here does not ask again. Such a call waits either for Ann's mutex, as a second open call, or for its
        caller's earlier calls, in which case her id is in `awaited_ids`. An async class has neither queue."""
        if self._plan.is_async:
            return
        for entity_id, activation in list(self._activations.items()):
            if entity_id in awaited_ids or len(activation.open_calls) > 1:
                self._deactivate(entity_id, Cause.MOVED)

    def note_deletion(self, entity_id: str, version: int) -> None:
        """Deactivates a deleted entity, when the deleting process tells the host. `version`: the store's version at the
        deletion; 0: there was no state."""
        self.suspects.forget(entity_id)
        if not version:
            return
        activation = self.find(entity_id)
        # An activation that has written the head key since the deletion has a new state, and stays.
        if activation is not None and activation.head_version < version:
            self._deactivate(entity_id, Cause.DELETED)

    def close(self) -> None:
        """Deactivates all entities, busy or not, rejects further calls, and lets the threads end. To wait for the
        entities' `__ray_shutdown__`, await `deactivations.wait_for_all` afterwards."""
        self.is_closed = True
        for entity_id in list(self._activations):
            self._deactivate(entity_id, Cause.STOPPED)
        self.shared.method_pool.stop_lingering()
        self.shared.pool.stop_lingering()


_LEFT_ITS_HOST: Final = Exception("the entity has left its host, as after graceful_shutdown_timeout_s or a stop")


def _has_unfinished_task(activation: Activation) -> bool:
    """Whether the entity's state holds an `ObjectRef` whose Ray task has given neither a value nor an error yet."""
    return any(reference.outcome is None for reference in activation.unsaved_references())


async def _run_hook_in_thread(shared: SharedServices, hook: Callable[[], object]) -> object:
    """Runs a sync `__ray_shutdown__` beside the event loop."""

    async def steps() -> object:
        return hook()

    job = ThreadJob(steps())
    await asyncio.shield(job.begin(shared.method_pool))
    return job.ending.unwrap()
