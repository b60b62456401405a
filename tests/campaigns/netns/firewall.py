"""Tests a store behind the firewall that the manual advises, with Ray's token and TLS on.

`python -m tests.campaigns.netns firewall` sets up two hosts, and runs this module on the first. The store's only member
is on the second. A client must use the server's port, and go on through Ray once that port is blocked.
"""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final
from unittest import mock

import ray

from raft_actors import kv
from raft_actors.client import ray_servers
from raft_actors.kv.cli.doctor import examine
from tests.campaigns.chaos.members import rack_of
from tests.campaigns.netns.network import Network
from tests.campaigns.netns.rays import ENVIRONMENT, PORT, Rays
from tests.support.campaigns.outcome import ROOT
from tests.support.cluster.world import PATIENCE_S, eventually

NAME: Final = "walled"
HOSTS: Final = 2
WORKER_PORTS: Final = range(10002, 11000)
RAY_OPTIONS: Final = (
    *("--node-manager-port=6380", "--object-manager-port=6381"),
    *(f"--min-worker-port={WORKER_PORTS[0]}", f"--max-worker-port={WORKER_PORTS[-1]}"),
)
OPEN_PORTS: Final = (str(PORT), "6380", "6381", f"{WORKER_PORTS[0]}-{WORKER_PORTS[-1]}")
DEADLINE_S: Final = 900.0
CALLS: Final = 20


def behind_firewall() -> list[str]:
    """Returns the violated checks. Keeps the files if there are any."""
    directory = Path(tempfile.mkdtemp(prefix="nf-", dir="/var/tmp"))  # short: Ray's sockets have names below it
    prefix = f"nf{os.getpid()}"
    with Network(HOSTS, prefix=prefix) as network:
        for host in network.hosts:
            network.close_ports(host, but=OPEN_PORTS)
        settings = _token_and_tls(network, directory)
        with Rays(network, directory, settings, RAY_OPTIONS) as rays:
            command = network.on(0, sys.executable, "-m", __name__, rays.address, prefix)
            environment = {**os.environ, **ENVIRONMENT, **settings}
            if subprocess.run(command, cwd=ROOT, env=environment, timeout=DEADLINE_S, check=False).returncode:
                return [f"the client has failed; Ray's logs are in {directory}"]
    shutil.rmtree(directory)
    return []


def _token_and_tls(network: Network, directory: Path) -> dict[str, str]:
    """Returns the variables that turn both on."""
    names = ",".join(["DNS:localhost", "IP:127.0.0.1", *(f"IP:{network.address(host)}" for host in network.hosts)])
    key, certificate = str(directory / "ray.key"), str(directory / "ray.crt")
    request = [
        "req",
        "-x509",
        "-newkey",
        "rsa:2048",
        "-nodes",
        "-subj",
        "/CN=ray",
        "-addext",
        f"subjectAltName={names}",
    ]
    subprocess.run(["openssl", *request, "-keyout", key, "-out", certificate], check=True, capture_output=True)
    return {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_USE_TLS": "1",
        "RAY_TLS_SERVER_KEY": key,
        "RAY_TLS_SERVER_CERT": certificate,
        "RAY_TLS_CA_CERT": certificate,
    }


class _Client:
    """Appends numbers, and counts its calls that go through Ray."""

    def __init__(self, store: kv.Client, ray_calls: mock.Mock) -> None:
        self._store, self._ray_calls = store, ray_calls
        self._count = 0

    def calls_through_ray(self) -> int:
        """Makes `CALLS` writes."""
        before = self._ray_calls.call_count
        for _ in range(CALLS):
            self.append()
        return self._ray_calls.call_count - before

    def append(self) -> None:
        self._store.append("numbers", [self._count])
        self._count += 1

    def use_everything(self) -> None:
        large = os.urandom(500_000)
        with self._store.watch("watched") as changes, self._store.lock("lock"):
            self._store.put("watched", large)
            assert large in (next(changes).value for _ in range(2))
        assert self._store.get("watched") == large
        assert self._store.get("numbers") == list(range(self._count)), "a write was lost or repeated"


def _play(address: str, network: Network) -> None:
    ray.init(address=address, log_to_driver=False, logging_level="ERROR")
    options = {"data_dir": "$NODE_DATA", "placement": [{"rack": rack_of(1)}], "start_timeout_s": PATIENCE_S}
    kv.start(NAME, members=1, **options).close()
    with (
        mock.patch.object(ray_servers, "call_with_bytes", wraps=ray_servers.call_with_bytes) as ray_calls,
        kv.connect(NAME, timeout_s=PATIENCE_S) as store,
    ):
        client = _Client(store, ray_calls)
        eventually(lambda: client.calls_through_ray() == 0)
        client.use_everything()
        found = examine(NAME, PATIENCE_S)
        port = found.members[0]["port"]
        print(f"{CALLS} writes in a row have used port {port}; {found.security}", flush=True)
        assert port in WORKER_PORTS
        assert found.members[0]["port_reached"], found.risks

        eventually(lambda: client.calls_through_ray() == 0)
        network.block_port(1, port)
        began_s = time.monotonic()
        client.append()
        print(f"the first write after the port was blocked took {time.monotonic() - began_s:.2f} s", flush=True)
        assert client.calls_through_ray() >= CALLS
        client.use_everything()
        with kv.connect(NAME, label="newcomer", timeout_s=PATIENCE_S) as newcomer:
            assert all(newcomer.put("new", number) for number in range(CALLS))
        (risk,) = [each for each in examine(NAME, 60.0).risks if f"does not reach port {port}" in each]
        print(f"everything works through Ray, and the doctor says: {risk}", flush=True)


if __name__ == "__main__":
    _play(sys.argv[1], Network(HOSTS, prefix=sys.argv[2]))
