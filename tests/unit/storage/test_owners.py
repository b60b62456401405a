"""A second Unix user gets to a path first. No data directory, run or archive may then be opened there."""

from __future__ import annotations

import logging
import os
import shutil
import stat
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from raft_actors import kv
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.cluster.caller.arguments import build_options
from raft_actors.cluster.recording.record_dir import make_run_directory
from raft_actors.config import RaftConfig
from raft_actors.errors import ArchiveRejected, BackupError, ConfigError, StorageError
from raft_actors.recording.writer import new_run_directory
from raft_actors.simulation.simulation import simulate
from raft_actors.storage.custom import LabelledStorage
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import try_location
from raft_actors.storage.protection import foreign_part, sync_ancestors
from raft_actors.storage.restoring import RestoreTarget, remove_unfinished
from raft_actors.storage.wal import FileStorage
from tests.support.other_user import NOBODY, as_other_user, needs_other_user, shared_folder
from tests.support.storage.directories import everything_below, open_at
from tests.support.storage.logs import GENESIS, GROUP, MEMBER
from tests.support.storage.persister import SqlitePersister

pytestmark = needs_other_user

REQUIRED = {
    "group": GROUP,
    "machine": object,
    "application": object,
    "open_storage": FileStorage.open,
    "config": RaftConfig(),
    "allow_unsafe_data_dir": False,
    "settings": b"",
}
TRAPS = {
    "their folder": "mkdir -m 777 data",
    "their link to our folder": "ln -s ../ours data",
    "their link to nothing": "ln -s ../missing data",
}
"""What the other user does in the shared folder, before we use `shared/data`."""


def open_persister(root: Path, *, allow: bool = False) -> LabelledStorage:
    path = str(root / GROUP / "0")
    return LabelledStorage(partial(SqlitePersister, path), path, GROUP, MEMBER, allow_unsafe=allow)


def restore_target(root: Path) -> RestoreTarget:
    path = str(root / GROUP / "0")
    return RestoreTarget(path=path, group=GROUP, member_id=MEMBER, segment_bytes_max=4096, allow_unsafe_data_dir=False)


USES: dict[str, Callable[[Path], object]] = {
    "file storage": lambda root: open_at(root / GROUP / "0").close(),
    "persister": lambda root: open_persister(root).close(),
    "preflight": lambda root: try_location(str(root / GROUP), allow_unsafe_data_dir=False, files=Files()),
    "restore": lambda root: remove_unfinished(restore_target(root)),
    "run": lambda root: make_run_directory(str(root), GROUP),
    "archive": lambda root: complete(open_bucket(str(root / GROUP)).put("object", b"")),
    "archive's reader": lambda root: complete(open_bucket(f"file://{root / GROUP}", is_read_only=True).get("object")),
}
each_use = pytest.mark.parametrize("use", USES)


@pytest.fixture
def shared(tmp_path: Path) -> Path:
    (tmp_path / "ours").mkdir()
    return shared_folder(tmp_path)


def assert_rejected(use: str, root: Path, *, unchanged: Path) -> None:
    before = everything_below(unchanged)
    with pytest.raises((StorageError, ConfigError), match=f"belongs to user {NOBODY}"):
        USES[use](root)
    assert everything_below(unchanged) == before


@each_use
@pytest.mark.parametrize("trap", TRAPS)
def test_a_path_through_another_users_name_is_rejected(shared: Path, use: str, trap: str) -> None:
    as_other_user(TRAPS[trap], shared)
    assert_rejected(use, shared / "data", unchanged=shared.parent)


@each_use
@pytest.mark.parametrize("trap", TRAPS)
def test_our_own_link_is_checked_on_each_step_to_its_target(shared: Path, use: str, trap: str) -> None:
    as_other_user(TRAPS[trap], shared)
    (shared.parent / "link").symlink_to("ours/../shared/data")
    assert_rejected(use, shared.parent / "link", unchanged=shared.parent)


@pytest.mark.parametrize("use", ["file storage", "persister", "run"])
@pytest.mark.parametrize("trap", TRAPS)
def test_a_name_that_is_taken_just_before_we_create_it_is_rejected(
    shared: Path, use: str, trap: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_directory = Files.make_directory

    def be_second(files: Files, path: str) -> None:
        as_other_user(TRAPS[trap], shared)
        make_directory(files, path)

    monkeypatch.setattr(Files, "make_directory", be_second)
    with pytest.raises((StorageError, ConfigError), match=f"belongs to user {NOBODY}"):
        USES[use](shared / "data")
    assert [*shared.glob("data/*"), *shared.parent.glob("ours/*")] == []


def test_the_name_of_the_next_run_cannot_be_taken(shared: Path, volume: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft_actors.recording.writer.time.strftime", lambda *_: "20270101T000000Z")
    for folder in (shared, volume):
        as_other_user(f"mkdir -m 777 {new_run_directory(folder, GROUP)}", folder)
        assert_rejected("run", folder, unchanged=folder)


@each_use
def test_our_own_names_in_a_shared_folder_are_accepted(shared: Path, use: str) -> None:
    (shared / "link").symlink_to("../ours")
    USES[use](shared / "link")
    USES[use](shared / "data")


@pytest.fixture
def volume(tmp_path: Path) -> Path:
    """Another user's folder, in a place where only we could have put it."""
    (folder := tmp_path / "volume").mkdir(mode=0o755)
    os.chown(folder, NOBODY, NOBODY)
    return folder


@each_use
def test_the_owner_of_our_home_is_trusted(shared: Path, use: str, monkeypatch: pytest.MonkeyPatch) -> None:
    as_other_user("mkdir home '~'", shared)
    (shared / "link").symlink_to("home")
    monkeypatch.chdir(shared)
    for no_home in ("~", "home", str(shared / "missing")):
        monkeypatch.setenv("HOME", no_home)
        assert_rejected(use, shared / "home" / "data", unchanged=shared)
    monkeypatch.setenv("HOME", str(shared / "link"))
    USES[use](shared / "home" / "data")


@pytest.mark.parametrize("use", ["file storage", "persister", "preflight", "restore"])
def test_another_users_volume_takes_no_data(volume: Path, use: str) -> None:
    assert_rejected(use, volume / "data", unchanged=volume)


def test_the_advised_record_dir_is_the_writers_own(shared: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    as_other_user("mkdir data", shared)
    monkeypatch.setenv("HOME", str(shared.parent / "ours"))
    with pytest.raises(ConfigError) as raised:
        make_run_directory(str(shared / "data"), GROUP)
    advised = str(raised.value).partition("such as ")[2].strip("'")
    assert make_run_directory(advised, GROUP).parent == shared.parent / "ours" / "runs"
    with pytest.raises(ConfigError, match="a home that does not exist"):
        simulate(1, record_dir="~no-such-user/runs")


def test_a_folder_in_another_users_home_gets_a_durable_name(volume: Path) -> None:
    synced = []

    class Watched(Files):
        def sync(self, descriptor: int) -> None:
            synced.append(os.fstat(descriptor).st_ino)

    (volume / "data").mkdir()
    sync_ancestors(Watched(), str(volume / "data"))
    assert synced == [volume.stat().st_ino]


def test_another_users_volume_takes_runs_with_one_warning(volume: Path, caplog: pytest.LogCaptureFixture) -> None:
    for _ in range(2):
        simulate(1, record_dir=str(volume / "runs")).close()
    assert len(list(volume.glob("runs/*/meta.json"))) == 2
    assert sum(f"{volume} belongs to user {NOBODY}" in each for each in caplog.messages) == 1


def test_a_shared_folder_in_another_users_volume_is_still_checked(volume: Path) -> None:
    as_other_user("mkdir data", shared := shared_folder(volume))
    assert_rejected("run", shared / "data", unchanged=volume)
    (shared / "up").symlink_to("..")
    USES["run"](shared / "up" / "runs")


def test_a_cycle_of_links_ends_the_search(shared: Path) -> None:
    (shared / "a").symlink_to("b/x")
    (shared / "b").symlink_to("a/y")
    assert foreign_part(Files(), str(shared / "a")) is None


def test_both_ways_out_keep_the_data(shared: Path) -> None:
    as_other_user("mkdir -m 777 data", shared)
    with closing(open_at(shared / "data" / GROUP / "0", allow=True)) as storage:
        storage.write_genesis(GENESIS)
    with pytest.raises(StorageError, match=r"move the store's folder there.*allow_unsafe_data_dir=True"):
        open_at(shared / "data" / GROUP / "0")
    with closing(open_at(shared / "data" / GROUP / "0", allow=True)) as storage:
        assert storage.recovered.genesis == GENESIS
    shutil.move(shared / "data" / GROUP, shared.parent / "ours")
    with closing(open_at(shared.parent / "ours" / GROUP / "0")) as storage:
        assert storage.recovered.genesis == GENESIS


def test_a_persisters_folders_are_private_before_it_is_opened(shared: Path) -> None:
    path = shared / GROUP / "0"
    modes = []

    def open_storage() -> SqlitePersister:
        modes.append([stat.S_IMODE(each.stat().st_mode) for each in (path.parent, path) if each.exists()])
        return SqlitePersister(str(path))

    for _ in range(2):
        LabelledStorage(open_storage, str(path), GROUP, MEMBER, allow_unsafe=False).close()
        path.chmod(0o755)
    assert modes == [[0o700], [0o700, 0o700]]


@pytest.mark.parametrize("argument", ["storage_path", "restore_from"])
def test_an_archive_in_a_teams_folder_is_accepted_with_a_warning(
    shared: Path, volume: Path, argument: str, caplog: pytest.LogCaptureFixture
) -> None:
    for folder, warnings in ((volume / "team", 1), (shared / "mine", 0)):
        caplog.clear()
        with caplog.at_level(logging.WARNING):
            build_options(**REQUIRED, **{"storage_path": "/archive", argument: str(folder)})
        assert sum(f"belongs to user {NOBODY}" in each for each in caplog.messages) == warnings
        USES["archive"](folder)


@pytest.mark.parametrize("use", ["archive", "archive's reader"])
def test_a_strangers_archive_in_our_shared_folder_is_rejected(shared: Path, use: str) -> None:
    as_other_user(f"mkdir -m 777 {GROUP} && touch {GROUP}/object", shared)
    assert_rejected(use, shared, unchanged=shared)
    with pytest.raises(ArchiveRejected, match="there is no archive"):  # an operator may still look at it
        kv.admin.inspect_archive(GROUP, shared)


def test_an_archives_name_that_is_taken_just_before_we_create_it_is_rejected(
    shared: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Path, "mkdir", lambda *_: as_other_user("mkdir -m 777 data", shared))
    with pytest.raises(ConfigError, match=f"belongs to user {NOBODY}"):
        USES["archive"](shared / "data")
    assert [*shared.glob("data/*")] == []


@pytest.mark.parametrize("name", ["prod.backup", "data/prod.backup"])
def test_a_strangers_backup_in_a_shared_folder_is_not_restored(shared: Path, volume: Path, name: str) -> None:
    as_other_user(f"mkdir data && touch {name}", shared)
    for path in (shared / name, f"file://{shared / name}"):
        with pytest.raises(ConfigError, match=f"belongs to user {NOBODY}.*restore the copy"):
            kv.admin.restore_snapshot(path, GROUP)
    for folder in (shared.parent / "ours", volume):  # the advice, and a team's folder
        with pytest.raises(BackupError):  # the file is read, and found empty
            kv.admin.restore_snapshot(shutil.copy(shared / name, folder), GROUP)
