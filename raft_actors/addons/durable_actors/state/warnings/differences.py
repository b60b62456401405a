"""Finds where an object differs from the copy that its pickle has produced.

For example, `differences({"self.index": index}, {"self.index": copy})` yields "self.index has length 3, and comes back
with length 0". The walk follows attributes, items and lengths, breadth first, and visits a bounded number of objects.

losses.py makes the copies during some dirty checks, and turns the differences into warnings.

A class with pickle methods of its own, such as `__getstate__`, may drop a cache or rebuild its insides. So a difference
in its private attributes does not count. The nearest such class on the path decides. Suppose that `index` and `tree`
have such methods, and `stats` has none:

    self.index.words          is reported, and blamed on the class of `index`
    self.index._stats.hits    is not reported
    self.index._tree.nodes    is reported, and blamed on the class of `tree`

The walk must not change the live object, so it calls no Python property, no `__getitem__` and no `==` of an unknown
class: those may fill a cache, or reorder one.
"""

from __future__ import annotations

import array
import contextlib
import copyreg
from collections import OrderedDict, deque
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Any, Final, NamedTuple

from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.trials import TrialPlaceholder
from raft_actors.addons.durable_actors.store import PICKLE_METHODS, attributes_of, reducers_of

OBJECTS_MAX: Final = 10_000
"""The most pairs of objects that one walk compares."""
END_ITEMS: Final = 50
"""How many items are compared at each end of a long container."""
ARRAY_ITEMS: Final = 10_000
"""About how many items of a large array are compared, at equal distances."""

_CONTAINERS: Final[tuple[Any, ...]] = (OrderedDict, dict, list, tuple, deque, set, frozenset, bytearray, array.array)
_COMPOUND: Final = (TypeKind.TUPLE, TypeKind.FROZEN_STRUCT, TypeKind.CONTAINER, TypeKind.ARRAY, TypeKind.MUTABLE)
DATA: Final = (TypeKind.SCALAR, TypeKind.CONSTANT, TypeKind.DATA_FRAME, *_COMPOUND)
"""The kinds that are compared. The others, such as locks and tables, are saved in their own way, or are no state.
`CONSTANT` is a value such as a date, `FROZEN_STRUCT` a frozen dataclass or a named tuple, and `MUTABLE` an object of
any class that kinds.py does not list."""
_ABSENT: Final = object()
"""Stands for an attribute or an item that the copy lacks."""


class Difference(NamedTuple):
    path: str
    """Such as `self.jobs['a'].tags`."""
    how: str
    """Continues a sentence that begins with the path. It quotes no value, because a value may be a secret."""
    cause: type | None
    """The class to blame: the nearest one on the path that has pickle methods of its own, or None if there is none.
    losses.py also makes a `Difference` for a global object that a pickle copies, and puts that object's class here."""

    def __str__(self) -> str:
        return f"{self.path} {self.how}"


class _Pair(NamedTuple):
    """An object of the live value, and the object at the same path in the copy."""

    path: str
    live: Any
    copy: Any
    cause: type | None = None
    """The nearest class on the path that has pickle methods of its own."""
    is_public: bool = True
    """False if the path leads through an attribute of `cause` whose name begins with "_". A difference there is not
    reported."""


def _has_own_pickle(cls: type) -> bool:
    """Whether the class has its own pickle methods, `copyreg` reducer or `kv.TypeRule`. Without these, the pickle of an
    instance holds all its attributes and items."""
    reducers = reducers_of(cls)
    if cls in copyreg.dispatch_table or (reducers is not None and reducers.is_users):
        return True
    bases = (base for base in cls.__mro__ if base.__module__ not in ("builtins", "collections"))
    return any(not PICKLE_METHODS.isdisjoint(vars(base)) for base in bases)


def differences(live: Mapping[str, Any], copies: Mapping[str, Any]) -> Iterator[Difference]:
    """Compares each live value with the copy of the same name. The path of a difference begins with that name."""
    pairs = [_Pair(name, value, copies.get(name, _ABSENT)) for name, value in live.items()]
    seen: set[tuple[int, int, bool]] = set()
    for pair in pairs:  # the list grows, and keeps alive the objects whose ids are in `seen`
        how = None
        key = (id(pair.live), id(pair.copy), pair.is_public)  # a private visit must not hide a later public one
        with contextlib.suppress(Exception):  # `__len__` may raise anything, and a thread may change a container
            if key in seen or not _is_compared(pair):
                continue
            has_parts = kind_of(pair.live) not in (TypeKind.SCALAR, TypeKind.CONSTANT)
            if has_parts:
                seen.add(key)
            # An object with pickle methods of its own takes the blame for itself and its parts.
            has_own_pickle = _is_of_one_class(pair) and decides_its_pickle(pair.live)
            current = pair._replace(cause=type(pair.live)) if has_own_pickle else pair
            how = _how_it_differs(current)
            if how is None and has_parts:
                pairs += islice(_parts(current, has_own_pickle), max(0, OBJECTS_MAX - len(pairs)))
        if how is not None and pair.is_public:
            yield Difference(pair.path, how, current.cause)


def _is_compared(pair: _Pair) -> bool:
    """Whether the pair is two distinct data objects. losses.py puts a placeholder for what it must not copy."""
    return pair.live is not pair.copy and kind_of(pair.live) in DATA and type(pair.copy) is not TrialPlaceholder


def decides_its_pickle(value: Any) -> bool:
    """Whether the value is an object whose pickle may leave something out."""
    return kind_of(value) in (TypeKind.MUTABLE, TypeKind.FROZEN_STRUCT, TypeKind.DATA_FRAME) and _has_own_pickle(
        type(value)
    )


def _is_of_one_class(pair: _Pair) -> bool:
    """Whether both objects have the same class. Compares names, because a load takes the newest version of a class."""
    return type(pair.live).__name__ == type(pair.copy).__name__


def _how_it_differs(pair: _Pair) -> str | None:
    """Returns the `how` of a `Difference`, or None. Looks only at the two objects, and not at their parts."""
    live = pair.live
    copy = pair.copy
    kind = kind_of(pair.live)
    if copy is _ABSENT:
        return "does not come back"
    if not _is_of_one_class(pair):
        return f"is of type {type(live).__name__}, and comes back as {type(copy).__name__}"
    if kind in (TypeKind.SCALAR, TypeKind.CONSTANT):
        is_equal = live == copy or repr(live) == repr(copy)  # NaN equals nothing
        return None if is_equal else "comes back with another value"
    if kind is TypeKind.ARRAY:
        # Only the dtypes of numbers, times and fixed-width strings are compared by their bytes. The bytes of other
        # dtypes may hold addresses, which differ in a copy.
        is_equal = live.shape == copy.shape and (live.dtype.kind not in "biufcmMSU" or _sample(live) == _sample(copy))
        return None if is_equal else "comes back with other items"
    has_gained_keys = type(live) is dict and 0 < len(live) < len(copy)  # a `__setstate__` may add default settings
    if has_gained_keys:
        return None
    live_length = _length(live)
    copy_length = _length(copy)
    if live_length != copy_length:
        return f"has length {live_length}, and comes back with length {copy_length}"
    return None


def _sample(values: Any) -> bytes:
    """Returns the bytes of up to `ARRAY_ITEMS` items of an array, at equal distances."""
    step = values.size // ARRAY_ITEMS + 1
    return bytes(values.flat[::step].tobytes())


def _container_base(value: Any) -> Any:
    """Returns the built-in container class of the value, or None. Its methods run no code of a subclass."""
    return next((base for base in _CONTAINERS if issubclass(type(value), base)), None)


def _length(value: Any) -> int | None:
    """Returns the length of a container, or of an object with pickle methods of its own; else None. `len` is not called
    on any other object, because its `__len__` may make a request to a server, and comparing its attributes shows any
    loss."""
    base = _container_base(value)
    if base is not None:
        return int(base.__len__(value))
    with contextlib.suppress(TypeError):
        return len(value) if decides_its_pickle(value) else None
    return None


def _parts(pair: _Pair, has_own_pickle: bool) -> Iterator[_Pair]:
    """Yields a pair for each attribute of the live object, and for some of its items."""
    cls = type(pair.live)
    copied = _attributes(pair.copy, has_own_pickle)
    for name, value in _attributes(pair.live, has_own_pickle).items():
        member = getattr(cls, name, None)
        if hasattr(member, "__get__") and not hasattr(member, "__set__"):
            continue  # the value of a cached property, which the copy computes again
        copy = copied.get(name, _ABSENT)
        is_public = not name.startswith("_") if has_own_pickle else pair.is_public
        yield _Pair(f"{pair.path}.{name}", value, copy, pair.cause, is_public)
    for key, value, copy in _items(pair.live, pair.copy):
        yield _Pair(f"{pair.path}[{key}]", value, copy, pair.cause, pair.is_public)


def _attributes(value: Any, has_own_pickle: bool) -> dict[str, Any]:
    attributes = attributes_of(value)
    # A tensor of PyTorch 2.16 has attributes that are not in its dict.
    if has_own_pickle and "grad_fn" in dir(type(value)):
        attributes |= {"grad": value.grad} if value.is_leaf else {"grad_fn": value.grad_fn}
    return attributes


def _items(live: Any, copy: Any) -> Iterator[tuple[str, Any, Any]]:
    """Yields the key as text, the live item and the copy's item. The text is "..." if there is no key to show.
    Only an int, a str or bytes is looked up in the copy, because any other lookup could call an unknown `==`."""
    base = _container_base(live)
    if base in (set, frozenset):
        for item in islice(base.__iter__(live), 2 * END_ITEMS):
            if type(item) in (int, str, bytes) and not base.__contains__(copy, item):
                yield "...", item, _ABSENT
    elif base in (dict, OrderedDict):
        live_items = _ends(base.items(live))
        copied_items = _ends(base.items(copy))
        for (key, value), (_, at_same_position) in zip(live_items, copied_items, strict=False):
            if type(key) in (int, str, bytes):
                yield f"{key!r:.40}", value, dict.get(copy, key, _ABSENT)
            elif len(base.keys(live)) == len(base.keys(copy)):  # the copy of such a key may not equal the key
                yield "...", value, at_same_position
    elif base is not None:
        for index in _ends(range(base.__len__(live))):
            yield str(index), base.__getitem__(live, index), base.__getitem__(copy, index)


def _ends(items: Any) -> list[Any]:
    """Returns the first and the last `END_ITEMS` items."""
    if len(items) <= 2 * END_ITEMS:
        return list(items)
    return [*islice(items, END_ITEMS), *islice(reversed(items), END_ITEMS)]
