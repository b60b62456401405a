"""Tests that planned restarts and drains keep a store serving, although its servers restore their state slowly.

tests/support/cluster/slow_restores.py runs the scenario once. Each test checks some of its observations.
"""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def saw(module_data_dir: str) -> dict[str, Any]:
    return run_scenario("slow_restores.py", module_data_dir, timeout_s=840)


@pytest.mark.parametrize("store", ["restarted", "lone", "three", "picky"])
def test_no_write_fails_or_waits_for_a_restore(saw: dict[str, Any], store: str) -> None:
    assert saw[store]["failed"] == []
    assert saw[store]["pause_s"] < 5


def test_wait_for_all_and_restart_member_wait_for_the_server(saw: dict[str, Any]) -> None:
    assert min(saw["restarted"]["waits_s"]) > 20


def test_the_members_leave_the_drained_nodes(saw: dict[str, Any]) -> None:
    assert saw["lone"]["nodes"] == ["head"]
    assert len({*saw["three"]["nodes"]} - {*"abc"}) == 3


def test_the_status_names_the_target_that_keeps_a_move_waiting(saw: dict[str, Any]) -> None:
    assert any("as soon as its server has restored the state" in each for each in saw["three"]["demands"])


def test_a_move_passes_over_nodes_whose_servers_raise_or_exit(saw: dict[str, Any]) -> None:
    assert saw["picky"]["nodes"] == saw["picky"]["tried"][3:]
    for error in ("FileNotFoundError", "its server keeps exiting"):
        assert any(error in each for each in saw["picky"]["demands"])


def test_a_lone_member_that_was_just_placed_on_a_node_moves_off_it(saw: dict[str, Any]) -> None:
    assert saw["placed"] == 1
