"""Tells whether loading a pickle runs the user's own code, so that the load's success depends on the data.

For example, a set calls `__hash__` on each item that it loads. Suppose that a user's graph node hashes its `name`,
and keeps its neighbours in a set. The nodes load well until a call links two of them to each other: one node is then
hashed before it has its `name`.

A *hook* is a method that a load runs, such as `__hash__`, `__setstate__` or `__new__`. Whenever a pickle with hooks
changes, a trial load checks that it still loads (pickling.py). state/changes/entries.py asks about hooks too, because a
hook may change what was loaded.

The hooks of enums and of a few libraries do not count. They are known to work, and a trial load takes as long as a
dirty check.
"""

from __future__ import annotations

import copyreg
import gc
import sys
from collections.abc import Collection, Iterable
from enum import Enum
from functools import lru_cache
from itertools import chain
from pickle import Pickler
from types import FunctionType
from typing import Final, cast

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.objects.kinds import CLASSES_MAX
from raft_actors.addons.durable_actors.store import reducers_of

_EXEMPT_PACKAGES: Final = frozenset({*sys.stdlib_module_names, "numpy", "pandas", "dateutil", "pytz", "raft_actors"})
_BUILDING_HOOKS: Final = ("__new__", "__reduce__", "__reduce_ex__", "__setstate__")
"""The methods that decide how a load creates and fills an object."""


def has_hooks(cls: type) -> bool:
    return _has_users_hash(cls) or is_built_by_user(cls)


def is_built_by_user(cls: type) -> bool:
    """Whether the class has a hook other than `__hash__`, a `kv.TypeRule`, or a reducer of the user's in `copyreg`."""
    if _has_building_hook(cls):
        return True
    reducers = reducers_of(cls)
    if reducers is not None and reducers.is_users:
        return True
    return _is_users_function(copyreg.dispatch_table.get(cls))


def is_always_tried(cls: type) -> bool:
    """Whether a state with an object of this class needs a trial load after every change, even of another attribute.

    That holds for an exception, because a load calls its constructor with its `args`, which may or may not fit. It also
    holds for a hand-written `__hash__`. An object that two attributes share is pickled only in the first attribute, but
    a set in the second attribute hashes the object too."""
    if _has_users_hash(cls) and not _is_frozen_dataclass(cls):
        return True
    return issubclass(cls, BaseException)


def runs_hooks(classes: Collection[type], pickler: Pickler, skipped: Iterable[object]) -> bool:
    """Whether a load may call a hook of one of these classes. For `__hash__`, that needs an object in a set or among
    the keys of a dict: most frozen dataclasses are never hashed.

    `pickler`: has written the pickle. `skipped`: the large containers that are stored outside this pickle."""
    if any(is_built_by_user(cls) for cls in classes):
        return True
    classes_with_hash = {cls for cls in classes if _has_users_hash(cls)}
    if not classes_with_hash:
        return False
    hashed = _hashed_objects(pickler, skipped)
    while hashed:
        if classes_with_hash.intersection(map(type, hashed)):
            return True
        hashed = _items_of_tuples(hashed)  # a tuple hashes its items
    return False


def _hashed_objects(pickler: Pickler, skipped: Iterable[object]) -> list[object]:
    """Returns the items of the sets, and the keys of the dicts, that the pickler has written."""
    written = _without_plain_data(cpython.written_by(pickler))
    written_classes = set(map(type, written))
    container_classes = {cls for cls in written_classes if issubclass(cls, dict | set | frozenset)}
    skipped_ids = {id(container) for container in skipped}
    containers = [obj for obj in written if type(obj) in container_classes and id(obj) not in skipped_ids]
    return list(chain.from_iterable(cast("list[Iterable[object]]", containers)))


def _items_of_tuples(values: list[object]) -> list[object]:
    items: list[object] = []
    for value in _without_plain_data(values):
        if issubclass(type(value), tuple):  # `isinstance` would raise for a `TrialPlaceholder` (trials.py)
            items.extend(cast("tuple[object, ...]", value))
    return items


def _without_plain_data(values: list[object]) -> list[object]:
    """For speed, drops what the garbage collector does not track, such as a string or a dict of numbers. Such a value
    holds no object of the user's."""
    return list(filter(gc.is_tracked, values))


@lru_cache(CLASSES_MAX)
def _has_users_hash(cls: type) -> bool:
    return _has_users_method(cls, "__hash__")


@lru_cache(CLASSES_MAX)
def _has_building_hook(cls: type) -> bool:
    if any(_has_users_method(cls, name) for name in _BUILDING_HOOKS):
        return True
    # A load sets slots through `__setattr__`. A frozen dataclass has a generated one, which a load bypasses.
    return _has_users_method(cls, "__setattr__") and not _is_frozen_dataclass(cls)


def _has_users_method(cls: type, name: str) -> bool:
    if issubclass(cls, Enum | type):  # a load looks enum members and classes up by name
        return False
    return _is_users_function(getattr(cls, name, None))


def _is_users_function(function: object) -> bool:
    if type(function) is not FunctionType:
        return False
    package = str(function.__module__).partition(".")[0]
    if package.startswith("namedtuple_"):  # the module of a named tuple's generated `__new__`
        return False
    return package not in _EXEMPT_PACKAGES


def _is_frozen_dataclass(cls: type) -> bool:
    options = getattr(cls, "__dataclass_params__", None)
    return getattr(options, "frozen", False)
