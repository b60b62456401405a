"""etcd: three processes on this machine, each with a new data directory, asked through `aetcd`.

Here:   `operations`. The client speaks to the leader, which saves a hop.
Never:  measuring (turn.py).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import aetcd

from tests.benchmarks.rivals.interface import START_TIMEOUT_S, Operations, free_ports, program_version, servers

MEMBERS: Final = 3
TIMEOUT_S: Final = 30
LOOK_S: Final = 0.1


@asynccontextmanager
async def operations(directory: Path) -> AsyncIterator[Operations]:
    """Start it with its data in `directory`."""
    ports = free_ports(2 * MEMBERS)
    peer_urls = [f"http://127.0.0.1:{port}" for port in ports[:MEMBERS]]
    client_urls = [f"http://127.0.0.1:{port}" for port in ports[MEMBERS:]]
    cluster = ",".join(f"m{member}={url}" for member, url in enumerate(peer_urls))
    commands = [
        [
            *("etcd", "--name", f"m{member}", "--data-dir", str(directory / f"m{member}")),
            *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url),
            *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
            *("--initial-cluster", cluster, "--initial-cluster-state", "new"),
            *("--initial-cluster-token", directory.name, "--logger", "zap", "--log-level", "error"),
        ]
        for member, (peer_url, client_url) in enumerate(zip(peer_urls, client_urls, strict=True))
    ]
    with servers(commands, directory / "log"):
        client = aetcd.Client("127.0.0.1", urlsplit(await _leader(client_urls[0])).port, timeout=TIMEOUT_S)

        async def put(key: str, value: str) -> None:
            await client.put(key.encode(), value.encode())

        async def get(key: str) -> bytes:
            found: bytes = (await client.get(key.encode())).value
            return found

        try:
            yield Operations(put=put, get=get, versions=f"etcd {program_version('etcd')}, aetcd {version('aetcd')}")
        finally:
            await client.close()


async def _leader(url: str) -> str:
    """The leader's address for clients, once there is one."""
    until_s = time.monotonic() + START_TIMEOUT_S
    while True:
        client = aetcd.Client("127.0.0.1", urlsplit(url).port, timeout=1)
        try:
            status = await client.status()
            if status.leader is not None:
                leader_url: str = status.leader.client_urls[0]
                return leader_url
        except aetcd.ClientError:
            if time.monotonic() > until_s:
                raise
        finally:
            await client.close()
        await asyncio.sleep(LOOK_S)
