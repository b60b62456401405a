"""A sample of the worlds of repairs. `make campaign NAME=sim-repairs` plays more."""

from __future__ import annotations

from collections import Counter
from typing import get_args

import pytest

from raft_actors.cluster.keeper.repairs import RepairKind
from tests.simulation.cluster import calls
from tests.simulation.cluster.model.world import calls_crashed_before
from tests.simulation.repairs.bad_disks import BadDiskWorld
from tests.simulation.repairs.world import World

pytestmark = pytest.mark.cpu_only

MUST_BE_SEEN = {
    *get_args(RepairKind),
    *("drain", "kill", "pause", "user", "rebalance", "quarantine", "whole again", "the majority is lost"),
    *("demand", "a machine is launched", "probes fail", "a request"),
    *("a needed voter leaves", "a target votes before it is ready"),
    *("a target that cannot serve is replaced", "a target that cannot serve votes"),
    "the loss of a minority",
    "a drain of the majority with a long notice",
    "a drain of the majority with a short notice",
}


def test_the_rules_hold_and_the_group_becomes_whole() -> None:
    counts = sum((World(seed).run().counts for seed in range(60)), Counter[str]())
    assert MUST_BE_SEEN - counts.keys() == set()
    assert {name.split()[0] for name in counts} >= {"crash", "stall"}


def test_a_group_with_an_archive_is_moved_or_recovered_after_a_drain() -> None:
    counts = sum((World(seed, drains_with_archive=True).run().counts for seed in range(12)), Counter[str]())
    assert {"move", "shrink", "whole again after a recovery"} <= counts.keys()


@pytest.mark.slow
def test_the_keeper_may_crash_before_every_change_of_a_repair() -> None:
    counts = World.crash_everywhere(32) + World.crash_everywhere(8) + BadDiskWorld.crash_everywhere(32)
    for seed in (43, 132):
        counts += World.crash_everywhere(seed, drains_with_archive=True)
    assert {*calls.CRASHED_IN_REPAIRS, "server ended", "peer left"} - calls_crashed_before(counts) == set()


def test_a_restarted_keeper_learns_the_kind_of_disk_from_a_member_that_was_just_removed() -> None:
    world = World(335)
    world.breaks_restores = False
    assert {"shrink", "stall at end"} <= world.run().counts.keys()


def test_a_seed_is_a_world() -> None:
    first, again, other = (World(seed).run().lines for seed in (5, 5, 6))
    assert first == again != other
