"""Activates the entities of one host, runs their calls and messages, and deactivates them again. Needs no Ray.

For example, the first call of `sessions["ann"]` creates a `DurableInstance`, as the constructor of a durable actor
does, and that instance loads the state. From there the call takes the path of any durable call (calls/instance.py).
The entity in memory is an *activation*. `evict` deactivates the idle activations, the least recently used first, once
they have been unused for `idle_s`, or while the host has more than `live_max`. deactivation.py ends their objects.

An async class runs on the host's event loop. A sync class runs in pool threads, so that an entity can wait for its
neighbour. A mutex for each entity lets its calls run one at a time, in the order in which they have arrived here.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import sys
import time
from collections import OrderedDict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, Final, TypeVar

from raft_actors.kv.calls import run
from raft_actors.kv.durable_actors.calls.generators import AsyncItems, SyncItems
from raft_actors.kv.durable_actors.calls.instance import DurableInstance
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.entities.collection_keys import CollectionPlan, state_prefix
from raft_actors.kv.durable_actors.entities.context import NO_CALL, PRESENT_CALL, CallIdentity, EntityContext
from raft_actors.kv.durable_actors.entities.deactivation import Deactivations
from raft_actors.kv.durable_actors.entities.shared_parts import SharedParts
from raft_actors.kv.durable_actors.entities.suspects import EntitySuspects
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.layout import messages_prefix
from raft_actors.kv.durable_actors.messages.delivery import deliver
from raft_actors.kv.durable_actors.messages.dispatcher import Dispatcher, is_waiting
from raft_actors.kv.durable_actors.messages.schedule import DueMessage
from raft_actors.kv.durable_actors.messages.stored import target_of_message
from raft_actors.kv.durable_actors.process.interface import Process
from raft_actors.kv.durable_actors.scheduling.actor_call import BodyEnding
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments
from raft_actors.kv.durable_actors.scheduling.pool import WorkerPool
from raft_actors.kv.durable_actors.scheduling.waiting import Blocking, CallWaiter, Suspending
from raft_actors.kv.durable_actors.settings import DurableSettings, Method
from raft_actors.kv.durable_actors.start.starting import Construction
from raft_actors.kv.durable_actors.wrapping.wrappers import SETTINGS, methods_of
from raft_actors.kv.errors import InvalidArgument

T = TypeVar("T")

EXAMINED_AT_A_CALL: Final = 8
"""The most entities that the end of a call examines for eviction. Thousands may be busy."""
_END: Final = object()
"""Follows the last item of a stream."""


class Displaced(Exception):
    """Another host has taken the entity's state, so the call has no answer here. It may be tried again with its id."""

    def __init__(self, failure: BaseException, *, is_rejected: bool) -> None:
        self.failure = failure
        """What the call raises if it is not tried again."""
        self.is_rejected = is_rejected
        """Whether the state is newer than this host's class."""


class _Loaded:
    """An entity's instance. It builds one object after another, and each of them goes to `deactivations` once."""

    def __init__(
        self, entity_id: str, construction: Construction, shared: SharedParts, deactivations: Deactivations
    ) -> None:
        objects: list[LiveObject] = []  # the latest object, even if its `__init__` or its load has failed
        loop = asyncio.get_running_loop()

        # These functions do not refer to `self`, which would make a reference cycle.
        def new_object(*args: Any, **kwargs: Any) -> LiveObject:
            objects.append(live := LiveObject(*args, **kwargs))
            return live

        def deactivate_object() -> None:
            # An object that is still being built stays. If the instance is closed, its call comes to `before_init`.
            for live in [each for each in objects.copy() if each.is_discarded]:
                try:
                    objects.remove(live)
                except ValueError:  # another thread has just taken the object
                    continue
                deactivations.begin(entity_id, live, loop)

        async def before_init(waiter: CallWaiter) -> None:
            deactivate_object()
            await deactivations.wait(entity_id, waiter)

        self._deactivate_object = deactivate_object
        self.context: Final = EntityContext()
        class_name = construction.cls.__name__
        dependencies = shared.dependencies(self.context, class_name, entity_id, is_async=construction.is_async)
        dependencies = replace(dependencies, new_object=new_object, before_init=before_init)
        self.instance: Final = DurableInstance(construction, getattr(construction.cls, SETTINGS), dependencies)

    def close(self) -> None:
        self.instance.close()
        self._deactivate_object()


@dataclass(slots=True, eq=False)
class _Activation:
    """An entity that is loaded, or has an open call."""

    used_s: float
    open_calls: int = 0
    mutex: asyncio.Lock = field(default_factory=asyncio.Lock)
    loaded: _Loaded | None = None

    @property
    def is_idle(self) -> bool:
        live = None if self.loaded is None else self.loaded.instance.live
        return not self.open_calls and (live is None or live.is_idle)

    def unload(self) -> None:
        if self.loaded is not None:
            self.loaded.close()
            self.loaded = None


class Activations:
    """The activations of one host. Only the host's event loop uses this object."""

    def __init__(
        self, cls: Any, name: str, plan: CollectionPlan, process: Process, clock: Callable[[], float] = time.monotonic
    ) -> None:
        """`process`: the `Process` of the host itself. `clock`: measures for how many seconds an entity is idle."""
        self.settings: Final[DurableSettings] = getattr(cls, SETTINGS)
        self.shared: Final = SharedParts(self.settings, plan.generation)
        self.suspects: Final = EntitySuspects(process)
        self._cls, self._plan, self._clock = cls, plan, clock
        self._prefix = state_prefix(name)
        self._methods = methods_of(cls)
        self._method_pool = WorkerPool()
        self.deactivations: Final = Deactivations(cls, self.settings.timeout_s, self._in_thread)
        self._is_closed = False
        self._activations: OrderedDict[str, _Activation] = OrderedDict()
        """By id, the least recently used first."""

    def __len__(self) -> int:
        return len(self._activations)

    # -- calls and messages -------------------------------------------------------------------------------------------

    async def call(self, entity_id: str, name: str, arguments: Arguments, identity: CallIdentity) -> Any:
        """Returns the method's result, or raises its exception. Raises `Displaced`."""
        method = self._method(name, is_stream=False)
        async with self._using(entity_id, identity) as (instance, context):
            with _noticing_displacement(instance, context):
                ending = await self._run(lambda waiter: instance.call(waiter, method, *arguments))
            return ending.unwrap()

    async def stream(
        self, entity_id: str, name: str, arguments: Arguments, identity: CallIdentity
    ) -> AsyncGenerator[Any, None]:
        """Yields the items of a generator method. Raises `Displaced` only before the first item."""
        method = self._method(name, is_stream=True)
        async with self._using(entity_id, identity) as (instance, context):
            items_of = _items_on_the_loop if self._plan.is_async else self._items_from_threads
            async with contextlib.aclosing(items_of(instance, method, arguments)) as items:
                with _noticing_displacement(instance, context):
                    item = await anext(items, _END)
                while item is not _END:
                    yield item
                    item = await anext(items, _END)

    def start_dispatcher(self, loop: asyncio.AbstractEventLoop, index: int) -> Dispatcher:
        """Begins to deliver the messages of the entities that the plan gives to this host. Blocks, to connect."""
        return Dispatcher(
            self.shared.connection().store,
            messages_prefix(self._prefix),
            self._cls,
            lambda message: asyncio.run_coroutine_threadsafe(self._deliver(message), loop),
            lambda key: self._plan.host_of(key.removeprefix(self._prefix)) == index,
        )

    async def _deliver(self, message: DueMessage) -> bool:
        entity_id = target_of_message(message.key).removeprefix(self._prefix)
        if entity_id not in self._activations:  # a message that is gone must not activate its entity, or create it
            waits = self.shared.pool.submit(lambda: is_waiting(self.shared.connection().store, message))
            if not await asyncio.wrap_future(waits):
                return True
        async with self._using(entity_id, NO_CALL) as (instance, _):
            activation = self._activations[entity_id]
            has_queue = bool if self._plan.is_async else lambda: activation.open_calls > 1
            return await self._run(lambda waiter: deliver(instance, waiter, message, has_queue))

    def _method(self, name: str, *, is_stream: bool) -> Method:
        """The caller has checked the name, but perhaps against the plan of an earlier class."""
        if (method := self._methods.get(name)) is None or method.is_generator != is_stream:
            raise InvalidArgument(
                f"the deployed {self._cls.__name__} has no {'generator' if is_stream else 'ordinary method'} {name!r}, "
                "so nothing was done: deploy a class that has it, with kv.entities(..., replace=True)"
            )
        return method

    @contextlib.asynccontextmanager
    async def _using(
        self, entity_id: str, identity: CallIdentity
    ) -> AsyncIterator[tuple[DurableInstance, EntityContext]]:
        """Gives the block the entity's instance, and for a sync class its mutex. Meanwhile no eviction takes it."""
        if (barred := self.suspects.objection(entity_id)) is not None:
            raise barred
        PRESENT_CALL.set(identity)
        if (activation := self._activations.get(entity_id)) is None:
            activation = self._activations[entity_id] = _Activation(self._clock())
        activation.open_calls += 1
        try:
            async with (
                contextlib.nullcontext() if self._plan.is_async else activation.mutex,
                self.suspects.watching(entity_id),
            ):
                if self._is_closed:
                    raise DurableActorError(
                        f"the host of the entity {entity_id!r} is being stopped: start the hosts with kv.entities, "
                        "and read the entity's state before you call again",
                        outcome="unknown",  # this may be a retry
                    )
                if activation.loaded is None or activation.loaded.context.has_ended:
                    activation.unload()
                    activation.loaded = self._load(entity_id)
                yield activation.loaded.instance, activation.loaded.context
        except (SystemExit, KeyboardInterrupt) as stop:  # either would end the event loop, and so every neighbour
            raise DurableActorError(
                f"the entity {entity_id!r} has raised {type(stop).__name__}, but cannot exit, because it shares its "
                "process: return or raise an Exception instead, and read the entity's state before you call again",
                outcome="unknown",
            ) from stop
        finally:
            activation.open_calls -= 1
            self._note_use(entity_id)
            if not activation.open_calls and (activation.loaded is None or activation.loaded.instance.live is None):
                self._activations.pop(entity_id).unload()  # the load has failed
            if len(self._activations) > self._plan.live_max:
                self.evict(examined_max=EXAMINED_AT_A_CALL)

    def _load(self, entity_id: str) -> _Loaded:
        """The instance loads the state at its first call."""
        construction = Construction(
            cls=self._cls,
            is_async=self._plan.is_async,
            init=self._cls.__init__,
            args=(entity_id,),
            kwargs={},
            preset={},
            key=self._prefix + entity_id,
        )
        return _Loaded(entity_id, construction, self.shared, self.deactivations)

    async def _run(self, steps: Callable[[CallWaiter], Coroutine[Any, Any, T]]) -> T:
        if self._plan.is_async:
            return await steps(Suspending())
        return await self._in_thread(lambda: run(steps(Blocking())))

    async def _items_from_threads(
        self, instance: DurableInstance, method: Method, arguments: Arguments
    ) -> AsyncGenerator[Any, None]:
        def blocking_items() -> Generator[Any, None, None]:
            yield from SyncItems(instance.stream(Blocking(), method, *arguments))

        items = blocking_items()
        try:
            while (item := await self._in_thread(partial(next, items, _END))) is not _END:
                yield item
        finally:
            await self._in_thread(items.close)

    async def _in_thread(self, job: Callable[[], T]) -> T:
        """A cancellation cannot stop the thread, so the entity keeps its mutex until the job has ended."""
        future = self._method_pool.submit(partial(contextvars.copy_context().run, _ending_of, job))
        result: T = (await to_its_end(asyncio.wrap_future(future))).unwrap()
        return result

    # -- eviction -----------------------------------------------------------------------------------------------------

    def evict(self, *, idle_s: float | None = None, examined_max: int = sys.maxsize) -> None:
        """Deactivates the entities that were idle for `idle_s` (default: the plan's), and those beyond `live_max`."""
        unused_since_s = self._clock() - (self._plan.idle_s if idle_s is None else idle_s)
        for _ in range(min(examined_max, len(self._activations))):
            entity_id, activation = next(iter(self._activations.items()))
            if activation.used_s > unused_since_s and len(self._activations) <= self._plan.live_max:
                return
            if activation.is_idle:
                self._activations.pop(entity_id).unload()
            else:
                self._note_use(entity_id)

    def _note_use(self, entity_id: str) -> None:
        self._activations[entity_id].used_s = self._clock()
        self._activations.move_to_end(entity_id)

    def close(self) -> None:
        """Deactivates all entities, busy or not, rejects further calls, and lets the threads end. To wait for the
        hooks, await `deactivations.wait_for_all` afterwards."""
        self._is_closed = True
        for activation in self._activations.values():
            activation.unload()
        self._method_pool.stop_lingering()
        self.shared.pool.stop_lingering()


@contextlib.contextmanager
def _noticing_displacement(instance: DurableInstance, context: EntityContext) -> Iterator[None]:
    try:
        yield
    except Exception as failure:
        if context.has_ended:
            raise Displaced(failure, is_rejected=instance.is_rejected) from None
        raise


async def to_its_end(awaitable: Awaitable[T], on_cancel: Callable[[], object] = bool) -> T:
    """Awaits work that runs elsewhere. If this task is cancelled, it calls `on_cancel`, and still waits for the end."""
    future = asyncio.ensure_future(awaitable)
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        on_cancel()
        while not future.done():
            with contextlib.suppress(Exception, asyncio.CancelledError):
                await asyncio.shield(future)
        raise


def _ending_of(job: Callable[[], Any]) -> BodyEnding:
    """A future would mistake some exceptions for its own state, such as `StopIteration` and `CancelledError`."""
    try:
        return BodyEnding(job())
    except BaseException as failure:
        return BodyEnding(failure=failure)


async def _items_on_the_loop(
    instance: DurableInstance, method: Method, arguments: Arguments
) -> AsyncGenerator[Any, None]:
    items = AsyncItems(instance.stream(Suspending(), method, *arguments))
    with contextlib.suppress(StopAsyncIteration):
        while True:
            item = await items.asend(None)
            try:
                yield item
            except BaseException:  # the consumer has left
                await items.aclose()
                raise
