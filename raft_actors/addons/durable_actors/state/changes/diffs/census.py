"""Decides whether a large container can be saved as diffs: its items must be immutable at every depth.

A diff compares items by identity, so it would miss a change inside an item. For example, `[(1, "a"), (2, "b")]`
qualifies, whereas `[(1, [])]` raises `NotDiffable`. `take_census` walks the items level by level, and also counts their
scalars, objects and classes, in a `Census`. From those counts, container.py estimates a diff's growth, and notices a
shared item or a renamed class. `FrozenFields` notices code that changes a frozen dataclass after all.

A level is held as *columns*: lists of objects that are probably alike. The first level has the container's items, or a
dict's keys and its values. Above, the second level is `[1, "a", 2, "b"]`. Four kinds of objects qualify (kinds.py):
*scalars*, such as numbers and strings; *constants*, such as dates and enum members; tuples and frozensets; and
*frozen structs*: named tuples and frozen dataclasses.

Unlike `kinds.is_constant`, this handles all items of one class at once, which is much faster. It also rejects
functions, classes, `ObjectRef`s and actor handles: their pickle can change while they stay the same object.
"""

from __future__ import annotations

import pickle
import sys
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from datetime import datetime, time
from enum import Enum
from itertools import chain, repeat
from types import FunctionType, MemberDescriptorType
from typing import Any, Final

from raft_actors.addons.durable_actors.state.changes.diffs.edits import are_identical
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS, TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.trials import has_finalizer
from raft_actors.addons.durable_actors.store import reducers_of

DEPTH_MAX: Final = 16
PARTS_PER_ITEM_MAX: Final = 100
"""A part is an object inside an item, and is visited once for each item that holds it. So a cycle or a huge shared
tuple could take for ever. Items that are deeper than `DEPTH_MAX`, or average more parts than this, are
`NotDiffable`."""
OBJECT_BYTES: Final = 16
"""An estimate of the pickle of an object that is no scalar, without its parts."""
_PICKLE_METHODS: Final = ("__getstate__", "__setstate__", "__reduce__", "__reduce_ex__", "__getnewargs__", "__new__")


class NotDiffable(Exception):
    """The container has to be pickled with its attribute."""


@dataclass(slots=True)
class Census:
    """What some items consist of, at all depths.

    For the items `[p, p]`, where `p` is the named tuple `Point(1, 2)`, `scalars` is `[1, 2, 1, 2]`, `object_count` is
    2, `identities` is `{id(p): 2}`, and `names` is `{"shop.Point(x,y)": 2}`."""

    scalars: list[Any] = field(default_factory=list)
    object_count: int = 0
    """The number of objects that are not scalars."""
    identities: Counter[int] = field(default_factory=Counter)
    """Counts the tuples, frozensets and frozen structs by id. A program may compare those with `is`, so a load must
    not make two objects of one."""
    names: Counter[str] = field(default_factory=Counter)
    """The classes, with their fields, and the enum members that a load would have to find."""
    dataclasses: list[list[Any]] = field(default_factory=list)
    """The frozen dataclasses, for `FrozenFields`. Each list has objects of one class."""

    def size_bytes(self) -> int:
        """Estimates the size of the items' pickle."""
        return len(pickle.dumps(self.scalars)) + OBJECT_BYTES * self.object_count


def take_census(columns: list[list[Any]]) -> Census:
    """Counts the items in these lists, and all their parts. Raises `NotDiffable` if an item is not immutable."""
    census = Census()
    # A diff may add only one item. With 1,000 more, a single large item does not break the limit for the average.
    parts_max = PARTS_PER_ITEM_MAX * (sum(map(len, columns)) + 1000)
    for _ in range(DEPTH_MAX):  # each pass counts one level, and replaces `columns` by the next level's parts
        parts = []
        for column in columns:
            for items in _by_class(column):
                parts += _count(items, census, parts_max)
        columns = parts
        if not columns:
            return census
        parts_max -= sum(map(len, columns))
        if parts_max < 0:
            break
    raise NotDiffable


def _by_class(items: list[Any]) -> list[list[Any]]:
    """Splits the items into one list for each class. If all items are scalars, they stay in one list."""
    if not items:
        return []
    classes = set(map(type, items))
    if len(classes) == 1 or classes <= SCALARS:
        return [items]
    groups = defaultdict[type, list[Any]](list)
    for item in items:
        groups[type(item)].append(item)
    return list(groups.values())


def _count(items: list[Any], census: Census, parts_max: int) -> list[list[Any]]:
    """Adds items of one class to the census, and returns lists of the objects directly inside them. `parts_max`: how
    many more parts the census may visit. Raises `NotDiffable`."""
    cls = type(items[0])
    kind = kind_of(items[0])
    if kind is TypeKind.SCALAR:
        census.scalars += items
        return []
    if kind not in (TypeKind.CONSTANT, TypeKind.TUPLE, TypeKind.FROZEN_STRUCT) or _runs_user_code(cls, kind):
        raise NotDiffable
    census.object_count += len(items)
    _count_names(items, kind, census.names)
    if kind is TypeKind.CONSTANT:
        if issubclass(cls, datetime | time):  # a time zone may be of the user's class
            return [[item.tzinfo for item in items]]
        return []
    census.identities.update(map(id, items))
    del census.identities[id(())]  # Python has only one empty tuple, also after a load
    is_dataclass = not issubclass(cls, tuple | frozenset)
    if is_dataclass:
        census.dataclasses.append(items)
        return _fields_of(items)
    base: Any = frozenset if cls is frozenset else tuple  # a named tuple may have an `__iter__` of its own
    if sum(map(base.__len__, items)) > parts_max:
        raise NotDiffable
    return [list(chain.from_iterable(map(base.__iter__, items)))]


def _count_names(items: list[Any], kind: TypeKind, names: Counter[str]) -> None:
    """Counts the names that a load needs for items of one class, such as "shop.Color.RED" or "shop.Point(x,y)"."""
    cls = type(items[0])
    name = f"{cls.__module__}.{cls.__qualname__}"
    if issubclass(cls, Enum):
        for member, count in Counter(item._name_ for item in items).items():
            names[f"{name}.{member}"] += count
    elif kind is TypeKind.FROZEN_STRUCT:
        fields = items[0]._fields if issubclass(cls, tuple) else items[0].__dataclass_fields__
        names[f"{name}({','.join(fields)})"] += len(items)
    elif name.partition(".")[0] not in sys.stdlib_module_names:
        names[name] += len(items)


def _runs_user_code(cls: type, kind: TypeKind) -> bool:
    """Whether the class has a finalizer, a `kv.TypeRule` or pickle methods that the user has written.

    A pickle method may make a loaded item differ from the stored one, which no comparison would see. A finalizer would
    run late, because a removed item stays alive until the container is next written whole."""
    if has_finalizer(cls):
        return True
    reducers = reducers_of(cls)
    if reducers is not None and reducers.is_users:
        return True
    if kind is not TypeKind.FROZEN_STRUCT:
        return False
    return any(_is_users_method(getattr(cls, name, None)) for name in _PICKLE_METHODS)


def _is_users_method(method: object) -> bool:
    if type(method) is not FunctionType:
        return False
    module = str(method.__module__)
    # A named tuple's `__new__` has the module "namedtuple_<class>".
    is_generated = module in ("dataclasses", "collections") or module.startswith("namedtuple_")
    return not is_generated and not module.startswith("raft_actors.")


def _fields_of(structs: list[Any]) -> list[list[Any]]:
    """Returns one list for each slot of these objects of one class, and one for the values of all their `__dict__`s."""
    cls = type(structs[0])
    slots = []
    for base in cls.__mro__:
        slots += [name for name, member in vars(base).copy().items() if type(member) is MemberDescriptorType]
    # The `map` calls `getattr(struct, name, None)` for each struct, without a loop in Python.
    columns = [list(map(getattr, structs, repeat(name), repeat(None))) for name in slots]
    if cls.__dictoffset__:  # the objects have a `__dict__`
        columns.append([value for struct in structs for value in struct.__dict__.values()])
    return columns


class FrozenFields:
    """Notices when `object.__setattr__` changes a frozen dataclass."""

    def __init__(self) -> None:
        self._by_class: dict[type, list[list[Any]]] = {}
        """For each class: its watched objects, followed by the lists that `_fields_of` gave for them. For
        `a = Point(1, 2)` and `b = Point(3, 4)` with slots, that is `[[a, b], [1, 3], [2, 4]]`."""

    def watch(self, census: Census) -> None:
        """Notes the present fields of the frozen dataclasses in the census."""
        for structs in census.dataclasses:
            columns = [structs, *_fields_of(structs)]
            known = self._by_class.setdefault(type(structs[0]), [[] for _ in columns])
            for column, added in zip(known, columns, strict=True):
                column.extend(added)

    def have_changed(self) -> bool:
        """Whether any field of a watched object now holds another object than it did in `watch`."""
        for structs, *old_fields in self._by_class.values():
            if not all(map(are_identical, old_fields, _fields_of(structs), strict=True)):
                return True
        return False
