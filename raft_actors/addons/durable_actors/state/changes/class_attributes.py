"""Rejects a call that changes a container of the class, such as `items = []`, which is not saved.

Other code may change such a container too, even while a call is suspended. So only a change that appears while the
object's own code runs is rejected. Any other change is logged. `__init__` and `__setstate__` may change a container.
Every call compares all items, nested ones too.

Entities share their class, and so one `ClassContainers`. A change in a step of any of them is rejected by the next
check, which may be another entity's. While an entity starts, nobody can tell whose change it is, so it is only logged.

The containers are lists, dicts, sets, deques and bytearrays. To exempt a cache or a large constant, list it in
`transient=`. A start warns of a container above 256 KiB, which entities do not check.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
import threading
import weakref
from collections import deque
from collections.abc import Collection, Iterator
from functools import lru_cache
from typing import Any, Final

from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.objects.parts import reachable
from raft_actors.addons.durable_actors.store import attributes_of
from raft_actors.kv.errors import TypeMismatch

LARGE_BYTES: Final = 256 * 1024
"""A start warns of an attribute whose containers are larger. Entities do not watch such an attribute."""
_CONTAINERS: Final[tuple[type[Any], ...]] = (list, dict, set, deque, bytearray)
_ADVICE: Final = "create it in __init__, or list it in transient= if it is a cache or a constant"
_CHANGED: Final = f"%s has changed, but belongs to the class and is not saved: {_ADVICE}"
_SHARED: Final = (
    ". An attribute needs its own copy.deepcopy of it. All entities share the class, so an overlapping call of another "
    "one may have made the change"
)
_LARGE: Final = f"%s is large, and belongs to the class, which is not saved. %s: {_ADVICE}"
type _Watched = tuple[str, Any, Any]
"""The name of a class's attribute, a container in it, and a shallow copy of that container."""


def _differs(container: Any, copy: Any) -> bool:
    try:
        return copy.__eq__(container) is not True
    except Exception:  # only an item that was replaced is compared, and an array raises then
        return True


class ClassContainers:
    """The containers in a class's attributes, at any depth, with their items before the running step."""

    def __init__(self, cls: type, transient: Collection[str], *, is_entity: bool = False) -> None:
        self._is_entity = is_entity
        self._lock = threading.RLock()  # entities run in several threads
        self._in_step = weakref.WeakSet[object]()
        """The objects whose step is running."""
        self._start_count = 0
        """How many entities are in their `__init__` or `__setstate__`."""
        self._has_own_change = False
        self._ignored: dict[int, Any] = {}
        """By id: the containers that an attribute holds too."""
        names = [name for name in dir(cls) if not name.startswith("__") and name not in transient]
        members = [(f"{cls.__name__}.{name}", inspect.getattr_static(cls, name, None)) for name in names]
        self._members = [(name, member) for name, member in members if isinstance(member, _CONTAINERS)]
        self._watch()

    def _watch(self) -> None:
        every: list[_Watched] = []
        for name, member in self._members:
            watched: dict[int, _Watched] = {}
            for container in (found := [member]):  # the list grows
                if id(container) not in watched and id(container) not in self._ignored:
                    copy = next(base for base in _CONTAINERS if isinstance(container, base))(container)
                    watched[id(container)] = name, container, copy
                    found += (v for v in (copy.values() if type(copy) is dict else copy) if isinstance(v, _CONTAINERS))
            if is_large := sum(sys.getsizeof(copy) for *_, copy in watched.values()) > LARGE_BYTES:
                warn_once(_LARGE, name, "Entities do not notice a change" if self._is_entity else "It slows every call")
            every += () if is_large and self._is_entity else watched.values()
        self._watched = every

    def changed(self) -> list[_Watched]:
        return [(name, container, copy) for name, container, copy in self._watched if _differs(container, copy)]

    def begin_step(self, owner: object) -> None:
        if self._members:
            with self._lock:
                if not self._in_step:
                    self._accept()
                self._in_step.add(owner)

    def end_step(self, owner: object, *, is_checked: bool) -> None:
        """`is_checked`: whether the step's code has ended before a call of `check` or `changed`."""
        if self._members:
            with self._lock:
                if not is_checked:
                    self.blame()
                self._in_step.discard(owner)

    @contextlib.contextmanager
    def starting(self) -> Iterator[None]:
        """Marks an entity's `__init__` or `__setstate__`, whose changes must not fail any call."""
        with self._lock:
            if self._in_step:
                self.blame()
            self._start_count += 1
        try:
            yield
        finally:
            with self._lock:
                self._start_count -= 1
                self._accept(warns=bool(self._in_step))

    def blame(self) -> None:
        """Call this when the object's code has just run, so that the next `check` rejects what has changed."""
        with self._lock:
            if self._start_count:
                self._accept()
            elif self.changed():
                self._has_own_change = True

    def _accept(self, *, warns: bool = True) -> None:
        """Takes the present items as the earlier ones, unless a change still has to be rejected."""
        if not self._has_own_change and (changed := self.changed()):
            for name, *_ in changed if warns else ():
                warn_once(_CHANGED, name)
            self._watch()

    def check(self, owner: object, actor: object) -> None:
        """Raises `TypeMismatch`. A container that an actor's attribute holds too is saved with that one, or is
        transient. That does not excuse an entity, because the next new entity would begin with its change."""
        if not self._members:
            return
        with self._lock:
            if owner in self._in_step:
                self.blame()
            if not self._has_own_change:
                return
            for name, container, _ in self.changed():
                if self._is_entity:
                    raise TypeMismatch(_CHANGED % name + _SHARED)
                if not any(part is container for part in reachable(attributes_of(actor).values(), actor)):
                    raise TypeMismatch(_CHANGED % name)
                self._ignored[id(container)] = container
            self._has_own_change = False
            self._watch()

    def undo(self) -> None:
        """Puts the earlier items back, because a repeat of the rejected call must not find its change."""
        with self._lock:
            for _, container, copy in self.changed() if self._has_own_change else ():
                container.clear()
                (container.update if isinstance(container, dict | set) else container.extend)(copy)
            self._has_own_change = False


_CREATION_LOCK: Final = threading.Lock()  # `lru_cache` alone may give two threads different objects


def containers_of_entities(cls: type, transient: frozenset[str]) -> ClassContainers:
    """Returns the one object that all entities of the class share."""
    with _CREATION_LOCK:
        return _shared_containers(cls, transient, is_entity=True)


_shared_containers: Final = lru_cache(100)(ClassContainers)
