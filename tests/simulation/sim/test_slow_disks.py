"""A slow disk delays no get and deposes no leader, whereas a hung disk still deposes the leader that needs it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import pytest

import raft_actors
from raft_actors import kv
from raft_actors.core.state import State
from raft_actors.core.types import MemberId
from raft_actors.protocol.client_messages import Consistency

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]

HUNG_MS = 600_000
NO_IDLE_MARKS = raft_actors.RaftConfig(idle_mark_ms=60_000)
"""A mark's sync just before an append would double the time in which a disk finishes no entry."""


class BusyStore:
    """One client begins a put every 50 ms, however slowly the store answers."""

    def __init__(self, sim: raft_actors.Simulation[kv.Client]) -> None:
        self.sim = sim
        self.writer, self.reader = sim.connect(), sim.connect()
        self.writer.put("key", 0, timeout_s=30)
        self.reader.get("key")
        self.leader = sim.faults.pick("leader")
        self.followers = [member for member in sim._world.members if member != self.leader]
        self.put_count = 0
        """How many puts have succeeded."""

    async def write(self, seconds: float) -> None:
        async with asyncio.TaskGroup() as tasks:
            for number in range(round(seconds * 20)):
                tasks.create_task(self._put(f"key/{number}"))
                await asyncio.sleep(0.05)

    async def _put(self, key: str) -> None:
        with suppress(kv.OperationError):
            await self.writer.aio.put(key, 1)
            self.put_count += 1

    def slow_down(self, sync_ms: int) -> None:
        for member in (self.leader, *self.followers):
            self.sim.faults.slow_disk(member, sync_ms)

    def make_majority_need_a_slow_disk(self, sync_ms: int) -> None:
        """The leader then reaches only two followers, and one of those has the slow disk."""
        slow, _, *unreached = self.followers
        self.sim.faults.slow_disk(slow, sync_ms)
        for member in unreached:
            self.sim.faults.cut(self.leader, member)

    @property
    def state(self) -> State:
        """The state of the first leader's core."""
        engine = self.sim._world.members[MemberId(self.leader)].engine
        assert engine is not None
        return engine.state

    def slowest_get_s(self, seconds: float, consistency: Consistency = "linearizable") -> float:
        until_s, slowest_s = self.sim.now_s + seconds, 0.0
        while (began_s := self.sim.now_s) < until_s:
            assert self.reader.get("key", consistency=consistency) == 0
            slowest_s = max(slowest_s, self.sim.now_s - began_s)
            self.sim.sleep(0.02)
        return slowest_s


@contextmanager
def busy_store(seconds: float, members: int = 3) -> Iterator[BusyStore]:
    with raft_actors.simulate(members, seed=1, config=NO_IDLE_MARKS) as sim:
        store = BusyStore(sim)
        writing = sim.spawn(store.write(seconds))
        yield store
        sim.faults.heal()
        sim.gather(writing)


@pytest.mark.parametrize("consistency", ["linearizable", "lease"])
@pytest.mark.parametrize(("sync_ms", "seconds"), [(300, 2), (HUNG_MS, 0.9)], ids=["slow", "stalled"])
def test_a_get_does_not_wait_for_the_disks(sync_ms: int, seconds: float, consistency: Consistency) -> None:
    with busy_store(seconds) as store:
        store.slow_down(sync_ms)
        assert store.slowest_get_s(seconds, consistency) < 0.02


def test_an_append_that_waits_for_the_disk_is_not_taken_for_lost() -> None:
    with busy_store(1) as store:
        store.sim.sleep(0.3)  # the leader learns that appends are quick
        store.slow_down(300)
        for _ in range(10):
            store.slowest_get_s(0.05)
            assert store.state.leading is not None
            assert not store.state.leading.lost_calls


@pytest.mark.parametrize("sync_ms", [800, 1100])
def test_slow_disks_keep_their_leader(sync_ms: int) -> None:
    """An append may wait for two syncs, and then times out. So only heartbeats show that the followers write."""
    with busy_store(8) as store:
        term = store.state.current_term
        store.slow_down(sync_ms)
        store.sim.sleep(8)
        assert (store.state.current_term, store.state.leading is not None) == (term, True)


def test_a_leader_whose_majority_needs_a_hung_disk_is_replaced() -> None:
    """The leader of five reaches only two followers, and one of those has a hung disk. The other four can commit."""
    with busy_store(8, members=5) as store:
        store.make_majority_need_a_slow_disk(HUNG_MS)
        store.sim.sleep(1.5)
        assert store.state.leading is None
        before = store.put_count
        store.sim.sleep(6)
        assert store.put_count > before


@pytest.mark.parametrize(("sync_ms", "puts_min"), [(800, 100), (1100, 30)])
def test_a_leader_commits_with_a_disk_so_slow_that_its_appends_time_out(sync_ms: int, puts_min: int) -> None:
    """The disk's progress keeps the leader in its role, so the four members that could commit cannot take over."""
    with busy_store(10, members=5) as store:
        store.make_majority_need_a_slow_disk(sync_ms)
        store.sim.sleep(10)
        assert store.put_count >= puts_min


PATIENT = raft_actors.RaftConfig(
    election_timeout_ms_min=8000, election_timeout_ms_max=12_000, check_quorum_ms=12_000, rpc_deadline_ms=8000
)


@pytest.mark.parametrize(("members", "config"), [(1, None), (3, PATIENT)], ids=["one", "three"])
def test_a_write_whose_commit_outlasts_each_attempt_succeeds_once(
    members: int, config: raft_actors.RaftConfig | None
) -> None:
    with raft_actors.simulate(members, seed=1, config=config) as sim:
        counter = sim.connect(timeout_s=30).counter("count")
        counter.add(1)
        for member in range(members):
            sim.faults.slow_disk(member, 3000)
        assert [counter.add(1) for _ in range(3)] == [2, 3, 4]


def term_of(sim: raft_actors.Simulation[kv.Client]) -> int:
    return max(member.engine.state.current_term for member in sim._world.members.values() if member.engine is not None)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("members", "sync_ms"), [(3, 600), (3, 1000), (5, 1000)])
def test_slow_disks_elect_a_leader(members: int, sync_ms: int, seed: int) -> None:
    with raft_actors.simulate(members, seed=seed) as sim:
        store = sim.connect(timeout_s=30)
        store.put("key", 1)
        for member in range(members):
            sim.faults.slow_disk(member, sync_ms)
        store.put("key", 2)
        sim.faults.kill("leader", stay_down=True)
        store.put("key", 3)
        assert store.get("key") == 3


def test_a_fast_candidate_waits_for_a_slow_voter() -> None:
    """The slow member lags, so only the fast one can win. The vote takes longer than any election timeout."""
    with raft_actors.simulate(seed=1, config=raft_actors.RaftConfig(check_quorum_ms=4000)) as sim:
        store = sim.connect(timeout_s=30)
        store.put("key", 1)
        slow, term = sim.faults.pick("follower"), term_of(sim)
        sim.faults.slow_disk(slow, 1500)
        cut = sim.faults.isolate(slow)
        store.put("key", 2)
        sim.faults.kill("leader", stay_down=True)
        sim.faults.remove(cut)
        assert store.get("key") == 2
        assert term_of(sim) == term + 1
