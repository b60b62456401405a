"""A member's data directory on the real file system: safe locations, permissions, locking, identity and marker files.

The helper `rejected` checks that opening raises the expected error and changes nothing on the disk.
"""

from __future__ import annotations

import os
import pickle
import pickletools
import signal
import stat
import subprocess
import sys
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from zlib import crc32

import pytest

from raft_actors.common import system
from raft_actors.errors import DirectoryLocked, DirectoryNotWritable, LogDamaged, StorageError, StorageFailed
from raft_actors.storage import records
from raft_actors.storage.directory import (
    clear_stopped,
    exchange_archive_path,
    open_data_directory,
    read_restorable_mark,
    read_stopped,
    settle_superseded,
    write_restorable_mark,
    write_stopped,
    write_superseded,
)
from raft_actors.storage.files import Files, FileStatus
from tests.support import error_cases
from tests.support.storage.directories import everything_below, open_at
from tests.support.storage.logs import GENESIS, GROUP, MEMBER, append, command, vote

pytestmark = pytest.mark.quick

FILE_SYSTEM_TYPES = ("tmpfs", "ramfs", "nfs", "cifs", "fuse", "smbfs", "afpfs", "webdav", "macfuse")


def rejected(path: Path, error: error_cases.Expected, *, root: Path, **options) -> StorageError:
    """The directory is rejected with this error, and nothing at all is changed below `root`."""
    before = everything_below(root)
    with error_cases.raises(error) as caught:
        open_at(path, **options)
    assert everything_below(root) == before, "a rejection changed something"
    assert pickle.loads(pickle.dumps(caught.value)).message == caught.value.message
    return caught.value


class PretendingFiles(Files):
    """Real files with a faked user, file owner or file system type."""

    def __init__(
        self, *, filesystem: str | None = None, user: int | None = None, of_others: Path | None = None
    ) -> None:
        self._filesystem, self._user = filesystem, user
        self._of_others = None if of_others is None else super().lstat(str(of_others)).identity

    def fstat(self, descriptor):
        return self._as_others(super().fstat(descriptor))

    def lstat(self, path):
        return self._as_others(super().lstat(path))

    def _as_others(self, status):
        return replace(status, uid=4242) if status.identity == self._of_others else status

    def filesystem_type(self, descriptor):
        return super().filesystem_type(descriptor) if self._filesystem is None else self._filesystem

    def user(self):
        return super().user() if self._user is None else self._user


class TestLocation:
    """An unsafe location for data is rejected."""

    def test_missing_directories_are_made(self, tmp_path):
        open_at(tmp_path / "a" / "b" / "0").close()
        assert (tmp_path / "a" / "b" / "0" / "IDENTITY").is_file()

    def test_a_symbolic_link_is_rejected(self, tmp_path):
        (tmp_path / "real").mkdir(mode=0o700)
        (tmp_path / "link").symlink_to("real")
        assert "real path" in str(rejected(tmp_path / "link", error_cases.UNSAFE_DIRECTORY, root=tmp_path))
        rejected(tmp_path / "link", error_cases.UNSAFE_DIRECTORY, root=tmp_path, allow=True)

    def test_a_file_in_the_place_is_rejected(self, tmp_path):
        (tmp_path / "0").write_text("mine")
        rejected(tmp_path / "0", error_cases.NO_DIRECTORY, root=tmp_path)
        rejected(tmp_path / "0" / "below", DirectoryNotWritable, root=tmp_path)

    def test_another_owner_is_rejected(self, tmp_path):
        (tmp_path / "0").mkdir(mode=0o700)
        rejected(
            tmp_path / "0", error_cases.UNSAFE_DIRECTORY, root=tmp_path, files=PretendingFiles(user=4242), allow=True
        )

    def test_a_world_writable_volume_root_is_accepted(self, tmp_path):
        """The root of a Kubernetes emptyDir has mode 0777 without the sticky bit, and its user cannot change that."""
        (tmp_path / "volume").mkdir()
        (tmp_path / "volume").chmod(0o777)
        open_at(tmp_path / "volume" / "group" / "0").close()
        assert stat.S_IMODE((tmp_path / "volume" / "group").stat().st_mode) == 0o700

    @pytest.mark.parametrize("mode", [0o777, 0o1777, 0o755])
    def test_another_users_folder_on_the_path_is_rejected_unless_allowed(self, tmp_path, mode):
        """test_owners.py does more, with a real second user."""
        (tmp_path / "volume" / "group").mkdir(parents=True)
        theirs = PretendingFiles(of_others=tmp_path / "volume" / "group")
        (tmp_path / "volume").chmod(mode)
        said = str(rejected(tmp_path / "volume" / "group" / "0", StorageError, root=tmp_path, files=theirs))
        assert f"{tmp_path}/volume/group belongs to user 4242" in said
        open_at(tmp_path / "volume" / "group" / "0", files=theirs, allow=True).close()

    @pytest.mark.parametrize("kind", FILE_SYSTEM_TYPES)
    def test_volatile_or_shared_file_systems_are_rejected_unless_allowed(self, tmp_path, kind):
        files = PretendingFiles(filesystem=kind)
        assert "allow_unsafe_data_dir" in str(
            rejected(tmp_path / "0", error_cases.UNSAFE_DIRECTORY, root=tmp_path, files=files)
        )
        open_at(tmp_path / "0", files=files, allow=True).close()

    @pytest.mark.skipif(sys.platform != "linux", reason="the numbers are those of Linux")
    @pytest.mark.parametrize(
        "number",
        [0x19830326, 0xAAD7AAEA, 0x01161970, 0x7461636F, 0xBEEFDEAD, 0x6B414653],
        ids=["BeeGFS", "PanFS", "GFS2", "OCFS2", "StorNext", "kAFS"],
    )
    def test_a_cluster_file_system_is_rejected_by_its_number(self, tmp_path, number, monkeypatch):
        monkeypatch.setattr(system._LIBC, "fstatfs", lambda _, fields: fields.__setitem__(0, number) or 0)
        rejected(tmp_path / "0", error_cases.UNSAFE_DIRECTORY, root=tmp_path, files=Files())

    @pytest.mark.skipif(not Path("/dev/shm").is_dir(), reason="this machine has no tmpfs to ask")
    def test_a_real_tmpfs_is_recognised(self):
        descriptor = os.open("/dev/shm", os.O_RDONLY)
        try:
            assert Files().filesystem_type(descriptor) == "tmpfs"
        finally:
            os.close(descriptor)

    def test_a_permission_error_becomes_directory_not_writable(self, tmp_path):
        class Forbidding(Files):
            def make_directory(self, path):
                raise PermissionError(13, "Permission denied")

        assert "give another data_dir" in str(
            rejected(tmp_path / "0", DirectoryNotWritable, root=tmp_path, files=Forbidding())
        )


class TestModes:
    """Directories get mode 0700 and files 0600, whatever the umask."""

    @pytest.mark.parametrize("umask", [0o000, 0o022, 0o077, 0o777])
    def test_modes_do_not_depend_on_the_umask(self, tmp_path, umask):
        before = os.umask(umask)
        try:
            storage = open_at(tmp_path / "group" / "0")
            storage.write_genesis(GENESIS)
            storage.close()
            write_stopped(str(tmp_path / "group" / "0"), "why")
        finally:
            os.umask(before)
        for each in [tmp_path / "group", *(tmp_path / "group").rglob("*")]:
            wanted = 0o700 if each.is_dir() else 0o600
            assert stat.S_IMODE(each.stat().st_mode) == wanted, each

    @pytest.mark.parametrize("name", ["LOCK", "IDENTITY", "log-00000001.seg"])
    def test_a_link_in_the_place_of_a_file_is_not_followed(self, tmp_path, name):
        open_at(tmp_path / "0").close()
        (tmp_path / "0" / name).rename(tmp_path / "elsewhere")
        (tmp_path / "0" / name).symlink_to(tmp_path / "elsewhere")
        with error_cases.UNSAFE_DIRECTORY.raises():
            open_at(tmp_path / "0")

    @pytest.mark.parametrize("name", ["LOCK", "IDENTITY", "log-00000001.seg"])
    def test_a_pipe_in_the_place_of_a_file_is_rejected_without_blocking(self, tmp_path, name):
        open_at(tmp_path / "0").close()
        (tmp_path / "0" / name).unlink()
        os.mkfifo(tmp_path / "0" / name, 0o600)
        with error_cases.UNSAFE_DIRECTORY.raises():
            open_at(tmp_path / "0")


def widen(path: Path) -> None:
    """What Kubernetes does for an fsGroup, and `chmod -R g+rwX`."""
    for each in [path, *path.rglob("*")]:
        each.chmod(each.stat().st_mode | (0o2770 if each.is_dir() else 0o660))


def modes_in(path: Path) -> set[int]:
    return {stat.S_IMODE(each.stat().st_mode) for each in [path, *path.rglob("*")]}


class TestModesWidenedFromOutside:
    """Opening tightens the modes again, unless another user may have put something in the directory."""

    @pytest.fixture
    def place(self, tmp_path: Path) -> Path:
        """A member's directory with a log in two files and a note why it stopped."""
        path = tmp_path / "group" / "0"
        storage = open_at(path)
        storage.write_genesis(GENESIS)
        storage.write([vote(1), append(command(1, 1))])
        storage.close()
        open_at(path).close()
        write_stopped(str(path), "why")
        return path

    def test_one_start_tightens_all_modes_and_logs_once(self, place, caplog):
        widen(place)
        assert read_stopped(str(place)) == "why", "it is read before the directory is opened"
        with closing(open_at(place)) as storage:
            assert storage.recovered.entries == (command(1, 1),)
            assert modes_in(place) == {0o700, 0o600}
        (line,) = caplog.messages
        assert f"{place} was open to other users (mode 2770, and 5 open files in it)" in line

    @pytest.mark.parametrize("name", ["", "LOCK", "log-00000002.seg"])
    def test_a_single_widened_mode_is_tightened(self, place, name):
        (place / name).chmod(0o777)
        open_at(place).close()
        assert modes_in(place) == {0o700, 0o600}

    def test_modes_widened_while_a_member_runs_are_tightened(self, place):
        directory = open_data_directory(
            str(place), group=GROUP, member_id=MEMBER, allow_unsafe_data_dir=False, files=Files()
        )
        with closing(directory):
            widen(place)
            os.close(directory.open("log-00000001.seg", os.O_RDONLY))
            assert modes_in(place) == {0o700, 0o600}

    def test_the_directory_of_an_interrupted_first_start_is_tightened(self, tmp_path):
        """It has no IDENTITY yet, and holds nothing."""
        (tmp_path / "0").mkdir()
        (tmp_path / "0" / "LOCK").touch()
        widen(tmp_path / "0")
        open_at(tmp_path / "0").close()
        assert modes_in(tmp_path / "0") == {0o700, 0o600}

    def test_an_unrelated_directory_is_rejected_and_left_unchanged(self, tmp_path):
        (tmp_path / "0").mkdir()
        (tmp_path / "0" / "thesis.tex").touch()
        widen(tmp_path / "0")
        assert "chmod 700 it" in str(rejected(tmp_path / "0", error_cases.UNSAFE_DIRECTORY, root=tmp_path, allow=True))

    def test_another_users_file_is_rejected(self, place):
        (place / "log-00000009.seg").touch()
        widen(place)
        theirs = PretendingFiles(of_others=place / "log-00000009.seg")
        assert "belongs to user 4242" in str(rejected(place, error_cases.UNSAFE_DIRECTORY, root=place, files=theirs))

    @pytest.mark.parametrize("name", ["LOCK", "log-00000009.seg"])
    def test_a_hard_link_to_a_file_outside_is_rejected(self, place, name):
        """Anyone with write access could link one of our other files as LOCK, which a start would overwrite."""
        mine = place.parent / "mine"
        mine.write_text("of no concern to a member")
        (place / name).unlink(missing_ok=True)
        os.link(mine, place / name)
        widen(place)
        assert "a hard link outside" in str(rejected(place, error_cases.UNSAFE_DIRECTORY, root=place.parent))

    def test_hard_links_within_the_directory_are_accepted(self, place):
        """A start that was cut off leaves the newest snapshot under its old and its new name."""
        os.link(place / "log-00000001.seg", place / "log-00000001.seg.new")
        widen(place)
        open_at(place).close()

    def test_a_link_is_rejected(self, place):
        (place / "snap-1.snap").symlink_to(place / "IDENTITY")
        widen(place)
        rejected(place, error_cases.UNSAFE_DIRECTORY, root=place)


class TestLock:
    """One process at a time: a zombie writer is kept out by the lock."""

    def test_the_rejection_says_who_holds_it(self, tmp_path):
        storage = open_at(tmp_path / "0")
        with pytest.raises(DirectoryLocked) as caught:
            open_at(tmp_path / "0")
        assert f"process {os.getpid()}, member 0 of store test" in str(caught.value)
        assert caught.value.holder == f"process {os.getpid()}, member 0 of store test"
        storage.close()
        open_at(tmp_path / "0").close()

    @pytest.mark.parametrize("is_replaced", [False, True])
    def test_the_directory_stays_locked_without_its_lock_file(self, tmp_path, is_replaced):
        with closing(open_at(tmp_path / "0")) as storage:
            storage.write([vote(1), append(command(1, 1))])
            (tmp_path / "0" / "LOCK").unlink()
            if is_replaced:
                (tmp_path / "0" / "LOCK").touch(0o600)
            with pytest.raises(DirectoryLocked, match="in use by another process"):
                open_at(tmp_path / "0")
            storage.write([append(command(1, 2))])
        with closing(open_at(tmp_path / "0")) as storage:
            assert storage.recovered.last.index == 2

    def test_the_lock_file_keeps_out_an_earlier_release_and_the_reverse(self, tmp_path):
        lock = tmp_path / "0" / "LOCK"
        with closing(open_at(tmp_path / "0")) as storage:
            for change in (lambda: None, lock.unlink):
                change()
                assert storage.check_files() is None
                with lock.open() as file:
                    assert f"process {os.getpid()}" in file.read()
                    assert not Files().lock(file.fileno())
        with lock.open() as file:
            assert Files().lock(file.fileno())
            with pytest.raises(DirectoryLocked):
                open_at(tmp_path / "0")

    @pytest.mark.long
    def test_the_lock_of_a_killed_process_is_released(self, tmp_path):
        program = (
            "import sys; from raft_actors.storage.wal import FileStorage;"
            f"s = FileStorage.open({str(tmp_path / '0')!r}, group={GROUP!r}, member_id=0, segment_bytes_max=9999);"
            "from tests.support.storage.logs import *; s.write([vote(3, OTHER), append(command(1, 1))]);"
            "print('up', flush=True); sys.stdin.read()"
        )
        holder = subprocess.Popen(
            [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        with holder:
            assert holder.stdout.readline() == "up\n"
            with pytest.raises(DirectoryLocked, match=f"process {holder.pid}"):
                open_at(tmp_path / "0")
            os.kill(holder.pid, signal.SIGKILL)
        storage = open_at(tmp_path / "0")
        assert storage.recovered.entries == (command(1, 1),)
        assert storage.recovered.hard_state.term == 3
        assert storage.recovered.incarnation.start_count == 2
        storage.close()


class TestIdentity:
    """The IDENTITY file names the group and member. It is checked before the lock is taken."""

    def test_the_directory_of_another_group_or_member_is_rejected(self, tmp_path):
        open_at(tmp_path / "0").close()
        text = str(rejected(tmp_path / "0", error_cases.FOREIGN_DIRECTORY, root=tmp_path, group="other"))
        assert "member 0 of store 'test'" in text
        rejected(tmp_path / "0", error_cases.FOREIGN_DIRECTORY, root=tmp_path, member_id=1)

    def test_a_newer_format_is_rejected(self, tmp_path, monkeypatch):
        monkeypatch.setattr(records, "FORMAT_VERSION", records.FORMAT_VERSION + 1)
        open_at(tmp_path / "0").close()
        monkeypatch.undo()
        assert "upgrade raft-actors" in str(rejected(tmp_path / "0", error_cases.NEWER_FORMAT, root=tmp_path))

    def test_a_newer_segment_is_not_touched(self, tmp_path):
        open_at(tmp_path / "0").close()
        segment = tmp_path / "0" / "log-00000001.seg"
        data = segment.read_bytes()
        header = records.read_frame(data, 0, len(data), 0)
        newer = data[:2] + bytes([records.FORMAT_VERSION + 1]) + data[3 : header.end_offset - 4]
        segment.write_bytes(newer + crc32(newer).to_bytes(4, "little"))
        rejected(tmp_path / "0", error_cases.NEWER_FORMAT, root=tmp_path)

    def test_a_log_without_an_identity_file_is_damage(self, tmp_path):
        open_at(tmp_path / "0").close()
        (tmp_path / "0" / "IDENTITY").unlink()
        with pytest.raises(LogDamaged, match="IDENTITY is missing"):
            open_at(tmp_path / "0")

    def test_a_directory_that_lost_its_whole_log_gets_a_new_id(self, tmp_path):
        """Under the old id it would vote again in a term in which it has voted."""
        storage = open_at(tmp_path / "0")
        storage.write_genesis(GENESIS)
        storage.write([vote(1)])
        storage.close()
        for segment in (tmp_path / "0").glob("*.seg"):
            segment.unlink()
        with closing(open_at(tmp_path / "0")) as again:
            assert again.recovered.genesis is None
            assert again.recovered.incarnation.directory_id != storage.recovered.incarnation.directory_id

    def test_every_directory_gets_a_different_id(self, tmp_path):
        drawn = set()
        for number in range(5):
            storage = open_at(tmp_path / str(number))
            drawn.add(storage.recovered.incarnation.directory_id)
            storage.close()
        assert len(drawn) == 5


class TestMarkerFiles:
    """Small files beside the log, such as STOPPED, which records why a member stopped."""

    def test_a_stop_reason_is_written_read_and_cleared(self, tmp_path):
        path = str(tmp_path)
        assert read_stopped(path) is None
        write_stopped(path, "log-00000001.seg is damaged")
        write_stopped(path, "and again")
        assert read_stopped(path) == "and again"
        clear_stopped(path)
        assert read_stopped(path) is None
        clear_stopped(path)

    @pytest.mark.parametrize(
        ("at_next_start", "is_kept"),
        [
            (("s3://b", "7"), True),
            (("s3://b", None), True),
            (("s3://b", "9"), False),
            (("s3://c", None), False),
            (None, False),
        ],
        ids=["same generation", "generation unknown", "owner again", "another path", "no path"],
    )
    def test_the_superseded_file_holds_until_a_start_outdates_it(self, tmp_path, at_next_start, is_kept):
        """The file records that another cluster took over the archive s3://b from generation 7. Each start passes its
        own (archive path, generation), and removes the file if either has changed."""
        write_superseded(str(tmp_path), ("s3://b", "7"), "owner 8")
        for generation in (at_next_start, ("s3://b", "7")):  # the second call shows whether the file is gone
            assert settle_superseded(str(tmp_path), generation) == ("owner 8" if is_kept else None)

    def test_the_restorable_mark_holds_the_latest_id(self, tmp_path):
        """The mark names the start whose generation can be restored from the archive."""
        assert read_restorable_mark(str(tmp_path)) is read_restorable_mark(str(tmp_path / "none")) is None
        for pending_id in ("first", "next"):
            write_restorable_mark(str(tmp_path), pending_id)
            assert read_restorable_mark(str(tmp_path)) == pending_id

    def test_a_start_learns_the_previous_archive_path(self, tmp_path):
        paths = [None, "s3://b", "s3://b", "s3://c", None, None]
        assert [exchange_archive_path(str(tmp_path), uri) for uri in paths] == [None, *paths[:-1]]

    def test_a_missing_directory_has_no_stop_reason(self, tmp_path):
        assert read_stopped(str(tmp_path / "none")) is None

    def test_a_long_reason_is_cut(self, tmp_path):
        write_stopped(str(tmp_path), "x" * 1_000_000)
        assert len(read_stopped(str(tmp_path)) or "") == 64 * 1024

    def test_the_stopped_file_needs_no_lock_and_does_not_prevent_opening(self, tmp_path):
        storage = open_at(tmp_path / "0")
        write_stopped(str(tmp_path / "0"), "why")
        storage.close()
        open_at(tmp_path / "0").close()
        assert read_stopped(str(tmp_path / "0")) == "why"


class TestNothingStaysOpen:
    def test_no_descriptor_leaks_after_close_or_rejection(self, tmp_path):
        def descriptors() -> int:
            return len(os.listdir("/dev/fd"))

        before = descriptors()
        storage = open_at(tmp_path / "0")
        storage.write([vote(1)])
        with pytest.raises(DirectoryLocked):
            open_at(tmp_path / "0")
        storage.close()
        with error_cases.FOREIGN_DIRECTORY.raises():
            open_at(tmp_path / "0", member_id=1)
        segment = next((tmp_path / "0").glob("log-*.seg"))
        data = bytearray(segment.read_bytes())
        data[3] ^= 1
        segment.write_bytes(data)
        with pytest.raises(LogDamaged):
            open_at(tmp_path / "0")
        assert descriptors() == before


class TestNoPickle:
    """Nothing persisted is a pickle, and nothing persisted is ever unpickled."""

    def test_replaying_unpickles_nothing(self, tmp_path, monkeypatch):
        def never(*_args, **_options):
            raise AssertionError("unpickled")

        storage = open_at(tmp_path / "0")
        storage.write_genesis(GENESIS)
        storage.write([vote(1), append(command(1, 1))])
        storage.close()
        for name in ("loads", "load", "Unpickler"):
            monkeypatch.setattr(pickle, name, never)
        storage = open_at(tmp_path / "0")
        assert storage.recovered.genesis == GENESIS
        storage.close()

    def test_no_file_is_a_pickle(self, tmp_path):
        storage = open_at(tmp_path / "0")
        storage.write_genesis(GENESIS)
        storage.close()
        for each in (tmp_path / "0").iterdir():
            with pytest.raises(ValueError, match=r"."):
                list(pickletools.genops(each.read_bytes()))


class TestDiskFull:
    def test_opening_can_be_retried_after_a_full_disk(self, tmp_path):
        class Full(Files):
            full = True

            def write(self, descriptor, data, offset):
                if self.full:
                    raise OSError(28, "No space left on device")
                return super().write(descriptor, data, offset)

        files = Full()
        with pytest.raises(StorageFailed, match="No space left"):
            open_at(tmp_path / "0", files=files)
        files.full = False
        open_at(tmp_path / "0", files=files).close()


def test_lstat_returns_size_and_owner(tmp_path):
    (tmp_path / "file").write_bytes(b"12345")
    found = Files().lstat(str(tmp_path / "file"))
    assert isinstance(found, FileStatus)
    assert (found.size, found.uid) == (5, os.geteuid())
