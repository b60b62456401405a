"""Finds the objects that the attributes share with the entries of tables (docs/internals/adr/0053, rule 2).

Each entry is pickled alone, so a restart would turn a shared object into two. There are two cases:

    self.current = self.jobs["a"]  # an *alias*: the snapshot records it, and a load makes the two one object again
    self.tags = self.jobs["a"].tags  # a mutable part of an entry: the snapshot raises `TypeMismatch`

Code has to use an entry in order to share anything with that entry. So only the entries that the snapshot compares
anyway are examined, and no table is scanned.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from types import CellType
from typing import Any, NamedTuple

from raft_actors.kv.durable_actors.state.entries import TableEntries
from raft_actors.kv.durable_actors.state.kinds import FROZEN, Kind, is_constant, is_read_only, kind_of
from raft_actors.kv.durable_actors.state.parts import NO_STATE, saved_parts
from raft_actors.kv.durable_actors.state.pickling import StateCodec
from raft_actors.kv.durable_actors.state.views import same_memory
from raft_actors.kv.errors import TypeMismatch


class UsedEntry(NamedTuple):
    """An entry that the present snapshot compares."""

    entries: TableEntries
    key: Any
    value: Any


def used_entries(tables: Mapping[int, TableEntries]) -> list[UsedEntry]:
    """Returns the compared entries whose identity can matter. Other constants, such as dates, only come back equal."""
    return [
        UsedEntry(entries, key, value)
        for entries in tables.values()
        for key, value in entries.compared_values()
        if (kind := kind_of(value)) not in NO_STATE and (kind is Kind.RECORD or not is_constant(value))
    ]


def find_aliases(used: list[UsedEntry], in_attributes: Container[int]) -> list[UsedEntry]:
    """Returns the entries that the attributes hold as a whole. `in_attributes`: the ids of all pickled objects."""
    aliases, seen = [], set[int]()
    for entry in used:
        # One frozen record may be the value of a million keys, and every snapshot compares every alias.
        if _is_held(entry.value, in_attributes) and not (id(entry.value) in seen and is_constant(entry.value)):
            seen.add(id(entry.value))
            aliases.append(entry)
    return aliases


def require_no_shared_part(
    attributes: Mapping[str, Any],
    used: list[UsedEntry],
    in_attributes: Container[int],
    tables: Container[int],
    codec: StateCodec,
) -> None:
    """Raises `TypeMismatch` if an attribute holds a mutable part of an entry, other than through a whole entry.

    `in_attributes`: the ids of all objects in the attributes' pickles. `tables`: the ids of the tables among those."""
    values = [entry.value for entry in used]
    whole = {id(each): each for value in values if _is_held(value, in_attributes) for each in same_memory(value)}

    def parts_of_entries(entry_values: list[Any]) -> dict[int, Any]:
        return saved_parts(entry_values, skipped=[codec.actor], separate_tables=tables)

    def parts_of_attributes(attribute_values: list[Any]) -> dict[int, Any]:
        return saved_parts(attribute_values, skipped=[codec.actor, *whole.values()], separate_tables=tables)

    suspects = [
        part
        for key, part in parts_of_entries(values).items()
        if key in in_attributes and key not in whole and _can_change(part)
    ]
    held = parts_of_attributes(list(attributes.values())) if suspects else {}
    for part in suspects:
        if id(part) in held and not codec.is_saved_by_name(part):
            name = next((name for name, value in attributes.items() if id(part) in parts_of_attributes([value])), "")
            entry = next((entry for entry in used if id(part) in parts_of_entries([entry.value])), used[0])
            raise TypeMismatch(
                f"the attribute {type(codec.actor).__name__}.{name} shares a {type(part).__name__} with "
                f"{entry.entries.describe(entry.key)}, and a restart would make two objects of it: let the attribute "
                "hold the whole entry or its key, give one side a copy.deepcopy, or use a dict instead of the kv.Table"
            )


def _is_held(value: Any, in_attributes: Container[int]) -> bool:
    return any(id(each) in in_attributes for each in same_memory(value))


def _can_change(part: Any) -> bool:
    """Whether the object itself can change. What the object holds are parts of their own."""
    kind = kind_of(part)
    is_variable = type(part) is CellType  # of a closure; pickle separates those even within one attribute
    return not (kind in NO_STATE or kind in FROZEN or is_variable or is_read_only(part))
