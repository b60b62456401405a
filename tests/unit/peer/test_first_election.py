"""A new group elects its first leader without waiting for an election timeout."""

from __future__ import annotations

import pytest

from raft_actors.protocol.entries import encode_genesis
from tests.support.peer.running import LONG_S
from tests.unit.peer.node import QUIET, Begin, Node, genesis, runtime_of, wait_for_state


@pytest.mark.parametrize(("members", "campaigns"), [((1, 2, 3), True), ((0, 1, 2), False)], ids=["first", "second"])
def test_only_the_first_voter_campaigns_early(begin: Begin, members: tuple[int, ...], campaigns: bool) -> None:
    peer = begin(Node(), QUIET)
    wait_for_state(peer, "uninitialised")
    assert peer.bootstrap(encode_genesis(genesis(*members))) is None
    wait_ms = runtime_of(peer).query(lambda engine: engine.deadline()[0] - engine.now_ms(), int(1000 * LONG_S))
    assert (wait_ms <= QUIET.election_timeout_ms_min / 10) == campaigns
