"""Starts a local etcd cluster of three members, and adapts it to the benchmarks' `Candidate` interface.

Callers connect to the leader, which saves a hop. Async callers use `aetcd`, and blocking callers plain gRPC.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import aetcd
import grpc

from benchmarks.rivals.interface import START_TIMEOUT_S, program_version, servers
from benchmarks.shapes.candidates import TIMEOUT_S, AsyncCall, Call, as_task, by_put_and_get
from benchmarks.shapes.table import Operation
from tests.support.bucket_servers import free_ports

MEMBERS: Final = 3
POLL_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class Etcd:
    """The candidate whose leader listens at this port."""

    port: int

    def blocking(self, operation: Operation) -> Call:
        if operation == "task":
            return as_task(self._put_once)
        stub = aetcd.rpc.KVStub(grpc.insecure_channel(f"127.0.0.1:{self.port}"))
        return by_put_and_get(
            operation,
            lambda key, value: stub.Put(aetcd.rpc.PutRequest(key=key.encode(), value=value.encode()), TIMEOUT_S),
            lambda key, _: stub.Range(aetcd.rpc.RangeRequest(key=key.encode()), TIMEOUT_S),
        )

    def _put_once(self, key: str, value: str) -> None:
        with grpc.insecure_channel(f"127.0.0.1:{self.port}") as channel:
            aetcd.rpc.KVStub(channel).Put(aetcd.rpc.PutRequest(key=key.encode(), value=value.encode()), TIMEOUT_S)

    @asynccontextmanager
    async def awaited_put(self) -> AsyncIterator[AsyncCall]:
        async with aetcd.Client("127.0.0.1", self.port, timeout=TIMEOUT_S) as client:
            yield lambda key, value: client.put(key.encode(), value.encode())


@contextmanager
def started(directory: Path) -> Iterator[tuple[Etcd, str]]:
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
        leader = urlsplit(asyncio.run(_leader(client_urls[0])))
        yield Etcd(leader.port or 0), f"etcd {program_version('etcd')}, aetcd {version('aetcd')}"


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
        await asyncio.sleep(POLL_S)
