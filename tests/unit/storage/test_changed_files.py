"""Another program deletes, replaces or truncates the files of an open `FileStorage`. A start finds every write."""

from __future__ import annotations

import errno
import os
import random
import shutil
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from itertools import count, product
from pathlib import Path
from unittest.mock import DEFAULT, Mock

import pytest

from raft_actors.core.effects import Truncate
from raft_actors.core.types import LogIndex
from raft_actors.errors import DirectoryLocked, LogDamaged, SnapshotDamaged, SnapshotFailed, StorageFailed
from raft_actors.storage import lost_files
from raft_actors.storage.directory import COUNTS, read_restorable_mark, write_restorable_mark
from raft_actors.storage.files import Files, FileStatus
from raft_actors.storage.inspection import quarantine
from raft_actors.storage.wal import FileStorage
from tests.support.storage.faulty_files import PATH, FaultyFiles, MachineStopped, everything, nothing, some
from tests.support.storage.logs import GENESIS, GROUP, MEMBER, OTHER, append, command, meta, take_snapshot, vote
from tests.support.storage.running_logs import (
    FIRST,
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


class CopiedDuringSync(FaultyFiles):
    is_armed = False

    def sync_data(self, descriptor: int) -> None:
        super().sync_data(descriptor)
        if self.is_armed:
            self.is_armed = False
            copy = self.open(self.open_directory(PATH), "copy", os.O_CREAT)
            self.write(copy, bytes(self.cached_names[FIRST].cache), 0)
            self.rename(0, "copy", FIRST)


def replace_by_copy(file: Path) -> None:
    os.replace(shutil.copy2(file, file.with_name("copy")), file)


def rename_and_copy(file: Path) -> None:
    shutil.copy2(file.rename(file.with_name("kept")), file)


def truncate(file: Path) -> None:
    os.truncate(file, file.stat().st_size // 2)


def replace_by_older_copy(file: Path) -> None:
    replace_by_copy(file)
    truncate(file)


def rename(file: Path) -> None:
    file.rename(file.with_name("kept"))


def replace_by_link(file: Path) -> None:
    rename(file)
    file.symlink_to("kept")


def empty(file: Path) -> None:
    os.truncate(file, 0)


def delete(file: Path) -> None:
    file.unlink()


def replace_by_other_bytes(file: Path) -> None:
    other = file.with_name("other")
    other.write_bytes(bytes(file.stat().st_size))
    other.replace(file)


LOSSES = (replace_by_older_copy, rename, replace_by_link, truncate, empty, delete)
Change = Callable[[Path], None]
any_change = pytest.mark.parametrize("change", [replace_by_copy, rename_and_copy, *LOSSES])
any_loss = pytest.mark.parametrize("change", LOSSES)


@pytest.fixture
def place(tmp_path: Path) -> Path:
    return tmp_path / "member"


class TestTheLastSegment:
    @any_change
    @pytest.mark.parametrize("when", ["before the write", "before the sync", "before a mark", "before a new segment"])
    def test_a_start_finds_every_acknowledged_entry_and_vote(self, place: Path, change: Change, when: str) -> None:
        files = HookedFiles()
        with closing(with_entries(open_log(place, files, 1 if "segment" in when else 1 << 20), 3)) as storage:
            last = max(place.glob("*.seg"))
            if when == "before the sync":
                files.before_sync = lambda: change(last)
            else:
                change(last)
            if when == "before a mark":
                storage.mark_synced()
            storage.write([vote(2, OTHER), append(command(2, 4))])
            found = after_a_crash(place)
        assert found.entries == (command(1, 1), command(1, 2), command(1, 3), command(2, 4))
        assert (found.genesis, found.hard_state) == (GENESIS, vote(2, OTHER))

    @pytest.mark.parametrize("change", [*LOSSES, replace_by_other_bytes])
    @pytest.mark.parametrize("name", [FIRST, "IDENTITY"])
    @pytest.mark.parametrize("call", [FileStorage.check_files, FileStorage.close])
    def test_an_idle_storage_rewrites_it_too(
        self, place: Path, change: Change, name: str, call: Callable[[FileStorage], object]
    ) -> None:
        with closing(with_entries(open_log(place), 3)) as storage:
            storage.mark_synced()
            change(place / name)
            call(storage)
            found = after_a_crash(place)
        assert (found.last.index, found.hard_state) == (3, vote(1, OTHER))
        assert found.incarnation.directory_id == storage.recovered.incarnation.directory_id

    def test_one_change_causes_one_rewrite_and_one_warning(self, place: Path, caplog: pytest.LogCaptureFixture) -> None:
        with closing(with_entries(open_log(place), 3)) as storage:
            os.link(place / FIRST, place.with_name("backup"))  # no change: the name still leads to the file
            storage.write([append(command(1, 4))])
            replace_by_copy(place / FIRST)
            for index in range(5, 8):
                storage.write([append(command(1, index))])
        (warning,) = caplog.messages
        assert f"{FIRST}, so its member has written it again" in warning

    def test_a_rewrite_that_fails_is_damage_until_a_complete_copy_is_put_back(self, place: Path) -> None:
        """After `StorageFailed` the member would restart, and forget its log."""
        with closing(with_entries(open_log(place), 3)) as storage:
            rename(place / FIRST)
            (place / FIRST).mkdir()
            with pytest.raises(LogDamaged, match=r"writing it again failed.*put back a complete copy"):
                storage.write([append(command(1, 4))])
            with pytest.raises(StorageFailed, match="stopped after an earlier error"):
                storage.write([append(command(1, 4))])
        (place / FIRST).rmdir()
        (place / "kept").rename(place / FIRST)
        assert after_a_crash(place).last.index >= 3

    @pytest.mark.parametrize("fault", ["stop_at", "fail_at"])
    def test_a_power_cut_at_any_step_of_a_rewrite_loses_no_acknowledged_write(self, fault: str) -> None:
        for step in count():
            for keep in (nothing, everything, *(some(random.Random(seed)) for seed in range(5))):
                files = FaultyFiles()
                storage = with_entries(open_log(PATH, files), 3)
                copy = files.open(files.open_directory(PATH), "copy", os.O_CREAT)
                files.write(copy, bytes(files.cached_names[FIRST].cache), 0)
                files.rename(0, "copy", FIRST)
                files.sync(copy)
                files.sync(files.open_directory(PATH))
                setattr(files, fault, len(files.calls) + step)
                acknowledged = 3
                with suppress(MachineStopped, StorageFailed, LogDamaged):
                    storage.write([append(command(1, 4))])
                    acknowledged = 4
                files.power_cut(keep)
                assert open_log(PATH, files).recovered.last.index >= acknowledged
                assert not any(name.endswith(".new") for name in files.cached_names)
            if acknowledged == 4:
                break

    def test_a_complete_copy_is_durable_before_the_write_is_acknowledged(self) -> None:
        """The other program copies the file during our sync, and syncs neither the copy nor its name."""
        for keep in (nothing, *(some(random.Random(seed)) for seed in range(10))):
            files = CopiedDuringSync()
            storage = with_entries(open_log(PATH, files), 3)
            files.is_armed = True
            storage.write([append(command(1, 4))])
            files.power_cut(keep)
            assert open_log(PATH, files).recovered.last.index == 4

    def test_a_full_disk_has_its_reserve_for_the_rewrite(self) -> None:
        files = FaultyFiles()
        files.limit(1 << 30)
        storage = with_entries(open_log(PATH, files), 3)
        storage.measure()
        files.fill()
        files.unlink(0, FIRST)
        storage.write([append(command(1, 4))])
        files.power_cut(nothing)
        assert open_log(PATH, files).recovered.last.index == 4

    def test_a_check_that_the_disk_rejects_acknowledges_nothing(self) -> None:
        files = FaultyFiles()
        storage = with_entries(open_log(PATH, files), 3)
        files.fail_read_at = files.read_calls
        with pytest.raises(StorageFailed, match=os.strerror(errno.EIO)):
            storage.write([append(command(1, 4))])


class TestTheWholeDirectory:
    @pytest.fixture
    def place(self, tmp_path: Path) -> Path:
        return tmp_path / "root" / "store" / "member"

    @pytest.mark.parametrize("is_idle", [False, True])
    def test_a_deleted_one_is_made_again_and_locked(
        self, place: Path, is_idle: bool, caplog: pytest.LogCaptureFixture
    ) -> None:
        with closing(with_entries(open_log(place), 3)) as storage:
            for index in (4, 5):
                shutil.rmtree(place.parents[1])
                if is_idle:
                    assert storage.check_files() is None
                storage.write([append(command(1, index))])
            with pytest.raises(DirectoryLocked, match=f"process {os.getpid()}"):
                open_log(place)
            found = after_a_crash(place)
        assert (found.last.index, found.hard_state) == (5, vote(1, OTHER))
        assert found.incarnation.directory_id == storage.recovered.incarnation.directory_id
        assert ["delete_data=True" in each for each in caplog.messages] == [True, True]

    def test_a_slow_deletion_is_not_obstructed(self, place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        with closing(with_entries(open_log(place), 3)) as storage:
            for file in place.iterdir():
                file.unlink()
            monkeypatch.setattr(lost_files.time, "sleep", lambda _: place.exists() and place.rmdir())
            storage.write([append(command(1, 4))])
            assert after_a_crash(place).last.index == 4

    @pytest.mark.long
    @pytest.mark.parametrize("deletions", [1, 2], ids=["during a write", "while it is made again"])
    def test_a_deletion_at_any_call_fails_no_write(self, tmp_path: Path, deletions: int) -> None:
        for step in count():
            files, place = WatchedFiles(), tmp_path / str(step) / "member"
            with closing(with_entries(open_log(place, files, segment_bytes=1), 3)) as storage:
                if deletions == 2:
                    shutil.rmtree(place.parent)
                delete = Mock(side_effect=partial(shutil.rmtree, place.parent, ignore_errors=True))
                files.before_call = at_call(step, delete)
                storage.write([append(command(1, 4))])
                files.before_call = lambda: None
                if not delete.called:
                    break
                assert "log-" in loss_of(storage)
                take_snapshot(storage, 1, 4)
                assert storage.check_files() is None
                assert after_a_crash(place).last.index == 4
        assert step > 10

    @pytest.mark.long
    @pytest.mark.parametrize("segment_bytes", [1, 1 << 20])
    @pytest.mark.parametrize("is_only_emptied", [False, True])
    def test_a_crash_while_it_is_made_again_never_leaves_an_empty_member(
        self, place: Path, segment_bytes: int, is_only_emptied: bool
    ) -> None:
        files, images = WatchedFiles(), []

        def keep_image() -> None:
            if any((place if is_only_emptied else place.parent).glob("*")):
                images.append(shutil.copytree(place.parent, place.parents[2] / str(len(images))))

        with closing(with_entries(open_log(place, files, segment_bytes), 3)) as storage:
            for each in list(place.iterdir()):
                each.unlink()
            if not is_only_emptied:
                shutil.rmtree(place.parent)
            files.before_call = keep_image
            storage.write([append(command(1, 4))])
            files.before_call = lambda: None
        assert len(images) > 10
        for image in images:
            with suppress(LogDamaged), closing(open_log(image / "member")) as storage:
                assert storage.recovered.last.index >= 3

    def test_a_replacement_clears_what_such_a_crash_has_left(self, place: Path) -> None:
        place.with_name("member.recreating").mkdir(parents=True)
        with pytest.raises(LogDamaged, match=r"member replace.*delete_data=True"):
            open_log(place)
        quarantine(str(place), group=GROUP, member_id=MEMBER, directory_id=None)
        open_log(place).close()

    @pytest.mark.linux
    def test_a_full_disk_has_its_reserve_for_it(self, place: Path) -> None:
        files = HookedFiles()
        with closing(with_entries(open_log(place, files), 3)) as storage:
            storage.measure()
            shutil.rmtree(place)
            files.make_directory = Mock(wraps=files.make_directory, side_effect=[OSError(errno.ENOSPC, ""), DEFAULT])
            storage.write([append(command(1, 4))])
            assert after_a_crash(place).last.index == 4

    def test_an_idle_member_that_cannot_make_it_again_says_so_and_retries(self, place: Path) -> None:
        with closing(with_entries(open_log(place), 3)) as storage:
            shutil.rmtree(place)
            place.with_name("member.recreating").touch()
            assert "making it again has failed" in loss_of(storage)
            place.with_name("member.recreating").unlink()
            assert storage.check_files() is None
            assert after_a_crash(place).last.index == 3

    @pytest.mark.parametrize("how", ["renamed", "deleted"])
    def test_one_whose_path_another_directory_has_taken_is_only_reported(self, place: Path, how: str) -> None:
        with closing(with_entries(open_log(place), 3)) as storage:
            moved = place.rename(place.with_name("moved"))
            (moved / FIRST).unlink()
            if how == "deleted":
                shutil.rmtree(moved)
            place.mkdir()
            before = sorted(place.parent.rglob("*"))
            assert loss_of(storage).startswith("its data directory was deleted, renamed or replaced")
            assert storage.check_files().snapshot_index == 0
            with pytest.raises(StorageFailed, match="another directory has taken the path"):
                storage.write([append(command(1, 4))])
            assert sorted(place.parent.rglob("*")) == before

    @pytest.mark.parametrize("change", [*LOSSES, replace_by_other_bytes, lambda file: shutil.rmtree(file.parent)])
    def test_a_marker_is_written_again_as_its_member_has_left_it(self, place: Path, change: Change) -> None:
        with closing(with_entries(open_log(place), 3)) as storage:
            for pending_id in ("first", "second"):
                with storage.known_files.changing(COUNTS):
                    write_restorable_mark(str(place), pending_id)
                assert storage.check_files() is None
            change(place / COUNTS)
            assert storage.check_files() is None
            assert read_restorable_mark(str(place)) == "second"


class UnstableInodes(HookedFiles):
    def stat(self, directory: int, name: str) -> FileStatus:
        return replace(super().stat(directory, name), identity=(0, 0))


class LaggingSizes(HookedFiles):
    def stat(self, directory: int, name: str) -> FileStatus:
        status = super().stat(directory, name)
        return replace(status, size=status.size // 2)


class RenumberedDirectory(HookedFiles):
    device = 0

    def lstat(self, path: str) -> FileStatus:
        return self._renumbered(super().lstat(path))

    def fstat(self, descriptor: int) -> FileStatus:
        return self._renumbered(super().fstat(descriptor))

    def _renumbered(self, status: FileStatus) -> FileStatus:
        return replace(status, identity=(status.identity[0] + self.device, status.identity[1]))


class TestAFileSystemWhoseStatusIsUnreliable:
    @pytest.mark.parametrize("files", [UnstableInodes, LaggingSizes])
    def test_only_a_real_change_causes_a_rewrite(
        self, place: Path, files: type[Files], caplog: pytest.LogCaptureFixture
    ) -> None:
        with closing(with_entries(open_log(place, files()), 3)) as storage:
            assert not caplog.messages
            replace_by_copy(place / FIRST)
            for index in (4, 5):
                storage.write([append(command(1, index))])
            assert len(caplog.messages) == 1
            assert storage.check_files() is None
            assert after_a_crash(place).last.index == 5

    @pytest.mark.parametrize("files", [UnstableInodes, LaggingSizes])
    def test_a_snapshot_can_be_written(self, place: Path, files: type[Files]) -> None:
        with closing(with_entries(open_log(place, files()), 3)) as storage:
            take_snapshot(storage, 1, 3)
            assert storage.check_files() is None
        assert after_a_crash(place).snapshot == meta(1, 3)

    def test_a_directory_with_another_number_is_still_in_place(self, place: Path) -> None:
        files = RenumberedDirectory()
        with closing(with_entries(open_log(place, files), 3)) as storage:
            files.device += 1
            storage.write([append(command(1, 4))])


class TestEarlierSegments:
    @pytest.mark.parametrize("change", [replace_by_older_copy, rename, truncate, empty, delete, replace_by_other_bytes])
    @pytest.mark.parametrize("position", [0, 3, -2])
    def test_a_loss_is_reported_until_a_snapshot_makes_up_for_it(
        self, place: Path, change: Change, position: int
    ) -> None:
        with closing(with_entries(open_log(place, segment_bytes=1), 5)) as storage:
            file = sorted(place.glob("*.seg"))[position]
            assert storage.check_files() is None
            change(file)
            assert file.name in loss_of(storage)
            take_snapshot(storage, 1, storage.check_files().snapshot_index, b"state")
            assert storage.check_files() is None
        for index in (5, 6):
            with closing(open_log(place)) as storage:
                assert (storage.recovered.last.index, storage.recovered.hard_state) == (index, vote(1, OTHER))
                assert storage.check_files() is None
                storage.write([append(command(1, index + 1))])

    def test_a_log_that_was_truncated_since_needs_no_snapshot_beyond_its_end(self, place: Path) -> None:
        with_entries(open_log(place), 20).close()
        with closing(open_log(place)) as storage:
            storage.write([Truncate(from_index=LogIndex(3))])
            delete(place / FIRST)
            assert storage.check_files().snapshot_index == storage.check_files().snapshot_index == 2
            take_snapshot(storage, 1, 2)
            assert storage.check_files() is None
            assert after_a_crash(place).last.index == 2

    def test_a_complete_copy_is_no_loss_and_an_idle_check_reads_nothing(self, place: Path) -> None:
        with closing(with_entries(open_log(place, segment_bytes=1), 5)) as storage:
            take_snapshot(storage, 1, 2)
        files = HookedFiles()
        with closing(open_log(place, files)) as storage:
            assert storage.check_files() is None
            for file in list(place.iterdir()):
                replace_by_copy(file)
            storage.write([append(command(1, 6))])
            assert storage.check_files() is None
            files.open = files.read = Mock(side_effect=AssertionError("a file was read"))
            assert storage.check_files() is None
            del files.open, files.read

    def test_a_truncation_that_no_snapshot_covers_is_damage(self, place: Path) -> None:
        with closing(with_entries(open_log(place, segment_bytes=1), 5)) as storage:
            take_snapshot(storage, 1, 3)
        truncate(sorted(place.glob("*.seg"))[-2])
        with pytest.raises(LogDamaged):
            open_log(place)


class TestSnapshots:
    @pytest.mark.parametrize("change", [*LOSSES, replace_by_other_bytes])
    def test_a_loss_is_reported_until_a_newer_snapshot_makes_up_for_it(self, place: Path, change: Change) -> None:
        with closing(with_entries(open_log(place, segment_bytes=1), 5)) as storage:
            take_snapshot(storage, 1, 3)
            storage.compact(LogIndex(3))
            assert storage.check_files() is None
            change(*place.glob("*.snap"))
            assert storage.check_files().snapshot_index == 4
            take_snapshot(storage, 1, 4)
            assert storage.check_files() is None
            assert after_a_crash(place).last.index == 5

    @pytest.mark.parametrize("index", [4, 3], ids=["empty", "three chunks"])
    def test_every_other_size_than_the_written_one_is_noticed(self, place: Path, index: int) -> None:
        with closing(with_entries(open_log(place), 4)) as storage:
            take_snapshot(storage, 1, index)
            (file,) = place.glob("*.snap")
            data = file.read_bytes()
            with closing(storage.open_snapshot(LogIndex(index))) as reader:
                reader.check_size()
            file.write_bytes(data + data[-40:])  # the last record again, with the CRC before it
            for size in sorted(set(range(len(data) + 41)) - {len(data)}, reverse=True):
                os.truncate(file, size)
                with pytest.raises(SnapshotDamaged), closing(storage.open_snapshot(LogIndex(index))) as reader:
                    reader.check_size()

    def test_a_compaction_keeps_the_log_if_the_snapshot_is_cut_short(self, place: Path) -> None:
        with closing(with_entries(open_log(place, segment_bytes=1), 5)) as storage:
            take_snapshot(storage, 1, 5, bytes(10_000))
            truncate(*place.glob("*.snap"))
            storage.compact(LogIndex(5))
        assert len(after_a_crash(place).entries) == 5

    @pytest.mark.parametrize(
        ("change", "when"),
        [(replace_by_copy, "between chunks"), *product(LOSSES, ["between chunks", "before the sync"])],
    )
    def test_an_unfinished_file_that_was_changed_gets_no_name(self, place: Path, change: Change, when: str) -> None:
        files = HookedFiles()
        with closing(with_entries(open_log(place, files), 3)) as storage:
            sink = storage.begin_snapshot(meta(1, 3))
            sink.write(b"state")
            (file,) = place.glob("*.snap.new")
            if when == "before the sync":
                files.before_sync = lambda: change(file)
            else:
                change(file)
            with pytest.raises(SnapshotFailed):
                sink.commit()
        assert not list(place.glob("snap-*"))
