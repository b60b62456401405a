"""A fake of the socket between a client and a server on the same node. The test answers the calls by hand."""

from __future__ import annotations

from concurrent.futures import Future

from raft_actors.protocol.frames import IpcKind
from raft_actors.sockets.server_link import LinkEnded


class Link:
    """A fake `ServerLink`. An address that begins with "far" is on another node, so connecting to it fails."""

    made: list[Link]

    def __init__(self, address: str) -> None:
        if address.startswith("far"):
            raise ConnectionRefusedError(address)
        self.address = address
        self.ended: Future[None] = Future()
        self.calls: list[tuple[IpcKind, bytes, Future[bytes]]] = []
        self.made.append(self)

    def call(self, kind: IpcKind, payload: bytes) -> Future[bytes]:
        if self.ended.done():
            raise LinkEnded("nothing was sent")
        self.calls.append((kind, payload, Future()))
        return self.calls[-1][2]

    def exchange(self, kind: IpcKind, payload: bytes, timeout_s: float) -> bytes:
        return kind.name.encode() + payload

    def close(self) -> None:
        if not self.ended.done():
            self.ended.set_result(None)
            for _, _, answer in self.calls:
                if not answer.done():
                    answer.set_exception(LinkEnded("the end"))
