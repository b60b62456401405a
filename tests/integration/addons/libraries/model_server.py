"""A model behind OpenAI's HTTP interface, on loopback. No two of its answers share a token, so a splice shows."""

from __future__ import annotations

import contextlib
import itertools
import json
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, Final

PREAMBLE: Final = "One moment. "
"""Comes before each call of the tool, as it does with real models."""
USAGE: Final = {"prompt_tokens": 7, "completion_tokens": 3, "total_tokens": 10}


@dataclass(frozen=True)
class ModelRun:
    """What the model was given for one answer."""

    instructions: str
    texts: list[str]
    """The user's texts, oldest first."""
    client_port: int


class ModelServer(ThreadingHTTPServer):
    """Calls the tool for a text such as "refund 20". An answer to a text that ends in "slowly" pauses after its first
    token, until `may_finish` is set."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), ModelHandler)
        self.runs: dict[str, ModelRun] = {}
        """By the whole answer."""
        self.may_finish = threading.Event()
        self._numbers = itertools.count()

    def deltas(self, messages: list[dict[str, Any]], client_port: int) -> Iterator[dict[str, Any]]:
        texts = [each["content"] for each in messages if each["role"] == "user"]
        if messages[-1]["role"] == "user" and texts[-1].startswith("refund"):
            call = {"name": "refund", "arguments": json.dumps({"amount": int(texts[-1].split()[1])})}
            yield {"content": PREAMBLE}
            yield {"tool_calls": [{"index": 0, "id": f"c{next(self._numbers)}", "type": "function", "function": call}]}
            return
        number = next(self._numbers)
        first, *rest = tokens = [f"{number}{letter} " for letter in "abc"]
        self.runs["".join(tokens)] = ModelRun(messages[0]["content"], texts, client_port)
        yield {"content": first}
        if texts[-1].endswith("slowly"):
            self.may_finish.wait()
        yield from ({"content": token} for token in rest)


class ModelHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"  # keeps a connection open
    server: ModelServer

    def handle(self) -> None:
        with contextlib.suppress(ConnectionError):  # the test has killed the client
            super().handle()

    def do_POST(self) -> None:
        messages = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["messages"]
        self.send_response(200)
        self.send_header("Content-Type", "text/event-stream")
        self.send_header("Transfer-Encoding", "chunked")
        self.end_headers()
        for delta in self.server.deltas(messages, self.client_address[1]):
            self._send_event(choices=[{"index": 0, "delta": delta}])
        self._send_event(choices=[{"index": 0, "delta": {}, "finish_reason": "stop"}], usage=USAGE)
        self._send_chunk(b"")

    def _send_event(self, **fields: Any) -> None:
        event = {"id": "x", "object": "chat.completion.chunk", "created": 1, "model": "test", **fields}
        self._send_chunk(f"data: {json.dumps(event)}\n\n".encode())

    def _send_chunk(self, data: bytes) -> None:
        self.wfile.write(b"%x\r\n%s\r\n" % (len(data), data))

    def log_message(self, format: str, *args: Any) -> None:
        """Keeps a failed test's output short."""


@contextlib.contextmanager
def model_server() -> Iterator[ModelServer]:
    with ModelServer() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.may_finish.set()
            server.shutdown()
