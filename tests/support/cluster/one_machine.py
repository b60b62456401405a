"""Scenario: a store with default placement runs on three Ray nodes of one machine, and one node is killed.

test_one_machine.py runs this script, and checks the JSON that it prints.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import ray

from raft_actors import kv
from raft_actors.network.names import NAMESPACE, peer_name, server_name
from tests.support.cluster.three_nodes import RACKS, Nodes
from tests.support.cluster.world import all_running, eventually


def racks_of(name_of):
    racks = {node["NodeID"]: node["Labels"]["rack"] for node in ray.nodes()}
    actors = [ray.get_actor(name_of("default", member), namespace=NAMESPACE) for member in range(3)]
    calls = [actor.__ray_call__.remote(lambda _: ray.get_runtime_context().get_node_id()) for actor in actors]
    return [racks[node_id] for node_id in ray.get(calls, timeout=60)]


def main(root):
    nodes, data, saw = Nodes(root, RACKS), root / "data", {}
    try:
        kv.start(data_dir=str(data), start_timeout_s=200).put("a", 1, timeout_s=60)
        saw["new"] = [racks_of(peer_name), racks_of(server_name)]
        kv.shutdown()
        store = kv.start(data_dir=str(data), start_timeout_s=200)
        eventually(lambda: all_running("default"), 200)
        saw["resumed"] = [racks_of(peer_name), racks_of(server_name)]
        nodes.kill("c")
        saw["value"] = store.get("a", timeout_s=60)
        eventually(lambda: sum(node["Alive"] for node in ray.nodes()) == 2 and all_running("default"), 200)
        saw["without c"] = racks_of(peer_name)
        kv.shutdown(delete_data=True)
        saw["left"] = [each.name for each in data.iterdir()]
    finally:
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
