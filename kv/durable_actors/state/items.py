"""What a snapshot does for the items of a `kv.List`, beyond what entries.py does for the entries of any table.

- A task may keep only a part of an item, as after `self.history.append({"chunks": chunks})`. The item is compared for
  as long as the part's reference count shows such a holder (`count`, `is_held`).
- A chat reads its whole history for each prompt. `unchanged` checks many items at once, many times as fast as the
  comparison of entries.py, which then sees only the others.
"""

from __future__ import annotations

import contextlib
import pickle
import weakref
from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import compress, filterfalse, repeat
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.state.kinds import SCALARS, TypeKind, is_constant, kind_of
from raft_actors.kv.durable_actors.state.parts import NO_STATE, saved_parts
from raft_actors.kv.durable_actors.state.pickling import OPAQUE, StateCodec
from raft_actors.kv.durable_actors.state.pieces import same_bytes

SHARERS_MAX: Final = 16
"""A part of more items than this, such as common options, is not followed: every call would compare all those items."""
_NOT_ENTERED: Final = (*NO_STATE, TypeKind.FUNCTION)
_DATA: Final = SCALARS | {dict, list, tuple}
"""These classes need none of the codec's rules, so `pickle.dumps` gives the same bytes in a fraction of the time."""


class ListItems:
    """Knows which items of one list share a part, in order to tell them from other holders of the part.

    For example, each step of a replay buffer shares an array with the next step. One outside reference to that array is
    expected. A second one belongs to a task, a thread or an attribute, which may change the array."""

    def __init__(self, codec: StateCodec) -> None:
        self._codec = codec
        self._counts: dict[Any, Mapping[int, int]] = {}
        """The last result of `count` for each item, unless it was empty. The item keeps those ids in use."""
        self._sharers: dict[int, set[Any]] = {}
        """The reverse: the keys of the items that have each of those parts."""

    def count(self, item: Any) -> dict[int, int]:
        """Returns the number of references from outside the item to each of its mutable parts that has any, by id."""
        with contextlib.suppress(Exception):  # the item's own methods may raise anything, which its pickling reports
            if _private_classes([item]) is None:
                parts, explained = _visible_parts(item, self._codec.actor)
                counts = {key: cpython.outside_references(parts, key) - explained[key] for key in parts}
                return {key: count for key, count in counts.items() if count > 0 and not is_constant(parts[key])}
        return {}

    def update(self, key: Any, counts: Mapping[int, int]) -> None:
        """Notes the result of `count` for an item that was compared in full. An empty one stands for a removal too."""
        for part in self._counts.pop(key, ()):
            self._sharers[part].remove(key)
            if not self._sharers[part]:
                del self._sharers[part]
        for part in counts:
            self._counts[key] = counts
            self._sharers.setdefault(part, set()).add(key)

    def is_held(self, key: Any) -> bool:
        """Whether something other than the list's items referred to a part of this item when it was last counted."""
        return any(len(self._sharers[part]) <= min(n, SHARERS_MAX) for part, n in self._counts.get(key, {}).items())

    def sharers(self, keys: Iterable[Any]) -> set[Any]:
        """Returns the items that share a part with one of these, and so may have changed with it."""
        groups = (self._sharers[part] for key in keys for part in self._counts.get(key, ()))
        return set().union(*(group for group in groups if len(group) <= SHARERS_MAX))

    def unchanged(self, items: Mapping[Any, Any], keys: Iterable[Any], saved: Mapping[Any, Any]) -> set[Any]:
        """Returns those of the keys whose items still have their `saved` pieces, and to which nothing else refers, at
        any depth. Such an item is no alias, and cannot change until code takes it again. Any doubt leaves items out."""
        with contextlib.suppress(Exception):  # a thread may have removed an item, and pickling may raise anything
            # Look for holders first, or a thread could change an item after its pickling and then drop its reference.
            alone = cpython.keys_without_references(items, list(filterfalse(self._counts.__contains__, keys)))
            values, earlier = list(map(items.__getitem__, alone)), [saved[key].pieces for key in alone]
            if (classes := _private_classes(values)) and classes <= _DATA:
                pickles = map(OPAQUE.__add__, map(pickle.dumps, values, repeat(pickle.HIGHEST_PROTOCOL)))
                return set(compress(alone, map(bytes.__eq__, pickles, map(b"".join, earlier))))
            if classes:
                return set(compress(alone, map(same_bytes, self._codec.encode_each(values, earlier), earlier)))
        return set()


def _private_classes(values: list[Any]) -> set[type] | None:
    """Returns the classes in the values, or None unless each mutable part evidently has only one reference. A shared
    constant is not entered, and counts as of the class `object`."""
    level, classes = dict(enumerate(values)), set[type]()
    while level:
        classes.update(map(type, level.values()))
        if not (classes <= _DATA or all(map(_shows_all_references, level.values()))):
            return None
        level = dict(enumerate([each for each in cpython.referents(*level.values()) if type(each) not in SCALARS]))
        for key in level.keys() - cpython.keys_without_references(level, level, beyond=1):
            if not is_constant(level.pop(key)):
                return None
            classes.add(object)
    return classes


def _shows_all_references(value: Any) -> bool:
    """Whether all sharing shows in reference counts. That is not so for a view, a tensor or a frame."""
    if (kind := kind_of(value)) is TypeKind.ARRAY:
        return value.base is None and not (value.dtype.hasobject or weakref.getweakrefcount(value))
    is_known = kind in (TypeKind.SCALAR, TypeKind.CONSTANT, TypeKind.CONTAINER, TypeKind.TUPLE, TypeKind.RECORD)
    is_of_python = kind is TypeKind.MUTABLE and type(value).__new__ is object.__new__  # type: ignore[comparison-overlap]
    return (is_known or is_of_python) and not weakref.getweakrefcount(value)


def _visible_parts(item: Any, actor: object) -> tuple[dict[int, Any], Counter[int]]:
    """Returns the item's saved parts by id, and how often the item refers to each. A reference that the garbage
    collector cannot see, as from a view to its base, would look like an outside one, and is not followed."""
    saved = {key for key, x in saved_parts([item], skipped=[actor]).items() if kind_of(x) not in _NOT_ENTERED}
    parts, explained, level = dict[int, Any](), Counter[int](), [item]
    while level:  # a pickle may hold only a copy of a `__dict__`
        found = [x for x in cpython.referents(*level) if (id(x) in saved or type(x) is dict) and x is not item]
        explained.update(map(id, found))
        level = [parts.setdefault(id(each), each) for each in found if id(each) not in parts]
    return parts, explained
