"""Scenario: a store starts on nodes that have `RAY_worker_niceness=0`, and its member's node returns without it.

test_priorities.py runs this script, which starts its own Ray cluster, and checks the JSON that it prints.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any, Final

import psutil
import ray

from raft_actors import kv
from raft_actors.cluster.caller import keeper_creation
from raft_actors.core.types import MemberId
from raft_actors.kv.cli.doctor import examine
from raft_actors.network.names import NAMESPACE, keeper_name, peer_name, server_name
from raft_actors.network.priority import LOCAL_RAY_VARIABLE, NICENESS_VARIABLE
from tests.support.cluster.three_nodes import Nodes
from tests.support.cluster.world import PATIENCE_S, all_running, eventually

NAME: Final = "mixed"
ACTORS: Final = {
    "keeper": keeper_name(NAME),
    "peer": peer_name(NAME, MemberId(0)),
    "server": server_name(NAME, MemberId(0)),
}


def start(**options: Any) -> None:
    kv.start(NAME, members=1, placement=[{"rack": "a"}], start_timeout_s=PATIENCE_S, **options).close()


def actor(part: str) -> Any:
    return ray.get_actor(ACTORS[part], namespace=NAMESPACE)


def process_of(part: str) -> tuple[int, bool]:
    """Returns the actor's pid, and whether the actor has a runtime environment."""
    call = actor(part).__ray_call__.remote(lambda _: (os.getpid(), bool(ray.get_runtime_context().runtime_env)))
    found: tuple[int, bool] = ray.get(call, timeout=PATIENCE_S)
    return found


def describe(part: str) -> str:
    pid, has_environment = process_of(part)
    added = psutil.Process(pid).nice() - psutil.Process().nice()
    return f"{'request' if has_environment else 'ready worker'} at {added}"


def observe() -> dict[str, Any]:
    eventually(lambda: all_running(NAME))
    saw = {part: eventually(lambda part=part: describe(part)) for part in ACTORS}  # type: ignore[misc]
    risks = [risk.partition(",")[0] for risk in examine(NAME, PATIENCE_S).risks if NICENESS_VARIABLE in risk]
    return saw | {"reported": ["keeper" if "keeper" in risk else "member" for risk in risks]}


def main(root: Path) -> dict[str, Any]:
    """Runs the scenario, and returns the observations that the test checks."""
    for name in (NICENESS_VARIABLE, LOCAL_RAY_VARIABLE):
        os.environ.pop(name, None)
    vars(keeper_creation)["READY_WORKERS_S"] = PATIENCE_S  # a slow answer would count as a node without the setting
    saw: dict[str, Any] = {}
    nodes = Nodes(root, ("head", "a"))
    try:
        start()
        saw["every node has the setting"] = observe()

        nodes.kill("a")
        eventually(lambda: sum(node["Alive"] for node in ray.nodes()) == 1)
        nodes.add("a", has_setting=False)
        saw["the member's node returns without"] = observe()

        pids = [process_of(part)[0] for part in ("peer", "server")]
        for part in ("peer", "server"):
            ray.kill(actor(part), no_restart=True)
        psutil.wait_procs([psutil.Process(pid) for pid in pids if psutil.pid_exists(pid)], PATIENCE_S)
        saw["the keeper creates the member"] = observe()

        # As if Ray had restarted the keeper on a head without the setting. Linux has a niceness for each thread.
        for thread in psutil.Process(process_of("keeper")[0]).threads():
            os.setpriority(os.PRIO_PROCESS, thread.id, 15)
        saw["the keeper has a low priority"] = observe()

        kv.shutdown(NAME)
        start(runtime_env={"env_vars": {NICENESS_VARIABLE: "0"}})
        saw["the doctor's advice"] = observe()

        kv.shutdown(NAME)
        os.environ[NICENESS_VARIABLE] = "0"  # as in the driver of a submitted job
        start()
        saw["a start on mixed nodes"] = observe()
    finally:
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
