"""A Ray cluster whose nodes run other Python environments than the tests, for example one with only Ray.

The test's own process never connects. Its steps are scripts, each a job of its own.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import venv
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import psutil

from raft_actors.peer.engine import CHECK_VARIABLE
from tests.support.bucket_servers import free_ports
from tests.support.cluster.world import PATIENCE_S, eventually

START_ATTEMPTS: Final = 3
"""A raylet exits if its agent takes more than 15 s to start, which happens on a busy machine."""
AGENT_PORTS: Final = ("dashboard-agent-listen", "dashboard-agent-grpc", "runtime-env-agent", "metrics-export")
PREAMBLE: Final = """
import json, sys, ray, psutil
from raft_actors import kv

def report(**values):
    print("REPORT " + json.dumps(values), flush=True)

def variables_of_members(name):
    found = [psutil.Process(pid).environ() for row in kv.status(name).members for pid in (row.pid, row.server_pid)]
    return [{key: each[key] for key in each.keys() & {"PATH", "PYTHONPATH", "OF_THE_JOB"}} for each in found]
"""
"""The first lines of every script."""


def python_without_our_packages(folder: Path) -> Path:
    """Creates an environment like this one, without raft-actors and the dependencies that Ray does not have."""
    venv.create(folder, symlinks=True)
    installed = Path(sysconfig.get_path("purelib"))
    for entry in installed.iterdir():
        if not any(name in entry.name for name in ("raft_actors", "xxhash", "cloudpickle", "virtualenv")):
            (folder / installed.relative_to(sys.prefix) / entry.name).symlink_to(entry)
    return folder / "bin" / "python"


_given_ports: set[int] = set()


def free_port() -> int:
    """Never returns a port twice. The system may offer a port again until a process listens on it."""
    while True:
        [port] = free_ports(1)
        if port not in _given_ports:
            _given_ports.add(port)
            return port


class BareCluster:
    """A cluster whose nodes are named by their `rack` label. The first node is the head, at 127.0.0.10."""

    def __init__(self, root: Path, ray_folder: str) -> None:
        self.root = root
        self.address = f"127.0.0.10:{free_port()}"
        self.dashboard_port = free_port()
        self.client_port = free_port()
        self._nodes: dict[str, subprocess.Popen[bytes]] = {}
        inherited = {
            name: value for name, value in os.environ.items() if not name.startswith(("RAY_", "RAFT_", "PYTHON"))
        }
        self.environment = inherited | {
            CHECK_VARIABLE: "1",
            "RAY_TMPDIR": ray_folder,
            "RAY_AUTH_TOKEN": secrets.token_hex(32),
            "RAY_USAGE_STATS_ENABLED": "0",
            "RAY_enable_worker_prestart": "0",
            "RAY_prestart_worker_first_driver": "0",
            "RAY_worker_niceness": "0",
            "RAY_CLIENT_SERVER_CHECK_CHANNEL_TIMEOUT_S": f"{PATIENCE_S:.0f}",
            # Ray would keep every upload for ten minutes, even one that nothing refers to.
            "RAY_RUNTIME_ENV_TEMPORARY_REFERENCE_EXPIRATION_S": "0",
        }

    def add(
        self,
        rack: str,
        python: Path | str,
        *,
        dashboard: bool = False,
        ray_client: bool = False,
        prefix: tuple[str, ...] = (),
    ) -> None:
        """Starts a node with this label, its own address and its own data root. `prefix` wraps its command."""
        as_head = [
            *("--head", f"--port={self.address.rpartition(':')[2]}", f"--include-dashboard={dashboard}"),
            *(f"--dashboard-port={self.dashboard_port}", "--no-monitor"),
            *([f"--ray-client-server-port={self.client_port}"] if ray_client else []),
        ]
        command = [
            *prefix,
            *(python, "-m", "ray.scripts.scripts", "start", "--block", "--num-cpus=2", f"--labels=rack={rack}"),
            *(f"--node-ip-address=127.0.0.{10 + len(self._nodes)}", f"--object-store-memory={80 * 2**20}"),
            *("--include-log-monitor=false", "--min-worker-port=0", "--max-worker-port=0"),
            *(f"--{name}-port={free_port()}" for name in AGENT_PORTS),
            # Nodes that shared Ray's folder would use, and delete, each other's runtime environments.
            f"--temp-dir={self.environment['RAY_TMPDIR']}/{rack}",
            *([f"--address={self.address}"] if self._nodes else as_head),
        ]
        own = {"RAFT_ACTORS_HOME": str(self.root / rack), "PATH": f"{Path(python).parent}:{os.environ['PATH']}"}
        if ray_client:  # or a client's server may die in gRPC's fork handlers (ray-project/ray#63202)
            own["GRPC_ENABLE_FORK_SUPPORT"] = "0"
        log = self.root / f"{rack}.log"
        for _ in range(START_ATTEMPTS):
            with log.open("w") as output:
                node = self._nodes[rack] = subprocess.Popen(
                    command,
                    stdout=output,
                    stderr=output,
                    cwd=self.root,
                    start_new_session=True,  # like a machine of its own: Linux shares the CPU among sessions
                    env=self.environment | own | {"PYTHONUNBUFFERED": "1"},
                )
            eventually(lambda node=node: "--block" in log.read_text() or node.poll() is not None)
            if node.poll() is None:
                return
        raise AssertionError(log.read_text())

    def command(self, *words: Path | str) -> str:
        """Runs a command in an empty folder, and returns its output. Fails if the command fails."""
        with tempfile.TemporaryDirectory(dir=self.root) as folder:
            done = subprocess.run(
                words,
                cwd=folder,
                env=self.environment,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=2 * PATIENCE_S,
                check=False,
            )
        assert done.returncode == 0, done.stdout[-6000:]
        return done.stdout

    def run(self, script: str, runtime_env: dict[str, Any] | None = None) -> dict[str, Any]:
        """Runs a driver in the tests' own environment, and returns what the script passed to `report`."""
        connect = f"ray.init({self.address!r}, log_to_driver=False, runtime_env={runtime_env!r})\n"
        return reported(self.command(sys.executable, "-c", PREAMBLE + connect + script))

    def close(self) -> None:
        for node in reversed(self._nodes.values()):
            with contextlib.suppress(psutil.NoSuchProcess):
                for process in psutil.Process(node.pid).children(recursive=True):
                    with contextlib.suppress(psutil.NoSuchProcess):
                        process.kill()
            node.kill()
            node.wait()


def reported(output: str) -> dict[str, Any]:
    lines = [line.removeprefix("REPORT ") for line in output.splitlines() if line.startswith("REPORT ")]
    return {name: value for line in lines for name, value in json.loads(line).items()}


@contextlib.contextmanager
def bare_cluster(root: Path) -> Iterator[BareCluster]:
    # Ray's own folder holds sockets, so its path must be short.
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as ray_folder,
        contextlib.closing(BareCluster(root, ray_folder)) as cluster,
    ):
        try:
            yield cluster
        except BaseException:
            for logs in Path(ray_folder).glob("*/session_latest/logs"):
                shutil.copytree(logs, root / "logs" / logs.parents[1].name)
            raise
