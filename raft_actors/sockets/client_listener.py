"""The server's side of the socket between it and the clients on its own node. A relay listens in the same way.

A server accepts the same calls on this Unix socket as through Ray, one frame per call, because a Ray call costs ten
times the CPU time of a frame. `ClientListener` accepts connections, and a `ClientConnection` passes each frame to the
method for its kind. server_link.py is the client's side.

A server's socket has a random name, which a client learns only by a Ray call to the server. So a client cannot connect
to an old process that Ray had already replaced when the client asked.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import secrets
import socket
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final, TypeAlias, cast

from raft_actors.common.process import keep_from_forks
from raft_actors.common.system import bind, configure_connection, same_user, socket_address
from raft_actors.network.pending import Waits
from raft_actors.protocol.codec import Malformed, version_mismatch
from raft_actors.protocol.frames import FrameReader, IpcFrame, IpcKind, encode_frame

LOG: Final = logging.getLogger("raft_actors.application")

Reply: TypeAlias = Callable[[bytes | None], object]
"""A callback for the answer to one call. None means that the method raised, and the outcome is unknown."""
Method: TypeAlias = Callable[[bytes, Reply], None]
"""Begins a call, and replies now or later. A task for each call would cost three more iterations of the event loop."""

CONNECTIONS_MAX: Final = 2048
"""The most open connections. A client process has one or two; any further clients call through Ray."""
CALLS_MAX: Final = 64
"""Concurrent calls per connection. Clients rarely make so many; any excess waits in the socket."""
BACKLOG: Final = 128
RETRY_S: Final = 1.0
"""Seconds before a retry when listening fails, or when accepting runs out of descriptors."""


class ClientListener:
    """Takes the calls of clients on this node, for a server or for a relay. Used on one event loop."""

    def __init__(self, methods: Mapping[IpcKind, Method]) -> None:
        """`methods`: the handler for each kind of frame."""
        self._methods = methods
        self._connections: set[ClientConnection] = set()
        self._address = ""
        """The address at which this listener listens; "" while it does not."""
        self._has_tried_to_listen = asyncio.Event()

    async def address(self) -> str:
        """Returns the socket address for clients on this node, or "" if they must call through Ray."""
        await self._has_tried_to_listen.wait()
        return self._address

    async def listen_for_ever(self) -> None:
        """Accept connections, and listen again after any `OSError`."""
        while True:
            try:
                await self.listen(socket_address(secrets.token_hex(16)))
            except OSError as failure:  # for example, no descriptor is left
                # Warn at the first try, or if listening has worked until now, but not at every retry.
                if self._address or not self._has_tried_to_listen.is_set():
                    LOG.warning(
                        "the server cannot open its local socket (%s), so clients on this node use slower Ray calls "
                        "until it can: check the limit on open files",
                        failure,
                    )
            self._address = ""
            self._has_tried_to_listen.set()
            await asyncio.sleep(RETRY_S)

    async def listen(self, address: str) -> None:
        """Accept connections at this address. Ends only by `OSError`, or if it is cancelled."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as listener:
            keep_from_forks(listener)
            listener.setblocking(False)
            bind(listener, address)
            listener.listen(BACKLOG)
            self._address = address
            self._has_tried_to_listen.set()
            while True:
                await self._accept(listener)

    def close_connections(self) -> None:
        for connection in tuple(self._connections):
            connection.close()

    async def _accept(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        connection, _ = await loop.sock_accept(listener)
        keep_from_forks(connection)
        if not same_user(connection) or len(self._connections) >= CONNECTIONS_MAX:
            connection.close()
            return
        configure_connection(connection)
        try:
            await loop.connect_accepted_socket(lambda: ClientConnection(self._methods, self._connections), connection)
        except OSError:  # its client is gone already
            connection.close()


class ClientConnection(asyncio.Protocol):
    """The connection of one client process. Its calls run concurrently, and each answer carries its call's number."""

    def __init__(self, methods: Mapping[IpcKind, Method], connections: set[ClientConnection]) -> None:
        """`connections` holds this connection while it is open."""
        self._methods = methods
        self._connections = connections
        self._reader = FrameReader()
        self._calls: Waits[bytes] = Waits()
        """The calls without an answer. The table ensures that a call is answered once, even if its method replies and
        then raises."""
        self._client_reads_answers = True
        self._transport: asyncio.Transport

    def close(self) -> None:
        """Close at once, even if the client does not read its answers."""
        self._transport.abort()

    # -- asyncio.Protocol ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        self._connections.add(self)

    def data_received(self, data: bytes) -> None:
        try:
            for frame in self._reader.feed(data):
                self._begin(frame)
        except Malformed as malformed:
            LOG.warning("closed the connection of a client that sent malformed data: %s", malformed)
            self._transport.close()
        self._read_or_pause()

    def connection_lost(self, exc: Exception | None) -> None:
        """asyncio: the client exited or closed the socket. Its calls continue, as they would through Ray."""
        self._connections.discard(self)

    def pause_writing(self) -> None:
        """asyncio: the client has stopped reading answers."""
        self._client_reads_answers = False
        self._read_or_pause()

    def resume_writing(self) -> None:
        """asyncio: the client reads answers again."""
        self._client_reads_answers = True
        self._read_or_pause()

    # -- inside -------------------------------------------------------------------------------------------------------

    def _begin(self, frame: IpcFrame) -> None:
        method = self._methods.get(frame.kind)
        if method is None:
            raise version_mismatch(f"a client sent a frame of kind {frame.kind.name}, which is not a request")
        own_number = self._calls.begin(partial(self._answer, frame.number))
        reply = partial(self._calls.end, own_number)
        try:
            method(frame.payload, reply)
        except Exception:
            LOG.exception(
                "a client's %s request failed because of a bug in raft-actors: report this traceback", frame.kind.name
            )
            reply(None)

    def _answer(self, number: int, answer: bytes | None) -> None:
        if self._transport.is_closing():
            return
        if answer is None:
            self._transport.write(encode_frame(IpcKind.NO_ANSWER, number))
        else:
            self._transport.write(encode_frame(IpcKind.ANSWER, number, answer))
        if len(self._calls) == CALLS_MAX - 1:  # this answer has brought the count below the limit
            self._read_or_pause()

    def _read_or_pause(self) -> None:
        """Read only while fewer than `CALLS_MAX` calls run and the client reads its answers."""
        with contextlib.suppress(RuntimeError):  # it is closed, or was not paused
            if self._client_reads_answers and len(self._calls) < CALLS_MAX:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()
