"""Scenario: a store runs on three nodes, and the fault injector kills one node.

test_faults.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import contextlib
import json
import sys
from pathlib import Path
from typing import Any

import ray

from raft_actors import FaultFailed, faults, kv
from raft_actors.core.types import MemberId
from raft_actors.network.names import NAMESPACE, peer_name
from tests.support.cluster.three_nodes import NAME, OPTIONS, RACKS, Nodes
from tests.support.cluster.world import all_running, eventually, killed_in_time, row_of

PATIENT_S = 30.0


def main(root: Path) -> dict[str, Any]:
    """Runs the scenario, and returns the observations that the test checks."""
    nodes = Nodes(root, RACKS)
    with kv.start(NAME, **OPTIONS, faults=True) as store:
        eventually(lambda: all_running(NAME))
        inject = faults.connect(NAME)
        with contextlib.suppress(FaultFailed):
            inject.kill_node(0)  # the injector's own node, which it must spare
        spared = row_of(NAME, 0).state == "running"
        inject.kill_node(2)
        version = store.put("without it", 1, timeout_s=PATIENT_S)
        eventually(lambda: row_of(NAME, 2).state == "unreachable")
        saw = {
            "its own node was spared": spared,
            "acknowledged": version > 0,
            "faults": [(row["kind"], row["target"], row["params"]["took_effect"]) for row in inject.faults()],
            "killed in time": all(
                killed_in_time(ray.get_actor(peer_name(NAME, MemberId(member)), namespace=NAMESPACE))
                for member in (0, 1)
            ),
        }
        inject.close()
    kv.shutdown(NAME, delete_data=True)
    with contextlib.suppress(Exception):  # ignore errors of Ray's own shutdown
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
