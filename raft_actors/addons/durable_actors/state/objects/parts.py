"""Lists the objects inside a value, so that a durable actor can tell whether two values share an object.

Each such object is a *part*. For example, the parts of `{"tags": tags}` are the dict and the list `tags`. If an unsaved
attribute also refers to `tags`, a restart would separate the two. There are two searches:

- `saved_parts` finds what a pickle of the value would hold. It runs a pickler without output, and reads its memo,
  in which a pickler lists the objects that it has written.
- `reachable` finds everything that the value refers to, whether or not that can be pickled.

Both treat an object by its *kind*, which kinds.py looks up from the object's class.
"""

from __future__ import annotations

import contextlib
import pickle
import sys
from collections import deque
from collections.abc import Collection, Container, Iterable, Iterator
from contextvars import ContextVar
from itertools import islice
from operator import itemgetter
from types import CellType, FunctionType
from typing import Any, Final, cast

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.lists import List
from raft_actors.addons.durable_actors.state.objects.kinds import (
    ALWAYS_CONSTANT,
    FROZEN,
    RESOURCES,
    SCALARS,
    TypeKind,
    cached_names,
    contents,
    is_constant,
    is_read_only,
    kind_of,
)
from raft_actors.addons.durable_actors.state.objects.pandas_blocks import arrays_written_in_place
from raft_actors.addons.durable_actors.state.objects.primitives import PrimitiveReducer
from raft_actors.addons.durable_actors.store import new_pickler
from raft_actors.addons.durable_actors.table import UnreadEntry

NO_STATE: Final = (*ALWAYS_CONSTANT, TypeKind.PROCESS, TypeKind.EVENT_LOOP, TypeKind.OS_OBJECT)
"""The kinds whose values hold nothing that a call could change and a dirty check would save."""
_OUR_PACKAGE: Final = "raft_actors.addons.durable_actors"

_SEPARATE_TABLES: Final[ContextVar[Container[int]]] = ContextVar("tables whose entries are no parts")
"""Passes `separate_tables` from `_search` to `_reduce_to_parts`, which the pickler calls with only a value."""


def saved_parts(values: list[Any], *, skipped: Collection[Any], separate_tables: Container[int] = ()) -> dict[int, Any]:
    """Returns the objects that a pickle of the values would hold, by id, without the insides of code and constants.

    A pickler does the search, so the search is fast and follows `__getstate__`. It leaves out the `skipped` objects and
    what only they lead to, and the entries of the tables whose ids are in `separate_tables`."""
    pickler = _search(values, skipped, separate_tables)
    parts = {key: part for key, (_, part) in cpython.memo_of(pickler).items() if type(part) not in SCALARS}
    for obj in (values, *skipped):
        parts.pop(id(obj), None)
    for part in list(parts.values()):
        for container in _copied_by_getstate(part):
            parts[id(container)] = container
    return parts


def can_change(part: Any) -> bool:
    """Whether the object itself can change. The objects inside it are not considered here."""
    kind = kind_of(part)
    # A cell holds a variable of a closure. Pickling does not keep cells shared even within one attribute.
    is_variable = type(part) is CellType
    return not (kind in NO_STATE or kind in FROZEN or is_variable or is_read_only(part))


def changeable_parts(value: Any, actor: object) -> list[Any]:
    """Returns the value's parts that can change, in the order of its pickle, which a loaded copy has too. None
    replaces a `__dict__` that a `cached_property` may fill, because only its owner can tell that from a change."""
    memo = cpython.memo_of(_search(values := [value], [actor], ()))
    parts = [part for _, part in sorted(memo.values(), key=itemgetter(0)) if part is not values and part is not actor]
    parts = [part for part in parts if type(part) not in SCALARS and can_change(part)]
    caches = {id(getattr(part, "__dict__", None)) for part in parts if cached_names(cast("type", type(part)))}
    return [None if id(part) in caches else part for part in parts]


def _copied_by_getstate(value: Any) -> list[Any]:
    """Returns the containers in the value's attributes that its `__getstate__` may have copied. If that method returns
    `{"tags": list(self.tags)}`, then `self.tags` is a part that no pickler sees."""
    if kind_of(value) is not TypeKind.MUTABLE or not isinstance(type(value).__getstate__, FunctionType):
        return []
    with contextlib.suppress(Exception):  # the state may be no dict, and the value may have no `__dict__`
        state = value.__getstate__()
        containers = {name: held for name, held in vars(value).items() if kind_of(held) is TypeKind.CONTAINER}
        kinds_of_copies = (TypeKind.CONTAINER, TypeKind.TUPLE)
        return [container for name, container in containers.items() if kind_of(state.get(name)) in kinds_of_copies]
    return []


def saved_among(
    ids: set[int], values: list[Any], *, skipped: Collection[Any], separate_tables: Container[int]
) -> set[int]:
    """Returns those of the `ids` whose objects a pickle of the values would hold. Faster than `saved_parts` for large
    values."""
    return cpython.written_among(_search(values, skipped, separate_tables), ids.difference(map(id, skipped)))


def _search(values: list[Any], skipped: Collection[Any], separate_tables: Container[int]) -> pickle.Pickler:
    """Returns a pickler whose memo holds the parts of the values."""
    pickler = new_pickler(_NoFile(), _reduce_to_parts, is_state=True)  # type: ignore[arg-type]
    cpython.skip_objects(pickler, skipped)
    with _SEPARATE_TABLES.set(separate_tables):
        pickler.dump(values)
    return pickler


class _NoFile:
    def write(self, _: object) -> None:
        """Only the pickler's memo is of interest."""


def _reduce_to_parts(value: Any) -> Any:
    """Tells the search's pickler what the value's parts are. The pickle is never loaded, so a dummy object will do:

    - `object, ()`: the value has no parts.
    - `object, (), parts`: the value has these parts.
    - `NotImplemented`: the value's ordinary pickle shows its parts."""
    kind = kind_of(value)
    if value is object:  # the dummy's own class, which the pickler meets in the reductions below
        return NotImplemented
    if kind in NO_STATE or id(value) in _SEPARATE_TABLES.get():
        return object, ()
    if kind is TypeKind.DATA_FRAME:  # even independent frames share internal objects, so those are no parts
        return object, (), arrays_written_in_place(value)
    if kind is TypeKind.THREAD:  # only the attributes that the user's code has added to the thread
        return object, (), cpython.added_attributes(value)
    # Running work, such as a task or an executor, ends with the process, and what it refers to is not saved.
    if kind in RESOURCES or kind is TypeKind.GENERATOR or (kind is TypeKind.FUTURE and not value.done()):
        return object, ()
    if kind is TypeKind.THREAD_SIGNAL:  # a `threading.Event` or a `queue.Queue`
        items = vars(value).get("queue")
        if type(items) is deque:
            return object, (), vars(value) | {"queue": items.copy()}  # a thread may take an item during the search
    if type(value) is List:  # a `kv.List` keeps its items in a table
        return object, (), [value._table]
    if kind is TypeKind.TABLE:  # nothing can share a part with an entry that is not loaded yet
        return object, (), [entry for entry in value._entries.copy().values() if type(entry) is not UnreadEntry]
    if type(value) is FunctionType and "<locals>" not in value.__qualname__:  # a global function is code, not state
        return object, ()
    # `FROZEN`: tuples, frozen dataclasses and functions. Their parts are their contents, unless the class's own pickle
    # methods choose what is saved.
    if kind is TypeKind.FROZEN_STRUCT and _has_own_pickle(type(value)) and not is_constant(value):
        return NotImplemented
    if kind in FROZEN:
        return object, (), list(contents(value))
    if kind is TypeKind.DICT_VIEW or type(value) is CellType:  # these lead to a dict, or to a closure's variable
        return object, (), cpython.referents(value)
    if kind is TypeKind.ARRAY:
        return object, (), _parts_of_array(value)
    if kind is TypeKind.PRIMITIVE:  # a lock, a semaphore, or an event or queue of asyncio, without its waiters
        return PrimitiveReducer().reduce(value)
    return NotImplemented


def _parts_of_array(array: Any) -> list[object]:
    """Returns the array or bytearray of which this array is a view, and its items if those are Python objects."""
    parts = []
    if kind_of(array.base) is TypeKind.ARRAY or type(array.base) is bytearray:
        parts.append(array.base)
    if array.dtype.hasobject:
        parts.append(array.tolist())
    return parts


def _has_own_pickle(cls: type) -> bool:
    """Whether a frozen dataclass or named tuple has pickle methods. Those may leave out a field that cannot be
    pickled."""
    return any(isinstance(getattr(cls, name), FunctionType) for name in ("__getstate__", "__reduce__", "__reduce_ex__"))


def reachable(
    roots: Iterable[Any],
    actor: object = None,
    limit: int = sys.maxsize,
    leaves: Container[type] = (),
    skipped: Iterable[int] = (),
) -> Iterator[Any]:
    """Yields the objects that the roots refer to, nearest first, whether or not they can be pickled.

    The walk does not enter `actor` (the user's durable object), the program's globals, this package's own objects
    other than tables, objects of the classes in `leaves`, or those whose ids are in `skipped`. It ends after `limit`
    objects."""
    pending = deque(roots)
    seen = {id(actor), *skipped}
    while pending and len(seen) < limit:
        obj = pending.popleft()
        if type(obj) in SCALARS or id(obj) in seen:
            continue
        seen.add(id(obj))
        yield obj
        cls = type(obj)
        kind = kind_of(obj)
        is_ours = kind is not TypeKind.TABLE and str(cls.__module__).startswith(_OUR_PACKAGE)
        if cls in leaves or kind in NO_STATE or is_ours:
            continue
        if cls is FunctionType:  # its referents would include the module's globals
            pending += (obj.__closure__, obj.__defaults__, obj.__kwdefaults__)
        elif kind is TypeKind.FROZEN_STRUCT:
            pending += contents(obj)
        elif kind is TypeKind.ARRAY:  # the garbage collector does not see a view's reference to its base
            pending.append(obj.base)
        else:
            pending += islice(cpython.referents(obj), limit)
