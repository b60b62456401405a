"""Tests lease reads in the simulator: they are safe within the allowed clock drift, and unsafe beyond it.

The later tests cover what a read lease delays: a failover, a restarted server, and the followers.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace

import pytest

from raft_actors.core.types import Role
from raft_actors.protocol.application_messages import AskReadLease, Epoch, NotLeader
from raft_actors.simulation.timeline import SECOND_US
from tests.simulation.group.checks.read_leases import ReadLeases
from tests.simulation.sim.broken_worlds import breaks
from tests.simulation.sim.client import ClientProcess
from tests.simulation.sim.options import CALM, draw
from tests.simulation.sim.world import Simulation

pytestmark = pytest.mark.cpu_only

LONG_MS = 10_000


class Store:
    """Three members with the default settings, a reader and a writer."""

    def __init__(self, lease_reads: float = 1.0) -> None:
        options = replace(draw(random.Random(1)), **{**CALM, "clients": 2, "lease_reads": lease_reads})
        self.world = world = Simulation(1, options=options)
        self.reader, self.writer = world.clients
        self.key = world.keys.draw(world.rng)
        self.do(self.writer, "put")
        self.leader = next(each for each in world.members.values() if each.engine.state.role is Role.LEADER)
        for _ in range(2):  # the first read only asks for a lease
            self.do(self.reader, "get")
            world.play_for(20_000, 10_000)
        assert world.watch.counts["read answered under a read lease"] == lease_reads

    def do(self, client: ClientProcess, op: str, timeout_ms: int = LONG_MS) -> None:
        number = client.begin(op, self.key, timeout_ms)
        self.until(lambda: number not in client.under_way)

    def until(self, is_done: Callable[[], bool]) -> None:
        until_us = self.world.timeline.now_us + 20 * SECOND_US
        while not is_done():
            assert self.world.timeline.now_us < until_us
            self.world.play_for(1_000, 10_000)

    def depose(self) -> int:
        """Cuts the leader and the reader off; the others believe that it has ended. Returns the ms until they
        commit."""
        world, began_us = self.world, self.world.timeline.now_us
        others = [member for member in world.members.values() if member is not self.leader]
        world.plan.partition(
            [int(self.leader.member_id), self.reader.name],
            [*(int(member.member_id) for member in others), self.writer.name],
        )
        for member in others:
            member.notified("peer_ended", self.leader.peer.end_notice())
        self.until(lambda: any(member.engine.state.role is Role.LEADER for member in others))
        successor = next(member for member in others if member.engine.state.role is Role.LEADER)
        successor.peer.propose(b"", lambda _: None)
        self.until(lambda: successor.engine.state.commit_index == successor.engine.state.log.last.index)
        return (world.timeline.now_us - began_us) // 1000

    def read_at_a_deposed_leader(self, rate: int) -> None:
        self.leader.clock.skew(rate / 1000)
        self.depose()
        self.do(self.writer, "put")
        self.do(self.reader, "get", timeout_ms=500)


def test_within_the_bound_a_deposed_leader_answers_nothing_stale() -> None:
    store = Store()
    store.read_at_a_deposed_leader(rate=834)
    store.world.checks.verdict()


def test_beyond_the_bound_the_check_of_the_holder_fails() -> None:
    with breaks("a read lease misses nothing"):
        Store().read_at_a_deposed_leader(rate=500)


def test_beyond_the_bound_the_linearizability_checker_finds_the_stale_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReadLeases, "_check", lambda _: None)
    store = Store()
    store.read_at_a_deposed_leader(rate=50)
    with breaks("linearizability"):
        store.world.checks.verdict()


def test_linearizable_reads_depend_on_no_clock() -> None:
    store = Store(lease_reads=0.0)
    store.read_at_a_deposed_leader(rate=50)
    store.world.checks.verdict()


def test_only_a_store_with_lease_reads_pays_for_them_in_a_fail_over() -> None:
    assert Store(lease_reads=0.0).depose() < 100 < 500 < Store().depose() < 601 + 150


def test_soon_after_the_last_lease_read_the_log_rests_and_fail_over_is_fast_again() -> None:
    store = Store()
    store.world.play_for(6 * SECOND_US, 100_000)
    last = store.leader.engine.state.log.last
    store.world.play_for(SECOND_US, 100_000)
    assert store.leader.engine.state.log.last == last
    assert store.depose() < 100


def test_a_successor_of_the_server_attaches_only_when_the_lease_has_ended() -> None:
    """The peer cannot know that the holder is dead. The world's check counts its lease as running."""
    store = Store()
    store.leader.end_server("is killed")
    store.leader.start_server()
    store.do(store.writer, "put")
    assert store.world.watch.counts["server waited for the read lease of another"] > 0


def test_only_the_attached_server_gets_a_lease() -> None:
    peer, answers = Store(lease_reads=0.0).leader.peer, []
    peer.read(AskReadLease(epoch=Epoch(bytes(16))), answers.append)
    assert answers == [NotLeader(leader=None)]
    assert peer.engine.state.read_lease_holder is None


def test_no_follower_runs_ahead_of_a_paused_holder() -> None:
    """Otherwise a watcher at a follower would see a write that the holder misses in its next lease read."""
    store = Store()
    leader, before = store.leader, store.leader.engine.state.commit_index
    leader.application.paused = True
    leader.peer.propose(b"", lambda _: None)
    store.until(lambda: any(member.applier.applied_index > before for member in store.world.members.values()))
    assert leader.applier.read_lease.index_at(leader.clock.now_ms()) is None


def test_a_restarted_peer_counts_the_lease_from_its_start() -> None:
    leader = Store().leader
    leader.end_peer("is killed")
    leader.start_peer()
    assert leader.engine.state.read_leases_end_ms == leader.clock.now_ms() + 601
