"""Cancels a message's method if it waits for an `asyncio.Lock` that cannot be released while the message runs.

Suppose that the call `say` holds `self.lock` across an `await`, and the timer `remind` takes that lock. A message runs
alone, so `say` could never continue, and the object would hang. `LockWaits` finds that wait, and cancels `remind`.

A lock does not know its holder, so a timer of the event loop inspects the suspended coroutines. If it misses a wait,
the watchdog still names the message (watchdog.py).
"""

from __future__ import annotations

import asyncio
from contextvars import Context
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.state.attributes import all_attributes

FIRST_CHECK_S: Final = 0.002
CHECK_EVERY_S_MAX: Final = 0.25


class LockWaits:
    """A `with` block around the method of one message. Only the event loop uses it."""

    def __init__(self, live: LiveObject) -> None:
        self._live, self._call = live, live.scheduler.call
        self.has_cancelled = False
        self._cancel_count = 0
        self._timer: asyncio.TimerHandle | None = None

    def __enter__(self) -> None:
        if not self._live.scheduler.coroutines_stopped_by(self._call):
            return
        task = asyncio.current_task()
        assert task is not None
        self._task = task
        # `async with` shows in a coroutine, and `acquire()` does not. But a lock of the object that is held before the
        # method begins is not the method's.
        known = (*all_attributes(self._live.actor).values(), *self._live.codec.primitives.followed())
        self._held_before = [each for each in known if issubclass(type(each), asyncio.Lock) and each.locked()]
        self._check_later(FIRST_CHECK_S)

    def __exit__(self, *_: object) -> None:
        if self._timer is not None:
            self._timer.cancel()
        for _count in range(self._cancel_count):  # whatever cancellation remains has come from outside
            self._task.uncancel()

    def _check_later(self, delay_s: float) -> None:
        self._timer = self._task.get_loop().call_later(delay_s, self._check, delay_s, context=Context())

    def _check(self, delay_s: float) -> None:
        own = self._live.scheduler.tasks_of(self._call)
        if stuck := self._stuck_tasks(self._task, own, set()):
            self.has_cancelled = True
            self._cancel_count += 1
            for task in stuck:  # not all ways of waiting pass a cancellation on, and the next run repeats the work
                task.cancel()
        self._check_later(min(2 * delay_s, CHECK_EVERY_S_MAX))

    def _stuck_tasks(self, task: asyncio.Task[Any], own: dict[asyncio.Task[Any], Any], seen: set[Any]) -> set[Any]:
        """Returns this task and those through which it waits for a blocked lock; none if it waits for no such lock. A
        task that the method has only started may wait until the message has ended."""
        seen.add(task)
        if (lock := cpython.awaited_lock(own[task])) is not None:
            return {task} if self._is_blocked(lock) else set()
        awaited = (cpython.awaited_tasks(task, own[task]) & own.keys()) - seen
        stuck = {each for child in awaited for each in self._stuck_tasks(child, own, seen)}
        return stuck and {task, *stuck}

    def _is_blocked(self, lock: asyncio.Lock) -> bool:
        """Whether code that the message has stopped holds the lock, or is ahead in the lock's queue."""
        stopped = self._live.scheduler.coroutines_stopped_by(self._call)
        if cpython.count_with_blocks(stopped)[id(lock)] or any(cpython.awaited_lock(x) is lock for x in stopped):
            return True
        is_held_by_running_code = cpython.count_with_blocks(self._live.scheduler.coroutines())[id(lock)]
        return lock in self._held_before and lock.locked() and not is_held_by_running_code
