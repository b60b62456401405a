"""Scenario: a node joins while its agents cannot start, as on a very busy machine.

test_nodes.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import Any

import psutil
import ray

from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import PATIENCE_S


def own_rack() -> str:
    return str(ray.get_runtime_context().get_node_labels()["rack"])


def main(root: Path) -> dict[str, Any]:
    """Runs the scenario, and returns the observations that the test checks."""
    nodes = Nodes(root, ("early",), forks=True)
    servers = [each for each in psutil.Process().children() if "forkserver.py" in " ".join(each.cmdline())]
    assert servers
    with contextlib.ExitStack() as suspended:
        for server in servers:
            server.suspend()
            suspended.callback(server.resume)
        nodes.add("late")
        racks = sorted(node["Labels"]["rack"] for node in ray.nodes() if node["Alive"])
    # Only a task with a runtime environment needs an agent.
    task = ray.remote(label_selector={"rack": "late"}, runtime_env={"env_vars": {"COLOUR": "red"}})(own_rack)
    saw = {"racks": racks, "a task's result": ray.get(task.remote(), timeout=PATIENCE_S)}
    with contextlib.suppress(Exception):  # ignore errors of Ray's own shutdown
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
