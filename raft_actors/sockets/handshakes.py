"""The addresses of our sockets, and how the two ends of a Unix socket prove that they know the address's secrets.

A listener draws its secrets when it binds its address, and hands them out only by a Ray call. So exactly those who may
call the actor can connect. Any process can bind the address once the listener is gone, but cannot answer there.

A `Channel` works on bytes in memory, so threads and event loops use the same code. tls.py has the channel for TCP.
"""

from __future__ import annotations

import errno
import secrets
from typing import Final, NamedTuple, Self

from raft_actors.common.system import socket_address

SECRET_BYTES: Final = 32


class Secret(bytes):
    """Random bytes that no log line or traceback shows."""

    @classmethod
    def draw(cls) -> Self:
        return cls(secrets.token_bytes(SECRET_BYTES))

    def __repr__(self) -> str:
        return "<secret>"

    __str__ = __repr__


class Channel:
    """One end of a connection: first a handshake, and then the frames' bytes. For one thread at a time."""

    is_open = False
    """Whether the other end has proved that it knows the secret."""

    def shake_hands(self, data: bytes) -> tuple[bytes, bytes]:
        """Takes the other end's next bytes; the end that connects begins with none. Raises `OSError` for a stranger.

        Returns the bytes to send, and the decrypted bytes that have followed the end of the handshake.
        """
        raise NotImplementedError

    def encrypt(self, data: bytes) -> bytes:
        return data

    def decrypt(self, data: bytes) -> bytes:
        """Raises `OSError`."""
        return data


class Passwords(Channel):
    """The channel of a Unix socket. The caller sends its password, and the listener then answers with its own.

    No third process can read a Unix socket, so there is no challenge and no encryption.
    """

    def __init__(self, *, greeting: bytes, expected: Secret, reply: bytes) -> None:
        self._greeting, self._expected, self._reply = greeting, expected, reply
        self._received = b""

    def shake_hands(self, data: bytes) -> tuple[bytes, bytes]:
        self._received += data
        if len(self._received) < SECRET_BYTES:
            greeting, self._greeting = self._greeting, b""
            return greeting, b""
        received, self._received = self._received, b""
        if not secrets.compare_digest(received[:SECRET_BYTES], self._expected):
            raise PermissionError(
                errno.EACCES, "a stranger is at the other end of the socket: ask for its address again"
            )
        self.is_open = True
        return self._reply, received[SECRET_BYTES:]


class LocalAddress(NamedTuple):
    """A Unix socket. Every process of the node can list its name, but not its passwords."""

    name: str
    caller_password: Secret
    listener_password: Secret

    @classmethod
    def draw(cls) -> Self:
        return cls(socket_address(secrets.token_hex(16)), Secret.draw(), Secret.draw())

    def caller_channel(self) -> Channel:
        return Passwords(greeting=self.caller_password, expected=self.listener_password, reply=b"")

    def listener_channel(self) -> Channel:
        return Passwords(greeting=b"", expected=self.caller_password, reply=self.listener_password)


class PortAddress(NamedTuple):
    """A TCP port, and the pre-shared key of its TLS."""

    host: str
    number: int
    key: Secret


class ServerAddress(NamedTuple):
    """Where a server listens for clients. None: it has no such socket at the moment."""

    node_id: str
    host: str
    local: LocalAddress | None
    port: PortAddress | None

    def seen_from(self, node_id: str, host: str) -> Self:
        """Returns the sockets that a client on this node may try.

        On another node, a stranger could bind the Unix socket's name, and take the password to the server's node.
        """
        return self if node_id == self.node_id or host == self.host else self._replace(local=None)
