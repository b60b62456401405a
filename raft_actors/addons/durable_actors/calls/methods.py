"""Builds the wrapper that `@kv.durable` puts in place of each method of the user's class.

Ray holds a *facade*, an object that shares its attributes with the inner object on which the methods run
(wrapping/wrappers.py). Each wrapper asks `target_of` on which object it was invoked:

- On the facade, as by `counter.add.remote(1)`: a new call begins, which ends with a commit (instance.py).
- On the inner object, as by `self.add(1)`: the method is part of the running call (nested.py).
- On a copy or a discarded object: the method runs as in the plain class.
- On the object of a deactivated entity, which a callback may have kept: the method raises (`reject_methods`).

A wrapper has one of four forms: function, coroutine, generator and async generator.

The file also has two helpers. `method_of` describes a user's function as a `Method`. `within` runs a function of any of
the four forms inside a `with` block.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import weakref
from collections.abc import AsyncGenerator, Callable, Generator
from contextvars import ContextVar
from typing import Any, Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.calls.generators import AsyncItems, SyncItems
from raft_actors.addons.durable_actors.calls.instance import DurableInstance
from raft_actors.addons.durable_actors.calls.nested import run_async, run_sync
from raft_actors.addons.durable_actors.commit.live import LiveObject, live_object_of
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, Suspending
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.store import run
from raft_actors.kv.errors import DurableActorError

WRAPPED: Final = "_kv_durable_method"
"""The attribute of a wrapper that holds its `Method`."""
MARKS: Final = "_kv_durable_marks"
"""The attribute in which a decorator such as `kv.once` leaves its options on a function: a dict of fields of
`Method`."""

INSTANCES: Final[dict[int, DurableInstance]] = {}
"""By the `id()` of each facade in this process: the `DurableInstance`, which runs and commits the facade's calls."""
DEACTIVATED: Final = weakref.WeakValueDictionary[int, object]()
"""The objects that were passed to `reject_methods`, by `id()`."""
IS_INSPECTING: Final = ContextVar("Ray inspects the actor", default=False)
"""True while Ray takes the facade's `repr` or truth value. The methods that this invokes are no calls."""


def is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def is_async_function(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def method_of(name: str, definition: Any, function: Callable[..., Any] | None = None) -> Method:
    """Describes a method. `definition`: the function that the user wrote. `function`: the function that a call invokes
    instead, such as one that forwards to an inherited `definition` (wrapping/wrappers.py)."""
    return Method(
        name=name,
        function=function or definition,
        is_async=is_async_function(definition),
        may_suspend=cpython.may_suspend(definition),
        is_generator=is_generator(definition),
        names_atomic=cpython.uses_name(definition, "atomic"),
        **getattr(definition, MARKS, {}),
    )


def wrap(method: Method, *, is_async: bool) -> Callable[..., Any]:
    """Returns the wrapper of a method. `is_async`: whether the wrapper is async. That can differ from
    `method.is_async`, because in an async Ray actor a sync method gets an async wrapper too."""
    if method.is_generator:
        wrapper = _suspending_stream(method) if is_async else _blocking_stream(method)
    else:
        wrapper = _suspending(method) if is_async else _blocking(method)
    setattr(wrapper, WRAPPED, method)
    return wrapper


def reject_methods(actor: object) -> None:
    """Makes the methods of this object raise from now on, because nothing saves its changes any more. A host calls this
    at the end of an entity's deactivation (entities/host/deactivation.py)."""
    with contextlib.suppress(TypeError):  # the class has `__slots__` without `__weakref__`
        DEACTIVATED[id(actor)] = actor


_USED_AFTER_DEACTIVATION: Final = (
    "a callback or thread has used an object of %s that was deactivated, so nothing was done. For delayed work, use "
    "kv.send(self.method, delay_s=...). To take the result of other work, call the entity through its collection, or "
    "await that work in a method or task, which keeps the entity active"
)


def target_of(actor: object) -> DurableInstance | LiveObject | None:
    """Returns where a method that was invoked on `actor` has to run:

    - A `DurableInstance`: the method is a new call.
    - A `LiveObject`, whose `actor` is the inner object: the method is part of the running call, or of background work.
    - None: the method runs as in the plain class, for example on a copy, or while Ray takes the facade's `repr`.

    Raises `DurableActorError` after `reject_methods`."""
    instance = INSTANCES.get(id(actor))
    if instance is None or IS_INSPECTING.get():
        live = live_object_of(actor)
        if live is None and id(actor) in DEACTIVATED:
            warn_once(_USED_AFTER_DEACTIVATION, type(actor).__name__)
            raise DurableActorError(_USED_AFTER_DEACTIVATION % type(actor).__name__, outcome="not_done")
        return live
    live = instance.live
    # The actor's own code may reach the facade too, as through a global variable. That begins no new call.
    # `has_scope` is true in the code of one of the actor's calls, and in the tasks that such code has started.
    if live is not None and live.scheduler.has_scope:
        return live
    return instance


# -- the four forms of a wrapper --------------------------------------------------------------------------------------


def _blocking(method: Method) -> Callable[..., Any]:
    """Returns a wrapper that is a plain function."""

    @functools.wraps(method.function)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        target = target_of(self)
        if isinstance(target, DurableInstance):
            # `Blocking` waits without suspending, so `run` needs no event loop. `unwrap` returns the method's result,
            # or raises its exception.
            return run(target.call(Blocking(), method, args, kwargs)).unwrap()
        if target is None:
            return method.function(self, *args, **kwargs)
        return run_sync(target, method, args, kwargs)

    return call


def _suspending(method: Method) -> Callable[..., Any]:
    """Returns a wrapper that is a coroutine function."""

    @functools.wraps(method.function)
    async def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        target = target_of(self)
        if isinstance(target, DurableInstance):
            return (await target.call(Suspending(), method, args, kwargs)).unwrap()
        if target is None:
            return await method.function(self, *args, **kwargs)
        if not method.is_async:  # a sync method, to which Ray's subclass gives an async wrapper
            return run_sync(target, method, args, kwargs)
        return await run_async(target, method, args, kwargs)

    return call


def _blocking_stream(method: Method) -> Callable[..., Any]:
    """Returns a wrapper that is a generator function."""

    @functools.wraps(method.function)
    def stream(self: Any, /, *args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
        target = target_of(self)
        if isinstance(target, DurableInstance):
            return (yield from SyncItems(target.stream(Blocking(), method, args, kwargs)))
        actor = self if target is None else target.actor
        return (yield from method.function(actor, *args, **kwargs))

    return stream


def _suspending_stream(method: Method) -> Callable[..., Any]:
    """Returns a wrapper that is an async generator function."""

    @functools.wraps(method.function)
    async def stream(self: Any, /, *args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
        target = target_of(self)
        if isinstance(target, DurableInstance):
            items = AsyncItems(target.stream(Suspending(), method, args, kwargs))
        else:
            actor = self if target is None else target.actor
            items = method.function(actor, *args, **kwargs)
        step = items.asend(None)
        while True:  # what `yield from` would do, which an async generator lacks
            try:
                item = await step
            except StopAsyncIteration:
                return
            try:
                step = items.asend((yield item))
            except GeneratorExit:
                await items.aclose()
                raise
            except BaseException as failure:
                step = items.athrow(failure)

    return stream


def within(block: Callable[..., contextlib.AbstractContextManager[None]], function: Any) -> Callable[..., Any]:
    """Returns a function that runs `function` inside `with block(args, kwargs):`. Ray decides from the form of a
    function how to call it, so the result has the form of `function`."""

    def call(*args: Any, **kwargs: Any) -> Any:
        with block(args, kwargs):
            return function(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with block(args, kwargs):
            return await function(*args, **kwargs)

    def stream(*args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
        with block(args, kwargs):
            return (yield from function(*args, **kwargs))

    async def stream_async(*args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
        with block(args, kwargs):
            async with contextlib.aclosing(function(*args, **kwargs)) as items:
                async for item in items:
                    yield item

    if is_generator(function):
        return functools.wraps(function)(stream_async if is_async_function(function) else stream)
    return functools.wraps(function)(call_async if is_async_function(function) else call)
