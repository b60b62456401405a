"""Tests that every call keeps its timeout, and a connected client works, while Ray's head is frozen or dead.

tests/support/cluster/lost_head.py runs the scenario once. Each test checks some of its observations.
"""

from __future__ import annotations

import inspect
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.cluster.caller.membership import Members
from tests.support.cluster.without_head import NAME, complaints
from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


@pytest.fixture(scope="module")
def saw(module_data_dir: str) -> dict[str, Any]:
    return run_scenario("lost_head.py", module_data_dir)


def test_every_call_that_needs_the_head_keeps_its_timeout_and_names_it(saw: dict[str, Any]) -> None:
    assert complaints(saw["newcomer"]) == []
    assert complaints(saw["killed"]) == []


def test_the_scenario_covers_every_public_call(saw: dict[str, Any]) -> None:
    local = {"decode", "value_of", "version_of", "membership", "inspect_archive", "verify_archive", "delete_archive"}
    local |= {"durable", "once", "stale", "exclusive", "resumable", "enqueue"}  # these only declare a durable class
    local |= {"register_types", "send", "cancel_timer"}  # a message is part of its call's commit
    local |= {"due_at"}  # only notes a time for the recorded run
    public = {
        f"{prefix}.{name}"
        for prefix, package in (("kv", kv), ("kv.admin", kv.admin))
        for name in set(package.__all__) - local
        if inspect.isfunction(getattr(package, name))
    }
    public |= {f"Members.{name}" for name in vars(Members) if not name.startswith("_")}
    assert public <= saw["newcomer"].keys()


def test_a_connected_client_continues(saw: dict[str, Any]) -> None:
    endings = saw["connected"] | saw["connected, killed"]
    assert {name: ending for name, ending in endings.items() if ending["kind"] != "returned"} == {}


def test_a_running_cli_command_reports_the_lost_head_and_exits(saw: dict[str, Any]) -> None:
    stderr, code = saw["top"]
    assert "Error: Ray's head has not answered" in stderr
    assert code == 1


def test_failed_calls_had_no_effect_and_the_client_works_once_the_head_is_back(saw: dict[str, Any]) -> None:
    assert saw["the newcomer reads"] == "nothing"
    assert saw["groups"] == [NAME]
    assert saw["before"] == 1
