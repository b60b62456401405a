"""`Peer.kill` while a disk write hangs: it returns at its timeout, but must not close the log under the writer.

The peer uses real files, through a `Files` layer that the test can block.
"""

from __future__ import annotations

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raft_actors.core.types import DirectoryId
from raft_actors.errors import DirectoryLocked, PeerFailed
from raft_actors.peer.environment import PeerOptions
from raft_actors.peer.peer import Peer
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.protocol.entries import encode_genesis
from raft_actors.storage.files import Files
from raft_actors.storage.interface import Storage
from raft_actors.storage.wal import FileStorage
from tests.support.peer.running import LONG_S, wait_for
from tests.support.storage.disks import GROUP
from tests.unit.peer.node import ONE, QUICK, Node, genesis, state_of


class HangingFiles(Files):
    """Real files whose I/O blocks until the test releases it."""

    def __init__(self) -> None:
        self.answers, self.hangs = threading.Event(), threading.Event()
        self.answers.set()

    def sync_data(self, descriptor: int) -> None:
        if not self.answers.is_set():
            self.hangs.set()
            assert self.answers.wait(LONG_S)
        super().sync_data(descriptor)


class NodeWithHangingDisk(Node):
    def __init__(self, path: Path) -> None:
        super().__init__()
        self.path, self.files = path, HangingFiles()

    def open_storage(self, reading: object = None) -> Storage:
        return FileStorage.open(
            str(self.path),
            group=GROUP,
            member_id=ONE,
            segment_bytes_max=1 << 20,
            allow_unsafe_data_dir=True,
            files=self.files,
        )


def test_kill_during_a_hanging_write_leaves_a_valid_log(tmp_path: Path) -> None:
    """`kill` reports what hangs.

    The directory stays locked until the write ends, and the next start finds the write.
    """
    node = NodeWithHangingDisk(tmp_path / "member")
    peer = Peer(PeerOptions(group=GROUP, member_id=ONE, config=QUICK), node, rng=random.Random(1))
    wait_for(lambda: state_of(peer) == "uninitialised")
    directory_id: DirectoryId = peer.describe()["directory_id"]
    assert peer.bootstrap(encode_genesis(genesis(1, directory_ids=lambda _: directory_id))) is None
    wait_for(lambda: peer.get_state()[1])
    node.files.answers.clear()
    peer.propose(join_batches([raw_batch([b"one of many"])]), timeout_ms=0)
    assert node.files.hangs.wait(LONG_S)

    with pytest.raises(PeerFailed, match="closing the log: the disk has not answered yet"):
        peer.kill(0.3)
    assert state_of(peer) == "killed"
    with pytest.raises(DirectoryLocked):
        node.open_storage()

    node.files.answers.set()
    wait_for(lambda: "close" not in {thread.name for thread in threading.enumerate()})
    storage = node.open_storage()
    assert [entry.id.index for entry in storage.recovered.entries][-1:] == [1]
    storage.close()


def test_kill_during_a_hanging_bootstrap_returns_at_its_timeout(tmp_path: Path) -> None:
    """The peer still reports its state, and the caller of `bootstrap` learns that the peer was killed."""
    node = NodeWithHangingDisk(tmp_path / "member")
    peer = Peer(PeerOptions(group=GROUP, member_id=ONE, config=QUICK), node, rng=random.Random(1))
    wait_for(lambda: state_of(peer) == "uninitialised")
    record = encode_genesis(genesis(1, directory_ids=lambda _: peer.describe()["directory_id"]))
    node.files.answers.clear()
    with ThreadPoolExecutor(1) as pool:
        restoring = pool.submit(peer.bootstrap, record)
        assert node.files.hangs.wait(LONG_S)
        assert state_of(peer) == "uninitialised"
        assert "its disk has not answered yet" in str(peer.bootstrap(record))
        with pytest.raises(PeerFailed, match="closing the log: the disk has not answered yet"):
            peer.kill(0.3)
        node.files.answers.set()
        assert restoring.result(LONG_S) == "member 1 is being killed"
    wait_for(lambda: "close" not in {thread.name for thread in threading.enumerate()})
    storage = node.open_storage()
    assert storage.recovered.genesis is not None, "it was written, and what was written stays"
    storage.close()
