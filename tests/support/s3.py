"""An S3 server on loopback, and a proxy before it that makes it slow, forbidden, full or gone.

The fixture `s3` (tests/conftest.py) gives each test an `S3` of its own. Outside pytest:

    with s3_server() as endpoint:
        kv.start("jobs", storage_path=f"s3://{BUCKET}/run", storage_options=options_for(endpoint))

The server is moto's, or SeaweedFS if TEST_SEAWEEDFS names its program (`make test-s3`). Every process that uses it
needs `CREDENTIALS` in its environment; members have that of their Ray node.
"""

from __future__ import annotations

import http.client
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

BUCKET = "tests"
CREDENTIALS = {"AWS_ACCESS_KEY_ID": "AKIAKEYIDOFTHETESTS", "AWS_SECRET_ACCESS_KEY": "SecretOfTheTests"}
REFUSALS = {
    "forbidden": (403, "AccessDenied"),
    "gone": (404, "NoSuchBucket"),
    "full": (507, "InsufficientStorage"),
    "busy": (503, "SlowDown"),
    "conflict": (409, "ConditionalRequestConflict"),
    "expired": (400, "ExpiredToken"),
    "web server": (404, ""),
    "other region": (301, "PermanentRedirect"),
    "no conditions": (501, "NotImplemented"),
}
FAULTS = (*REFUSALS, "slow", "unreachable", "loses answers", "ignores conditions")
"""`slow` holds each request until the fault ends. `loses answers` carries a request out, and answers 500."""
ALL_METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE")


def options_for(endpoint: str) -> dict[str, str]:
    return {"endpoint": endpoint, "region": "us-east-1"}


@contextmanager
def s3_server() -> Iterator[str]:
    """Yields the endpoint of a server in a process of its own, which has the empty bucket `BUCKET`."""
    with tempfile.TemporaryDirectory(prefix="s3-") as folder, open(Path(folder, "log"), "w+") as log:
        port, *others = _free_ports(8)
        if weed := os.environ.get("TEST_SEAWEEDFS"):
            names = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
            command = [weed, "server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", f"-dir={folder}"]
            command += ["-master.telemetry=false", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=256"]
            command += ["-volume.max=64", *(f"{name}={n}" for name, n in zip(names, (port, *others), strict=True))]
        else:
            command = [sys.executable, "-m", "moto.server", "--host=127.0.0.1", f"--port={port}"]
        environment = os.environ | CREDENTIALS
        with subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log) as server:
            try:
                if not _make_bucket(server, port):
                    raise RuntimeError(f"the S3 server did not come up:\n{Path(log.name).read_text()[-3000:]}")
                yield f"http://127.0.0.1:{port}"
            finally:
                server.kill()


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


def _signed(method: str, url: str, body: bytes = b"") -> dict[str, str]:
    from botocore.auth import S3SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    request = AWSRequest(method, url, data=body)
    S3SigV4Auth(Credentials(*CREDENTIALS.values()), "s3", "us-east-1").add_auth(request)
    return dict(request.headers)


def _make_bucket(server: subprocess.Popen[bytes], port: int) -> bool:
    headers = _signed("PUT", f"http://127.0.0.1:{port}/{BUCKET}")
    deadline = time.monotonic() + 100
    while server.poll() is None and time.monotonic() < deadline:
        with suppress(OSError):
            if _forward(port, "PUT", f"/{BUCKET}", headers, b"")[0] == 200:
                return True
        with suppress(subprocess.TimeoutExpired):
            server.wait(0.1)
    return False


def _forward(
    port: int, method: str, path: str, headers: dict[str, str], body: bytes
) -> tuple[int, list[tuple[str, str]], bytes]:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=100)
    try:
        connection.connect()
        with suppress(ConnectionError):  # a server may refuse before it has read the body
            connection.request(method, path, body, headers)
        response = connection.getresponse()
        return response.status, response.getheaders(), response.read()
    finally:
        connection.close()


class S3(ThreadingHTTPServer):
    """An unused path in the server's bucket, behind a proxy. A context manager."""

    request_queue_size = 128

    def __init__(self, endpoint: str) -> None:
        super().__init__(("127.0.0.1", 0), _Proxy)
        self.uri = f"s3://{BUCKET}/{secrets.token_hex(4)}"
        self.options = options_for(f"http://127.0.0.1:{self.server_port}")
        self.environment = {"AWS_ENDPOINT_URL": self.options["endpoint"], **CREDENTIALS}
        """In place of `options`."""
        self.requests: list[tuple[str, str, int]] = []
        """Method, path and bytes of each."""
        self.upstream_port = int(endpoint.rpartition(":")[2])
        self.active = ("", ALL_METHODS, threading.Event())

    def __enter__(self) -> S3:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    @contextmanager
    def fault(self, name: str, methods: tuple[str, ...] = ALL_METHODS) -> Iterator[None]:
        """Within the block, requests of these methods meet one of `FAULTS`. A listing is a GET, a delete a POST."""
        assert name in FAULTS, name
        before, ended = self.active, threading.Event()
        self.active = (name, methods, ended)
        try:
            yield
        finally:
            self.active = before
            ended.set()

    def handle_error(self, request: Any, client_address: Any) -> None:
        if not isinstance(sys.exception(), OSError):  # a client that gave up, or was killed
            super().handle_error(request, client_address)


class _Proxy(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: S3

    def serve(self) -> None:
        size = int(self.headers.get("content-length", 0))
        body, headers = self.rfile.read(size), {name.lower(): value for name, value in self.headers.items()}
        self.server.requests.append((self.command, self.path, size))
        name, methods, ended = self.server.active
        fault = name if self.command in methods else ""
        if fault == "unreachable" or len(body) < size:
            self.close_connection = True
            return
        if fault in REFUSALS:
            self.refuse(*REFUSALS[fault])
            return
        if fault == "slow":
            ended.wait()
        if fault == "ignores conditions" and headers.pop("if-none-match", None):
            headers = _signed(self.command, f"http://127.0.0.1:{self.server.upstream_port}{self.path}", body)
        answer = _forward(self.server.upstream_port, self.command, self.path, headers, body)
        if fault == "loses answers":
            self.refuse(500, "InternalError")
        else:
            self.answer(*answer)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def refuse(self, status: int, code: str) -> None:
        """Like S3, the answer echoes the request's headers, with its key id and its session token."""
        self.answer(status, [], f"<Error><Code>{code}</Code><Message>{self.headers}</Message></Error>".encode())

    def answer(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() not in ("connection", "transfer-encoding"):
                self.send_header(name, value)
        if "content-length" not in {name.lower() for name, _ in headers}:
            self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass
