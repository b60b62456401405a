"""`move_leader` under a load of writes, to a member that is slow or down."""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors import MembershipError, Simulation, simulate
from tests.support.simulation.writers import keep_writing


def slow_follower(sim: Simulation[Any], disk_ms: int) -> int:
    sim.sleep(0.5)
    sim.faults.slow_disk(target := (sim.faults.pick("leader") + 2) % 3, disk_ms)
    sim.sleep(2)
    return target


@pytest.mark.parametrize("seed", range(4))
def test_a_member_with_a_slow_disk_takes_over(seed: int) -> None:
    with simulate(seed=seed) as sim:
        keep_writing(sim)
        target = slow_follower(sim, 200)
        assert sim.membership.move_leader(target) == target == sim.faults.pick("leader")


@pytest.mark.parametrize(("has_load", "outcome", "moves"), [(False, "unknown", True), (True, "not_done", False)])
def test_leadership_never_moves_after_not_done(has_load: bool, outcome: str, moves: bool) -> None:
    """Without a load, the target has the whole log, and is told to campaign. With one, it cannot catch up in time."""
    with simulate(seed=1) as sim:
        if has_load:
            keep_writing(sim)
        target = slow_follower(sim, 700)
        with pytest.raises(MembershipError) as failure:
            sim.membership.move_leader(target)
        sim.sleep(3)
        assert (failure.value.outcome, sim.faults.pick("leader") == target) == (outcome, moves)


def test_no_write_waits_for_a_member_that_was_cut_off_a_second_ago() -> None:
    """`list` does not show it as down yet, and its server answers the caller."""
    with simulate(seed=1) as sim:
        sim.connect().put("a", 1)
        sim.sleep(1)
        sim.faults.isolate(follower := sim.faults.pick("follower"))
        sim.sleep(1)
        began_s = sim.now_s
        with pytest.raises(MembershipError, match="target_silent") as failure:
            sim.membership.move_leader(follower)
        sim.connect().put("a", 2)
        assert failure.value.outcome == "not_done"
        assert sim.now_s - began_s < 0.2


@pytest.mark.parametrize(("fault", "since_s"), [("kill", 3), ("kill", 0.1), ("isolate", 3)])
def test_a_member_that_is_down_is_rejected_and_no_write_waits(fault: str, since_s: float) -> None:
    with simulate(seed=1) as sim:
        took_s, follower = keep_writing(sim), sim.faults.pick("follower")
        if fault == "kill":
            sim.faults.kill(follower, stay_down=True)
        else:
            sim.faults.isolate(follower)
        sim.sleep(since_s)
        took_s.clear()
        began_s = sim.now_s
        with pytest.raises(MembershipError, match=f"member {follower} is down") as failure:
            sim.membership.move_leader(follower)
        assert failure.value.outcome == "not_done"
        assert sim.now_s - began_s < max(0, 2 - since_s) + 0.2
        sim.sleep(1)
        assert max(took_s) < 0.2

        if fault == "kill":  # as the error advises
            sim.faults.restart(follower)
        sim.faults.heal()
        sim.sleep(5)
        assert sim.membership.move_leader(follower) == follower
