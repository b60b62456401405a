"""A bucket on loopback that speaks S3 and Google's XML API, for the rules of providers that no test server has.

It also plays every service that hands out credentials, so no client asks a cloud's metadata address.
"""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import parse_qsl, unquote, urlsplit

import pytest

Answer: TypeAlias = tuple[int, bytes, dict[str, str]]
"""The status, the body and the headers."""

WEB_PAGE: Answer = (200, b"<html><body><h1>Please sign in</h1></body></html>", {"Content-Type": "text/html"})


class Request(NamedTuple):
    method: str
    key: str
    """The path without the bucket's name. Empty for a listing."""
    query: dict[str, str]
    headers: Message
    body: bytes


def error(status: int, code: str, message: str = "") -> Answer:
    return status, f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode(), {}


class CloudMock(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.endpoint = f"http://127.0.0.1:{self.server_port}"
        self.options = {"endpoint": self.endpoint}
        self.objects: dict[str, bytes] = {}
        self._parts: dict[int, bytes] = {}
        self.rule: Callable[[Request], Answer | None] = lambda _: None
        """Sees each request first, and may answer in the bucket's place."""

    def answer(self, request: Request) -> Answer:
        method, key, query, headers, body = request
        if "uploads" in query:
            return 200, b"<Result><UploadId>1</UploadId></Result>", {}
        if "uploadId" in query:
            if method == "PUT":
                self._parts[int(query["partNumber"])] = body
            else:
                self.objects[key] = b"".join(part for _, part in sorted(self._parts.items()))
            return 200, b"<Result><ETag>1</ETag></Result>", {"ETag": "1"}
        if method == "POST":
            keys = re.findall(r"<Key>(.*?)</Key>", body.decode())
            self.objects = {name: data for name, data in self.objects.items() if name not in keys}
            rows = "".join(f"<Deleted><Key>{each}</Key></Deleted>" for each in keys)
            return 200, f"<DeleteResult>{rows}</DeleteResult>".encode(), {}
        if not key:
            after = query.get("continuation-token") or query.get("start-after", "")
            keys = sorted(name for name in self.objects if name.startswith(query.get("prefix", "")) and name > after)
            rows = "".join(
                f"<Contents><Key>{name}</Key><Size>{len(self.objects[name])}</Size>"
                "<LastModified>2027-01-01T00:00:00.000Z</LastModified></Contents>"
                for name in keys[:1000]
            )
            rows += f"<NextContinuationToken>{keys[999]}</NextContinuationToken>" if keys[1000:] else ""
            return 200, f"<ListBucketResult>{rows}</ListBucketResult>".encode(), {}
        if method == "PUT":
            if key in self.objects and (headers["If-None-Match"] or headers["x-goog-if-generation-match"]):
                return error(412, "PreconditionFailed")
            self.objects[key] = body
        if (data := self.objects.pop(key, None) if method == "DELETE" else self.objects.get(key)) is None:
            return error(404, "NoSuchKey")
        about = {"ETag": f'"{hashlib.sha256(data).hexdigest()}"', "Last-Modified": "Fri, 01 Jan 2027 00:00:00 GMT"}
        return 200, data if method == "GET" else b"", about


@contextmanager
def cloud_mock(monkeypatch: pytest.MonkeyPatch) -> Iterator[CloudMock]:
    """Yields a running mock. The environment gets made-up keys, and names the mock as every metadata service."""
    with CloudMock() as mock:
        account = {"private_key": "", "private_key_id": "", "client_email": "", "disable_oauth": True}
        host = mock.endpoint.removeprefix("http://")
        for name, value in {
            "AWS_ACCESS_KEY_ID": "made-up",
            "AWS_SECRET_ACCESS_KEY": "made-up",
            "AWS_METADATA_ENDPOINT": mock.endpoint,
            "AZURE_STORAGE_ACCOUNT_NAME": "account",
            "AZURE_STORAGE_ACCOUNT_KEY": "bWFkZS11cA==",
            "AZURE_MSI_ENDPOINT": f"{mock.endpoint}/metadata/identity/oauth2/token",
            "GOOGLE_SERVICE_ACCOUNT_KEY": json.dumps(account),
            "GCE_METADATA_HOST": host,
            "GCE_METADATA_IP": host,
            "NO_PROXY": "127.0.0.1",
        }.items():
            monkeypatch.setenv(name, value)
        threading.Thread(target=mock.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield mock
        finally:
            mock.shutdown()


class _Handler(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True
    server: CloudMock

    def serve(self) -> None:
        url, body = urlsplit(self.path), self.rfile.read(int(self.headers["Content-Length"] or 0))
        key = unquote(url.path).lstrip("/").partition("/")[2]
        request = Request(self.command, key, dict(parse_qsl(url.query, keep_blank_values=True)), self.headers, body)
        status, data, headers = self.server.rule(request) or self.server.answer(request)
        self.send_response(status)
        for name, value in {**headers, "Content-Length": str(len(data))}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_PUT = do_POST = do_DELETE = serve

    def log_message(self, *_: Any) -> None:
        pass
