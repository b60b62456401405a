"""The folder of a user's own storage is recognised, locked and deleted, and is never taken for an empty directory."""

from __future__ import annotations

from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest

from raft_actors.errors import DirectoryLocked, StorageError, StorageFailed
from raft_actors.storage import custom
from raft_actors.storage.inspection import delete_directory, holds_anything, inspect_with, peek_identity, read_settings
from raft_actors.storage.wal import FileStorage
from tests.support.storage.logs import GENESIS, GROUP, MEMBER, append, command
from tests.support.storage.persister import SqlitePersister
from tests.unit.storage.contract import StorageContract

WHO = {"group": GROUP, "member_id": MEMBER}
FILES = partial(FileStorage.open, **WHO, segment_bytes_max=700, allow_unsafe_data_dir=True)


@pytest.fixture
def path(tmp_path):
    return str(tmp_path / GROUP / str(MEMBER))


def opened(path, persister=SqlitePersister):
    return closing(custom.LabelledStorage(partial(persister, path), path, GROUP, MEMBER, allow_unsafe=True))


def fill(path, persister=SqlitePersister):
    with opened(path, persister) as storage:
        storage.write_genesis(GENESIS)
        storage.write([append(command(1, 1))])


def test_other_processes_see_the_id_and_the_content(path):
    with opened(path) as storage:
        assert peek_identity(path, **WHO) == storage.recovered.incarnation.directory_id
        assert peek_identity(path, group="other", member_id=MEMBER) is None
        assert not holds_anything(path)
    fill(path)
    assert holds_anything(path)
    assert read_settings(path, **WHO) == GENESIS.settings
    assert inspect_with(SqlitePersister, 700, path, **WHO).last == command(1, 1).id


def test_an_open_folder_is_neither_opened_again_nor_deleted(path):
    second = Mock()
    with opened(path):
        with pytest.raises(DirectoryLocked):
            opened(path, second)
        with pytest.raises(DirectoryLocked):
            delete_directory(path, **WHO)
    second.assert_not_called()


def test_a_deletion_takes_any_names_follows_no_link_and_can_be_repeated(path, tmp_path, monkeypatch):
    Path(path, "tables", "deep").mkdir(parents=True)
    Path(path, "IDENTITY").write_text("the persister's")
    Path(path, "link").symlink_to(tmp_path)
    (tmp_path / "kept").touch()
    fill(path)
    with monkeypatch.context() as patch:
        patch.setattr(custom.shutil, "rmtree", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            delete_directory(path, **WHO)
    assert delete_directory(path, **WHO)
    assert not Path(path).exists()
    assert (tmp_path / "kept").exists()


def test_a_label_that_missed_the_genesis_is_repaired_by_the_next_opening(path, monkeypatch):
    with opened(path) as storage, monkeypatch.context() as patch:
        patch.setattr(custom, "write_text", Mock(side_effect=OSError(5, "planted")))
        with pytest.raises(StorageFailed):
            storage.write_genesis(GENESIS)
    with opened(path):
        assert holds_anything(path)


def in_subfolder(path):
    return SqlitePersister(f"{path}/other")


@pytest.mark.parametrize(
    ("right", "wrong"), [(SqlitePersister, FILES), (FILES, SqlitePersister), (SqlitePersister, in_subfolder)]
)
def test_another_storage_is_rejected_and_the_right_one_still_resumes(path, right, wrong):
    fill(path, right)
    with pytest.raises(StorageError, match="start it with th"):
        opened(path, wrong)
    with opened(path, right) as storage:
        assert storage.recovered.entries == (command(1, 1),)


def test_a_wrapped_file_storage_opens_an_empty_folder_and_locks_it(path):
    Path(path).mkdir(0o700, parents=True)
    with opened(path, FILES) as storage:
        Path(path, "LOCK").unlink()
        with pytest.raises(DirectoryLocked):
            opened(path, FILES)
        assert storage.file_storage.check_files() is None
        assert Path(path, "LOCK").exists()


def test_a_damaged_label_is_written_again_once_it_is_deleted(path):
    fill(path)
    Path(path, "PERSISTER").write_text("{")
    with pytest.raises(StorageError, match="delete this file"):
        opened(path)
    Path(path, "PERSISTER").unlink()
    with opened(path):
        assert holds_anything(path)


@pytest.mark.parametrize(
    ("guarantee", "arguments"),
    [
        (StorageContract.test_the_directory_keeps_its_id_and_every_start_gets_a_new_number, ()),
        (StorageContract.test_what_was_written_is_there_after_a_crash, ()),
        (StorageContract.test_truncation_forgets_the_suffix_for_ever, ()),
        (StorageContract.test_a_snapshot_that_was_not_committed_is_not_there, ()),
        (StorageContract.test_a_snapshot_cannot_be_committed_after_close, ()),
        (StorageContract.test_an_open_snapshot_stays_readable_after_its_removal, ()),
        (StorageContract.test_compaction_forgets_what_is_covered_and_nothing_else, ()),
        (StorageContract.test_a_reset_begins_the_log_behind_a_snapshot, ()),
        (StorageContract.test_a_log_that_does_not_hold_the_snapshots_last_entry_is_reset_by_the_start, (3, 4)),
        (StorageContract.test_entries_after_a_snapshot_survive_a_restart, ()),
    ],
)
def test_the_guides_persister_returns_what_it_stored(path, guarantee, arguments):
    with ExitStack() as stack:

        class OnSqlite(StorageContract):
            def open(self):
                return stack.enter_context(opened(path))

            def crash(self, storage):
                storage.close()

        guarantee(OnSqlite(), *arguments)
