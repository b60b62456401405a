"""The reserve is disk space that a member allocates in advance, so that its log continues when the disk fills up.

Most tests use `FaultyFiles`, a simulated file system with a size limit.
"""

from __future__ import annotations

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raft_actors.errors import StorageFailed
from raft_actors.storage.files import Files, closed_after
from raft_actors.storage.wal import FileStorage
from tests.support.storage.faulty_files import PATH, FaultyFiles, nothing
from tests.support.storage.logs import GENESIS, GROUP, MEMBER, append, command, vote

DISK_BYTES = 1024 * 1024
RESERVE_BYTES = DISK_BYTES // 16


def opened(files: FaultyFiles) -> FileStorage:
    return FileStorage.open(PATH, group=GROUP, member_id=MEMBER, segment_bytes_max=5_000, files=files)


def on_a_full_disk() -> tuple[FaultyFiles, FileStorage]:
    files = FaultyFiles()
    files.limit(DISK_BYTES)
    storage = opened(files)
    storage.write_genesis(GENESIS)
    storage.write([vote(1)])
    storage.measure()
    files.fill()
    return files, storage


def test_writes_from_the_reserve_are_durable_until_it_is_used_up() -> None:
    files, storage = on_a_full_disk()
    acknowledged = []
    with pytest.raises(StorageFailed, match="No space left"):  # noqa: PT012
        for index in range(1, 100):
            storage.write([append(command(1, index, 3_000))])
            acknowledged.append(command(1, index, 3_000))
    assert len(acknowledged) * 3_000 > 0.85 * RESERVE_BYTES
    files.power_cut(nothing)
    files.foreign_bytes = 0
    assert list(opened(files).recovered.entries) == acknowledged


def test_a_sync_that_finds_the_disk_full_is_not_retried() -> None:
    files, storage = on_a_full_disk()
    files.foreign_bytes = 0
    files.fail_at, files.error = len(files.calls) + 1, errno.ENOSPC
    with pytest.raises(StorageFailed):
        storage.write([append(command(1, 1))])
    assert files.calls[-2:] == ["write", "sync"]


def test_the_next_process_starts_from_the_reserve_of_the_last() -> None:
    files, _ = on_a_full_disk()
    files.kill()
    usage = opened(files).measure()
    assert usage is not None
    assert usage.free_bytes > 0.9 * RESERVE_BYTES


def test_space_that_a_quota_forbids_does_not_count_as_free(monkeypatch: pytest.MonkeyPatch) -> None:
    def reject(descriptor: int, size: int) -> None:
        raise OSError(errno.EDQUOT, os.strerror(errno.EDQUOT))

    files = FaultyFiles()
    monkeypatch.setattr(files, "allocate", reject)
    usage = opened(files).measure()
    assert usage is not None
    assert usage.free_bytes == 0


@pytest.mark.linux("O_TMPFILE and posix_fallocate")
def test_a_real_reserve_occupies_the_disk_and_leaves_no_file(tmp_path: Path) -> None:
    path = tmp_path / "member"
    storage = FileStorage.open(
        str(path), group=GROUP, member_id=MEMBER, segment_bytes_max=5_000, allow_unsafe_data_dir=True
    )
    before = sorted(os.listdir(path))
    storage.measure()
    reserve = storage._directory.reserve
    assert reserve._descriptor is not None
    assert os.fstat(reserve._descriptor).st_blocks * 512 >= reserve.held_bytes > 0
    assert sorted(os.listdir(path)) == before
    storage.close()
    assert reserve._descriptor is None


@pytest.mark.parametrize(("free_gib", "is_deferred"), [(100, True), (1, False)])
def test_another_thread_frees_a_large_file_unless_the_disk_needs_its_space(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_gib: int, is_deferred: bool
) -> None:
    with (tmp_path / "sparse").open("wb") as file:
        file.truncate(2**30)
    deferred: list[int] = []
    monkeypatch.setattr("raft_actors.storage.files._close_in_background", deferred.append)
    monkeypatch.setattr(Files, "space", lambda *_: SimpleNamespace(free=free_gib * 2**30))
    with closed_after(Files(), os.open(tmp_path, os.O_RDONLY)) as directory:
        Files().unlink(directory, "sparse")
    for descriptor in deferred:
        os.close(descriptor)
    assert bool(deferred) == is_deferred
    assert not (tmp_path / "sparse").exists()
