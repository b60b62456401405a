"""Catching up over links of limited bandwidth: when a learner is promoted, and how long a follower needs."""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors import Durations, RaftConfig, Simulation, simulate
from tests.support.simulation.writers import keep_writing

pytestmark = pytest.mark.long


def fill(sim: Simulation[Any], count: int, size_bytes: int) -> None:
    store = sim.connect(timeout_s=60)
    for number in range(count):
        store.put(f"blob/{number}", bytes(size_bytes))


@pytest.mark.parametrize("pause_s", [0.5, 0.01], ids=["light load", "four fifths of the link"])
def test_no_write_waits_for_a_new_member(pause_s: float) -> None:
    """The second member is needed for every write once it votes. The log takes 2.5 s to reach it."""
    with simulate(members=1, seed=1, durations=Durations(link_mb_per_s=2)) as sim:
        fill(sim, 50, 100_000)
        took_s = keep_writing(sim, size_bytes=80_000, pause_s=pause_s)
        sim.membership.add(timeout_s=60)
        sim.sleep(3)
        assert max(took_s) < 0.4


def test_a_learner_is_promoted_under_a_steady_heavy_load() -> None:
    """At a distance of 100 ms, more is always on its way than the first allowance."""
    with simulate(members=1, seed=1, durations=Durations(link_ms=(100, 100))) as sim:
        took_s = keep_writing(sim, size_bytes=100_000, pause_s=0.02)
        sim.membership.add(timeout_s=10)
        sim.sleep(1)
        assert max(took_s) < 0.6


def test_a_learner_is_promoted_although_the_load_fills_its_link() -> None:
    with simulate(seed=1, durations=Durations(link_mb_per_s=2)) as sim:
        fill(sim, 20, 100_000)
        times_s = [keep_writing(sim, size_bytes=50_000, pause_s=0) for _ in range(4)]
        sim.membership.add(timeout_s=40)
        assert max(map(max, times_s)) < 0.4


@pytest.mark.parametrize("loss", [0, 0.1])
@pytest.mark.parametrize(("count", "size_bytes"), [(100, 20_000), (4, 500_000)])
def test_a_follower_catches_up_over_a_narrow_link(count: int, size_bytes: int, loss: float) -> None:
    """The follower lacks 2 MB, which take 7 s. The long election timeout lets a large entry pass."""
    config = RaftConfig(election_timeout_ms_min=6000, election_timeout_ms_max=9000, check_quorum_ms=9000)
    with simulate(seed=1, durations=Durations(link_mb_per_s=0.3), config=config) as sim:
        sim.faults.kill(follower := sim.faults.pick("follower"), stay_down=True)
        fill(sim, count, size_bytes)
        sim.sleep(20)
        sim.faults.drop(request=loss, reply=loss, dst=follower)
        sim.faults.restart(follower)
        until_s = sim.now_s + 25
        while sim.membership.list()[follower].lag:
            assert sim.now_s < until_s
            sim.sleep(0.5)
