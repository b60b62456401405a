"""A fake peer for tests of the application: a Unix socket on which the test sends and receives frames by hand.

The fake runs on the application's event loop.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from types import TracebackType

from raft_actors.common.system import bind
from raft_actors.core.types import DirectoryId, LogIndex
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import Attach, Attached, ClusterId
from raft_actors.protocol.frames import FrameReader, IpcFrame, IpcKind, encode_frame
from raft_actors.server.settings import ApplicationSettings, SessionLimits, encode_settings
from raft_actors.sockets.handshakes import SECRET_BYTES, LocalAddress
from tests.support.server.builders import encoded

LONG_S = 20.0
CLUSTER = ClusterId(b"cluster-01234567")
SETTINGS = encode_settings(ApplicationSettings(sessions=SessionLimits(), machine=b""))


def attached(applied_index: int = 0, *, cluster_id: ClusterId = CLUSTER, settings: bytes = SETTINGS) -> Attached:
    return Attached(
        cluster_id=cluster_id,
        settings=settings,
        first_index=LogIndex(applied_index + 1),
        directory_id=DirectoryId(bytes(16)),
        start_count=1,
    )


class Connection:
    """One connection that the fake peer has accepted."""

    def __init__(self, connection: socket.socket) -> None:
        self._socket = connection
        self._reader = FrameReader()
        self._frames: list[IpcFrame] = []

    async def send(self, *frames: tuple[IpcKind, int, bytes]) -> None:
        """Sends the frames in one write."""
        await self.send_bytes(b"".join(encode_frame(*frame) for frame in frames))

    async def send_bytes(self, data: bytes) -> None:
        async with asyncio.timeout(LONG_S):
            await asyncio.get_running_loop().sock_sendall(self._socket, data)

    async def take_password(self) -> bytes:
        return await self._receive(SECRET_BYTES)

    async def take(self, kind: IpcKind) -> IpcFrame:
        """Returns the next frame, and asserts its kind."""
        while not self._frames:
            data = await self._receive()
            assert data, f"the connection ended before a frame {kind.name}"
            self._frames += self._decoded(data, wanted=kind)
        frame = self._frames.pop(0)
        assert frame.kind is kind, f"expected {kind.name}, got {frame.kind.name}"
        return frame

    async def take_attach(self) -> Attach:
        return application_messages.ATTACH.decode((await self.take(IpcKind.ATTACH)).payload)

    async def answer_attach(self, answer: application_messages.AttachAnswer, *, has_caught_up: bool = True) -> Attach:
        """Receives an attach request, and answers it. By default, the state that attaches may answer stale reads."""
        request = await self.take_attach()
        frames = [(IpcKind.ATTACH_ANSWER, 0, application_messages.ATTACH_ANSWER.encode(answer))]
        if has_caught_up and isinstance(answer, Attached):
            frames.append((IpcKind.CAUGHT_UP, answer.first_index - 1, b""))
        await self.send(*frames)
        return request

    async def apply(self, request: application_messages.Apply, number: int = 1) -> application_messages.ApplyAnswer:
        """Send entries and take the answer, which must be the next frame."""
        await self.send((IpcKind.APPLY, number, encoded(request)))
        answer = await self.take(IpcKind.APPLY_ANSWER)
        assert answer.number == number
        return application_messages.APPLY_ANSWER.decode(answer.payload)

    async def ended(self) -> bool:
        """Waits until the connection closes. Returns False if more frames arrived first."""
        clean = not self._frames
        while data := await self._receive():
            clean &= not self._decoded(data)
        return clean

    def close(self) -> None:
        self._socket.close()

    def _decoded(self, data: bytes, wanted: IpcKind | None = None) -> list[IpcFrame]:
        """Leaves out unwanted reports of stalls, which a busy machine causes at any time."""
        return [each for each in self._reader.feed(data) if each.kind is not IpcKind.STALLED or each.kind is wanted]

    async def _receive(self, size_bytes: int = 65536) -> bytes:
        async with asyncio.timeout(LONG_S):
            return await asyncio.get_running_loop().sock_recv(self._socket, size_bytes)


class FakePeer:
    """Listens at `address` for the application's connections."""

    def __init__(self) -> None:
        self.address = LocalAddress.draw()
        self._connections: list[Connection] = []
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._listener.setblocking(False)
        bind(self._listener, self.address.name)
        self._listener.listen()

    def __enter__(self) -> FakePeer:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, failure: BaseException | None, where: TracebackType | None
    ) -> None:
        self.close()

    async def accept(self) -> Connection:
        """Accepts a connection, checks its password, and answers with the peer's."""
        connection = await self.accept_silently()
        assert await connection.take_password() == self.address.caller_password
        await connection.send_bytes(self.address.listener_password)
        return connection

    async def accept_silently(self) -> Connection:
        async with asyncio.timeout(LONG_S):
            taken, _ = await asyncio.get_running_loop().sock_accept(self._listener)
        taken.setblocking(False)
        self._connections.append(Connection(taken))
        return self._connections[-1]

    def close(self) -> None:
        """Closes all sockets, as the death of the peer's process would."""
        self._listener.close()
        for connection in self._connections:
            connection.close()


async def until(reached: Callable[[], bool]) -> None:
    """Runs the event loop until `reached()` is true."""
    async with asyncio.timeout(LONG_S):
        while not reached():
            await asyncio.sleep(0)


@asynccontextmanager
async def ending(end: Callable[[], None], reached: Callable[[], bool]) -> AsyncIterator[None]:
    """After the block, calls `end` and waits for `reached()`, so that no open transport is garbage-collected."""
    try:
        yield
    finally:
        end()
        await until(reached)
