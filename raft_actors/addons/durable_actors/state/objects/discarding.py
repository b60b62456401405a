"""Decides whether a discarded object can be built again in the same process.

For example, a commit fails while a thread of the object is running. Python cannot stop that thread, so the thread would
keep working on the discarded object. Only the end of the process stops it.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from types import FunctionType
from typing import Any

from raft_actors.addons.durable_actors.process import ray_objects
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.parts import reachable
from raft_actors.errors import HeadUnreachable


def releases_something(value: Any) -> bool:
    """Whether Python code runs when the object is dropped, as it does to delete a `TemporaryDirectory`."""
    if kind_of(value) is not TypeKind.MUTABLE:
        return False
    if isinstance(getattr(type(value), "__del__", None), FunctionType):
        return True
    callbacks = [weak.__callback__ for weak in weakref.getweakrefs(value) if type(weak) is weakref.ref]
    return any(type(callback) is weakref.finalize for callback in callbacks)


def needs_a_new_process(actor: object, saved: Iterable[Any], unsaved: Iterable[Any]) -> bool:
    """After a failed commit, the user's object (`actor`) is discarded, and a new one is built. Returns whether that
    needs a new process. `saved` and `unsaved`: the values of the old object's saved and unsaved attributes.

    A new process is needed if these values hold something that would keep running beside the new object, such as a
    thread. It is also needed if dropping a saved value would release something that the new object needs, such as a
    temporary directory. Tasks do not count, because they can be cancelled."""
    try:
        if any(map(_keeps_running, reachable(unsaved, actor))):
            return True
        return any(_keeps_running(obj) or releases_something(obj) for obj in reachable(saved, actor))
    except HeadUnreachable:  # without Ray's head node, a child actor cannot be ruled out
        return True


def _keeps_running(value: Any) -> bool:
    """Whether the value is the handle of an actor that ends with this process, an executor, or a running thread."""
    kind = kind_of(value)
    if kind is TypeKind.HANDLE:
        return ray_objects.identify(value).is_owned
    return kind is TypeKind.EXECUTOR or (kind is TypeKind.THREAD and value.is_alive())
