"""This package's actors keep their CPU priority, without root and without `RAY_worker_niceness`.

The other tests' Ray sets that variable, and would hide an actor that does not ask for its priority. The last test has
nodes with the variable and nodes without.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile

import psutil
import pytest

from tests.support.cluster.world import PATIENCE_S, REPOSITORY, run_scenario
from tests.support.other_user import AS_NOBODY, NOBODY

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NICENESS_MAX = 19
OURS = ("Keeper", "RayPeer", "KVServer", "RunRecorder", "FaultInjector", "NodeAgent", "DefaultHost")


def test_only_the_users_own_actor_gets_rays_niceness() -> None:
    command = [sys.executable, "-m", "tests.support.cluster.priorities"]
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "RAFT_"))}
    with tempfile.TemporaryDirectory(prefix="", dir="/var/tmp") as home:  # a short name: Ray's sockets are below it
        if os.geteuid() == 0:
            os.chown(home, NOBODY, NOBODY)
            command = [*AS_NOBODY, *command]
        variables |= {"HOME": home, "RAY_TMPDIR": home, "PYTHONPATH": str(REPOSITORY)}
        done = subprocess.run(
            [*command, home], env=variables, capture_output=True, text=True, timeout=2 * PATIENCE_S, check=False
        )
    assert done.returncode == 0, done.stderr
    saw = json.loads(done.stdout.split("SAW ")[1].splitlines()[0])
    added_max = NICENESS_MAX - psutil.Process().nice()
    assert saw["user"] != 0
    users = {"ChosenHost": min(3, added_max), "UsersOwn": min(15, added_max), "Advised": 0}
    assert saw["added"] == dict.fromkeys(OURS, 0) | users


def test_a_store_asks_for_its_priority_only_while_a_node_lacks_the_setting(data_dir: str) -> None:
    saw = run_scenario("mixed_priorities.py", data_dir)
    ready, asked, low = "ready worker at 0", "request at 0", "ready worker at 15"
    assert saw == {
        "every node has the setting": {"keeper": ready, "peer": ready, "server": ready, "reported": []},
        "the member's node returns without": {"keeper": ready, "peer": low, "server": low, "reported": ["member"]},
        "the keeper creates the member": {"keeper": ready, "peer": asked, "server": asked, "reported": []},
        "the keeper has a low priority": {"keeper": low, "peer": asked, "server": asked, "reported": ["keeper"]},
        "the doctor's advice": {"keeper": asked, "peer": asked, "server": asked, "reported": []},
        "a start on mixed nodes": {"keeper": asked, "peer": asked, "server": asked, "reported": []},
    }
