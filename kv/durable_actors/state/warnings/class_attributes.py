"""Warns of a container that belongs to the class, such as `items = []`, which methods change through `self`.

Such a container is no attribute of the object, so it is not saved, and every restart empties it.
"""

from __future__ import annotations

import inspect
from collections import deque
from typing import Final

from raft_actors.kv.durable_actors.process.advice import warn_once

ITEMS_MAX: Final = 100
"""A larger container is compared only by its length."""


class ClassContainers:
    """The containers among a class's attributes, each with a summary of its items at the end of the
    actor's start."""

    def __init__(self, cls: type) -> None:
        self._class_name = cls.__name__
        members = {name: inspect.getattr_static(cls, name, None) for name in dir(cls) if not name.startswith("__")}
        self._watched = {
            name: (member, _summary(member))
            for name, member in members.items()
            if isinstance(member, list | dict | set | deque)
        }

    def warn_of_changes(self) -> None:
        """Warns once of each container whose summary has changed. commit/live.py calls this after a dirty check."""
        if not self._watched:
            return
        changed = [name for name, (container, summary) in self._watched.items() if _summary(container) != summary]
        for name in changed:
            del self._watched[name]
            warn_once(
                "%s has changed, but belongs to the class and is not saved: create it in __init__",
                f"{self._class_name}.{name}",
            )


def _summary(container: list[object] | dict[object, object] | set[object] | deque[object]) -> object:
    """Returns a value that differs after most changes of the container: the ids of its items, or its length."""
    if len(container) > ITEMS_MAX:
        return len(container)
    return list(map(id, container.values() if isinstance(container, dict) else container))
