"""Finds the objects that the entries of tables share with the attributes, or with each other.

Each entry of a `kv.Table` is pickled alone, so a restart would turn a shared object into two. The *dirty check*
(tracker.py), which pickles the state to find its changes, therefore looks for four cases:

    self.current = self.jobs["a"]  # an *alias*: it is recorded, and a load makes the two one object again
    self.tags = self.jobs["a"].tags  # a mutable part of an entry: the dirty check raises `TypeMismatch`
    self.jobs["b"].after = self.jobs["a"]  # a whole entry in another: `TypeMismatch`, unless both are aliases
    self.jobs["b"].tags = self.jobs["a"].tags  # a part of two entries: a warning, because shared options are common

An alias is pickled a second time, by the attributes' pickler, and a load takes the entry from that pickle. So aliases
keep whatever they share with the attributes and with each other. To treat an entry as an alias means to pickle it in
that way, although no attribute holds the whole entry.

The items of a `kv.List` are entries too, but what they share causes no error. Where a table's entry would cause the
error, the item is treated as an alias, and so are the items and entries with which it shares the object:

    self.waiting.append(self.jobs["a"])  # the item and the entry are pickled together, and load as one object

In the third case above, a list may hold `self.jobs["a"]` too. That case is still an error. If it were accepted because
of the list, the error would come later, in the innocent call that pops the item from the list.

In two situations the error is not raised, and the entries are treated as aliases, which is correct but costs time at
every dirty check:

- `__setstate__` or a migration has caused the sharing. A restart must not fail on a state that was committed.
- An entry holds another entry that is not evidently mutable, such as a `functools.partial`. The object may well be
  immutable, and no list of immutable classes would be complete.

Code has to use an entry in order to share anything with that entry. So only the entries that the dirty check compares
anyway are examined, and no table is scanned.

`find_aliases` handles the first two cases, and calls `_check_among_entries` for the last two. `AliasCost` warns when
aliases slow the actor down.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping, MutableMapping, MutableSequence, MutableSet
from dataclasses import dataclass
from functools import partial
from itertools import chain, filterfalse
from types import CellType
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.state.changes.entries import Comparison, TableEntries
from raft_actors.kv.durable_actors.state.objects.kinds import FROZEN, TypeKind, is_constant, is_read_only, kind_of
from raft_actors.kv.durable_actors.state.objects.overlaps import (
    buffers_among,
    changing_together,
    is_loose,
    overlapping_between,
    owner_of,
)
from raft_actors.kv.durable_actors.state.objects.parts import NO_STATE, saved_among, saved_parts
from raft_actors.kv.durable_actors.state.objects.pickling import Pickled, StateCodec
from raft_actors.kv.durable_actors.state.objects.views import same_memory
from raft_actors.kv.errors import TypeMismatch

ALIASES_WARNING: Final = 100
"""The actor logs a warning when the tables and lists of one attribute have this many aliases."""
ALIASES_SLOW_S: Final = 0.01
ALIASES_SLOW_COUNT: Final = 3
"""It also does so when all aliases have taken `ALIASES_SLOW_S` seconds of CPU time in this many dirty checks in a row.
A single slow dirty check may be due to a garbage collection."""
_SHARED_PART: Final = (
    "%s is saved entry by entry, so a restart gives %s and %s separate copies of a %s that they now share, and a later "
    "change reaches only one: keep what is shared in an attribute and let the entries hold its key, or give each entry "
    "a copy.deepcopy"
)


@dataclass(slots=True)
class UsedEntry:
    """An entry that the present dirty check compares."""

    entries: TableEntries
    key: Any
    value: Any
    acts_as_alias: bool = False
    """Whether the entry is treated as an alias, although no attribute may hold the whole entry."""
    is_tolerated: bool = False
    """Whether the entry shares what would normally be an error. The next dirty check then tolerates that too."""

    def __str__(self) -> str:
        return self.entries.describe(self.key)


class AliasCost:
    """Warns of aliases that slow every call down. An alias costs many times as much as an item of a plain list."""

    def __init__(self) -> None:
        self._slow_count = 0
        """In how many dirty checks in a row the aliases were slow."""

    def check(self, aliases: list[UsedEntry], comparing_s: float, total_s: float) -> None:
        """Warns if the aliases are many or slow. `comparing_s`: the CPU time that this dirty check has spent on
        comparing entries. `total_s`: that time plus the time for finding and pickling the aliases."""
        if not aliases:
            self._slow_count = 0
            return
        tables, counts = {x.entries for x in aliases}, Counter(x.entries.attribute for x in aliases)
        # `total_s` includes entries that are no aliases. Only `comparing_s` was measured for the aliases separately, so
        # assume that the aliases have the same share of `total_s`.
        share = sum(x.aliases_s for x in tables) / comparing_s if comparing_s else 0
        self._slow_count = self._slow_count + 1 if share * total_s >= ALIASES_SLOW_S else 0
        slowest = [max(tables, key=lambda x: x.aliases_s)] if self._slow_count >= ALIASES_SLOW_COUNT else []
        for entries in (x for x in tables if x in slowest or counts[x.attribute] >= ALIASES_WARNING):
            what, plain = ("items", "list") if entries.is_list else ("entries", "dict")
            warn_once(
                "every call is slowed by the %s that share an object with an attribute, a table or a list (now %d): "
                "store a key in place of the shared object, or use a plain %s. To convert a saved state, raise "
                "version= and pass migrate=",
                f"{what} of {entries.attribute}",
                counts[entries.attribute],
                plain,
            )


def repeated_parts(compared: Iterable[tuple[TableEntries, Comparison]]) -> set[int]:
    """Returns the ids of the mutable objects that are in the pickles of several compared entries. If entries hold array
    views that overlap, the result also has the id of the object that owns the viewed memory."""
    if not (parts := [part for _, comparison in compared for part in comparison.parts]):
        return set()
    groups = changing_together(list(filter(is_loose, buffers_among(parts))), parts)
    owners = {id(owner_of(each)) for group in groups for each in group}
    if len(set(map(id, parts))) == len(parts):
        return owners
    counts = Counter(map(id, parts))
    return owners | {id(part) for part in parts if counts[id(part)] > 1 and _can_change(part)}


def find_aliases(
    attributes: Mapping[str, Any],
    pickled: Pickled,
    tables: Mapping[int, TableEntries],
    repeated: set[int],
    codec: StateCodec,
    *,
    is_restart: bool,
) -> list[UsedEntry]:
    """Returns the entries that have to be pickled with the attributes. Raises `TypeMismatch` if an attribute has begun
    to hold a mutable part of an entry, other than through a whole entry, or an entry has begun to hold another entry.

    For example, `self.current` holds the entry `job`, and both `job` and `job.tags` are in the attributes' pickle:

    1. List the objects that are both in a used entry and in that pickle: `job` and `job.tags`.
    2. Those that are whole entries are aliases: `job`.
    3. Search the attributes again for the other mutable objects, here `job.tags`, without entering the aliases.
       Only an object that is still found, as after `self.tags = job.tags`, is a shared part.

    `pickled`: the dump of the attributes. `tables`: the tables in the attributes, by id. `repeated`: the result of
    `repeated_parts`. `is_restart`: whether the attributes have just been loaded from the store."""
    if not (used := _used_entries(tables)):
        return []
    parts_of = partial(saved_parts, skipped=[codec.actor], separate_tables=tables)
    parts = parts_of([entry.value for entry in used])
    common = cpython.written_among(pickled.pickler, set(parts))  # the ids of the parts that the attributes hold too
    objects_of_entries = (same_memory(entry.value) for entry in used)
    whole_entries = {  # the aliases, by id
        id(each): each for objects in objects_of_entries if common.intersection(map(id, objects)) for each in objects
    }

    candidates = {key for key in common.difference(whole_entries) if _can_change(parts[key])}
    among = partial(saved_among, skipped=[codec.actor, *whole_entries.values()], separate_tables=tables)
    held_directly = candidates and among(candidates, list(attributes.values()))  # no search for an empty set
    # An object that is saved by its name, such as a logger, is one object again after a load.
    shared = {key for key in held_directly if not codec.is_saved_by_name(parts[key])}
    # An attribute may also share memory with an entry without sharing an object, as a `memoryview` of the entry does.
    # `views.loose` are the attributes' buffers that show memory which they do not own.
    overlaps = partial(overlapping_between, pickled.pickler, pickled.views.loose)
    may_overlap = overlaps(list(parts.values()))
    for entry in used if shared or may_overlap else ():
        shared_here = [part for key, part in parts_of([entry.value]).items() if key in shared]
        # `parts` includes the bases of views, which are not saved. So check the overlap again with the entry's real
        # pickle.
        if may_overlap and id(entry.value) not in whole_entries:
            shared_here += overlaps(cpython.written_by(codec.dump([entry.value]).pickler))
        if shared_here:
            # Sharing is tolerated if a restart has caused it, or if the last dirty check has tolerated it already.
            if not (entry.entries.is_list or is_restart or entry.entries.aliased.get(entry.key)):
                # Name a part that is no dict, if there is one: a dict may be merely an object's `__dict__`.
                part = min(shared_here, key=lambda each: type(each) is dict)
                holders = [name for name, value in attributes.items() if among({id(part)}, [value])]
                dumps = ((name, codec.dump([value], lambda _: 0).pickler) for name, value in attributes.items())
                in_frames = (name for name, pickler in dumps if cpython.written_among(pickler, {id(part)}))
                # `among` does not search inside pandas frames. If it finds no attribute, pickle each one to find the
                # part.
                name = next(chain(holders, in_frames), "")
                raise _shared_part_error(f"{type(codec.actor).__name__}.{name}", part, entry)
            entry.acts_as_alias = entry.is_tolerated = True
    if repeated and not all(id(entry.value) in whole_entries for entry in used):
        _check_among_entries(used, repeated, parts_of, whole_entries, codec, is_restart=is_restart)
    aliases = [entry for entry in used if entry.acts_as_alias or id(entry.value) in whole_entries]
    return _without_repeated_constants(aliases)


def _check_among_entries(
    used: list[UsedEntry],
    repeated: set[int],
    parts_of: Callable[[list[Any]], dict[int, Any]],
    aliases: Mapping[int, Any],
    codec: StateCodec,
    *,
    is_restart: bool,
) -> None:
    """Treats the entries that share a whole entry as aliases, and warns of those that share only a part. Raises
    `TypeMismatch` if entries of tables share a whole entry that is evidently mutable. Aliases are pickled together, so
    they may share anything."""
    # The entries by the id of their value. For an object that is both a list's item and a table's entry, the sorting
    # keeps the table's entry.
    whole = {id(entry.value): entry for entry in sorted(used, key=lambda x: not x.entries.is_list)}
    holders, objects = defaultdict[int, list[UsedEntry]](list), dict[int, Any]()
    for entry in used:
        parts = parts_of([entry.value])
        parts |= {id(x): x for x in map(owner_of, buffers_among(parts.values())) if id(x) in repeated}
        objects |= parts
        for key in (key for key in parts if key in whole or key in repeated):
            holders[key].append(entry)

    def can_diverge(key: int) -> bool:
        """Whether the shared object with this id has a mutable part, so that two loaded copies could come to differ.
        That is not so for a tuple of constants, or for one that holds the actor itself."""
        inside = parts_of([objects[key]]).items()
        return any(each in repeated and not codec.is_saved_by_name(part) for each, part in inside)

    shared = [key for key in holders if len(holders[key]) > 1]
    # First the shared objects that are whole entries. `apart`: the entries with the object that are pickled alone.
    for key in filter(whole.__contains__, shared):
        apart = [x for x in holders[key] if not (x.is_tolerated or id(x.value) in aliases)]
        if not (apart and can_diverge(key)):
            continue
        in_tables = [x for x in holders[key] if not x.entries.is_list]
        is_among_tables = len(in_tables) > 1 and not whole[key].entries.is_list
        is_new = not (is_restart or all(x.entries.is_list or x.entries.aliased.get(x.key) for x in apart))
        if is_among_tables and is_new and _is_evidently_mutable(objects[key]):
            raise TypeMismatch(
                f"{next(x for x in in_tables if x is not whole[key])} holds the same object as {whole[key]}, and a "
                "restart would make two objects of it: store that entry's key instead, or a copy.deepcopy"
            )
        for entry in apart:
            entry.acts_as_alias, entry.is_tolerated = True, is_among_tables

    # Then the shared objects that are only parts. An attribute gets one warning, and `warned` saves the slow
    # `can_diverge` after that.
    warned = set[str]()
    for key in filterfalse(whole.__contains__, shared):
        apart = [x for x in holders[key] if not (x.acts_as_alias or id(x.value) in aliases)]
        unwarned = {x.entries.attribute: x for x in apart if x.entries.attribute not in warned}
        for attribute, entry in unwarned.items() if unwarned and can_diverge(key) else ():
            other = next(x for x in holders[key] if x is not entry)
            warn_once(_SHARED_PART, attribute, str(entry), str(other), type(objects[key]).__name__)
            warned.add(attribute)


def _used_entries(tables: Mapping[int, TableEntries]) -> list[UsedEntry]:
    """Returns the compared entries whose identity a load must keep: mutable values, frozen dataclasses and named
    tuples. Any other constant, such as a date, may come back as an equal copy."""
    return [
        UsedEntry(entries, key, value)
        for entries in tables.values()
        for key, value in entries.compared_values()
        if (kind := kind_of(value)) not in NO_STATE and (kind is TypeKind.RECORD or not is_constant(value))
    ]


def _without_repeated_constants(aliases: list[UsedEntry]) -> list[UsedEntry]:
    """Keeps only the first key of each constant value. One frozen record may be the value of a million keys, and every
    dirty check compares every alias."""
    first = {id(entry.value): entry for entry in reversed(aliases)}
    return [entry for entry in aliases if first[id(entry.value)] is entry or not is_constant(entry.value)]


def _shared_part_error(attribute: str, part: object, entry: UsedEntry) -> TypeMismatch:
    return TypeMismatch(
        f"the attribute {attribute} shares a {type(part).__name__} with {entry}, and a restart would make two objects "
        "of it: let the attribute hold the whole entry or its key, or give one side a copy.deepcopy"
    )


def _is_evidently_mutable(value: Any) -> bool:
    """Whether the value has items or a public attribute that code can assign, or is a tuple with such a value."""
    if isinstance(value, tuple | frozenset):
        return any(map(_is_evidently_mutable, value))
    if isinstance(value, MutableSequence | MutableMapping | MutableSet):
        return True
    if kind_of(value) in (TypeKind.ARRAY, TypeKind.DATA_FRAME):
        return not is_read_only(value)
    cls: Any = type(value)
    names = (*getattr(value, "__dict__", ()), *getattr(cls, "__slots__", ()))
    is_assignable = _can_change(value) and cls.__setattr__ is object.__setattr__
    return is_assignable and any(not str(name).startswith("_") for name in names)


def _can_change(part: Any) -> bool:
    """Whether the object itself can change. The objects inside it are not considered here."""
    kind = kind_of(part)
    # A cell holds a variable of a closure. Pickling does not keep cells shared even within one attribute.
    is_variable = type(part) is CellType
    return not (kind in NO_STATE or kind in FROZEN or is_variable or is_read_only(part))
