"""Data directories of the present format, byte by byte. A format from before 1.0.0 is rejected.

`RAFT_GOLDEN_REWRITE=1 pytest tests/unit/storage/test_golden.py` writes the golden files again. A diff of them needs
another format number (docs/internals/formats.md) and, once a version was released, a reader for the old one.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raft_actors.core.types import GENESIS_ID, EntryId, LogIndex, Term
from raft_actors.errors import BackupError, StorageError
from raft_actors.network.names import MIGRATION
from raft_actors.storage import records, snapshots
from raft_actors.storage.backups import BackupReader
from raft_actors.storage.records import FORMAT_VERSION
from raft_actors.storage.wal import FileStorage
from tests.support.storage.faulty_files import PATH, FaultyFiles, Inode
from tests.support.storage.logs import (
    CONFIGURATION,
    GENESIS,
    GROUP,
    MEMBER,
    OTHER,
    append,
    command,
    entry,
    meta,
    read_snapshot,
    reset,
    state_at,
    take_snapshot,
    truncate,
    vote,
)

pytestmark = pytest.mark.quick

GOLDEN = Path(__file__).parent / "golden"


def start(files: FaultyFiles) -> FileStorage:
    files.kill()
    return FileStorage.open(PATH, group=GROUP, member_id=MEMBER, segment_bytes_max=600, files=files)


def whole() -> FaultyFiles:
    """Returns a directory with two starts, a full log segment and a snapshot."""
    files = FaultyFiles(seed=1)
    storage = start(files)
    storage.write_genesis(GENESIS)
    storage.write([vote(1, OTHER), append(entry(1, 1), command(1, 2))])
    storage.mark_synced()
    storage.write([append(entry(1, 3, CONFIGURATION), command(1, 4, 300))])
    storage.write([truncate(4), vote(2), append(command(2, 4))])
    take_snapshot(storage, 2, 4)
    start(files).write([append(command(2, 5))])
    files.kill()
    return files


def compacted() -> FaultyFiles:
    """Returns the directory of `whole` after a compaction and a received snapshot."""
    files = whole()
    storage = start(files)
    storage.compact(LogIndex(4))
    take_snapshot(storage, 3, 7)
    storage.write([vote(3), reset(3, 7)])
    storage.write([append(command(3, 8))])
    files.kill()
    return files


DIRECTORIES = {"whole": whole, "compacted": compacted}


@pytest.mark.parametrize("name", DIRECTORIES)
def test_the_bytes_written_equal_the_golden_files(name):
    files = DIRECTORIES[name]()
    written = {each: bytes(inode.cache) for each, inode in files.cached_names.items() if each != "LOCK"}
    if os.environ.get("RAFT_GOLDEN_REWRITE"):
        (GOLDEN / name).mkdir(parents=True, exist_ok=True)
        for path in (GOLDEN / name).iterdir():
            path.unlink()
        for each, data in written.items():
            (GOLDEN / name / each).write_bytes(data)
    assert {path.name: path.read_bytes() for path in (GOLDEN / name).iterdir()} == written


def load(name: str) -> FaultyFiles:
    files = FaultyFiles(seed=2)
    files.exists = True
    for path in (GOLDEN / name).iterdir():
        data = path.read_bytes()
        files.cached_names[path.name] = files.platter_names[path.name] = Inode(bytearray(data), bytearray(data))
    return files


def read(name: str) -> FileStorage:
    return start(load(name))


def test_a_whole_log_can_be_read():
    storage = read("whole")
    found = storage.recovered
    assert found.incarnation.start_count == 3
    assert found.genesis == GENESIS
    assert found.hard_state == vote(2)
    assert found.base == GENESIS_ID
    assert found.entries == (
        entry(1, 1),
        command(1, 2),
        entry(1, 3, CONFIGURATION),
        command(2, 4),
        command(2, 5),
    )
    assert found.snapshot == meta(2, 4)


def test_a_compacted_log_can_be_read():
    storage = read("compacted")
    found = storage.recovered
    assert found.incarnation.start_count == 4
    assert found.genesis == GENESIS
    assert found.hard_state == vote(3)
    assert found.base == EntryId(Term(3), LogIndex(7))
    assert found.entries == (command(3, 8),)
    assert found.snapshot == meta(3, 7)
    assert read_snapshot(storage, 7) == state_at(7)


@pytest.mark.parametrize("kind", range(1, 14))
def test_the_golden_files_contain_every_record_type(kind):
    marker = b"\xd7R" + bytes([FORMAT_VERSION, kind])
    assert any(marker in path.read_bytes() for path in GOLDEN.glob("*/*") if path.is_file())


def test_a_directory_is_rejected_after_one_start_of_a_release_with_a_newer_format(monkeypatch):
    files = load("whole")
    with monkeypatch.context() as patch:
        patch.setattr(records, "FORMAT_VERSION", FORMAT_VERSION + 1)
        patch.setattr(records, "READABLE_FORMATS", range(FORMAT_VERSION, FORMAT_VERSION + 2))
        start(files)
    with pytest.raises(StorageError, match=f"has format {FORMAT_VERSION + 1}"):
        start(files)


@pytest.fixture
def older(monkeypatch) -> FaultyFiles:
    """The files of `whole`, marked with a format that this version no longer reads."""
    with monkeypatch.context() as patch:
        patch.setattr(records, "FORMAT_VERSION", 2)
        patch.setattr(records, "READABLE_FORMATS", range(2, 3))
        patch.setattr(snapshots, "READABLE_FORMATS", range(2, 3))
        return whole()


def test_a_directory_of_an_older_format_is_rejected_and_says_the_way_over(older):
    with pytest.raises(StorageError, match="file format 2") as rejection:
        start(older)
    assert MIGRATION in str(rejection.value)


@pytest.mark.parametrize("name", ["log-00000004.seg", "snap-00000000000000000004-00000002.snap"])
def test_a_single_file_of_an_older_format_is_no_damage(name, older):
    """As a program that was cut off while it wrote a directory again would leave it."""
    files = whole()
    inode = files.cached_names[name]
    inode.cache[:] = older.cached_names[name].cache
    with pytest.raises(StorageError, match=f"{name} was written by an earlier version"):
        start(files)


def test_a_backup_of_an_older_format_is_rejected_and_says_the_way_over(older, tmp_path):
    """The newest snapshot of a member is a backup, too."""
    snapshot = tmp_path / "snap-00000000000000000004-00000002.snap"
    snapshot.write_bytes(older.cached_names[snapshot.name].cache)
    with pytest.raises(BackupError, match="file format 2") as rejection:
        BackupReader(str(snapshot))
    assert MIGRATION in str(rejection.value)
