"""Tests that the commands which `start`, `status` and `doctor` name for lost nodes lead to a healthy store.

tests/support/cluster/followed_advice.py runs each command, and fails unless three voters run afterwards.
"""

from __future__ import annotations

import re

import pytest

from tests.support.cluster.world import run_scenario

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow]


def test_each_state_has_its_own_command_and_the_command_works(data_dir: str) -> None:
    saw = run_scenario("followed_advice.py", data_dir)
    assert saw["zone"] == ["member replace 2 --node 127.0.0.5"]
    assert saw["one lost"] == [["member replace 2"]] * 2
    assert saw["shared"] == ["member rebalance"]
    (command,) = saw["two lost"][0]
    assert re.fullmatch(r"recover --from \d --force-new-cluster", command)
    assert saw["two lost"] == [[command]] * 3
    assert "start" in saw["no keeper"]
    assert saw["value"] == 1


def test_without_a_survivor_the_store_is_restored_or_begun_again(data_dir: str) -> None:
    saw = run_scenario("followed_advice_no_survivor.py", data_dir)
    assert saw == {"no archive": ["shutdown"], "archive": ["recover --from-archive"], "value": 1}
