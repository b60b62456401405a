"""Warns when the entries that an open call has read make each dirty check slow.

For example, a stream (a generator method) reads 20 turns of a chat from a `kv.Table`, and then yields 100 tokens. The
stream could change a turn between any two tokens. So each token's dirty check pickles all 20 turns (entries.py).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.state.changes.entries import TableEntries

ENTRIES_SLOW_S: Final = 0.005
ENTRIES_SLOW_COUNT: Final = 5
"""The warning comes when this many dirty checks in a row have each spent more than `ENTRIES_SLOW_S` seconds of CPU time
on such entries. A single slow dirty check may be due to a garbage collection."""


class EntryCost:
    """Counts the slow dirty checks of one object."""

    def __init__(self) -> None:
        self._slow_count = 0

    def check(self, tables: Sequence[TableEntries]) -> None:
        """`tables`: those that a dirty check has just compared."""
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
