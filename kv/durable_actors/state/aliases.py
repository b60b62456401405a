"""Finds the objects that the attributes share with the entries of tables.

Each entry is pickled alone, so a restart would turn a shared object into two. There are two cases:

    self.current = self.jobs["a"]  # an *alias*: the snapshot records it, and a load makes the two one object again
    self.tags = self.jobs["a"].tags  # a mutable part of an entry: the snapshot raises `TypeMismatch`

A restart must not fail on a state that was committed. So if `__setstate__` or a migration shares a part, that entry
is treated as an alias, which is correct but costs time at every snapshot.

Code has to use an entry in order to share anything with that entry. So only the entries that the snapshot compares
anyway are examined, and no table is scanned.

A *snapshot* pickles the actor's state to find what has changed; it is unrelated to Raft's snapshots.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from types import CellType
from typing import Any

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.state.entries import TableEntries
from raft_actors.kv.durable_actors.state.kinds import FROZEN, TypeKind, is_constant, is_read_only, kind_of
from raft_actors.kv.durable_actors.state.parts import NO_STATE, saved_among, saved_parts
from raft_actors.kv.durable_actors.state.pickling import Pickled, StateCodec
from raft_actors.kv.durable_actors.state.views import same_memory
from raft_actors.kv.errors import TypeMismatch


@dataclass(slots=True)
class UsedEntry:
    """An entry that the present snapshot compares."""

    entries: TableEntries
    key: Any
    value: Any
    shares_a_part: bool = False
    """Whether an attribute holds a mutable part of the entry."""


def find_aliases(
    attributes: Mapping[str, Any],
    pickled: Pickled,
    tables: Mapping[int, TableEntries],
    codec: StateCodec,
    *,
    is_restart: bool,
) -> list[UsedEntry]:
    """Returns the entries that have to be pickled with the attributes. Raises `TypeMismatch` if an attribute has begun
    to hold a mutable part of an entry, other than through a whole entry.

    For example, `self.current` holds the entry `job`, and both `job` and `job.tags` are in the attributes' pickle:

    1. List the objects that are both in a used entry and in that pickle: `job` and `job.tags`.
    2. Those that are whole entries are aliases: `job`.
    3. The other mutable objects are suspects: `job.tags`. Search the attributes again, without entering the aliases.
       Only a suspect that is still found, as after `self.tags = job.tags`, is a shared part.

    `pickled`: the dump of the attributes. `tables`: the tables in the attributes, by id. `is_restart`: whether the
    attributes have just been loaded from the store."""
    if not (used := _used_entries(tables)):
        return []
    parts_of = partial(saved_parts, skipped=[codec.actor], separate_tables=tables)
    parts = parts_of([entry.value for entry in used])
    common = cpython.written_among(pickled.pickler, set(parts))  # the ids of the parts that the attributes hold too
    objects_of_entries = (same_memory(entry.value) for entry in used)
    whole_entries = {  # the aliases, by id
        id(each): each for objects in objects_of_entries if common.intersection(map(id, objects)) for each in objects
    }

    suspects = {key for key in common.difference(whole_entries) if _can_change(parts[key])}
    held_by = partial(saved_among, suspects, skipped=[codec.actor, *whole_entries.values()], separate_tables=tables)
    held_directly = suspects and held_by(list(attributes.values()))  # no search without a suspect
    shared = {key for key in held_directly if not codec.is_saved_by_name(parts[key])}
    for entry in used if shared else ():
        if shared_here := [part for key, part in parts_of([entry.value]).items() if key in shared]:
            # Sharing is tolerated if a restart has caused it, or if the last snapshot has tolerated it already.
            if not (is_restart or entry.entries.aliased.get(entry.key)):
                # Name a part that is no dict, if there is one: a dict may be merely an object's `__dict__`.
                part = min(shared_here, key=lambda each: type(each) is dict)
                name = next((name for name, value in attributes.items() if id(part) in held_by([value])), "")
                raise _shared_part_error(f"{type(codec.actor).__name__}.{name}", part, entry)
            entry.shares_a_part = True
    aliases = [entry for entry in used if entry.shares_a_part or id(entry.value) in whole_entries]
    return _without_repeated_constants(aliases)


def _used_entries(tables: Mapping[int, TableEntries]) -> list[UsedEntry]:
    """Returns the compared entries whose identity can matter. Other constants, such as dates, only come back equal."""
    return [
        UsedEntry(entries, key, value)
        for entries in tables.values()
        for key, value in entries.compared_values()
        if (kind := kind_of(value)) not in NO_STATE and (kind is TypeKind.RECORD or not is_constant(value))
    ]


def _without_repeated_constants(aliases: list[UsedEntry]) -> list[UsedEntry]:
    """Keeps only the first key of each constant value. One frozen record may be the value of a million keys, and every
    snapshot compares every alias."""
    first = {id(entry.value): entry for entry in reversed(aliases)}
    return [entry for entry in aliases if first[id(entry.value)] is entry or not is_constant(entry.value)]


def _shared_part_error(attribute: str, part: object, entry: UsedEntry) -> TypeMismatch:
    return TypeMismatch(
        f"the attribute {attribute} shares a {type(part).__name__} with {entry.entries.describe(entry.key)}, and a "
        "restart would make two objects of it: let the attribute hold the whole entry or its key, or give one side a "
        "copy.deepcopy"
    )


def _can_change(part: Any) -> bool:
    """Whether the object itself can change. What the object holds are parts of their own."""
    kind = kind_of(part)
    is_variable = type(part) is CellType  # of a closure; pickle separates those even within one attribute
    return not (kind in NO_STATE or kind in FROZEN or is_variable or is_read_only(part))
