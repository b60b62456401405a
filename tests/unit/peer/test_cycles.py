"""Starting and killing a `Peer` many times in one process leaks no thread, file descriptor or directory lock."""

from __future__ import annotations

import contextlib
import random
import threading
from pathlib import Path

import psutil
import pytest

from raft_actors.core.types import DirectoryId
from raft_actors.errors import PeerFailed
from raft_actors.peer.environment import PeerOptions
from raft_actors.peer.peer import Peer
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.protocol.entries import encode_genesis
from raft_actors.storage.interface import Storage
from raft_actors.storage.wal import FileStorage
from tests.support.peer.running import LONG_S, wait_for
from tests.support.storage.disks import GROUP
from tests.unit.peer.node import ONE, QUICK, Node, genesis, state_of

CYCLES = 60
WARM_UP_CYCLES = 20
"""Cycles before the baseline is measured, so that one-time allocations do not count as leaks."""


class NodeWithDisk(Node):
    """A node whose data directory is on the real file system."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path = path

    def open_storage(self, reading: object = None) -> Storage:
        return FileStorage.open(
            str(self.path), group=GROUP, member_id=ONE, segment_bytes_max=1 << 20, allow_unsafe_data_dir=True
        )


@pytest.mark.long
@pytest.mark.timeout(600)  # a cycle takes several syncs, and the disk may be busy
@pytest.mark.parametrize("timeout_s", [LONG_S, 0.0], ids=["in order", "at once"])
def test_repeated_starts_and_kills_leak_nothing(tmp_path: Path, timeout_s: float) -> None:
    """Each cycle opens the same directory, elects the peer, proposes a command and kills the peer.

    With a timeout of zero, `kill` does not wait: the threads end by themselves, and the next cycle waits for the lock.
    """
    process, threads, descriptors = psutil.Process(), 0, 0
    node = NodeWithDisk(tmp_path / "member")
    for cycle in range(CYCLES):
        if cycle == WARM_UP_CYCLES:
            threads, descriptors = threading.active_count(), process.num_fds()
        _start_and_kill(node, cycle, timeout_s)
    wait_for(lambda: threading.active_count() <= threads)
    wait_for(lambda: process.num_fds() <= descriptors)
    assert node.end_reasons == []


def _start_and_kill(node: Node, cycle: int, timeout_s: float) -> None:
    peer = Peer(PeerOptions(group=GROUP, member_id=ONE, config=QUICK), node, rng=random.Random(cycle))
    wait_for(lambda: state_of(peer) in ("uninitialised", "running"))
    if cycle == 0:
        directory_id: DirectoryId = peer.describe()["directory_id"]
        assert peer.bootstrap(encode_genesis(genesis(1, directory_ids=lambda _: directory_id))) is None
        wait_for(lambda: state_of(peer) == "running")
    if cycle % 10 == 0:
        wait_for(lambda: peer.get_state()[1])
        peer.propose(join_batches([raw_batch([b"one of many"])]), timeout_ms=0)
    with contextlib.suppress(PeerFailed):  # with a timeout of zero, `kill` reports unfinished threads
        peer.kill(timeout_s)
    assert state_of(peer) == "killed"
