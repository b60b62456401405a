"""Tests on real Ray of a user's persister that writes into its `path`. test_examples.py runs the guide's short case."""

from __future__ import annotations

import errno
import json
import sqlite3
from contextlib import suppress
from functools import partial
from pathlib import Path

import pytest
import ray

import raft_actors
from raft_actors import faults, kv
from raft_actors.kv.cli.doctor import examine
from tests.support.cluster.world import FAST, PATIENCE_S, Tally, eventually, kill_process, query_member, row_of
from tests.support.storage.persister import SqlitePersister

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


def test_a_group_starts_is_repaired_resumes_and_is_deleted(group_name: str, data_dir: str, tmp_path: Path) -> None:
    start = partial(raft_actors.start, group_name, Tally, data_dir=data_dir, config=FAST)
    group = start(storage=SqlitePersister)
    for command in (b"a", b"b"):
        group.submit(command, timeout_s=PATIENCE_S)
        ray.get([peer.save_snapshot.remote() for peer in group.peers])
    assert examine(group_name).problems == []

    before = group.status()[0]
    ray.get(group.peers[0].kill.remote())
    eventually(lambda: (now := group.status()[0]).state == "running" and now.pid != before.pid)
    assert group.status()[0].directory_id == before.directory_id
    group.membership.replace(1)
    group.submit(b"c", timeout_s=PATIENCE_S)
    group.shutdown()

    with pytest.raises(raft_actors.ConfigError, match="members: given 5, stored 3"):
        start(storage=SqlitePersister, members=5)
    with pytest.raises(raft_actors.ConfigError, match="only with the default file storage"):
        start(storage=SqlitePersister, storage_path=tmp_path / "archive")
    plan = kv.admin.plan_recovery(group_name, 0, data_dir=data_dir)
    with pytest.raises(raft_actors.StorageError, match="neither resume nor recover"):
        kv.admin.recover(plan, force_new_cluster=True, state_machine=Tally, data_dir=data_dir)
    with pytest.raises(raft_actors.StartFailed, match="start it with that storage"):
        start()
    with suppress(raft_actors.PeerFailed):
        kv.shutdown(group_name)

    group = start(storage=SqlitePersister, must_exist=True)
    assert group.began == "resumed"
    backup = kv.admin.save_snapshot(group_name, str(tmp_path / "backup"))
    group.shutdown(delete_data=True)
    assert list(Path(data_dir).iterdir()) == []
    with kv.admin.restore_snapshot(backup.path, group_name, state_machine=Tally, members=1, data_dir=data_dir) as group:
        assert json.loads(group.query(b"")) == {"a": 1, "b": 1, "c": 1}


def test_a_member_is_kept_down_and_wiped(group_name: str, data_dir: str) -> None:
    group = raft_actors.start(group_name, Tally, data_dir=data_dir, config=FAST, storage=SqlitePersister, faults=True)
    with group, faults.connect(group_name) as injector:
        group.submit(b"a", timeout_s=PATIENCE_S)
        before = row_of(group_name, 0)
        injector.kill(0, stay_down=True)
        eventually(lambda: "in use by another process" in str(row_of(group_name, 0).error))
        group.submit(b"b", timeout_s=PATIENCE_S)
        injector.restart(0)
        eventually(lambda: query_member(group_name, 0, b"") == group.query(b"", timeout_s=PATIENCE_S))
        assert row_of(group_name, 0).directory_id == before.directory_id

        Path(data_dir, group_name, "0", "tables").mkdir()
        injector.wipe(0)
        eventually(lambda: row_of(group_name, 0).directory_id not in (None, before.directory_id))
        assert not Path(data_dir, group_name, "0", "tables").exists()
        group.membership.replace(0)
        eventually(lambda: json.loads(query_member(group_name, 0, b"") or b"{}") == {"a": 1, "b": 1})
        injector.check()


def test_a_passing_error_passes_and_is_shown(group_name: str, data_dir: str, tmp_path: Path) -> None:
    def fail_once(method: str, error: Exception) -> None:
        with suppress(FileNotFoundError):
            (tmp_path / method).unlink()
            raise error

    class Unlucky(SqlitePersister):  # type: ignore[misc]
        def write(self, records: object) -> None:
            fail_once("write", OSError(errno.ENOSPC, "No space left on device"))
            super().write(records)

        def begin_snapshot(self, meta: object) -> object:
            fail_once("begin_snapshot", sqlite3.OperationalError("database or disk is full"))
            return super().begin_snapshot(meta)

        def open_snapshot(self, index: int) -> object:
            fail_once("open_snapshot", sqlite3.OperationalError("database is locked"))
            return super().open_snapshot(index)

        def close(self) -> None:
            super().close()
            fail_once("close", sqlite3.OperationalError("unable to close"))

    group = raft_actors.start(group_name, Tally, members=1, data_dir=data_dir, config=FAST, storage=Unlucky)
    (tmp_path / "write").touch()
    group.submit(b"a", timeout_s=PATIENCE_S)
    eventually(lambda: "failed in write: OSError" in str(row_of(group_name, 0).error))

    (tmp_path / "begin_snapshot").touch()
    with pytest.raises(raft_actors.OperationError, match="database or disk is full"):
        ray.get(group.peers[0].save_snapshot.remote())
    ray.get(group.peers[0].save_snapshot.remote())

    (tmp_path / "open_snapshot").touch()
    kill_process(row_of(group_name, 0).server_pid)  # its successor reads the snapshot
    assert json.loads(group.query(b"", timeout_s=PATIENCE_S)) == {"a": 1}
    eventually(lambda: "database is locked" in str(row_of(group_name, 0).error))

    (tmp_path / "close").touch()
    with pytest.raises(raft_actors.PeerFailed, match="unable to close"):
        group.shutdown(delete_data=True)
