"""A client's Unix socket connections to a server on the same node, or to the node's relay.

A call on a socket costs much less CPU time than a Ray call, so client/ray_servers.py prefers it. Each call and each
answer is one frame (protocol/frames.py). client_listener.py is the other end. A `ServerLink` has two ways to call:

- `call` returns a future at once, and is what the client's sender thread uses. All such calls share one connection, and
  each answer carries its call's number. A reader thread completes the futures. A writer thread sends the bytes that did
  not fit into the socket at once.
- `exchange` blocks until the answer arrives, and is what a user's thread uses on the fast path (client/direct.py). The
  thread borrows a `_DirectConnection`, and writes and reads by itself, which saves the switches between threads.
"""

from __future__ import annotations

import contextlib
import errno
import queue
import select
import socket
import threading
import time
from concurrent.futures import Future
from functools import partial
from typing import Final, NoReturn

from raft_actors.common.process import keep_from_forks
from raft_actors.common.system import SEND_FLAGS, connect, same_user, send_without_waiting
from raft_actors.network.pending import Waits
from raft_actors.protocol.codec import Malformed
from raft_actors.protocol.frames import PAYLOAD_BYTES_MAX, FrameReader, IpcFrame, IpcKind, encode_frame

READ_BYTES: Final = 256 * 1024
"""The most bytes that the reader thread takes in one read."""
DIRECT_READ_BYTES: Final = 64 * 1024
"""The most bytes in one read of `exchange`. Python allocates them for each read, and more cost system calls."""


class NotSent(Exception):
    """No byte of the call has left this process."""


class LinkEnded(Exception):
    """The server's process has exited, or one side has closed the connection."""


class NoAnswer(Exception):
    """The server's method raised."""


class _LinkThread(threading.Thread):
    """The reader or writer thread of a link."""


def is_link_thread() -> bool:
    """Whether the current thread is a link's reader or writer. Such a thread must not wait for an answer, because the
    answer could then never arrive."""
    return isinstance(threading.current_thread(), _LinkThread)


class _Socket(socket.socket):
    """A socket that closes when its last reference is dropped. Until then, some thread may still use the descriptor."""

    __del__ = socket.socket.close


def _connect(address: str) -> _Socket:
    """Returns a non-blocking socket. Raises `OSError` unless a server of the same Unix user listens there."""
    connected = _Socket(socket.AF_UNIX, socket.SOCK_STREAM)
    keep_from_forks(connected)
    connected.setblocking(False)
    connect(connected, address)
    if not same_user(connected):
        raise PermissionError(
            errno.EACCES,
            f"another user listens at the socket {address!r}: run the client as the same user as the store",
        )
    return connected


def _raise_as(kind: type[Exception], failure: OSError) -> NoReturn:
    """Raises `kind` for the error of a system call. An error without an errno, such as a `TimeoutError` from a signal
    handler, comes from user code and is raised unchanged."""
    if failure.errno is None:
        raise failure
    raise kind from failure


def call_once(address: str, kind: IpcKind, payload: bytes, timeout_s: float) -> bool:
    """Makes one call on a connection of its own, without a thread, and returns whether the server has answered it.

    Raises `NotSent` if the call has certainly not run.
    """
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise NotSent
    until_s = time.monotonic() + timeout_s
    try:
        connected = _connect(address)
        connected.settimeout(timeout_s)
        connected.sendall(encode_frame(kind, 0, payload), SEND_FLAGS)
    except OSError as failure:
        raise NotSent from failure  # a server ignores half a frame
    reader = FrameReader()
    with connected, contextlib.suppress(OSError, Malformed):
        while (left_s := until_s - time.monotonic()) > 0:
            connected.settimeout(left_s)
            if not (data := connected.recv(DIRECT_READ_BYTES)):
                break
            if frames := list(reader.feed(data)):
                return frames[0].kind is IpcKind.ANSWER
    return False


class _DirectConnection:
    """A connection without threads, on which `ServerLink.exchange` makes one call at a time."""

    def __init__(self, address: str) -> None:
        """Raises `NotSent`."""
        try:
            self._socket = _connect(address)
        except OSError as failure:
            _raise_as(NotSent, failure)
        self._reader = FrameReader()
        self._poll = select.poll()
        self._poll.register(self._socket, select.POLLIN)

    def exchange(self, frame: bytes, timeout_s: float) -> IpcFrame | None:
        """Sends the frame, and returns the answer; None after `timeout_s`. Raises `NotSent`, `LinkEnded` and
        `Malformed`."""
        until_s = time.monotonic() + timeout_s
        try:
            if self._socket.send(frame, SEND_FLAGS) < len(frame):
                raise NotSent  # a server ignores half a frame
        except OSError as failure:
            _raise_as(NotSent, failure)
        while timeout_s > 0 and self._poll.poll(timeout_s * 1000):
            try:
                data = self._socket.recv(DIRECT_READ_BYTES)
            except OSError as failure:
                _raise_as(LinkEnded, failure)
            if not data:
                raise LinkEnded
            if frames := list(self._reader.feed(data)):
                return frames[0]
            timeout_s = until_s - time.monotonic()
        return None


class ServerLink:
    """The connections to one server: one that all uses of `call` share, and one for each `exchange` in progress.

    `call` never blocks on the server, even if the server is frozen. It never waits for another thread of this process
    either: a user's `__del__` may run at any line, call the store, and wait for the thread that is inside `call`. So
    callers share no lock with the reader and writer threads.
    """

    def __init__(self, address: str) -> None:
        """Connect at once. Raises `OSError` where no server listens, as for a server on another node."""
        self._socket = _connect(address)
        self._socket.setblocking(True)
        self.address: Final = address
        self.ended: Final[Future[None]] = Future()
        """Done once the shared connection has closed, and its calls in flight have failed."""
        self._sending = threading.Lock()
        """Held while `call` sends, because fault injection and pings call from other threads than the sender thread. A
        call that finds this lock held does not wait, and is not sent."""
        self._calls: Waits[IpcFrame] = Waits()
        """The calls in flight on the shared connection, by number."""
        self._unsent = queue.SimpleQueue[bytes | None]()
        """Bytes that did not fit into the socket, and the frames after them. None stops the writer thread."""
        self._unsent_queued = self._unsent_written = 0
        """How many items callers have added to `_unsent`, and how many the writer has sent. If the two are equal,
        a caller may write to the socket directly."""
        self._idle_connections: list[_DirectConnection] = []
        """Idle connections for `exchange`. None of them has a partial or unanswered frame."""
        self._can_exchange = True
        """False after `close`, or once an exchange has found its connection broken. `exchange` then raises
        `NotSent`."""
        # Start both threads now: starting a thread needs a lock that another thread may hold.
        _LinkThread(target=self._run_writer, name="raft-server-link-writer", daemon=True).start()
        try:
            _LinkThread(target=self._run_reader, name="raft-server-link", daemon=True).start()
        except RuntimeError:  # this process has no thread left
            self._unsent.put(None)
            raise

    def call(self, kind: IpcKind, payload: bytes) -> Future[bytes]:
        """Begins a call, and returns the future of its answer, which may fail with `LinkEnded` or `NoAnswer`.

        Raises `LinkEnded` itself only if nothing was sent.
        """
        answer: Future[bytes] = Future()
        number = self._calls.begin(partial(_settle, answer))  # on a link that has ended, it is settled at once
        is_sent = False
        if self._sending.acquire(blocking=False):
            try:
                is_sent = not answer.done() and self._send(encode_frame(kind, number, payload))
            finally:
                self._sending.release()
        if not is_sent:
            self._calls.forget(number)
            raise LinkEnded(
                "the socket to the server is closed or in use by another thread, so nothing was sent: call through Ray"
            )
        return answer

    def exchange(self, kind: IpcKind, payload: bytes, timeout_s: float) -> bytes | None:
        """Makes a call, and blocks for its answer. None: the call failed or `timeout_s` passed, and it may have run.

        Raises `NotSent` if the call has certainly not run.

        The calling thread has a connection to itself. The connection is used again only after a whole answer was read,
        so an interrupt leaves no half frame for the next call.
        """
        if not self._can_exchange:
            raise NotSent
        try:
            connection = self._idle_connections.pop()
        except IndexError:
            connection = _DirectConnection(self.address)
        try:
            frame = connection.exchange(encode_frame(kind, 0, payload), timeout_s)
        except NotSent:
            self._can_exchange = False  # the server has exited, or accepts no more connections
            raise
        except LinkEnded, Malformed:
            self._can_exchange = False
            return None
        if frame is None or frame.kind is not IpcKind.ANSWER:
            return None
        self._idle_connections.append(connection)
        return frame.payload

    def close(self) -> None:
        """Shut the connection down. The calls in flight fail soon after."""
        self._can_exchange = False
        self._idle_connections.clear()
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)

    # -- the calling thread -------------------------------------------------------------------------------------------

    def _send(self, frame: bytes) -> bool:
        """Send or queue the frame. Returns whether any of it may arrive."""
        sent_bytes = 0
        if self._unsent_queued == self._unsent_written:
            try:
                sent_bytes = send_without_waiting(self._socket, frame)
            except OSError:
                return False
        if sent_bytes < len(frame):
            self._unsent_queued += 1
            self._unsent.put(frame[sent_bytes:])
        return True

    # -- the reader and writer threads --------------------------------------------------------------------------------

    def _run_writer(self) -> None:
        try:
            while (rest := self._unsent.get()) is not None:
                self._socket.sendall(rest, SEND_FLAGS)
                self._unsent_written += 1
        except OSError:  # the reader thread fails the calls in flight
            self.close()

    def _run_reader(self) -> None:
        reader = FrameReader()
        try:
            while data := self._socket.recv(READ_BYTES):
                for frame in reader.feed(data):
                    self._end_call(frame)
        except OSError, Malformed:
            pass  # the connection is unusable, whatever the cause
        finally:
            self._end()

    def _end_call(self, frame: IpcFrame) -> None:
        if frame.kind not in (IpcKind.ANSWER, IpcKind.NO_ANSWER) or not self._calls.end(frame.number, frame):
            raise Malformed(
                f"the server sent the frame {frame.kind.name} {frame.number}, which answers no open call: reconnect"
            )

    def _end(self) -> None:
        self.close()
        self._unsent.put(None)
        self._calls.end_all()
        self.ended.set_result(None)


def _settle(answer: Future[bytes], frame: IpcFrame | None) -> None:
    """Completes a call's future with the frame that answers it. None: the connection ended first."""
    if frame is None:
        answer.set_exception(LinkEnded("the connection to the server closed before the answer arrived: retry the call"))
    elif frame.kind is IpcKind.ANSWER:
        answer.set_result(frame.payload)
    else:
        answer.set_exception(NoAnswer("the server raised an error while handling the call: see the server's log"))
