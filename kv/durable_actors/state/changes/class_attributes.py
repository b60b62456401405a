"""Rejects a call that changes a container of the class, such as `items = []`, which is not saved.

Other code may change such a container too, even while a call is suspended. So only a change that appears while the
object's own code runs is rejected. Any other change is logged.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Collection
from typing import Any, Final

from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.state.objects.parts import reachable
from raft_actors.kv.durable_actors.store import attributes_of
from raft_actors.kv.errors import TypeMismatch

ITEMS_MAX: Final = 1000
"""A larger container is compared only by its length, because every call pays for the comparison."""
NESTED_MAX: Final = 100
"""No more nested containers than this are watched. An entity also copies no container with more items."""
_CONTAINERS: Final = (list, dict, set, deque, bytearray)
_CHANGED: Final = (
    "%s has changed, but belongs to the class and is not saved: create it in __init__, or list it in transient= if it "
    "is a cache"
)


class ClassContainers:
    """The containers in a class's attributes, each with its attribute's name and its items before the running step."""

    def __init__(self, cls: type, transient: Collection[str], *, is_entity: bool) -> None:
        """`is_entity`: other entities share the class, and may have made a change, which therefore only warns."""
        self._is_entity = is_entity
        self._is_in_step = False
        self._has_own_change = False
        names = [name for name in dir(cls) if not name.startswith("__") and name not in transient]
        members = [(f"{cls.__name__}.{name}", inspect.getattr_static(cls, name, None)) for name in names]
        found = [(name, member) for name, member in members if isinstance(member, _CONTAINERS)]
        for name, container in found:  # the list grows
            if len(container) <= NESTED_MAX - len(found):
                items = container.values() if isinstance(container, dict) else container
                found += [(name, item) for item in items if isinstance(item, _CONTAINERS)]
        self._watched = {id(container): (name, container, self._copy(container)) for name, container in found}

    def _copy(self, container: Any) -> Any:
        if self._is_entity and len(container) > NESTED_MAX:  # only its length is needed
            return range(len(container))
        return next(base for base in _CONTAINERS if isinstance(container, base))(container)

    def changed(self) -> list[tuple[str, Any, Any]]:
        return [watched for watched in self._watched.values() if not _has_items(*watched[1:])]

    def begin_step(self) -> None:
        if not (self._is_in_step or self._has_own_change or self._is_entity):
            self._accept()
        self._is_in_step = True

    def end_step(self, *, is_checked: bool) -> None:
        """`is_checked`: whether the step's code has ended before a call of `check` or `changed`."""
        if not is_checked:
            self.blame()
        self._is_in_step = False

    def blame(self) -> None:
        """Call this when the object's code has just run, so that the next `check` rejects what has changed."""
        if not self._is_entity and self.changed():
            self._has_own_change = True

    def _accept(self) -> None:
        for name, container, _ in self.changed():
            warn_once(_CHANGED, name)
            self._watched[id(container)] = name, container, self._copy(container)

    def check(self, actor: object) -> None:
        """Raises `TypeMismatch`. A container that an attribute holds too is saved with that one, or is transient."""
        if self._is_in_step:
            self.blame()
        if self._has_own_change:
            for name, container, _ in self.changed():
                if not any(part is container for part in reachable(attributes_of(actor).values(), actor)):
                    raise TypeMismatch(_CHANGED % name)
                del self._watched[id(container)]
            self._has_own_change = False
        elif self._is_entity:
            self._accept()

    def undo(self) -> None:
        """Puts the earlier items back, because a repeat of the rejected call must not find its change."""
        for _, container, copy in self.changed() if self._has_own_change else ():
            container.clear()
            (container.update if isinstance(container, dict | set) else container.extend)(copy)


def _has_items(container: Any, copy: Any) -> bool:
    if len(container) != len(copy):
        return False
    try:
        return type(copy) is range or len(copy) > ITEMS_MAX or copy.__eq__(container) is True
    except Exception:  # only an item that was replaced is compared, and an array raises then
        return False
