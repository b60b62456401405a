"""`SnapshotSliceReader` serves slices of a peer's snapshot files, and keeps one open file for each requester.

The files are fakes that count opens and reads. Each holds the bytes `STATE`.
"""

from __future__ import annotations

import random
from collections.abc import Iterator

import pytest

from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.types import DirectoryId, LogIndex, Term
from raft_actors.errors import SnapshotDamaged, SnapshotGone
from raft_actors.peer.snapshots.files import IDLE_MS_MAX, READERS_MAX, SnapshotSliceReader
from raft_actors.protocol.slices import INLINE_BYTES_MAX, Slice, SliceRequest, checked
from tests.support.core.builders import CLUSTER_ID, directory, snapshot

STATE = random.Random(7).randbytes(200)
FRAGMENT_BYTES = 30


class Source:
    """An open snapshot file. If `damaged`, reading its third fragment raises."""

    def __init__(self, files: Files, meta: SnapshotMeta, *, damaged: bool) -> None:
        self._files = files
        self.meta = meta
        self._damaged = damaged

    def chunks(self) -> Iterator[bytes]:
        for at in range(0, len(STATE), FRAGMENT_BYTES):
            if self._damaged and at == 2 * FRAGMENT_BYTES:
                raise SnapshotDamaged("its third fragment is damaged", file="")
            self._files.fragments_read += 1
            yield STATE[at : at + FRAGMENT_BYTES]

    def close(self) -> None:
        self._files.open_count -= 1
        assert self._files.open_count >= 0, "closed twice"


class Files:
    """A fake disk with snapshots at indexes 8 and 12, a manual clock, and counts of open files."""

    def __init__(self) -> None:
        self.metas = {8: snapshot(1, 8), 12: snapshot(2, 12)}
        self.open_count = self.opened_count = self.fragments_read = self.at_ms = 0
        self.damaged = False

    def now_ms(self) -> int:
        return self.at_ms

    def open(self, index: LogIndex) -> Source:
        if index not in self.metas:
            raise SnapshotGone("a newer snapshot replaced it", file="")
        self.open_count, self.opened_count = self.open_count + 1, self.opened_count + 1
        return Source(self, self.metas[index], damaged=self.damaged)


def slice_request(
    offset: int, *, asker: DirectoryId | None = None, index: int = 8, term: int = 1, by_reference: bool = True
) -> SliceRequest:
    return SliceRequest(
        cluster_id=CLUSTER_ID,
        asker=asker or directory(3),
        term=Term(term),
        index=LogIndex(index),
        offset=offset,
        bytes_max=0,  # unused: `read` takes the size as an argument
        by_reference=by_reference,
    )


class SliceReader(SnapshotSliceReader):
    """The reader under test, with its fake files and helpers that assert a successful read."""

    def __init__(self) -> None:
        self.files = Files()
        super().__init__(self.files.open, self.files.now_ms)

    def slice(self, offset: int, bytes_max: int, *, asker: DirectoryId | None = None) -> tuple[Slice, bytes]:
        found = self.read(slice_request(offset, asker=asker), bytes_max)
        assert found is not None
        assert found[0].offset == offset
        return found

    def all_from(self, offset: int, bytes_max: int, *, asker: DirectoryId | None = None) -> bytes:
        """Reads from `offset` to the end, slice by slice."""
        read, ends = b"", False
        while not ends:
            slice_, data = self.slice(offset + len(read), bytes_max, asker=asker)
            read += b"".join(checked(slice_, memoryview(data)))
            ends = slice_.ends
        return read


class TestReading:
    @pytest.mark.parametrize("bytes_max", [1, 29, 30, 64, 199, 200, 201])
    def test_the_slices_add_up_to_the_file(self, bytes_max: int) -> None:
        reader = SliceReader()
        assert reader.all_from(0, bytes_max) == STATE
        assert (reader.files.opened_count, reader.files.fragments_read) == (1, 7), (
            "read once, from one end to the other"
        )

    def test_each_slice_says_of_which_snapshot_it_is(self) -> None:
        assert SliceReader().slice(0, 50)[0].last == snapshot(1, 8).last

    def test_readers_do_not_disturb_each_other(self) -> None:
        reader, read = SliceReader(), {directory(n): b"" for n in range(3)}
        for round_ in range(200):
            for turn, asker in enumerate(read):
                if round_ % (turn + 1) == 0 and len(read[asker]) < len(STATE):
                    read[asker] += reader.slice(len(read[asker]), 10 + turn, asker=asker)[1]
        assert set(read.values()) == {STATE}
        assert reader.files.opened_count == 3

    def test_a_repeated_request_is_answered_without_reading_the_file(self) -> None:
        reader = SliceReader()
        reader.slice(0, 60)
        first, fragments = reader.slice(60, 60), reader.files.fragments_read
        assert reader.slice(60, 60) == first
        assert (reader.files.fragments_read, reader.files.opened_count) == (fragments, 1)

    def test_a_slice_can_be_requested_again_in_smaller_parts(self) -> None:
        """If the object store is full, the same bytes are sent inline, with a lower size limit."""
        reader = SliceReader()
        reader.slice(0, 60)
        parts = [reader.slice(offset, 25)[1] for offset in (0, 25, 50)]
        assert b"".join(parts) == STATE[:60]
        assert reader.all_from(60, 25) == STATE[60:]
        assert reader.files.opened_count == 1

    @pytest.mark.parametrize("offset", [1, 30, 59, 61, 199, 200])
    def test_a_requester_can_continue_at_any_offset(self, offset: int) -> None:
        """The requester may have begun before this peer restarted, or may go back to an earlier slice."""
        reader = SliceReader()
        assert reader.all_from(offset, 60) == STATE[offset:]
        reader = SliceReader()
        reader.all_from(0, 60)
        assert reader.all_from(offset, 60) == STATE[offset:]
        assert reader.files.open_count == 0, "a fully read file must be closed"

    @pytest.mark.parametrize("offset", [201, 10**12])
    def test_an_offset_past_the_end_returns_none(self, offset: int) -> None:
        assert SliceReader().read(slice_request(offset), 60) is None

    def test_an_inline_slice_equals_a_slice_by_reference(self) -> None:
        assert len(STATE) < INLINE_BYTES_MAX
        assert SliceReader().read(slice_request(0, by_reference=False), INLINE_BYTES_MAX) == SliceReader().slice(0, 500)


class TestWhichSnapshot:
    def test_a_missing_snapshot_returns_none(self) -> None:
        assert SliceReader().read(slice_request(0, index=7), 60) is None

    def test_a_snapshot_with_another_term_returns_none(self) -> None:
        """The same index does not imply the same content."""
        reader = SliceReader()
        assert reader.read(slice_request(0, term=2), 60) is None
        assert reader.files.open_count == 0
        reader.slice(0, 60)
        assert reader.read(slice_request(60, term=2), 60) is None
        assert reader.files.open_count == 0

    def test_a_requester_can_switch_to_another_snapshot(self) -> None:
        reader = SliceReader()
        reader.slice(0, 60)
        found = reader.read(slice_request(60, index=12, term=2), 60)
        assert found is not None
        assert (found[0].last, found[0].offset, found[1]) == (snapshot(2, 12).last, 60, STATE[60:120])
        assert reader.files.open_count == 1

    def test_a_file_that_is_removed_is_read_to_its_end(self) -> None:
        """An open file survives its deletion."""
        reader = SliceReader()
        reader.slice(0, 60)
        del reader.files.metas[8]
        assert reader.all_from(60, 60) == STATE[60:]
        assert reader.read(slice_request(0, asker=directory(4)), 60) is None


class TestADamagedFile:
    """The peer will stop. Until then, the damage must not look like the end of the file."""

    @pytest.mark.parametrize("begun", [True, False])
    def test_every_read_of_the_damage_raises(self, begun: bool) -> None:
        reader = SliceReader()
        reader.files.damaged = True
        if begun:
            assert not reader.slice(0, 60)[0].ends
        for offset in (60, 60, 0, 0, 90):
            with pytest.raises(SnapshotDamaged):
                reader.read(slice_request(offset), 500)
        assert reader.files.open_count == 0


class TestHowManyAreOpen:
    def test_the_least_recently_used_file_is_closed_and_reopened_on_demand(self) -> None:
        reader = SliceReader()
        for number in range(READERS_MAX):
            reader.slice(0, 60, asker=directory(number))
        reader.slice(60, 60, asker=directory(0))
        reader.slice(0, 60, asker=directory(READERS_MAX))
        assert reader.files.open_count == READERS_MAX
        assert reader.files.opened_count == READERS_MAX + 1
        assert reader.all_from(120, 60, asker=directory(0)) == STATE[120:]
        assert reader.files.opened_count == READERS_MAX + 1
        assert reader.all_from(60, 60, asker=directory(1)) == STATE[60:]
        assert reader.files.opened_count == READERS_MAX + 2

    def test_an_idle_requesters_file_is_closed(self) -> None:
        reader = SliceReader()
        reader.slice(0, 60, asker=directory(1))
        reader.slice(0, 60, asker=directory(2))
        reader.files.at_ms = IDLE_MS_MAX - 1
        reader.sweep()
        assert reader.files.open_count == 2
        reader.slice(60, 60, asker=directory(2))
        reader.files.at_ms = IDLE_MS_MAX
        reader.sweep()
        assert reader.files.open_count == 1
        reader.slice(120, 60, asker=directory(2))
        assert reader.files.opened_count == 2

    def test_a_closed_reader_has_no_open_file_and_returns_none(self) -> None:
        reader = SliceReader()
        reader.slice(0, 60)
        reader.close(1.0)
        assert reader.files.open_count == 0
        assert reader.read(slice_request(60), 60) is None
        assert reader.files.opened_count == 1
        reader.close(1.0)
