"""Rejects a change of an object that entries of tables or items of lists share, because each is pickled alone.

For example, the entries "ann" and "bob" hold one list. The dirty check that compares both gives each a *mark*: a random
name for the list, and its rank among the entry's mutable parts. Marks are stored, so after a restart, when there are
two lists, a change of either is rejected too.

What a `cached_property` stores is no change. The check is not reliable for a part with an `ObjectRef`, for overlapping
array views, for a set of mutable objects, or for a `compare=False` field in a part with a `cached_property`.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import chain
from typing import Any

from raft_actors.addons.durable_actors.layout import random_name
from raft_actors.addons.durable_actors.state.changes.aliases import UsedEntry
from raft_actors.addons.durable_actors.state.changes.entries import Comparison, Mark, TrackedTable, digest_of, new_mark
from raft_actors.addons.durable_actors.state.objects.parts import changeable_parts
from raft_actors.addons.durable_actors.state.objects.pickling import StateCodec
from raft_actors.kv.errors import TypeMismatch

type _Compared = dict[TrackedTable, Comparison]


def update_marks(compared: _Compared, repeated_ids: set[int], codec: StateCodec) -> list[Mark]:
    """Fills each `Comparison.marks`, and returns the marks whose parts have changed. `repeated_ids`: the mutable
    objects that are in several compared entries."""
    earlier: dict[int, Mark] = {}
    for table, comparison in compared.items():
        for key in (*table.removed_keys, *dict(table.compared_values())) if table.marks else ():
            comparison.marks[key] = []
            earlier |= {id(mark.part): mark for mark in table.marks.get(key, ()) if mark.part is not None}
    known = {part_id: mark._replace(digest=digest_of(mark.part, codec)) for part_id, mark in earlier.items()}
    if not (known or repeated_ids):
        return []
    entries = [(table, key, value) for table in compared for key, value in table.compared_values()]
    parts_of_entries = [changeable_parts(value, codec.actor) for _, _, value in entries]
    counts = Counter(map(id, chain.from_iterable(parts_of_entries)))
    whole_ids = {id(value) for _, _, value in entries}  # aliases.py handles these
    for (table, key, _), parts in zip(entries, parts_of_entries, strict=True):
        marks = compared[table].marks[key] = []
        for rank, part in enumerate(parts):
            if counts[id(part)] > 1 and id(part) in repeated_ids and id(part) not in known:
                known[id(part)] = new_mark(random_name(), rank, part, codec)
            if id(part) in known and id(part) not in whole_ids:
                marks.append(known[id(part)]._replace(rank=rank))
    return [mark for part_id, mark in earlier.items() if mark.digest != known[part_id].digest]


def require_unshared(
    changed: list[Mark], tables: Iterable[TrackedTable], compared: _Compared, aliases: list[UsedEntry]
) -> None:
    """Raises `TypeMismatch`, unless each entry with such a mark saves the change, and a restart would separate none."""
    new = {(table, key): marks for table, comparison in compared.items() for key, marks in comparison.marks.items()}
    old = {(table, key): marks for table in tables for key, marks in table.marks.items()}
    holders_by_name = defaultdict[str, list[tuple[TrackedTable, Any, Mark]]](list)
    for (table, key), marks in (old | new).items():
        for mark in marks:
            holders_by_name[mark.name].append((table, key, mark))
    together = {(alias.table, alias.key) for alias in aliases}
    for each in changed:
        holders, part = holders_by_name[each.name], each.part
        for table, key, mark in holders:
            if (table, key) not in (together if len(holders) > 1 else new) or mark.part is not part:
                raise TypeMismatch(
                    f"a {type(part).__name__} has changed that {table.describe(key)} shares with another entry, and "
                    "each entry is saved with a copy of its own: keep what is shared in an attribute and let the "
                    "entries hold its key, or assign a copy.deepcopy to the entry before the change"
                )
            if len(holders) == 1:  # the part is no longer shared
                new[table, key].remove(mark)
