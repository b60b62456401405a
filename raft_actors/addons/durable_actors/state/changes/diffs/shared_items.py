"""Finds the large containers that cannot be saved as diffs, because they share an item with the rest of the state.

For example, after `self.best = self.points[0]`, a method may test `self.best is self.points[0]`. A container that is
saved as diffs is pickled apart from the attributes, so a load would make two objects of that point. tracking.py
asks this module during a dirty check, and then stops using diffs for `points`, which is pickled with the attributes.

Only tuples, frozensets and *frozen structs* (frozen dataclasses and named tuples) count. A string or a date may come
back as an equal copy.
"""

from __future__ import annotations

from collections.abc import Iterable

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.changes.diffs.container import ContainerUpdate
from raft_actors.addons.durable_actors.state.changes.diffs.memo import FILLERS
from raft_actors.addons.durable_actors.state.changes.entries import TrackedTable
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of
from raft_actors.addons.durable_actors.state.objects.reductions import Dump


def paths_with_shared_items(
    updates: dict[str, ContainerUpdate], dump: Dump, tables: Iterable[TrackedTable]
) -> set[str]:
    """Returns the paths of the containers that may share an item.

    `updates`: what this dirty check has found in each container that is saved as diffs, by path.
    `dump`: the pickling of the attributes, whose pickler knows each object that it has written.
    `tables`: the state's `kv.Table`s, whose entries are pickled apart from the attributes too."""
    # A container's `identities` are the ids of its items that count: its tuples, frozensets and frozen structs.
    suspects = {path: update for path, update in updates.items() if update.has_identities}
    if not suspects:
        return set()
    # Of the constant entries of tables, only frozen structs keep their identity across a load (../aliases.py).
    structs = []
    for table in tables:
        if table.collect_uses():  # whether any entry may have changed. `compared_values` yields those entries
            structs += [value for _, value in table.compared_values() if kind_of(value) is TypeKind.FROZEN_STRUCT]
    outside = [*map(id, cpython.written_by(dump.pickler)), *map(id, structs)]  # the rest of the state, by id
    others_count = len(outside) - len(FILLERS)  # the memo starts with this many placeholders and containers
    # The check visits each of those objects. If they are more than twice as many as the container's items, the check
    # costs more than diffs save. Such a container counts as sharing, without a check.
    sharing = set()
    for path, update in suspects.items():
        item_count = len(update.columns[0])  # the first column lists the items, or a dict's keys
        if others_count > 2 * item_count or update.holds_any(outside):
            sharing.add(path)
    for path, update in suspects.items():  # two containers may also share an item with each other
        added = update.added.identities  # only the new items, because earlier dirty checks have covered the others
        if added:
            for other_path, other in suspects.items():
                if other_path != path and other.holds_any(added):
                    sharing.update((path, other_path))
    return sharing
