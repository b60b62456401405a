"""A Ray cluster on one computer whose nodes are separate machines (machines.py), with or without Ray's autoscaler.

It needs root. Every process, mount and network device ends with the script, and the computer's own network is not used.

Example:
    def main(cluster: Cluster) -> int:
        cluster.start_head()  # or start_head(autoscale={"spot": NodeType(min_workers=3, max_workers=3)})
        first, second = cluster.add_node(labels={"ray.io/market-type": "spot"}), cluster.add_node(resources={"GPU": 1})
        store = kv.start("jobs")
        cluster.drain(first, notice_s=30)
        cluster.kill(second)
        return 0

    if __name__ == "__main__":
        sys.exit(main(Cluster.inside()))

    Another process starts that script with `run_isolated("script.py")`.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import psutil
import ray
from ray.autoscaler.node_provider import NodeProvider
from ray.autoscaler.tags import (
    NODE_KIND_HEAD,
    STATUS_UP_TO_DATE,
    TAG_RAY_NODE_KIND,
    TAG_RAY_NODE_STATUS,
    TAG_RAY_USER_NODE_TYPE,
)
from ray.core.generated.autoscaler_pb2 import DrainNodeReason

from tests.support.cluster.machines import HEAD, HOME, Machines
from tests.support.cluster.world import FOR_WORKERS, FORKED_AGENTS, PATIENCE_S, REPOSITORY, eventually

ADDRESS: Final = f"{HEAD}:6379"
JOIN: Final = (f"--address={ADDRESS}",)
ROOT_VARIABLE: Final = "RAFT_ACTORS_TEST_CLUSTER_ROOT"
"""Set only inside the namespaces."""
OBJECT_STORE_BYTES: Final = 80 * 2**20
FORKSERVER: Final = "/tmp/forkserver"
ISOLATE: Final = (
    *("setpriv", "--pdeathsig=KILL"),
    *("unshare", "--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"),
    *("sh", "-c", '"$@"; exit $?', "-"),  # process 1 is a shell, which reaps orphans
)
ENVIRONMENT: Final = {
    "HOME": HOME,
    "PYTHONPATH": str(REPOSITORY),
    "RAFT_ACTORS_LOG_LEVEL": "INFO",
    "RAY_AUTH_MODE": "disabled",  # no other process can reach this network
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_enable_worker_prestart": "0",
    "RAY_prestart_worker_first_driver": "0",
    # All machines share the same cores. At Ray's default of 15, a starting node would starve the other nodes' actors.
    "RAY_worker_niceness": "0",
    "RAY_worker_maximum_startup_concurrency": "4",
    "RAY_raylet_start_wait_time_s": "120",  # on a busy computer, a node can take longer than Ray's 30 s
    "AUTOSCALER_UPDATE_INTERVAL_S": "2",
}
"""Ray's health checks and keepalives keep their defaults, so Ray takes its usual time to notice a dead node."""
NOT_INHERITED: Final = re.compile(r"(?i).*_proxy|RAY_ADDRESS|RAFT_ACTORS_HOME|PYTHONDONTWRITEBYTECODE|TMPDIR")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeType:
    """A kind of worker node that the autoscaler may create. A node has one CPU unless `resources` has another value."""

    min_workers: int
    max_workers: int
    resources: Mapping[str, float] = field(default_factory=dict)
    labels: Mapping[str, str] = field(default_factory=dict)
    container: bool = False


def run_isolated(*arguments: str) -> int:
    """Runs Python with these arguments in new namespaces, and returns its exit code. Ask `why_impossible` first.

    The machines' disks are deleted if the exit code is 0. Otherwise they stay, and a message says where the logs are.
    """
    root = Path(tempfile.mkdtemp(prefix="churn-", dir="/var/tmp"))
    inherited = {name: value for name, value in os.environ.items() if not NOT_INHERITED.fullmatch(name)}
    environment = {**inherited, **ENVIRONMENT, ROOT_VARIABLE: str(root)}
    code = None
    try:
        code = subprocess.run([*ISOLATE, sys.executable, *arguments], env=environment, check=False).returncode
    finally:
        if code == 0 or not any(root.iterdir()):
            shutil.rmtree(root)
        else:
            _collect_logs(root)
            print(
                f"the logs of the keeper, the members, other actors and the autoscaler are in {root / 'logs'}, and "
                f"the machines' disks are in {root / 'machines'}",
                file=sys.stderr,
            )
    return code


class Cluster:
    """The cluster of `run_isolated`. A node is named by its address. The script runs on the head's machine."""

    def __init__(self, root: Path) -> None:
        self.root = root
        """A directory that all machines see."""
        self.machines = Machines(root)

    @classmethod
    def inside(cls) -> Cluster:
        """The cluster of this process, which `run_isolated` has started."""
        return cls(Path(os.environ[ROOT_VARIABLE]))

    def start_head(
        self,
        *,
        autoscale: Mapping[str, NodeType] | None = None,
        autoscaler_version: int = 2,
        idle_timeout_s: float = 300.0,
        resources: Mapping[str, float] | None = None,
        labels: Mapping[str, str] | None = None,
        container: bool = False,
    ) -> None:
        """Starts the head, by default without a CPU, and connects this process to Ray.

        With `autoscale`, Ray's autoscaler runs, and the call waits for each node type's `min_workers`.
        """
        self.machines.become_head(container=container)
        options, environment = ["--head", "--include-dashboard=false"], {}
        if autoscale is None:
            options.append("--no-monitor")
        else:
            config = self.root / "autoscaler.yaml"
            config.write_text(json.dumps(_autoscaler_config(autoscale, idle_timeout_s)))
            options.append(f"--autoscaling-config={config}")
            environment = {
                "RAY_enable_autoscaler_v2": str(int(autoscaler_version == 2)),
                **_instance_variables(HEAD, NODE_KIND_HEAD),
            }
        _start_ray(self.machines, HEAD, options, {"CPU": 0, **(resources or {})}, labels or {}, environment)
        ray.init(address=ADDRESS, log_to_driver=False, logging_level="ERROR")
        workers = sum(node_type.min_workers for node_type in (autoscale or {}).values())
        eventually(lambda: len(self.live_nodes()) > workers)

    def add_node(
        self,
        *,
        resources: Mapping[str, float] | None = None,
        labels: Mapping[str, str] | None = None,
        container: bool = False,
    ) -> str:
        """Adds a worker node, by default with one CPU, and returns its address once it has joined."""
        address = self.machines.create(container=container)
        _start_ray(self.machines, address, JOIN, {"CPU": 1, **(resources or {})}, labels or {}, {})
        eventually(lambda: address in self.live_nodes())
        return address

    def live_nodes(self) -> dict[str, str]:
        """Returns the ids of the nodes that Ray reports alive, by address."""
        return {node["NodeManagerAddress"]: node["NodeID"] for node in ray.nodes() if node["Alive"]}

    def drain(self, *addresses: str, notice_s: float = 30.0) -> list[str]:
        """Preempts the nodes together, as a cloud does with spot instances, and returns when all have ended.

        A node leaves Ray by itself once nothing runs on it, and its machine then ends at once. The other machines are
        killed after `notice_s`. Returns the addresses of the machines that had to be killed.
        """
        node_ids, deadline_s = self.live_nodes(), time.time() + notice_s
        for address in addresses:
            accepted, why = ray._private.worker.global_worker.gcs_client.drain_node(
                node_ids[address], DrainNodeReason.DRAIN_NODE_REASON_PREEMPTION, "preempted", int(deadline_s * 1000)
            )
            assert accepted, why
        remaining = set(addresses)

        def end_drained_machines() -> bool:
            for address in remaining - self.live_nodes().keys():
                self.machines.end(address)
                remaining.remove(address)
            return not remaining or time.time() >= deadline_s

        eventually(end_drained_machines, notice_s + PATIENCE_S)
        self.kill(*remaining)
        return sorted(remaining)

    def kill(self, *addresses: str, silently: bool = False) -> None:
        """Ends the machines without notice, and deletes their data.

        The other machines see their connections close, as when a pod is killed. With `silently` they see nothing, as
        after a power cut, and Ray takes longer to report the node dead.
        """
        for address in addresses:
            if silently:
                self.machines.disconnect(address)
            self.machines.end(address)

    def actor_processes(self, class_name: str) -> Iterator[tuple[str, psutil.Process]]:
        """Yields the address and the process of each running actor of this class."""
        for address in self.live_nodes():
            for process in self.machines.processes(address):
                with suppress(psutil.Error):
                    if re.match(rf"ray::{class_name}\b", " ".join(process.cmdline())):
                        yield address, process


class Provider(NodeProvider):
    """The cloud as Ray's autoscaler sees it. The autoscaler's process creates the one instance."""

    def __init__(self, provider_config: dict[str, Any], cluster_name: str) -> None:
        super().__init__(provider_config, cluster_name)
        self._machines = Machines(Path(os.environ[ROOT_VARIABLE]))
        self._tags = {
            HEAD: {
                TAG_RAY_NODE_KIND: NODE_KIND_HEAD,
                TAG_RAY_USER_NODE_TYPE: NODE_KIND_HEAD,
                TAG_RAY_NODE_STATUS: STATUS_UP_TO_DATE,
            }
        }

    def non_terminated_nodes(self, tag_filters: dict[str, str]) -> list[str]:
        matching = [address for address, tags in self._tags.copy().items() if tag_filters.items() <= tags.items()]
        return [address for address in matching if self.is_running(address)]

    def is_running(self, node_id: str) -> bool:
        return self._machines.exists(node_id)

    def is_terminated(self, node_id: str) -> bool:
        return not self.is_running(node_id)

    def node_tags(self, node_id: str) -> dict[str, str]:
        return self._tags[node_id]

    def set_node_tags(self, node_id: str, tags: dict[str, str]) -> None:
        self._tags[node_id].update(tags)

    def internal_ip(self, node_id: str) -> str:
        return node_id

    def create_node_with_resources_and_labels(
        self,
        node_config: dict[str, Any],
        tags: dict[str, str],
        count: int,
        resources: dict[str, float],
        labels: dict[str, str],
    ) -> None:
        for _ in range(count):
            address = self._machines.create(container=node_config["container"])
            self._tags[address] = {**tags, TAG_RAY_NODE_STATUS: STATUS_UP_TO_DATE}
            variables = _instance_variables(address, tags[TAG_RAY_USER_NODE_TYPE])
            try:
                _start_ray(self._machines, address, JOIN, resources, labels, variables)
            except Exception:
                self._machines.end(address)  # otherwise the autoscaler would wait for this node, and start no other
                raise

    def terminate_node(self, node_id: str) -> None:
        self._machines.end(node_id)


def why_impossible() -> str | None:
    """Returns what this computer lacks for `run_isolated`, or None."""
    if os.geteuid() != 0:
        return "it needs root, for network namespaces"
    if missing := [tool for tool in ("ip", "unshare", "nsenter", "setpriv") if shutil.which(tool) is None]:
        return f"it needs {' and '.join(missing)}: install Debian's packages iproute2 and util-linux"
    if any(Path(path).resolve().is_relative_to("/tmp") for path in (REPOSITORY, sys.prefix)):
        return "each machine has its own /tmp: move the checkout and its virtual environment out of /tmp"
    return None


def _autoscaler_config(node_types: Mapping[str, NodeType], idle_timeout_s: float) -> dict[str, Any]:
    workers = {
        name: {
            "min_workers": each.min_workers,
            "max_workers": each.max_workers,
            "resources": {"CPU": 1, **each.resources},
            "labels": dict(each.labels),
            "node_config": {"container": each.container},
        }
        for name, each in node_types.items()
    }
    steps = ("initialization", "setup", "head_setup", "worker_setup", "head_start_ray", "worker_start_ray")
    return {
        "cluster_name": "isolated",
        "max_workers": sum(each.max_workers for each in node_types.values()),
        "upscaling_speed": 10,
        "idle_timeout_minutes": idle_timeout_s / 60,
        "provider": {
            "type": "external",
            "module": f"{__name__}.{Provider.__name__}",
            "disable_node_updaters": True,  # the nodes are preinstalled, and start Ray themselves
            "disable_launch_config_check": True,
        },
        "head_node_type": NODE_KIND_HEAD,
        "available_node_types": {NODE_KIND_HEAD: {"resources": {}, "node_config": {}, "max_workers": 0}, **workers},
        "auth": {},
        "file_mounts": {},
        "cluster_synced_files": [],
        **{f"{step}_commands": [] for step in steps},
    }


def _instance_variables(address: str, node_type: str) -> dict[str, str]:
    """Returns the variables by which the autoscaler matches a Ray node with a machine."""
    return {"RAY_CLOUD_INSTANCE_ID": address, "RAY_NODE_TYPE_NAME": node_type}


def _start_forkserver(machines: Machines, address: str, environment: Mapping[str, str]) -> None:
    """A node's agents and workers are forks of this process, which saves most of the CPU time of their starts."""
    server = shlex.join([sys.executable, str(FOR_WORKERS / "forkserver.py"), FORKSERVER, "--preload"])
    command = machines.on(address, "sh", "-c", f"sleep infinity | {server} &")  # the server ends with its input
    with (machines.disk(address) / "forkserver.log").open("w") as log:
        subprocess.run(command, stdout=log, stderr=log, env=environment, check=True)
    # A raylet gives its agent only 15 s, which on a busy computer is too short for the server's imports.
    eventually((machines.disk(address) / Path(FORKSERVER).name).exists)


def _start_ray(
    machines: Machines,
    address: str,
    options: Sequence[str],
    resources: Mapping[str, float],
    labels: Mapping[str, str],
    environment: Mapping[str, str],
) -> None:
    """Runs `ray start` on the machine, and waits until that command has ended."""
    environment = {
        **os.environ,
        **environment,
        **FORKED_AGENTS,
        "PYTHONPATH": f"{FOR_WORKERS}{os.pathsep}{REPOSITORY}",
        "RAFT_ACTORS_TEST_FORKSERVERS": FORKSERVER,
    }
    _start_forkserver(machines, address, environment)
    custom = dict(resources)
    command = [
        *(str(Path(sys.executable).with_name("ray")), "start", *options),
        f"--node-ip-address={address}",
        f"--object-store-memory={OBJECT_STORE_BYTES}",
        "--include-log-monitor=false",
        f"--num-cpus={int(custom.pop('CPU', 0))}",
        f"--num-gpus={int(custom.pop('GPU', 0))}",
        f"--resources={json.dumps(custom)}",
        f"--labels={','.join(f'{name}={value}' for name, value in labels.items())}",
    ]
    log = machines.disk(address) / "ray-start.log"
    with log.open("w") as output:
        started = subprocess.run(
            machines.on(address, *command),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            env=environment,
            timeout=PATIENCE_S,
            check=False,
        )
    if started.returncode != 0:
        raise RuntimeError(f"Ray did not start on {address}:\n{log.read_text()[-2000:]}")


def _collect_logs(root: Path) -> None:
    """Copies the actors' logs to `<root>/logs`, under names such as `Keeper-10.213.78.101-734.log`."""
    logs = root / "logs"
    logs.mkdir()
    for disk in root.glob("machines/*"):
        for path in disk.glob("ray/session_2*/logs/worker-*.err"):
            if actor := re.search(r"^:actor_name:(\w+)", path.read_text(errors="replace"), re.MULTILINE):
                shutil.copy(path, logs / f"{actor[1]}-{disk.name}-{path.stem.rpartition('-')[2]}.log")
        for path in disk.glob("ray/session_2*/logs/monitor.log"):
            shutil.copy(path, logs / "autoscaler.log")
