"""Cuts a snapshot into *slices*, byte ranges with checksums, so that it can move between processes piece by piece.

A slice travels *by reference* through Ray's object store, or *inline* in the call itself. The *application* is the
process with a member's state machine, and the *peer* is the process that runs Raft and owns the files.

Three transfers use the same slices: from an application to the peer that writes its snapshot, from that peer's file to
a lagging peer, and from there to the application that restores it. The receiver requests one slice at a time, by
offset. So it alone controls how much is in flight, retries when an answer is lost, and recognises a duplicate or late
answer by its offset.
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
"""Bytes of state that one step gathers, or slightly more: about a millisecond of work."""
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
    """A peer's directory id, or an application's 16 random bytes. The serving peer keeps a read position per asker."""
    term: Term
    index: LogIndex
    offset: int
    bytes_max: int
    by_reference: bool
    """True: use the object store if it has free space. Otherwise at most INLINE_BYTES_MAX travel within the call."""


INLINE_RUN: Final = 16
"""Slices to request inline after a lost reference, before trying a reference again. Doubles with each loss."""


class SliceTransferMode:
    """Chooses how to request the next slice: by reference, unless one was lost recently. A reference is a cache."""

    __slots__ = ("_left", "_run")

    def __init__(self) -> None:
        self._left = 0
        self._run = INLINE_RUN

    @property
    def by_reference(self) -> bool:
        """Whether to use the object store. Otherwise at most INLINE_BYTES_MAX travel within the call."""
        return self._left == 0

    def bytes_max(self, bytes_max: int) -> int:
        """Returns the size to request: `bytes_max`, capped for an inline slice."""
        return bytes_max if self.by_reference else min(bytes_max, INLINE_BYTES_MAX)

    def arrived(self) -> None:
        """Record that a slice arrived, by reference or inline."""
        self._left = max(0, self._left - 1)

    def lost(self) -> None:
        """Record a lost slice: request the next few inline, then try a reference again."""
        if self._left == 0:
            self._left, self._run = self._run, 2 * self._run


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
    if len(data) != slice_.size or len(slice_.checksums) != -(-slice_.size // CHUNK_BYTES_MAX):
        raise Malformed(
            f"received {len(data)} bytes and {len(slice_.checksums)} checksums for a snapshot slice of {slice_.size} "
            "bytes, which do not match: retry the transfer"
        )
    for fragment, checksum in zip(_cut(data), slice_.checksums, strict=True):
        if checksum_of(fragment) != checksum:
            raise Malformed(
                f"the snapshot slice at offset {slice_.offset} does not match its checksum: "
                "retry the transfer, and check the sender's hardware if this repeats"
            )
        yield fragment


def _cut(data: memoryview) -> Iterator[memoryview]:
    return (data[at : at + CHUNK_BYTES_MAX] for at in range(0, len(data), CHUNK_BYTES_MAX))


class StateSlicer:
    """Cuts a state into slices while reading it from the machine. Keeps the latest slice for retries."""

    def __init__(self, last: EntryId, fragments: Iterator[bytes]) -> None:
        """`last`: the last entry that the state in `fragments` covers."""
        self.last: Final = last
        self._fragments = fragments
        self._gathered: list[bytes | bytearray | memoryview] = []
        self.gathered_bytes = 0
        """Bytes gathered for the next slice."""
        self._exhausted = False
        self._kept: tuple[Slice, bytes] | None = None

    @property
    def offset(self) -> int:
        return 0 if self._kept is None else self._kept[0].end_offset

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
        """Large fragments are joined by `take`. Small ones are joined here, step by step: tens of thousands at once
        would stop all threads for longer than a loop may stall."""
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
        self._kept = (describe(self.last, offset, data, ends=self._exhausted and not rest), data)
        return self._kept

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
        if self._kept is None:
            return None
        kept, data = self._kept
        if not (kept.offset <= offset < kept.end_offset or (kept.ends and offset == kept.end_offset)):
            return None
        part = data[offset - kept.offset :][:bytes_max]
        return describe(self.last, offset, part, ends=kept.ends and offset + len(part) == kept.end_offset), part
