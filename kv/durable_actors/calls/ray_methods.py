"""Adds or wraps three methods of a durable Ray actor that the user has not written.

- `__kv_committed__` answers the entry and the exit of a caller's `kv.committed` block.
- `__ray_call__`, with which Ray runs any function on the actor, commits what the function has changed.
- `__ray_shutdown__` commits the calls that write-behind has already answered, and then runs the user's own hook.

The methods belong to the subclass that Ray makes of the user's class, and get the *facade* (wrappers.py) as `self`. Ray
pickles them by value, so they reach this process's instances only through functions that can be imported.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, Final

from raft_actors.kv.calls import run
from raft_actors.kv.durable_actors.calls.methods import INSTANCES
from raft_actors.kv.durable_actors.scheduling.waiting import Blocking, CallWaiter, Suspending
from raft_actors.kv.durable_actors.settings import Method
from raft_actors.network import ray_internals

CONFIRM: Final = "__kv_committed__"
"""The name of the method that `kv.committed` calls."""


def add_ray_methods(cls: Any, *, is_async: bool) -> None:
    def confirm_sync(self: Any, object_id: str | None) -> str | None:
        return run(confirm(self, Blocking(), object_id))

    async def confirm_async(self: Any, object_id: str | None) -> str | None:
        return await confirm(self, Suspending(), object_id)

    method = confirm_async if is_async else confirm_sync
    method.__name__ = CONFIRM
    setattr(cls, CONFIRM, method)
    ray_internals.wrap_function_calls(cls, lambda ray_call: _committing(ray_call, is_async=is_async))
    cls.__ray_shutdown__ = _shutdown_hook(getattr(cls, "__ray_shutdown__", None))


async def confirm(facade: object, waiter: CallWaiter, object_id: str | None) -> str | None:
    """Serves the entry or the exit of a `kv.committed` block (answering_early.py). Returns None for an object that is
    not durable, as in the run of a crash test that uses the plain class."""
    instance = INSTANCES.get(id(facade))
    return None if instance is None else await instance.confirm(waiter, object_id)


def _shutdown_hook(users_hook: Callable[[Any], Any] | None) -> Callable[[Any], Any]:
    """The commit comes first, because the user's hook may take the attributes apart."""

    def __ray_shutdown__(self: Any) -> Any:
        before_exit(self)
        return None if users_hook is None else users_hook(self)

    return __ray_shutdown__


def before_exit(facade: object) -> None:
    if (instance := INSTANCES.get(id(facade))) is not None:
        instance.before_exit()
        if instance.live is not None:
            instance.live.current.meter.flush()


def _committing(ray_call: Callable[..., Any], *, is_async: bool) -> Callable[..., Any]:
    """Wraps `__ray_call__`, whose function may change attributes directly, so that those changes are committed.

    The function does not run as one call, because a compiled graph sends a function that loops over calls for ever."""

    @functools.wraps(ray_call)
    def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        run(before_direct_changes(self, Blocking()))
        try:
            return ray_call(self, *args, **kwargs)
        finally:
            run(commit_direct_changes(self, Blocking()))

    @functools.wraps(ray_call)
    async def call_async(self: Any, /, *args: Any, **kwargs: Any) -> Any:
        await before_direct_changes(self, Suspending())
        try:
            return ray_call(self, *args, **kwargs)
        finally:
            await commit_direct_changes(self, Suspending())

    return call_async if is_async else call


async def commit_direct_changes(facade: object, waiter: CallWaiter) -> None:
    """Commits what the function has changed, by making a call whose method (`id`) does nothing."""
    instance = INSTANCES.get(id(facade))
    if instance is not None and instance.live is not None and not instance.live.is_discarded:
        await instance.call(waiter, Method(name="", function=id, is_async=False, is_stale=True), (), {})


async def before_direct_changes(facade: object, waiter: CallWaiter) -> None:
    """Commits the calls that write-behind has answered. The function runs without the mutex, so the timer of
    write-behind must find nothing to pickle meanwhile."""
    if (instance := INSTANCES.get(id(facade))) is not None:
        await instance.commit_answered(waiter)
