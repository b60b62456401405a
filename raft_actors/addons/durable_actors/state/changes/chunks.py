"""Stores a durable actor's pickles of any size in keys of a limited size, and rewrites only the keys that changed.

For example, one cell of a 100 MB array changes. The array's pickle is stored in *chunks* of at most 64 KiB, each in a
key that is named by the chunk's hash. So the commit writes one chunk and the list of the chunks' names, and removes the
old chunk. That list is stored at the pickle's *path*: its key below the actor's prefix. A small pickle has no chunks,
and is stored at its path as bytes.

The input is a pickle as a list of byte strings, its *pieces* (pieces.py). A piece holds either a frame of the pickle
protocol, or the raw bytes of a large buffer. packing.py first divides a large pickle with many small buffers into three
sections: the buffers, the opcodes around them (the *outline*), and the lengths that join both again. So a path has one
of three values (docs/internals/formats.md#durable-actors):

    b"..."                                                    a small pickle
    ["9f2c...", "07ab..."]                                    the names of a large pickle's chunks
    {"outline": [...], "lengths": [...], "buffers": [...]}    a divided pickle

`ChunkedValues` handles the small pickles itself, and has a `_LargeValue` for each other path.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Mapping
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from xxhash import xxh3_64_intdigest

from raft_actors.addons.durable_actors.layout import CHUNKS, Changes, damaged
from raft_actors.addons.durable_actors.state.changes.pieces import CHUNK_BYTES, Pieces, frame_start, size_of
from raft_actors.addons.durable_actors.store import MISSING

if TYPE_CHECKING:
    from raft_actors.addons.durable_actors.state.changes.packing import DividedPickle

COMPRESSED: Final = "z"
"""Begins the name of a chunk that is stored compressed."""
SECTIONS: Final = ("outline", "lengths", "buffers")
"""The keys of the dict that is stored for a divided pickle."""
DIVIDED_BYTES_MIN: Final = 1024
"""A divided pickle that shrinks stays divided down to this size. A divided pickle is partly compressed, and a small
pickle is not. So storing a larger value as a small pickle again could need more space although the value has shrunk,
and a full store would reject that write."""
DIVIDED_MARGIN: Final = 1.25
"""packing.py has limits for when dividing is worthwhile. A pickle that is divided already may miss those limits by this
factor, because switching to the undivided form writes all chunks again."""
WRITES_BETWEEN_DECISIONS: Final = 32
"""Whether to divide a pickle is decided again after so many writes, or when its frames have doubled in size."""


def split(data: bytes) -> list[bytes]:
    return [data[start : start + CHUNK_BYTES] for start in range(0, len(data), CHUNK_BYTES)]


def chunk_names(value: Any) -> list[str]:
    """Returns the chunks that the value of a path lists."""
    if type(value) is dict:
        return [name for section in SECTIONS for name in value[section]]
    return value if type(value) is list else []


def sizes_by_path(stored: Mapping[str, Any]) -> dict[str, int]:
    """Returns the bytes of each path with its chunks. `stored`: the stored keys by path, or a dirty check's changes."""
    stored_sizes = {}
    for path, value in stored.items():
        if value is MISSING or path.startswith(CHUNKS):
            continue
        names = chunk_names(value)
        if names:
            chunk_bytes = sum(len(stored.get(CHUNKS + name, b"")) for name in set(names))
            stored_sizes[path] = sum(map(len, names)) + chunk_bytes
        else:
            stored_sizes[path] = len(value)
    return stored_sizes


class ChunkedValues:
    """Turns one object's pickles into writes of keys, and knows which chunks each path has. Two paths never share a
    chunk, because the path is part of the hash.

    The writes go into `changes`, a dict by path in which `MISSING` removes a key. A chunk's path is `CHUNKS` + its
    name."""

    def __init__(self) -> None:
        self._large: dict[str, _LargeValue] = {}

    def read(self, stored: Mapping[str, Any]) -> dict[str, Pieces]:
        """Returns the pickle of each path. `stored`: the stored keys by path. Raises `ValueUnreadable`."""
        values = {path: [value] for path, value in stored.items() if not path.startswith(CHUNKS)}
        self._large = {path: _LargeValue(path) for path in values if type(stored[path]) is not bytes}
        try:
            return values | {path: large.read(stored) for path, large in self._large.items()}
        except AttributeError, KeyError, TypeError, ValueError, zlib.error:
            raise damaged("chunks") from None

    def put(self, path: str, pieces: Pieces, changes: Changes) -> None:
        """Adds the changes that store the pieces: the new chunks, the path, and the removal of the old chunks."""
        large = self._large.get(path)
        small_bytes_max = DIVIDED_BYTES_MIN if large and large.is_divided else CHUNK_BYTES
        if size_of(pieces) > small_bytes_max:
            self._large.setdefault(path, _LargeValue(path)).put(pieces, changes)
            return
        if large is not None:
            self.remove(path, changes)
        changes[path] = b"".join(pieces)

    def remove(self, path: str, changes: Changes) -> None:
        changes[path] = MISSING
        large = self._large.pop(path, None)
        if large is not None:
            changes.update({CHUNKS + name: MISSING for name in large.stored_sizes})


class _StoredChunk(NamedTuple):
    name: str
    data: memoryview
    """The chunk's bytes, uncompressed. The view keeps its piece alive, so the piece's id stays valid as a dict key."""
    fast_hash: int
    """Finds the stored chunk that may equal some new bytes, which are then compared with `data`. Both together are many
    times as fast as computing the SHA-256 for the chunk's name."""


class _LargeValue:
    """The chunks of one path."""

    def __init__(self, path: str) -> None:
        self._path = path
        self.stored_sizes: dict[str, int] = {}
        """The stored bytes of each chunk, by name."""
        self._by_piece: dict[int, list[_StoredChunk]] = {}
        """All chunks, by the id of the piece that they make up."""
        self._packs: list[_StoredChunk] = []
        """The chunks that hold the buffers of a divided pickle."""
        self.is_divided = False
        """Whether the stored pickle is divided."""
        self._last_division: DividedPickle | None = None
        """The division of the last write, which speeds up the next division. None after a read."""
        self._size_bytes = 0
        """The size of the stored pickle when it is joined."""
        self._frame_bytes_at_decision = 0
        """The size of the frames when `_divide` last decided whether to divide."""
        self._writes_since_decision = 0

    def read(self, stored: Mapping[str, Any]) -> Pieces:
        """Returns the stored pickle, and notes its chunks so that the next `put` can keep them."""
        value = stored[self._path]
        self.stored_sizes = {name: len(stored[CHUNKS + name]) for name in chunk_names(value)}
        data = {name: _decompressed(name, stored[CHUNKS + name]) for name in self.stored_sizes}
        chunks = {name: _StoredChunk(name, memoryview(piece), xxh3_64_intdigest(piece)) for name, piece in data.items()}
        self._by_piece = {id(data[name]): [chunk] for name, chunk in chunks.items()}  # each chunk is one piece
        if value and type(value) is list:
            self._size_bytes = sum(len(data[name]) for name in value)
            return [data[name] for name in value]
        from raft_actors.addons.durable_actors.state.changes.packing import join_sections  # noqa: PLC0415 - few actors need it

        def read_section(section: str) -> bytes:
            return b"".join([data[name] for name in value[section]])

        self._packs = [chunks[name] for name in value["buffers"]]
        joined = join_sections(read_section("outline"), read_section("lengths"), read_section("buffers"))
        self._size_bytes = len(joined)
        self.is_divided = True
        return [joined]

    def put(self, pieces: Pieces, changes: Changes) -> None:
        """Adds the changes that replace the stored pickle: the new chunks, the path, the removal of unused chunks."""
        writer = _ChunkWriter(self._path, self._by_piece, changes)
        old_bytes = self._size_bytes
        self._size_bytes = size_of(pieces)
        self._last_division = self._divide(pieces, self._size_bytes - old_bytes)
        self.is_divided = self._last_division is not None
        value: list[str] | dict[str, list[str]]
        if self._last_division is None:
            value = [chunk.name for piece in pieces for chunk in writer.add(piece)]
            self._packs = []
        else:
            value = self._write_sections(self._last_division, writer)
        changes[self._path] = value
        self._by_piece = writer.by_piece

        old_sizes = self.stored_sizes
        self.stored_sizes = {name: old_sizes.get(name) or len(changes[CHUNKS + name]) for name in chunk_names(value)}
        changes.update({CHUNKS + name: MISSING for name in old_sizes if name not in self.stored_sizes})

    def _write_sections(self, divided: DividedPickle, writer: _ChunkWriter) -> dict[str, list[str]]:
        """Writes the chunks of a divided pickle, and returns their names for each of the `SECTIONS`."""
        outline = []
        for piece, is_opcodes in divided.outline():
            outline += writer.add(piece, compress=is_opcodes)
        lengths = writer.add(divided.lengths(), compress=True)
        # The buffers' chunks keep their earlier boundaries, so a new buffer does not shift and rewrite the others.
        starts = divided.pack_starts([pack.data for pack in self._packs])
        self._packs = writer.add(divided.buffers, starts)
        return {
            "outline": [chunk.name for chunk in outline],
            "lengths": [chunk.name for chunk in lengths],
            "buffers": [chunk.name for chunk in self._packs],
        }

    def _divide(self, pieces: Pieces, growth_bytes: int) -> DividedPickle | None:
        """Returns the divided pickle, or None if the value is better stored as it is.

        A value keeps its form unless a new decision is due. That takes frames that have doubled since the last
        decision, or `WRITES_BETWEEN_DECISIONS` writes, and a write that may switch the form:

            stored form    may switch if this write
            divided        makes the value larger
            undivided      does not make the value smaller, and has more than a chunk of frames

        The reason: a switch can need more space, and a full store must still accept a write that shrinks the value."""
        # A piece of exactly `CHUNK_BYTES` is taken for bytes of a large buffer, even if it begins like a frame.
        frame_bytes = sum(
            len(piece) for piece in pieces if len(piece) != CHUNK_BYTES and frame_start(piece) is not None
        )
        self._writes_since_decision += 1
        has_doubled = frame_bytes > 2 * self._frame_bytes_at_decision
        is_decision_old = self._writes_since_decision >= WRITES_BETWEEN_DECISIONS
        may_join = self.is_divided and growth_bytes > 0
        may_divide = not self.is_divided and growth_bytes >= 0 and frame_bytes > CHUNK_BYTES
        is_due = (has_doubled or is_decision_old) and (may_join or may_divide)
        if not (is_due or self.is_divided):
            return None
        from raft_actors.addons.durable_actors.state.changes.packing import DividedPickle  # noqa: PLC0415 - few actors need it

        divided = DividedPickle(pieces, self._last_division)
        if not is_due:  # the value is divided, and stays so
            return divided
        self._frame_bytes_at_decision = frame_bytes
        self._writes_since_decision = 0
        margin = DIVIDED_MARGIN if self.is_divided else 1
        return divided if divided.is_worthwhile(margin) else None


def _decompressed(name: str, data: bytes) -> bytes:
    if not name.startswith(COMPRESSED):
        return data
    decompressor = zlib.decompressobj()
    data = decompressor.decompress(data, CHUNK_BYTES + 1)
    if not decompressor.eof:
        raise ValueError("the chunk is cut short, or too large")
    return data


class _ChunkWriter:
    """Names the chunks of one write of a path, and adds those that are not stored yet to the changes."""

    def __init__(self, path: str, earlier: dict[int, list[_StoredChunk]], changes: Changes) -> None:
        """`earlier`: the chunks of the path's last write, by the id of their piece."""
        self._salt = path.encode(errors="surrogatepass") + b"\0"
        self._earlier_by_piece = earlier
        self._by_fast_hash = {chunk.fast_hash: chunk for chunk in chain.from_iterable(earlier.values())}
        self._changes = changes
        self.by_piece: Final[dict[int, list[_StoredChunk]]] = {}
        """The chunks of this write, by the id of their piece."""

    def add(self, piece: bytes, starts: list[int] | None = None, *, compress: bool = False) -> list[_StoredChunk]:
        """Returns the chunks of the piece. `starts`: the offsets at which a chunk has to begin. A piece that is the
        very object of the last write keeps its chunks, and is not hashed again."""
        chunks = self._earlier_by_piece.get(id(piece))
        if not chunks:
            chunks = []
            boundaries = [*starts, len(piece)] if starts else [0, len(piece)]
            for start, end in pairwise(boundaries):
                for chunk_start in range(start, end, CHUNK_BYTES):
                    chunk_end = min(chunk_start + CHUNK_BYTES, end)
                    chunks.append(self._chunk(piece, chunk_start, chunk_end, compress=compress))
        self.by_piece[id(piece)] = chunks
        return chunks

    def _chunk(self, piece: bytes, start: int, end: int, *, compress: bool) -> _StoredChunk:
        """Returns the chunk for `piece[start:end]`, and adds it to the changes unless the path has an equal chunk."""
        view = memoryview(piece)[start:end]
        fast_hash = xxh3_64_intdigest(view)
        known = self._by_fast_hash.get(fast_hash)
        # `startswith` compares the bytes without a copy, and is faster than `==` on views.
        if known is not None and len(known.data) == len(view) and piece.startswith(known.data, start):
            return _StoredChunk(known.name, view, fast_hash)
        name = hashlib.sha256(self._salt + view).hexdigest()[:32]
        if compress:
            name = COMPRESSED + name
        self._changes[CHUNKS + name] = zlib.compress(view, level=1) if compress else piece[start:end]
        chunk = _StoredChunk(name, view, fast_hash)
        self._by_fast_hash[fast_hash] = chunk
        return chunk
