"""Servers behind a real Unix socket and a real TCP port, for tests of clients."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Coroutine, Mapping
from functools import partial
from typing import Any

from raft_actors.core.types import MemberId
from raft_actors.protocol.frames import IpcKind
from raft_actors.sockets.client_listener import ClientListener, Method, Reply
from raft_actors.sockets.connections import NotSent
from raft_actors.sockets.handshakes import ServerAddress
from raft_actors.sockets.server_link import ServerLink
from tests.support.client.interrupts import LONG_S
from tests.support.client.world import FakeGroup, FakeServers
from tests.support.peer.running import wait_for


def open_link(address: ServerAddress) -> ServerLink:
    link = ServerLink(address)
    wait_for(lambda: link.is_open)
    return link


def ready_for_exchanges(link: ServerLink) -> ServerLink:
    """Waits until the link has an idle connection."""
    if not link._idle_connections:
        link._ask_for_connection()
        wait_for(lambda: link._idle_connections)
    return link


class Server:
    """A `ClientListener` on its own thread. SUBMIT answers at once, QUERY when `gate` opens, and WATCH raises."""

    def __init__(self, methods: Mapping[IpcKind, Method] | None = None, host: str = "127.0.0.1") -> None:
        """`methods` overrides some of the three handlers."""
        self.loop = asyncio.new_event_loop()
        self.begun: list[bytes] = []
        self.gate = asyncio.Event()
        self.listener = ClientListener(
            {IpcKind.SUBMIT: self._echo, IpcKind.QUERY: self._wait, IpcKind.WATCH: self._fail, **(methods or {})},
            "node",
            host,
        )
        self._thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self._thread.start()
        for listen in (self.listener.listen_locally, self.listener.listen_at_port):
            asyncio.run_coroutine_threadsafe(listen(), self.loop)
        wait_for(lambda: self.address.port)

    def do(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(LONG_S)

    @property
    def address(self) -> ServerAddress:
        address: ServerAddress = self.do(self.listener.address())
        return address

    @property
    def far_address(self) -> ServerAddress:
        """The address for a client on another node."""
        return self.address.seen_from("another node", "192.0.2.1")

    def open_gate(self) -> None:
        self.loop.call_soon_threadsafe(self.gate.set)

    def close(self) -> None:
        self.open_gate()
        for address in (self.address, self.far_address):
            open_link(address).close()  # once this link is served, no accept is in progress
        self.do(self._end())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self._thread.join(LONG_S)
        self.loop.close()

    async def _end(self) -> None:
        tasks = asyncio.all_tasks() - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for connection in (*self.listener._connections, *self.listener._strangers):
            connection.close()
        await self.loop.shutdown_default_executor()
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
        self.link = ready_for_exchanges(open_link(self._server.address))

    def _serve(self, method: str, data: bytes, reply: Reply) -> None:
        self.begin(MemberId(0), method, data, lambda answer: self._reply(reply, answer))

    def _reply(self, reply: Reply, answer: bytes | None) -> None:
        self._server.loop.call_soon_threadsafe(reply, answer)

    def exchange(self, member_id: MemberId, method: str, data: bytes, timeout_s: float) -> bytes | None:
        if member_id != 0:
            raise NotSent
        return self.link.exchange(IpcKind[method.upper()], data, timeout_s)

    def close(self) -> None:
        super().close()
        self.link.close()
        self._server.close()
