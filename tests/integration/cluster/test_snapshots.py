"""Tests on real Ray that members take snapshots while serving, restart from them, and send them to lagging members."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import psutil
import pytest
import ray

import raft_actors
from raft_actors import kv
from raft_actors.cluster.caller.status import MemberStatus
from raft_actors.errors import BackupError, OperationError
from tests.support.cluster.world import (
    FAST,
    Load,
    Tally,
    all_running,
    eventually,
    kill_process,
    peer_of,
    row_of,
    shutting_down,
)

pytestmark = [pytest.mark.cluster, pytest.mark.long]

NAME = "snapshots"
SMALL = replace(FAST, snapshot_log_bytes=400_000, snapshot_slice_bytes_max=256 * 1024)
"""A snapshot every 200 kB of log; a state of some megabytes travels in many slices, through the object store."""
VALUE = "v" * 10_000
DAMAGED = "snapshot_damaged"
AT_ONCE = 10
"""The number of concurrent puts. They share an entry, which must stay below the snapshot threshold."""
LOG_MOST = 2 * SMALL.snapshot_log_bytes


@pytest.fixture(scope="module")
def store(ray_cluster: None, module_data_dir: str) -> Iterator[kv.Client]:
    """Three members that the tests of this module share."""
    with (
        shutting_down(NAME),
        kv.start(NAME, members=3, data_dir=module_data_dir, config=kv.Config(raft=SMALL)) as client,
    ):
        yield client


@pytest.fixture(autouse=True)
def healthy(store: kv.Client) -> None:
    """Before each test, waits until all members of the shared store run."""
    eventually(lambda: all_running(NAME))


def members() -> tuple[MemberStatus, ...]:
    return kv.status(NAME).members


def fill(store: kv.Client, prefix: str, count: int = 60) -> dict[str, str]:
    """Writes `count` keys, by default enough for several snapshots, and returns them."""
    written = {f"{prefix}{number:04}": f"{number}{VALUE}" for number in range(count)}
    for first in range(0, count, AT_ONCE):
        keys = list(written)[first : first + AT_ONCE]
        for future in [store.submit_put(key, written[key]) for key in keys]:
            future.result(60)
    return written


def snapshot_indexes() -> list[int]:
    return [member.snapshot_index or 0 for member in members()]


def test_all_members_take_snapshots_and_their_logs_stay_small(store: kv.Client) -> None:
    written: dict[str, str] = {}
    for _ in range(4):
        before = snapshot_indexes()
        for _ in range(3):  # the same keys: where the state grows, snapshots become rarer
            written |= fill(store, "a", 20)
        eventually(lambda: all(now > was for now, was in zip(snapshot_indexes(), before, strict=True)))  # noqa: B023
    eventually(lambda: all((member.log_bytes or LOG_MOST) < LOG_MOST for member in members()))
    assert store.get_many(list(written)) == written


def test_an_application_that_died_continues_from_the_snapshot(store: kv.Client) -> None:
    written = fill(store, "b")
    eventually(lambda: all(snapshot_indexes()))
    before = members()
    kill_process(*[member.server_pid for member in before])
    after = eventually(lambda: all_running(NAME))
    assert {member.server_pid for member in after}.isdisjoint(member.server_pid for member in before)
    assert store.get_many(list(written)) == written


def test_no_data_is_lost_when_every_process_is_killed(store: kv.Client) -> None:
    written = fill(store, "c")
    before = members()
    kill_process(*[pid for member in before for pid in (member.pid, member.server_pid)])
    after = eventually(lambda: all_running(NAME))
    assert [member.directory_id for member in after] == [member.directory_id for member in before]
    assert all(now.snapshot_index >= was.snapshot_index for now, was in zip(after, before, strict=True))
    assert store.get_many(list(written)) == written


@pytest.mark.slow
def test_a_peer_that_died_alone_has_its_snapshot_and_its_application_continues(store: kv.Client) -> None:
    written = fill(store, "p")
    before = members()
    kill_process(*[member.pid for member in before if member.role != "leader"])
    after = eventually(lambda: all_running(NAME))
    assert all(now.snapshot_index >= was.snapshot_index for now, was in zip(after, before, strict=True))
    assert store.get_many(list(written)) == written


def test_a_member_that_lags_behind_the_compacted_log_gets_a_snapshot(store: kv.Client) -> None:
    """The member is suspended while the others compact the entries that it needs."""
    laggard = next(member for member in members() if member.role != "leader")
    stopped = [psutil.Process(laggard.pid), psutil.Process(laggard.server_pid)]
    with Load(lambda label: store.put(f"d-load-{label}", label, timeout_s=20)) as load:
        for process in stopped:
            process.send_signal(signal.SIGSTOP)
        try:
            written = fill(store, "d", 20)
            others = [peer_of(NAME, at) for at in range(3) if at != laggard.id]
            for _ in range(4):  # compacts past all entries that the laggard has, or that Ray has queued for it
                store.put("d-between", 1, timeout_s=20)
                ray.get([peer.save_snapshot.remote() for peer in others])
        finally:
            for process in stopped:
                process.send_signal(signal.SIGCONT)
        index = max(snapshot_indexes())
        eventually(lambda: (members()[laggard.id].last_applied or 0) >= index)
        load.wait_for_more()
    assert store.get_many(list(written)) == written
    eventually(lambda: len({member.last_applied for member in members()}) == 1)
    events = ray.get(peer_of(NAME, laggard.id).events.remote(0, 0))
    kinds = [(event["kind"], event["details"].get("how")) for event in events]
    assert ("snapshot", "fetched") in kinds
    assert all(member.stall_ms_max is not None and member.server_stall_ms_max is not None for member in members())


@pytest.mark.slow
def test_a_member_with_a_damaged_snapshot_falls_back_to_the_previous_one(
    ray_cluster: None, data_dir: str, group_name: str
) -> None:
    """The log reaches back to the older snapshot, so even a single member loses nothing."""
    with kv.start(group_name, members=1, data_dir=data_dir, config=kv.Config(raft=SMALL)) as store:
        for round_ in range(2):
            store.put_many({f"k{round_}-{number}": number for number in range(100)})
            index = ray.get(peer_of(group_name, 0).save_snapshot.remote())
        store.put("last", "after the snapshots")
    kv.shutdown(group_name)
    (newest,) = (file for file in Path(data_dir).rglob("*.snap") if f"snap-{index:020d}" in file.name)
    data = bytearray(newest.read_bytes())
    data[len(data) // 2] ^= 1
    newest.write_bytes(data)
    with kv.start(group_name, members=1, data_dir=data_dir) as store:
        assert store.get("last") == "after the snapshots"
        assert len(store.scan("k")) == 200
        events = ray.get(peer_of(group_name, 0).events.remote(0, 0))
        reasons = [event["details"]["why"] for event in events if event["kind"] == DAMAGED]
        assert len(reasons) == 1
        assert newest.name.split("-")[1] in reasons[0]
        assert (row_of(group_name, 0).snapshot_index or 0) < index


def test_save_snapshot_works_on_a_small_log(store: kv.Client) -> None:
    store.put("small", 1)
    eventually(lambda: len({member.last_applied for member in members()}) == 1)
    applied = [member.last_applied or 0 for member in members()]
    peers = [peer_of(NAME, member) for member in range(3)]
    indexes = ray.get([peer.save_snapshot.remote() for peer in peers])
    assert min(indexes) >= min(applied)
    assert [member.snapshot_index for member in members()] == indexes
    assert ray.get([peer.save_snapshot.remote() for peer in peers]) == indexes, "nothing new was applied"


class SlowToLoad(Tally):
    """A state machine that takes 70 s to restore its snapshot, which is more than a start's default timeout."""

    def snapshot(self) -> Iterator[bytes]:
        for _ in range(70):
            yield bytes(2**20)

    def restore(self, chunks: Iterator[memoryview]) -> None:
        for chunk in chunks:
            time.sleep(len(chunk) / 2**20)  # the injected fault: loading takes a second for each MiB


@pytest.mark.slow
@pytest.mark.timeout(240)
def test_a_start_waits_while_a_member_loads_its_snapshot(ray_cluster: None, data_dir: str, group_name: str) -> None:
    raft_actors.start(group_name, SlowToLoad, members=1, data_dir=data_dir).shutdown()
    lines: list[str] = []
    group = raft_actors.start(group_name, SlowToLoad, data_dir=data_dir, on_progress=lines.append)
    assert group.submit(b"x") == b"1"
    assert sum("MiB of its snapshot" in line for line in lines) > 5


class FailingSnapshots(Tally):
    """A state machine whose `snapshot` always fails."""

    def snapshot(self) -> Iterator[bytes]:
        raise RuntimeError("the tally is silent")


@pytest.mark.slow
def test_a_machine_that_cannot_be_snapshotted_continues_until_its_log_is_full(
    ray_cluster: None, data_dir: str, group_name: str
) -> None:
    config = raft_actors.RaftConfig(snapshot_log_bytes=50_000, log_bytes_max=200_000)
    group = raft_actors.start(group_name, FailingSnapshots, members=1, data_dir=data_dir, config=config)
    group.submit(b"x")
    eventually(lambda: kv.status(group_name).members[0].last_applied)
    with pytest.raises(OperationError, match="RuntimeError"):
        ray.get(group.peers[0].save_snapshot.remote())
    with pytest.raises(BackupError, match=r"RuntimeError in snapshot.*fix `snapshot`"):
        kv.admin.save_snapshot(group_name, f"{data_dir}/backup", timeout_s=30)
    rejections = []
    for number in range(60):
        try:
            group.submit(b"x" * 5_000 + str(number).encode())
        except OperationError as rejection:
            rejections.append(rejection.outcome)
    assert set(rejections) == {"not_done"}
    assert group.query(b"")
    assert group.submit(b"x", exempt=True) == b"2"
    (member,) = kv.status(group_name).members
    assert "RuntimeError" in (member.snapshot_error or "")
    assert (member.pressure, "log_bytes_max" in (member.warning or "")) == ("short", True)
    assert os.path.isdir(data_dir)


def test_a_member_that_cannot_write_a_snapshot_is_backed_up_from_memory(
    ray_cluster: None, data_dir: str, group_name: str, tmp_path: Path
) -> None:
    with kv.start(group_name, members=1, data_dir=data_dir) as store:
        values = {f"k{number}": os.urandom(500_000) for number in range(10)}  # two slices
        store.put_many(values)
        (member,) = kv.status(group_name).members
        for index in range(100):  # no snapshot's file can be created
            Path(data_dir, group_name, "0", f"snap-{index:020d}-00000001.snap.new").mkdir()
        backup = kv.admin.save_snapshot(group_name, str(tmp_path / "backup"))
        assert kv.status(group_name).members[0].snapshot_index == 0
        assert backup.index >= (member.commit_index or 0)
    kv.shutdown(group_name)
    with kv.admin.restore_snapshot(backup.path, group_name, members=1, data_dir=f"{data_dir}/restored") as restored:
        assert restored.get_many(values) == values
