"""Tests that a store with an archive recovers after losing two of its three nodes.

tests/support/cluster/lost_majority.py runs the scenario once. Each test checks some of its observations.
"""

from __future__ import annotations

import re
from typing import Any

import pytest

from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long]


@pytest.fixture(scope="module")
def saw(module_data_dir: str) -> dict[str, Any]:
    return run_scenario("lost_majority.py", module_data_dir)


def test_a_start_recovers_the_store_and_says_what_may_be_lost(saw: dict[str, Any]) -> None:
    assert (saw["began"], saw["a later start"]) == ("recovered", "running")
    assert re.search(r"recovered from its archive .* log entry \d+, uploaded at 20", "\n".join(saw["warnings"]))
    found = saw["by-a-start"]
    # The unflushed write may survive: a leader that loses its node, or its successor, can still upload the write.
    assert found["keys"] in (["flushed"], ["flushed", "unflushed"])
    assert (found["versions increase"], found["members"]) == (True, 3)


def test_the_keeper_recovers_by_itself_from_a_survivor_although_it_crashes(saw: dict[str, Any]) -> None:
    assert "recovered from the data of member" in saw["loss"]
    assert saw["by-itself"] == {"keys": ["flushed", "unflushed"], "versions increase": True, "members": 3}


def test_the_survivors_old_directories_are_kept(saw: dict[str, Any]) -> None:
    assert saw["quarantined"] == 2


def test_a_recovery_keeps_a_changed_setting_of_the_archive(saw: dict[str, Any]) -> None:
    assert saw["upload intervals"] == [7200, 7200]
