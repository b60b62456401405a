"""A counter as a virtual object of Restate, on one server with its default settings, which syncs its log.

A call goes by HTTP to the server, which invokes the handler in a service: this module, run as a program.
"""

from __future__ import annotations

import asyncio
import json
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPConnection
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import restate

from benchmarks.addons.durable.actors import repeat
from benchmarks.addons.durable.table import SENT_AT_ONCE, DurableShape
from benchmarks.rivals.interface import START_TIMEOUT_S, program_version, servers, until_up
from tests.support.bucket_servers import free_ports

HOST: Final = "127.0.0.1"
COUNTER: Final = restate.VirtualObject("Counter")


@COUNTER.handler()
async def call(context: restate.ObjectContext) -> int:
    count = (await context.get("count") or 0) + 1
    context.set("count", count)
    return count


@COUNTER.handler(kind="shared")
async def get(context: restate.ObjectSharedContext) -> int:
    return await context.get("count") or 0


class RestateCounter:
    """The caller's side. Each thread keeps a connection, and `senders` has a thread for each call of a burst."""

    def __init__(self, port: int, senders: ThreadPoolExecutor) -> None:
        self._port = port
        self._senders = senders
        self._of_thread = threading.local()

    def get(self) -> int:
        return self._invoke("get")

    def run(self, shape: DurableShape, seconds: float) -> int:
        if isinstance(shape.work, int):
            return repeat(lambda: self._invoke(shape.method), shape.work, seconds)
        burst = [shape.method] * SENT_AT_ONCE
        return SENT_AT_ONCE * repeat(lambda: list(self._senders.map(self._invoke, burst)), 1, seconds)

    def _invoke(self, handler: str) -> int:
        if not hasattr(self._of_thread, "connection"):
            self._of_thread.connection = _connection(self._port)
        return int(_post(self._of_thread.connection, f"/Counter/subject/{handler}"))


@contextmanager
def started(directory: Path) -> Iterator[tuple[RestateCounter, str]]:
    """Starts the server with its data in `directory`, and the service."""
    with serving(directory, __name__) as (ingress, versions), ThreadPoolExecutor(SENT_AT_ONCE) as senders:
        yield RestateCounter(ingress, senders), versions


@contextmanager
def serving(directory: Path, module: str, settings: str = "") -> Iterator[tuple[int, str]]:
    """Runs the server with further `settings` in TOML, and `module` as its service. Yields the port and versions."""
    node, admin, ingress, service = free_ports(4)
    (config := directory / "config.toml").write_text(f"""
        base-dir = "{directory}"
        disable-telemetry = true
        listen-mode = "tcp"
        advertised-host = "{HOST}"
        bind-address = "{HOST}:{node}"
        admin.bind-address = "{HOST}:{admin}"
        ingress.bind-address = "{HOST}:{ingress}"
        {settings}
    """)
    commands = [("restate-server", "--config-file", str(config)), (sys.executable, "-m", module, str(service))]
    with servers(commands, directory / "log"):
        until_up(lambda: _post(_connection(admin), "/deployments", {"uri": f"http://{HOST}:{service}"}), directory)
        until_up(lambda: _post(_connection(ingress), "/Counter/first/call"), directory)
        yield ingress, f"Restate {program_version('restate-server')}, restate-sdk {version('restate-sdk')}"


def _connection(port: int) -> HTTPConnection:
    return HTTPConnection(HOST, port, timeout=START_TIMEOUT_S)


def _post(connection: HTTPConnection, path: str, body: object = None) -> Any:
    if body is None:
        connection.request("POST", path)
    else:
        connection.request("POST", path, json.dumps(body), {"content-type": "application/json"})
    response = connection.getresponse()
    if response.status >= 300:
        raise OSError(f"POST {path}: {response.status} {response.read().decode()}")
    return json.load(response)


if __name__ == "__main__":
    asyncio.run(restate.serve(restate.app([COUNTER]), host=HOST, port=int(sys.argv[1])))
