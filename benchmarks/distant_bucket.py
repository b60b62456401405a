"""A minimal S3 server that answers after a fixed latency, and uses almost no CPU time, like a bucket in the cloud.

Moto takes 6 ms of the benchmark's own cores for each request, so a restore of 10,000 objects would measure only moto.
"""

from __future__ import annotations

import re
import threading
import time
from bisect import bisect_right
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from tests.support.bucket_servers import BUCKET

LATENCY_S: Final = 0.02
PAGE_KEYS: Final = 1000
"""S3's limit for one page of a listing."""


@contextmanager
def distant_bucket(objects: Mapping[str, bytes]) -> Iterator[str]:
    """Yields the endpoint of a server whose bucket `BUCKET` begins with these objects."""
    with _BucketServer(objects) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


class _BucketServer(ThreadingHTTPServer):
    request_queue_size = 128

    def __init__(self, objects: Mapping[str, bytes]) -> None:
        super().__init__(("127.0.0.1", 0), _BucketRequest)
        self.objects = dict(sorted(objects.items()))  # in order, so that each listing sorts quickly

    def page(self, query: Mapping[str, str]) -> str:
        keys, prefix = sorted(self.objects), query.get("prefix", "")
        first = bisect_right(keys, max(prefix, query.get("start-after", ""), query.get("continuation-token", "")))
        keys = [key for key in keys[first : first + PAGE_KEYS] if key.startswith(prefix)]
        items = [
            f"<Contents><Key>{key}</Key><Size>{len(self.objects.get(key, b''))}</Size>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key in keys
        ]
        token = f"<NextContinuationToken>{keys[-1]}</NextContinuationToken>" if len(keys) == PAGE_KEYS else ""
        return f"<ListBucketResult>{''.join(items)}{token}</ListBucketResult>"


class _BucketRequest(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: _BucketServer

    def serve(self) -> None:
        status, body = self._answer(self.rfile.read(int(self.headers.get("content-length", 0))))
        time.sleep(LATENCY_S)
        self.send_response_only(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("etag", '"0"')
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = serve

    def _answer(self, body: bytes) -> tuple[int, bytes]:
        url, objects = urlsplit(self.path), self.server.objects
        key = unquote(url.path).removeprefix(f"/{BUCKET}").lstrip("/")
        if self.command == "POST":  # a bulk delete
            keys = re.findall("<Key>(.*?)</Key>", body.decode())
            for each in keys:
                objects.pop(each, None)
            deleted = "".join(f"<Deleted><Key>{each}</Key></Deleted>" for each in keys)
            return 200, f"<DeleteResult>{deleted}</DeleteResult>".encode()
        if self.command == "PUT":
            if "if-none-match" in self.headers and key in objects:
                return 412, b""
            objects[key] = body
            return 200, b""
        if not key:
            return 200, self.server.page(dict(parse_qsl(url.query))).encode()
        return (200, objects[key]) if key in objects else (404, b"<Error><Code>NoSuchKey</Code></Error>")
