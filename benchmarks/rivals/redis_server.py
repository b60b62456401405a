"""Starts a local redis server that syncs every write (`appendfsync always`), as a benchmark `Candidate`."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from importlib.metadata import version
from pathlib import Path
from typing import Final

import redis.asyncio

from benchmarks.rivals.interface import program_version, servers, until_up
from benchmarks.shapes.candidates import AsyncCall, Call, by_put_and_get
from benchmarks.shapes.table import Operation
from tests.support.bucket_servers import free_ports

CONNECTIONS_MAX: Final = 2000
"""Each caller has one; the library's own limit is 100."""


@dataclass(frozen=True, slots=True)
class Redis:
    """The candidate that listens at this port."""

    port: int

    def blocking(self, operation: Operation) -> Call:
        client = redis.Redis(port=self.port)
        return by_put_and_get(operation, client.set, lambda key, _: client.get(key))

    @asynccontextmanager
    async def awaited_put(self) -> AsyncIterator[AsyncCall]:
        async with self.async_client() as client:
            yield client.set

    def async_client(self) -> redis.asyncio.Redis:
        """A client for coroutines."""
        return redis.asyncio.Redis(port=self.port, max_connections=CONNECTIONS_MAX)


@contextmanager
def started(directory: Path) -> Iterator[tuple[Redis, str]]:
    """Start it with its data in `directory`."""
    port = free_ports(1)[0]
    command = [
        *("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)),
        *("--appendonly", "yes", "--appendfsync", "always", "--save", ""),
    ]
    with servers([command], directory / "log"):
        with redis.Redis(port=port) as client:
            until_up(client.ping, directory)
        yield Redis(port), f"redis {program_version('redis-server')}, redis-py {version('redis')}"
