"""Warns when the entries of tables make each dirty check slow. There are two causes:

- `EntryCost`: a stream (a generator method) reads 20 turns of a chat from a `kv.Table`, and then yields 100 tokens. The
  stream could change a turn between any two tokens. So each token's dirty check pickles all 20 turns (entries.py).
- `AliasCost`: the list `self.waiting` holds 100 jobs that are also entries of `self.jobs`. Such entries, the *aliases*,
  are pickled at every dirty check (aliases.py).
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import Final

from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.changes.aliases import UsedEntry
from raft_actors.addons.durable_actors.state.changes.entries import TrackedTable

ENTRIES_SLOW_S: Final = 0.005
ENTRIES_SLOW_COUNT: Final = 5
"""The warning comes when this many dirty checks in a row have each spent more than `ENTRIES_SLOW_S` seconds of CPU time
on such entries. A single slow dirty check may be due to a garbage collection."""
ALIASES_WARNING: Final = 100
"""The actor logs a warning when the tables and lists of one attribute have this many aliases."""
ALIASES_SLOW_S: Final = 0.01
ALIASES_SLOW_COUNT: Final = 3
"""The actor also warns when all aliases have taken `ALIASES_SLOW_S` seconds of CPU time in this many dirty checks in a
row. A single slow dirty check may be due to a garbage collection."""


class EntryCost:
    """Counts the slow dirty checks of one object."""

    def __init__(self) -> None:
        self._slow_count = 0

    def check(self, tables: Sequence[TrackedTable]) -> None:
        """Warns if the entries are slow. `tables`: those that a dirty check has just compared. A table's `taken_s` is
        the CPU time for its entries other than aliases, or 0 if no open call had read an entry before."""
        total_s = sum(table.taken_s for table in tables)
        if total_s <= ENTRIES_SLOW_S:
            self._slow_count = 0
            return
        self._slow_count += 1
        if self._slow_count < ENTRIES_SLOW_COUNT:
            return
        seconds_by_attribute = defaultdict[str, float](float)  # one attribute can hold many tables
        for table in tables:
            seconds_by_attribute[table.attribute] += table.taken_s
        slowest = max(seconds_by_attribute, key=seconds_by_attribute.__getitem__)
        warn_once(
            "an open call has read entries of %s, and could still change them. So each save, as before each item of a "
            "stream, spends %.0f ms on pickling them again: store each entry as bytes, such as its JSON, because bytes "
            "cannot change",
            slowest,
            1000 * seconds_by_attribute[slowest],
        )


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
        tables = {alias.table for alias in aliases}
        counts = Counter(alias.table.attribute for alias in aliases)
        # `total_s` includes entries that are no aliases. The aliases' part is known only of `comparing_s`, as each
        # table's `aliases_s`. So assume that the aliases have the same share of `total_s`.
        share = sum(table.aliases_s for table in tables) / comparing_s if comparing_s else 0
        self._slow_count = self._slow_count + 1 if share * total_s >= ALIASES_SLOW_S else 0
        slowest = None
        if self._slow_count >= ALIASES_SLOW_COUNT:
            slowest = max(tables, key=lambda table: table.aliases_s)
        for table in tables:
            if table is not slowest and counts[table.attribute] < ALIASES_WARNING:
                continue
            what, plain = ("items", "list") if table.is_list else ("entries", "dict")
            warn_once(
                "every call is slowed by the %s that share an object with an attribute, a table or a list (now %d): "
                "store a key in place of the shared object, or use a plain %s. To convert a saved state, raise "
                "version= and pass migrate=",
                f"{what} of {table.attribute}",
                counts[table.attribute],
                plain,
            )
