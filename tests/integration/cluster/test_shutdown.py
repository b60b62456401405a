"""Tests that `kv.shutdown` leaves no actor behind, even if some are dead already or others start meanwhile."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import ray

from raft_actors import faults, kv
from raft_actors.cluster.caller import shutdown
from raft_actors.core.types import MemberId
from raft_actors.errors import ConfigError, DirectoryLocked, PeerFailed, RaftActorsError, StorageError, UnknownStore
from raft_actors.network.names import NAMESPACE, peer_name, server_name
from raft_actors.storage.inspection import inspect_directory
from tests.support.cluster.lost_files import crash, errors_of, save_twice
from tests.support.cluster.world import FAST, actors_of, all_running, eventually, keeper_of, kill_process, leader_of

pytestmark = [pytest.mark.cluster, pytest.mark.long]

CONFIG = kv.Config(raft=FAST)


def peer_of(group: str) -> Any:
    """Returns the peer of the group's only member."""
    return ray.get_actor(peer_name(group, MemberId(0)), namespace=NAMESPACE)


@pytest.fixture
def when_members_have_ended(monkeypatch: pytest.MonkeyPatch) -> Callable[[Callable[[], object]], None]:
    """Registers an action to run once in the next shutdown, right after the peers are killed."""

    def do(action: Callable[[], object]) -> None:
        kill_peers = shutdown._kill_peers

        def kill_them(*arguments: object) -> list[str]:
            monkeypatch.undo()
            failures = kill_peers(*arguments)
            action()
            return failures

        monkeypatch.setattr(shutdown, "_kill_peers", kill_them)

    return do


def test_shutdown_takes_a_snapshot_of_a_long_log(group_name: str, data_dir: str) -> None:
    with kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG) as store:
        store.put_many({"a": bytes(600_000), "b": bytes(600_000)}, timeout_s=20.0)
    (member,) = kv.status(group_name).members
    assert not member.snapshot_index
    kv.shutdown(group_name)
    (snapshot,) = Path(data_dir).glob(f"{group_name}/0/*.snap")
    assert snapshot.stat().st_size > 1_200_000


def delete_files(data_dir: str, pattern: str) -> None:
    files = list(Path(data_dir).glob(pattern))
    assert files
    for file in files:
        file.unlink(missing_ok=True)  # a compaction may have been faster


@pytest.mark.slow
def test_a_shutdown_replaces_a_deleted_snapshot_or_else_leaves_the_store_running(
    group_name: str, data_dir: str, tmp_path: Path
) -> None:
    store = kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG)
    save_twice(group_name, 0)
    obstacles = [Path(data_dir, group_name, "0", f"snap-{index:020d}-00000001.snap.new") for index in range(200)]
    for obstacle in obstacles:
        obstacle.mkdir()
    delete_files(data_dir, "*/0/*.snap")
    eventually(lambda: "its snapshot of index" in str(errors_of(group_name)))
    with pytest.raises(StorageError, match=r"was not shut down.*its snapshot of index.*no snapshot was taken"):
        kv.shutdown(group_name)
    assert store.get("a") == 1
    for obstacle in obstacles:
        obstacle.rmdir()
    kv.shutdown(group_name)
    assert kv.start(group_name, data_dir=data_dir, config=CONFIG).get("a") == 1

    Path(data_dir, group_name, "0").rename(Path(data_dir, group_name, "0.aside"))  # the name of a quarantine
    eventually(lambda: errors_of(group_name))
    with pytest.raises(StorageError, match=r"directory was deleted, renamed or replaced.*save a backup"):
        kv.shutdown(group_name)
    backup = kv.admin.save_snapshot(group_name, str(tmp_path / "backup"))
    with pytest.raises(PeerFailed, match="directory was deleted, renamed or replaced"):
        kv.shutdown(group_name, flush=False)
    assert kv.admin.restore_snapshot(backup.path, group_name, members=1, data_dir=f"{data_dir}/new").get("a") == 1


def change_files(group_name: str, data_dir: str, how: str) -> None:
    """Replaces each member's newest log file by a copy, or truncates or deletes all that a start reads."""
    eventually(lambda: all_running(group_name))
    kv.membership(group_name).wait_for_all()  # a member that still reads its files would fail
    for directory in Path(data_dir).glob("*/[0-9]"):
        segments = sorted(directory.glob("*.seg"))
        if how == "replaced":
            os.replace(shutil.copy2(segments[-1], directory / "copy"), segments[-1])
            continue
        for file in (*segments, *directory.glob("*.snap"), directory / "IDENTITY"):
            if how == "deleted":
                file.unlink()
            else:
                os.truncate(file, file.stat().st_size // 2)


@pytest.mark.parametrize(
    ("members", "how"),
    [
        (1, "replaced"),
        *(pytest.param(1, how, marks=pytest.mark.slow) for how in ("truncated", "deleted")),
        *(pytest.param(3, how, marks=pytest.mark.slow) for how in ("replaced", "truncated", "deleted")),
    ],
)
def test_a_store_whose_files_were_changed_resumes_with_every_write(
    group_name: str, data_dir: str, members: int, how: str
) -> None:
    store = kv.start(group_name, members=members, data_dir=data_dir, config=CONFIG)
    for number in range(40):
        if number == 30:
            change_files(group_name, data_dir, how)
        store.put(f"key/{number}", number)
    kv.shutdown(group_name)
    store = kv.start(group_name, data_dir=data_dir, config=CONFIG)
    assert [store.get(f"key/{number}") for number in range(40)] == list(range(40))


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("lost", ["oldest segment", "folder", "lock"])
def test_a_store_makes_up_for_lost_files_without_a_shutdown(
    group_name: str, data_dir: str, members: int, lost: str
) -> None:
    config = kv.Config(raft=replace(FAST, segment_bytes_max=4096))
    store = kv.start(group_name, members=members, data_dir=data_dir, config=config)
    for number in range(40):
        store.put(f"key/{number}", bytes(300))
    kv.membership(group_name).wait_for_all()
    directories = [Path(data_dir, group_name, str(each)) for each in range(members)]
    if lost == "folder":
        shutil.rmtree(Path(data_dir, group_name))
        store.put("key/0", bytes(300))
    for member_id, directory in enumerate(directories):
        if lost == "oldest segment":
            min(directory.glob("*.seg")).unlink()
        elif lost == "lock":
            (directory / "LOCK").unlink()
            with pytest.raises(DirectoryLocked):
                inspect_directory(str(directory), group=group_name, member_id=MemberId(member_id))
    replacement = "LOCK" if lost == "lock" else "*.snap"
    eventually(lambda: all(any(each.glob(replacement)) for each in directories) and not errors_of(group_name))
    crash(group_name)
    store = kv.start(group_name, data_dir=data_dir, config=config)
    assert [store.get(f"key/{number}") for number in range(40)] == [bytes(300)] * 40
    kv.membership(group_name).wait_for_all()
    shutil.rmtree(directories[0])
    kv.shutdown(group_name, delete_data=True)
    assert not Path(data_dir, group_name).exists()


@pytest.mark.slow
def test_an_idle_follower_alone_replaces_its_lost_snapshot(group_name: str, data_dir: str) -> None:
    kv.start(group_name, data_dir=data_dir, config=CONFIG)
    follower = (leader_of(group_name) + 1) % 3
    save_twice(group_name, follower)
    delete_files(data_dir, f"*/{follower}/*.snap")
    eventually(lambda: any(Path(data_dir).glob(f"*/{follower}/*.snap")) and not errors_of(group_name))


@pytest.mark.slow
def test_a_crash_while_a_directory_is_made_again_gives_an_error_whose_advice_helps(
    group_name: str, data_dir: str
) -> None:
    kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG).put("a", 1)
    crash(group_name)
    directory = Path(data_dir, group_name, "0")
    shutil.rmtree(directory)
    directory.with_suffix(".recreating").mkdir(0o700)
    with pytest.raises(RaftActorsError, match=r"moved or deleted while its member was running.*delete_data=True"):
        kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG)
    with suppress(PeerFailed):
        kv.shutdown(group_name, delete_data=True)
    assert kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG).get("a") is None


@pytest.mark.slow
def test_a_member_that_crashed_while_it_made_its_directory_again_can_be_replaced(
    group_name: str, data_dir: str
) -> None:
    kv.start(group_name, data_dir=data_dir, config=CONFIG).put("a", 1)
    crash(group_name)
    directory = Path(data_dir, group_name, "1")
    shutil.rmtree(directory)
    directory.with_suffix(".recreating").mkdir(0o700)
    assert kv.start(group_name, data_dir=data_dir, config=CONFIG).get("a") == 1
    eventually(lambda: "member replace" in str(errors_of(group_name)))
    kv.membership(group_name).replace(1)
    eventually(lambda: all_running(group_name))


@pytest.mark.slow
@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("how", ["truncated", "deleted"])
def test_an_idle_store_resumes_although_its_snapshots_and_all_its_log_files_were_lost(
    group_name: str, data_dir: str, members: int, how: str
) -> None:
    kv.start(group_name, members=members, data_dir=data_dir, config=CONFIG).put("large", bytes(100_000))
    for member_id in range(members):
        ray.get(ray.get_actor(peer_name(group_name, MemberId(member_id)), namespace=NAMESPACE).save_snapshot.remote())
    kv.shutdown(group_name)
    kv.start(group_name, data_dir=data_dir, config=CONFIG).put("last", 1)
    change_files(group_name, data_dir, how)
    kv.shutdown(group_name)
    store = kv.start(group_name, data_dir=data_dir, config=CONFIG)
    assert (store.get("large"), store.get("last")) == (bytes(100_000), 1)


@pytest.mark.slow
def test_a_snapshot_makes_up_for_an_old_segment_and_for_an_idle_followers_snapshot(
    group_name: str, data_dir: str
) -> None:
    kv.start(group_name, members=2, data_dir=data_dir, config=CONFIG).put("b", 2)
    kv.shutdown(group_name)
    kv.start(group_name, data_dir=data_dir, config=CONFIG).put("c", 3)
    delete_files(data_dir, "*/*/log-00000001.seg")
    kv.shutdown(group_name)
    assert kv.start(group_name, data_dir=data_dir, config=CONFIG).get("b") == 2
    follower = 1 - leader_of(group_name)
    save_twice(group_name, follower)
    delete_files(data_dir, f"*/{follower}/*.snap")
    kv.shutdown(group_name)
    assert kv.start(group_name, data_dir=data_dir, config=CONFIG).get("a") == 1


def test_a_start_during_a_shutdown_waits_and_creates_a_new_store(
    group_name: str, data_dir: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the start would attach to members that are ending, and wait for data that is being deleted."""
    kill_peers, starts = shutdown._kill_peers, []

    def start() -> int:
        with kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG) as store:
            return store.put("k", 2, if_version=0, timeout_s=20.0)

    def kill_them_late(*arguments: Any) -> list[str]:
        starts.append(pool.submit(start))
        with pytest.raises(TimeoutError):
            starts[0].result(2.0)
        return kill_peers(*arguments)

    with kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG) as store:
        before = store.put("k", 1)
    with ThreadPoolExecutor(1) as pool:
        monkeypatch.setattr(shutdown, "_kill_peers", kill_them_late)
        kv.shutdown(group_name, delete_data=True)
        monkeypatch.undo()
        assert starts[0].result(60.0) > before, "it is a new store, with numbers of its own"
    kv.shutdown(group_name)


def test_shutdown_works_when_the_keeper_and_the_member_are_dead(group_name: str, data_dir: str) -> None:
    kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG).close()
    member = kv.status(group_name).members[0]
    ray.kill(keeper_of(group_name), no_restart=True)
    kill_process(member.pid, member.server_pid)
    kv.shutdown(group_name)
    assert actors_of(group_name) == []
    with pytest.raises(UnknownStore):
        kv.shutdown(group_name)
    assert (Path(data_dir) / group_name / "0" / "IDENTITY").exists()


@pytest.mark.slow(except_cases=1)
@pytest.mark.parametrize("somebody_knows", [True, False])
def test_delete_data_without_a_keeper_asks_a_peer_for_the_path_or_fails(
    somebody_knows: bool, group_name: str, data_dir: str
) -> None:
    kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG).close()
    ray.kill(keeper_of(group_name), no_restart=True)
    if somebody_knows:
        kv.shutdown(group_name, delete_data=True)
    else:
        ray.kill(peer_of(group_name), no_restart=True)
        eventually(lambda: actors_of(group_name) == [server_name(group_name, MemberId(0))])
        with pytest.raises(PeerFailed, match=r"no data was deleted.*by hand"):
            kv.shutdown(group_name, delete_data=True)
    assert actors_of(group_name) == []
    assert (Path(data_dir) / group_name).exists() is not somebody_knows


@pytest.mark.slow
def test_a_keeper_that_restarts_during_the_shutdown_leaves_no_members(
    group_name: str, data_dir: str, when_members_have_ended: Callable[[Callable[[], object]], None]
) -> None:
    """The restarted keeper knows nothing of the shutdown, and recreates the members."""

    def start_again() -> None:
        ray.kill(keeper_of(group_name), no_restart=False)
        eventually(lambda: peer_name(group_name, MemberId(0)) in actors_of(group_name))

    kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG).close()
    when_members_have_ended(start_again)
    kv.shutdown(group_name, delete_data=True)
    assert actors_of(group_name) == []
    assert not (Path(data_dir) / group_name).exists()


@pytest.mark.slow
def test_an_injector_created_during_the_shutdown_is_stopped_too(
    group_name: str, data_dir: str, when_members_have_ended: Callable[[Callable[[], object]], None]
) -> None:
    """Else the next group of this name would obey it."""
    kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG, faults=True).close()
    when_members_have_ended(lambda: faults.connect(group_name))
    kv.shutdown(group_name)
    assert actors_of(group_name) == []


def test_members_left_by_an_interrupted_shutdown_keep_their_options(group_name: str, data_dir: str) -> None:
    """A new keeper with default options would delete data in the wrong folder."""
    kv.start(group_name, members=1, data_dir=data_dir, config=CONFIG).close()
    ray.kill(keeper_of(group_name), no_restart=True)
    eventually(lambda: f"raft:{group_name}:keeper" not in actors_of(group_name))
    with pytest.raises(ConfigError, match="data_dir"):
        kv.start(group_name, data_dir="/elsewhere")
    with kv.start(group_name) as store:
        assert store.put("k", 1) > 0
    kv.shutdown(group_name, delete_data=True)
    assert not (Path(data_dir) / group_name).exists()
