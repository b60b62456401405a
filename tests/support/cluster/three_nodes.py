"""Scenario: a store runs on three nodes with separate disks, and the nodes are killed and come back.

test_nodes.py runs this script, which starts its own Ray clusters, and checks the JSON that it prints. The other
scenarios of this folder reuse `Nodes`.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import psutil
import ray
from ray._private.ray_constants import PROCESS_TYPE_GCS_SERVER, PROCESS_TYPE_RAYLET
from ray.cluster_utils import Cluster
from ray.core.generated.autoscaler_pb2 import DrainNodeReason

from raft_actors import kv
from raft_actors.cluster.nodes import live_nodes
from raft_actors.cluster.restore.probing import begin_check, name_of, why_unfit
from raft_actors.config import ArchiveOptions
from raft_actors.errors import BucketError, StartTimeout
from raft_actors.network.local_ray import long_start_timeouts
from raft_actors.network.priority import NICENESS_VARIABLE
from raft_actors.peer.engine import CHECK_VARIABLE
from tests.support.cluster.world import (
    FAST,
    FOR_WORKERS,
    FORKED_AGENTS,
    REPOSITORY,
    actors_of,
    all_running,
    eventually,
    forkservers,
    has_ended,
    kill_process,
)

NAME = "nodes"
RACKS = ("a", "b", "c")
OPTIONS: dict[str, Any] = {
    "members": 3,
    "data_dir": "$NODE_DATA",
    "placement": [{"rack": rack} for rack in RACKS],
    "config": kv.Config(raft=replace(FAST, snapshot_log_bytes=2_000)),
}
DEAD_AFTER: Final = {"RAY_health_check_period_ms": "500"}
"""Ray declares a node dead after five failed health checks, which now takes 3 s instead of 15. Each check still waits
10 s for a node that does not answer.
"""
# Keep these clusters from registering as the machine's current one, to which other programs would connect.
ray._private.utils.write_ray_address = lambda *_, **__: None
ray._common.utils.reset_ray_address = lambda *_, **__: None


class Nodes:
    """A Ray cluster whose nodes are named by their `rack` label. This process runs on the first node, the head."""

    def __init__(
        self, root: Path, racks: tuple[str, ...], *, forks: bool = False, addresses: Mapping[str, str] | None = None
    ) -> None:
        """`forks`: workers and agents are forks (tests/support/cluster/workers), which start sooner. Then the injector
        cannot kill a node, because it finds a raylet as the parent of a member's process."""
        os.environ.update(DEAD_AFTER)
        self._root = root
        self._forkservers = contextlib.ExitStack()
        self._fork_addresses = self._forkservers.enter_context(forkservers(2)) if forks else ""
        self._cluster = Cluster()
        self._nodes: dict[str, Any] = {}
        for rack in racks:
            self.add(rack, (addresses or {}).get(rack))
        ray.init(address=self._cluster.address, log_to_driver=False, logging_level="ERROR")

    @property
    def address(self) -> str:
        """The address at which other drivers connect."""
        return str(self._cluster.address)

    def add(
        self,
        rack: str,
        address: str | None = None,
        labels: Mapping[str, str] | None = None,
        *,
        has_setting: bool = True,
    ) -> None:
        """A node with the label `rack` and any other `labels`, its own data root, and our packages.

        `has_setting`: whether the node gets `RAY_worker_niceness=0`. If not, it inherits this process's variable.
        """
        data = str(self._root / rack)
        environment = {
            "NODE_DATA": data,
            "RAFT_ACTORS_HOME": data,
            "PYTHONPATH": f"{FOR_WORKERS}{os.pathsep}{REPOSITORY}",
            CHECK_VARIABLE: "1",  # campaigns do not run under pytest
            "RAFT_ACTORS_TEST_FORKSERVERS": self._fork_addresses,
            **(FORKED_AGENTS if self._fork_addresses else {}),
            **({NICENESS_VARIABLE: "0"} if has_setting else {}),
        }
        with long_start_timeouts():
            self._nodes[rack] = self._cluster.add_node(
                num_cpus=1,
                node_ip_address=address,
                labels={"rack": rack, **(labels or {})},
                env_vars=environment,
                include_dashboard=False,
                include_log_monitor=False,
                no_monitor=True,  # no autoscaler
                object_store_memory=80 * 1024 * 1024,
            )

    def kill(self, rack: str) -> None:
        """SIGKILL for the node's raylet and agents. Its workers still answer until they notice, within a second."""
        self._cluster.remove_node(self._nodes.pop(rack), allow_graceful=False)

    @contextlib.contextmanager
    def silent(self, rack: str) -> Iterator[None]:
        """Suspends the raylet during the block. The node counts as alive and its actors run, but none can start."""
        (raylet,) = self._nodes[rack].all_processes[PROCESS_TYPE_RAYLET]
        process = psutil.Process(raylet.process.pid)
        process.suspend()
        try:
            yield
        finally:
            process.resume()

    def gcs(self) -> psutil.Process:
        """Returns the head's GCS server process."""
        (server,) = self._cluster.head_node.all_processes[PROCESS_TYPE_GCS_SERVER]
        return psutil.Process(server.process.pid)

    def drain(self, rack: str, notice_s: float | None = 30.0) -> None:
        """Drains the node, as SIGTERM does in Ray 2.60. The node accepts no new work, and exits once it is idle."""
        node = self._nodes.pop(rack)
        deadline_ms = 0 if notice_s is None else int((time.time() + notice_s) * 1000)
        reason = DrainNodeReason.DRAIN_NODE_REASON_PREEMPTION
        accepted, why = ray._private.worker.global_worker.gcs_client.drain_node(
            node.node_id, reason, "test", deadline_ms
        )
        assert accepted, why

    def kill_all(self) -> None:
        """SIGKILL for everything, members included."""
        members = kv.status(NAME).members
        kill_process(*(pid for member in members for pid in (member.pid, member.server_pid) if _alive(pid)))
        ray.shutdown()
        for rack in reversed(list(self._nodes)):
            self.kill(rack)
        self._forkservers.close()

    def close(self) -> None:
        """Shuts the cluster down gracefully."""
        ray.shutdown()
        self._cluster.shutdown()
        self._forkservers.close()


def _alive(pid: int | None) -> bool:
    return pid is not None and psutil.pid_exists(pid)


def identities() -> list[str | None]:
    """Returns the members' directory ids."""
    return [member.directory_id for member in kv.status(NAME).members]


def directories(root: Path) -> dict[str, list[str]]:
    """Returns the names in the store's data folder on each node."""
    return {rack: sorted(os.listdir(root / rack / NAME)) for rack in RACKS}


def start_timeout() -> StartTimeout | None:
    """Tries a start. Returns its `StartTimeout` if that reports two members as being on no live node."""
    try:
        kv.start(NAME, **OPTIONS, start_timeout_s=2)
    except StartTimeout as rejection:
        waiting_for = rejection.details.get("waiting_for", {})  # on a busy machine, not even the keeper may run yet
        missing = [why for why in waiting_for.values() if "is on no live node" in why]
        return rejection if len(missing) == 2 else None
    return None


def probes(root: Path) -> dict[str, Any]:
    """Observes how a `storage_path` that the nodes do not share is detected."""
    rejection = None
    try:
        kv.start(NAME, **OPTIONS, storage_path="$NODE_DATA/archive")
    except BucketError as failure:
        rejection = str(failure)
    witness, newcomer, _ = live_nodes()
    paths = {"shared": f"{root}/shared", "own": "$NODE_DATA/archive", "broken": "/dev/null/archive"}
    return {
        "a folder that is not shared": rejection,
        "a newcomer": {
            kind: why_unfit(newcomer, ray.get(begin_check(newcomer, witness, ArchiveOptions(storage_path=path), NAME)))
            for kind, path in paths.items()
        },
        "the newcomer's name": name_of(newcomer),
        "left by the probes": [*map(str, root.rglob("*")), *actors_of(NAME)],
    }


def main(root: Path) -> dict[str, Any]:
    """Runs the scenario, and returns the observations that the tests check."""
    saw: dict[str, Any] = {}
    nodes = Nodes(root, RACKS, forks=True)
    saw |= probes(root)
    with kv.start(NAME, **OPTIONS) as store:
        store.put_many({f"k{number}": number for number in range(100)})
        eventually(lambda: all_running(NAME))
        saw["identities"] = identities()
        for number in range(20):
            store.put(f"grow{number}", "x" * 500)
        eventually(lambda: all(member.snapshot_index for member in kv.status(NAME).members))
        saw["directories"] = directories(root)

        pid = eventually(lambda: kv.status(NAME).members[2].pid)
        nodes.kill("c")
        eventually(lambda: has_ended(pid))
        store.put("while c is away", 1, timeout_s=20.0)
        nodes.add("c")
        members = eventually(lambda: all_running(NAME))
        saw["identities after a node's death"] = [member.directory_id for member in members]
        saw["incarnation of c"] = members[2].incarnation
        last = store.put("c is back", 2, timeout_s=20.0)
        eventually(lambda: len({member.last_applied for member in kv.status(NAME).members}) == 1)
        nodes.kill_all()

    nodes = Nodes(root, ("a",), forks=True)
    rejection = eventually(start_timeout)
    saw["with one node of three"] = str(rejection)
    saw["waiting for"] = sorted(rejection.waiting_for)
    nodes.add("b")
    with kv.start(NAME) as store:
        saw["with two nodes of three"] = len(store.scan("k", timeout_s=20.0)), store.get("c is back", timeout_s=20.0)
        saw["snapshots of all"] = all(m.snapshot_index for m in kv.status(NAME).members if m.state == "running")
        saw["a later version is higher"] = store.put("more", 3, timeout_s=20.0) > last
    nodes.add("c")
    eventually(lambda: len(all_running(NAME)) == 3)
    saw["identities in the end"] = identities()
    saw["directories in the end"] = directories(root)

    with kv.connect(NAME) as store:
        nodes.kill("c")
        kv.membership(NAME).replace(2, timeout_s=60.0)
        saw["on two nodes"] = directories(root)
        replaced = eventually(lambda: all_running(NAME))
        saw["another directory"] = replaced[2].directory_id != saw["identities in the end"][2]
        store.put("replaced", 4, timeout_s=20.0)
        nodes.add("c")  # with the directory that was replaced
        nodes.kill_all()
    nodes = Nodes(root, ("head",), forks=True)  # the head returns before the nodes with data, as on Kubernetes
    with ThreadPoolExecutor(1) as starter:
        started = starter.submit(kv.start, NAME, **OPTIONS)
        eventually(lambda: len(kv.status(NAME).members) == len(RACKS))  # they wait for nodes with their labels
        for rack in RACKS:
            nodes.add(rack)
    with started.result() as store:
        saw["began after the replacement"] = store.began
        saw["after the replacement"] = len(store.scan("k", timeout_s=20.0)), store.get("replaced", timeout_s=20.0)
        # A keeper that cannot read the new directory in time may open the old one first. The old one has no vote, and
        # is replaced at the keeper's next check for strays (STRAYS_INTERVAL_S).
        counts = [each.directory_id for each in replaced]
        saw["the new directory is the one that counts"] = eventually(
            lambda: [each.directory_id for each in all_running(NAME)] == counts
        )
    kv.shutdown(NAME, delete_data=True)
    saw["left after delete_data"] = sorted(str(path) for path in root.rglob("*.seg"))
    with contextlib.suppress(Exception):  # ignore errors of Ray's own shutdown
        nodes.close()
    return saw


if __name__ == "__main__":
    print("SAW " + json.dumps(main(Path(sys.argv[1]))))
