"""Finds the objects that the entries of tables share with the attributes, or with each other.

Each entry of a `kv.Table` is pickled alone, so a restart would turn a shared object into two. The *dirty check*
(tracker.py), which pickles the state to find its changes, therefore looks for four cases:

    self.current = self.jobs["a"]  # an *alias*: it is recorded, and a load makes the two one object again
    self.tags = self.jobs["a"].tags  # a mutable part of an entry: the dirty check raises `TypeMismatch`
    self.jobs["b"].after = self.jobs["a"]  # a whole entry in another: `TypeMismatch`, unless both are aliases
    self.jobs["b"].tags = self.jobs["a"].tags  # a part of two entries: a warning, and shared_parts.py rejects a change

An alias is pickled a second time, by the attributes' pickler, and a load takes the entry from that pickle. So aliases
keep whatever they share with the attributes and with each other.

In three situations, those errors are not raised. The entries become *forced aliases* instead: they are pickled like
aliases, although no attribute holds the whole entry. That is correct, but costs time at every dirty check.

- The entry is the item of a `kv.List`, or shares a whole entry with such an item. For example, after
  `self.waiting.append(self.jobs["a"])`, the item and the entry are pickled together, and load as one object.
- `__setstate__` or a migration has caused the sharing. A restart must not fail on a state that was committed.
- An entry holds another entry that is not evidently mutable, such as a `functools.partial`. The object may well be
  immutable, and no list of immutable classes would be complete.

A list does not excuse one table entry in another, though. Suppose that `self.waiting` holds the job "a", and a call
then stores that job in the job "b". If that were accepted because of the list, the error would come later, in the
innocent call that pops the item from the list.

Code has to use an entry in order to share anything with that entry. So only the entries that the dirty check compares
anyway are examined, the *used* entries, and no table is scanned.

The dirty check first calls `repeated_parts`, a quick test of whether entries share anything with each other, and then
`find_aliases`. There `_AliasSearch` handles the first two of the four cases, and `_SharingAmongEntries` the last two.

The search misses a part inside a pandas frame (except its arrays, in pandas 2 without copy-on-write), a part that
`__getstate__` converts, and the data behind a frame or `MappingProxyType` in an entry. A change through such a part is
saved only when a call takes the entry again.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, MutableMapping, MutableSequence, MutableSet
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.changes.entries import Comparison, TrackedTable
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, is_constant, is_read_only, kind_of
from raft_actors.addons.durable_actors.state.objects.overlaps import (
    buffers_among,
    changing_together,
    may_borrow_memory,
    overlapping_between,
    owner_of,
)
from raft_actors.addons.durable_actors.state.objects.parts import NO_STATE, can_change, saved_among, saved_parts
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec, any_table_number
from raft_actors.addons.durable_actors.state.objects.reductions import Dump
from raft_actors.addons.durable_actors.state.objects.views import with_whole_base
from raft_actors.kv.errors import TypeMismatch

_SHARED_PART: Final = (
    "%s is saved entry by entry, so a restart gives %s and %s separate copies of a %s that they now share, which must "
    "not change: keep what is shared in an attribute and let the entries hold its key, or give each entry a "
    "copy.deepcopy"
)


@dataclass(slots=True)
class UsedEntry:
    """An entry that the present dirty check compares. Unless it raises, the search sets the flags like this:

    the entry shares                                   `is_forced_alias`  `is_tolerated`  pickled with the attributes
    nothing, or only a part with other entries         False              False           no
    its whole value with an attribute                  False              False           yes
    a whole entry, only through a list                 True               False           yes
    a part with an attribute                           True               True            yes
    a table's whole entry with another table entry     True               True            yes
    """

    table: TrackedTable
    """The table or list that has the entry."""
    key: Any
    value: Any
    is_forced_alias: bool = False
    """Whether the entry is pickled with the attributes even if no attribute holds the whole entry."""
    is_tolerated: bool = False
    """Whether the entry shares what would normally be an error. The next dirty check then tolerates that too."""

    @property
    def may_share(self) -> bool:
        """Whether sharing an object is no error: for a list's item, or if the last dirty check has tolerated it."""
        # `table.aliases` has the `is_tolerated` of each alias of the last dirty check, by key.
        return self.table.is_list or self.table.aliases.get(self.key, False)

    def __str__(self) -> str:
        return self.table.describe(self.key)


def repeated_parts(compared: Iterable[tuple[TrackedTable, Comparison]]) -> set[int]:
    """Returns the ids of the mutable objects that are in the pickles of several compared entries. If entries hold array
    views that overlap, the result also has the id of the object that owns the viewed memory."""
    parts = [part for _, comparison in compared for part in comparison.parts]
    if not parts:
        return set()
    # The buffers of a group, such as array views, overlap.
    groups = changing_together(list(filter(may_borrow_memory, buffers_among(parts))), parts)
    owners = {id(owner_of(buffer)) for group in groups for buffer in group}
    if len(set(map(id, parts))) == len(parts):  # a shortcut: no object occurs twice
        return owners
    counts = Counter(map(id, parts))
    return owners | {id(part) for part in parts if counts[id(part)] > 1 and can_change(part)}


def find_aliases(
    attributes: Mapping[str, Any],
    dump: Dump,
    tables: Mapping[int, TrackedTable],
    repeated_ids: set[int],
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

    `dump`: the dump of the attributes. `tables`: the tables in the attributes, by id. `repeated_ids`: the result of
    `repeated_parts`. `is_restart`: whether the attributes have just been loaded from the store."""
    used = _used_entries(tables)
    if not used:
        return []
    search = _AliasSearch(used, tables, codec, is_restart=is_restart)
    search.check_attributes(attributes, dump)
    if repeated_ids and not all(map(search.is_in_attributes, used)):
        sharing = _SharingAmongEntries(search, repeated_ids)
        sharing.check_whole_entries()
        sharing.warn_of_parts()
    aliases = [entry for entry in used if entry.is_forced_alias or search.is_in_attributes(entry)]
    return _without_repeated_constants(aliases)


class _AliasSearch:
    """Finds what the used entries share with the attributes, in one dirty check."""

    def __init__(
        self, used: list[UsedEntry], tables: Mapping[int, TrackedTable], codec: StateCodec, *, is_restart: bool
    ) -> None:
        self.used = used
        self.codec = codec
        self.is_restart = is_restart
        self._tables = tables
        self._parts = self.parts_of([entry.value for entry in used])
        """The objects in all used entries, by id."""
        self._in_attributes: dict[int, object] = {}
        """The whole entries that the attributes hold, by id. `check_attributes` finds them."""

    def parts_of(self, values: list[object]) -> dict[int, object]:
        """Returns the objects that a pickle of the values would hold, by id, the values themselves included. The search
        enters neither the durable object nor the attributes' tables."""
        return saved_parts(values, skipped=[self.codec.actor], separate_tables=self._tables)

    def is_in_attributes(self, entry: UsedEntry) -> bool:
        return id(entry.value) in self._in_attributes

    def check_attributes(self, attributes: Mapping[str, object], dump: Dump) -> None:
        """Takes the three steps that `find_aliases` lists. An entry with a shared part then becomes a forced alias, or
        causes `TypeMismatch`."""
        common_ids = cpython.written_among(dump.pickler, set(self._parts))
        self._note_aliases(common_ids)
        shared_ids = self._shared_parts(common_ids, attributes)
        # An attribute may also share memory with an entry without sharing an object, as a `memoryview` of the entry
        # does. `views.borrowers` are the attributes' buffers that show memory which they do not own.
        overlaps = partial(overlapping_between, dump.pickler, dump.views.borrowers)
        may_overlap = bool(overlaps(list(self._parts.values())))
        if not shared_ids and not may_overlap:
            return

        for entry in self.used:
            shared = [part for part_id, part in self.parts_of([entry.value]).items() if part_id in shared_ids]
            # `_parts` includes the bases of views, which are not saved. So check again with the entry's real pickle.
            if may_overlap and not self.is_in_attributes(entry):
                shared += overlaps(cpython.written_by(self.codec.dump([entry.value]).pickler))
            if not shared:
                continue
            if not self.is_restart and not entry.may_share:
                # Name a part that is no dict, if there is one: a dict may be merely an object's `__dict__`.
                part = next((part for part in shared if type(part) is not dict), shared[0])
                name = self._attribute_with(part, attributes)
                raise _shared_part_error(f"{type(self.codec.actor).__name__}.{name}", part, entry)
            entry.is_forced_alias = True
            entry.is_tolerated = True

    def _note_aliases(self, common_ids: set[int]) -> None:
        """Fills `_in_attributes`. `common_ids`: the objects that are both in a used entry and in the attributes'
        pickle.

        An entry such as `flat.reshape(2, 3)` shows all of its base. It is also an alias if that pickle has `flat`."""
        for entry in self.used:
            value_and_base = with_whole_base(entry.value)
            if common_ids.intersection(map(id, value_and_base)):
                for obj in value_and_base:
                    self._in_attributes[id(obj)] = obj

    def _shared_parts(self, common_ids: set[int], attributes: Mapping[str, object]) -> set[int]:
        """Returns the ids of the entries' mutable parts that an attribute holds, other than through an alias."""
        candidates = {
            part_id for part_id in common_ids.difference(self._in_attributes) if can_change(self._parts[part_id])
        }
        if not candidates:
            return set()
        held = self._held_outside_aliases(candidates, list(attributes.values()))
        # An object that is saved by its name, such as a logger, is one object again after a load.
        return {part_id for part_id in held if not self.codec.is_saved_by_name(self._parts[part_id])}

    def _held_outside_aliases(self, ids: set[int], values: list[object]) -> set[int]:
        skipped = [self.codec.actor, *self._in_attributes.values()]
        return saved_among(ids, values, skipped=skipped, separate_tables=self._tables)

    def _attribute_with(self, part: object, attributes: Mapping[str, object]) -> str:
        """Returns the name of the first attribute that holds the part, or "" if none is found."""
        holders = [name for name, value in attributes.items() if self._held_outside_aliases({id(part)}, [value])]
        if holders:
            return holders[0]
        # That search does not enter pandas frames, whereas a real pickler does.
        for name, value in attributes.items():
            pickler = self.codec.dump([value], any_table_number).pickler
            if cpython.written_among(pickler, {id(part)}):
                return name
        return ""


class _SharingAmongEntries:
    """Finds what the used entries share with each other. Aliases are pickled together, so they may share anything."""

    def __init__(self, search: _AliasSearch, repeated_ids: set[int]) -> None:
        """`repeated_ids`: the result of `repeated_parts`."""
        self._search = search
        self._repeated_ids = repeated_ids
        lists_first = sorted(search.used, key=lambda entry: not entry.table.is_list)
        self._entry_by_value_id = {id(entry.value): entry for entry in lists_first}
        """The entries by the id of their value. If a list and a table have the same value, the table's entry wins."""
        self._parts: dict[int, object] = {}
        """The objects in the entries, and the owners of the memory that entries share, by id."""
        holders = defaultdict[int, list[UsedEntry]](list)
        for entry in search.used:
            parts = search.parts_of([entry.value])
            owners = map(owner_of, buffers_among(parts.values()))
            parts |= {id(owner): owner for owner in owners if id(owner) in repeated_ids}
            self._parts |= parts
            for part_id in parts:
                if part_id in self._entry_by_value_id or part_id in repeated_ids:
                    holders[part_id].append(entry)
        self._holders = {part_id: entries for part_id, entries in holders.items() if len(entries) > 1}
        """By the id of each shared object, the entries that hold the object or are the object."""

    def check_whole_entries(self) -> None:
        """Makes forced aliases of the entries that share a whole entry. Raises `TypeMismatch` if entries of tables have
        begun to share a whole entry that is evidently mutable.

        For example, after `self.jobs["b"].after = self.jobs["a"]`, `whole` is the entry "a", and `holders` are "a" and
        "b". Both are in tables, so that is an error. After `self.waiting.append(self.jobs["a"])`, the holders are "a"
        and the list's item. Only one is in a table, so both become forced aliases."""
        for shared_id, holders in self._holders.items():
            whole = self._entry_by_value_id.get(shared_id)
            if whole is None:  # only a part is shared, which is left to `warn_of_parts`
                continue
            pickled_alone = [
                entry for entry in holders if not (entry.is_tolerated or self._search.is_in_attributes(entry))
            ]
            if not pickled_alone or not self._can_diverge(shared_id):
                continue  # a load keeps the object shared, or its copies can never differ
            in_tables = [entry for entry in holders if not entry.table.is_list]
            is_among_tables = len(in_tables) > 1 and not whole.table.is_list
            is_permitted = self._search.is_restart or all(entry.may_share for entry in pickled_alone)
            if is_among_tables and not is_permitted and _is_evidently_mutable(self._parts[shared_id]):
                other = next(entry for entry in in_tables if entry is not whole)
                raise TypeMismatch(
                    f"{other} holds the same object as {whole}, and a "
                    "restart would make two objects of it: store that entry's key instead, or a copy.deepcopy"
                )
            for entry in pickled_alone:
                entry.is_forced_alias = True
                entry.is_tolerated = is_among_tables  # sharing with a list alone must not excuse a later error

    def warn_of_parts(self) -> None:
        """Warns, once for each attribute, of entries that share only a part."""
        warned = set[str]()  # saves the slow `_can_diverge` after an attribute's warning
        for shared_id, holders in self._holders.items():
            if shared_id in self._entry_by_value_id:  # `check_whole_entries` has handled it
                continue
            unwarned: dict[str, UsedEntry] = {}
            for entry in holders:
                is_pickled_alone = not (entry.is_forced_alias or self._search.is_in_attributes(entry))
                if is_pickled_alone and entry.table.attribute not in warned:
                    unwarned[entry.table.attribute] = entry
            if not unwarned or not self._can_diverge(shared_id):
                continue
            for attribute, entry in unwarned.items():
                other = next(holder for holder in holders if holder is not entry)
                warn_once(_SHARED_PART, attribute, str(entry), str(other), type(self._parts[shared_id]).__name__)
                warned.add(attribute)

    def _can_diverge(self, shared_id: int) -> bool:
        """Whether the shared object with this id has a mutable part, so that two loaded copies could come to differ.
        That is not so for a tuple of constants, or for one that holds the actor itself."""
        for part_id, part in self._search.parts_of([self._parts[shared_id]]).items():
            if part_id in self._repeated_ids and not self._search.codec.is_saved_by_name(part):
                return True
        return False


def _used_entries(tables: Mapping[int, TrackedTable]) -> list[UsedEntry]:
    """Returns the compared entries whose identity a load must keep: mutable values, frozen dataclasses and named
    tuples. Any other constant, such as a date, may come back as an equal copy."""
    used = []
    for table in tables.values():
        for key, value in table.compared_values():
            kind = kind_of(value)
            if kind in NO_STATE:  # holds nothing that a call could change and a dirty check would save
                continue
            if kind is TypeKind.FROZEN_STRUCT or not is_constant(value):
                used.append(UsedEntry(table, key, value))
    return used


def _without_repeated_constants(aliases: list[UsedEntry]) -> list[UsedEntry]:
    """Keeps only the first key of each constant value. One frozen dataclass may be the value of a million keys, and
    every dirty check compares every alias."""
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
    is_assignable = can_change(value) and cls.__setattr__ is object.__setattr__
    return is_assignable and any(not str(name).startswith("_") for name in names)
