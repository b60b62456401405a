"""The append-only journal in which a durable actor stores the changes (*diffs*) of one large container.

For example, a dict of 100,000 items is stored once, as its *base*. Each call that changes the dict appends a small diff
here. When the journal is full, container.py writes a new base and empties the journal: a *compaction*.

The journal is a sequence of bytes, split into pages that are one key each. The diffs come first, and zeros fill the
rest. A new diff overwrites zeros, so a call that removes an item does not grow the store, and succeeds even if the
store is full:

    | header, diff | header, diff | 0 0 0 0 0 0 0 0 |

With each diff, the journal's length changes by as much as the container's pickle would have. For example, a journal has
3,000 bytes, and a call removes an item of 20 bytes. The call's diff overwrites the first zeros, 20 zeros are cut off
the end, and the journal has 2,980 bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Final

from raft_actors.kv.durable_actors.layout import Changes, damaged
from raft_actors.kv.durable_actors.state.pieces import CHUNK_BYTES
from raft_actors.kv.protocol.conditions import MISSING

PAGE_BYTES_MIN: Final = 1024
SPARE_BYTES_MIN: Final = 2048
SPARE_SHARE: Final = 16
"""The base is this many times as large as a new journal. So compactions write this many bytes for each byte of diff."""
_HEADER: Final = struct.Struct("<I?")
"""The length of a diff's pickle, and whether a new pickler has written the diff."""


class DiffJournal:
    """The journal as of the last snapshot."""

    def __init__(self, path: str, base_bytes: int = 0, pages: Sequence[bytes] = ()) -> None:
        """`path` and `base_bytes`: of the container's base. Raises `ValueUnreadable`."""
        self._path = path
        self.base_bytes = base_bytes
        self._data = bytearray().join(pages)
        self._page_count = len(pages)
        """The number of stored pages. A page that has become empty keeps its key, because a key takes space too, and
        the next compaction may need that space."""
        self._used_bytes = sum(_HEADER.size + len(diff) for diff, _ in self.diffs())

    def diffs(self) -> Iterator[tuple[bytes, bool]]:
        """Yields each diff, and whether a new pickler has written it."""
        end = 0
        while (start := end + _HEADER.size) <= len(self._data):
            length, has_new_pickler = _HEADER.unpack_from(self._data, end)
            if not length:
                return
            if (end := start + length) > len(self._data):
                raise damaged("diffs")
            yield bytes(self._data[start:end]), has_new_pickler

    def has_space(self, diff: bytes, growth_bytes: int) -> bool:
        """Whether the diff can be appended. `growth_bytes`: by how much the diff makes the container's pickle larger;
        negative for smaller.

        All diffs must fit into the journal's new length. And the journal must not become much larger than the base,
        as it would once the container has doubled."""
        needed_bytes = self._used_bytes + _HEADER.size + len(diff)
        new_bytes = len(self._data) + growth_bytes
        return needed_bytes <= new_bytes <= min(self.base_bytes + SPARE_BYTES_MIN, 2**31)

    def append(self, diff: bytes, growth_bytes: int, changes: Changes, *, has_new_pickler: bool) -> None:
        """Writes the diff after the others, and changes the journal's length by `growth_bytes`."""
        old_bytes, start = len(self._data), self._used_bytes
        new_bytes = old_bytes + growth_bytes
        self._data[new_bytes:] = bytes(max(growth_bytes, 0))  # appends zeros, or cuts zeros off
        self._used_bytes += _HEADER.size + len(diff)
        self._data[start : self._used_bytes] = _HEADER.pack(len(diff), has_new_pickler) + diff
        self._write(start, self._used_bytes, changes)
        self._write(min(old_bytes, new_bytes), max(old_bytes, new_bytes), changes)

    def reset(self, base_bytes: int, changes: Changes, *, may_grow: bool) -> None:
        """Empties the journal for a new base, and fills it with zeros: a 16th of the base's size, and 2 KiB more.

        Unless `may_grow`, the store may be full. The journal then gets only the bytes that the old base and journal
        leave beside the new base, and only as many pages as it had. But it always gets half of its normal size."""
        spare_bytes = base_bytes // SPARE_SHARE + SPARE_BYTES_MIN
        if not may_grow:
            left_bytes = self.base_bytes + len(self._data) - base_bytes
            spare_bytes = max(
                spare_bytes // 2, min(spare_bytes, left_bytes, self._page_count * _page_bytes(base_bytes))
            )
        self.remove(changes)
        self.base_bytes, self._data = base_bytes, bytearray(spare_bytes)
        self._write(0, spare_bytes, changes)

    def remove(self, changes: Changes) -> None:
        changes.update({page_path(self._path, page): MISSING for page in range(self._page_count)})
        self._page_count = self._used_bytes = 0

    def _write(self, start: int, end: int, changes: Changes) -> None:
        """Writes the pages that have a byte of this range."""
        page_bytes = _page_bytes(self.base_bytes)
        for page in range(start // page_bytes, (end - 1) // page_bytes + 1) if start < end else ():
            changes[page_path(self._path, page)] = bytes(self._data[page * page_bytes : (page + 1) * page_bytes])
            self._page_count = max(self._page_count, page + 1)


def _page_bytes(base_bytes: int) -> int:
    """Returns the size of a page for a base of this size. The formula is part of the stored format."""
    return min(max(PAGE_BYTES_MIN, base_bytes // 4096), CHUNK_BYTES)


def page_path(base_path: str, page: int) -> str:
    return f"{base_path}/{page:x}"
