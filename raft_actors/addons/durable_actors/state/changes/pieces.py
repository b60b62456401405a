"""Holds a pickle as a list of byte strings, its *pieces*, so that a large array is compared without being copied.

Python's pickler writes its opcodes in frames of about 64 KiB, and writes each larger buffer on its own. For example, an
array of 100 MB becomes a frame, 1,526 pieces of the array's memory, and another frame. After a change of one cell,
1,525 of those pieces are the very `bytes` objects of the previous pickle, and lists compare such items at no cost.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterable
from functools import cached_property
from typing import Any, Final, TypeAlias

CHUNK_BYTES: Final = 64 * 1024
"""The most bytes in one stored chunk (chunks.py). An array's memory is cut into pieces of this size too."""
_FIRST_FRAME: Final = pickle.PROTO + bytes([pickle.HIGHEST_PROTOCOL]) + pickle.FRAME

Pieces: TypeAlias = list[bytes]
"""Stands for the concatenation of its items."""


class PieceFile(list[bytes]):
    """The file to which a pickler writes, as a list of pieces. Every piece is a `bytes` object and no view, so changing
    an array afterwards does not change its pickle."""

    earlier: Iterable[Pieces] = ()
    """The pickles of the last dirty check. `write` reuses their pieces where an array's bytes have not changed."""

    def write(self, data: Any) -> None:
        if type(data) is pickle.PickleBuffer:  # a large array's memory
            memory = data.raw()
            piece_for = self._known.piece_for
            self.extend([piece_for(memory[at : at + CHUNK_BYTES]) for at in range(0, len(memory), CHUNK_BYTES)])
        elif type(data) is bytearray:
            self._write_bytearray(bytes(data))  # a copy, because a thread could not resize it while a view exists
        else:
            self.append(bytes(data))

    def _write_bytearray(self, content: bytes) -> None:
        """Appends a large bytearray, and corrects its length. The previous piece ends with the opcode and the 8 bytes
        of that length, but a thread may have resized the bytearray since the pickler wrote them."""
        up_to_length = self[-1][:-8]
        if not up_to_length.endswith(pickle.BYTEARRAY8):
            raise pickle.PicklingError("this Python writes a large bytearray in an unknown way; use bytes instead")
        self[-1] = up_to_length + len(content).to_bytes(8, "little")
        self.append(content)

    @cached_property
    def _known(self) -> _KnownPieces:
        return _KnownPieces(self.earlier)


class _KnownPieces:
    """The pieces of the last dirty check's large buffers. Expects them in the same order."""

    def __init__(self, earlier: Iterable[Pieces]) -> None:
        self._pieces: Pieces = []
        for pieces in earlier:
            self._pieces += [piece for piece in pieces if len(piece) <= CHUNK_BYTES and frame_start(piece) is None]
        self._next = 0
        """The position of the piece that is expected next."""

    def piece_for(self, memory: memoryview) -> bytes:
        """Returns a piece with these bytes, if possible the very object of the last dirty check:

        1. Usually the bytes equal the piece that is expected next, and nothing is copied.
        2. Otherwise they are copied, and looked up among all old pieces. If they are found, the array has moved within
           the pickle, and its further pieces are expected to follow from there.
        3. Otherwise the bytes have changed, and the copy is the new piece."""
        expected = self._pieces[self._next] if self._next < len(self._pieces) else b""
        self._next += 1
        if len(expected) == len(memory) and expected.startswith(memory):  # `==` on a view is many times slower
            return expected
        copy = bytes(memory)
        positions = self._positions.get(copy)
        if positions is None:
            return copy
        if len(positions) == 1:  # a repeated piece, such as zeros, does not tell where the array has moved
            self._next = positions[0] + 1
        return self._pieces[positions[0]]

    @cached_property
    def _positions(self) -> dict[bytes, list[int]]:
        """The positions of each piece, by its bytes. Cheap to build, because a `bytes` object keeps its hash."""
        positions: dict[bytes, list[int]] = {}
        for position, piece in enumerate(self._pieces):
            positions.setdefault(piece, []).append(position)
        return positions


def frame_start(piece: bytes) -> int | None:
    """Returns where the opcodes begin, or None if the piece does not look like a frame. A wrong guess costs time, and
    no data."""
    if piece[:1] == pickle.FRAME:  # 8 bytes of length follow, of which the 5 high bytes are zero in a real frame
        return 0 if piece.startswith(bytes(5), 4) else None
    start = piece.find(_FIRST_FRAME, 0, 1 + len(_FIRST_FRAME))  # a table's entry begins with a byte for its kind
    return None if start < 0 else start


def size_of(pieces: Pieces) -> int:
    return sum(map(len, pieces))


def same_bytes(first: Pieces, second: Pieces | None) -> bool:
    """Whether the concatenations are equal. A pickle that was read from the store is cut in other places."""
    if second is None:  # there is no earlier pickle
        return False
    if first == second:
        return True
    # The lists differ. If they are cut in the same places, or differ in total length, so do their concatenations.
    lengths = list(map(len, first))
    other_lengths = list(map(len, second))
    if lengths == other_lengths or sum(lengths) != sum(other_lengths):
        return False
    # Walk through `first`. `rest` is what has not been compared yet of the present piece of `second`.
    others = (memoryview(piece) for piece in second)
    rest = memoryview(b"")
    for piece in first:
        at = 0
        while at < len(piece):
            if not rest:
                rest = next(others)
            compared = rest[: len(piece) - at]
            if not piece.startswith(compared, at):
                return False
            at += len(compared)
            rest = rest[len(compared) :]
    return True
