"""Releases a Ray task's CPU while the task waits for the store, as `ray.get` does.

Ray releases a task's CPU only while the task's main thread is inside `ray.get` or `ray.wait`. Ray has no call with
which another thread could make an object reference ready. So the main thread waits in `ray.wait` for two calls to a
server, although the server plays no part in waking the thread:

- The *anchor* is a call that the server answers after `HOLD_S`, or never if the server is frozen. All waits share it.
- The *gate* is a call that takes the anchor as its argument, so Ray keeps the gate queued in this process. Another
  thread wakes the main thread by cancelling the gate, which Ray does locally in less than a millisecond.

So a wait goes like this. The main thread begins a gate, and enters `ray.wait`, where Ray releases the CPU. The store's
answer arrives in another thread, which calls `wake` and so cancels the gate. A cancelled call counts as ready, and
`ray.wait` returns. If the anchor ends first, the main thread begins a new anchor and a new gate.

A waiting process thus sends one call to one server every `HOLD_S`. If no server accepts the anchor, the task keeps its
CPU. That happens while no server process exists, and once every server holds the anchors of 1,024 tasks.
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
"""Seconds until a server answers an anchor. Ray keeps an idle worker process until its calls have finished, so the
worker may stay alive this much longer."""
ANCHOR_PAUSE_S: Final = 0.2
"""Minimum seconds between two anchors. A server that is restarting, or has too many anchors, ends an anchor at once."""
ALARM_MARGIN_S: Final = 0.1
"""The thread leaves `ray.wait` this many seconds before an alarm signal is due, because Ray 2.61 may lose an exception
that the signal's handler raises."""


def can_release() -> bool:
    """Whether this is a task's main thread. Drivers hold no CPU, and Ray releases none for actors or other threads."""
    if _state.is_actor or not is_worker() or threading.current_thread() is not threading.main_thread():
        return False
    # With a source, this is a signal handler that interrupts a task's wait. Asking Ray is slow, and an actor stays one.
    _state.is_actor = _state.source is None and runtime_context().get_actor_id() is not None
    return _state.source is None and not _state.is_actor


def release_until(source: object, is_ready: Callable[[], bool], until_s: float, servers: Sequence[Any]) -> None:
    """Releases the CPU until `is_ready()` is true, or until `until_s` on the monotonic clock.

    Returns earlier if none of `servers`, which are actor handles, accepts an anchor. Call this only if `can_release()`.

    The thread that makes `is_ready` true must then call `wake(source)`. If `source` is a future, that is automatic.
    """
    if isinstance(source, Future) and source not in _state.waking:
        _state.waking.add(source)
        source.add_done_callback(wake)
    while not is_ready() and time.monotonic() < until_s and (gate := _state.new_gate(servers)) is not None:
        alarm_s = _alarm_due_s()
        try:
            _state.gate, _state.source = gate, source
            # From here on, no `wake` is missed.
            leave_s = min(until_s, alarm_s - ALARM_MARGIN_S)
            if not is_ready() and not _wait([gate, _state.anchor], leave_s):
                # The time is up, or an alarm is about to go off: let the alarm arrive outside `ray.wait`.
                time.sleep(min(ALARM_MARGIN_S, max(0.0, until_s - time.monotonic())))
        finally:
            _state.gate = _state.source = None
            _cancel(gate)


def wake(source: object) -> None:
    """Wakes the task if it waits for `source`. Any thread may call this; it does not block."""
    if _state.source is source and (gate := _state.gate) is not None:
        _cancel(gate)


def _alarm_due_s() -> float:
    """Returns when this process's alarm goes off, on the monotonic clock. A repeating timer is ignored."""
    left_s, interval_s = signal.getitimer(signal.ITIMER_REAL)
    return time.monotonic() + left_s if left_s and not interval_s else math.inf


def _cancel(gate: Any) -> None:
    with contextlib.suppress(RayError):
        ray.cancel(gate, recursive=False)


def _wait(refs: list[Any], until_s: float) -> list[Any]:
    """Returns a list with the first reference that is ready, or an empty one at `until_s`."""
    try:
        return list(ray.wait(refs, timeout=max(0.0, until_s - time.monotonic()))[0])
    except SystemError as wrapper:  # Ray 2.61 wraps what a signal handler has raised during the wait
        raise wrapper.__cause__ or wrapper from None


class _State:
    """The state of the main thread's current wait. Only the main thread writes these fields."""

    def __init__(self) -> None:
        self.is_actor = False
        self.source: object = None
        """What the main thread waits for, as given to `release_until`; None while it does not wait."""
        self.gate: Any = None
        self.anchor: Any = None
        """The `ObjectRef` of the latest anchor, which later waits reuse. `gate` is that of the current wait's gate."""
        self.waking: Final[WeakSet[Future[Any]]] = WeakSet()
        """Futures that will call `wake`."""
        self._server: Any = None
        self._server_number = random.SystemRandom().randrange(1_000)  # spreads the processes over the servers
        self._next_anchor_s = 0.0

    def new_gate(self, servers: Sequence[Any]) -> Any:
        """Returns a new gate, or None if there is no anchor. If the anchor has ended, first asks the next server."""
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
