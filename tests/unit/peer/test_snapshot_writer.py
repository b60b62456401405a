"""The snapshot writer executes file orders (store a slice, name the file, abandon it) on an in-memory disk.

One snapshot file is one *job*. Each order gets one result, and orders for a finished job do nothing.
"""

from __future__ import annotations

import pytest

from raft_actors.core.entries import SnapshotMeta
from raft_actors.core.types import EntryId, LogIndex, MemberId
from raft_actors.peer.snapshots.files import (
    AbandonSnapshot,
    FileOrderResult,
    FileStep,
    NameSnapshot,
    SnapshotFileWriter,
    StoreSlice,
)
from raft_actors.protocol.entries import CHUNK_BYTES_MAX
from raft_actors.protocol.slices import Slice, describe
from raft_actors.simulation.member.memory_storage import MemoryDisk, MemoryStorage
from tests.support.core.builders import snapshot
from tests.support.storage.disks import GROUP, directory_id
from tests.unit.peer.node import genesis


class Bench:
    """A snapshot writer on an in-memory disk."""

    def __init__(self) -> None:
        self.disk = MemoryDisk(directory_id=directory_id(1))
        storage = MemoryStorage.open(self.disk, group=GROUP, member_id=MemberId(1))
        storage.write_genesis(genesis())
        self.writer = SnapshotFileWriter(storage)
        self.offset = 0

    def store(
        self, data: bytes, *, job: int = 1, index: int = 5, ends: bool = False, says: Slice | None = None
    ) -> FileOrderResult:
        """Stores the next slice of a job."""
        meta = snapshot(1, index)
        slice_ = says or describe(meta.last, self.offset, data, ends=ends)
        self.offset = slice_.end_offset
        return self.writer.do(StoreSlice(job=job, meta=meta, slice_=slice_, data=memoryview(data)))

    def name(self, job: int = 1) -> FileOrderResult:
        return self.writer.do(NameSnapshot(job=job))

    def abandon(self, job: int = 1) -> FileOrderResult:
        return self.writer.do(AbandonSnapshot(job=job))

    @property
    def files(self) -> dict[int, bytes]:
        return {index: b"".join(each.chunks()) for index, each in self.disk.snapshots.items()}

    def meta(self, index: int) -> SnapshotMeta:
        return self.disk.snapshots[LogIndex(index)].meta


def done(step: FileStep, *, job: int = 1, why: str = "") -> FileOrderResult:
    return FileOrderResult(job=job, step=step, why=why)


class TestOneJob:
    def test_the_file_appears_with_all_slices_when_it_is_named(self) -> None:
        bench = Bench()
        assert [bench.store(data) for data in (b"one ", b"two ", b"three")] == [done(FileStep.WRITTEN)] * 3
        assert bench.files == {}
        assert bench.name() == done(FileStep.NAMED)
        assert bench.files == {5: b"one two three"}
        assert bench.meta(5) == snapshot(1, 5)

    def test_a_large_slice_is_written_in_fragments(self) -> None:
        bench = Bench()
        data = bytes(CHUNK_BYTES_MAX + 1)
        bench.store(data)
        bench.name()
        assert bench.files == {5: data}

    def test_an_empty_slice_at_the_end_adds_nothing(self) -> None:
        bench = Bench()
        bench.store(b"all")
        assert bench.store(b"", ends=True) == done(FileStep.WRITTEN)
        bench.name()
        assert bench.files == {5: b"all"}

    @pytest.mark.parametrize("begun", [True, False])
    def test_an_abandoned_job_leaves_no_file(self, begun: bool) -> None:
        bench = Bench()
        if begun:
            bench.store(b"one")
        assert bench.abandon() == done(FileStep.ENDED)
        assert bench.store(b"two") == done(FileStep.ENDED), "also where its first slice comes behind the end"
        assert bench.name() == done(FileStep.ENDED)
        assert bench.files == {}

    def test_a_job_without_slices_cannot_be_named(self) -> None:
        assert Bench().name() == done(FileStep.ENDED)

    def test_orders_after_naming_do_nothing(self) -> None:
        bench = Bench()
        bench.store(b"one")
        bench.name()
        assert [bench.name(), bench.store(b"two")] == [done(FileStep.ENDED)] * 2
        assert bench.files == {5: b"one"}


class TestTheNextJob:
    def test_a_job_begins_with_its_first_slice(self) -> None:
        bench = Bench()
        bench.store(b"one", ends=True)
        bench.name()
        assert bench.store(b"two", job=2, index=9) == done(FileStep.WRITTEN, job=2)
        assert bench.name(2) == done(FileStep.NAMED, job=2)
        assert bench.files == {5: b"one", 9: b"two"}

    def test_orders_of_the_previous_job_do_not_affect_the_next(self) -> None:
        bench = Bench()
        bench.abandon()
        bench.store(b"two", job=2, index=9)
        assert bench.store(b"one") == done(FileStep.ENDED)
        assert bench.name() == done(FileStep.ENDED)
        bench.name(2)
        assert bench.files == {9: b"two"}

    def test_a_new_job_ends_the_previous_one(self) -> None:
        bench = Bench()
        bench.store(b"one")
        bench.store(b"two", job=2)
        assert bench.name() == done(FileStep.ENDED)
        bench.name(2)
        assert bench.files == {5: b"two"}


class TestFailures:
    """A failure ends the job with a reason and leaves no file. The next job is unaffected."""

    @pytest.mark.parametrize("at", ["beginning", "writing", "naming"])
    def test_a_disk_error_ends_the_job(self, at: str) -> None:
        bench = Bench()
        if at != "beginning":
            bench.store(b"one")
        bench.disk.broken = True
        ended = bench.name() if at == "naming" else bench.store(b"two")
        assert (ended.job, ended.step) == (1, FileStep.ENDED)
        assert ended.why.startswith("the disk is broken")
        bench.disk.broken = False
        assert bench.store(b"three") == done(FileStep.ENDED)
        assert bench.name() == done(FileStep.ENDED)
        assert bench.store(b"four", job=2) == done(FileStep.WRITTEN, job=2)

    def test_a_checksum_mismatch_ends_the_job(self) -> None:
        """A slice that was damaged in transit must not become a file."""
        bench = Bench()
        bench.store(b"one")
        ended = bench.store(b"twi", says=describe(EntryId(1, 5), 3, b"two", ends=True))
        assert (ended.step, ended.why) == (
            FileStep.ENDED,
            "the snapshot slice at offset 3 does not match its checksum: retry the transfer, "
            "and check the sender's hardware if this repeats",
        )
        assert bench.name() == done(FileStep.ENDED)
        assert bench.files == {}


def test_abandon_ends_the_current_job_and_is_idempotent() -> None:
    bench = Bench()
    bench.store(b"one")
    for _ in range(2):
        bench.writer.abandon()
    assert bench.name() == done(FileStep.ENDED)
