"""Builds the wrapper that `@kv.durable` puts in place of each method of the user's class.

Ray holds a *facade*, an object that shares its attributes with the inner object on which the methods run (wrappers.py).
Each wrapper asks `target_of` on which object it was invoked:

- On the facade, as by `counter.add.remote(1)`: a new call begins, which ends with a commit (instance.py).
- On the inner object, as by `self.add(1)`: the method is part of the running call (nested.py).
- On a copy or a discarded object: the method runs as in the plain class.

A wrapper has one of four forms: function, coroutine, generator and async generator.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncGenerator, Callable, Generator
from typing import Any, Final

from raft_actors.kv.calls import run
from raft_actors.kv.durable_actors.calls import nested
from raft_actors.kv.durable_actors.calls.generators import AsyncItems, SyncItems
from raft_actors.kv.durable_actors.calls.instance import DurableInstance
from raft_actors.kv.durable_actors.commit.live import LiveObject, live_object_of
from raft_actors.kv.durable_actors.scheduling.waiting import Blocking, Suspending
from raft_actors.kv.durable_actors.settings import Method

WRAPPED: Final = "_kv_durable_method"
"""The attribute of a wrapper that holds its `Method`."""

INSTANCES: Final[dict[int, DurableInstance]] = {}
"""By the id of the facade."""


def is_generator(function: object) -> bool:
    return inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)


def is_async_function(function: object) -> bool:
    return inspect.iscoroutinefunction(function) or inspect.isasyncgenfunction(function)


def wrap(method: Method, *, is_async: bool) -> Callable[..., Any]:
    """Returns the wrapper of a method. `is_async`: whether the wrapper is async, which in an async Ray actor also holds
    for the wrapper of a sync method."""
    if method.is_generator:
        wrapper = _suspending_stream(method) if is_async else _blocking_stream(method)
    else:
        wrapper = _suspending(method) if is_async else _blocking(method)
    setattr(wrapper, WRAPPED, method)
    return wrapper


def target_of(actor: object) -> DurableInstance | LiveObject | None:
    """Returns the instance if a method of this object is a new call, and the live object if it is part of one. None:
    the object is a copy, or has been discarded, and is an ordinary object."""
    if (instance := INSTANCES.get(id(actor))) is None:
        return live_object_of(actor)
    live = instance.live
    return live if live is not None and live.scheduler.has_scope else instance


def _blocking(method: Method) -> Callable[..., Any]:
    @functools.wraps(method.function)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        target = target_of(self)
        if isinstance(target, DurableInstance):
            return run(target.call(Blocking(), method, args, kwargs)).unwrap()
        if target is None:
            return method.function(self, *args, **kwargs)
        return nested.run_sync(target, method, args, kwargs)

    return call


def _suspending(method: Method) -> Callable[..., Any]:
    @functools.wraps(method.function)
    async def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        target = target_of(self)
        if isinstance(target, DurableInstance):
            return (await target.call(Suspending(), method, args, kwargs)).unwrap()
        if target is None:
            return await method.function(self, *args, **kwargs)
        if not method.is_async:  # a sync method, to which Ray's subclass gives an async wrapper
            return nested.run_sync(target, method, args, kwargs)
        return await nested.run_async(target, method, args, kwargs)

    return call


def _blocking_stream(method: Method) -> Callable[..., Any]:
    @functools.wraps(method.function)
    def stream(self: Any, /, *args: Any, **kwargs: Any) -> Generator[Any, Any, Any]:
        target = target_of(self)
        if isinstance(target, DurableInstance):
            return (yield from SyncItems(target.stream(Blocking(), method, args, kwargs)))
        return (yield from method.function(self if target is None else target.actor, *args, **kwargs))

    return stream


def _suspending_stream(method: Method) -> Callable[..., Any]:
    @functools.wraps(method.function)
    async def stream(self: Any, /, *args: Any, **kwargs: Any) -> AsyncGenerator[Any, Any]:
        target = target_of(self)
        if isinstance(target, DurableInstance):
            items = AsyncItems(target.stream(Suspending(), method, args, kwargs))
        else:
            items = method.function(self if target is None else target.actor, *args, **kwargs)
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
