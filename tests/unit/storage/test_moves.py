"""Another program moves the directory of an open `FileStorage`. Its path keeps every write, and no copy is opened."""

from __future__ import annotations

import errno
import shutil
import subprocess
import sys
from contextlib import closing, suppress
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

from raft_actors.core.types import LogIndex
from raft_actors.errors import DirectoryLocked, LogDamaged, SnapshotFailed, StorageError
from raft_actors.storage import lost_files
from raft_actors.storage.inspection import delete_directory, inspect_directory
from raft_actors.storage.wal import FileStorage
from tests.support.cluster.world import REPOSITORY
from tests.support.mounts import require_mount_namespace
from tests.support.storage.logs import GROUP, MEMBER, append, command, meta, take_snapshot
from tests.support.storage.running_logs import (
    HookedFiles,
    WatchedFiles,
    after_a_crash,
    at_call,
    loss_of,
    open_log,
    with_entries,
)


@pytest.fixture(autouse=True)
def no_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_files, "REWRITE_DELAY_S", 0)


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "root" / "store" / "0"


def running(place: Path, files: HookedFiles | None = None) -> closing[FileStorage]:
    """A start needs a snapshot and several segments to find these five entries."""
    storage = with_entries(open_log(place, files, segment_bytes=1), 5)
    take_snapshot(storage, 1, 2)
    storage.compact(LogIndex(2))
    assert storage.check_files() is None
    return closing(storage)


def rename(place: Path, levels: int = 0) -> Path:
    """Renames the directory, or its ancestor so many levels up. Returns where the directory is then."""
    folder = (place, *place.parents)[levels]
    return folder.rename(folder.with_name("moved")) / place.relative_to(folder)


def copy_and_delete(place: Path) -> Path:
    """What `mv` does between two file systems."""
    moved = shutil.copytree(place, place.parents[2] / "other disk")
    shutil.rmtree(place.parent)
    return moved


def require_outdated(path: Path) -> None:
    for opening in (open_log, lambda path: inspect_directory(str(path), group=GROUP, member_id=MEMBER)):
        with pytest.raises(StorageError, match="is outdated"):
            opening(path)


@pytest.mark.parametrize("levels", [0, 1, 2], ids=["member", "store", "root"])
@pytest.mark.parametrize("noticed_by", ["write", "check", "close"])
def test_a_renamed_directory_is_complete_at_its_path_at_once(place: Path, levels: int, noticed_by: str) -> None:
    with running(place) as storage:
        moved = rename(place, levels)
        if noticed_by == "write":
            storage.write([append(command(1, 6))])
        elif noticed_by == "check":
            storage.check_files()
            with pytest.raises(DirectoryLocked):
                open_log(place)
        else:
            storage.close()
        found = after_a_crash(place)
        require_outdated(moved)
    assert (found.snapshot, found.last.index) == (meta(1, 2), 6 if noticed_by == "write" else 5)
    assert found.incarnation.directory_id == storage.recovered.incarnation.directory_id


def test_after_the_snapshot_that_it_asks_for_the_directory_shares_no_file_with_the_moved_copy(place: Path) -> None:
    with running(place) as storage:
        take_snapshot(storage, 1, 3)
        moved = rename(place)
        storage.write([append(command(1, 6))])
        loss = storage.check_files()
        assert loss is not None
        take_snapshot(storage, 1, loss.snapshot_index)
        assert storage.check_files() is None
    assert {file.stat().st_nlink for file in place.iterdir()} == {1}
    for file in moved.iterdir():
        file.write_bytes(b"shredded")
    assert after_a_crash(place).last.index == 6


def test_a_renamed_copy_stays_outdated_anywhere_until_its_advice_is_followed(place: Path) -> None:
    with running(place) as storage:
        moved = rename(place)
        storage.check_files()
        storage.write([append(command(1, 6))])
    shutil.rmtree(place)
    require_outdated(moved.rename(place))
    assert delete_directory(str(shutil.copytree(place, moved)), group=GROUP, member_id=MEMBER)
    (place / "LOCATION").unlink()
    assert after_a_crash(place).last.index == 5


def test_a_copy_on_another_file_system_is_outdated_too(place: Path) -> None:
    with running(place) as storage:
        moved = copy_and_delete(place)
        storage.write([append(command(1, 6))])
        take_snapshot(storage, 1, 6)
        assert storage.check_files() is None
    require_outdated(moved)
    with closing(open_log(place)) as storage:
        assert (storage.check_files(), storage.recovered.last.index) == (None, 6)
    require_outdated(moved)


def test_a_stopped_directory_can_be_moved_or_copied_even_if_it_was_made_again(place: Path) -> None:
    with running(place):
        rename(place)
    for path in (shutil.copytree(place, place.with_name("copy")), place.rename(place.with_name("new"))):
        with closing(open_log(path)) as storage:
            assert (storage.check_files(), storage.recovered.last.index) == (None, 5)


@pytest.mark.parametrize("move", [rename, copy_and_delete])
def test_a_copy_that_is_moved_back_over_its_running_successor_is_quarantined(place: Path, move: Mock) -> None:
    with running(place) as storage:
        moved = move(place)
        storage.write([append(command(1, 6))])
        shutil.rmtree(place)
        moved.rename(place)
        storage.write([append(command(1, 7))])
        take_snapshot(storage, 1, 7)
        assert storage.check_files() is None
        assert after_a_crash(place).last.index == 7
    require_outdated(*place.parent.glob("0.aside-*"))


def test_a_directory_that_is_moved_back_before_the_member_acts_stays_in_use(
    place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with running(place) as storage:
        moved = rename(place)
        monkeypatch.setattr(lost_files.time, "sleep", lambda _: moved.rename(place))
        storage.write([append(command(1, 6))])
        assert after_a_crash(place).last.index == 6


def test_a_snapshot_that_is_being_written_can_be_repeated(place: Path) -> None:
    with running(place) as storage:
        sink = storage.begin_snapshot(meta(1, 4))
        rename(place)
        storage.write([append(command(1, 6))])
        with pytest.raises(SnapshotFailed):
            sink.commit()
        take_snapshot(storage, 1, 4)
        assert after_a_crash(place).snapshot == meta(1, 4)


def test_a_snapshot_makes_up_for_files_that_cannot_be_linked(place: Path) -> None:
    files = HookedFiles()
    with running(place, files) as storage:
        files.link = Mock(side_effect=OSError(errno.EXDEV, "another project quota"))
        rename(place)
        assert "its snapshot" in loss_of(storage)
        take_snapshot(storage, 1, 5)
        assert storage.check_files() is None


@pytest.mark.long
def test_a_rename_at_any_call_fails_no_write(tmp_path: Path) -> None:
    for step in count():
        files, place = WatchedFiles(), tmp_path / str(step) / "store" / "0"
        with running(place, files) as storage:
            action = Mock(side_effect=lambda: rename(place, 1))  # noqa: B023
            files.before_call = at_call(step, action)
            storage.write([append(command(1, 6))])
            files.before_call = lambda: None
            if not action.called:
                break
            storage.check_files()
            assert after_a_crash(place).last.index == 6
    assert step > 10


@pytest.mark.long
def test_a_directory_that_is_moved_back_at_any_call_is_not_left_outdated(tmp_path: Path) -> None:
    def move_back() -> None:
        if not place.exists():
            moved.rename(place)

    for step in count():
        files, place = WatchedFiles(), tmp_path / str(step) / "store" / "0"
        with running(place, files) as storage:
            moved = rename(place)
            files.before_call = at_call(step, move_back)
            storage.write([append(command(1, 6))])
            files.before_call = lambda: None
            if moved.exists():
                break
            assert list(place.parent.iterdir()) == [place]
            assert after_a_crash(place).last.index == 6
    assert step > 10


@pytest.mark.long
def test_after_a_crash_at_any_call_at_most_one_copy_opens_and_it_has_every_write(place: Path, tmp_path: Path) -> None:
    files, images = WatchedFiles(), []
    with running(place, files) as storage:
        rename(place)
        files.before_call = lambda: images.append(shutil.copytree(place.parent, tmp_path / str(len(images))))
        storage.check_files()
        files.before_call = lambda: None
    shutil.rmtree(place)  # or each image would be an older copy of it
    outcomes = set()
    for image in images:
        opens = []
        for name in ("0", "moved"):
            with suppress(StorageError):
                if (image / name).exists():
                    assert inspect_directory(str(image / name), group=GROUP, member_id=MEMBER).last.index == 5
                    opens.append(name)
        outcomes.add(tuple(opens))
        if not opens:  # between the mark and the rename: no start takes the free path for a new member's
            with pytest.raises(LogDamaged, match="was moved or deleted"):
                open_log(image / "0")
    assert outcomes == {("moved",), (), ("0",)}


UNMOUNTING = """
import os, subprocess, sys
from tests.support.storage.running_logs import loss_of, open_log, with_entries
point, *source = sys.argv[1:]
subprocess.run(["mount", *source, point], check=True)
storage = with_entries(open_log(f"{point}/store/0"), 3)
subprocess.run(["umount", "--lazy", point], check=True)
print(loss_of(storage), os.listdir(point))
"""


@pytest.mark.linux
@pytest.mark.long
@pytest.mark.parametrize("is_same_device", [False, True])
def test_nothing_is_written_below_a_lazily_unmounted_disk(tmp_path: Path, is_same_device: bool) -> None:
    require_mount_namespace(["unshare", "-rm"])
    for name in ("point", "disk"):
        (tmp_path / name).mkdir()
    source = ["--bind", tmp_path / "disk"] if is_same_device else ["-t", "tmpfs", "none"]
    command = ["unshare", "-rm", sys.executable, "-c", UNMOUNTING, tmp_path / "point", *source]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert "its disk is no longer mounted" in done.stdout, done.stderr
    assert done.stdout.endswith("[]\n")
