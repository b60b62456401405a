"""Warns of a message whose method keeps other calls waiting.

A message's method runs alone, even across its awaits (delivery.py). Suppose that it awaits an event that only a later
call of the same object sets. That call never gets the mutex, so both wait for ever. The warning names the message.
"""

from __future__ import annotations

from collections.abc import Callable

from raft_actors.addons.durable_actors.calls import watchdog
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.process.advice import renew_event, warn_of_event


class BlockedCalls:
    """Warns if other calls have waited for `watchdog.LONG_S` seconds while a message's method runs. The watchdog's
    thread (calls/watchdog.py) calls `check` periodically."""

    def __init__(self, live: LiveObject, has_queue: Callable[[], bool]) -> None:
        """A delivery creates this just before the message's method. `has_queue`: returns whether calls wait for the
        object elsewhere than at its mutex, as in an entity's host."""
        self._mutex = live.scheduler.mutex
        self._has_queue = has_queue
        self._call_name = live.scheduler.call.name
        self._target = live.current.key
        self._since_s: float | None = None
        """Since when calls have been waiting, or when the last warning was given. None: no call waits."""
        self._warn: Callable[..., None] = warn_of_event
        """The first warning is logged. After that, `renew_event` only updates the warning's time and text."""

    def check(self, now_s: float) -> None:
        if not self._mutex.has_waiters and not self._has_queue():
            self._since_s = None
            return
        if self._since_s is None:
            self._since_s = now_s
        if now_s - self._since_s >= watchdog.LONG_S:
            self._warn(
                "%s of %r has run for over %g s, and a message runs alone, so any call waits for it. If the method "
                "waits for another entity, ask that entity by kv.send, and let it answer by kv.send. If the method "
                "waits for a call or task of its own object, let that code continue the work by kv.send",
                self._call_name,
                self._target,
                watchdog.LONG_S,
            )
            self._since_s = now_s
            self._warn = renew_event
