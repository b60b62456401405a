"""Ray runs under a user id without a passwd entry, as in many containers, and the driver runs as root."""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.cluster.bare_nodes import BareCluster, bare_cluster
from tests.support.other_user import NOBODY, as_user, needs_other_user, shared_folder

pytestmark = [pytest.mark.cluster, pytest.mark.slow, needs_other_user, pytest.mark.usefixtures("a_real_disk")]

RAY_USER = 54321
HELPERS = """
import logging.handlers
from raft_actors.cluster.caller.lifecycle import groups
logging.getLogger("raft_actors").addHandler(log := logging.handlers.BufferingHandler(1000))

def attempt(call, *arguments, **options):
    "Returns the error, or else how often the store has started and the warnings."
    log.flush()
    try:
        with call(*arguments, members=1, start_timeout_s=120, **options) as store:
            count = store.counter("starts").add(1)
    except kv.errors.RaftActorsError as error:
        assert groups() == []
        return f"{type(error).__name__}: {error}"
    kv.shutdown()
    return f"start {count}: {[each.getMessage() for each in log.buffer]}"
"""


@contextmanager
def ray_of_a_user(root: Path, *variables: str) -> Iterator[BareCluster]:
    with bare_cluster(root) as cluster:
        os.chown(cluster.environment["RAY_TMPDIR"], RAY_USER, RAY_USER)
        prefix = (*as_user(RAY_USER), "env", "-u", "HOME", "-u", "RAFT_ACTORS_HOME", *variables)
        cluster.add("head", sys.executable, prefix=prefix)
        yield cluster


def group_folder(path: Path, owner: int) -> Path:
    """Creates a folder in which Ray's user can write through its group."""
    path.mkdir()
    os.chown(path, owner, RAY_USER)
    path.chmod(0o775)
    return path


def test_folders_are_judged_as_rays_user_who_trusts_the_owner_of_its_home(tmp_path: Path) -> None:
    shared = shared_folder(tmp_path)
    home, volume = group_folder(tmp_path / "home", 1000), group_folder(tmp_path / "volume", NOBODY)
    folders = [str(each / "runs") for each in (shared, shared, volume, tmp_path)]
    with ray_of_a_user(shared, f"HOME={home}") as cluster:
        saw = cluster.run(f"{HELPERS}report(starts=[attempt(kv.start, record_dir=each) for each in {folders}])")
    first, again, in_volume, of_root = saw["starts"]
    assert [each[:7] for each in (first, again, in_volume)] == ["start 1", "start 2", "start 3"], saw
    assert [each.count("belongs to user") for each in (first, again, in_volume)] == [0, 0, 1]
    assert of_root.startswith(f"ConfigError: record_dir='{tmp_path}/runs' cannot be written")
    assert len(list(tmp_path.glob("*/runs/*/meta.json"))) == 3
    assert (home / ".raft_actors" / "default" / "0").is_dir()


def test_without_a_home_no_store_is_created_and_an_existing_one_can_be_moved(tmp_path: Path) -> None:
    shared, lasting = shared_folder(tmp_path), group_folder(tmp_path / "lasting", RAY_USER)
    stray = shared / "~" / ".raft_actors"
    script = f"""
report(new=attempt(kv.start))
kv.start(members=1, data_dir="{stray}", start_timeout_s=120).close()  # where release 2.3 has put the data
kv.admin.save_snapshot("default", "backup")
kv.shutdown()
report(restored=attempt(kv.admin.restore_snapshot, "backup", name="copy"), existing=attempt(kv.start))
"""
    with ray_of_a_user(shared) as cluster:
        saw = cluster.run(HELPERS + script)
        for case, outcome in {"new": "StartFailed", "restored": "RecoveryRejected", "existing": "start 1"}.items():
            assert saw[case].startswith(outcome), saw
            assert "does not fully expand" in saw[case]
        assert f"{stray}/default" in saw["existing"]
        shutil.move(stray / "default", lasting)
        saw = cluster.run(f"{HELPERS}report(moved=attempt(kv.start, data_dir='{lasting}', must_exist=True))")
        assert saw["moved"] == "start 2: []"
        homeless = (*as_user(RAY_USER), "env", "-u", "HOME", f"RAY_ADDRESS={cluster.address}")
        raft_kv = Path(sys.executable).with_name("raft-kv")
        assert "No problems found" in cluster.command(*homeless, raft_kv, "doctor", "--timeout=120")
