"""A leader keeps its log for a follower that catches up, but only within limits."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import raft_actors
from raft_actors.core.snapshotting import KEPT_SNAPSHOTS_MAX
from raft_actors.core.types import MemberId
from raft_actors.peer.disk import log_size
from raft_actors.peer.disk.shrinking import PAUSE_MS
from raft_actors.peer.engine import PeerEngine
from raft_actors.simulation.simulation import Simulation
from raft_actors.storage.interface import DiskUsage
from tests.support.simulation.far_follower import far_follower

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]


@pytest.mark.parametrize(("one_way_ms", "burst"), [(100, 1), (250, 20)], ids=["steady", "idle between bursts"])
def test_a_far_follower_fetches_at_most_two_snapshots(
    one_way_ms: int, burst: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_size, "KEPT_TARGET_BYTES_MIN", 0)  # so that the leader takes snapshots during the fetch
    assert 1 <= far_follower(1, one_way_ms, burst, seconds=6)["most"] <= 2


def test_the_log_stays_bounded_for_a_follower_that_never_gets_its_snapshot_and_shrinks_once_it_has(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_size, "KEPT_TARGET_BYTES_MIN", 0)  # so that small writes reach the limit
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


CONFIG = raft_actors.RaftConfig(snapshot_log_bytes=2**16, segment_bytes_max=2**14, snapshot_slice_bytes_max=2**13)
VALUE = bytes(10_000)


def engine_of(sim: Simulation, member: int) -> PeerEngine:
    engine = sim._world.members[MemberId(member)].engine
    assert engine is not None
    return engine


@contextmanager
def slow_fetch(keys: int) -> Iterator[tuple[Simulation, PeerEngine, PeerEngine]]:
    """Yields a leader, and a follower that has begun to fetch its snapshot. That takes about two seconds a key."""
    with raft_actors.simulate(seed=1, config=CONFIG) as sim:
        store = sim.connect()
        leader, follower = sim.faults.pick("leader"), sim.faults.pick("follower")
        sim.faults.kill(follower, stay_down=True)
        for number in range(keys + 20):
            store.put(f"key{number % keys}", VALUE)
        sim.faults.delay((1500, 1500), src=follower, dst=leader, method="read_snapshot")
        sim.faults.restart(follower)
        sim.sleep(2)
        assert engine_of(sim, follower).snapshots.received_bytes(is_fetched=True) < len(VALUE)
        yield sim, engine_of(sim, leader), engine_of(sim, follower)


@pytest.mark.parametrize(("size_bytes", "pause_s"), [(5_000, 0.3), (20_000, 0.1)], ids=["idle often", "steady"])
def test_a_follower_on_a_slow_link_catches_up_and_the_idle_log_then_shrinks(size_bytes: int, pause_s: float) -> None:
    with slow_fetch(keys=5) as (sim, leader, follower):
        store, offered = sim.connect(), leader.state.snapshot
        for _ in range(round(12 / pause_s)):
            if follower.state.snapshot is not None:
                break
            assert leader.state.snapshot == offered, "a snapshot cannot shrink the log, and counts towards a limit"
            store.put("load", bytes(size_bytes))
            sim.sleep(pause_s)
        assert follower.state.snapshot is not None
        sim.sleep(3)
        assert follower.state.commit_index == leader.state.commit_index
        assert leader.log_bytes <= 80_000, "the state's size is the target"


def test_a_long_pause_leaves_the_log_for_a_follower_that_still_fetches(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without that follower, the older files would go, because they are far larger than the state."""
    monkeypatch.setattr(log_size, "KEPT_TARGET_BYTES_MIN", 0)  # so that small writes cause snapshots
    with slow_fetch(keys=10) as (sim, leader, follower):
        store, base = sim.connect(), leader.state.log.base
        for _ in range(60):
            store.put("key0", VALUE)
        sim.sleep(1)
        disk = {"free_bytes": 2**36, "total_bytes": 2**37, "older_bytes": 0, "unfinished_bytes": 0}
        usage = DiskUsage(path="/data", log_bytes=leader.log_bytes, snapshot_bytes=10 * len(VALUE), **disk)
        leader.measured(usage)  # a simulation measures no disk
        sim.sleep(PAUSE_MS / 1000 + 1)
        assert (follower.state.snapshot, leader.state.log.base) == (None, base)
        sim.sleep(10)
        assert follower.state.commit_index == leader.state.commit_index
        assert leader.log_bytes <= 2 * 10 * len(VALUE)
