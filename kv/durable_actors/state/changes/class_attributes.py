"""Rejects a call that changes a container of the class, such as `items = []`, which is not saved.

Other code may change such a container too, even while a call is suspended. So only a change that appears while the
object's own code runs is rejected. Any other change is logged. `__init__` and `__setstate__` may change a container.

A call compares up to `ITEMS_MAX` items, nested ones too. A start warns of a class that has more than half as many.
"""

from __future__ import annotations

import inspect
from collections import deque
from collections.abc import Collection
from functools import lru_cache
from typing import Any, Final, NamedTuple

from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.state.objects.parts import reachable
from raft_actors.kv.durable_actors.store import attributes_of
from raft_actors.kv.errors import TypeMismatch

ITEMS_MAX: Final = 100_000
"""Bounds the items that a call compares, over all containers. Of those that do not fit, it compares the lengths."""
CONTAINER_ITEMS: Final = 100
"""Looking at one container takes about as long as comparing this many items."""
KEY_ITEMS: Final = 10
"""A key of a dict or set counts as this many items, because comparing it takes a lookup."""
_CONTAINERS: Final = (list, dict, set, deque, bytearray)
_ADVICE: Final = "create it in __init__, or list it in transient= if it is a cache or a constant"
_CHANGED: Final = f"%s has changed, but belongs to the class and is not saved: {_ADVICE}"
_LARGE: Final = (
    "%s is large, and belongs to the class, which is not saved. Every call searches only a part of it for a change, "
    f"and can miss one in the rest: {_ADVICE}"
)


class _Watched(NamedTuple):
    name: str
    container: Any
    copy: Any
    fits: bool

    def has_changed(self) -> bool:
        try:
            return self.copy.__eq__(self.container) is not True if self.fits else len(self.copy) != len(self.container)
        except Exception:  # only an item that was replaced is compared, and an array raises then
            return True


class ClassContainers:
    """The containers in a class's attributes, at any depth, with their items before the running step."""

    def __init__(self, cls: type, transient: Collection[str], *, is_entity: bool = False) -> None:
        """`is_entity`: other entities share the class, and may have made a change, which therefore only warns."""
        self._is_entity = is_entity
        self._is_in_step = False
        self._has_own_change = False
        self._ignored: dict[int, Any] = {}
        """By id: the containers that an attribute holds too, and those of which entities have warned."""
        names = [name for name in dir(cls) if not name.startswith("__") and name not in transient]
        members = [(f"{cls.__name__}.{name}", inspect.getattr_static(cls, name, None)) for name in names]
        self._members = [(name, member) for name, member in members if isinstance(member, _CONTAINERS)]
        self._watch()

    def _watch(self) -> None:
        found = sorted(self._members, key=lambda member: len(member[1]))
        watched: dict[int, _Watched] = {}
        items_left = ITEMS_MAX
        for name, container in found:  # the list grows
            if id(container) in watched or id(container) in self._ignored:
                continue
            plain_type: Any = next(base for base in _CONTAINERS if isinstance(container, base))
            copy = plain_type(container)
            item_count = len(copy) * (KEY_ITEMS if isinstance(copy, dict | set) else 1)
            if fits := item_count <= items_left:
                items_left -= item_count
                for item in copy.values() if isinstance(copy, dict) else copy:
                    if isinstance(item, _CONTAINERS) and items_left >= CONTAINER_ITEMS:
                        items_left -= CONTAINER_ITEMS
                        found.append((name, item))
            watched[id(container)] = _Watched(name, container, copy, fits)
            if not fits or items_left < CONTAINER_ITEMS:
                warn_once(_LARGE, name)
        self._watched = list(watched.values())

    def changed(self) -> list[_Watched]:
        return [watched for watched in self._watched if watched.has_changed()]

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
        for name, container, *_ in (changed := self.changed()):
            warn_once(_CHANGED, name)
            if self._is_entity:
                self._ignored[id(container)] = container
        if changed:
            self._watch()

    def check(self, actor: object) -> None:
        """Raises `TypeMismatch`. A container that an attribute holds too is saved with that one, or is transient."""
        if self._is_in_step:
            self.blame()
        if self._has_own_change:
            for name, container, *_ in self.changed():
                if not any(part is container for part in reachable(attributes_of(actor).values(), actor)):
                    raise TypeMismatch(_CHANGED % name)
                self._ignored[id(container)] = container
            self._has_own_change = False
            self._watch()
        elif self._is_entity:
            self._accept()

    def undo(self) -> None:
        """Puts the earlier items back, because a repeat of the rejected call must not find its change."""
        for _, container, copy, _ in self.changed() if self._has_own_change else ():
            container.clear()
            (container.update if isinstance(container, dict | set) else container.extend)(copy)


@lru_cache(100)
def containers_of_entities(cls: type, transient: frozenset[str]) -> ClassContainers:
    """The entities of a class share one copy of its containers."""
    return ClassContainers(cls, transient, is_entity=True)
