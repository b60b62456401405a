"""Reads a durable actor's stored attributes in a process that lacks some of their classes, or may not import them.

For example, `raft-kv actor` shows an actor whose `count` is an int, and whose `model` has a class that is not
installed. A later attribute's pickle may refer to objects in an earlier one (they share pickle's memo), so `model`
cannot be skipped. Instead, its class is replaced by `_Absent`, which accepts whatever a pickle does to it. An attribute
that holds an `_Absent` is returned as its bytes, in a `kv.types.Encoded`, and all others are returned as they are.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from raft_actors.addons.durable_actors.layout import damaged
from raft_actors.addons.durable_actors.state.changes.tracker import ChangeTracker
from raft_actors.addons.durable_actors.state.objects.finders import find_only_tables
from raft_actors.addons.durable_actors.state.objects.parts import reachable
from raft_actors.addons.durable_actors.store import Encoded, PickleForbidden, ValueKind, fill_array


def readable_attributes(tracker: ChangeTracker, *, allow_pickle: bool) -> dict[str, Any]:
    """Returns all attributes, with a `kv.types.Encoded` for each that cannot be read here. Raises `ValueUnreadable`."""
    # If the load fails with the classes that are installed here, a second load replaces every class.
    finders = [_import_if_present, _import_nothing] if allow_pickle else [_import_nothing]
    for find in finders:
        attributes: dict[str, Any] = {}
        try:
            tracker.load(attributes, find, is_readable=lambda value: not _holds_absent(value))
        except Exception:  # a pickle runs its writer's code, which may raise anything
            continue
        pickles = tracker.pickles()
        unreadable = [name for name, value in attributes.items() if _holds_absent(value)]
        return attributes | {name: Encoded(bytes([ValueKind.OPAQUE]) + pickles[name]) for name in unreadable}
    raise damaged("attributes")


class _Absent(type):
    """Stands for a class or function, and for whatever a pickle builds with it.

    This is a metaclass, so each stand-in is a class. That is needed because a pickle may instantiate anything that it
    has built. For example, cloudpickle saves a class of the user's script as a function call that returns the class."""

    def __call__(cls, *_: Any, **__: Any) -> Any:
        return cls

    # Whatever else a pickle does to a stand-in is ignored in the same way.
    __setstate__ = __getitem__ = __or__ = __setitem__ = append = extend = add = __call__


def _absent_class() -> type:
    """Returns a new class each time, because a pickle can set the attributes of what it is given."""
    return _Absent("Absent", (), {"__new__": _Absent.__call__})


def _holds_absent(value: Any) -> bool:
    return any(type(part) is _Absent for part in reachable([value]))


def _import_if_present(module: str, name: str, find: Callable[[str, str], Any]) -> Any:
    """Returns the class or function that a pickle names, or a stand-in if `find` cannot import it."""
    try:
        found = find(module, name)
    except ImportError, AttributeError:
        return _absent_class()
    # Pickles name these functions of kv/pickling/stored_names.py to create or fill an object. They fail on an
    # `_Absent`.
    if module == fill_array.__module__ and name.startswith(("new_", "fill_", "set_", "member_", "untyped_")):
        return partial(_unless_absent, found)
    return found


def _unless_absent(build: Callable[..., Any], *arguments: Any) -> Any:
    """Calls a function that creates or fills an object, unless the object's class is missing."""
    absent = [argument for argument in arguments if type(argument) is _Absent]
    return absent[0] if absent else build(*arguments)


def _import_nothing(module: str, name: str, find: Callable[[str, str], Any]) -> Any:
    """Returns a stand-in for all that a pickle names, except for the functions that load tables and lists."""
    try:
        return find_only_tables(module, name, find)
    except PickleForbidden:
        return _absent_class()
