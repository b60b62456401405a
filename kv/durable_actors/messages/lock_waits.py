"""Cancels a message's method if it waits for an `asyncio.Lock` that cannot be released while the message runs.

Suppose that the call `say` holds `self.lock` across an `await`, and the timer `remind` takes that lock. A message runs
alone, so `say` could never continue, and the object would hang. `LockWaits` finds that wait, and cancels `remind`.

A lock does not know its holder, so a timer of the event loop inspects the suspended coroutines. If it misses a wait,
the watchdog still names the message (calls/watchdog.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextvars import Context
from typing import Any, Final, TypeVar

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.commit.live import LiveObject

T = TypeVar("T")

FIRST_CHECK_S: Final = 0.002
CHECK_EVERY_S_MAX: Final = 0.25


class LockWaits:
    """Watches the task in which the method of one message runs. Only the event loop uses it."""

    def __init__(self, live: LiveObject) -> None:
        """Create it before the method begins."""
        self._live, self._call = live, live.scheduler.call
        self.has_cancelled = False
        # No other code of the object runs during the message. So a saved lock that is held now is not the method's.
        saved = live.codec.primitives.followed()
        self._held_before = [each for each in saved if isinstance(each, asyncio.Lock) and each.locked()]
        self._timer: asyncio.TimerHandle | None = None

    async def watch(self, task: asyncio.Task[T]) -> T:
        """Returns the task's result."""
        if self._held_before or self._live.scheduler.coroutines_stopped_by(self._call):
            self._check_later(task, FIRST_CHECK_S)
        try:
            return await task
        finally:
            if self._timer is not None:
                self._timer.cancel()

    def _check_later(self, task: asyncio.Task[Any], delay_s: float) -> None:
        self._timer = task.get_loop().call_later(delay_s, self._check, task, delay_s, context=Context())

    def _check(self, task: asyncio.Task[Any], delay_s: float) -> None:
        own = self._live.scheduler.tasks_of(self._call)
        locks = {each: lock for each, coroutine in own.items() if (lock := cpython.awaited_lock(coroutine)) is not None}
        blocked = {lock for lock in set(locks.values()) if self._is_blocked(lock, own.values())}
        stuck = {each for each, lock in locks.items() if lock in blocked}
        for each in _path_to(task, stuck, set(own)) if stuck else ():
            self.has_cancelled = True
            each.cancel()  # not all ways of waiting pass a cancellation on, and the next run repeats the work
        self._check_later(task, min(2 * delay_s, CHECK_EVERY_S_MAX))

    def _is_blocked(self, lock: asyncio.Lock, own: Iterable[Any]) -> bool:
        """Whether code that the message has stopped holds the lock, or is ahead in the lock's queue. `own`: the
        coroutines of the message."""
        stopped = self._live.scheduler.coroutines_stopped_by(self._call)
        if cpython.count_with_blocks(stopped)[id(lock)] or any(cpython.awaited_lock(x) is lock for x in stopped):
            return True
        # What remains is a lock that was taken with `acquire()`, which leaves no trace of its holder.
        may_be_held = lock in self._held_before or (
            any(map(cpython.is_past_acquire, stopped)) and not any(map(cpython.is_past_acquire, own))
        )
        running = (each.get_coro() for each in asyncio.all_tasks())  # a neighbour may share the lock, and release it
        return may_be_held and lock.locked() and not cpython.count_with_blocks(running)[id(lock)]


def _path_to(task: asyncio.Task[Any], stuck: set[Any], others: set[Any]) -> set[Any]:
    """Returns `task` and those `others` through which it waits for a `stuck` one; nothing if it does not. A task that
    the method has only started may wait until the message has ended."""
    if task in stuck:
        return {task}
    awaited = {each for each in others if each is not task and cpython.waits_for(task, each)}
    rest = others - awaited - {task}
    path = {each for child in awaited for each in _path_to(child, stuck, rest)}
    return path and {task, *path}
