"""Stores the diffs of one large container in an append-only journal.

For example, a dict of 100,000 items is stored once, as its *base*. Each call that changes the dict appends a small diff
here. When the journal is full, container.py compacts it: it writes a new base, and empties the journal.

The journal is a sequence of headers and diffs, split into segments that are one key each. A journal that a release 1.x
has stored has zeros after the last diff, and a reader stops at those.

An empty journal has a capacity of about 1/16 of the base. A diff that adds 100 bytes of items to the container also
adds 100 bytes to the capacity, and a diff that removes items lowers the capacity likewise. So a container that only
grows is seldom compacted, and one that shrinks soon gives its space back.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from typing import Final

from raft_actors.addons.durable_actors.layout import Changes, damaged
from raft_actors.addons.durable_actors.state.changes.pieces import CHUNK_BYTES
from raft_actors.addons.durable_actors.store import MISSING

SEGMENT_BYTES_MIN: Final = 1024
SPARE_BYTES_MIN: Final = 2048
SPARE_SHARE: Final = 16
"""The base is this many times as large as a new journal's capacity. So on average, compactions write about this many
bytes for each byte of diff."""
_HEADER: Final = struct.Struct("<I?")
"""The length of a diff's pickle, and whether a new pickler has written the diff. If not, the diff may refer to objects
in the pickles before it, and a load has to read them with one unpickler."""


class DiffJournal:
    """The journal as of the last dirty check.

    No method calls the store. A method with `changes` adds its writes to that dict, for the next commit."""

    def __init__(self, path: str, base_bytes: int = 0, segments: Sequence[bytes] = ()) -> None:
        """`path` and `base_bytes`: where the base is stored, and its size. `segments`: the journal's stored segments.
        Raises `ValueUnreadable`."""
        self._path = path
        self.base_bytes = base_bytes
        self._data = bytearray().join(segments)
        self._segment_count = len(segments)
        # Cut off the zeros that a release 1.x has stored after the last diff.
        used_bytes = sum(_HEADER.size + len(diff) for diff, _ in self.diffs())
        del self._data[used_bytes:]
        self._capacity_bytes = len(self._data) + spare_bytes(base_bytes)

    @property
    def stored_bytes(self) -> int:
        """The size of the base and the diffs."""
        return self.base_bytes + len(self._data)

    def diffs(self) -> Iterator[tuple[bytes, bool]]:
        """Yields each diff, and whether a new pickler has written it."""
        end = 0
        while end + _HEADER.size <= len(self._data):
            start = end + _HEADER.size
            length, has_new_pickler = _HEADER.unpack_from(self._data, end)
            if not length:
                return
            end = start + length
            if end > len(self._data):
                raise damaged("diffs")
            yield bytes(self._data[start:end]), has_new_pickler

    def has_space(self, diff: bytes, growth_bytes: int) -> bool:
        """Whether the diff can be appended. `growth_bytes`: by how much the diff makes the container's pickle larger;
        negative for smaller.

        All diffs must fit into the journal's new capacity. And the capacity must not become much larger than the base,
        as it would once the container has doubled."""
        needed_bytes = len(self._data) + _HEADER.size + len(diff)
        capacity_bytes = self._capacity_bytes + growth_bytes
        return needed_bytes <= capacity_bytes <= min(self.base_bytes + SPARE_BYTES_MIN, 2**31)

    def append(self, diff: bytes, growth_bytes: int, changes: Changes, *, has_new_pickler: bool) -> None:
        """Writes the diff after the others, and changes the journal's capacity by `growth_bytes`."""
        start = len(self._data)
        segment_bytes = _segment_bytes(self.base_bytes)
        self._capacity_bytes += growth_bytes
        self._data += _HEADER.pack(len(diff), has_new_pickler) + diff
        first_segment = start // segment_bytes
        last_segment = (len(self._data) - 1) // segment_bytes
        for segment in range(first_segment, last_segment + 1):
            changes[segment_path(self._path, segment)] = bytes(
                self._data[segment * segment_bytes : (segment + 1) * segment_bytes]
            )
            self._segment_count = max(self._segment_count, segment + 1)

    def reset(self, base_bytes: int, changes: Changes) -> None:
        """Empties the journal for a new base. An empty segment stays, so that a load notices a lost journal."""
        self.remove(changes)
        self.base_bytes = base_bytes
        self._data = bytearray()
        self._capacity_bytes = spare_bytes(base_bytes)
        changes[segment_path(self._path, 0)] = b""
        self._segment_count = 1

    def remove(self, changes: Changes) -> None:
        changes.update({segment_path(self._path, segment): MISSING for segment in range(self._segment_count)})


def spare_bytes(base_bytes: int) -> int:
    """Returns the capacity of an empty journal."""
    return base_bytes // SPARE_SHARE + SPARE_BYTES_MIN


def _segment_bytes(base_bytes: int) -> int:
    """Returns the size of a segment for a base of this size. The formula is part of the stored format."""
    return min(max(SEGMENT_BYTES_MIN, base_bytes // 4096), CHUNK_BYTES)


def segment_path(base_path: str, segment: int) -> str:
    return f"{base_path}/{segment:x}"
