"""Tests that a store neither deletes nor hides another store of its name, and knows the clusters of its own history.

tests/support/cluster/foreign_data.py plays the cases, on one Ray cluster with two disks.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def failures(module_data_dir: str) -> dict[str, Any]:
    return run_scenario("foreign_data.py", module_data_dir, timeout_s=380)


@pytest.mark.parametrize(
    "case",
    [
        "a_deletion_spares_another_store",
        "a_quarantine_deletes_nothing",
        "a_start_does_not_choose",
        "a_start_with_an_archive_does_not_choose",
        "a_successor_starts_and_deletes_its_predecessors",
        "a_deletion_tells_restores_of_the_archive_from_a_fork",
    ],
)
def test_stores_of_one_name(failures: dict[str, Any], case: str) -> None:
    assert failures[case] is None, failures[case]
