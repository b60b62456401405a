"""Tells whether loading a pickle runs the user's own code, so that the load's success depends on the data.

For example, a set calls `__hash__` on each item that it loads. Suppose that a user's graph node hashes its `name`,
and keeps its neighbours in a set. The nodes load well until a call links two of them to each other: one node is then
hashed before it has its `name`. This file calls a method that a load runs a hook. Others are `__setstate__` and
`__new__`. Whenever a pickle with hooks changes, a trial load checks that it still loads (pickling.py). A hook may also
change what was loaded (state/changes/entries.py).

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
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.state.objects.kinds import CLASSES_MAX
from raft_actors.kv.pickling.type_rules import reducers_of

_EXEMPT: Final = frozenset({*sys.stdlib_module_names, "numpy", "pandas", "dateutil", "pytz", "raft_actors"})
_HOOKS: Final = ("__hash__", "__new__", "__reduce__", "__reduce_ex__", "__setstate__")


@lru_cache(CLASSES_MAX)
def _hooks_of(cls: type) -> set[str]:
    """Returns the names of the hooks that the user has written for this class."""
    names = _HOOKS if _is_frozen(cls) else (*_HOOKS, "__setattr__")  # a load sets slots through `__setattr__`
    return set() if issubclass(cls, Enum | type) else {name for name in names if _is_users(getattr(cls, name, None))}


def _is_users(method: Any) -> bool:
    package = str(method.__module__).partition(".")[0] if type(method) is FunctionType else "builtins"
    return package not in _EXEMPT and not package.startswith("namedtuple_")  # the module of a generated `__new__`


def _is_frozen(cls: type) -> bool:
    return getattr(getattr(cls, "__dataclass_params__", None), "frozen", False)


def is_built_by_user(cls: type) -> bool:
    """Whether the class has a hook other than `__hash__`, a `kv.TypeRule`, or a reducer of the user's in `copyreg`."""
    has_rule = (reducers := reducers_of(cls)) is not None and reducers.is_users
    return has_rule or bool(_hooks_of(cls) - {"__hash__"}) or _is_users(copyreg.dispatch_table.get(cls))


def has_hooks(cls: type) -> bool:
    return bool(_hooks_of(cls)) or is_built_by_user(cls)


def is_always_tried(cls: type) -> bool:
    """Whether a state with an object of this class needs a trial load after every change, even of another attribute.

    That holds for an exception, because a load calls its constructor with its `args`, which may or may not fit. It also
    holds for a hand-written `__hash__`. An object that two attributes share is pickled only in the first attribute, but
    a set in the second attribute hashes the object too."""
    return ("__hash__" in _hooks_of(cls) and not _is_frozen(cls)) or issubclass(cls, BaseException)


def runs_hooks(classes: Collection[type], pickler: Pickler, skipped: Iterable[Any]) -> bool:
    """Whether a load may call a hook of one of these classes. For `__hash__`, that needs an object in a set or among
    the keys of a dict: most frozen dataclasses are never hashed.

    `pickler`: has written the pickle. `skipped`: the large containers that are stored outside this pickle."""
    if any(map(is_built_by_user, classes)):
        return True
    if not (hashed := {cls for cls in classes if "__hash__" in _hooks_of(cls)}):
        return False
    # For speed, drop what the garbage collector does not track, such as a dict of scalars. That holds no user's object.
    written = list(filter(gc.is_tracked, cpython.written_by(pickler)))
    hashing = {cls for cls in set(map(type, written)) if issubclass(cls, dict | set | frozenset)}
    containers = {id(each): each for each in written if type(each) in hashing}
    keys = list(chain.from_iterable(map(containers.__getitem__, containers.keys() - map(id, skipped))))
    while keys and hashed.isdisjoint(map(type, keys)):  # a tuple hashes its items
        keys = [item for key in filter(gc.is_tracked, keys) if isinstance(key, tuple) for item in key]
    return bool(keys)
