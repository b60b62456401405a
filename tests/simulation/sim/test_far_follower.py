"""A leader keeps its log for a follower that catches up, but only within limits."""

from __future__ import annotations

import pytest

import raft_actors
from raft_actors.core.snapshotting import KEPT_SNAPSHOTS_MAX
from raft_actors.core.types import MemberId
from tests.benchmarks.network_trials import far_follower

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]


@pytest.mark.parametrize(("one_way_ms", "burst"), [(100, 1), (250, 20)], ids=["steady", "idle between bursts"])
def test_a_far_follower_fetches_at_most_two_snapshots(one_way_ms: int, burst: int) -> None:
    assert 1 <= far_follower(1, one_way_ms, burst, seconds=6)["most"] <= 2


def test_the_log_stays_bounded_for_a_follower_that_never_gets_its_snapshot_and_shrinks_once_it_has() -> None:
    with raft_actors.simulate(seed=1, config=raft_actors.RaftConfig(snapshot_log_bytes=16_000)) as sim:
        store = sim.connect()
        store.put("key", 0)
        leader = sim._world.members[MemberId(sim.faults.pick("leader"))].engine
        assert leader is not None

        def entries_after(snapshots: int) -> int:
            for _ in range(snapshots):
                store.put("key", bytes(10_000))
                sim.sleep(0.4)
            return len(leader.state.log)

        sim.faults.drop(request=1, method="read_snapshot")
        cut = sim.faults.isolate(sim.faults.pick("follower"))
        assert entries_after(6) <= 2, "nothing is kept for a member that does not answer"
        sim.faults.remove(cut)
        assert KEPT_SNAPSHOTS_MAX <= entries_after(2 * KEPT_SNAPSHOTS_MAX) <= KEPT_SNAPSHOTS_MAX + 2
        sim.faults.heal()
        sim.sleep(60)
        assert entries_after(2) <= 2
