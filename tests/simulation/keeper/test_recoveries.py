"""A sample of the worlds in which a group loses nodes. `python -m tests.simulation.keeper --recoveries` plays more."""

from __future__ import annotations

from collections import Counter

import pytest

from raft_actors.cluster import phases
from tests.simulation.cluster import calls
from tests.simulation.cluster.model.world import calls_crashed_before
from tests.simulation.keeper.recoveries import ONLY_HERE, RecoveryWorld

pytestmark = pytest.mark.cpu_only


def test_a_lost_majority_is_recovered_only_when_that_is_allowed() -> None:
    counts = sum((RecoveryWorld(seed).run().counts for seed in (*range(115), 334, 553)), Counter[str]())
    outcomes = {"waits for its nodes", "recovered once", "recovered twice", "resumed in a recovery"}
    assert {*ONLY_HERE, *outcomes, phases.AWAITING_NODES, phases.RECOVERING} - counts.keys() == set()
    assert counts["fault before actors.any_exist"]


def test_the_keeper_may_crash_before_every_change_of_a_recovery() -> None:
    counts = sum(map(RecoveryWorld.crash_everywhere, (19, 29)), Counter[str]())
    assert counts["recovered once"] > 40
    steps = calls.CHANGING_STEPS - {"release"}
    assert {*calls.CRASHED_IN_RECOVERIES, *steps, "server ended"} - calls_crashed_before(counts) == set()
