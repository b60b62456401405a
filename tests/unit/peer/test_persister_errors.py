"""What a running peer does when a user's storage (a persister) raises once, and where the error is reported."""

from __future__ import annotations

import errno
import sqlite3
from pathlib import Path
from typing import Any

import pytest

from raft_actors.cluster.caller.status import status_of
from raft_actors.cluster.members.actors import MemberAnswers
from raft_actors.errors import OperationError
from raft_actors.peer.peer import Peer
from raft_actors.protocol.batches import join_batches, raw_batch
from raft_actors.protocol.entries import encode_genesis
from raft_actors.simulation.member.memory_storage import MemoryStorage
from raft_actors.storage import custom
from raft_actors.storage.interface import Storage
from tests.support.peer.running import LONG_S, wait_for
from tests.support.storage.disks import GROUP
from tests.unit.peer.node import (
    ONE,
    Begin,
    Node,
    can_send_snapshot,
    failures_of,
    genesis,
    leading,
    state_of,
    wait_for_state,
)

NO_SPACE = OSError(errno.ENOSPC, "planted")
OF_A_LIBRARY = sqlite3.OperationalError("planted")
any_error = pytest.mark.parametrize("error", [NO_SPACE, OF_A_LIBRARY], ids=["OSError", "sqlite3"])


class Failing:
    """Stands for a storage or for one of its snapshots, and raises the planted errors."""

    def __init__(self, real: object, planted: dict[str, Exception], prefix: str = "") -> None:
        self._real, self._planted, self._prefix = real, planted, prefix

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._real, name)
        if (error := self._planted.pop(self._prefix + name, None)) is not None:
            if name in ("abandon", "close"):
                found()  # so that only the error tells this call from one that has worked
            raise error
        prefix = {"begin_snapshot": "sink.", "open_snapshot": "source."}.get(name)
        return found if prefix is None else lambda which: Failing(found(which), self._planted, prefix)


class NodeWithPersister(Node):
    def __init__(self, tmp_path: Path) -> None:
        super().__init__()
        self.path = tmp_path / GROUP / "1"
        self.path.mkdir(parents=True)
        self.planted: dict[str, Exception] = {}

    def open_storage(self, reading: object = None) -> Storage:
        def opened() -> Any:
            return Failing(MemoryStorage.open(self.disk, group=GROUP, member_id=ONE), self.planted)

        return custom.LabelledStorage(opened, str(self.path), GROUP, ONE, allow_unsafe=True)


@pytest.fixture
def node(tmp_path: Path) -> NodeWithPersister:
    return NodeWithPersister(tmp_path)


def shown(peer: Peer) -> str:
    """Returns the member's error in `kv.status`."""
    row: Any = peer.status()
    return str(status_of(MemberAnswers(member_id=ONE, peer=row, server=None)).error)


def write(peer: Peer) -> None:
    peer.propose(join_batches([raw_batch([b"x"])]))


@any_error
@pytest.mark.parametrize("methods", ["begin_snapshot", "sink.write", "sink.commit", "sink.commit sink.abandon"])
def test_an_error_in_taking_a_snapshot_fails_only_that_snapshot(
    begin: Begin, node: NodeWithPersister, methods: str, error: Exception
) -> None:
    peer = leading(begin, node)
    node.planted.update(dict.fromkeys(methods.split(), error))
    with pytest.raises(OperationError, match=r"no snapshot was taken.*planted"):
        peer.save_snapshot(LONG_S)
    assert peer.save_snapshot(LONG_S) > 0
    assert "planted" in shown(peer)
    peer.kill(LONG_S)  # raises if the peer has failed


@any_error
@pytest.mark.parametrize("method", ["open_snapshot", "source.meta", "source.chunks", "source.close"])
def test_an_error_in_reading_a_snapshot_is_shown_and_passes(
    begin: Begin, node: NodeWithPersister, method: str, error: Exception
) -> None:
    peer = leading(begin, node)
    peer.save_snapshot(LONG_S)
    node.planted[method] = error
    wait_for(lambda: can_send_snapshot(peer))
    assert "planted" in shown(peer)
    peer.kill(LONG_S)


@any_error
@pytest.mark.parametrize("method", ["measure", "log_bytes"])
def test_an_error_in_measuring_is_shown_for_a_while(
    begin: Begin, node: NodeWithPersister, monkeypatch: pytest.MonkeyPatch, method: str, error: Exception
) -> None:
    node.planted[method] = error
    peer = leading(begin, node)
    wait_for(lambda: "planted" in shown(peer))
    assert peer.describe()["error"] is None, "the keeper would wait for this member"
    monkeypatch.setattr(custom, "ERROR_SHOWN_S", 0)
    assert shown(peer) == "None"
    peer.kill(LONG_S)


@pytest.mark.parametrize("method", ["write", "mark_synced", "compact"])
def test_an_os_error_of_the_log_restarts_the_peer_and_its_successor_shows_the_error(
    begin: Begin, node: NodeWithPersister, method: str
) -> None:
    peer = leading(begin, node)
    peer.save_snapshot(LONG_S)
    node.planted[method] = NO_SPACE
    write(peer)
    if method == "compact":  # the second snapshot makes the log before the first one obsolete
        wait_for(lambda: peer.status()["commit_index"] == peer.status()["last_index"])
        peer.save_snapshot(LONG_S)
    wait_for(lambda: state_of(peer) == "failed")
    assert not peer.describe()["permanently"]
    assert node.ended.wait(LONG_S)
    assert (node.stopped, "planted" in failures_of(peer)[0]) == (None, True)
    successor = begin(node)
    wait_for_state(successor, "running")
    assert f"failed in {method}: OSError: [Errno 28] planted" in shown(successor)


def test_another_error_of_a_write_stops_the_peer(begin: Begin, node: NodeWithPersister) -> None:
    peer = leading(begin, node)
    node.planted["write"] = TypeError("planted")
    write(peer)
    wait_for(lambda: node.stopped)
    assert ("planted" in shown(peer), node.end_reasons) == (True, [])


@any_error
def test_a_failed_write_of_the_genesis_is_not_repeated(begin: Begin, node: NodeWithPersister, error: Exception) -> None:
    peer = begin(node)
    wait_for_state(peer, "uninitialised")
    node.planted["write_genesis"] = error
    assert "planted" in str(peer.bootstrap(encode_genesis(genesis())))
    assert peer.bootstrap(encode_genesis(genesis())) == "member 1 is failed"
    assert peer.describe()["permanently"] == (error is OF_A_LIBRARY)


@any_error
def test_kill_raises_an_error_of_close(begin: Begin, node: NodeWithPersister, error: Exception) -> None:
    peer = leading(begin, node)
    node.planted["close"] = error
    assert "planted" in failures_of(peer)[0]
