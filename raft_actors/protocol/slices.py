"""Cuts a snapshot into *slices*, byte ranges with checksums, so that it can move between processes piece by piece.

A slice travels by reference through Ray's object store, or inline in the call itself. The server has the state, and the
peer owns the files.

Three transfers use the same slices: from a server to the peer that writes its snapshot, from that peer's file to
a lagging peer, and from there to the server that restores it. The receiver requests one slice at a time, by
offset. So it alone controls how much is in flight, retries when an answer is lost, and recognises a duplicate or late
answer by its offset.

`StateSlicer` is the server's end of the first transfer. It gathers the byte strings of any size that the state
machine's `snapshot` yields, until they fill a slice. A receiver uses `SliceTransferMode` to choose between reference
and inline, and `checked` to verify a slice.

Slices above 64 KiB use Ray's object store. If that loses one or is full, the receiver requests the same bytes inline,
in small parts. A lost call is only repeated: after four times the previous slice's time, doubling up to 2 s. Silence
for that long may mean a narrow link, and starts ever longer runs of inline slices.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from raft_actors.core.types import DirectoryId, EntryId, LogIndex, Term
from raft_actors.protocol.codec import Codec, Malformed, checksum_of
from raft_actors.protocol.entries import CHUNK_BYTES_MAX

INLINE_BYTES_MAX: Final = 64 * 1024
"""Longest slice that travels within a Ray call. A longer answer would need the object store, which may be full."""
STEP_BYTES: Final = 64 * 1024
"""Bytes of state that one step (`StateSlicer.gather`) gathers, or slightly more: about a millisecond of work."""
STEP_FRAGMENTS: Final = 50
"""Most fragments that one step gathers; this bounds the step when each fragment holds only a few keys."""
LARGE_BYTES: Final = 64 * 1024
"""A fragment of at least this size is copied as rarely as possible."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Slice:
    """The header of a slice: its snapshot, its byte range and its checksums."""

    term: Term
    index: LogIndex
    """This and `term` identify the last entry that the snapshot covers."""
    offset: int
    """Position of the first byte in the whole state."""
    size: int
    """Length in bytes; 0 only at the end."""
    checksums: tuple[int, ...]
    """Checksum of each 4 MiB, the last one shorter."""
    ends: bool
    """Whether this is the last slice."""

    @property
    def last(self) -> EntryId:
        return EntryId(self.term, self.index)

    @property
    def end_offset(self) -> int:
        return self.offset + self.size


@dataclass(frozen=True, slots=True, kw_only=True)
class SliceRequest:
    """Asks a peer for the bytes of its snapshot from `offset` on."""

    cluster_id: bytes
    asker: DirectoryId
    """A peer's directory id, or a server's 16 random bytes. The serving peer keeps a read position per asker."""
    term: Term
    index: LogIndex
    offset: int
    bytes_max: int
    by_reference: bool
    """True: use the object store if it has free space. Otherwise at most INLINE_BYTES_MAX travel within the call."""


INLINE_RUN: Final = 16
"""Slices to request inline after a lost reference, before trying a reference again. Doubles with each loss, until
a large slice arrives."""


class SliceTransferMode:
    """Chooses how to request the next slice: by reference, unless a slice was lost recently. Ray's object store may
    lose an object at any time, and a narrow link may be too slow for a large slice."""

    __slots__ = ("_inline_left", "_next_inline_run")

    def __init__(self) -> None:
        self._inline_left = 0
        """How many more slices to request inline; 0: by reference."""
        self._next_inline_run = INLINE_RUN
        """How many slices to request inline after the next loss."""

    @property
    def by_reference(self) -> bool:
        """Whether to use the object store. Otherwise at most INLINE_BYTES_MAX travel within the call."""
        return self._inline_left == 0

    def bytes_max(self, bytes_max: int) -> int:
        """Returns the size to request: `bytes_max`, capped for an inline slice."""
        return bytes_max if self.by_reference else min(bytes_max, INLINE_BYTES_MAX)

    def arrived(self, *, is_full_size: bool) -> None:
        """Record that a slice arrived. The short rest of a lost slice does not show that a whole one gets through."""
        if not self.by_reference:
            self._inline_left -= 1
        elif is_full_size:
            self._next_inline_run = INLINE_RUN

    def lost(self) -> None:
        """Record a lost slice: request the next few inline, then try a reference again."""
        if self._inline_left == 0:
            self._inline_left, self._next_inline_run = self._next_inline_run, 2 * self._next_inline_run


SLICE: Final[Codec[Slice]] = Codec(Slice, version=1)
SLICE_REQUEST: Final[Codec[SliceRequest]] = Codec(SliceRequest, version=1)


def describe(last: EntryId, offset: int, data: bytes | memoryview, *, ends: bool) -> Slice:
    """Returns the `Slice` that describes `data`."""
    return Slice(
        term=last.term,
        index=last.index,
        offset=offset,
        size=len(data),
        checksums=tuple(map(checksum_of, _cut(memoryview(data)))),
        ends=ends,
    )


def checked(slice_: Slice, data: memoryview) -> Iterator[memoryview]:
    """Yields the data 4 MiB at a time, verifying each checksum first. Raises `Malformed`."""
    chunk_count = -(-slice_.size // CHUNK_BYTES_MAX)  # divides, and rounds up
    if len(data) != slice_.size or len(slice_.checksums) != chunk_count:
        raise Malformed(
            f"received {len(data)} bytes and {len(slice_.checksums)} checksums for a snapshot slice of {slice_.size} "
            "bytes, which do not match: retry the transfer"
        )
    for chunk, checksum in zip(_cut(data), slice_.checksums, strict=True):
        if checksum_of(chunk) != checksum:
            raise Malformed(
                f"the snapshot slice at offset {slice_.offset} does not match its checksum: "
                "retry the transfer, and check the sender's hardware if this repeats"
            )
        yield chunk


def _cut(data: memoryview) -> Iterator[memoryview]:
    return (data[at : at + CHUNK_BYTES_MAX] for at in range(0, len(data), CHUNK_BYTES_MAX))


class StateSlicer:
    """Cuts a state into slices while reading it from the machine. Keeps the latest slice for retries.

    For each slice, call `gather` until it returns True, and then `take`. The caller may do other work between the
    calls.
    """

    def __init__(self, last: EntryId, fragments: Iterator[bytes]) -> None:
        """`last`: the last entry that the state in `fragments` covers."""
        self.last: Final = last
        self._fragments = fragments
        self._gathered: list[bytes | bytearray | memoryview] = []
        self.gathered_bytes = 0
        """Bytes gathered for the next slice."""
        self._exhausted = False
        self._latest_slice: tuple[Slice, bytes] | None = None
        """What `take` returned last; None before the first slice."""

    @property
    def offset(self) -> int:
        """Where in the state the next slice begins."""
        return 0 if self._latest_slice is None else self._latest_slice[0].end_offset

    def gather(self, bytes_max: int) -> bool:
        """Gather for one short step. Returns True once a slice of `bytes_max` is ready. Machine errors propagate."""
        before = self.gathered_bytes
        for _ in range(STEP_FRAGMENTS):
            if self._exhausted or self.gathered_bytes >= bytes_max:
                return True
            if self.gathered_bytes - before >= STEP_BYTES:
                return False
            fragment = next(self._fragments, None)
            if fragment is None:
                self._exhausted = True
            else:
                self._add(fragment)
        return self._exhausted or self.gathered_bytes >= bytes_max

    def _add(self, fragment: bytes) -> None:
        """Add a fragment to the next slice. Large fragments are joined only by `take`. Small ones are joined here, step
        by step: joining tens of thousands at once would hold the GIL, and so stall the event loop, for too long."""
        if len(fragment) >= LARGE_BYTES:
            self._gathered.append(fragment)
        else:
            tail = self._gathered[-1] if self._gathered else None
            if not isinstance(tail, bytearray):
                tail = bytearray()
                self._gathered.append(tail)
            tail += fragment
        self.gathered_bytes += len(fragment)

    def take(self, bytes_max: int) -> tuple[Slice, bytes]:
        """Returns the gathered slice: at most `bytes_max` bytes, and fewer if gathering is unfinished."""
        offset = self.offset
        rest = self._cut_off(bytes_max)
        data = b"".join(self._gathered)
        self._gathered, self.gathered_bytes = rest, sum(map(len, rest))
        self._latest_slice = (describe(self.last, offset, data, ends=self._exhausted and not rest), data)
        return self._latest_slice

    def _cut_off(self, bytes_max: int) -> list[bytes | bytearray | memoryview]:
        """Remove and return the gathered bytes beyond `bytes_max`, without copying."""
        rest: list[bytes | bytearray | memoryview] = []
        beyond = self.gathered_bytes - bytes_max
        while beyond > 0:
            fragment = self._gathered.pop()
            if len(fragment) > beyond:
                at = len(fragment) - beyond
                self._gathered.append(memoryview(fragment)[:at])
                fragment = memoryview(fragment)[at:]
            rest.append(fragment)
            beyond -= len(fragment)
        return rest[::-1]

    def read(self, bytes_max: int) -> tuple[Slice, bytes]:
        """The next slice in one go, for callers that may wait for it."""
        while not self.gather(bytes_max):
            pass
        return self.take(bytes_max)

    def again(self, offset: int, bytes_max: int) -> tuple[Slice, bytes] | None:
        """Returns the latest slice from `offset` on, or None if `offset` is outside it.

        A retry may request smaller parts than the original slice, because they use another transport.
        """
        if self._latest_slice is None:
            return None
        kept, data = self._latest_slice
        is_inside = kept.offset <= offset < kept.end_offset
        is_end_of_state = kept.ends and offset == kept.end_offset
        if not (is_inside or is_end_of_state):
            return None
        part = data[offset - kept.offset :][:bytes_max]
        return describe(self.last, offset, part, ends=kept.ends and offset + len(part) == kept.end_offset), part
