"""A sample of the worlds of repairs. `make campaign NAME=sim-repairs` plays more."""

from __future__ import annotations

from collections import Counter
from typing import get_args

import pytest

from raft_actors.cluster.keeper.repairs import RepairKind
from tests.simulation.repairs.world import World

SEEDS = (142, 200, 225, 420, 510, 552, *range(114))
"""In the first six worlds, the group must survive a drain of its majority with a short notice, which is rare."""
MUST_BE_SEEN = {
    *get_args(RepairKind),
    *("drain", "kill", "pause", "user", "rebalance", "quarantine", "whole again", "the majority is lost"),
    "the loss of a minority",
    "a drain of the majority with a long notice",
    "a drain of the majority with a short notice",
}


@pytest.mark.slow
def test_the_rules_hold_and_the_group_becomes_whole() -> None:
    counts = sum((World(seed).run().counts for seed in SEEDS), Counter[str]())
    assert MUST_BE_SEEN - counts.keys() == set()
    assert {name.split()[0] for name in counts} >= {"crash", "stall"}


def test_an_empty_successor_does_not_make_a_lost_group_look_new() -> None:
    """The only voter's node is followed by an empty one, while its successor starts and the keeper restarts."""
    assert World(318).run().counts["crash at describe"], "the world has changed: find another seed"


def test_learners_with_an_old_configuration_do_not_hide_the_voters_whose_disks_return() -> None:
    """Both voters leave before their successors have caught up, and return under new addresses."""
    trace = World(4178).run().cluster.trace
    assert any("members [1, 2] leave" in line for line in trace), "the world has changed: find another seed"


def test_a_seed_is_a_world() -> None:
    first, again, other = (World(seed).run().cluster.trace for seed in (5, 5, 6))
    assert first == again != other
