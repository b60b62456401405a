"""Drops 5 % of the calls on a cluster, and records the run. docs/guide/faults.md#on-a-cluster has the commands."""

import ray

from raft_actors import faults, kv


@ray.remote(num_cpus=0)
def drop(share):  # a task, because a driver on Ray Client cannot call faults.connect
    faults.connect("lab").drop(request=share, reply=share)


@ray.remote
def call(label):
    with kv.connect("lab", label=label) as store:
        for number in range(100):
            store.put("shared", f"{label} {number}")
            store.get("shared")


ray.init()
workers = [node["NodeID"] for node in ray.nodes() if node["Alive"] and "CPU" in node["Resources"]]
kv.start("lab", faults=True, record_dir="~/runs", start_timeout_s=300)
try:
    ray.get(drop.remote(0.05))
    callers = [call.options(label_selector={"ray.io/node-id": node}) for node in workers[:2]]
    ray.get([caller.remote(f"caller-{number}") for number, caller in enumerate(callers)])
finally:
    kv.shutdown("lab", delete_data=True)
