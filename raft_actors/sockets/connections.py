"""One connection of a client to a server: connecting, the handshake, and one blocking call at a time.

server_link.py decides which thread does each, and when.
"""

from __future__ import annotations

import contextlib
import errno
import select
import socket
import time
from typing import Final, NoReturn

from raft_actors.common.process import keep_from_forks
from raft_actors.common.system import SEND_FLAGS, configure_tcp, connect, same_user
from raft_actors.protocol.frames import FrameReader, IpcFrame
from raft_actors.sockets.handshakes import Channel, LocalAddress, PortAddress
from raft_actors.sockets.tls import Tls, client_context

READ_BYTES: Final = 64 * 1024
"""The most bytes in one read. Python allocates them for each read, and more cost system calls."""
SEND_BUFFER_BYTES: Final = 128 * 1024
"""`send` needs space for a whole frame of the fast path, which a new TCP connection may lack."""


class NotSent(Exception):
    """No byte of the call has left this process."""


class LinkEnded(Exception):
    """The server's process has exited, or one side has closed the connection."""


class _Socket(socket.socket):
    """A socket that closes when its last reference is dropped. Until then, some thread may still use the descriptor."""

    __del__ = socket.socket.close


class Connection:
    """A connected socket and its channel. It has no thread, and serves one thread at a time."""

    def __init__(self, connected: _Socket, channel: Channel) -> None:
        self.socket: Final = connected
        self.channel: Final = channel
        self._reader = FrameReader()
        self._poll = select.poll()
        self._poll.register(connected, select.POLLIN)

    def shake_hands(self, timeout_s: float) -> None:
        """Returns once the server has proved the secret. Raises `OSError`, at the latest after `timeout_s`."""
        until_s = time.monotonic() + timeout_s
        self.socket.settimeout(timeout_s)
        data = b""
        while True:
            reply, _ = self.channel.shake_hands(data)  # a server sends no frame before the first call
            if reply:
                self.socket.sendall(reply, SEND_FLAGS)
            if self.channel.is_open:
                return
            if not self._poll.poll(max(0.0, until_s - time.monotonic()) * 1000):
                raise TimeoutError(errno.ETIMEDOUT, "the handshake has timed out")
            if not (data := self.socket.recv(READ_BYTES)):
                raise ConnectionResetError(errno.ECONNRESET, "the handshake was rejected")

    def prepare_exchanges(self) -> None:
        """Call this between the handshake and the first `send`. Raises `OSError`."""
        self.socket.setblocking(False)
        if self.socket.family != socket.AF_UNIX:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)

    def send(self, frame: bytes) -> None:
        """Sends the frame without waiting. Raises `NotSent`, after which the connection is unusable."""
        try:
            data = self.channel.encrypt(frame)
            if self.socket.send(data, SEND_FLAGS) < len(data):
                raise NotSent  # a server ignores half a frame
        except OSError as failure:
            _raise_as(NotSent, failure)

    def receive(self, timeout_s: float) -> IpcFrame | None:
        """Returns the answer; None after `timeout_s`, and it may be called again. Raises `LinkEnded`, `Malformed`."""
        until_s = time.monotonic() + timeout_s
        while timeout_s > 0 and self._poll.poll(timeout_s * 1000):
            try:
                if not (data := self.socket.recv(READ_BYTES)):
                    raise LinkEnded
                data = self.channel.decrypt(data)
            except OSError as failure:
                _raise_as(LinkEnded, failure)
            if frames := list(self._reader.feed(data)):
                return frames[0]
            timeout_s = until_s - time.monotonic()
        return None

    def shut_down(self) -> None:
        """Ends the connection, and wakes the thread that waits on it. Any thread may call this."""
        with contextlib.suppress(OSError):
            self.socket.shutdown(socket.SHUT_RDWR)


def connect_locally(address: LocalAddress) -> Connection:
    """Never blocks. Raises `OSError` unless a process of the same Unix user listens there."""
    connected = _Socket(socket.AF_UNIX, socket.SOCK_STREAM)
    keep_from_forks(connected)
    connected.setblocking(False)
    connect(connected, address.name)
    if not same_user(connected):
        raise PermissionError(
            errno.EACCES,
            f"another user listens at the socket {address.name!r}: run the client as the same user as the store",
        )
    return Connection(connected, address.caller_channel())


def connect_to_port(address: PortAddress, timeout_s: float) -> Connection:
    """Blocks for at most `timeout_s`. Raises `OSError`."""
    connected = _Socket(socket.AF_INET6 if ":" in address.host else socket.AF_INET)
    keep_from_forks(connected)
    connected.settimeout(timeout_s)
    connected.connect((address.host, address.number))
    configure_tcp(connected)
    return Connection(connected, Tls(client_context(address.key)))


def _raise_as(kind: type[Exception], failure: OSError) -> NoReturn:
    """Raises `kind` for the error of a system call. An error without an errno, such as a `TimeoutError` from a signal
    handler, comes from user code and is raised unchanged."""
    if failure.errno is None:
        raise failure
    raise kind from failure
