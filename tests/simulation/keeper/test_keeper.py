"""A sample of the keeper's worlds. `python -m tests.simulation.keeper` plays more."""

from __future__ import annotations

from collections import Counter
from typing import get_args

import pytest

from raft_actors.cluster import phases
from raft_actors.cluster.keeper import actions as do
from raft_actors.cluster.keeper.state import Stage
from tests.simulation.keeper.recoveries import ONLY_HERE
from tests.simulation.keeper.world import World

NOT_MODELLED = {"Evacuate", "Exit"}
"""No node drains in these worlds."""
MUST_BE_SEEN = {
    *({action.__name__ for action in get_args(do.Action)} - NOT_MODELLED),
    *(stage.name for stage in Stage if stage is not Stage.REJECTING),  # it has no action of its own: see "rejected"
    *(phases.CHECKING_ARCHIVE, phases.RESTORING, phases.STARTING_MEMBERS, phases.SUPERVISING, phases.STOPPED),
    *("created", "resumed", "restored", "rejected", "action of a replaced keeper"),
}


@pytest.mark.slow
def test_the_rules_hold_under_faults_and_the_start_completes() -> None:
    counts = sum((World(seed).run().counts for seed in range(200)), Counter[str]())
    assert MUST_BE_SEEN - ONLY_HERE - counts.keys() == set()


@pytest.mark.slow
def test_the_keeper_may_crash_before_every_change() -> None:
    counts = sum(map(World.crash_everywhere, (3, 4, 5, 8, 11, 13, 17, 20)), Counter[str]())
    assert {"created", "resumed", "restored", "RecordGeneration", "EndMember"} <= counts.keys()


def test_a_start_recovers_if_the_restored_members_node_dies_before_the_member_runs() -> None:
    assert World(365).run().counts["recovered in a start"], "the world has changed: find another seed"


def test_a_seed_is_a_world() -> None:
    first, again, other = (World(seed).run().lines for seed in (5, 5, 6))
    assert first == again != other
