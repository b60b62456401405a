"""Names a method of a user's class that does not return.

Suppose that `apply` loops for ever. It blocks the server's event loop, so the server cannot even answer `status`. The
watchdog's thread notices that the loop makes no progress, and finds the method and its line in the loop's stack. It
logs them, and sends them to the member's peer, where `status`, `doctor` and clients ask for them. It stops nothing.

The watchdog has a connection of its own, on which it sends an empty report while nothing hangs. Native code that holds
the GIL stops the watchdog too. The peer then reports that silence, but cannot name the method.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from itertools import dropwhile
from typing import Final

from raft_actors.protocol.frames import IpcKind, encode_frame
from raft_actors.protocol.rejections import HUNG_CALL_ADVICE
from raft_actors.sockets.connections import Connection, connect_locally
from raft_actors.sockets.handshakes import LocalAddress

LOG: Final = logging.getLogger("raft_actors.application")

POLL_S: Final = 0.5
HUNG_S: Final = 2.0
"""Seconds without progress from which a call is reported: well before a caller's default timeout of 5 s."""
LOGGED_S: Final = 5.0
"""Seconds from which the call is also logged, once. A shorter call is logged when it returns (slow_calls.py)."""

_FOLDER: Final = os.path.dirname(__file__)
_CALLERS: Final = (os.path.join(_FOLDER, "applier.py"), os.path.join(_FOLDER, "machine.py"))
"""The files that call the methods of a user's class."""
_PACKAGE: Final = os.path.dirname(_FOLDER) + os.sep
_METHODS: Final = frozenset({"apply", "apply_batch", "begin_entry", "query", "snapshot", "restore"})
"""A stack's first frame with such a name is the method. An earlier frame belongs to a decorator."""


class Watchdog:
    """Watches the threads that have called `note_progress`. It costs the class's methods nothing."""

    def __init__(self, subject: str) -> None:
        """`subject` begins each log line."""
        self._subject = subject
        self._progress_s: dict[int, float] = {}
        """When each watched thread last made progress, by the thread's id."""
        self._logged_progress_s: float | None = None
        """Identifies the call that was logged last."""
        self._connection: Connection | None = None
        """It closes when it is dropped."""

    def note_progress(self) -> None:
        self._progress_s[threading.get_ident()] = time.monotonic()

    def forget_thread(self) -> None:
        """Stops watching the current thread, until its next `note_progress`."""
        self._progress_s.pop(threading.get_ident(), None)

    async def run(self, peer_address: Callable[[], LocalAddress]) -> None:
        """Watches the current event loop, and the other threads, until this coroutine is cancelled.

        `peer_address` is called in the watchdog's thread before each connection, and may raise `OSError`.
        """
        stop = threading.Event()
        threading.Thread(target=self._watch, args=(peer_address, stop), name="watchdog", daemon=True).start()
        try:
            while True:
                self.note_progress()
                await asyncio.sleep(POLL_S)
        finally:
            stop.set()

    def _watch(self, peer_address: Callable[[], LocalAddress], stop: threading.Event) -> None:
        while not stop.is_set():
            self._send(self._check(), peer_address)
            stop.wait(POLL_S)
        self._connection = None

    def _check(self) -> str:
        """Returns a sentence on the call that hangs; empty if there is none."""
        for thread_id, progress_s in self._progress_s.copy().items():
            hung_s = time.monotonic() - progress_s
            if hung_s < HUNG_S or (place := _place_in_class(thread_id)) is None:
                continue
            method, line = place
            # Not "has not returned": many short calls for one log entry block the loop too.
            report = f"the state machine has run for {hung_s:.0f} s without a pause, and is in `{method}` at {line}"
            if hung_s >= LOGGED_S and progress_s != self._logged_progress_s:
                self._logged_progress_s = progress_s
                LOG.warning("%s %s; %s", self._subject, report, HUNG_CALL_ADVICE)
            return report
        return ""

    def _send(self, report: str, peer_address: Callable[[], LocalAddress]) -> None:
        try:
            if self._connection is None:
                self._connection = connect_locally(peer_address())
                self._connection.shake_hands(POLL_S)
            self._connection.socket.sendall(encode_frame(IpcKind.HUNG_CALL, 0, report.encode(errors="replace")))
        except OSError:  # the peer is restarting, and gets the next report
            self._connection = None


def _place_in_class(thread_id: int) -> tuple[str, str] | None:
    """Returns the method of the class that a thread is in, and the current line; None if it is in no such method.

    The line is the innermost one in the method's own file, and not a line of a library that the method has called.
    """
    frame = sys._current_frames().get(thread_id)  # noqa: TID251 - kv/cpython.py is in a higher layer
    stack = [(each.f_code, line) for each, line in traceback.walk_stack(frame)][::-1] if frame else []
    below_applier = dropwhile(lambda each: each[0].co_filename not in _CALLERS, stack)
    called = list(dropwhile(lambda each: each[0].co_filename.startswith(_PACKAGE), below_applier))
    if not called:
        return None
    method = next((code for code, _ in called if code.co_name in _METHODS), called[0][0])
    lines = [line for code, line in called if code.co_filename == method.co_filename]
    return method.co_name, f"{method.co_filename}:{lines[-1]}"
