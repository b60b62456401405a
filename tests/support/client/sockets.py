"""Servers behind a real Unix socket, for tests of clients that run on the same node as their server."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Mapping
from contextlib import closing
from functools import partial
from typing import Any

from raft_actors.core.types import MemberId
from raft_actors.protocol.frames import IpcKind
from raft_actors.sockets.client_listener import ClientListener, Method, Reply
from raft_actors.sockets.server_link import NotSent, ServerLink
from tests.support.client.interrupts import LONG_S
from tests.support.client.world import FakeGroup, FakeServers


class Server:
    """A `ClientListener` on its own thread. SUBMIT answers at once, QUERY when `gate` opens, and WATCH raises."""

    def __init__(self, methods: Mapping[IpcKind, Method] | None = None) -> None:
        """`methods` overrides some of the three handlers."""
        self.loop = asyncio.new_event_loop()
        self.begun: list[bytes] = []
        self.gate = asyncio.Event()
        self.listener = ClientListener(
            {IpcKind.SUBMIT: self._echo, IpcKind.QUERY: self._wait, IpcKind.WATCH: self._fail, **(methods or {})}
        )
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()
        self._life = asyncio.run_coroutine_threadsafe(self.listener.listen_for_ever(), self.loop)

    def do(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(LONG_S)

    @property
    def address(self) -> str:
        return str(self.do(self.listener.address()))

    def open_gate(self) -> None:
        self.loop.call_soon_threadsafe(self.gate.set)

    def close(self) -> None:
        self.open_gate()
        with closing(ServerLink(self.address)) as last:  # once this link is served, no accept is in progress
            last.call(IpcKind.WATCH, b"").exception(LONG_S)
        self._life.cancel()
        self.do(self._end())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(LONG_S)
        self.loop.close()

    async def _end(self) -> None:
        for connection in tuple(self.listener._connections):
            connection._transport.abort()
        await asyncio.sleep(0)

    def _echo(self, data: bytes, reply: Reply) -> None:
        self.begun.append(data)
        reply(data[::-1])

    def _wait(self, data: bytes, reply: Reply) -> None:
        self.begun.append(data)
        self.loop.create_task(self.gate.wait()).add_done_callback(lambda _: reply(data))

    def _fail(self, data: bytes, reply: Reply) -> None:
        raise ValueError(data)


class NearServers(FakeServers):
    """Fake servers in which the client's fast path reaches member 0 through a real socket."""

    def __init__(self, group: FakeGroup | None = None) -> None:
        super().__init__(group)
        self._server = Server(
            {kind: partial(self._serve, kind.name.lower()) for kind in (IpcKind.SUBMIT, IpcKind.QUERY)}
        )
        self._link = ServerLink(self._server.address)

    def _serve(self, method: str, data: bytes, reply: Reply) -> None:
        self.begin(MemberId(0), method, data, lambda answer: self._reply(reply, answer))

    def _reply(self, reply: Reply, answer: bytes | None) -> None:
        self._server.loop.call_soon_threadsafe(reply, answer)

    def exchange(self, member_id: MemberId, method: str, data: bytes, timeout_s: float) -> bytes | None:
        if member_id != 0:
            raise NotSent
        return self._link.exchange(IpcKind[method.upper()], data, timeout_s)

    def close(self) -> None:
        super().close()
        self._link.close()
        self._server.close()
