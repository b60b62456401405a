"""A peer reports what is wrong with its disk, and nothing else. It replaces a snapshot that it cannot read."""

from __future__ import annotations

import errno
import os
import shutil
import threading
import time
from contextlib import closing, nullcontext
from pathlib import Path

import pytest

from raft_actors.errors import DirectoryLocked, LogDamaged, OperationError, PeerFailed, StorageError
from raft_actors.peer import disk_faults
from raft_actors.peer import peer as peer_module
from raft_actors.peer.daemons import file_check
from raft_actors.peer.disk_faults import WriteWatch
from raft_actors.peer.engine import PeerEngine
from raft_actors.peer.peer import Peer
from raft_actors.peer.snapshots import manager
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.storage import lost_files
from raft_actors.storage.directory import named_os_errors
from raft_actors.storage.files import Files
from raft_actors.storage.interface import Reading, Storage
from raft_actors.storage.wal import FileStorage
from tests.support.peer.running import LONG_S, wait_for
from tests.support.storage.disks import GROUP
from tests.unit.peer.node import ONE, Begin, Node, can_send_snapshot, error_of, leading, runtime_of, wait_for_state


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(disk_faults, "TICK_S", 0.002)
    monkeypatch.setattr(disk_faults, "STUCK_S", 0.01)
    monkeypatch.setattr(peer_module, "IO_RETRY_S", (0.001, 0.002))
    monkeypatch.setattr(peer_module, "LOCK_RETRY_S", (0.001, 0.002))
    monkeypatch.setattr(manager, "RETRY_MS", (1, 2))
    monkeypatch.setattr(lost_files, "REWRITE_DELAY_S", 0)


class BadFiles(Files):
    """Real files without syncs. The test can make syncs hang, the disk full, and snapshots fail or rot."""

    def __init__(self) -> None:
        self.answers = threading.Event()
        self.answers.set()
        self.snapshot_fault: int | str | None = None
        self.is_full = False

    def write(self, descriptor: int, data: bytes | memoryview, offset: int) -> int:
        if self.is_full:
            raise OSError(errno.ENOSPC, "planted")
        return super().write(descriptor, data, offset)

    def sync(self, descriptor: int) -> None:
        assert self.answers.wait(LONG_S)
        if threading.current_thread().name == "snapshot":
            if isinstance(self.snapshot_fault, int):
                raise OSError(self.snapshot_fault, "planted")
            if self.snapshot_fault == "rot":
                self.write(descriptor, memoryview(b"rot"), 50)

    sync_data = sync


class NodeWithFiles(Node):
    def __init__(self, path: Path, segment_bytes_max: int = 1 << 20) -> None:
        super().__init__()
        self.segment_bytes_max = segment_bytes_max
        self.path, self.files = path / "member", BadFiles()

    def open_storage(self, reading: Reading) -> Storage:  # type: ignore[override]
        options = {"segment_bytes_max": self.segment_bytes_max, "allow_unsafe_data_dir": True, "files": self.files}
        return FileStorage.open(str(self.path), group=GROUP, member_id=ONE, reading=reading, **options)


def fault_of(peer: Peer) -> str | None:
    return peer.describe()["disk_fault"]


@pytest.mark.parametrize("when", ["running", "starting"])
def test_a_write_that_hangs_is_reported_until_it_returns(begin: Begin, tmp_path: Path, when: str) -> None:
    node = NodeWithFiles(tmp_path)
    peer = leading(begin, node) if when == "running" else None
    node.files.answers.clear()
    try:
        peer = peer or begin(node)
        peer.propose(join_batches([raw_batch([b"y"])]), timeout_ms=0)
        wait_for(lambda: peer.describe()["disk_fault_s"] >= 0.03)
        assert (fault_of(peer), peer.describe()["state"]) == ("stuck", when)
        assert error_of(peer).startswith("its disk is stuck: a write has not returned for")
    finally:
        node.files.answers.set()
    wait_for(lambda: peer.describe()["error"] is None)


def test_only_the_time_in_which_the_process_runs_and_writes_counts() -> None:
    watch = WriteWatch()
    with watch:
        time.sleep(2 * disk_faults.STUCK_S)  # without ticks, as in a paused process
        assert watch.fault() is None
        watch.start(lambda _: None)
        wait_for(watch.fault)
        with watch.suspended():
            time.sleep(2 * disk_faults.STUCK_S)
            assert watch.fault() is None
        wait_for(watch.fault)
    assert watch.fault() is None
    watch.stop()


def as_opening_raises(number: int) -> Exception:
    with pytest.raises(StorageError) as raised, named_os_errors("/data"):
        raise OSError(number, "planted")
    return raised.value


@pytest.mark.parametrize("number", [errno.EIO, errno.EROFS], ids=errno.errorcode.get)
def test_a_bad_device_is_reported_with_the_duration_of_the_retries(begin: Begin, number: int) -> None:
    node = Node()
    node.rejecting = as_opening_raises(number)
    peer = begin(node)
    wait_for(lambda: peer.describe()["disk_fault_s"] > 0.01)
    assert fault_of(peer) == "failing"
    node.rejecting = as_opening_raises(errno.ENOSPC)
    wait_for(lambda: fault_of(peer) is None)


@pytest.mark.parametrize("cause", ["permissions", "locked", "foreign", "no volume", "no identity", "state machine"])
def test_other_failures_are_no_fault_of_the_disk(begin: Begin, cause: str) -> None:
    node = Node()
    node.rejecting = {
        "permissions": as_opening_raises(errno.EACCES),
        "locked": DirectoryLocked("in use"),
        "foreign": StorageError("belongs to store 'other'"),
        "no volume": as_opening_raises(errno.EROFS),
        "no identity": LogDamaged("IDENTITY is missing"),
    }.get(cause)
    if cause.startswith("no "):
        node.peek = lambda: None  # type: ignore[method-assign]
    node.stopped = None if node.rejecting else "the state machine stopped at index 3: damaged data: x"
    peer = begin(node)
    wait_for(lambda: peer.describe()["state"] == "failed" or peer.describe()["failure_count"] > 3)
    assert fault_of(peer) not in ("damaged", "failing")


def test_damage_is_reported_by_every_later_process_too(begin: Begin) -> None:
    node = Node()
    node.rejections = [LogDamaged("a flipped bit")]
    for _ in range(3):
        peer = begin(node)
        wait_for_state(peer, "failed")
        wait_for(lambda: node.stopped)
        assert (fault_of(peer), node.stopped) == ("damaged", "damaged data: a flipped bit")


@pytest.mark.parametrize("damage", ["header", "end", "deleted"])
def test_an_idle_leader_replaces_a_snapshot_that_it_cannot_send(begin: Begin, tmp_path: Path, damage: str) -> None:
    node = NodeWithFiles(tmp_path)
    peer = leading(begin, node)
    peer.save_snapshot(LONG_S)
    (file,) = node.path.glob("*.snap")
    if damage == "deleted":
        file.unlink()
    else:
        data = bytearray(file.read_bytes())
        data[50 if damage == "header" else -1] ^= 1
        file.write_bytes(data)
    assert not can_send_snapshot(peer)
    wait_for(lambda: can_send_snapshot(peer))
    peer.kill(LONG_S)  # raises if the peer has failed
    assert not node.end_reasons


@pytest.mark.parametrize(("pattern", "position"), [("*.snap", 0), ("*.seg", -2), ("*.seg", -1), ("IDENTITY", 0)])
def test_the_check_before_a_shutdown_makes_up_for_a_truncated_file(
    begin: Begin, tmp_path: Path, pattern: str, position: int
) -> None:
    node = NodeWithFiles(tmp_path, segment_bytes_max=1)
    peer = leading(begin, node)
    last_index = peer.save_snapshot(LONG_S)
    for _ in range(2):
        peer.propose(join_batches([raw_batch([b"y"])]))
        last_index += 1
        wait_for(lambda: peer.status()["commit_index"] == last_index)  # noqa: B023
    assert peer.check_files() is None
    file = sorted(node.path.glob(pattern))[position]
    os.truncate(file, file.stat().st_size - 40)
    wait_for(lambda: peer.check_files() is None)
    peer.kill(LONG_S)
    with closing(node.open_storage(nullcontext)) as storage:
        assert storage.recovered.last.index >= last_index
        assert not storage.recovered.damaged_snapshots
        assert not storage.recovered.torn_bytes


@pytest.mark.parametrize("pattern", ["*.snap", "*1.seg", "."])
def test_an_idle_member_names_a_loss_until_it_has_written_the_data_again(
    begin: Begin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: str
) -> None:
    monkeypatch.setattr(file_check, "CHECK_S", 0.005)
    node = NodeWithFiles(tmp_path, segment_bytes_max=1)
    peer = leading(begin, node)
    if pattern != "*1.seg":
        peer.save_snapshot(LONG_S)
    committed, node.files.snapshot_fault = peer.status()["commit_index"], errno.ENOSPC
    if pattern == ".":
        shutil.rmtree(node.path.rename(tmp_path / "deleted"))
    else:
        next(node.path.glob(pattern)).unlink()
    wait_for(lambda: "has yet to write that data again" in str(peer.status()["lost_files"]))
    node.files.snapshot_fault = None
    wait_for(lambda: peer.status()["lost_files"] is None)
    peer.kill(LONG_S)
    with closing(node.open_storage(nullcontext)) as storage:
        assert storage.recovered.snapshot.last.index >= committed > 0


def test_an_idle_member_keeps_running_while_its_directory_is_quarantined(begin: Begin, tmp_path: Path) -> None:
    node = NodeWithFiles(tmp_path)
    peer = leading(begin, node)
    peer.save_snapshot(LONG_S)  # the log is idle from now on
    moved = node.path.rename(tmp_path / "member.aside")
    next(moved.glob("*.snap")).rename(tmp_path / "snapshot")  # a new one would need a write
    assert peer.check_files().startswith("its data directory was deleted, renamed or replaced")
    assert not can_send_snapshot(peer)  # a backup tries this first
    with pytest.raises(OperationError, match="renamed or replaced"):
        peer.save_snapshot(LONG_S)
    runtime_of(peer).query(PeerEngine.tick, int(LONG_S * 1000))
    assert peer.status()["lost_files"] == peer.check_files()
    assert (peer.describe()["state"], node.end_reasons) == ("running", [])
    moved.rename(node.path)
    wait_for(lambda: peer.check_files() is None)


@pytest.mark.parametrize("pattern", ["*.seg", "IDENTITY", "*.snap", "."])
def test_a_write_waits_for_space_while_only_memory_has_a_file(
    begin: Begin, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, pattern: str
) -> None:
    monkeypatch.setattr(file_check, "CHECK_S", 0.05)
    node = NodeWithFiles(tmp_path)
    peer = leading(begin, node)
    committed = peer.save_snapshot(LONG_S)
    node.files.is_full = True
    if pattern == ".":
        shutil.rmtree(node.path.rename(tmp_path / "deleted"))
    else:
        max(node.path.glob(pattern)).unlink()
    index = peer.propose(join_batches([raw_batch([b"y"])])).index
    wait_for(lambda: "its disk has no space" in str(peer.status()["lost_files"]))
    wait_for(lambda: fault_of(peer) is None)
    assert (peer.status()["state"], node.stopped, node.end_reasons) == ("running", None, [])
    assert committed <= peer.status()["commit_index"] < index
    node.files.is_full = False
    wait_for(lambda: peer.status()["commit_index"] >= index and peer.check_files() is None)
    peer.kill(LONG_S)
    with closing(node.open_storage(nullcontext)) as storage:
        assert storage.recovered.last.index >= index


def test_a_kill_ends_the_wait_for_space_and_no_start_forgets_the_log(begin: Begin, tmp_path: Path) -> None:
    node = NodeWithFiles(tmp_path)
    peer = leading(begin, node)
    node.files.is_full = True
    max(node.path.glob("*.seg")).unlink()
    peer.propose(join_batches([raw_batch([b"y"])]))
    wait_for(lambda: "its disk has no space" in str(peer.status()["lost_files"]))
    with pytest.raises(PeerFailed, match="the disk is full"):
        peer.kill(LONG_S)
    node.files.is_full = False
    with pytest.raises(LogDamaged, match="was lost while the disk was full"):
        node.open_storage(nullcontext)


def test_a_peer_that_cannot_rewrite_its_log_does_not_restart_without_it(begin: Begin, tmp_path: Path) -> None:
    node = NodeWithFiles(tmp_path)
    peer = leading(begin, node)
    (file,) = node.path.glob("*.seg")
    file.with_name(file.name + ".new").mkdir()
    file.unlink()
    peer.propose(join_batches([raw_batch([b"y"])]))
    wait_for(lambda: node.stopped)
    assert node.stopped.startswith("damaged data: ")
    assert not node.end_reasons


def test_without_its_server_a_peer_ends_only_if_the_server_needs_the_damaged_file(begin: Begin, tmp_path: Path) -> None:
    """A server that has lost its link may come back with the state in memory."""
    node = NodeWithFiles(tmp_path)
    peer = leading(begin, node)
    peer.save_snapshot(LONG_S)
    (file,) = node.path.glob("*.snap")
    file.write_bytes(file.read_bytes()[:-1])
    runtime = runtime_of(peer)
    runtime.run(PeerEngine.server_gone)
    assert not can_send_snapshot(peer, asker=peer.describe()["directory_id"])  # the only member of the group
    assert runtime.query(lambda _: True, int(LONG_S * 1000))
    assert peer.describe()["state"] == "running"
    assert not can_send_snapshot(peer)
    wait_for(lambda: node.end_reasons)


@pytest.mark.parametrize("fault", ["rot", errno.EIO, errno.ENOSPC], ids=str)
def test_a_renewed_snapshot_counts_once_it_was_read_back(begin: Begin, tmp_path: Path, fault: int | str) -> None:
    node = NodeWithFiles(tmp_path)
    peer = leading(begin, node)
    index = peer.save_snapshot(LONG_S)
    before, node.files.snapshot_fault = list(node.path.glob("*.snap")), fault
    assert not peer.renew_snapshot(index - 1), "that file has not been read back"
    wait_for(lambda: peer.status()["snapshot_error"])
    if fault == errno.ENOSPC:
        assert fault_of(peer) != "failing"
    else:
        wait_for(lambda: fault_of(peer) == "failing" and peer.describe()["disk_fault_s"] > 0)
    assert not peer.renew_snapshot(index)
    assert list(node.path.glob("*.snap")) == before
    node.files.snapshot_fault = None
    wait_for(lambda: peer.renew_snapshot(index))
    wait_for(lambda: fault_of(peer) is None)
    assert peer.status()["snapshot_index"] == index + 1
