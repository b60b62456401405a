"""`BackupWriter` and `BackupReader` on real files: a backup is written atomically, and any damage is rejected.

`RAFT_GOLDEN_REWRITE=1 pytest tests/unit/storage/test_backups.py` rewrites the golden file (docs/internals/formats.md).
"""

from __future__ import annotations

import dataclasses
import errno
import os
import pickle
import stat
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raft_actors.core.types import EntryId, LogIndex, Term
from raft_actors.errors import AlreadyExists, BackupError, RaftActorsError
from raft_actors.storage import records
from raft_actors.storage.backups import BackupReader, BackupWriter, header_of
from raft_actors.storage.records import SEGMENT_HEADER, SNAPSHOT_HEADER, Identity, encode_frame
from raft_actors.storage.snapshots import SnapshotHeader, encode_header
from raft_actors.storage.wal import FileStorage
from tests.support import error_cases
from tests.support.storage.logs import GENESIS, GROUP, MEMBER, OTHER, append, command, entry, meta, take_snapshot, vote

pytestmark = pytest.mark.quick

GOLDEN = Path(__file__).parent / "golden" / "backup" / "test.backup"
HEADER = SnapshotHeader(
    identity=Identity(directory_id=OTHER, group=GROUP, member_id=MEMBER), genesis=GENESIS, meta=meta(2, 4)
)
CHUNKS = (b"the state, ", b"in two pieces")


def write(path: Path, *, replace: bool = False) -> None:
    writer = BackupWriter(str(path), HEADER, replace=replace)
    for chunk in CHUNKS:
        writer.write(chunk)
    assert writer.size == sum(map(len, CHUNKS))
    writer.commit()


@pytest.fixture
def file(tmp_path: Path) -> Path:
    path = tmp_path / "saved.backup"
    write(path)
    return path


def rejection(path: Path) -> BackupError:
    """Verifies the file, and returns the `BackupError` that this must raise."""
    with pytest.raises(BackupError) as caught:
        BackupReader(str(path)).verify()
    assert str(path) in str(caught.value)
    return caught.value


class TestWhatIsSaved:
    def test_a_backup_reads_back_and_is_private_to_its_owner(self, file: Path) -> None:
        reader = BackupReader(str(file))
        assert (reader.snapshot_header, tuple(reader.chunks()), reader.verify()) == (HEADER, CHUNKS, 24)
        reader.close()
        assert stat.S_IMODE(file.stat().st_mode) == 0o600
        assert [path.name for path in file.parent.iterdir()] == [file.name]

    def test_the_bytes_equal_the_golden_file(self, file: Path) -> None:
        if os.environ.get("RAFT_GOLDEN_REWRITE"):
            GOLDEN.parent.mkdir(exist_ok=True)
            GOLDEN.write_bytes(file.read_bytes())
        assert GOLDEN.read_bytes() == file.read_bytes()

    def test_the_header_can_be_encoded_and_decoded_alone(self, file: Path) -> None:
        record = encode_header(HEADER)[0]
        assert file.read_bytes().startswith(record)
        assert header_of(record) == HEADER
        for broken in (record[:-1], record + b"x", b"", record[:30] + b"x" + record[31:]):
            with error_cases.BACKUP_FOREIGN.raises():
                header_of(broken)

    def test_the_header_keeps_the_remaining_read_lease_time(self) -> None:
        header = dataclasses.replace(HEADER, meta=dataclasses.replace(HEADER.meta, read_lease_ms=500))
        assert header_of(encode_header(header)[0]) == header

    def test_a_members_snapshot_file_is_a_valid_backup(self, tmp_path: Path) -> None:
        """So a store can be restored from the disk of a lost member."""
        storage = FileStorage.open(
            str(tmp_path / "0"), group=GROUP, member_id=MEMBER, segment_bytes_max=600, allow_unsafe_data_dir=True
        )
        storage.write_genesis(GENESIS)
        storage.write([vote(1), append(entry(1, 1), command(1, 2))])
        take_snapshot(storage, 1, 2)
        storage.close()
        (name,) = (tmp_path / "0").glob("*.snap")
        reader = BackupReader(str(name))
        assert reader.snapshot_header.genesis == GENESIS
        assert reader.snapshot_header.meta == meta(1, 2)
        assert reader.verify() > 0
        reader.close()


class TestWhatIsRejected:
    @pytest.mark.long
    def test_every_truncation_is_rejected(self, file: Path) -> None:
        whole = file.read_bytes()
        for size in range(len(whole)):
            file.write_bytes(whole[:size])
            assert error_cases.BACKUP_DAMAGED.matches(rejection(file)), size
        file.write_bytes(whole[: len(whole) // 2])
        assert "the file ends at byte" in str(rejection(file))

    @pytest.mark.long
    def test_every_flipped_bit_is_rejected(self, file: Path) -> None:
        whole = file.read_bytes()
        for at in range(len(whole)):
            for bit in range(8):
                file.write_bytes(whole[:at] + bytes([whole[at] ^ 1 << bit]) + whole[at + 1 :])
                assert (error_cases.BACKUP_DAMAGED if at >= 2 else error_cases.BACKUP_FOREIGN).matches(
                    rejection(file)
                ), (
                    at,
                    bit,
                )

    @pytest.mark.parametrize(
        "change",
        [
            lambda whole: whole + b"\0",
            lambda whole: whole + whole,
            lambda whole: whole[:-37] + whole[-74:-37] + whole[-37:],
            lambda whole: bytes(len(whole)),
        ],
        ids=["longer", "twice", "moved", "zeros"],
    )
    def test_added_or_moved_bytes_are_rejected(self, file: Path, change: Callable[[bytes], bytes]) -> None:
        file.write_bytes(change(file.read_bytes()))
        rejection(file)

    def test_a_newer_format_is_rejected(self, file: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        with monkeypatch.context() as later:
            later.setattr(records, "FORMAT_VERSION", records.FORMAT_VERSION + 1)
            data, _ = encode_frame(SNAPSHOT_HEADER, EntryId(Term(1), LogIndex(1)), b"nobody knows", 0)
        file.write_bytes(data)
        said = rejection(file)
        assert error_cases.BACKUP_NEWER.matches(said)
        assert f"has format {records.FORMAT_VERSION + 1}" in str(said)
        assert "upgrade raft-actors" in str(said)

    def test_a_file_that_is_not_a_backup_is_rejected(self, file: Path) -> None:
        file.write_bytes(encode_frame(SEGMENT_HEADER, EntryId(Term(1), LogIndex(1)), b"a log", 0)[0])
        assert error_cases.BACKUP_FOREIGN.matches(rejection(file))
        file.write_bytes(b"key,value\na,1\n")
        assert error_cases.BACKUP_FOREIGN.matches(rejection(file))
        assert "`raft-kv snapshot save`" in str(rejection(file))
        file.write_bytes(b"")
        assert "the file ends at byte 0" in str(rejection(file))

    def test_a_missing_path_a_folder_and_a_pipe_are_rejected(self, tmp_path: Path) -> None:
        os.mkfifo(tmp_path / "pipe")
        for path in (tmp_path / "none", tmp_path, tmp_path / "pipe"):
            assert "cannot be read" in str(rejection(path))


class TestAtomicCommit:
    """A file is there when all of it is on the disk, and what was there before stays until then."""

    def test_an_existing_file_is_replaced_only_on_request(self, file: Path) -> None:
        before = file.read_bytes()
        with pytest.raises(AlreadyExists, match=r"exists: give another name, or --force"):
            write(file)
        assert file.read_bytes() == before
        write(file, replace=True)
        assert [path.name for path in file.parent.iterdir()] == [file.name]

    @pytest.mark.parametrize("links", [True, False])
    def test_a_file_created_during_the_write_is_not_replaced(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, links: bool
    ) -> None:
        if not links:
            monkeypatch.setattr(os, "link", failing(errno.EPERM))
        path = tmp_path / "saved"
        writer = BackupWriter(str(path), HEADER, replace=False)
        path.write_bytes(b"another's")
        with pytest.raises(AlreadyExists):
            writer.commit()
        assert [each.read_bytes() for each in tmp_path.iterdir()] == [b"another's"]

    def test_commit_works_without_hard_links(self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(os, "link", failing(errno.EPERM))
        write(tmp_path / "saved")
        assert [path.name for path in tmp_path.iterdir()] == ["saved"]
        assert BackupReader(str(tmp_path / "saved")).verify() == 24

    @pytest.mark.parametrize("call", ["os.pwrite", "raft_actors.storage.files.sync", "os.rename"])
    def test_a_full_disk_leaves_the_old_file(self, file: Path, monkeypatch: pytest.MonkeyPatch, call: str) -> None:
        before = file.read_bytes()
        with monkeypatch.context() as full:
            full.setattr(call, failing(errno.ENOSPC))
            with pytest.raises(BackupError, match="No space left"):
                write(file, replace=True)
        assert [path.name for path in file.parent.iterdir()] == [file.name]
        assert file.read_bytes() == before

    def test_a_missing_folder_is_reported(self, tmp_path: Path) -> None:
        with pytest.raises(BackupError, match="No such file"):
            BackupWriter(str(tmp_path / "none" / "saved"), HEADER, replace=False)

    def test_an_abandoned_backup_leaves_no_file(self, tmp_path: Path) -> None:
        writer = BackupWriter(str(tmp_path / "saved"), HEADER, replace=False)
        writer.write(b"half")
        writer.abandon()
        writer.abandon()
        assert not list(tmp_path.iterdir())

    def test_commit_syncs_the_file_then_names_it_then_syncs_the_folder(
        self, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        calls: list[str] = []
        sync, link = os.fsync, os.link

        def watched_sync(descriptor: int) -> None:
            kind = "folder" if stat.S_ISDIR(os.fstat(descriptor).st_mode) else "file"
            calls.append(f"sync {kind}")
            sync(descriptor)

        def watched_link(*names: str) -> None:
            calls.append("name")
            link(*names)

        monkeypatch.setattr("raft_actors.storage.files.sync", watched_sync)
        monkeypatch.setattr(os, "link", watched_link)
        write(tmp_path / "saved")
        assert calls == ["sync file", "name", "sync folder"]


def failing(code: int) -> Callable[..., Any]:
    def call(*_: Any, **__: Any) -> Any:
        raise OSError(code, os.strerror(code))

    return call


@pytest.mark.parametrize(
    "cls",
    [AlreadyExists, BackupError],
    ids=lambda c: c.__name__,
)
def test_backup_errors_survive_pickling(cls: type[RaftActorsError]) -> None:
    error = cls("what to do", path="f")
    copy = pickle.loads(pickle.dumps(error))
    assert (type(copy), str(copy), copy.details) == (cls, "what to do", {"path": "f"})
