"""Serves the client calls that reach a server through a relay.

A *relay* is an actor on the clients' node that forwards many calls in one Ray call, a *bundle* (relay/forwarder.py).
The server replies as soon as any call of the bundle is answered. It keeps the unfinished calls here, and the relay
*collects* them with a later bundle.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import AbstractContextManager
from typing import Final, TypeAlias

from raft_actors.protocol.frames import IpcFrame, IpcKind
from raft_actors.relay.bundles import RELAY_ID_BYTES, RELAYED_KINDS, decode_frames, encode_frames
from raft_actors.sockets.client_listener import Method

LOG: Final = logging.getLogger("raft_actors.application")

REPLY_BYTES_MAX: Final = 64 * 1024
"""The most bytes of answers in one reply, unless it has only one answer. Ray passes a much longer reply through its
object store."""
KEPT_MAX: Final = 4096
"""The most calls that wait to be collected. Further ones count as failed."""
KEEP_S: Final = 10.0
"""How long a call waits to be collected: its relay may have ended."""

_Key: TypeAlias = tuple[bytes, int]
"""A relay's id, and its number of a call."""


class _Call:
    """One call of a relay's client."""

    def __init__(self, number: int) -> None:
        self.number: Final = number
        self.answer: IpcFrame | None = None
        self.notify: Callable[[], None] = lambda: None

    def reply(self, data: bytes | None) -> None:
        if self.answer is None:
            self.answer = IpcFrame(IpcKind.NO_ANSWER if data is None else IpcKind.ANSWER, self.number, data or b"")
            self.notify()


class RelayedCalls:
    """The calls of all relays at one server. Used on one event loop."""

    def __init__(self, methods: Mapping[IpcKind, Method], together: Callable[[], AbstractContextManager[None]]) -> None:
        """`methods`: the handler for each kind of call. `together`: returns a context, in which all calls that begin
        share one round of replication or of heartbeats."""
        self._methods = methods
        self._together = together
        self._kept: dict[_Key, _Call] = {}
        """The calls that wait to be collected: still running, or with an answer that did not fit into a reply."""

    async def serve(self, bundle: bytes) -> bytes:
        """Returns the reply as soon as any call of the bundle has its answer. Raises `Malformed`."""
        relay_id, frames = bundle[:RELAY_ID_BYTES], decode_frames(bundle[RELAY_ID_BYTES:])
        with self._together():
            calls = [self._take(relay_id, frame) for frame in frames]
        if all(call.answer is None for call in calls):
            answered = asyncio.Event()
            for call in calls:
                call.notify = answered.set
            await answered.wait()
        return encode_frames(self._reply(relay_id, calls))

    def _take(self, relay_id: bytes, frame: IpcFrame) -> _Call:
        """Returns the call for one frame of a bundle: the kept call that a `COLLECT` asks for, or else a new call,
        which begins here."""
        if (kept := self._kept.pop((relay_id, frame.number), None)) is not None:
            return kept
        call = _Call(frame.number)
        if frame.kind not in RELAYED_KINDS:  # above all a `COLLECT` that comes too late, or after a restart
            call.reply(None)
            return call
        try:
            self._methods[frame.kind](frame.payload, call.reply)
        except Exception:  # the other calls of the bundle must not suffer from it
            LOG.exception(
                "a %s request from a relay's client failed because of a bug in raft-actors: report this traceback",
                frame.kind.name,
            )
            call.reply(None)
        return call

    def _reply(self, relay_id: bytes, calls: Iterable[_Call]) -> list[IpcFrame]:
        """Returns the frames of the reply. For each call, the first of these that applies:

        - Its answer fits, as the first answer always does: the reply has the answer.
        - Too many calls are kept already: the reply has `NO_ANSWER`.
        - Its answer does not fit: the call is kept, and the reply has `COLLECT`.
        - It is still running: the call is kept, and the reply does not mention it.
        """
        frames: list[IpcFrame] = []
        kept: list[_Key] = []
        size_bytes = 0
        # Smallest answers first, so that as many as possible fit.
        for call in sorted(calls, key=lambda call: len(call.answer.payload) if call.answer else 0):
            if call.answer is not None and (not size_bytes or size_bytes + len(call.answer.payload) <= REPLY_BYTES_MAX):
                size_bytes += len(call.answer.payload)
                frames.append(call.answer)
            elif len(self._kept) >= KEPT_MAX:
                frames.append(IpcFrame(IpcKind.NO_ANSWER, call.number, b""))
            else:
                kept.append((relay_id, call.number))
                self._kept[relay_id, call.number] = call
                if call.answer is not None:
                    frames.append(IpcFrame(IpcKind.COLLECT, call.number, b""))
        if kept:
            asyncio.get_running_loop().call_later(KEEP_S, self._forget, kept)
        return frames

    def _forget(self, keys: Iterable[_Key]) -> None:
        for key in keys:
            self._kept.pop(key, None)
