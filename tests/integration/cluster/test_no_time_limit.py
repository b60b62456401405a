"""Tests on real Ray that the calls that manage a store accept `None` as their timeout."""

from __future__ import annotations

from pathlib import Path

import pytest

import raft_actors
from raft_actors import kv
from tests.support.cluster.world import FAST

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


def test_a_store_is_started_saved_stopped_and_restored_without_a_limit(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    config, archive, backup = kv.Config(raft=FAST), str(tmp_path / "archive"), str(tmp_path / "backup")
    kv.start(
        group_name, members=1, data_dir=data_dir, config=config, storage_path=archive, start_timeout_s=None
    ).close()
    with kv.connect(group_name, connect_timeout_s=None, timeout_s=None) as store:
        store.put("a", 1)
        store.flush()
        assert len(store.servers) == 1
    with raft_actors.connect(group_name, connect_timeout_s=None) as group:
        group.flush(timeout_s=None)
    members = kv.membership(group_name)
    members.move_leader(members.add(timeout_s=None), timeout_s=None)
    members.remove(0, timeout_s=None)
    assert len(members.list(timeout_s=None)) == 1
    kv.admin.save_snapshot(group_name, backup, timeout_s=None)
    kv.shutdown(group_name, delete_data=True, flush_timeout_s=None)
    with kv.admin.restore_snapshot(backup, group_name, data_dir=data_dir, config=config, start_timeout_s=None) as store:
        assert store.get("a", timeout_s=None) == 1
