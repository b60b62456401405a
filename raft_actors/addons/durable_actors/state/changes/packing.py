"""Takes the small buffers out of a pickle, so that removing one buffer does not rewrite the others.

Python's pickler writes frames of about 64 KiB, with the small buffers (arrays, `bytes`, long strings) between the
opcodes. If a deque drops its first array, all later bytes shift, and chunks.py would have to write every chunk again.
So the pickle of a deque of 1,000 arrays of 10 kB, for example, is divided into three sections:

- the 10 MB of the arrays' buffers, one after the other. They are stored in *packs* of whole buffers, and a pack
  keeps its bytes when earlier buffers are removed;
- the *outline*: all other bytes, here 25 kB of opcodes;
- a list of lengths, which say how many bytes to take from the outline and from the buffers, in turn.

With dots for opcodes, and letters for the bytes of two buffers:

    pickle    ...AAAA..BBBBB.
    outline   ......
    buffers   AAAABBBBB
    lengths   3, 4, 2, 5, 1, 0

chunks.py stores the three sections. It names each chunk by its content, so an unchanged pack is not written again.

The pickle arrives as a list of byte strings, its *pieces* (pieces.py). A piece is either one frame, or bytes of a large
buffer, which the pickler writes outside the frames. Only frames are divided.

`join_sections` gives exactly the pickle's bytes again, wherever they were cut. So if `_divide` misreads an opcode and
cuts in the wrong place, that costs space, and never data.
"""

from __future__ import annotations

import pickle
import pickletools
import re
import struct
import zlib
from bisect import bisect_left
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from itertools import accumulate, chain, groupby
from typing import Final

from xxhash import xxh3_64_intdigest

from raft_actors.addons.durable_actors.state.changes.pieces import Pieces, frame_start

PACK_BYTES: Final = 32 * 1024
"""A pack ends with the buffer that reaches this size, or earlier where a stored pack begins."""
BYTES_LENGTH_MIN: Final = 16
"""Shorter `bytes` stay in the outline. So does a `str` below 256 bytes."""
BUFFER_SHARE_MIN: Final = 0.1
"""A pickle is divided only if the buffers make up more than this share of its frames."""
OUTLINE_SHARE_MAX: Final = 0.2
"""If the buffers are tiny, or smaller in sum than the outline, the compressed outline may be at most this share of the
frames. The limit exists because removing one item may write the whole outline again."""
TINY_BYTES: Final = 256
"""Buffers are tiny if their average size is below this."""
BUFFER_DISTANCE_MIN: Final = 40
"""A pickle is divided only if its frames have at least this many bytes per buffer. With more buffers than that, as in a
list of hashes, dividing costs more than it saves."""
_PREFIX_BYTES: Final = 64
"""How many bytes `pack_starts` compares before it computes a hash."""
_LENGTH_WIDTHS: Final = {
    pickle.SHORT_BINBYTES: 1,
    pickle.BINBYTES: 4,
    pickle.BINUNICODE: 4,
    pickle.LONG4: 4,
    pickle.BYTEARRAY8: 8,
}
"""The opcodes that are followed by a length of so many bytes, and then by a buffer."""


def _other_opcodes() -> re.Pattern[bytes]:
    """Returns the pattern for a run of opcodes without a buffer. A loop in Python would take ten times as long."""

    def counted(codes: bytes, limit: int) -> bytes:
        """Matches one of these opcodes, a length byte below `limit`, and that many bytes."""
        alternatives = [b"\\x%02x.{%d}" % (length, length) for length in range(limit)]
        return b"[%b](?:%b)" % (codes, b"|".join(alternatives))

    def fixed(width: int) -> bytes:
        """Matches any opcode whose argument has `width` bytes."""
        codes = b""
        for opcode in pickletools.opcodes:
            argument_bytes = opcode.arg.n if opcode.arg else 0
            if argument_bytes == width:
                codes += opcode.code.encode("latin-1")
        return b"[%b]%b" % (re.escape(codes), b"." * width)

    patterns = [fixed(width) for width in (0, 1, 2, 4, 8)]
    patterns.append(counted(pickle.SHORT_BINUNICODE + pickle.LONG1, 256))
    patterns.append(counted(pickle.SHORT_BINBYTES, BYTES_LENGTH_MIN))
    return re.compile(b"(?:%b)*+" % b"|".join(patterns), re.DOTALL)


_OTHER_OPCODES: Final = _other_opcodes()


@dataclass(slots=True)
class _DividedPiece:
    """One piece of a pickle, and its share of the three sections."""

    piece: bytes
    outline: bytes
    lengths: list[int]
    """Pairs of lengths: bytes of the outline, then bytes of a buffer. The last pair has 0 for the buffer."""
    buffers: list[memoryview]
    """The bytes of the piece's buffers. `_divide` makes one view for each buffer, and `DividedPickle` replaces them by
    one view of them all. So only `lengths` says where each buffer ends."""
    is_frame: bool


def _divide(piece: bytes) -> _DividedPiece:
    """Takes the buffers out of a frame. A piece that is no frame goes into the outline as a whole."""
    scan_at = frame_start(piece)
    if scan_at is None:
        return _DividedPiece(piece, piece, [len(piece), 0], [], is_frame=False)
    view = memoryview(piece)
    outline = []
    lengths: list[int] = []
    buffers = []
    divided_until = 0
    # Each turn of the loop skips to the next opcode with a buffer. The opcode is followed by the buffer's length in
    # `width` bytes, and then by the buffer, `piece[start:end]`. `piece[:divided_until]` is divided already.
    while skipped := _OTHER_OPCODES.match(piece, scan_at):
        opcode_at = skipped.end()
        width = _LENGTH_WIDTHS.get(piece[opcode_at : opcode_at + 1])
        if width is None:  # the end of the piece, or an opcode that this file does not know
            break
        start = opcode_at + 1 + width
        end = start + int.from_bytes(piece[opcode_at + 1 : start], "little")
        if end > len(piece):
            break  # a large buffer, which is in the next pieces
        outline.append(piece[divided_until:start])
        buffers.append(view[start:end])
        lengths += start - divided_until, end - start
        divided_until = scan_at = end
    lengths += len(piece) - divided_until, 0
    return _DividedPiece(piece, b"".join([*outline, piece[divided_until:]]), lengths, buffers, is_frame=True)


class DividedPickle:
    """The three sections of one pickle."""

    def __init__(self, pieces: Pieces, earlier: DividedPickle | None) -> None:
        """`earlier`: the last pickle of the same value, whose unchanged frames need no second pass."""
        old = earlier._divided_pieces if earlier else []
        self._divided_pieces: list[_DividedPiece] = []
        for position, piece in enumerate(pieces):
            is_unchanged = position < len(old) and old[position].piece == piece
            self._divided_pieces.append(old[position] if is_unchanged else _divide(piece))
        self.buffers: Final = b"".join(chain.from_iterable(divided.buffers for divided in self._divided_pieces))
        # A reused `_DividedPiece` still refers to the earlier pickle's memory. To free that memory, give each one the
        # new piece, and a single view of its share of `self.buffers`.
        view = memoryview(self.buffers)
        end = 0
        for divided, piece in zip(self._divided_pieces, pieces, strict=True):
            start = end
            end += len(piece) - len(divided.outline)
            divided.piece = piece
            divided.buffers = [view[start:end]]

    def is_worthwhile(self, margin: float) -> bool:
        """Whether the saved writes outweigh dividing and compressing. The first rule that applies decides:

        1. No, if the buffers are at most 10% of the frames (`BUFFER_SHARE_MIN`).
        2. No, if the frames have less than 40 bytes for each buffer (`BUFFER_DISTANCE_MIN`).
        3. Yes, if the buffers are in sum at least as large as the outline, and average 256 bytes (`TINY_BYTES`).
        4. Otherwise yes only if the outline compresses to at most 20% of the frames (`OUTLINE_SHARE_MAX`).

        Those numbers hold for a `margin` of 1. For a pickle that is stored divided, chunks.py passes 1.25, which moves
        each limit towards yes: 10% becomes 8%. So a pickle near a limit does not keep switching between divided and
        undivided.
        """
        frames = [frame for frame in self._divided_pieces if frame.is_frame]
        frame_bytes = sum(len(frame.piece) for frame in frames)
        buffer_bytes = len(self.buffers)
        buffer_count = sum(len(frame.lengths) // 2 - 1 for frame in frames)  # every pair but the last has a buffer
        outline_bytes = frame_bytes - buffer_bytes
        if buffer_bytes * margin <= BUFFER_SHARE_MIN * frame_bytes:
            return False
        if frame_bytes * margin < BUFFER_DISTANCE_MIN * buffer_count:
            return False
        if buffer_bytes * margin >= max(outline_bytes, TINY_BYTES * buffer_count):
            return True
        step = 1 + len(frames) // 8  # sample up to 8 frames
        sample = b"".join(frame.outline[-4096:] for frame in frames[::step])
        compressed_bytes = outline_bytes * len(zlib.compress(sample, 1)) / len(sample)
        return compressed_bytes <= OUTLINE_SHARE_MAX * margin * frame_bytes

    def outline(self) -> Iterator[tuple[bytes, bool]]:
        """Yields the outline's pieces, each with whether it consists of opcodes. The others are large buffers."""
        for is_frame, run in groupby(self._divided_pieces, lambda divided: divided.is_frame):
            if is_frame:
                yield b"".join(divided.outline for divided in run), True
            else:
                yield from ((divided.piece, False) for divided in run)

    def lengths(self) -> bytes:
        """Returns the third section, with 8 bytes for each length."""
        return b"".join(struct.pack(f"<{len(divided.lengths)}Q", *divided.lengths) for divided in self._divided_pieces)

    def pack_starts(self, stored: Collection[memoryview]) -> list[int]:
        """Returns the offsets in `buffers` at which the packs begin. `stored`: the packs of the last write. Wherever
        the bytes of a stored pack occur again, a pack begins, so that the stored pack need not be written again.

        For example, the stored packs are ABCD and EFGH, where each letter is a buffer of 10 kB. After A is removed, the
        packs are BCD and EFGH, and only BCD is written. Cutting by size alone would give BCDE and FGH, both new.

        A stored pack below `PACK_BYTES` is not looked for. So it merges with new neighbours, and packs stay large."""
        full = [pack[:PACK_BYTES] for pack in stored if len(pack) >= PACK_BYTES]
        prefixes = {bytes(pack[:_PREFIX_BYTES]) for pack in full}
        hashes = set(map(xxh3_64_intdigest, full))
        data = self.buffers
        view = memoryview(self.buffers)
        # `lengths` is [outline, buffer, outline, buffer, ..., outline, 0]. Take the buffers, without the final 0.
        buffer_lengths = chain.from_iterable(divided.lengths[1:-1:2] for divided in self._divided_pieces)
        bounds = [0, *accumulate(buffer_lengths)]  # where each buffer begins: only there may a pack begin
        starts: list[int] = []
        position = 0
        while position < len(bounds) and bounds[position] < len(data):
            at = bounds[position]
            is_known = data[at : at + _PREFIX_BYTES] in prefixes and xxh3_64_intdigest(view[at:][:PACK_BYTES]) in hashes
            if is_known or not starts or at - starts[-1] >= PACK_BYTES:
                starts.append(at)
            # No pack may begin inside a stored pack, so skip its buffers.
            position = bisect_left(bounds, at + PACK_BYTES, position) if is_known else position + 1
        return starts


def join_sections(outline: bytes, lengths: bytes, buffers: bytes) -> bytes:
    """Returns the pickle. Raises `ValueError` if the sections do not belong together."""
    if len(lengths) % struct.calcsize("<QQ") != 0:
        raise ValueError("the lengths are not in pairs")
    joined = bytearray()
    view = memoryview(buffers)
    outline_at = 0
    buffers_at = 0
    for outline_bytes, buffer_bytes in struct.iter_unpack("<QQ", lengths):
        joined += outline[outline_at : outline_at + outline_bytes]
        joined += view[buffers_at : buffers_at + buffer_bytes]
        outline_at += outline_bytes
        buffers_at += buffer_bytes
    if (outline_at, buffers_at) != (len(outline), len(buffers)):
        raise ValueError("the lengths do not add up")
    return bytes(joined)
