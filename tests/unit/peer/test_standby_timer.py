"""A standby is a follower to which the leader sends entries after a delay. This tests the timer for that delay.

The peers have real threads. Their heartbeat and election timeouts are too long to deliver the entries instead.
"""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

from raft_actors.core.events import ElectionTimedOut
from raft_actors.core.types import MemberId
from raft_actors.protocol.application_messages import Started
from raft_actors.protocol.batches import join_batches, raw_batch
from tests.support.peer.running import LONG_S, InProcess, Peer, wait_for
from tests.unit.peer.node import QUIET, genesis

CONFIG = replace(QUIET, heartbeat_interval_ms=100_000, application_absent_ms_max=900_000, standby_delay_ms=100)
LONG_MS = int(LONG_S * 1000)


def test_the_timer_feeds_a_standby_and_a_shutdown_waits_for_that() -> None:
    peers: dict[MemberId, Peer] = {}
    with ThreadPoolExecutor(max_workers=8) as workers:
        for number in (1, 2, 3):
            peers[MemberId(number)] = Peer(number, genesis(1, 2, 3), InProcess(peers, workers), CONFIG)
        runtime = peers[MemberId(1)].runtime
        state = runtime.engine.state

        def write_with_a_standby() -> bool:
            assert isinstance(runtime.propose(join_batches([raw_batch([b"x"])]), LONG_MS), Started)
            has_standby = runtime.query(lambda engine: engine.deadline(), LONG_MS) is not None
            runtime.await_followers(LONG_MS)
            return has_standby

        try:
            for peer in peers.values():
                peer.runtime.start()
            runtime.query(
                lambda engine: engine.handle(ElectionTimedOut(now_ms=engine.now_ms(), timer_id=state.timer_id)),
                LONG_MS,
            )
            wait_for(lambda: state.leading is not None)
            wait_for(write_with_a_standby)
            assert {peer.runtime.engine.state.log.last for peer in peers.values()} == {state.log.last}
        finally:
            for peer in peers.values():
                peer.runtime.stop(LONG_S)
