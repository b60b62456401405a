"""A batching proxy for one remote server, which runs in the relay actor on the clients' node.

Local clients send their calls to a Unix socket. The `Forwarder` gathers them briefly, sends them in one Ray call (a
*bundle*), and passes each answer back. Calls that the reply leaves open are *collected* by a further Ray call. The
forwarder never retries; the clients do.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
import os
import time
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any, Final

from raft_actors.protocol.frames import IpcFrame, IpcKind
from raft_actors.relay.bundles import CALL_BYTES_MAX, RELAY_ID_BYTES, RELAYED_KINDS, decode_frames, encode_frames
from raft_actors.sockets.client_listener import ClientListener, Method, Reply

LOG: Final = logging.getLogger("raft_actors.relay")

CALLS_MAX: Final = 1024
"""The most calls without an answer. Further ones fail, and their clients retry through Ray."""
BUNDLE_BYTES: Final = 1024 * 1024
"""A bundle of this size leaves at once."""
GATHER_S_MAX: Final = 0.01
"""The longest that a call waits for others to join its bundle."""
GATHER_SHARE: Final = 2
"""A call also waits no longer than the last response time divided by this."""
STALLED_S: Final = 0.1
"""If calls are open and no reply has come for this long, pings fail. The fault may be the relay's own."""
REPLY_S_MAX: Final = 10.0
"""Seconds without a reply after which the forwarder stops. A working server holds a call for two seconds at most."""


class Forwarder:
    """Serves one socket, once. Used on one event loop."""

    def __init__(self, call_server: Callable[[bytes], Awaitable[bytes]]) -> None:
        """`call_server` takes a bundle and returns the reply (relay/bundles.py)."""
        self._call_server = call_server
        self._id = os.urandom(RELAY_ID_BYTES)
        self._numbers = itertools.count(1)
        self._open: dict[int, Reply] = {}
        """The calls without an answer, by number."""
        self._bundle: list[IpcFrame] = []
        """The calls that have been gathered for the next bundle."""
        self._bundle_bytes = 0
        self._expected_count = 0
        """The next bundle leaves as soon as it has this many calls: as many as were open when the last bundle left,
        because their callers are likely to call again."""
        self._response_s = 0.0
        """How long the server took for its latest reply."""
        self._timer: asyncio.TimerHandle | None = None
        """Sends the next bundle if the expected calls do not come in time."""
        self._used_s = self._progress_s = time.monotonic()
        """`_used_s`: when a client last sent anything. `_progress_s`: since when the server has owed a reply, that is,
        the time of its last reply, or of a later call that found no other call open."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._has_failed = asyncio.Event()

    async def serve(self, address: str, idle_s: float) -> None:
        """Listens until no client has sent anything for `idle_s` seconds, or the server or the socket fails. Then
        closes all connections, which ends the calls on them."""
        methods: dict[IpcKind, Method] = {kind: partial(self._take, kind) for kind in RELAYED_KINDS}
        listener = ClientListener({**methods, IpcKind.PING: self._answer_ping})
        self._spawn(listener.listen(address))
        try:
            while not self._has_failed.is_set() and (left_s := self._used_s + idle_s - time.monotonic()) > 0:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._has_failed.wait(), left_s)
        finally:
            listener.close_connections()
            if self._timer is not None:
                self._timer.cancel()
            for task in self._tasks:
                task.cancel()
            await asyncio.gather(*self._tasks, return_exceptions=True)

    def _answer_ping(self, data: bytes, reply: Reply) -> None:
        self._used_s = time.monotonic()
        is_stalled = bool(self._open) and self._used_s - self._progress_s >= STALLED_S
        reply(None if is_stalled else b"")

    def _take(self, kind: IpcKind, data: bytes, reply: Reply) -> None:
        """Adds a client's call to the next bundle, and sends the bundle if it is complete."""
        self._used_s = time.monotonic()
        if len(self._open) >= CALLS_MAX or len(data) > CALL_BYTES_MAX:
            reply(None)
            return
        if not self._open:
            self._progress_s = self._used_s
        number = next(self._numbers)
        self._open[number] = reply
        self._bundle.append(IpcFrame(kind, number, data))
        self._bundle_bytes += len(data)
        if len(self._bundle) >= self._expected_count or self._bundle_bytes >= BUNDLE_BYTES:
            self._send_bundle()
        elif self._timer is None:
            gather_s = min(self._response_s / GATHER_SHARE, GATHER_S_MAX)
            self._timer = asyncio.get_running_loop().call_later(gather_s, self._send_bundle)

    def _send_bundle(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._spawn(self._exchange(self._bundle))
        self._bundle, self._bundle_bytes, self._timer = [], 0, None
        self._expected_count = len(self._open)

    async def _exchange(self, bundle: list[IpcFrame]) -> None:
        """Makes one call to the server, passes the answers on, and collects the rest."""
        began_s = time.monotonic()
        async with asyncio.timeout(REPLY_S_MAX):
            reply = await self._call_server(self._id + encode_frames(bundle))
        self._progress_s = time.monotonic()
        self._response_s = self._progress_s - began_s
        running = {frame.number for frame in bundle}
        for frame in decode_frames(reply):
            running.remove(frame.number)
            if frame.kind is IpcKind.COLLECT:  # a large answer, which gets a call of its own
                self._spawn(self._exchange([frame]))
            else:
                reply_to_client = self._open.pop(frame.number)
                reply_to_client(frame.payload if frame.kind is IpcKind.ANSWER else None)
        if running:
            self._spawn(self._exchange([IpcFrame(IpcKind.COLLECT, number, b"") for number in running]))

    def _spawn(self, coroutine: Coroutine[Any, Any, None]) -> None:
        task = asyncio.get_running_loop().create_task(coroutine)
        self._tasks.add(task)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (failure := task.exception()) is not None:
            LOG.debug("the relay stopped forwarding to a server, so its clients call it through Ray again: %r", failure)
            self._has_failed.set()
