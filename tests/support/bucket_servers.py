"""Runs an object storage server on loopback.

TEST_BUCKET_SERVER selects the server, whose program must be on the PATH.
"""

from __future__ import annotations

import http.client
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

SERVER = os.environ.get("TEST_BUCKET_SERVER", "moto")
"""moto, seaweedfs, minio or azurite."""
BUCKET = "tests"
START_S = 100


class Remote(NamedTuple):
    """An unused path on the server, with no proxy in between."""

    uri: str
    options: dict[str, str]


@contextmanager
def running(command: list[str], environment: Mapping[str, str], make_bucket: Callable[[], bool]) -> Iterator[None]:
    """Runs the server in a temporary folder during the block, which begins once `make_bucket` has succeeded."""
    with (
        tempfile.TemporaryDirectory(prefix="bucket-") as folder,
        open(Path(folder, "log"), "w+") as log,
        subprocess.Popen(command, cwd=folder, env={**os.environ, **environment}, stdout=log, stderr=log) as server,
    ):
        try:
            if not _comes_up(server, make_bucket):
                raise RuntimeError(f"{SERVER} did not come up:\n{Path(log.name).read_text()[-3000:]}")
            yield
        finally:
            server.kill()


def _comes_up(server: subprocess.Popen[bytes], make_bucket: Callable[[], bool]) -> bool:
    deadline = time.monotonic() + START_S
    while server.poll() is None and time.monotonic() < deadline:
        with suppress(OSError):
            if make_bucket():
                return True
        with suppress(subprocess.TimeoutExpired):
            server.wait(0.1)
    return False


def free_ports(count: int) -> list[int]:
    """Ports of the loopback address that no program listens on at this moment."""
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def forward(
    port: int, method: str, path: str, headers: dict[str, str], body: bytes
) -> tuple[int, list[tuple[str, str]], bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=100)
    try:
        connection.connect()
        with suppress(ConnectionError):  # a server may reject before it has read the body
            connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.getheaders(), response.read()
    finally:
        connection.close()
