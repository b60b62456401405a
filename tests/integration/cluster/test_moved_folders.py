"""Another program moves a folder of a running store. The store keeps every key, and the moved copy does not start."""

from __future__ import annotations

import shutil
from pathlib import Path

import psutil
import pytest

from raft_actors import kv
from raft_actors.errors import PeerFailed, StartFailed
from tests.support.cluster.lost_files import crash, errors_of, save_twice
from tests.support.cluster.world import FAST, actors_of, all_running, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CONFIG = kv.Config(raft=FAST)


def started(name: str, root: Path, members: int) -> kv.Client:
    """A start needs member 0's snapshot to find the key "a"."""
    store = kv.start(name, members=members, data_dir=str(root), config=CONFIG)
    save_twice(name, 0)
    kv.membership(name).wait_for_all()
    return store


def move(root: Path, name: str, what: str) -> Path:
    """Returns the data root below which the moved directories are."""
    other = root.with_name("moved")
    if what == "root":
        return root.rename(other)
    other.mkdir(0o700)
    if what == "store":
        (root / name).rename(other / name)
    elif what == "members":
        (other / name).mkdir(0o700)
        for directory in list((root / name).iterdir()):
            directory.rename(other / name / directory.name)
    else:  # what `mv` does between two file systems
        shutil.copytree(root / name, other / name)
        shutil.rmtree(root / name)
    return other


def slow(*values: object) -> object:
    return pytest.param(*values, marks=pytest.mark.slow)


@pytest.mark.parametrize(
    ("members", "what", "then"),
    [
        (1, "store", "write, shutdown"),
        slow(3, "store", "write, shutdown"),
        slow(3, "root", "shutdown"),
        slow(1, "members", "shutdown"),
        slow(1, "root", "write, crash"),
        slow(3, "members", "write, crash"),
        slow(1, "across file systems", "shutdown"),
        slow(3, "across file systems", "write, shutdown"),
    ],
)
def test_the_store_keeps_every_key_and_the_moved_copy_is_rejected(
    group_name: str, data_dir: str, members: int, what: str, then: str
) -> None:
    root = Path(data_dir, "root")
    store = started(group_name, root, members)
    moved = move(root, group_name, what)
    if "write" in then:
        store.put("b", 2)
    if "crash" in then:
        crash(group_name)
    else:
        kv.shutdown(group_name)
        assert {file.stat().st_nlink for file in moved.glob("*/*/*")} == {1}, "the store shares a file with the copy"
    with pytest.raises(StartFailed, match=f"was not started.*is outdated.*new directory at {root}") as rejection:
        kv.start(group_name, data_dir=str(moved), config=CONFIG)
    assert "restart-member" not in str(rejection.value)
    eventually(lambda: not actors_of(group_name))
    store = kv.start(group_name, data_dir=str(root), config=CONFIG)
    assert (store.get("a"), store.get("b")) == (1, 2 if "write" in then else None)


@pytest.mark.slow
def test_an_archive_does_not_admit_the_moved_copy(group_name: str, data_dir: str, tmp_path: Path) -> None:
    root, options = Path(data_dir, "root"), {"members": 1, "storage_path": str(tmp_path), "config": CONFIG}
    kv.start(group_name, data_dir=str(root), **options).put("a", 1)
    moved = move(root, group_name, "root")
    kv.shutdown(group_name)
    with pytest.raises(StartFailed, match="is outdated"):
        kv.start(group_name, data_dir=str(moved), **options)
    assert kv.start(group_name, data_dir=str(root), **options).get("a") == 1


@pytest.mark.slow
def test_the_advice_to_go_back_to_the_moved_copy_works(group_name: str, data_dir: str) -> None:
    root = Path(data_dir, "root")
    started(group_name, root, 3)
    moved = move(root, group_name, "root")
    kv.shutdown(group_name)
    shutil.rmtree(root)
    with pytest.raises(StartFailed, match=f"delete {moved}/{group_name}/0/LOCATION, and recover from this member"):
        kv.start(group_name, data_dir=str(moved), config=CONFIG)
    (moved / group_name / "0" / "LOCATION").unlink()
    plan = kv.admin.plan_recovery(group_name, 0, data_dir=str(moved))
    assert kv.admin.recover(plan, force_new_cluster=True, data_dir=str(moved), config=CONFIG).get("a") == 1
    eventually(lambda: all_running(group_name))


@pytest.mark.slow
def test_one_outdated_directory_of_three_fails_its_member_until_that_is_replaced(
    group_name: str, data_dir: str
) -> None:
    store = started(group_name, Path(data_dir), 3)
    directory = Path(data_dir, group_name, "1")
    moved = directory.rename(Path(data_dir, "moved"))
    store.put("b", 2)
    kv.shutdown(group_name)
    shutil.rmtree(directory)
    moved.rename(directory)
    assert kv.start(group_name, data_dir=data_dir, config=CONFIG).get("b") == 2
    eventually(lambda: "is outdated" in str(errors_of(group_name)))
    assert "restart-member" not in str(errors_of(group_name))
    kv.membership(group_name).replace(1)
    eventually(lambda: all_running(group_name))


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3])
def test_after_a_crash_that_precedes_the_check_a_shutdown_fails_and_the_moved_copy_is_current(
    group_name: str, data_dir: str, members: int
) -> None:
    root = Path(data_dir, "root")
    started(group_name, root, members)
    peers = [psutil.Process(member.pid) for member in kv.status(group_name).members]
    for peer in peers:
        peer.suspend()
    moved = move(root, group_name, "root")
    for peer in peers:
        peer.kill()
    eventually(lambda: {member.state for member in kv.status(group_name).members} == {"uninitialised"})
    with pytest.raises(PeerFailed, match=r"none of its members has any data.*put them back"):
        kv.shutdown(group_name)
    shutil.rmtree(root)
    moved.rename(root)
    assert kv.start(group_name, data_dir=str(root), config=CONFIG).get("a") == 1
