"""A background thread that resolves actor names to handles, and retries while an actor is missing.

Raft peers use one to find each other (peer/transport.py), and clients to find the servers
(client/ray_servers.py).

A look-up goes through Ray's head and hangs while that is down; calls by a known handle still work. So look-ups have a
thread of their own, and no message waits for one.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable
from typing import Final

from raft_actors.common.clock import Wakeup
from raft_actors.common.retry import Backoff

log = logging.getLogger(__name__)

REFRESH_S: Final = 60.0
"""The pause between look-ups while no actor is missing."""


class Lookups:
    """Calls `look_up` at the start, on request, and with growing pauses while an actor is missing.

    Any thread may call `again` and `wake`: they wait for no lock.
    """

    def __init__(
        self,
        name: str,
        look_up: Callable[[], bool],
        pauses_s: tuple[float, float],
        meanwhile: Callable[[float], float] = lambda now_s: math.inf,
    ) -> None:
        """name: the thread's name.
        look_up: returns whether all actors are known now. An exception counts as False.
        pauses_s: the shortest pause between two look-ups, and the longest while an actor is missing.
        meanwhile: other work for this thread. It gets `time.monotonic()`, and returns when it is due again.
        """
        self._look_up = look_up
        self._pauses_s = pauses_s
        self._meanwhile = meanwhile
        self._wakeup = Wakeup()
        self._is_requested = False
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def again(self) -> None:
        """Look up as soon as the shortest pause is over."""
        if not self._is_requested:  # else requests would pile up behind a look-up that hangs
            self._is_requested = True
            self.wake()

    def wake(self) -> None:
        """Call `meanwhile` now."""
        self._wakeup.wake()

    def close(self, timeout_s: float) -> None:
        """Stop the thread, and wait at most `timeout_s` seconds for it. A hanging look-up delays its end."""
        self._is_closed = True
        self.wake()
        if threading.current_thread() is not self._thread:
            self._thread.join(timeout_s)

    def _run(self) -> None:
        shortest_s, longest_s = self._pauses_s
        backoff = Backoff(shortest_s, longest_s)
        refreshed_s, has_all = -math.inf, False
        while not self._is_closed:
            now_s = time.monotonic()
            if self._is_requested:
                pause_s = shortest_s
            elif has_all:
                pause_s = REFRESH_S
            else:
                pause_s = backoff.pause
            due_s = refreshed_s + pause_s
            if now_s < due_s:
                self._wakeup.wait(min(due_s, self._meanwhile(now_s)) - now_s)
                continue
            self._is_requested = False  # before the look-up: a request during it brings another one
            try:
                has_all = self._look_up()
            except Exception as failure:  # whatever Ray raises: without this thread no actor would be found again
                log.debug("%s failed: %s", self._thread.name, failure)
                has_all = False
            refreshed_s = time.monotonic()
            if has_all:
                backoff.reset()
            else:
                backoff.next_pause()
