"""A sample of the runs. `python -m tests.simulation.members` plays 200."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.simulation.members.runs import play

pytestmark = [pytest.mark.long, pytest.mark.cpu_only]


def test_random_changes_under_kills_and_partitions_are_linearizable() -> None:
    counts = sum(map(play, range(3)), Counter[str]())
    assert {"add", "remove", "replace", "move_leader", "kill", "partition", "operation ok"} <= counts.keys()
