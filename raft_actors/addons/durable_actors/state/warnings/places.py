"""Finds a plain dict, list or deque in the place of a durable actor's `kv.Table` or `kv.List`.

For example, `self.history = self.history[-20:]` assigns a plain list. The actor stays correct, but every call pickles
that list whole, so the actor logs a warning. A place is the path from the actor to a value: `("memory", ".steps")`
stands for `self.memory.steps`.

`classes_by_place` notes the class at each place, and `warn_of_plain` compares two such notes. A dirty check compares
the attributes before and after their set of tables has changed (state/changes/tracker.py). A start compares what
`__init__` has made with what was saved (start/versions.py).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import Any, Final, TypeAlias

from raft_actors.addons.durable_actors.lists import List
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS, TypeKind, kind_of
from raft_actors.addons.durable_actors.store import attributes_of
from raft_actors.addons.durable_actors.table import Table

Places: TypeAlias = dict[tuple[str, ...], type]

PLAIN: Final[dict[type, tuple[type, ...]]] = {Table: (dict,), List: (list, deque)}
"""The plain counterparts of `kv.Table` and of `kv.List`."""
VALUES_MAX: Final = 1000
"""The most values that one search visits, breadth first."""


def classes_by_place(attributes: Mapping[str, Any]) -> Places:
    """Returns the class of each attribute, and of the values in its dicts, lists, tuples and objects."""
    found: list[tuple[tuple[str, ...], Any]] = [((name,), value) for name, value in attributes.items()]
    for place, value in found:  # the list grows
        for step, inner in _values_inside(value, max(0, VALUES_MAX - len(found))):
            found.append(((*place, step), inner))
    return {place: type(value) for place, value in found}


def _values_inside(value: Any, count_max: int) -> list[tuple[str, object]]:
    """Returns the first values directly inside this one, each with the step to it, such as "[0]" or ".steps"."""
    inside: Iterable[tuple[object, object]]
    step_format = "[{!r:.40}]"
    if type(value) in (list, tuple):
        inside = enumerate(value)
    elif issubclass(type(value), dict):
        inside = dict.items(value)
    elif kind_of(value) in (TypeKind.MUTABLE, TypeKind.FROZEN_STRUCT):  # an object that may have attributes
        inside = attributes_of(value).items()
        step_format = ".{}"
    else:
        return []
    first = list(islice(inside, count_max))  # a copy, because a thread may change a dict
    return [(step_format.format(key), inner) for key, inner in first if type(key) in SCALARS]


def warn_of_plain(class_name: str, before: Places, now: Places, advice: str) -> None:
    """Warns of each place that had a `Table` or a `List`, and now has its plain counterpart."""
    message = "%s%s is a plain container in the place of a kv.%s, so every call pickles it whole: %s"
    for place, cls in before.items():
        if cls in PLAIN and place in now and issubclass(now[place], PLAIN[cls]):
            name, *steps = place
            warn_once(message, f"{class_name}.{name}", "".join(steps), cls.__name__, advice)
