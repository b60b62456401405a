"""Tests that members restart on their disks when nodes come back under new addresses.

tests/support/cluster/moved_nodes.py runs the scenario once. Each test checks some of its observations.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]

SILENT_S = 20.0
"""How long the keeper waits for a silent node. A move must not incur this wait."""
LEFT_WITHIN_S = 20.0
"""Ray drains a node for 30 s, then it kills what is left."""


@pytest.fixture(scope="module")
def saw(module_data_dir: str) -> dict[str, Any]:
    return run_scenario("moved_nodes.py", module_data_dir)


def directories(where: list[list[str]]) -> list[str]:
    return [directory for _, directory in where]


def test_a_directory_found_on_several_machines_is_not_started_and_all_are_named(saw: dict[str, Any]) -> None:
    assert all(f"{address}:" in saw["of several copies"] for address in ("127.0.0.2", "127.0.0.3", "127.0.0.5"))


def test_a_status_names_the_dead_node_of_a_member(saw: dict[str, Any]) -> None:
    assert saw["node of the lost member"] == "127.0.0.4"


def test_a_possible_copy_of_a_silent_nodes_directory_is_not_started(saw: dict[str, Any]) -> None:
    assert "node 127.0.0.3 did not answer within 20 s" in saw["beside a silent node"]


def test_a_member_follows_its_directory_to_another_address(saw: dict[str, Any]) -> None:
    assert [node for node, _ in saw["at first"]] == ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    assert [node for node, _ in saw["one moved"]] == ["127.0.0.2", "127.0.0.3", "127.0.0.5"]
    assert directories(saw["one moved"]) == directories(saw["at first"])


def test_all_members_follow_their_directories_even_with_a_new_keeper(saw: dict[str, Any]) -> None:
    assert [node for node, _ in saw["all moved"]] == ["127.0.0.10", "127.0.0.11", "127.0.0.12"]
    assert directories(saw["all moved"]) == directories(saw["at first"])
    assert saw["kept"] == 1
    assert saw["seconds"] < SILENT_S + saw["seconds to start"] / 2


def test_a_leader_leaves_a_node_that_is_being_drained_and_follows_its_disk(saw: dict[str, Any]) -> None:
    assert saw["seconds to leave"] < LEFT_WITHIN_S
    assert saw["led on by another"]
    assert saw["returned"][0] == "127.0.0.13"
    assert saw["returned"][1] in directories(saw["at first"])
