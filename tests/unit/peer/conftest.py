"""The `begin` fixture, which starts a `Peer` on a fake node (node.py) and kills it when the test ends."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterator

import pytest

from raft_actors.config import RaftConfig
from raft_actors.errors import PeerFailed
from raft_actors.peer.environment import PeerOptions
from raft_actors.peer.maintenance import MaintainablePeer
from tests.support.peer.running import LONG_S
from tests.support.storage.disks import GROUP
from tests.unit.peer.node import ONE, QUIET, Begin, Node


@pytest.fixture
def begin() -> Iterator[Begin]:
    """Yields a function that starts a peer. Teardown kills each peer and ignores its failures."""
    begun: list[tuple[MaintainablePeer, Node]] = []

    def begin(node: Node, config: RaftConfig = QUIET, *, faults: bool = False) -> MaintainablePeer:
        options = PeerOptions(group=GROUP, member_id=ONE, config=config, faults=faults)
        peer = MaintainablePeer(options, node, rng=random.Random(1))
        begun.append((peer, node))
        return peer

    yield begin
    for peer, node in begun:
        node.may_open.set()
        node.may_stop.set()
        with contextlib.suppress(PeerFailed):  # each test asserts the failures that it expects
            peer.kill(LONG_S)
