"""Adapts the subclass that Ray makes of a durable class, so that whatever Ray lets a caller call is a durable call.

An actor has three classes, each derived from the one above it. For an async `Counter` with a sync method `add`:

    class                in this file          made by         its `add` is
    the user's class     `cls.__base__`        the user        sync
    Ray's subclass       `cls`                 `@ray.remote`   async (`adapt`)
    the facade's class   `facade_class(cls)`   this file       sync again

The *facade* is the object that Ray holds. It shares its attributes with an *inner object* of the user's class, on which
the methods run (wrappers.py). `INSTANCES` maps a facade's id to its *instance*, which runs the calls.

A *wrapper*, made by `wrap`, is a function that runs a method as a durable call. Its attribute `WRAPPED` describes that
method. `@kv.durable` has already put wrappers into the user's class, each sync or async like its method. Only most
special methods, such as `__len__`, have none there.

Ray reaches an actor's code in two ways, which need different forms of one method:

- For `actor.add.remote()`, Ray invokes the function that it has found in its subclass. In an async actor every function
  of that subclass is async, so that a sync method can wait for the mutex and the commit.
- A compiled graph, a function of `__ray_call__`, `len` and `repr` look the method up on the facade, and need the result
  at once. So the facade has a class of its own, in which each method is sync or async as the user wrote it.

Four methods are added or wrapped, although the user may not have written them:

- `__kv_committed__` answers the entry and the exit of a `kv.committed` block, with which a caller waits until its calls
  to a write-behind actor are committed.
- `__kv_deliver__` applies a message that the actor has sent to itself (messages/own_messages.py).
- `__ray_call__`, with which Ray runs any function on the actor, commits what the function has changed.
- `__ray_shutdown__` commits the calls that write-behind has already answered, and then runs the user's own hook.

A static method or a class method is no durable call. It is wrapped only so that Ray does not retry it forever if it
kills the process (`_counted`).

Ray pickles its subclass by value, including the nested functions below and the global variables that they use. A nested
function that used `INSTANCES` directly would get a copy of that dict. So the nested functions call module-level
functions such as `confirm`, which are pickled by name.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
from collections.abc import Callable, Coroutine
from contextvars import copy_context
from types import MethodType
from typing import Any, Final

from raft_actors.addons.durable_actors.calls import methods
from raft_actors.addons.durable_actors.calls.methods import INSTANCES, IS_INSPECTING, WRAPPED, method_of, within, wrap
from raft_actors.addons.durable_actors.messages import delivery
from raft_actors.addons.durable_actors.messages.own_messages import DELIVER
from raft_actors.addons.durable_actors.messages.schedule import DeliveryOutcome, DueMessage
from raft_actors.addons.durable_actors.process import actor_internals
from raft_actors.addons.durable_actors.process.ray_process import HANDLE_ATTRIBUTES
from raft_actors.addons.durable_actors.scheduling.waiting import Blocking, CallWaiter, Suspending, submit_once
from raft_actors.addons.durable_actors.settings import Method
from raft_actors.addons.durable_actors.store import run
from raft_actors.addons.durable_actors.write_behind import confirmation
from raft_actors.addons.durable_actors.write_behind.answering_early import CONFIRM, WriteBehindInstance

RAYS_CLASS: Final = "_kv_durable_rays_class"
"""The attribute of a facade's class that holds Ray's subclass."""
_UNREACHABLE: Final = frozenset({"__annotate__", "__annotate_func__", *HANDLE_ATTRIBUTES})
"""The names that no caller can call through a handle. The first two are functions that Python generates for
annotations. The others are attributes of the handle itself, such as `actor.__repr__`."""


def reachable_members(cls: type) -> dict[str, Any]:
    """Returns all attributes of the class by name, methods or not, except those that no handle can call."""
    return {name: inspect.getattr_static(cls, name, None) for name in dir(cls) if name not in _UNREACHABLE}


# -- Ray's subclass ----------------------------------------------------------------------------------------------------


def adapt(cls: Any, *, is_async: bool) -> None:
    """Gives Ray's subclass the functions that Ray invokes, and makes the subclass create objects of the facade's class.
    wrappers.py calls this when `ray.remote` derives the subclass. `is_async`: whether the actor has an event loop."""

    def new(wanted: type, /, *args: Any, **kwargs: Any) -> Any:
        # Where Ray asks for an object of its subclass, create one of the facade's class instead.
        if wanted is cls:
            wanted = facade_class(cls)
        create = cls.__base__.__new__
        if create is object.__new__:  # which accepts no further arguments
            return create(wanted)
        return create(wanted, *args, **kwargs)

    def wrap_ray_call(ray_call: Callable[..., Any]) -> Callable[..., Any]:
        return _counted(ray_call.__name__, _committing(ray_call, is_async=is_async))

    for name, member in reachable_members(cls.__base__).items():
        _adapt_member(cls, name, member, is_async=is_async)
    setattr(cls, CONFIRM, _added_method(CONFIRM, confirm, is_async=is_async))
    setattr(cls, DELIVER, _added_method(DELIVER, deliver, is_async=is_async))
    actor_internals.wrap_function_calls(cls, wrap_ray_call)  # replaces `cls.__ray_call__`
    cls.__new__ = staticmethod(new)


def _adapt_member(cls: type, name: str, member: object, *, is_async: bool) -> None:
    """Overrides one attribute of the user's class in Ray's subclass, if Ray needs another wrapper for it:

        the user's class has                          Ray's subclass gets
        a wrapper, sync or async like the actor       nothing, and inherits that wrapper
        a sync wrapper, in an async actor             an async wrapper of the same method
        a function without a wrapper, as `__len__`    a wrapper, sync or async like the actor
        a static method or a class method             that method inside `_counted`

    A function that Ray has defined in the subclass itself (`vars(cls)`) is not replaced by a wrapper."""
    if inspect.isfunction(member):
        has_fitting_wrapper = hasattr(member, WRAPPED) and methods.is_async_function(member) == is_async
        if has_fitting_wrapper or name in vars(cls):
            return
        method = getattr(member, WRAPPED, None)
        if method is None:
            method = method_of(name, member)
        setattr(cls, name, wrap(method, is_async=is_async))
    elif isinstance(member, staticmethod | classmethod) and inspect.isfunction(member.__func__):
        decorator = type(member)
        setattr(cls, name, decorator(_counted(name, member.__func__)))


def _added_method(
    name: str, serve: Callable[[object, CallWaiter, Any], Coroutine[Any, Any, Any]], *, is_async: bool
) -> Callable[..., Any]:
    """Returns a sync or async method called `name`, which passes its one argument to `serve`."""

    def call(self: Any, argument: Any) -> Any:
        return run(serve(self, Blocking(), argument))

    async def call_async(self: Any, argument: Any) -> Any:
        return await serve(self, Suspending(), argument)

    method = call_async if is_async else call
    method.__name__ = name
    return method


# -- the facade's class ------------------------------------------------------------------------------------------------


@functools.lru_cache(256)
def facade_class(cls: Any) -> type:
    """Returns the class of the objects that Ray, or a test, creates from Ray's subclass.

    The class derives from Ray's subclass, and puts the methods of the user's class back, so that a sync method is sync
    again."""
    members: dict[str, Any] = {}
    for name, member in reachable_members(cls.__base__).items():
        if inspect.isfunction(member):
            members[name] = member
    users_shutdown = members.pop("__ray_shutdown__", None)
    special_wrappers = _missing_wrappers(members)

    def look_up(self: Any, name: str) -> Any:
        """The facade's `__getattribute__`. A compiled graph looks a special method such as `__iadd__` up by name, and
        gets a wrapper that makes a durable call. An operator such as `+=` bypasses `__getattribute__`, and makes no
        call."""
        if name in special_wrappers:
            return MethodType(special_wrappers[name], self)
        return cls.__getattribute__(self, name)

    def shut_down(self: Any) -> Any:
        before_exit(self)  # first, because the user's hook may take the attributes apart
        if users_shutdown is None:
            return None
        return users_shutdown(self)

    members |= {
        "__getattribute__": look_up,
        "__ray_shutdown__": shut_down,
        "__module__": cls.__module__,
        RAYS_CLASS: cls,
        "__init__": cls.__base__.__init__,  # `reachable_members` omits it, because a handle has its own `__init__`
        "__repr__": functools.partialmethod(inspected, cls.__base__.__repr__, fallback=cls.__name__),
    }
    if "__bool__" in members or "__len__" in members:
        truth_value = members.get("__bool__", lambda self: len(self) > 0)
        members["__bool__"] = functools.partialmethod(inspected, truth_value, fallback=True)
    return type(cls.__name__, (cls,), members)


def _missing_wrappers(functions: dict[str, Callable[..., Any]]) -> dict[str, Callable[..., Any]]:
    """Returns a wrapper for each of these functions that has none, by name. wrappers.py leaves most special methods,
    such as `__iadd__` and `__len__`, without a wrapper."""
    wrappers = {}
    for name, function in functions.items():
        if not hasattr(function, WRAPPED):
            method = method_of(name, function)
            wrappers[name] = wrap(method, is_async=method.is_async)
    return wrappers


def inspected(facade: object, method: Callable[[Any], Any], fallback: object) -> Any:
    """Runs `__repr__` or `__bool__` without making a call, and returns `fallback` instead of raising.

    Ray takes the actor's `repr` after a start, and its truth value after any exception, and an error there ends the
    process. But the store may be down, and if the state could not be loaded yet, the object has no attributes."""
    try:
        with IS_INSPECTING.set(True):
            return method(facade)
    except Exception:  # the user's method may raise anything
        return fallback


# -- code that runs outside any durable call ---------------------------------------------------------------------------


def _counted(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps a function that Ray runs outside any durable call, such as a static method. If the function kills the
    process too often, the wrapper raises instead of running it again (start/crashes.py)."""
    block = functools.partial(counting_deaths, name, methods.is_generator(function))
    return within(block, function)  # runs `function` inside `with block(args, kwargs):`


def counting_deaths(name: str, is_stream: bool, *_: object) -> contextlib.AbstractContextManager[None]:
    """Returns the block in which `_counted` runs its function. A static method has no `self` that would lead to the
    instance. So this looks for the instance that is this process's Ray actor (`has_own_process`), newest first. Other
    instances belong to ordinary durable objects in the process. `_`: the function's arguments, which are not needed."""
    for instance in reversed(INSTANCES.copy().values()):
        if instance.process.has_own_process:
            return instance.counting_deaths(name, is_stream=is_stream)
    return contextlib.nullcontext()


# -- `__kv_committed__`, `__kv_deliver__` and `__ray_shutdown__` -------------------------------------------------------


async def confirm(facade: object, waiter: CallWaiter, object_id: str | None) -> str | None:
    """Serves the entry or the exit of a `kv.committed` block (write_behind/answering_early.py).

    At the entry, `object_id` is None, and the result is the present inner object's id, which the exit passes back.
    Returns None without write-behind, and for an object that is not durable, as in a crash test's run of the plain
    class."""
    return await confirmation.confirm(INSTANCES.get(id(facade)), waiter, object_id)


async def deliver(facade: object, waiter: CallWaiter, message: DueMessage) -> DeliveryOutcome:
    """Serves `__kv_deliver__` (messages/delivery.py)."""
    return await delivery.deliver(INSTANCES[id(facade)], waiter, message)


def before_exit(facade: object) -> None:
    """Commits the calls that write-behind has answered, and flushes the actor's measurements."""
    instance = INSTANCES.get(id(facade))
    if isinstance(instance, WriteBehindInstance):
        instance.before_exit()
    if instance is not None and instance.live is not None:
        instance.live.current.meter.flush()


# -- `__ray_call__` ----------------------------------------------------------------------------------------------------


def _committing(ray_call: Callable[..., Any], *, is_async: bool) -> Callable[..., Any]:
    """Wraps `__ray_call__`, whose function may change attributes directly, so that those changes are committed.

    A compiled graph sends a function that invokes the actor's methods in an endless loop, and each of those has to
    commit. So by default the function is not a durable call itself, and its direct changes are committed when it ends.

    In an async actor, the function runs in a thread beside the event loop, as in the plain class. Another call's commit
    could then hold half of the function's changes. So in an async actor, a function that the user has sent runs as one
    durable call, under the mutex. A function of Ray's own still does not."""
    # `is_stale`: as with `@kv.stale`, a call that has changed nothing need not check who owns the state.
    method = Method(name=ray_call.__name__, function=ray_call, is_async=False, is_stale=True)
    as_one_call = wrap(method, is_async=False)

    @functools.wraps(ray_call)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        run(before_direct_changes(self, Blocking()))
        try:
            return ray_call(self, *args, **kwargs)
        finally:
            run(commit_direct_changes(self, Blocking()))

    @functools.wraps(ray_call)
    async def call_async(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        sent_function = args[0] if args else None
        if has_state(self) and not _is_rays_function(sent_function):
            return await in_own_thread(functools.partial(as_one_call, self, *args, **kwargs))
        await before_direct_changes(self, Suspending())
        try:
            return await in_own_thread(functools.partial(ray_call, self, *args, **kwargs))
        finally:
            await commit_direct_changes(self, Suspending())

    return call_async if is_async else call


def has_state(facade: object) -> bool:
    """Whether the facade is durable, and an inner object has been built for it."""
    instance = INSTANCES.get(id(facade))
    return instance is not None and instance.live is not None


async def in_own_thread(job: Callable[[], Any]) -> Any:
    """Runs the job in a new thread. `asyncio.to_thread` would use the event loop's executor, which the user's code
    needs too. The job would have to wait for a free thread there, and a compiled graph's loop would occupy that thread
    forever."""
    job_in_context = functools.partial(copy_context().run, job)
    # `submit_once` starts the thread. A thread cannot be cancelled, so `shield` keeps a cancellation from its future. A
    # variable for that future would make a reference cycle: future, exception, traceback, this frame, future.
    return await asyncio.shield(asyncio.wrap_future(submit_once(job_in_context)))


async def commit_direct_changes(facade: object, waiter: CallWaiter) -> None:
    """Commits what a function of `__ray_call__` has changed. Every call ends with a dirty check and a commit, so this
    makes a call that does nothing."""
    instance = INSTANCES.get(id(facade))
    if instance is not None and instance.live is not None and not instance.live.is_discarded:
        empty_method = Method(name="", function=_do_nothing, is_async=False, is_stale=True)
        await instance.call(waiter, empty_method, (), {})


def _do_nothing(actor: object) -> None:
    pass


async def before_direct_changes(facade: object, waiter: CallWaiter) -> None:
    """Commits the calls that write-behind has answered, before a function of `__ray_call__` runs. That function runs
    without the mutex. If answered calls were still unsaved, the timer of write-behind could pickle the attributes while
    the function changes them."""
    instance = INSTANCES.get(id(facade))
    if isinstance(instance, WriteBehindInstance):
        await instance.commit_answered(waiter)


def _is_rays_function(function: object) -> bool:
    """Whether Ray itself has sent this function to an actor, as it does for a compiled graph."""
    return str(getattr(function, "__module__", "")).startswith("ray.")
