"""redis: one process that syncs its file before it answers (`appendfsync always`), asked through `redis-py`.

Here:   `operations`; `redis`, the client itself.
Never:  measuring (turn.py).
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Final

from redis.asyncio import Redis
from redis.asyncio.retry import Retry
from redis.backoff import ConstantBackoff

from tests.benchmarks.rivals.interface import START_TIMEOUT_S, Operations, free_ports, program_version, servers

LOOK_S: Final = 0.1
CONNECTIONS_MAX: Final = 2000
"""Each caller has one; the library's own limit is 100."""


@asynccontextmanager
async def operations(directory: Path) -> AsyncIterator[Operations]:
    """Start it with its data in `directory`."""
    async with redis(directory) as (client, versions):
        yield Operations(put=client.set, get=client.get, versions=versions)


@asynccontextmanager
async def redis(directory: Path) -> AsyncIterator[tuple[Redis, str]]:
    """A client of a server with its data in `directory`, and their versions."""
    port = free_ports(1)[0]
    command = [
        *("redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", str(directory)),
        *("--appendonly", "yes", "--appendfsync", "always", "--save", ""),
    ]
    with servers([command], directory / "log"):
        until_up = Retry(ConstantBackoff(LOOK_S), int(START_TIMEOUT_S / LOOK_S))
        async with Redis(port=port, retry=until_up, max_connections=CONNECTIONS_MAX) as client:
            await client.ping()
            versions = f"redis {program_version('redis-server')}, redis-py {version('redis')}"
            yield client, versions
