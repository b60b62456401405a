"""Tests that `status` and `doctor` promptly report actors that Ray's memory monitor has killed.

tests/support/cluster/memory_pressure.py runs the scenario once. Each test checks some of its observations.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from typing import Any

import pytest

from tests.support.cluster.world import REPOSITORY

pytestmark = [pytest.mark.cluster, pytest.mark.long, pytest.mark.slow, pytest.mark.timeout(300)]

WITH_A_FAKED_CGROUP = ("unshare", "-rm", "sh", "-c", 'mount -t tmpfs none /sys/fs/cgroup && exec "$@"', "-")
LATE_S = 5.5
"""The commands get 3 s. The rest is for a busy machine; their default timeouts would take longer."""


@pytest.fixture(scope="module")
def saw(module_data_dir: str) -> dict[str, Any]:
    if subprocess.run([*WITH_A_FAKED_CGROUP, "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("this user may not create a mount namespace")
    command = [*WITH_A_FAKED_CGROUP, sys.executable, "-m", "tests.support.cluster.memory_pressure", module_data_dir]
    environment = {**os.environ, "PYTHONPATH": str(REPOSITORY)}
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stderr[-4000:]
    found: dict[str, Any] = json.loads(done.stdout.split("SAW ")[1].splitlines()[0])
    return found


@pytest.mark.parametrize("command", ["status", "doctor"])
def test_a_command_names_the_memory_monitor_and_the_fix_in_time(saw: dict[str, Any], command: str) -> None:
    seconds, code, text = saw[command].values()
    assert (seconds < LATE_S, code) == (True, 1)
    assert "its peer was killed by Ray's memory monitor" in text
    assert "the keeper was killed by Ray's memory monitor" in text
    assert "declare their memory=" in text
    assert "member replace" not in text


def test_the_store_returns_with_its_data_and_still_names_the_cause(saw: dict[str, Any]) -> None:
    assert (saw["before"], saw["kept"]) == (None, 1)
    assert "memory monitor" in saw["afterwards"]


def test_the_members_leave_a_killed_injector_for_the_next_one(saw: dict[str, Any]) -> None:
    assert {0, 1} <= set(saw["experiment"]["subscribers"])


@pytest.mark.parametrize(("command", "expected_code"), [("status", 0), ("doctor", 1), ("shutdown", 0)])
def test_a_command_says_that_the_recording_has_ended(saw: dict[str, Any], command: str, expected_code: int) -> None:
    code, text = saw["experiment"][command].values()
    assert code == expected_code
    assert f"recorder was killed by Ray's memory monitor, so the run in {saw['experiment']['run']} on node" in text
