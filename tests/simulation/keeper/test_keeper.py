"""A sample of the keeper's worlds. `python -m tests.simulation.keeper` plays more."""

from __future__ import annotations

from collections import Counter

import pytest

from raft_actors.cluster import phases
from tests.simulation.cluster import calls
from tests.simulation.cluster.model.world import calls_crashed_before
from tests.simulation.keeper.recoveries import ONLY_HERE
from tests.simulation.keeper.world import World

pytestmark = pytest.mark.cpu_only

PROCEDURES = (
    *("start_over", "_admit_data", "_survey_reviewed_nodes", "_newest_directory"),
    *("_open_directories", "_create_newcomers", "_create_empty_members", "_create_group_unless_data_exists"),
    *("_wait_for_lost_data", "_take_newer_configuration", "_end_stray", "_recreate", "_complete_the_start"),
    *("begin_new_group", "release"),
)
MUST_BE_SEEN = {
    *calls.QUESTIONS,
    *(f"{fault} {call}" for fault in ("fault before", "error in") for call in calls.RECORD_READS),
    *calls.CRASHED_IN_STARTS,
    *(f"in {procedure}" for procedure in PROCEDURES),
    *(phases.CHECKING_ARCHIVE, phases.RESTORING, phases.STARTING_MEMBERS, phases.SUPERVISING, phases.STOPPED),
    *("created", "resumed", "restored", "rejected", "call of a replaced keeper", "recovered in a start"),
    *("rejected for several stores", "spares another store", "deletes a replaced cluster"),
}


def test_the_rules_hold_under_faults_and_the_start_completes() -> None:
    counts = sum((World(seed).run().counts for seed in range(200)), Counter[str]())
    assert MUST_BE_SEEN - ONLY_HERE - counts.keys() == set()


def test_the_keeper_may_crash_before_every_change() -> None:
    counts = sum(map(World.crash_everywhere, (2, 3, 4, 5, 6, 8, 11, 13, 14, 17, 20, 41)), Counter[str]())
    assert {"created", "resumed", "restored", "in begin_new_group"} <= counts.keys()
    within = calls.WITHIN.keys() - {"peer left"}  # no node drains in a start
    assert {*calls.CRASHED_IN_STARTS, *calls.CHANGING_STEPS, *within} - calls_crashed_before(counts) == set()


def test_a_seed_is_a_world() -> None:
    first, again, other = (World(seed).run().lines for seed in (5, 5, 6))
    assert first == again != other
