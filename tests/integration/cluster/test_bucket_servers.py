"""Tests archive, restore, backup and deletion against the object storage server that TEST_BUCKET_SERVER selects."""

from __future__ import annotations

import os
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.archive.bucket import complete
from raft_actors.archive.real_bucket import open_bucket
from raft_actors.archive.transfers import PART_BYTES
from tests.support.bucket_servers import SERVER, Remote
from tests.support.cluster.world import FAST, PATIENCE_S

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.long,
    pytest.mark.skipif(SERVER == "moto", reason="other tests do this with moto; see make test-buckets"),
]


def test_start_flush_restore_verify_backup_and_delete(group_name: str, data_dir: str, remote: Remote) -> None:
    in_bucket: dict[str, Any] = {"storage_options": remote.options}
    local: dict[str, Any] = {"data_dir": data_dir, "config": kv.Config(raft=FAST), "start_timeout_s": PATIENCE_S}
    values = {f"k{number}": os.urandom(PART_BYTES // 10) for number in range(11)}  # the backup goes up in two parts
    store = kv.start(group_name, members=1, storage_path=remote.uri, archive=kv.ArchiveConfig(**in_bucket), **local)
    for key, value in values.items():
        store.put(key, value, timeout_s=PATIENCE_S)
    store.flush(timeout_s=PATIENCE_S)
    kv.shutdown(group_name, delete_data=True)

    store = kv.start(group_name, storage_path=remote.uri, archive=kv.ArchiveConfig(**in_bucket), **local)
    assert (store.began, dict(store.scan_iter(timeout_s=PATIENCE_S)) == values) == ("restored", True)
    saved = kv.admin.save_snapshot(group_name, f"{remote.uri}/backup", **in_bucket)
    kv.shutdown(group_name, delete_data=True)
    assert not kv.admin.verify_archive(group_name, remote.uri, **in_bucket).flaws
    assert kv.admin.delete_archive(group_name, remote.uri, **in_bucket) > 0
    assert [each.name for each in complete(open_bucket(*remote).list())] == ["backup"]

    store = kv.admin.restore_snapshot(saved.path, group_name, **in_bucket, **local)
    assert dict(store.scan_iter(timeout_s=PATIENCE_S)) == values
