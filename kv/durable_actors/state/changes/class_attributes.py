"""Rejects a call that changes a container of the class, such as `items = []`, which is not saved."""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Collection
from operator import is_
from typing import Any, Final

from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.state.objects.parts import reachable
from raft_actors.kv.durable_actors.store import attributes_of
from raft_actors.kv.errors import TypeMismatch

ITEMS_MAX: Final = 100
"""A larger container is compared only by its length, and no more nested containers than this are watched."""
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
        names = [name for name in dir(cls) if not name.startswith("__") and name not in transient]
        members = [(f"{cls.__name__}.{name}", inspect.getattr_static(cls, name, None)) for name in names]
        found = [(name, member) for name, member in members if isinstance(member, _CONTAINERS)]
        for name, container in found:  # the list grows
            if len(container) <= ITEMS_MAX - len(found):
                found += [(name, item) for item in _items(container) if isinstance(item, _CONTAINERS)]
        self._watched = {id(container): (name, container, self._copy(container)) for name, container in found}

    def _copy(self, container: Any) -> Any:
        if self._is_entity and len(container) > ITEMS_MAX:  # only its length is needed
            return range(len(container))
        return dict(container) if isinstance(container, dict) else list(container)

    def changed(self) -> list[tuple[str, Any, Any]]:
        return [watched for watched in self._watched.values() if not _has_items(*watched[1:])]

    def accept(self) -> None:
        """Call this before a step. What other code has changed since the last step is not the call's fault."""
        for name, container, _ in self.changed():
            self._watched[id(container)] = name, container, self._copy(container)

    def check(self, actor: object) -> None:
        """Raises `TypeMismatch`. A container that an attribute holds too is saved with that one, or is transient."""
        for name, container, _ in self.changed():
            if self._is_entity:
                warn_once(_CHANGED, name)
            elif not any(part is container for part in reachable(attributes_of(actor).values(), actor)):
                raise TypeMismatch(_CHANGED % name)
            del self._watched[id(container)]

    def undo(self) -> None:
        """Puts the earlier items back, because a repeat of the rejected call must not find its change."""
        for _, container, copy in () if self._is_entity else self.changed():
            container.clear()
            (container.update if isinstance(container, dict | set) else container.extend)(copy)


def _items(container: Any) -> list[Any]:
    return [*container, *container.values()] if isinstance(container, dict) else list(container)


def _has_items(container: Any, copy: Any) -> bool:
    if len(container) != len(copy):
        return False
    return len(copy) > ITEMS_MAX or all(map(is_, _items(container), _items(copy), strict=False))
