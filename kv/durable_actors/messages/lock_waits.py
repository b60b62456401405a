"""Cancels a message's method if it waits for an `asyncio.Lock` that cannot be released while the message runs.

Suppose that the call `say` holds `self.lock` across an `await`, and the timer `remind` takes that lock. A message's
method keeps the actor's mutex across its awaits. So `say` could never continue and release the lock, and the object
would hang. `LockWaits` finds that wait, and cancels `remind`. If `remind` has changed nothing yet, the message runs
again later (delivery.py).

An `asyncio.Lock` does not record its holder. So a periodic callback of the event loop inspects the stacks of the
suspended coroutines, with the helpers in kv/cpython.py. If that check misses a deadlock, the watchdog
(calls/watchdog.py) still logs a warning that names the message.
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
        # Note which locks in the saved attributes are held already. The method has not begun, so other code holds them,
        # and that code cannot run until the message has ended.
        saved = live.codec.primitives.followed()
        self._held_before = [each for each in saved if isinstance(each, asyncio.Lock) and each.locked()]
        self._timer: asyncio.TimerHandle | None = None

    async def watch(self, task: asyncio.Task[T]) -> T:
        """Returns the task's result. Checks for a deadlock meanwhile, unless no other code of the object can hold a
        lock."""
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
        """Cancels the method if it waits for a lock that cannot be released, directly or through tasks that it has
        started. Then schedules the next check."""
        # `own` maps the method's task, and each task that the method has started, to that task's coroutine.
        own = self._live.scheduler.tasks_of(self._call)
        locks = {each: lock for each, coroutine in own.items() if (lock := cpython.awaited_lock(coroutine)) is not None}
        blocked = {lock for lock in set(locks.values()) if self._is_blocked(lock, own.values())}
        stuck = {each for each, lock in locks.items() if lock in blocked}
        for each in _path_to(task, stuck, set(own)) if stuck else ():
            self.has_cancelled = True
            # Cancel every task on the path, because some waits, such as `asyncio.wait`, do not pass a cancellation on.
            # A task that survived would do its work a second time when the message runs again.
            each.cancel()
        self._check_later(task, min(2 * delay_s, CHECK_EVERY_S_MAX))

    def _is_blocked(self, lock: asyncio.Lock, own: Iterable[Any]) -> bool:
        """Returns whether the lock's holder, or an earlier waiter for the lock, is a coroutine that cannot continue
        until the message has ended. `own`: the coroutines of the message itself."""
        stopped = self._live.scheduler.coroutines_stopped_by(self._call)
        if cpython.count_with_blocks(stopped)[id(lock)] or any(cpython.awaited_lock(x) is lock for x in stopped):
            return True
        # No stopped coroutine is inside `async with lock`. But one may have called `lock.acquire()`, which leaves no
        # trace of the holder. Assume so if the lock was held before the message began, or if a stopped coroutine is
        # between some `acquire` and its `release`, and none of the message's coroutines is.
        may_be_held = lock in self._held_before or (
            any(map(cpython.is_past_acquire, stopped)) and not any(map(cpython.is_past_acquire, own))
        )
        # Another entity on this event loop may share the lock, and hold it in `async with`. That entity keeps running,
        # and will release the lock.
        running = (each.get_coro() for each in asyncio.all_tasks())
        return may_be_held and lock.locked() and not cpython.count_with_blocks(running)[id(lock)]


def _path_to(task: asyncio.Task[Any], stuck: set[Any], others: set[Any]) -> set[Any]:
    """Returns the tasks through which `task` waits for a task in `stuck`, including both ends. `others`: the tasks that
    may lie in between.

    The result is empty if `task` waits for no stuck task. A task that the method has started without awaiting it causes
    no deadlock: it gets its lock after the message has ended."""
    if task in stuck:
        return {task}
    awaited = {each for each in others if each is not task and cpython.waits_for(task, each)}
    rest = others - awaited - {task}
    path = {each for child in awaited for each in _path_to(child, stuck, rest)}
    return path and {task, *path}
