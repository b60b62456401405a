#!/usr/bin/env bash
# Ray 2.61.0: an actor with `num_cpus=0` ignores `NodeAffinitySchedulingStrategy(node_id, soft=True)`, although that
# node is alive and idle.
#
# Seen: of 12 such actors on a cluster of three nodes, several ran on other nodes than the one they named. With
# `memory=1` added, all 12 ran on the named node.
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check ray==2.61.0
export RAY_TMPDIR="$box" RAY_USAGE_STATS_ENABLED=0
cd "$box"
"$box/venv/bin/python" - 2>"$box/log" <<'PY' || { cat "$box/log"; exit 1; }
import ray
from ray.cluster_utils import Cluster
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

cluster = Cluster()
nodes = [cluster.add_node(num_cpus=1, include_dashboard=False, object_store_memory=80_000_000) for _ in range(3)]
ray.init(address=cluster.address, log_to_driver=False)
wanted = nodes[0].node_id


@ray.remote(num_cpus=0, scheduling_strategy=NodeAffinitySchedulingStrategy(wanted, soft=True))
class Small:
    def node(self) -> str:
        return ray.get_runtime_context().get_node_id()


def placed(**options: int) -> int:
    actors = [Small.options(**options).remote() for _ in range(12)]
    return ray.get([actor.node.remote() for actor in actors]).count(wanted)


without, with_memory = placed(), placed(memory=1)
ray.shutdown()
cluster.shutdown()
print(f"ray {ray.__version__}: on the named node, {without} of 12 without a resource, {with_memory} of 12 with memory=1")
assert without < 12 and with_memory == 12, "this changed"
PY
