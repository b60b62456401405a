"""Another program changes a file of an open `FileStorage` on a full disk. Memory keeps the data until it is written."""

from __future__ import annotations

import errno
from collections.abc import Callable

import pytest

from raft_actors.errors import LogDamaged, StorageFailed
from raft_actors.storage import lost_files
from raft_actors.storage.lost_files import Loss
from raft_actors.storage.wal import FileStorage
from tests.support.storage.faulty_files import PATH, FaultyFiles, nothing
from tests.support.storage.logs import append, command, take_snapshot
from tests.support.storage.running_logs import FIRST, loss_of, open_log, with_entries

ENTRIES = 30
CHANGES: dict[str, Callable[[FaultyFiles], object]] = {
    "log renamed": lambda files: files.rename(0, FIRST, "kept"),
    "log truncated": lambda files: files.cached_names[FIRST].cache.clear(),
    "IDENTITY deleted": lambda files: files.unlink(0, "IDENTITY"),
}


@pytest.fixture(autouse=True)
def no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_files, "REWRITE_DELAY_S", 0)


@pytest.fixture
def files() -> FaultyFiles:
    files = FaultyFiles()
    files.limit(1 << 30)
    return files


def running(files: FaultyFiles, segment_bytes: int = 1 << 20) -> FileStorage:
    """The storage has no reserve."""
    storage = with_entries(open_log(PATH, files, segment_bytes), ENTRIES)
    assert storage.check_files() is None
    return storage


def free_at_third_wait(storage: FileStorage, files: FaultyFiles) -> list[Loss]:
    waits = []

    def wait_for_space(loss: Loss) -> bool:
        waits.append(loss)
        if len(waits) == 3:
            files.foreign_bytes = 0
        return True

    storage.wait_for_space = wait_for_space
    return waits


def last_after_a_power_cut(files: FaultyFiles) -> int:
    files.power_cut(nothing)
    files.foreign_bytes = 0
    return open_log(PATH, files).recovered.last.index


@pytest.mark.parametrize("is_noticed_by_a_write", [False, True])
def test_a_deleted_log_file_is_written_again_in_its_own_space(files: FaultyFiles, is_noticed_by_a_write: bool) -> None:
    storage = running(files)
    files.fill()
    files.unlink(0, FIRST)
    if is_noticed_by_a_write:
        with pytest.raises(StorageFailed, match="No space left"):
            storage.write([append(command(1, ENTRIES + 1))])
    else:
        assert storage.check_files() is None
    assert last_after_a_power_cut(files) == ENTRIES


@pytest.mark.parametrize("change", CHANGES)
def test_an_idle_storage_names_the_loss_until_it_has_space(files: FaultyFiles, change: str) -> None:
    storage = running(files)
    CHANGES[change](files)
    files.fill()
    for _ in range(2):
        assert loss_of(storage).startswith("its disk has no space")
        assert (FIRST if "log" in change else "IDENTITY") in loss_of(storage)
    files.foreign_bytes = 0
    assert storage.check_files() is None
    assert last_after_a_power_cut(files) == ENTRIES


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("free_bytes", [0, 10])
@pytest.mark.parametrize("is_noticed", [False, True])
def test_a_write_returns_once_the_lost_file_is_durable(
    files: FaultyFiles, change: str, free_bytes: int, is_noticed: bool
) -> None:
    storage = running(files)
    CHANGES[change](files)
    files.fill()
    files.foreign_bytes -= free_bytes
    if is_noticed:
        loss_of(storage)
    waits = free_at_third_wait(storage, files)
    storage.write([append(command(1, ENTRIES + 1))])
    assert (len(waits), last_after_a_power_cut(files)) == (3, ENTRIES + 1)


@pytest.mark.parametrize("segment_bytes", [1, 1 << 20], ids=["new segment", "same segment"])
def test_a_write_outlasts_a_full_disk_while_the_snapshot_is_lost(files: FaultyFiles, segment_bytes: int) -> None:
    storage = running(files, segment_bytes)
    take_snapshot(storage, 1, 3)
    files.unlink(0, next(name for name in files.cached_names if name.endswith(".snap")))
    files.fill()
    files.foreign_bytes -= 10
    waits = free_at_third_wait(storage, files)
    storage.write([append(command(1, ENTRIES + 1))])
    assert ["its snapshot of index 3" in each.why for each in waits] == [True] * 3
    assert last_after_a_power_cut(files) == ENTRIES + 1


def test_without_a_loss_a_full_disk_fails_the_write_at_once(files: FaultyFiles) -> None:
    storage = running(files)
    files.fill()
    files.foreign_bytes -= 10
    waits = free_at_third_wait(storage, files)
    with pytest.raises(StorageFailed, match="No space left"):
        storage.write([append(command(1, ENTRIES + 1))])
    assert (waits, last_after_a_power_cut(files)) == ([], ENTRIES)


def test_a_crash_before_the_log_is_written_is_damage_until_its_advice_is_followed(files: FaultyFiles) -> None:
    storage = running(files)
    files.rename(0, FIRST, "kept")
    files.fill()
    loss_of(storage)
    with pytest.raises(LogDamaged, match=r"put back a complete copy of the file, and delete .*/LOG_LOST"):
        last_after_a_power_cut(files)
    files.rename(0, "kept", FIRST)
    files.unlink(0, "LOG_LOST")
    assert open_log(PATH, files).recovered.last.index == ENTRIES


def test_a_failed_sync_of_the_new_name_is_not_repeated(files: FaultyFiles) -> None:
    storage = running(files)
    files.unlink(0, FIRST)
    files.error = errno.ENOSPC
    files.watch = lambda call: call == "sync directory" and setattr(files, "fail_at", len(files.calls))
    with pytest.raises(LogDamaged):
        storage.check_files()
