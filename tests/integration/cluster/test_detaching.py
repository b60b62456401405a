"""A stopped store leaves its archive only if its caller asks for that."""

from __future__ import annotations

import re
import shutil

import pytest

from raft_actors import kv
from raft_actors.kv.admin import backup
from tests.support.cluster.shell import Shell
from tests.support.cluster.world import FAST, PATIENCE_S, actors_of

pytestmark = [pytest.mark.cluster, pytest.mark.long]

DETACH = kv.ArchiveConfig(detach=True)


@pytest.fixture
def options(data_dir):
    return {"data_dir": data_dir, "config": kv.Config(raft=FAST), "start_timeout_s": PATIENCE_S}


def rejected(path):
    return pytest.raises(kv.ConfigError, match=re.escape(f"give storage_path='{path}'"))


@pytest.mark.slow
def test_a_start_must_name_the_archive_or_detach_it(group_name, data_dir, options, tmp_path):
    first, second = tmp_path / "first", tmp_path / "second"
    kv.start(group_name, members=1, storage_path=first, **options).put("epoch", 1)
    assert kv.start(group_name, **options).began == "running"
    kv.shutdown(group_name)
    for path in (None, second):
        with rejected(first):
            kv.start(group_name, storage_path=path, **options)
        assert not actors_of(group_name)
    assert not second.exists()

    kv.start(group_name, storage_path=second, archive=DETACH, **options).put("epoch", 2)
    kv.shutdown(group_name)
    with rejected(second):
        kv.start(group_name, storage_path=first, **options)
    shutil.rmtree(f"{data_dir}/{group_name}")
    assert kv.start(group_name, storage_path=second, **options).get("epoch") == 2
    kv.shutdown(group_name)

    Shell(group_name).out("start", "--data-dir", data_dir, "--detach-archive")
    kv.shutdown(group_name)
    assert kv.start(group_name, **options).get("epoch") == 2, "the option is needed only once"


def test_a_recovery_must_name_the_archive_or_detach_it(group_name, data_dir, options, tmp_path, monkeypatch):
    path = tmp_path / "archive"
    kv.start(group_name, members=1, storage_path=path, **options).put("epoch", 1)
    kv.shutdown(group_name)

    def recover(**others):
        plan = kv.admin.plan_recovery(group_name, 0, data_dir=data_dir)
        return kv.admin.recover(plan, force_new_cluster=True, **options, **others)

    with rejected(path):
        recover()
    with monkeypatch.context() as patch:  # the caller dies before any member has opened the new directory
        patch.setattr(backup, "_start_restored", lambda *_: None)
        recover(storage_path=path)
    with rejected(path):
        kv.start(group_name, **options)
    assert recover(archive=DETACH).get("epoch") == 1
