"""Finds changes through the parts of a table's entries and of a `kv.List`'s items. Both are called items here.

A *dirty check* (tracker.py) pickles the items that may have changed, and compares with their previous bytes. This
file adds two cases:

- A task or a transient attribute may keep only a part, as after `self.history.append({"chunks": chunks})`. The item is
  compared as long as the part's reference count shows such a holder (`count_references`, `is_held`).
- A chat reads its whole history for each prompt. `unchanged` checks many items of a list at once, many times as fast
  as the comparison of entries.py, which then sees only the other items.

A *part* is an object inside an item, such as the list `chunks` above. A *holder* is anything that refers to an item or
part. The *sharers* of a part are the items that contain it. An item's *key* is its key in the table behind the list
(lists.py), and not its position.

A change through a held part is saved, with two exceptions. One is a change of the memory under an array view, a tensor
or a frame. The other is a part with more than `SHARERS_MAX` sharers, whose change is saved only in the items that a
call accesses. A start unpickles the items that an attribute, a table or a list shares, and the others are unpickled at
their first use.
"""

from __future__ import annotations

import contextlib
import pickle
import weakref
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from functools import reduce
from itertools import compress, filterfalse, repeat
from types import FunctionType
from typing import Any, Final, TypeAlias

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.changes.outside_holders import has_weak_holder
from raft_actors.addons.durable_actors.state.changes.pieces import same_bytes
from raft_actors.addons.durable_actors.state.objects.kinds import SCALARS, TypeKind, is_constant, kind_of
from raft_actors.addons.durable_actors.state.objects.parts import NO_STATE, saved_parts
from raft_actors.addons.durable_actors.state.objects.pickling import OPAQUE, StateCodec
from raft_actors.addons.durable_actors.store import Client

SHARERS_MAX: Final = 16
"""If more items than this share one part, such as a dict of common options, outside references to that part are
ignored. Otherwise every call would compare all those items."""
_BUILT_IN_DATA: Final = SCALARS | {dict, list, tuple}
"""These classes need none of the codec's rules, so `pickle.dumps` gives the same bytes in a fraction of the time."""
_COUNTABLE_KINDS: Final = (
    TypeKind.CONTAINER,
    TypeKind.SCALAR,
    TypeKind.CONSTANT,
    TypeKind.TUPLE,
    TypeKind.FROZEN_STRUCT,
)
"""The kinds whose objects can be shared only through references that Python counts."""
ReferenceCounts: TypeAlias = dict[int, tuple[int, Counter[int]]]
"""Maps the id of a part to a pair: the count of all references to the part, and the counts of the references from
inside the item, by the id of the referring object.

For the item `{"chunks": chunks}`, while a task holds `chunks` too, that is `{id(chunks): (2, {id(item): 1})}`."""


class Pin:
    """The one reference by which all marks (shared_parts.py) hold a part. It does not count as a holder."""

    by_id: Final = weakref.WeakValueDictionary[int, "Pin"]()

    def __init__(self, part: Any) -> None:
        self.part = part


class ListItems:
    """Knows which items of one list or table share a part, so that none is mistaken for an outside holder of it.

    For example, each step of a replay buffer shares an array with the next step, so two references to
    that array come from the steps. A third one belongs to a task, a thread or an attribute, which may change the array.
    If two items share a dict, then the dict's reference to a list inside is one reference, although both items contain
    that dict.

    In each dirty check, entries.py first asks `unchanged`. It compares the remaining items in full, and calls
    `count_references` for each. `with_changed_sharing` and `sharers` name further items to compare. Finally `update`
    keeps the counts, and `is_held` says which items the next dirty check has to compare again."""

    def __init__(self, codec: StateCodec) -> None:
        self._codec = codec
        self._counts: dict[Any, ReferenceCounts] = {}
        """The last result of `count_references` for each item, unless it was empty. The ids stay valid because the item
        keeps its parts alive."""
        self._sharers: dict[int, dict[Any, Counter[int]]] = {}
        """The reverse: for each of those parts, the keys of its items, with the references from inside each item."""

    def count_references(self, item: Any) -> ReferenceCounts:
        """Counts the references to those mutable parts of the item to which something outside the item refers."""
        try:
            if _classes_if_unshared([item]):  # the quick search has shown that no part has a second holder
                return {}
            parts, from_inside = _visible_parts(item, self._codec.actor)
            # `outside_references` is Python's reference count without the reference from `parts`.
            # No variable may hold a part here, or it would be counted. Weak holders count as one reference.
            totals = {
                part_id: cpython.outside_references(parts, part_id)
                + has_weak_holder(parts[part_id], self._codec)
                - (part_id in Pin.by_id)
                for part_id in parts
            }
            return {
                part_id: (total, from_inside[part_id])
                for part_id, total in totals.items()
                if total > from_inside[part_id].total() and not is_constant(parts[part_id])
            }
        except Exception:  # a thread may have changed a dict during the search, so the item counts as held
            return {id(item): (1, Counter())}

    def update(self, key: Any, counts: ReferenceCounts) -> None:
        """Notes the result of `count_references` for an item that was compared in full. For a removed item, pass an
        empty dict."""
        for part_id in self._counts.pop(key, ()):
            del self._sharers[part_id][key]
            if not self._sharers[part_id]:
                del self._sharers[part_id]
        if counts:
            self._counts[key] = counts
        for part_id, (_, from_inside) in counts.items():
            self._sharers.setdefault(part_id, {})[key] = from_inside

    def is_held(self, key: Any) -> bool:
        """Whether something other than the list's items referred to a part of this item when it was last counted."""
        for part_id, (total, _) in self._counts.get(key, {}).items():
            sharers = self._sharers[part_id]
            if len(sharers) > SHARERS_MAX:
                continue
            # The union of the counters counts a referring object once, even if that object is in several items.
            from_items = reduce(Counter.__or__, sharers.values())
            if total > from_items.total():
                return True
        return False

    def with_changed_sharing(self, counted: Mapping[Any, ReferenceCounts]) -> set[Any]:
        """Returns the keys of the items whose set of shared parts has changed. The pickle does not show that: if code
        replaces a shared part by a copy, the item has the same bytes."""
        return {key for key, counts in counted.items() if counts.keys() != self._counts.get(key, {}).keys()}

    def sharers(self, keys: Collection[Any]) -> set[Any]:
        """Returns the keys of the items that share a part with one of the items `keys`. The shared part may have
        changed, or have a new holder. The items `keys` do not count towards `SHARERS_MAX`, because they may no longer
        hold the part."""
        part_ids = {part_id for key in keys for part_id in self._counts.get(key, ())}
        found: set[Any] = set()
        for part_id in part_ids:
            sharers = self._sharers[part_id]
            if len(sharers) <= SHARERS_MAX + len(keys):
                found.update(sharers)
        return found

    def unchanged(self, items: dict[Any, Any], keys: Iterable[Any], saved: dict[Any, Any], marks: Any) -> set[Any]:
        """Returns those of the keys whose items still pickle to the bytes in `saved`, and to which nothing else refers,
        at any depth. No attribute holds such an item, and it cannot change until code reads it from the list again. In
        any doubt an item is left out of the result, and entries.py then compares it in full.

        `items`: all items of the list, by key. `saved`, `marks`: their pickles and marks at the last dirty check."""
        with contextlib.suppress(Exception):  # a thread may have removed an item, and pickling may raise anything
            # Look for holders first, or a thread could change an item after its pickling and then drop its reference.
            # There may be many items, so `map` and its kin take the place of loops in Python.
            without_shared_parts = filterfalse(self._counts.__contains__, keys)
            unheld_keys = cpython.keys_without_references(items, without_shared_parts)
            values = list(map(items.__getitem__, unheld_keys))
            pinned = {id(mark.part) for key in unheld_keys if key in marks for mark in marks[key]} if marks else None
            classes = _classes_if_unshared(values, pinned)
            if not classes:
                return set()
            if classes <= _BUILT_IN_DATA:
                # The saved bytes of a pickled entry begin with the byte `OPAQUE`.
                pickles = zip(unheld_keys, map(pickle.dumps, values, repeat(pickle.HIGHEST_PROTOCOL)), strict=True)
                return {key for key, data in pickles if OPAQUE + data == b"".join(saved[key].pieces)}
            # Other classes need the codec, which pickles by the rules for a durable state.
            earlier = [saved[key].pieces for key in unheld_keys]
            is_unchanged = map(same_bytes, self._codec.encode_each(values, earlier), earlier, strict=True)
            return set(compress(unheld_keys, is_unchanged))
        return set()


def _classes_if_unshared(values: list[Any], pinned: set[int] | None = None) -> set[type] | None:
    """Returns the classes that occur in the values, at any depth. Returns None if a mutable part may have a holder
    other than the one object that contains it, or if a `pinned` part (`Pin`), given by id, is no longer in the values.

    A constant with several holders is harmless, and its inside is not searched. It adds `object` to the classes, so
    that `unchanged` does not take the values for plain built-in data.

    The search descends one level at a time, by `gc.get_referents`. For `[{"chunks": chunks}]`, the first level is the
    dict, and the second is `chunks`. If a task holds `chunks` too, that list has two references, and the result is
    None."""
    level = values
    classes = set[type]()
    while level:
        classes.update(map(type, level))
        if not (classes <= _BUILT_IN_DATA or all(map(_shows_all_references, level))):
            return None
        if SCALARS.issuperset(map(type, cpython.referents(*level))):  # flat items need no loop in Python
            break
        # Only this dict may hold the parts: a further list or variable would add to their reference counts.
        parts = dict(enumerate([part for part in cpython.referents(*level) if type(part) not in SCALARS]))
        # The parts with more than one reference. `beyond=1` allows for that of the containing object.
        for key in parts.keys() - cpython.keys_without_references(parts, parts, beyond=1):
            if pinned and id(parts[key]) in pinned and cpython.outside_references(parts, key) == 2:
                pinned.remove(id(parts[key]))
            elif is_constant(parts.pop(key)):
                classes.add(object)
            else:
                return None
        level = list(parts.values())
    return None if pinned else classes


def _shows_all_references(value: Any) -> bool:
    """Whether code can reach the value's content only through counted references. That is not so for an array view, a
    tensor or a pandas frame, whose memory other objects may share, or for a value with a weak reference."""
    kind = kind_of(value)
    if kind is TypeKind.ARRAY:
        return value.base is None and not (value.dtype.hasobject or weakref.getweakrefcount(value))
    # A class that keeps `object.__new__` has no base written in C, which could hide references.
    is_of_python = kind is TypeKind.MUTABLE and type(value).__new__ is object.__new__  # type: ignore[comparison-overlap]
    return (kind in _COUNTABLE_KINDS or is_of_python) and not weakref.getweakrefcount(value)


def _visible_parts(item: Any, actor: object) -> tuple[dict[int, Any], dict[int, Counter[int]]]:
    """Returns the item's saved parts, and how often each object in the item refers to each part, all by id. A reference
    that the garbage collector cannot see, as from a view to its base, is not followed."""
    saved = saved_parts([item], skipped=[actor])
    # The parts to count and to look inside. `NO_STATE`: constants, classes and objects of the process, such as loggers.
    # A client is saved as its store's name and its options, which no holder can change.
    entered = {
        id(part)
        for part in saved.values()
        if kind_of(part) not in NO_STATE and not isinstance(part, FunctionType | Client)
    }
    parts: dict[int, object] = {}
    from_inside = defaultdict[int, Counter[int]](Counter)
    holders = [item]
    for holder in holders:  # the list grows
        for part in cpython.referents(holder):
            # Enter every list, dict and set, even one that is not in `saved`: the pickle may hold only a copy of it, as
            # of a `__dict__`.
            is_entered = id(part) in entered or kind_of(part) is TypeKind.CONTAINER
            if not is_entered or part is item:
                continue
            from_inside[id(part)][id(holder)] += 1
            if id(part) not in parts:
                parts[id(part)] = part
                holders.append(part)
    return parts, from_inside
