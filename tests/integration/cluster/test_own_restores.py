"""Tests on real Ray that a group with a user's state machine can be restored and recovered, but only with its class."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import raft_actors
from raft_actors import kv
from raft_actors.kv.cli.doctor import examine
from tests.support.cluster.shell import Shell
from tests.support.cluster.world import FAST, PATIENCE_S, Tally, lose_member_1

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CONFIG = kv.Config(raft=FAST)
RECOVER = ("recover", "--from", "0", "--force-new-cluster", "--yes")


def counts(group: raft_actors.Group) -> object:
    return json.loads(group.query(b"", timeout_s=PATIENCE_S))


def files_in(folder: str | Path) -> dict[Path, bytes]:
    """LOCK names the last process that has read the directory."""
    return {each: each.read_bytes() for each in Path(folder).rglob("*") if each.is_file() and each.name != "LOCK"}


def test_a_backup_is_restored_with_the_class(group_name: str, data_dir: str, tmp_path: Path) -> None:
    class Limited(Tally):
        size_bytes = size_bytes_max = 100

    shell, file = Shell(group_name), str(tmp_path / "backup")
    sessions = raft_actors.SessionLimits(sessions_max=77)
    group = raft_actors.start(group_name, Limited, members=1, data_dir=data_dir, config=FAST, sessions=sessions)
    group.submit(b"a")
    found = examine(group_name)
    assert found.problems == []
    assert [risk for risk in found.risks if "durable" in risk or "quota" in risk] == []
    assert "raft_actors.connect" in shell.run("get", "a").stderr
    shell.out("snapshot", "save", file)
    group.shutdown(delete_data=True)

    assert "state_machine=YourClass" in shell.fails("snapshot", "restore", file, "--data-dir", data_dir)
    assert files_in(data_dir) == {}
    with kv.admin.restore_snapshot(file, group_name, state_machine=Limited, data_dir=data_dir, config=CONFIG) as group:
        group.submit(b"b")
        assert counts(group) == {"a": 1, "b": 1}


@pytest.mark.slow
def test_a_running_and_a_stopped_group_are_recovered_with_the_class(group_name: str, data_dir: str) -> None:
    shell = Shell(group_name)
    with raft_actors.start(group_name, Tally, members=2, data_dir=data_dir, config=FAST) as group:
        group.submit(b"a")
        pid = group.status()[0].pid
        lose_member_1(group, data_dir)
        assert "state_machine=YourClass" in shell.fails(*RECOVER)
        assert group.status()[0].pid == pid
    group = kv.admin.recover(kv.admin.plan_recovery(group_name, 0), force_new_cluster=True, state_machine=Tally)
    group.submit(b"b", timeout_s=PATIENCE_S)
    group.membership.wait_for_all()
    group.shutdown()

    before = files_in(data_dir)
    assert "state_machine=YourClass" in shell.fails(*RECOVER, "--data-dir", data_dir)
    assert "raft_actors.start(name, YourClass" in shell.fails("start", "--data-dir", data_dir)
    assert files_in(data_dir) == before
    plan = kv.admin.plan_recovery(group_name, 0, data_dir=data_dir)
    with kv.admin.recover(plan, force_new_cluster=True, state_machine=Tally, data_dir=data_dir, config=CONFIG) as group:
        assert counts(group) == {"a": 1, "b": 1}
        group.membership.wait_for_all()


@pytest.mark.slow
def test_an_archive_is_restored_only_with_the_class(group_name: str, data_dir: str, tmp_path: Path) -> None:
    shell, archive = Shell(group_name), str(tmp_path / "archive")
    with raft_actors.start(group_name, Tally, members=2, data_dir=data_dir, config=FAST, storage_path=archive) as group:
        group.submit(b"a")
        group.flush()
        lose_member_1(group, data_dir)
    assert "recover_from_archive(name, state_machine=YourClass)" in shell.fails("recover", "--from-archive", "--yes")
    group = kv.admin.recover_from_archive(group_name, state_machine=Tally)
    group.membership.wait_for_all()
    group.shutdown(delete_data=True)

    before = files_in(archive)
    assert "raft_actors.start(name" in shell.fails("start", "--data-dir", data_dir, "--storage-path", archive)
    assert (files_in(archive), files_in(data_dir)) == (before, {})
    with raft_actors.start(group_name, Tally, members=1, data_dir=data_dir, config=FAST, storage_path=archive) as group:
        assert counts(group) == {"a": 1}
