"""Finds a plain dict, list or deque in the place of a durable actor's `kv.Table` or `kv.List`.

For example, `self.history = self.history[-20:]` assigns a plain list. The actor stays correct, but every call pickles
that list whole, so the actor logs a warning. A place is the path from the actor to a value: `("memory", ".steps")`
stands for `self.memory.steps`. The caller notes the class at each place with `classes_by_place`, and `warn_of_plain`
compares two such notes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from itertools import islice
from typing import Any, Final, TypeAlias

from raft_actors.kv.durable_actors.lists import List
from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.state.objects.kinds import SCALARS, TypeKind, kind_of
from raft_actors.kv.durable_actors.table import Table
from raft_actors.kv.pickling.subclasses import attributes_of

Places: TypeAlias = dict[tuple[str, ...], type]

PLAIN: Final[dict[type, tuple[type, ...]]] = {Table: (dict,), List: (list, deque)}
"""The plain counterparts of `kv.Table` and of `kv.List`."""
VALUES_MAX: Final = 1000
"""The most values that one search visits, breadth first."""


def classes_by_place(attributes: Mapping[str, Any]) -> Places:
    """Returns the class of each attribute, and of the values in its dicts, lists, tuples and objects."""
    found: list[tuple[tuple[str, ...], Any]] = [((name,), value) for name, value in attributes.items()]
    for place, value in found:  # the list grows
        # The pairs (index, key or attribute name; value) inside this value.
        inside: Any = enumerate(value) if type(value) in (list, tuple) else ()
        if is_object := kind_of(value) in (TypeKind.MUTABLE, TypeKind.RECORD) and not issubclass(type(value), dict):
            inside = attributes_of(value).items()
        elif issubclass(type(value), dict):
            inside = dict.items(value)
        first = list(islice(inside, max(0, VALUES_MAX - len(found))))  # a copy, because a thread may change a dict
        found += [((*place, f".{x}" if is_object else f"[{x!r:.40}]"), each) for x, each in first if type(x) in SCALARS]
    return {place: type(value) for place, value in found}


def warn_of_plain(class_name: str, before: Places, now: Places, advice: str) -> None:
    """Warns of each place that had a `Table` or a `List`, and now has its plain counterpart."""
    message = "%s%s is a plain container in the place of a kv.%s, so every call pickles it whole: %s"
    for (name, *steps), cls in before.items():
        if issubclass(now.get((name, *steps), object), PLAIN.get(cls, ())):
            warn_once(message, f"{class_name}.{name}", "".join(steps), cls.__name__, advice)
