"""Tests that a store on three nodes with separate disks keeps its data when nodes die and come back.

tests/support/cluster/three_nodes.py runs the scenario once. Each test checks some of its observations.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


@pytest.fixture(scope="module")
def saw(module_data_dir: str) -> dict[str, Any]:
    return run_scenario("three_nodes.py", module_data_dir)


def test_a_node_of_the_scenarios_starts_however_late_its_agents_are(data_dir: str) -> None:
    assert run_scenario("late_agents.py", data_dir) == {"racks": ["early", "late"], "a task's result": "late"}


def test_a_storage_path_that_the_nodes_do_not_share_is_rejected_and_names_a_node(saw: dict[str, Any]) -> None:
    assert saw["a folder that is not shared"].startswith("on node ")
    assert "a folder that all nodes share" in saw["a folder that is not shared"]
    assert saw["left by the probes"] == []


def test_a_new_node_is_rejected_only_if_the_storage_path_fails_on_that_node_alone(saw: dict[str, Any]) -> None:
    assert (saw["a newcomer"]["shared"], saw["a newcomer"]["broken"]) == (None, None)
    assert saw["the newcomer's name"] in saw["a newcomer"]["own"]


def test_each_member_has_its_directory_on_its_own_node(saw: dict[str, Any]) -> None:
    assert saw["directories"] == {"a": ["0"], "b": ["1"], "c": ["2"]}


def test_a_node_killed_and_added_again_brings_its_member_back_with_its_data(saw: dict[str, Any]) -> None:
    assert saw["identities after a node's death"] == saw["identities"]
    assert saw["incarnation of c"] == 2


def test_members_whose_nodes_are_missing_are_waited_for_and_named(saw: dict[str, Any]) -> None:
    assert saw["waiting for"] == [1, 2]
    assert "members 1 and 2: the member's data directory is on no live node" in saw["with one node of three"]


def test_two_of_three_nodes_start_the_store_with_all_data(saw: dict[str, Any]) -> None:
    assert saw["with two nodes of three"] == [100, 2]
    assert saw["a later version is higher"] is True


def test_members_restart_from_snapshots_after_the_whole_ray_cluster_is_killed(saw: dict[str, Any]) -> None:
    assert saw["snapshots of all"] is True


def test_the_last_member_restarts_on_its_data_when_its_node_returns(saw: dict[str, Any]) -> None:
    assert saw["identities in the end"] == saw["identities"]
    assert saw["directories in the end"] == saw["directories"]


def test_the_member_of_a_lost_node_is_replaced_on_another_node(saw: dict[str, Any]) -> None:
    on_two = saw["on two nodes"]
    assert sorted(on_two["a"] + on_two["b"]) == ["0", "1", "2"]
    assert saw["another directory"] is True


def test_a_restart_uses_the_replacement_directory_and_not_the_old_one(saw: dict[str, Any]) -> None:
    """The old directory is back too, on the node with the slot's labels. The start began before any data was there."""
    assert saw["after the replacement"] == [100, 4]
    assert saw["began after the replacement"] == "resumed"
    assert saw["the new directory is the one that counts"] is True


def test_delete_data_reaches_every_node(saw: dict[str, Any]) -> None:
    assert saw["left after delete_data"] == []
