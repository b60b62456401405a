"""Tests that the keeper moves a store's members by itself as nodes join, drain and die.

tests/support/cluster/changing_nodes.py runs the scenario once. Each test checks some of its observations.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


@pytest.fixture(scope="module")
def saw(module_data_dir: str) -> dict[str, Any]:
    return run_scenario("changing_nodes.py", module_data_dir)


def test_a_shared_machine_is_a_risk_once_the_cluster_has_other_machines(saw: dict[str, Any]) -> None:
    assert saw["risk on a lone head"] is None
    assert "members 0, 1 and 2 share the machine" in saw["risk with free workers"]
    assert "member rebalance" in saw["risk with free workers"]
    assert saw["risk after rebalance"] is None


def test_rebalance_spreads_the_members_and_avoids_the_spot_node(saw: dict[str, Any]) -> None:
    assert saw["machines that rebalance returns"] == 3
    assert saw["after rebalance"] == ["b", "c", "head"]


def test_a_member_moves_before_its_node_stops_and_shares_no_machine_without_need(saw: dict[str, Any]) -> None:
    assert saw["running after two drains"] == ["a", "head"]


def test_two_members_share_the_head_if_drains_would_take_the_majority(saw: dict[str, Any]) -> None:
    assert saw["running without workers"] == ["head", "head"]


def test_no_write_fails(saw: dict[str, Any]) -> None:
    assert saw["failed writes"] == []


def test_a_changed_setting_survives_the_keeper_and_a_start_that_omits_it(saw: dict[str, Any]) -> None:
    assert saw["setting of the next keeper"] == 5
    assert saw["changed setting"] == 6


def test_the_keeper_runs_on_the_head(saw: dict[str, Any]) -> None:
    assert saw["keeper"] == ["head"]


def test_a_store_whose_members_have_moved_resumes_with_its_size_and_settings(saw: dict[str, Any]) -> None:
    assert saw["resumed"] == ["resumed", ["e", "f", "head"], 6]
