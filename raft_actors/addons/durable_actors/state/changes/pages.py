"""Decides which key stores each entry of a `kv.Table` (docs/internals/formats.md#durable-actors).

An entry normally has a key of its own. But the store's work depends on the number of keys, and a change of more than
10,000 keys needs several commits (commit/staging.py), which write each key three times. So when one call fills a table
with 100,000 small entries, each 32 of them share a key: a *page*. A later change of such an entry writes its page
again.

An entry is stored either in a page or under its own key, never both. An entry that grows above `ENTRY_BYTES_MAX` moves
from its page to its own key, and never returns.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import msgpack

from raft_actors.addons.durable_actors.layout import TABLES, Changes, damaged
from raft_actors.addons.durable_actors.state.changes.chunks import ChunkedValues
from raft_actors.addons.durable_actors.state.changes.pieces import Pieces, size_of
from raft_actors.addons.durable_actors.store import MISSING

PAGE: Final = "p"
"""Begins the last component of a page's key. The key of a single entry ends in the entry's number alone, in hex."""
PAGE_ENTRIES: Final = 32
"""Part of the stored format: page 1 has the entries 32 to 63."""
ENTRY_BYTES_MAX: Final = 256
"""The largest entry that a page takes."""
BULK_ENTRIES_MIN: Final = 2000
"""New entries go into pages if one dirty check adds this many."""


class EntryKeys:
    """Stores the entries of one table, by their numbers. entries.py numbers the entries in the order of insertion."""

    def __init__(self, table_number: int, chunks: ChunkedValues) -> None:
        self._prefix = f"{TABLES}{table_number:x}/"
        self._chunks = chunks
        self._paged: dict[int, bytes] = {}
        """The entries that are stored in pages, by number."""
        self._changed_pages: set[int] = set()

    def read(self, stored: Mapping[str, Pieces]) -> dict[int, Pieces]:
        """Returns the entries. `stored`: the table's values, by the last component of the path. Raises
        `ValueUnreadable`."""
        entries = {}
        try:
            for name, pieces in stored.items():
                if name.startswith(PAGE):
                    first_number = PAGE_ENTRIES * int(name.removeprefix(PAGE), 16)
                    page = enumerate(msgpack.unpackb(pieces[0]), start=first_number)
                    self._paged |= {number: data for number, data in page if data is not None}
                else:
                    entries[int(name, 16)] = pieces
        except TypeError, ValueError:
            raise damaged("tables") from None
        if any(type(data) is not bytes for data in self._paged.values()):
            raise damaged("tables")
        return entries | {number: [data] for number, data in self._paged.items()}

    def put(self, number: int, pieces: Pieces, changes: Changes, *, is_bulk: bool) -> None:
        """Stores an entry. A change of a page enters `changes` only at `flush`. `is_bulk`: whether the entry is new,
        and this dirty check adds at least `BULK_ENTRIES_MIN` entries."""
        if (is_bulk or number in self._paged) and size_of(pieces) <= ENTRY_BYTES_MAX:
            self._paged[number] = b"".join(pieces)
            self._changed_pages.add(number // PAGE_ENTRIES)
            return
        if number in self._paged:
            self.remove(number, changes)
        self._chunks.put(f"{self._prefix}{number:x}", pieces, changes)

    def remove(self, number: int, changes: Changes) -> None:
        if self._paged.pop(number, None) is None:
            self._chunks.remove(f"{self._prefix}{number:x}", changes)
        else:
            self._changed_pages.add(number // PAGE_ENTRIES)

    def flush(self, changes: Changes) -> None:
        """Adds the pages that `put` and `remove` have changed."""
        for page in sorted(self._changed_pages):
            entries = list(map(self._paged.get, range(page * PAGE_ENTRIES, (page + 1) * PAGE_ENTRIES)))
            changes[f"{self._prefix}{PAGE}{page:x}"] = msgpack.packb(entries) if any(entries) else MISSING
        self._changed_pages.clear()
