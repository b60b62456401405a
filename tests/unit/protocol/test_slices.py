"""`StateSlicer` cuts a state machine's snapshot, a stream of fragments, into checksummed slices for transfer."""

from __future__ import annotations

import itertools
import random
from collections.abc import Iterator
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.protocol import slices
from raft_actors.protocol.codec import Malformed
from raft_actors.protocol.entries import CHUNK_BYTES_MAX
from raft_actors.protocol.slices import (
    INLINE_BYTES_MAX,
    SLICE,
    STEP_BYTES,
    STEP_FRAGMENTS,
    Slice,
    StateSlicer,
    checked,
    describe,
)

LAST = EntryId(Term(2), LogIndex(7))


def slicer_of(*fragments: bytes) -> StateSlicer:
    return StateSlicer(LAST, iter(fragments))


def received_bytes(slice_: Slice, data: bytes) -> bytes:
    """Encodes, decodes and verifies a slice as its receiver would, and returns its bytes."""
    travelled = SLICE.decode(SLICE.encode(slice_))
    return b"".join(checked(travelled, memoryview(data)))


def rest_of(slicer: StateSlicer, bytes_max: int) -> Iterator[tuple[Slice, bytes]]:
    """Every slice from here on."""
    ends = False
    while not ends:
        slice_, data = slicer.read(bytes_max)
        yield slice_, data
        ends = slice_.ends


FRAGMENTS = st.lists(st.binary(max_size=40), max_size=12)
SIZES = st.integers(min_value=1, max_value=60)


class TestAWholeState:
    @pytest.mark.long
    @given(fragments=FRAGMENTS, bytes_max=SIZES)
    def test_slices_of_any_size_add_up_to_the_state(self, fragments: list[bytes], bytes_max: int) -> None:
        given_slices = list(rest_of(slicer_of(*fragments), bytes_max))
        assert b"".join(received_bytes(*each) for each in given_slices) == b"".join(fragments)
        offset = 0
        for slice_, data in given_slices:
            assert (slice_.last, slice_.offset, slice_.size) == (LAST, offset, len(data))
            assert len(data) <= bytes_max
            offset = slice_.end_offset
        assert [slice_.ends for slice_, _ in given_slices] == [False] * (len(given_slices) - 1) + [True]

    @given(fragments=FRAGMENTS, bytes_max=SIZES, seed=st.integers(0, 99))
    def test_slices_add_up_when_lost_ones_are_repeated_in_smaller_parts(
        self, fragments: list[bytes], bytes_max: int, seed: int
    ) -> None:
        """The receiver asks for its current offset, which may lie within the last slice."""
        slicer, received, ends, rng = slicer_of(*fragments), b"", False, random.Random(seed)
        while not ends:
            found = slicer.again(len(received), rng.randrange(1, 60)) or slicer.read(bytes_max)
            assert found[0].offset == len(received)
            if rng.random() < 0.5:  # else it is lost
                received += received_bytes(*found)
                ends = found[0].ends
        assert received == b"".join(fragments)

    def test_an_empty_state_is_one_empty_slice(self) -> None:
        slice_, data = slicer_of().read(10)
        assert (data, slice_.offset, slice_.size, slice_.checksums, slice_.ends) == (b"", 0, 0, (), True)

    def test_a_large_slice_has_a_checksum_for_each_4_mib(self) -> None:
        data = random.Random(1).randbytes(2 * CHUNK_BYTES_MAX + 5)
        slice_ = describe(LAST, 0, data, ends=True)
        assert [len(fragment) for fragment in checked(slice_, memoryview(data))] == [
            CHUNK_BYTES_MAX,
            CHUNK_BYTES_MAX,
            5,
        ]


class TestRepeatingASlice:
    @pytest.mark.parametrize("offset", range(10, 20))
    @pytest.mark.parametrize("bytes_max", [1, 3, 10, 99])
    def test_any_part_of_the_last_slice_can_be_repeated(self, offset: int, bytes_max: int) -> None:
        slicer = slicer_of(bytes(range(30)))
        slicer.read(10), slicer.read(10)
        found = slicer.again(offset, bytes_max)
        assert found is not None
        assert received_bytes(*found) == bytes(range(offset, min(offset + bytes_max, 20)))
        assert (found[0].offset, found[0].last, found[0].ends) == (offset, LAST, False)
        assert slicer.offset == 20, "the next one is where it was"

    @pytest.mark.parametrize("offset", [0, 9, 20, 21])
    def test_an_offset_outside_the_last_slice_returns_none(self, offset: int) -> None:
        slicer = slicer_of(bytes(range(30)))
        assert slicer.again(0, 10) is None, "nothing was given yet"
        slicer.read(10), slicer.read(10)
        assert slicer.again(offset, 10) is None

    def test_only_the_final_part_is_marked_as_the_end(self) -> None:
        slicer = slicer_of(bytes(10))
        assert slicer.read(99)[0].ends
        parts = [slicer.again(offset, 4) for offset in (0, 4, 8)]
        assert [part[0].ends for part in parts if part is not None] == [False, False, True]

    def test_an_empty_final_slice_can_be_repeated(self) -> None:
        """If the last fragment fills a slice exactly, only the next slice reveals the end."""
        slicer = slicer_of(bytes(10), b"")
        assert not slicer.read(10)[0].ends
        last = slicer.read(10)
        assert (last[0].offset, last[0].size, last[0].ends) == (10, 0, True)
        assert slicer.again(10, 5) == last

    def test_the_state_continues_after_a_lost_slice_is_repeated_inline(self) -> None:
        state = random.Random(3).randbytes(5 * INLINE_BYTES_MAX)
        slicer, received = slicer_of(state), b""
        slicer.read(2 * INLINE_BYTES_MAX + 100)
        while (found := slicer.again(len(received), INLINE_BYTES_MAX)) is not None:
            assert len(found[1]) <= INLINE_BYTES_MAX
            received += received_bytes(*found)
        assert len(received) == slicer.offset
        received += b"".join(received_bytes(*each) for each in rest_of(slicer, INLINE_BYTES_MAX))
        assert received == state


class TestShortSteps:
    """`gather` works in short steps, so that the event loop can serve clients in between."""

    def test_a_step_takes_a_bounded_number_of_fragments(self) -> None:
        taken = itertools.count()
        slicer = StateSlicer(LAST, (b"%d" % next(taken) for _ in range(2 * STEP_FRAGMENTS + 1)))
        assert not slicer.gather(10**9)
        assert next(taken) == STEP_FRAGMENTS

    def test_a_step_takes_a_bounded_number_of_bytes(self) -> None:
        half = bytes(STEP_BYTES // 2)
        slicer = slicer_of(half, half, half, half, half)
        assert [slicer.gather(10**9) for _ in range(3)] == [False, False, True]

    def test_a_slice_is_not_gathered_beyond_its_size(self) -> None:
        fragments = iter([b"x"] * 100)
        slicer = StateSlicer(LAST, fragments)
        assert slicer.gather(10)
        assert len(list(fragments)) == 90

    def test_an_exception_from_the_machine_propagates(self) -> None:
        def failing() -> Iterator[bytes]:
            yield b"x"
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            StateSlicer(LAST, failing()).read(10)


class TestWhatArrivesDamaged:
    """The receiver detects damage before it uses the bytes."""

    DATA = bytes(range(100))

    @pytest.fixture(autouse=True)
    def _small_chunks(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(slices, "CHUNK_BYTES_MAX", 40)

    @pytest.mark.parametrize("bit", [0, 39 * 8 + 7, 40 * 8, 99 * 8 + 3])
    def test_a_flipped_bit_is_malformed(self, bit: int) -> None:
        data = bytearray(self.DATA)
        data[bit // 8] ^= 1 << bit % 8
        with pytest.raises(Malformed, match="does not match its checksum"):
            received_bytes(describe(LAST, 5, self.DATA, ends=True), bytes(data))

    def test_chunks_before_the_damage_are_returned(self) -> None:
        fragments = checked(describe(LAST, 0, self.DATA, ends=True), memoryview(self.DATA[:-1] + b"!"))
        assert [bytes(next(fragments)), bytes(next(fragments))] == [self.DATA[:40], self.DATA[40:80]]
        with pytest.raises(Malformed):
            next(fragments)

    @pytest.mark.parametrize("data", [DATA[:-1], DATA + b"!", b""])
    def test_a_wrong_size_is_malformed(self, data: bytes) -> None:
        with pytest.raises(Malformed, match="for a snapshot slice of 100 bytes"):
            received_bytes(describe(LAST, 0, self.DATA, ends=True), data)

    @pytest.mark.parametrize("count", [0, 2, 4])
    def test_a_wrong_number_of_checksums_is_malformed(self, count: int) -> None:
        slice_ = describe(LAST, 0, self.DATA, ends=True)
        slice_ = replace(slice_, checksums=(*slice_.checksums, 0)[:count])
        with pytest.raises(Malformed, match=f"and {count} checksums"):
            received_bytes(slice_, self.DATA)
