"""The host: a Ray actor that holds some of a collection's entities in memory, and serves their calls.

The collection's plan is a key in the store (collection_keys.py). Each deployment writes a plan with a new random
`generation`, and starts its hosts with that generation. The plan names a host if both have the same generation. While
that is so, the host runs calls (activations.py) and delivers the messages of `kv.send`.

Suppose that `kv.entities(..., replace=True)` writes a new plan, and a caller still sends a call to an old host. The old
host forwards the call to a new host, with the call's original id and time. The old host ends when it has had no call
for a minute.

During such a change, an old and a new host may both load one entity. That costs only time. The entity's head key lets
just one of the two commit (commit/owner.py). In the other host the call raises `Displaced`, and is tried again, there
or in the new host. If the call has already taken effect, its record answers the second try.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import time
from collections.abc import AsyncGenerator, Iterator
from functools import partial
from typing import Any, ClassVar, Final, NamedTuple

import ray
from ray import cloudpickle

from raft_actors.errors import HeadUnreachable, RaftActorsError
from raft_actors.kv.durable_actors.entities.activations import Activations, Displaced, to_its_end
from raft_actors.kv.durable_actors.entities.collection_keys import PLANS, CollectionPlan
from raft_actors.kv.durable_actors.entities.context import NO_CALL, PRESENT_CALL, CallIdentity
from raft_actors.kv.durable_actors.entities.order import EarlierCalls
from raft_actors.kv.durable_actors.entities.reporting import HostReporter
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.messages.dispatcher import Dispatcher
from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.process.ray_process import RayProcess, find_actor
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments, copy_arguments
from raft_actors.network import ray_internals
from raft_actors.network.actors import runtime_context

LOG: Final = logging.getLogger("raft_actors.kv")

NAMESPACE: Final = "raft-actors-entities"
"""One namespace for all hosts, so that a handle works in every job."""
TICK_S: Final = 1.0
"""Seconds between two reads of the plan, and between two evictions of idle entities."""
PLAN_TIMEOUT_S: Final = 2.0
FORWARD_S: Final = 60.0
"""Seconds without an open call after which a replaced host ends."""
UNNAMED_S: Final = 600.0
"""Seconds after which a new host ends if no plan has ever named it. The time is long, because `kv.entities` writes the
plan only after all new hosts have started."""


def host_name(store: str, name: str, plan: CollectionPlan, index: int) -> str:
    return f"{store}/{name}/{plan.generation}/{index}"


class HostSetup(NamedTuple):
    """What all hosts of one deployment are started with."""

    store: str
    name: str
    plan: CollectionPlan
    pickled_class: bytes
    """The entities' class. It stays pickled, because Ray unpickles the host's class with this setup in every process
    that has a handle of the host, and such a process may be unable to import the entities' class."""


class CallEnvelope(NamedTuple):
    """Describes a call, apart from its arguments. The arguments are passed beside the envelope, because Ray resolves an
    `ObjectRef` only if it is a top-level argument."""

    entity_id: str
    method: str
    sent_s: float
    """When the caller has sent the call, in seconds since 1970 (expiring_calls.py)."""
    earlier: EarlierCalls = EarlierCalls()
    """This caller's other unfinished calls of this entity, which have to end first (order.py)."""
    call_id: str | None = None
    """Set if the call is forwarded. Otherwise the id is that of Ray's task."""

    def send(self, host: Any, arguments: Arguments, *, is_stream: bool) -> Any:
        return (host.stream if is_stream else host.call).remote(self, *arguments[0], **arguments[1])

    def as_received(self) -> CallEnvelope:
        """Returns the envelope to run or to forward, once the earlier calls have ended."""
        return self._replace(earlier=EarlierCalls(), call_id=self.call_id or runtime_context().get_task_id())

    @property
    def identity(self) -> CallIdentity:
        return CallIdentity(self.call_id, self.sent_s)


class HostActor:
    """Each deployment derives a class from this one, to give it the `setup`. Runs on Ray's event loop."""

    setup: ClassVar[HostSetup]

    async def __init__(self, index: int) -> None:  # type: ignore[misc]  # Ray runs it on the event loop
        self._index = index
        self._process = RayProcess()
        forbid_exit_actor()
        PRESENT_CALL.set(NO_CALL)  # the class's module may call `kv.entities`, which must not start further hosts
        name, plan, cls = self.setup.name, self.setup.plan, cloudpickle.loads(self.setup.pickled_class)
        self._activations = Activations(cls, name, plan, self._process)
        self._reporter = HostReporter(self._activations, name, plan, index, self._process.actor_id)
        self._for_ever = contextlib.ExitStack()
        """Holds a context that is entered for the life of the process, and never left."""
        if not plan.is_async:  # Ray would warn of a `ray.get` in a sync method, which blocks no event loop
            self._for_ever.enter_context(ray_internals.no_blocking_get_warning())
        self._dispatcher: Dispatcher | None = None
        self._is_named = False
        """Whether the last plan that was read names this host."""
        self._plan_read: asyncio.Task[CollectionPlan | None] | None = None
        self._unused_s_max = UNNAMED_S
        """Seconds after `_needed_s` at which this host ends, unless the plan names it."""
        self._open_count = 0
        self._needed_s = time.monotonic()
        """When this host was last known to be named, or had an open call."""
        self._tasks = [asyncio.create_task(self._follow_plan()), asyncio.create_task(self._evict_and_watch_loop())]

    # -- the methods that Ray calls ------------------------------------------------------------------------------------

    async def call(self, _kv_envelope: CallEnvelope, *args: Any, **kwargs: Any) -> Any:
        """Runs a call of an entity's method here, or forwards it to the host that has replaced this one. The odd name
        `_kv_envelope` cannot collide with a keyword argument of the user's method."""
        with self._counting():
            await _kv_envelope.earlier.wait()
            envelope, arguments = _kv_envelope.as_received(), (args, kwargs)
            displaced: Displaced | None = None
            while (successor := await self._successor(envelope, displaced)) is None:
                spare = copy_arguments(arguments, may_pickle=True)  # for a second try, after `Displaced`
                try:
                    return await self._activations.call(
                        envelope.entity_id, envelope.method, arguments, envelope.identity
                    )
                except Displaced as failure:
                    displaced, arguments = failure, _untouched(spare, failure)
            forwarded = envelope.send(successor, arguments, is_stream=False)
            # If this call is cancelled, cancel the forwarded call, and still wait for its end. The caller's next call
            # waits only for this call, and could otherwise overtake the forwarded one.
            return await to_its_end(forwarded, partial(ray.cancel, forwarded))

    async def stream(self, _kv_envelope: CallEnvelope, *args: Any, **kwargs: Any) -> AsyncGenerator[Any, None]:
        """Like `call`, for a generator method."""
        with self._counting(), self._failing_the_stream():
            await _kv_envelope.earlier.wait()
            envelope, arguments = _kv_envelope.as_received(), (args, kwargs)
            displaced: Displaced | None = None
            while True:
                successor = await self._successor(envelope, displaced)
                spare = copy_arguments(arguments, may_pickle=True)
                if successor is None:
                    items = self._activations.stream(envelope.entity_id, envelope.method, arguments, envelope.identity)
                else:
                    items = self._forwarded_items(envelope, successor, arguments)
                try:
                    async with contextlib.aclosing(items):
                        async for item in items:
                            yield item
                except Displaced as failure:
                    displaced, arguments = failure, _untouched(spare, failure)
                else:
                    return

    async def fold(self, earlier: EarlierCalls) -> None:
        """Returns when these calls have ended. A caller with many unfinished calls sends the one reference of this task
        with its next call, instead of a reference for each of those calls (order.py)."""
        with self._counting():
            await earlier.wait()

    async def close(self) -> None:
        """Deactivates all entities, and waits for their `__ray_shutdown__`. The caller then kills this host."""
        self._activations.close()
        await self._activations.deactivations.wait_for_all()

    # -- forwarding ---------------------------------------------------------------------------------------------------

    async def _successor(self, envelope: CallEnvelope, displaced: Displaced | None) -> Any:
        """Returns the host to which the call has to be forwarded, or None if this host runs the call. `displaced`: the
        exception of the call's previous try in this host, if any.

        A call is forwarded only by a plan that was just read from the store. With cached plans, two hosts could each
        take the other for the present one, and pass the call back and forth."""
        if self._is_named and displaced is None:
            return None
        try:
            plan = await self._read_plan()
        except RaftActorsError:  # the store is down for every host, so keep the call here
            plan = self.setup.plan
        if plan is not None and plan.generation == self.setup.plan.generation:
            if displaced is not None and displaced.is_rejected:  # the entity's state is newer than this host's class
                raise displaced.failure
            return None
        if plan is not None and plan.hosts:
            name = host_name(self.setup.store, self.setup.name, plan, plan.host_of(envelope.entity_id))
            # `ValueError` means that the new host is gone. `HeadUnreachable` would tell the caller that the call had no
            # effect, although an earlier try may have committed. Both give way to the error below.
            with contextlib.suppress(ValueError, HeadUnreachable):
                return await asyncio.to_thread(find_actor, name, NAMESPACE)
        raise DurableActorError(
            f"the hosts of the entities {self.setup.name!r} were stopped during this call, or Ray's head node is down: "
            "start them with kv.entities, and read the entity's state before you call again",
            outcome="unknown",
        )

    async def _forwarded_items(
        self, envelope: CallEnvelope, host: Any, arguments: Arguments
    ) -> AsyncGenerator[Any, None]:
        references = envelope.send(host, arguments, is_stream=True)
        try:
            async for reference in references:
                yield await reference
        except (asyncio.CancelledError, GeneratorExit):
            ray.cancel(references)
            await asyncio.gather(references.completed(), return_exceptions=True)
            raise

    @contextlib.contextmanager
    def _failing_the_stream(self) -> Iterator[None]:
        """Raises an error in a form that reaches the stream's caller.

        Suppose that a stream has sent five items, its host dies, and Ray's retry fails at once. Ray drops the first
        five results of the retry, even an error, so the caller would see a normal end. A host cannot tell whether a
        stream is such a retry, so it does this for all streams, including forwarded ones."""
        try:
            yield
        except Exception as failure:
            raise self._process.failed_stream(failure) from failure

    @contextlib.contextmanager
    def _counting(self) -> Iterator[None]:
        """Counts an open call, during which a replaced host must not end."""
        self._open_count += 1
        try:
            yield
        finally:
            self._open_count -= 1
            self._needed_s = time.monotonic()

    # -- background work ----------------------------------------------------------------------------------------------

    async def _read_plan(self) -> CollectionPlan | None:
        """Raises the store's errors. Calls that arrive together, as after a restart, share one read."""
        if self._plan_read is None or self._plan_read.done():
            self._plan_read = asyncio.create_task(asyncio.to_thread(self._read_plan_blocking))
        return await asyncio.shield(self._plan_read)

    def _read_plan_blocking(self) -> CollectionPlan | None:
        value = self._activations.shared.connection().store.get(PLANS + self.setup.name, None, timeout_s=PLAN_TIMEOUT_S)
        plan = None if value is None else CollectionPlan.decode(value)
        self._is_named = plan is not None and plan.generation == self.setup.plan.generation
        return plan

    async def _follow_plan(self) -> None:
        """Runs the dispatcher while the plan names this host, and ends the host when it is no longer needed."""
        while True:
            try:
                await self._read_plan()
                await (self._serve() if self._is_named else self._retire())
            except Exception:  # the usual cause, an outage, reaches the user in other ways
                LOG.debug("a host of entities could not follow its plan", exc_info=True)
            await asyncio.sleep(TICK_S)

    async def _serve(self) -> None:
        self._unused_s_max, self._needed_s = FORWARD_S, time.monotonic()
        if self._dispatcher is None:
            self._dispatcher = self._activations.start_dispatcher(asyncio.get_running_loop(), self._index)
        if self._dispatcher.is_synced:
            # For some seconds after a restart, the host notes which entities run, to find one that keeps killing it
            # (suspects.py). Those seconds begin only once the stored messages are read, since a message may be the
            # cause.
            self._activations.suspects.begin_countdown()
        await asyncio.to_thread(self._reporter.report, self._dispatcher)

    async def _retire(self) -> None:
        """Runs every second while the plan does not name this host. Stops delivering messages, unloads the idle
        entities, and ends the host once it has been unused for long enough."""
        if self._dispatcher is not None:
            self._dispatcher.close()
            self._dispatcher = None
        self._activations.evict(idle_s=0)
        if not self._open_count and time.monotonic() > self._needed_s + self._unused_s_max:
            await self.close()
            ray.kill(runtime_context().current_actor, no_restart=True)

    async def _evict_and_watch_loop(self) -> None:
        """Unloads idle entities every second. Also warns if its own sleep ends over a second late, which shows that
        something has blocked the event loop."""
        while True:
            self._activations.evict()
            due_s = time.monotonic() + TICK_S
            await asyncio.sleep(TICK_S)
            if self.setup.plan.is_async and time.monotonic() > due_s + TICK_S:
                warn_once(
                    "the event loop of a host of %s was blocked for over a second, which stalls all entities of that "
                    "host: move blocking work into asyncio.to_thread, or pass more hosts= to kv.entities",
                    self.setup.plan.class_name,
                )


def forbid_exit_actor() -> None:
    """Makes `ray.actor.exit_actor` raise in this process. Catching Ray's own exception would not stop the exit.

    The function's code is replaced, and not its name, because an earlier task of this process may have imported it."""
    inspect.unwrap(ray.actor.exit_actor).__code__ = _reject_exit.__code__


def _reject_exit() -> None:
    """Runs with the globals of Ray's module."""
    from raft_actors.kv.durable_actors.errors import DurableActorError  # noqa: PLC0415

    raise DurableActorError(
        "an entity cannot call exit_actor, because it shares its process: return or raise an Exception instead, and "
        "read the entity's state before you call again",
        outcome="unknown",
    )


def _untouched(spare: Arguments | None, displaced: Displaced) -> Arguments:
    """Returns the copy of the arguments for another try, since the first try may have changed the originals. If the
    arguments could not be copied, raises the first try's error."""
    if spare is None:
        raise displaced.failure from None
    return spare
