"""A second Unix user tries to take a store's folders. unit/storage/test_owners.py has more paths."""

from __future__ import annotations

import os
import shutil
import stat
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import raft_actors
from raft_actors import kv
from raft_actors.errors import ConfigError, StartFailed
from tests.support.cluster.world import FAST, Tally, actors_of
from tests.support.other_user import NOBODY, as_other_user, needs_other_user, shared_folder
from tests.support.storage.persister import SqlitePersister

pytestmark = [pytest.mark.cluster, pytest.mark.long, needs_other_user]


@pytest.mark.slow
def test_another_users_folder_starts_nothing_and_the_advice_keeps_the_data(group_name: str, tmp_path: Path) -> None:
    shared = shared_folder(tmp_path)
    as_other_user("mkdir -m 777 data", shared)
    start = partial(kv.start, group_name, members=1, data_dir=str(shared / "data"), config=kv.Config(raft=FAST))

    def assert_rejected(error: type[Exception], **options: Any) -> None:
        with pytest.raises(error, match=f"data belongs to user {NOBODY}"):
            start(**options)
        assert actors_of(group_name) == []

    assert_rejected(ConfigError, data_dir=str(tmp_path / "ours"), record_dir=str(shared / "data"))
    assert_rejected(StartFailed)
    with start(config=kv.Config(raft=FAST, allow_unsafe_data_dir=True)) as store:
        store.put("k", 1)
    kv.shutdown(group_name)
    assert_rejected(StartFailed)
    (tmp_path / "ours").mkdir()
    shutil.move(shared / "data" / group_name, tmp_path / "ours" / group_name)
    with start(data_dir=str(tmp_path / "ours")) as store:
        assert store.get("k") == 1


@pytest.mark.slow
def test_a_persisters_folder_is_private_before_its_first_write(group_name: str, data_dir: str) -> None:
    def persister(path: str, **options: Any) -> SqlitePersister:
        os.makedirs(path, exist_ok=True)
        assert stat.S_IMODE(os.stat(path).st_mode) == 0o700
        return SqlitePersister(path, **options)

    raft_actors.start(group_name, Tally, members=1, data_dir=data_dir, config=FAST, storage=persister).close()
