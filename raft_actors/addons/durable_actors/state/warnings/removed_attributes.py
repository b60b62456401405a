"""Warns of a `__getstate__` that removes an attribute from the live object, and not only from the pickle.

For example, a `__getstate__` begins with `state = self.__dict__`, without a copy, and deletes `state["database"]`. The
comparison in losses.py cannot see that, because the live object and its copy both lack the attribute. Only the first
pickle shows the removal. So every dump (state/objects/pickling.py) calls `watch` before it pickles an object that has a
`__getstate__`, and `warn_of_removed` at its end.

`Memory` of llama-index-core 0.14 has such a method. The fix there is to save only the data: `await memory.aget_all()`.
"""

from __future__ import annotations

from functools import lru_cache
from types import FunctionType
from typing import Any, TypeAlias

from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.objects.kinds import CLASSES_MAX
from raft_actors.addons.durable_actors.store import is_compared

Watched: TypeAlias = list[tuple[type, dict[str, Any], set[str]]]
"""For each object: its class, its live `__dict__`, and the keys of that dict before the object was pickled."""


@lru_cache(CLASSES_MAX)
def is_watched(cls: type) -> bool:
    """Whether the class has a `__getstate__` in Python, and a `__dict__` from which that method could remove something.

    Pydantic's own method is exempt: it removes nothing, and a state may hold thousands of models."""
    method = cls.__getstate__
    return type(method) is FunctionType and method.__module__ != "pydantic.main" and "__dict__" in dir(cls)


def watch(watched: Watched, obj: Any) -> Any:
    """Notes the object's attributes. As a `pickles.Reducer`, this function leaves the object to the ordinary rules."""
    attributes = object.__getattribute__(obj, "__dict__")
    watched.append((type(obj), attributes, set(attributes)))
    return NotImplemented


def warn_of_removed(watched: Watched) -> None:
    """Warns of each attribute that a watched object has lost, unless the attribute may be a cache: a private attribute,
    or one that the class defines too, as a cached property does.

    `is_compared` is False if the user has silenced the warnings about the class's pickle."""
    for cls, attributes, names in watched:
        for name in names.difference(attributes):
            if not str(name).startswith("_") and name not in dir(cls) and is_compared(cls):
                warn_once(
                    "%s.__getstate__ has removed the attribute %s from the live object, and a restart loses it too: "
                    "save only the object's data, and build the object in each call",
                    f"{cls.__module__}.{cls.__qualname__}",
                    name,
                )
