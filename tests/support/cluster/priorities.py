"""Scenario: an ordinary user starts each kind of this package's actors, on a Ray with its default niceness.

test_priorities.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

import psutil
import ray
from ray._private.state import actors

from raft_actors import faults, kv
from raft_actors.network.local_ray import long_start_timeouts
from tests.support.cluster.world import PATIENCE_S


class Idle:
    def __init__(self, name: str) -> None:
        self.name = name

    def ping(self) -> None:
        pass


def durable_class(name: str) -> Any:
    return kv.durable(type(name, (Idle,), {}))


def added_niceness(pid: int) -> int:
    """Returns by how much the process's niceness exceeds this driver's."""
    return psutil.Process(pid).nice() - psutil.Process().nice()


def main(root: Path) -> dict[str, Any]:
    """Runs the scenario, and returns the observations that the test checks."""
    with long_start_timeouts():
        ray.init(address="local", num_cpus=2, include_dashboard=False, object_store_memory=10**8)
    kv.start(members=1, record_dir=str(root / "runs"), faults=True, start_timeout_s=PATIENCE_S)
    with faults.connect("default", timeout_s=PATIENCE_S) as injector:
        injector.pause(0, for_s=0.01)
        kv.entities(durable_class("Default"), "default", hosts=1, start_timeout_s=PATIENCE_S)
        options = {"runtime_env": {"env_vars": {"RAY_worker_niceness": "3"}}}
        kv.entities(durable_class("Chosen"), "chosen", hosts=1, ray_actor_options=options, start_timeout_s=PATIENCE_S)
        own = ray.remote(num_cpus=0)(durable_class("UsersOwn")).remote("own")
        advice = {"env_vars": {"RAY_worker_niceness": "0"}}  # from the troubleshooting page
        advised = ray.remote(num_cpus=0)(durable_class("Advised")).options(runtime_env=advice).remote("advised")
        ray.get([own.ping.remote(), advised.ping.remote()], timeout=PATIENCE_S)
        alive = [row for row in actors().values() if row["State"] == "ALIVE"]
        return {"user": os.geteuid(), "added": {row["ActorClassName"]: added_niceness(row["Pid"]) for row in alive}}


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
