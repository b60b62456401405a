"""A dead leader's late messages delay no election."""

from __future__ import annotations

import pytest

import raft_actors
from raft_actors.core.types import Role

pytestmark = [pytest.mark.cpu_only, pytest.mark.long]


def test_a_leader_is_elected_while_duplicates_of_the_dead_ones_heartbeats_arrive() -> None:
    with raft_actors.simulate(seed=1) as sim:
        sim.connect().put("key", 0)
        leader = sim.faults.pick("leader")
        sim.faults.duplicate(1, late_ms=(5000, 5000), src=leader)
        sim.sleep(6)
        sim.faults.kill(leader, stay_down=True)
        sim.sleep(3)  # in virtual time: the duplicates go on for two more seconds
        engines = [member.engine for member in sim._world.members.values()]
        assert Role.LEADER in [engine.state.role for engine in engines if engine is not None]
