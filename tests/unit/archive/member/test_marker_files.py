"""A member's marker files in a real data directory, whose storage writes lost files again."""

from __future__ import annotations

import shutil
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from raft_actors.archive.member.extension import ArchiveExtension
from raft_actors.archive.member.marker_files import MarkerFiles
from raft_actors.config import ArchiveOptions, RaftConfig
from raft_actors.peer.environment import PeerOptions
from raft_actors.storage import directory, starts
from raft_actors.storage.inspection import member_path
from raft_actors.storage.wal import FileStorage
from tests.support.storage.disks import GROUP
from tests.unit.peer.node import ONE

pytestmark = pytest.mark.quick


@pytest.fixture
def options(tmp_path: Path) -> PeerOptions:
    archive = ArchiveOptions(storage_path=str(tmp_path / "bucket"))
    return PeerOptions(group=GROUP, member_id=ONE, config=RaftConfig(), data_dir=str(tmp_path), archive=archive)


def path_of(options: PeerOptions) -> Path:
    return Path(member_path(options.data_dir, GROUP, ONE))


def open_storage(options: PeerOptions) -> FileStorage:
    path = str(path_of(options))
    return FileStorage.open(path, group=GROUP, member_id=ONE, segment_bytes_max=2**20, allow_unsafe_data_dir=True)


def test_a_start_without_the_archive_changes_the_files_and_the_storage_does_not_undo_that(options: PeerOptions) -> None:
    with closing(open_storage(options)) as storage:
        ArchiveExtension(options).opened(storage)
        MarkerFiles(options, storage).write_superseded("owner 2 has the archive")
        MarkerFiles(options, storage).write_restorable_mark("a")
        assert storage.known_files.lost_markers() == []
        for name in (directory.COUNTS, directory.SUPERSEDED):
            (path_of(options) / name).unlink()
            assert storage.known_files.lost_markers() == [name]
            storage.known_files.rewrite(name)
    starts_before = (path_of(options) / starts.STARTS).read_bytes()

    with closing(open_storage(options)) as storage:
        extension = ArchiveExtension(replace(options, archive=None))
        extension.opened(storage)
        assert extension.row() == {"dropped_archive": options.archive.uri(GROUP)}
        assert (path_of(options) / starts.STARTS).read_bytes() != starts_before
        assert not (path_of(options) / directory.SUPERSEDED).exists()
        assert storage.known_files.lost_markers() == []


def test_no_marker_is_written_into_a_directory_that_has_replaced_the_own(options: PeerOptions) -> None:
    with closing(open_storage(options)) as storage:
        markers = MarkerFiles(options, storage)
        shutil.rmtree(path_of(options))
        with closing(open_storage(options)):
            markers.write_superseded("owner 2 has the archive")
            markers.write_restorable_mark("a")
            assert not {directory.COUNTS, directory.SUPERSEDED} & {each.name for each in path_of(options).iterdir()}
