"""Starts a Ray cluster with one node on each host of a `Network`, and restarts nodes that exit."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from raft_actors.peer.engine import CHECK_VARIABLE
from tests.campaigns.netns.network import Network
from tests.support.campaigns.outcome import ROOT
from tests.support.cluster.three_nodes import RACKS
from tests.support.cluster.world import eventually

PORT: Final = 6379
STORE_BYTES: Final = 80 * 1024 * 1024
START_S: Final = 60.0
END_S: Final = 20.0
STARTED: Final = "Ray runtime started"
ENVIRONMENT: Final = {
    "RAY_AUTH_MODE": "disabled",
    "RAY_grpc_client_keepalive_time_ms": "10000",
    "RAY_grpc_client_keepalive_timeout_ms": "10000",
}
"""The environment of all processes on the hosts.

Nobody else is in this network, so no token is needed; the others are what docs/operations/deploy.md recommends for
several hosts.
"""


class Rays:
    """Each node is labelled with a rack, the first one is the head. A context manager: all end with it."""

    def __init__(
        self, network: Network, directory: Path, settings: Mapping[str, str] | None = None, options: Sequence[str] = ()
    ) -> None:
        """`settings`: further environment variables of every node. `options`: further options of `ray start`."""
        self._options = options
        self._settings = settings or {}
        self._network = network
        self._directory = directory
        self._nodes: dict[int, subprocess.Popen[bytes]] = {}

    @property
    def address(self) -> str:
        """The address at which drivers connect."""
        return f"{self._network.address(0)}:{PORT}"

    def __enter__(self) -> Self:
        try:
            for host in self._network.hosts:
                self._log(host).unlink(missing_ok=True)  # of an earlier Ray on these hosts
                self._start(host)
                self._await(host)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, failure: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def repair(self) -> list[int]:
        """Restarts the nodes that have exited, such as those that the head declared dead. Returns their hosts."""
        gone = [host for host, node in self._nodes.items() if node.poll() is not None]
        for host in gone:
            self._start(host)
        return gone

    def close(self) -> None:
        """Kills all nodes. A graceful stop would wait half a minute for each host that is cut off."""
        for host, node in self._nodes.items():
            eventually(lambda host=host: self._network.kill_all(host) == 0, END_S)
            node.wait()
        self._nodes.clear()

    def _start(self, host: int) -> None:
        """`ray start --block`: its processes end with it."""
        where = (
            ["--head", f"--port={PORT}", "--include-dashboard=false"] if host == 0 else [f"--address={self.address}"]
        )
        command = [
            str(Path(sys.executable).with_name("ray")),
            "start",
            *where,
            f"--temp-dir={self._directory / str(host)}",
            f"--node-ip-address={self._network.address(host)}",
            "--num-cpus=1",
            f"--object-store-memory={STORE_BYTES}",
            "--disable-usage-stats",
            f"--labels=rack={RACKS[host]}",
            *self._options,
            "--block",
        ]
        environment = {
            **os.environ,
            CHECK_VARIABLE: "1",
            **ENVIRONMENT,
            **self._settings,
            "PYTHONPATH": str(ROOT),
            "NODE_DATA": str(self._directory / RACKS[host]),
        }
        with self._log(host).open("ab") as log:
            self._nodes[host] = subprocess.Popen(
                self._network.on(host, *command), stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment
            )

    def _await(self, host: int) -> None:
        """Until it is up, for the first time."""
        eventually(lambda: STARTED in self._log(host).read_text() or self._nodes[host].poll() is not None, START_S)
        if self._nodes[host].poll() is not None:
            raise RuntimeError(f"Ray does not start on host {host}: {self._log(host).read_text()[-2000:]}")

    def _log(self, host: int) -> Path:
        return self._directory / f"ray-{host}.log"
