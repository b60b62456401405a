"""Starts three local ZooKeeper servers and a `kazoo` client, for the lock benchmark in coordination.py."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Final

from kazoo.client import KazooClient

from benchmarks.rivals.interface import START_TIMEOUT_S, servers
from tests.support.bucket_servers import free_ports

PROGRAM: Final = "/usr/share/zookeeper/bin/zkServer.sh"
"""Where Debian puts it."""
MEMBERS: Final = 3
TICK_MS: Final = 2000


@asynccontextmanager
async def zookeeper(directory: Path) -> AsyncIterator[tuple[KazooClient, str]]:
    """A client of all of them, and their versions."""
    ports = free_ports(3 * MEMBERS)
    of_clients, others = ports[:MEMBERS], zip(ports[MEMBERS::2], ports[MEMBERS + 1 :: 2], strict=True)
    members = [f"server.{number}=127.0.0.1:{one}:{two}" for number, (one, two) in enumerate(others, 1)]
    commands = []
    for number, port in enumerate(of_clients, 1):
        home = directory / f"member {number}"
        home.mkdir()
        (home / "myid").write_text(f"{number}\n")
        options = (
            *(f"dataDir={home}", f"clientPort={port}", "clientPortAddress=127.0.0.1", f"tickTime={TICK_MS}"),
            *("initLimit=10", "syncLimit=5", "admin.enableServer=false", "4lw.commands.whitelist=envi", *members),
        )
        (home / "zoo.cfg").write_text("\n".join(options) + "\n")
        commands.append([PROGRAM, "start-foreground", str(home / "zoo.cfg")])
    with servers(commands, directory / "log"):
        quiet = logging.getLogger("kazoo")
        quiet.setLevel(logging.ERROR)  # else it warns of each attempt until they are up
        client = KazooClient(",".join(f"127.0.0.1:{port}" for port in of_clients), logger=quiet)
        await asyncio.to_thread(client.start, START_TIMEOUT_S)
        try:
            found = ".".join(map(str, client.server_version()))
            yield client, f"ZooKeeper {found}, kazoo {version('kazoo')}"
        finally:
            client.stop()
            client.close()
