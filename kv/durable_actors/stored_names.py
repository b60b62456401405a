"""The functions that the stored pickles of durable actors call. Never rename or move one, or change its parameters.

For example, an attribute that holds a `kv.Table` is pickled as the call `load_table(3)`, and every later release has to
find that function here. kv/protocol/renamed.py has the names that release 1.0.0 wrote.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Final

from raft_actors.kv.durable_actors.hosts import ray_host


@dataclass(slots=True)
class LoadContext:
    """What the functions below need to know about the load that calls them."""

    actor: object
    table_of: Callable[[int], Any]
    """Returns the table with this number."""
    is_trial: bool
    """A trial only checks that the pickle loads, so a trial makes no request to Ray."""


LOAD_CONTEXT: Final[ContextVar[LoadContext]] = ContextVar("durable unpickler")


def load_actor() -> object:
    """Returns the durable object itself, for a value that refers back to `self`."""
    return LOAD_CONTEXT.get().actor


def load_table(number: int) -> Any:
    return LOAD_CONTEXT.get().table_of(number)


def load_reference(value: Any) -> Any:
    """Returns a new `ObjectRef` to the saved value."""
    return None if LOAD_CONTEXT.get().is_trial else ray_host.reference_to(value)


def load_handle(name: str, namespace: str | None) -> object:
    """Returns the handle of a named actor."""
    context = LOAD_CONTEXT.get(None)
    with contextlib.suppress(ValueError):
        return None if context and context.is_trial else ray_host.find_actor(name, namespace)
    return AbsentActor(name, namespace)


def new_primitive(cls: Any, base: Any, *arguments: Any) -> Any:
    """Returns a lock, event or queue without waiters. `base`: the standard library's class among the bases of `cls`."""
    primitive = cls.__new__(cls)
    base.__init__(primitive, *arguments)
    return primitive


class AbsentActor:
    """Stands for the handle of an actor that has ended, or does not exist yet. Only the calls that use it fail."""

    def __init__(self, name: str, namespace: str | None) -> None:
        self._name = name, namespace

    def __getattr__(self, method: str) -> Any:
        if method.startswith("__"):
            raise AttributeError(method)
        return getattr(ray_host.find_actor(*self._name), method)

    def __reduce__(self) -> tuple[Any, ...]:
        return load_handle, self._name
