"""A Ray task gives its CPU back while it waits, as it does in `ray.get`.

Ray frees a task's CPU only while the task's main thread is inside `ray.get` or `ray.wait`, and has no call that makes
a reference ready. So the thread waits for two calls to a server, which has no part in waking it:

- The *anchor* is a call that the server answers after `HOLD_S`, or never if it is stopped. All waits share it.
- The *gate* is a call that takes the anchor as its argument, so it stays in this process. Another thread wakes the
  waiter by cancelling it, which Ray does locally, in less than a millisecond.

A waiting process thus costs one server one call every `HOLD_S`. If no server can hold a call, the task keeps its CPU.
"""

from __future__ import annotations

import contextlib
import math
import random
import signal
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any, Final
from weakref import WeakSet

import ray
from ray.exceptions import RayError

from raft_actors.network.actors import begin, is_worker, runtime_context

HOLD_S: Final = 10.0
"""Seconds that a server holds an anchor. An idle worker stays that much longer, for Ray keeps it until its calls
end."""
ANCHOR_PAUSE_S: Final = 0.2
"""Least time between two anchors, in seconds. A server that is restarting, or holds too many, ends one at once."""
ALARM_MARGIN_S: Final = 0.1
"""The thread leaves Ray's wait so long before an alarm, for Ray may lose what the alarm's handler raises
(findings/ray-wait-loses-an-alarm.sh)."""


def can_release() -> bool:
    """Whether this thread runs a task. Drivers hold no CPU, and Ray takes none back from actors or other threads."""
    return (
        is_worker()
        and threading.current_thread() is threading.main_thread()
        and _state.source is None  # else this is a signal handler that interrupts a wait
        and runtime_context().get_actor_id() is None
    )


def release_until(source: object, is_ready: Callable[[], bool], until_s: float, servers: Sequence[Any]) -> None:
    """Gives the CPU back until `is_ready()`, or until `until_s` on the monotonic clock. Returns earlier if none of
    `servers`, which are actor handles, holds a call. Only for a thread that `can_release`.

    The thread that makes `is_ready` true then calls `wake(source)`. A future as the source does that by itself.
    """
    if isinstance(source, Future) and source not in _state.waking:
        _state.waking.add(source)
        source.add_done_callback(wake)
    while not is_ready() and time.monotonic() < until_s and (gate := _state.new_gate(servers)) is not None:
        alarm_s = _alarm_due_s()
        try:
            _state.gate, _state.source = gate, source
            # From here on, no `wake` is missed.
            if not is_ready() and not _wait([gate, _state.anchor], min(until_s, alarm_s - ALARM_MARGIN_S)):
                time.sleep(min(ALARM_MARGIN_S, max(0.0, until_s - time.monotonic())))
        finally:
            _state.gate = _state.source = None
            _cancel(gate)


def wake(source: object) -> None:
    """Wakes the task if it waits for `source`. Any thread may call this; it does not block."""
    if _state.source is source and (gate := _state.gate) is not None:
        _cancel(gate)


def _alarm_due_s() -> float:
    """Returns when this process's alarm goes off, on the monotonic clock. A timer that repeats does not count."""
    left_s, interval_s = signal.getitimer(signal.ITIMER_REAL)
    return time.monotonic() + left_s if left_s and not interval_s else math.inf


def _cancel(gate: Any) -> None:
    with contextlib.suppress(RayError):
        ray.cancel(gate, recursive=False)


def _wait(refs: list[Any], until_s: float) -> list[Any]:
    """Returns a list with the first reference that is ready, or an empty one at `until_s`."""
    try:
        return list(ray.wait(refs, timeout=max(0.0, until_s - time.monotonic()))[0])
    except SystemError as wrapper:  # findings/ray-wait-defers-an-alarm.sh
        raise wrapper.__cause__ or wrapper from None


class _State:
    """The wait of this process's main thread, which alone writes these fields."""

    def __init__(self) -> None:
        self.source: object = None
        self.gate: Any = None
        self.anchor: Any = None
        self.waking: Final[WeakSet[Future[Any]]] = WeakSet()
        """Futures that will call `wake`."""
        self._server: Any = None
        self._server_number = random.SystemRandom().randrange(1_000)  # spreads the processes over the servers
        self._next_anchor_s = 0.0

    def new_gate(self, servers: Sequence[Any]) -> Any:
        """Returns a call that waits for the anchor, which is renewed at the next server if it has ended; or None."""
        if self.anchor is None or _wait([self.anchor], 0.0):
            self.anchor = None
            if not servers or time.monotonic() < self._next_anchor_s:
                return None
            self._next_anchor_s = time.monotonic() + ANCHOR_PAUSE_S
            self._server_number += 1
            self._server = servers[self._server_number % len(servers)]
            self.anchor = begin(self._server, "hold", HOLD_S)
        return None if self.anchor is None else begin(self._server, "hold", self.anchor)


_state: Final = _State()
