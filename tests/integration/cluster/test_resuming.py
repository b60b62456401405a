"""Tests `kv.start` on stored data that has changed permissions, is missing, or comes from an older version."""

from __future__ import annotations

import pickle
import shutil
import stat
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.cluster.phases import AWAITING_LEADER, STARTING_KEEPER, STARTING_MEMBERS, phase_of
from raft_actors.errors import NotFound, StartFailed
from tests.support import error_cases
from tests.support.cluster.shell import Shell
from tests.support.cluster.world import FAST, actors_of, all_running, eventually, shutting_down
from tests.support.kv.backups import older_data_dir

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]

CONFIG = kv.Config(raft=FAST)
TOO_LONG_S = 60.0


def test_a_store_resumes_after_its_volume_was_made_group_writable(
    group_name: str, data_dir: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Kubernetes does that for an fsGroup.

    Later two members get unsafe directories, which the start reports at once.
    """
    with kv.start(group_name, members=3, data_dir=data_dir, config=CONFIG) as store:
        store.put("k", "v")
        assert store.began == "created"
        assert "share the machine" not in caplog.text, "the cluster has only one"
        assert pickle.loads(pickle.dumps(store)).began is None
    with raft_actors.connect(group_name) as group, kv.start(group_name) as store:
        assert (group.began, store.began) == (None, "running")
    kv.shutdown(group_name)

    root = Path(data_dir) / group_name
    subprocess.run(["chmod", "-R", "g+rwX", str(root)], check=True)
    progress: list[str] = []
    with kv.start(
        group_name,
        data_dir=data_dir,
        config=CONFIG,
        must_exist=True,
        start_timeout_s=TOO_LONG_S,
        on_progress=progress.append,
    ) as store:
        assert (store.began, store.get("k")) == ("resumed", "v")
    eventually(lambda: all_running(group_name))
    files = [path for member in root.iterdir() for path in member.iterdir()]
    assert {stat.S_IMODE(path.stat().st_mode) for path in files} == {0o600}
    assert list(dict.fromkeys(map(phase_of, progress))) == [STARTING_KEEPER, STARTING_MEMBERS, AWAITING_LEADER], (
        progress
    )
    kv.shutdown(group_name)

    for member in "01":
        (root / member / "LOCK").unlink()
        (root / member / "LOCK").symlink_to("/dev/null")
    began_s = time.monotonic()
    with pytest.raises(StartFailed) as rejection:
        kv.start(group_name, data_dir=data_dir, config=CONFIG, start_timeout_s=TOO_LONG_S)
    assert time.monotonic() - began_s < TOO_LONG_S / 2
    assert "a symbolic link was found instead of a file" in str(rejection.value)
    command = f"restart-member {' '.join(str(member) for member in range(2))}"
    assert f"run `raft-kv --name {group_name} {command}`" in str(rejection.value)
    assert f"with other options or code, run `raft-kv --name {group_name} shutdown` first" in str(rejection.value)
    for member in "01":
        (root / member / "LOCK").unlink()
    assert [row["id"] for row in Shell(group_name).rows(*command.split())] == [0, 1]
    with kv.start(group_name) as store:
        assert store.get("k", timeout_s=20.0) == "v"


def test_must_exist_fails_without_data_and_leaves_nothing_behind(group_name: str, data_dir: str) -> None:
    with error_cases.NOTHING_TO_RESUME.raises() as rejection:
        kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG, must_exist=True)
    assert rejection.value.searched == [f"{ray.util.get_node_ip_address()}:{data_dir}/{group_name}"]
    assert rejection.value.searched[0] in str(rejection.value)
    assert actors_of(group_name) == []
    assert not Path(data_dir).exists()

    def start(must_exist: bool) -> str | None:
        try:
            with kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG, must_exist=must_exist) as store:
                return store.began
        except NotFound:
            return None

    # A start that fails this way must not keep a concurrent start without `must_exist` from creating the store.
    with ThreadPoolExecutor(4) as starters:
        began = list(starters.map(start, [True, False, True, False]))
    assert "created" in (began[1], began[3])
    assert None not in (began[1], began[3])
    kv.shutdown(group_name)
    shutil.rmtree(data_dir)
    with error_cases.NOTHING_TO_RESUME.raises():
        kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG, must_exist=True)


@pytest.mark.usefixtures("ray_cluster", "a_real_disk")
def test_the_data_of_an_older_version_is_rejected_and_left_as_it_is(tmp_path: Path) -> None:
    def files() -> dict[Path, bytes]:
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file() and path.name != "LOCK"}

    data_dir = older_data_dir(tmp_path)
    before = files()
    with shutting_down("prod"):
        with pytest.raises(raft_actors.IncompatibleVersion, match=r"raft-actors 0\.9\.1.*raft-kv --name \S+ dump"):
            kv.start("prod", data_dir=data_dir)
        assert not actors_of("prod")
        with pytest.raises(raft_actors.IncompatibleVersion, match=r"raft-actors 0\.9\.1"):
            kv.admin.recover(
                kv.admin.plan_recovery("prod", member=0, data_dir=data_dir), force_new_cluster=True, data_dir=data_dir
            )
    assert files() == before
