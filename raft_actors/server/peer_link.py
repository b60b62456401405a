"""The Unix socket over which a member's server (its state machine's process) talks to its Raft peer.

`PeerLink` sends proposals and reads, and passes the peer's messages to server.py. `PeerEnd` notices that the peer's
process has died and tells the other members, so that they can elect a new leader without waiting for a timeout.

`PeerLink` handles the peer's frames in order. An apply call may hold many entries, so it runs in steps of
`ITERATION_S`, between which the event loop serves clients. Later frames wait until the apply call is answered.

`PeerEnd` asks the kernel, which knows of a death at once, whereas Ray takes 1.3 to 1.9 s. A closed socket alone proves
nothing, because a live peer disconnects a lagging server. But a process that ends always closes its socket, so
`PeerEnd` polls the process from then on. Nothing is reported for a peer in another pid namespace.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Final, cast

import psutil
from ray.exceptions import RayError

from raft_actors.common.process import keep_from_forks
from raft_actors.common.retry import Backoff
from raft_actors.common.system import connect, remote_pid, same_user
from raft_actors.core.types import Incarnation, LogIndex, MemberId
from raft_actors.errors import HeadUnreachable
from raft_actors.network.actors import ACTOR_ENDED, find_actor, get, members_with
from raft_actors.network.names import peer_name
from raft_actors.network.pending import Waits
from raft_actors.protocol import application_messages
from raft_actors.protocol.application_messages import Attached, encode_slice
from raft_actors.protocol.codec import Malformed, version_mismatch
from raft_actors.protocol.frames import PROPOSE_KINDS, FrameReader, IpcFrame, IpcKind, encode_frame
from raft_actors.protocol.peer_messages import PeerEnded, encode_ended
from raft_actors.protocol.slices import Slice
from raft_actors.server.proposals import Proposal
from raft_actors.server.server import Server
from raft_actors.sockets.handshakes import Channel, LocalAddress

ITERATION_S: Final = 0.02
"""Seconds of applying after which the event loop's other work may run. An entry is never interrupted."""


class PeerLink(asyncio.Protocol):
    """One connection to the peer."""

    def __init__(self, server: Server, pid: int, channel: Channel) -> None:
        """`pid` identifies the peer's process; 0 if the peer is in another pid namespace."""
        self._server = server
        self.pid = pid
        self._channel = channel
        """No frame is read before the peer's password. `ATTACH` is sent without waiting for it, and holds no data."""
        self._reader = FrameReader()
        self._frames: deque[IpcFrame] = deque()
        """Frames that wait behind an unfinished apply call. The peer has at most two such calls in flight."""
        self._applying: tuple[int, application_messages.Apply] | None = None
        """Number and request of the unfinished apply call."""
        self._iteration_ends_s = 0.0
        self._transport: asyncio.Transport | None = None
        self._reads: Waits[application_messages.ReadAnswer] = Waits()
        self.gone = asyncio.Event()
        """Set when the connection has ended."""

    @classmethod
    async def connect(cls, address: LocalAddress, server: Server) -> PeerLink:
        """A connection to the peer at `address`. Raises `OSError`, also when no process of our user listens there."""
        # Connect here, not through the loop: uvloop, which Ray uses if installed, lacks abstract addresses.
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        keep_from_forks(connection)
        connection.setblocking(False)
        try:
            connect(connection, address.name)  # at once, or not at all: a full backlog is an OSError too
            if not same_user(connection):
                raise PermissionError(
                    f"a process of another user listens at the peer's socket {address.name!r}: "
                    "run all processes of a member as the same user"
                )
            loop = asyncio.get_running_loop()
            pid = remote_pid(connection)
            _, link = await loop.create_unix_connection(
                lambda: cls(server, pid, address.caller_channel()), sock=connection
            )
        except BaseException:
            connection.close()
            raise
        return link

    def attach(self, request: application_messages.Attach) -> None:
        """Attach; `peer_attached` follows."""
        self._write(IpcKind.ATTACH, 0, application_messages.ATTACH.encode(request))

    def propose(self, proposal: Proposal) -> None:
        """Put one entry into the log. `peer_rejects` follows, or an apply call that names the number."""
        self._write(PROPOSE_KINDS[proposal.write_class], proposal.number, proposal.data)

    def read(
        self, request: application_messages.ReadRequest, ended: Callable[[application_messages.ReadAnswer | None], None]
    ) -> None:
        """Request a read index or a read lease. `ended` is called once, with the answer or with None if there is
        none."""
        self._write(IpcKind.READ, self._reads.begin(ended), application_messages.READ.encode(request))

    def want_upload(self, index: LogIndex) -> None:
        """Ask the peer to upload the entries up to `index` now. `peer_reports_archive` may follow."""
        self._write(IpcKind.WANT_UPLOAD, index, b"")

    def report_stall(self, stall: application_messages.Stalled) -> None:
        """Have the peer record a stall of this process."""
        self._write(IpcKind.STALLED, 0, application_messages.STALLED.encode(stall))

    def slice(self, job: int, slice_: Slice, data: bytes) -> None:
        """Send a slice of the state over the socket instead of through the object store."""
        self._write(IpcKind.SLICE, job, encode_slice(slice_, data))

    def reject_slice(self, rejected: application_messages.SliceRejected) -> None:
        """Tell the peer that the requested slice will not come."""
        self._write(IpcKind.SLICE_REJECTED, 0, application_messages.SLICE_REJECTED.encode(rejected))

    def report_stopped(self, stopped: application_messages.Stopped) -> None:
        """Tell the peer that the class has refused its snapshot, so that the member fails."""
        self._write(IpcKind.STOPPED, 0, application_messages.STOPPED.encode(stopped))

    def close(self) -> None:
        if self._transport is not None:
            self._transport.close()

    # -- asyncio.Protocol ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's transport is not a subclass
        password, _ = self._channel.shake_hands(b"")
        self._transport.write(password)

    def data_received(self, data: bytes) -> None:
        try:
            if not self._channel.is_open:
                _, data = self._channel.shake_hands(data)
            self._frames.extend(self._reader.feed(data))
        except Malformed, PermissionError:
            self.close()
        if self._applying is None:  # else the next apply step is scheduled
            self._run_iteration()

    def connection_lost(self, exc: Exception | None) -> None:
        """asyncio: the peer's process ended, or one side closed."""
        self.gone.set()
        self._frames.clear()
        self._applying = None
        self._server.peer_gone()  # first, so that the reads that fail below are not retried on this link
        self._reads.end_all()

    # -- inside -------------------------------------------------------------------------------------------------------

    def _write(self, kind: IpcKind, number: int, payload: bytes) -> None:
        if self._transport is not None:
            self._transport.write(encode_frame(kind, number, payload))

    def _run_iteration(self) -> None:
        """Handle frames in order, until none is left or an apply call has used up `ITERATION_S`."""
        self._iteration_ends_s = time.monotonic() + ITERATION_S
        try:
            while self._applying is not None or self._frames:
                if self._applying is None:
                    self._handle_frame(self._frames.popleft())
                elif self._apply(*self._applying):
                    self._applying = None
                else:
                    asyncio.get_running_loop().call_soon(self._run_iteration)
                    return
        except Malformed:
            self.close()
        except BaseException:
            self.close()  # no further apply step is scheduled, so start over with a new connection
            raise

    def _is_time_up(self) -> bool:
        return time.monotonic() >= self._iteration_ends_s

    def _apply(self, number: int, request: application_messages.Apply) -> bool:
        """Continue an apply call. Returns whether it is answered."""
        answer = self._server.apply_entries(request, self._is_time_up)
        if answer is None:
            return False
        self._write(IpcKind.APPLY_ANSWER, number, application_messages.APPLY_ANSWER.encode(answer))
        if isinstance(answer, application_messages.WrongEpoch):
            self.close()  # the two sides disagree on the epoch: reconnect
        return True

    def _handle_frame(self, frame: IpcFrame) -> None:
        match frame.kind:
            case IpcKind.ATTACH_ANSWER:
                self._server.peer_attached(application_messages.ATTACH_ANSWER.decode(frame.payload))
            case IpcKind.APPLY:
                self._applying = frame.number, application_messages.decode_apply(frame.payload)
            case IpcKind.LEADERSHIP_LOST:
                self._server.peer_lost_leadership(application_messages.LEADERSHIP_LOST.decode(frame.payload))
            case IpcKind.CAUGHT_UP:
                self._server.peer_caught_up(LogIndex(frame.number))
            case IpcKind.ASK_SLICE:
                self._server.peer_asks_slice(application_messages.ASK_SLICE.decode(frame.payload), self)
            case IpcKind.PROPOSE_ANSWER:
                self._server.peer_rejects(frame.number, application_messages.PROPOSE_ANSWER.decode(frame.payload))
            case IpcKind.READ_ANSWER:
                read = application_messages.READ_ANSWER.decode(frame.payload) if frame.payload else None
                self._reads.end(frame.number, read)
            case IpcKind.ARCHIVE_STATE:
                self._server.peer_reports_archive(application_messages.ARCHIVE_STATE.decode(frame.payload))
            case _:
                raise version_mismatch(f"the peer sent its server an unexpected frame of kind {frame.kind.name}")


ASK_TIMEOUTS_S: Final = (2.0, 10.0)
"""The first and the longest wait for the peer's address. Ray holds a call while the peer restarts, but may lose it."""


class PeerConnector:
    """Connects to the peer's socket, whose address and passwords are new in each of the peer's processes."""

    def __init__(self, group: str, member_id: MemberId) -> None:
        self._peer_name = peer_name(group, member_id)
        self._peer: Any = None
        """The peer's handle, which works without Ray's head."""
        self._timeouts = Backoff(*ASK_TIMEOUTS_S)

    async def connect(self, server: Server) -> PeerLink:
        """Makes one attempt. Raises `OSError`."""
        return await PeerLink.connect(await asyncio.to_thread(self.ask_for_address), server)

    def ask_for_address(self) -> LocalAddress:
        """Blocks for a Ray call to the peer, in any thread. Raises `OSError`."""
        try:
            if (peer := self._peer or find_actor(self._peer_name)) is None:
                raise ConnectionError("the peer's actor does not exist: wait for the keeper to create it")
            self._peer = peer
            address: LocalAddress = get(peer.socket_address.remote(), self._timeouts.next_pause())
        except (RayError, HeadUnreachable) as failure:
            if isinstance(failure, ACTOR_ENDED):
                self._peer = None
            raise ConnectionError(
                f"the peer does not answer ({type(failure).__name__}): if it is not restarting, see its log"
            ) from failure
        self._timeouts.reset()
        return address


REFRESH_S: Final = 60.0
"""Seconds between two lookups of the other members. Each attachment also triggers a lookup."""
POLL_S: Final = (0.001, 0.1)
"""First and longest pause between two polls of a peer's process whose socket has closed."""


class PeerEnd:
    """Tells the other members' peers when the process of the peer beside us has ended. Used on one event loop."""

    def __init__(self, group: str, member_id: MemberId) -> None:
        self._group = group
        self._member_id = member_id
        self._others: list[Any] = []
        """Handles of the other members' peers, kept so that nothing is looked up when it matters."""
        self._wakeup = asyncio.Event()
        self._watching: asyncio.Task[None] | None = None

    def watch(self, pid: int, attached: Attached, closed: asyncio.Event) -> None:
        """Watch the process of the peer that has just answered `attached`. When it ends, notify the other peers once.

        `closed` is set when the peer's socket closes. If the pid has been reused by now, the peer has already ended, so
        the notice is still true.
        """
        if self._watching is not None:
            self._watching.cancel()
        self._wakeup.set()
        if pid:
            incarnation = Incarnation(directory_id=attached.directory_id, start_count=attached.start_count)
            ended = PeerEnded(cluster_id=attached.cluster_id, member_id=self._member_id, incarnation=incarnation)
            self._watching = asyncio.create_task(self._notify_when_ended(pid, closed, encode_ended(ended)))

    async def know_others_for_ever(self) -> None:
        """Keeps the handles of the other members' peers up to date."""
        while True:
            with contextlib.suppress(RayError):  # Ray's head is down: keep the cached handles
                self._others = await asyncio.to_thread(self._find_others)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(REFRESH_S):
                    await self._wakeup.wait()
            self._wakeup.clear()

    async def _notify_when_ended(self, pid: int, closed: asyncio.Event, ended: bytes) -> None:
        backoff = Backoff(*POLL_S)
        try:
            process = psutil.Process(pid)
            await closed.wait()
            while process.is_running() and process.status() != psutil.STATUS_ZOMBIE:
                await asyncio.sleep(backoff.next_pause())
        except psutil.NoSuchProcess:
            pass
        except psutil.AccessDenied:
            return  # the other peers will notice the silence instead
        for peer in self._others:
            with contextlib.suppress(RayError):  # that peer is gone too
                peer.peer_ended.remote(ended)

    def _find_others(self) -> list[Any]:
        members = members_with(self._group, "peer") - {self._member_id}
        found = [find_actor(peer_name(self._group, member_id)) for member_id in members]
        return [peer for peer in found if peer is not None]
