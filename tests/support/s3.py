"""An S3 server on loopback, and a proxy in front of it that injects faults such as delays and error responses.

The fixture `s3` (conftest.py) gives each test an `S3` of its own. Outside pytest:

    with s3_server() as endpoint:
        archive = kv.ArchiveConfig(storage_options=options_for(endpoint))
        kv.start("jobs", storage_path=f"s3://{BUCKET}/run", archive=archive)

The server is moto's, or SeaweedFS or MinIO in `make test-buckets` (bucket_servers.py). Every process that uses it
needs `CREDENTIALS` in its environment; members have that of their Ray node.
"""

from __future__ import annotations

import json
import secrets
import socket
import struct
import sys
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from tests.support.bucket_servers import BUCKET, SERVER, forward, free_ports, running

CREDENTIALS = {"AWS_ACCESS_KEY_ID": "AKIAKEYIDOFTHETESTS", "AWS_SECRET_ACCESS_KEY": "SecretOfTheTests"}
REJECTIONS = {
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
FAULTS = (*REJECTIONS, "slow", "unreachable", "loses answers", "ignores conditions", "hangs up")
"""`slow` holds each request until the fault ends. `loses answers` carries a request out, and answers 500.
`hangs up` resets the connection of the request after each 412, as happens with MinIO."""
ALL_METHODS = ("GET", "HEAD", "PUT", "POST", "DELETE")


def options_for(endpoint: str) -> dict[str, str]:
    return {"endpoint": endpoint, "region": "us-east-1"}


@contextmanager
def s3_server() -> Iterator[str]:
    """Yields the endpoint of a server in a process of its own, which has the empty bucket `BUCKET`."""
    port, *others = free_ports(8)
    environment = dict(CREDENTIALS)
    if SERVER == "seaweedfs":
        names = [f"-{part}.port{kind}" for part in ("s3", "master", "volume", "filer") for kind in ("", ".grpc")]
        command = ["weed", "server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-dir=."]
        command += ["-master.telemetry=false", "-s3.port.iceberg=0", "-master.volumeSizeLimitMB=256"]
        command += ["-volume.max=64", *(f"{name}={n}" for name, n in zip(names, (port, *others), strict=True))]
    elif SERVER == "minio":
        command = ["minio", "server", "--quiet", "--certs-dir=certs", f"--address=127.0.0.1:{port}", "data"]
        environment |= dict(zip(("MINIO_ROOT_USER", "MINIO_ROOT_PASSWORD"), CREDENTIALS.values(), strict=True))
        environment |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
    else:
        assert SERVER == "moto", f"{SERVER} is no S3 server"
        script = str(Path(__file__).with_name("moto_server.py"))
        command = [sys.executable, "-P", script, "--host=127.0.0.1", f"--port={port}"]

    def make_bucket() -> bool:
        headers = _signed("PUT", f"http://127.0.0.1:{port}/{BUCKET}")
        return forward(port, "PUT", f"/{BUCKET}", headers, b"")[0] == 200

    with running(command, environment, make_bucket):
        yield f"http://127.0.0.1:{port}"


def read_only_credentials(endpoint: str) -> dict[str, str]:
    """Returns the variables of a key that may only read and list. Of the servers, only MinIO enforces that."""
    from botocore.session import Session

    key_id, secret = CREDENTIALS.values()
    service = Session().create_client(
        "sts", "us-east-1", endpoint_url=endpoint, aws_access_key_id=key_id, aws_secret_access_key=secret
    )
    rights = {"Effect": "Allow", "Action": ["s3:GetObject", "s3:ListBucket"], "Resource": ["arn:aws:s3:::*"]}
    policy = json.dumps({"Version": "2012-10-17", "Statement": [rights]})
    with closing(service):
        key = service.assume_role(RoleArn="arn:aws:iam::0:role/reader", RoleSessionName="reader", Policy=policy)
    names = {"AWS_ACCESS_KEY_ID": "AccessKeyId", "AWS_SECRET_ACCESS_KEY": "SecretAccessKey"}
    return {name: key["Credentials"][field] for name, field in (names | {"AWS_SESSION_TOKEN": "SessionToken"}).items()}


def _signed(method: str, url: str, body: bytes = b"") -> dict[str, str]:
    from botocore.auth import S3SigV4Auth
    from botocore.awsrequest import AWSRequest
    from botocore.credentials import Credentials

    request = AWSRequest(method, url, data=body)
    S3SigV4Auth(Credentials(*CREDENTIALS.values()), "s3", "us-east-1").add_auth(request)
    return dict(request.headers)


class S3(ThreadingHTTPServer):
    """An unused path in the server's bucket, behind a proxy. A context manager."""

    request_queue_size = 128

    def __init__(self, endpoint: str) -> None:
        super().__init__(("127.0.0.1", 0), _Proxy)
        self.uri = f"s3://{BUCKET}/{secrets.token_hex(4)}"
        self.options = options_for(f"http://127.0.0.1:{self.server_port}")
        self.environment = {"AWS_ENDPOINT_URL": self.options["endpoint"], **CREDENTIALS}
        """Environment variables that can be used in place of `options`."""
        self.requests: list[tuple[str, str, int]] = []
        """Method, path and bytes of each."""
        self.upstream_port = int(endpoint.rpartition(":")[2])
        self.active = ("", ALL_METHODS, threading.Event())
        self.rejections: dict[str, tuple[int, str] | tuple[int, str, str] | bytes] = {**REJECTIONS}
        """A test may add answers, and use their names as faults. Bytes are the body of a 200."""
        self.hangs_up = False
        self._connections: list[socket.socket] = []

    def __enter__(self) -> S3:
        threading.Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        for connection in self._connections:  # a client's pool keeps idle connections open, and each has a thread here
            with suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
        self.server_close()

    def process_request(self, request: Any, client_address: Any) -> None:
        self._connections.append(request)
        super().process_request(request, client_address)

    @contextmanager
    def fault(self, name: str, methods: tuple[str, ...] = ALL_METHODS) -> Iterator[None]:
        """Within the block, requests of these methods meet one of `FAULTS`. A listing is a GET, a delete a POST."""
        assert name in FAULTS or name in self.rejections, name
        before, ended = self.active, threading.Event()
        self.active = (name, methods, ended)
        try:
            yield
        finally:
            self.active = before
            ended.set()

    @contextmanager
    def read_only(self) -> Iterator[S3]:
        """Yields the same path behind another endpoint, which answers every write and deletion with 403 AccessDenied,
        as it would for a read-only key. Its `requests` show what was tried."""
        with S3(f"http://127.0.0.1:{self.upstream_port}") as view, view.fault("forbidden", ("PUT", "POST", "DELETE")):
            view.uri = self.uri
            yield view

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
        hangs_up, self.server.hangs_up = self.server.hangs_up, False
        if hangs_up:  # a reset, which is what a request meets on a socket that is closed already
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.connection.close()
        if fault == "unreachable" or hangs_up or len(body) < size:
            self.close_connection = True
            return
        if fault in self.server.rejections:
            rejection = self.server.rejections[fault]
            self.answer(200, [], rejection) if isinstance(rejection, bytes) else self.reject(*rejection)
            return
        if fault == "slow":
            ended.wait()
        if fault == "ignores conditions" and headers.pop("if-none-match", None):
            headers = _signed(self.command, f"http://127.0.0.1:{self.server.upstream_port}{self.path}", body)
        answer = forward(self.server.upstream_port, self.command, self.path, headers, body)
        self.server.hangs_up = fault == "hangs up" and answer[0] == 412
        if fault == "loses answers":
            self.reject(500, "InternalError")
        else:
            self.answer(*answer)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def reject(self, status: int, code: str, message: str = "") -> None:
        """Like S3, the answer echoes the request's headers, with its key id and its session token."""
        body = f"<Error><Code>{code}</Code><Message>{message} {self.headers}</Message></Error>"
        self.answer(status, [], body.encode())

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
