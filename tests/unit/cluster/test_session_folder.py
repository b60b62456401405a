"""Data in Ray's session folder, where a submitted job runs, is rejected or gets a warning. Each advice is followed."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from click.testing import CliRunner

from raft_actors import kv
from raft_actors.cluster.caller.backup import Backup
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, StorageError
from raft_actors.kv.admin import backup
from raft_actors.kv.cli import backup as cli_backup
from raft_actors.kv.cli.options import Common
from raft_actors.kv.lifecycle import store_options
from raft_actors.storage.directory import open_data_directory
from raft_actors.storage.files import Files
from raft_actors.storage.inspection import member_path
from raft_actors.storage.protection import in_ray_session

SESSION = "session_2026-03-01_14-30-00_123456_77"
each_way_there = pytest.mark.parametrize("path", ["{job}/data", "~/ray/session_latest/data", "$JOB/data"])


@pytest.fixture(autouse=True)
def _in_a_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (job := tmp_path / "ray" / SESSION / "runtime_resources" / "working_dir_files" / "_ray_pkg_1").mkdir(parents=True)
    (tmp_path / "ray" / "session_latest").symlink_to(SESSION)
    monkeypatch.setattr("raft_actors.storage.protection._check_filesystem", Mock())  # `tmp_path` may be on tmpfs
    monkeypatch.chdir(job)
    monkeypatch.setenv("JOB", str(job))
    monkeypatch.setenv("HOME", str(tmp_path))


def advised(message: object) -> str:
    """Returns the path that a message recommends."""
    assert "in Ray's session folder" in str(message)
    return str(re.findall(r"'(~/[^']*)'", str(message))[-1])


@each_way_there
def test_a_data_dir_is_rejected(path: str) -> None:
    def open_at(root: str, *, allow: bool = False) -> None:
        place = member_path(root.format(job=os.getcwd()), "s", MemberId(0))
        open_data_directory(place, group="s", member_id=MemberId(0), allow_unsafe_data_dir=allow, files=Files()).close()

    with pytest.raises(StorageError, match="allow_unsafe_data_dir=True") as rejection:
        open_at(path)
    open_at(advised(rejection.value))
    open_at(path, allow=True)


@each_way_there
@pytest.mark.parametrize("as_uri", [False, True])
def test_a_storage_path_is_rejected(path: str, as_uri: bool) -> None:
    path = path.format(job=os.getcwd())
    path = f"file://{os.path.expanduser(os.path.expandvars(path))}" if as_uri else path
    with pytest.raises(ConfigError, match="allow_unsafe_data_dir=True") as rejection:
        kv.start("s", storage_path=path)
    for lasting in (advised(rejection.value), f"s3://bucket/{SESSION}"):
        store_options("s", kv.Config(), storage_path=lasting, restore_from=path)
    store_options("s", kv.Config(allow_unsafe_data_dir=True), storage_path=path)


def test_a_record_dir_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    store_options("s", kv.Config(), record_dir="runs")
    store_options("s", kv.Config(), record_dir=advised(caplog.text))
    assert len(caplog.records) == 1


@pytest.mark.parametrize("path", ["monday", "{job}/monday", "file://{job}/monday", "{home}/ray/session_latest/monday"])
def test_a_backup_is_rejected_before_it_is_written(path: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fields: dict[str, Any] = dict.fromkeys(Backup.__annotations__)
    monkeypatch.setattr(backup, "save_group", save := Mock(return_value=Backup(**fields)))
    with pytest.raises(ConfigError, match=r"in Ray's session folder.*your home directory"):
        kv.admin.save_snapshot("s", path.format(job=os.getcwd(), home=tmp_path))
    save.assert_not_called()
    kv.admin.save_snapshot("s", os.path.expanduser("~/monday"))
    save.assert_called_once()


def test_a_dump_is_rejected_unless_it_goes_to_stdout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raft_actors.kv.cli.backup._dump", dump := Mock())
    assert "in Ray's session folder" in str(CliRunner().invoke(cli_backup.dump, ["monday"], obj=Common()).exception)
    dump.assert_not_called()
    assert CliRunner().invoke(cli_backup.dump, [], obj=Common()).exit_code == 0


@pytest.mark.parametrize("path", ["/data/session_7/store", f"/data/my_{SESSION}", f"/data/{SESSION}.saved", "/tmp/ray"])
def test_a_similar_name_is_accepted(path: str) -> None:
    assert in_ray_session(path) is None
