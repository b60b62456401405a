"""Warns of work that a crash would lose: a long call without a commit, and a task or thread that nothing restarts.

One thread for each process checks the durable objects from time to time, so that a call need not start a timer.

The thread also invokes `ActorCall.warn_if_slow` of each running call that has one. The delivery of a message uses that
to warn when its method keeps other calls waiting (messages/delivery.py).

A host may have thousands of idle entities, so the thread checks only the objects in the set `_DUE`. An object may get
new work just as the thread finds it idle. The order of these steps ensures that the work is checked, without a lock:

- The object first records the work, as in `LiveObject.running`, and then adds itself to the set (`on_activity`).
- The thread first removes the object from the set, and then checks it. If it finds work, it adds the object again.

If the object adds itself after the removal, the next round checks it. Otherwise the work was recorded before the
removal, and this round finds it.

The warnings come once for each method and process. A long call causes none if its method is a generator, or has
`kv.once` or `kv.exclusive`. A task or thread causes none if the class has `__setstate__`, because that method may
restart it.
"""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections.abc import Hashable, Iterable
from functools import partial
from typing import Final

from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.process.advice import RESTART_THE_WORK, RESUME_A_LOOP, warn_once
from raft_actors.addons.durable_actors.scheduling.actor_call import ActorCall
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter
from raft_actors.common.process import start_daemon

LONG_S: Final = 10.0
"""Seconds after which a call or its background work is worth a warning."""
CHECK_EVERY_S: Final = 0.5


class _Stopwatches[K: Hashable]:
    """Measures for how long each key has been present without a break."""

    def __init__(self) -> None:
        self.since_s: dict[K, float] = {}

    def overdue(self, present: Iterable[K], now_s: float) -> list[K]:
        """Returns the keys that have been present at every check for `LONG_S`, and starts their time again."""
        self.since_s = {key: self.since_s.get(key, now_s) for key in present}
        overdue = [key for key, since_s in self.since_s.items() if now_s - since_s >= LONG_S]
        for key in overdue:
            self.since_s[key] = now_s
        return overdue


class _Watch:
    """The stopwatches of one durable object, which the watchdog's thread keeps between its checks."""

    def __init__(self) -> None:
        self._calls: _Stopwatches[tuple[ActorCall, int]] = _Stopwatches()
        """The running calls. The key includes the call's number of checkpoints, so each checkpoint starts the call's
        time again."""
        self._starters: _Stopwatches[ActorCall] = _Stopwatches()
        """The calls that have ended, and whose tasks or threads still run."""

    def check(self, live: LiveObject, now_s: float) -> bool:
        """Returns whether the object has work that needs another check."""
        # Read the calls before the background work. If a call starts a task and ends meanwhile, one of them is seen.
        running = live.running.copy()
        for call in running:
            warn_if_slow = call.warn_if_slow
            if warn_if_slow is not None:
                warn_if_slow(now_s)
        self._check_long_calls(live, running, now_s)
        self._check_background_work(live, now_s)
        return bool(running or self._starters.since_s)

    def _check_long_calls(self, live: LiveObject, running: set[ActorCall], now_s: float) -> None:
        """Warns of the calls that have run for `LONG_S` since their beginning or their last checkpoint."""
        timed = [(call, call.checkpoint_count) for call in running if _could_commit_sooner(call)]
        suspended = []
        for call, _ in self._calls.overdue(timed, now_s):
            if call.method is not None and call.method.may_suspend:
                suspended.append(call)
            else:
                _warn_of_long_call(call)
        # An async call may be merely waiting. Only a dirty check can tell, so a timer without a delay runs one on the
        # actor's event loop, or in a thread if the actor has no loop.
        if suspended:
            live.timers.run_later(live.scheduler.loop, 0, partial(_warn_if_changed, live, suspended))

    def _check_background_work(self, live: LiveObject, now_s: float) -> None:
        """Warns of the calls whose tasks or threads still run `LONG_S` after the call's end."""
        if hasattr(type(live.actor), "__setstate__"):
            return  # `__setstate__` runs after a crash, so the class may restart its tasks and threads there
        # `starters`: the calls that have started the tasks and threads which use the object now. A call without a
        # `method` is the constructor, a `kv.atomic` block or background work.
        ended = [call for call in live.starters() if call.method is not None and not call.is_open]
        for call in self._starters.overdue(ended, now_s):
            warn_once(
                "%s has started a task or thread that still runs %g s after the call, and that nothing would "
                "restart after a crash: " + RESTART_THE_WORK,
                call.name,
                LONG_S,
            )


def _could_commit_sooner(call: ActorCall) -> bool:
    """Whether the warning's advice applies: the method could be a resumable loop with `kv.atomic` blocks, and is not
    one."""
    return call.method is not None and call.method.can_be_resumable and not call.commits_in_steps


async def _warn_if_changed(live: LiveObject, calls: list[ActorCall], waiter: CallWaiter) -> None:
    """Warns of those long async calls that have unsaved changes. A call that only waits has nothing to lose."""
    if not live.scheduler.mutex.try_acquire("the check for long calls"):
        return  # a call that still runs is overdue again after `LONG_S`
    try:
        # In the middle of a body an attribute may hold what cannot be saved, and a warning must not fail the call.
        # `as_holder` notes that this thread has the mutex, because a `__getstate__` may invoke the actor's methods.
        with live.scheduler.as_holder(), contextlib.suppress(Exception):
            live.queue_deferred()  # first the changes of calls that write-behind has already answered
            live.try_find_changes()  # adds the changes and their authors to `live.unsent`, the next checkpoint
        for call in live.unsent.authors.intersection(calls):
            _warn_of_long_call(call)
    finally:
        live.scheduler.mutex.release()


def _warn_of_long_call(call: ActorCall) -> None:
    warn_once(
        "%s has run for %g s without a commit, and a crash would lose that work. If it is a loop, " + RESUME_A_LOOP,
        call.name,
        LONG_S,
    )


_CHANGED: Final = threading.Condition()
_WATCHES: Final[dict[weakref.ref[LiveObject], _Watch]] = {}
"""The watched objects. The watchdog thread runs while this is not empty, and only that thread removes an entry."""
_DUE: Final[set[weakref.ref[LiveObject]]] = set()
"""The objects for the next round of checks. Any thread adds entries, and only the watchdog thread removes them."""


def watch(live: LiveObject) -> None:
    """Watches the object until it is discarded or freed. lifecycle.py calls this for each object that it builds."""
    with _CHANGED, contextlib.suppress(RuntimeError):  # a process that can start no thread only misses the warnings
        if not _WATCHES:
            start_daemon("kv-durable-watchdog", _run)
        reference = weakref.ref(live, _DUE.add)  # a freed object is due too, so that the thread forgets it
        _WATCHES[reference] = _Watch()
        live.on_activity = partial(_DUE.add, reference)
        live.on_activity()  # a call may have begun already


def check_now() -> None:
    """Wakes the thread, so that it ends at once if all objects are discarded. Called when a test's store ends."""
    with _CHANGED:
        _CHANGED.notify()


def _run() -> None:
    with _CHANGED:
        while _check_due():
            _CHANGED.wait(CHECK_EVERY_S)


def _check_due() -> bool:
    """Checks the due objects, and forgets those that are discarded or freed. Returns whether any object is watched."""
    due = [_DUE.pop() for _ in range(len(_DUE))]
    for reference in due:
        live = reference()
        if live is None or live.is_discarded:
            _WATCHES.pop(reference, None)  # the last steps of a discarded object make it due again
        elif _WATCHES[reference].check(live, time.monotonic()):
            _DUE.add(reference)
    return bool(_WATCHES)
