"""Cancels a message's method if it waits for an `asyncio.Lock` that cannot be released while the message runs.

Suppose that the call `say` holds `self.lock` across an `await`, and the timer `remind` takes that lock. A message's
method keeps the actor's mutex across its awaits. So `say` could never continue and release the lock, and the object
would hang. `LockWaits` finds that wait, and cancels `remind`. If `remind` has changed nothing yet, the message runs
again later (delivery.py).

In this file, a *stopped* coroutine is one like `say`: it cannot continue until the message has ended.

An `asyncio.Lock` does not record its holder, so the holder has to be inferred:

1. Before the method begins, note which locks in the object's attributes are held. Large attributes are left out.
2. While the method runs, a periodic callback of the event loop finds the lock for which it waits (cpython.py).
3. `_is_deadlock` decides whether that wait can end. It tries the certain signs first, and guesses only without any.

If these steps miss a deadlock, blocked_calls.py still warns when other calls wait for the message.

The method is cancelled even if its wait has a timeout, and never runs if the lock is never free. A lock in an attribute
may be taken in any way. Other locks need `async with`, and so does a lock for which the message's own tasks or several
entities compete. A wait for a transient lock that a finished call has left acquired never ends.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterable, Iterator
from contextvars import Context
from typing import Final, TypeAlias

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.state.objects.parts import reachable
from raft_actors.addons.durable_actors.state.warnings.differences import decides_its_pickle
from raft_actors.addons.durable_actors.store import attributes_of

Task: TypeAlias = asyncio.Task[object]

FIRST_CHECK_S: Final = 0.002
CHECK_EVERY_S_MAX: Final = 0.25
EARLY_SEARCH_OBJECTS_MAX: Final = 100
"""How many objects of one attribute are searched for locks before a message's method begins."""
LATE_SEARCH_OBJECTS_MAX: Final = 1_000_000
"""How many objects of the larger attributes are searched for a lock at which the method waits."""


class LockWaits:
    """Watches the task in which the method of one message runs. Only the event loop uses it."""

    def __init__(self, live: LiveObject) -> None:
        """Create it before the method begins."""
        self.has_cancelled = False
        """Whether the method was cancelled here. delivery.py reads this, to let the message keep its place in line."""
        self._live = live
        self._call = live.scheduler.call
        self._timer: asyncio.TimerHandle | None = None
        self._was_held_at_start: dict[asyncio.Lock, bool] = {}
        """For each lock that was found in the attributes: whether it was held before the method began."""
        self._large_attributes: list[object] = []
        """The values that are too large to search for locks before every message, such as a model."""
        self._late_searches: dict[asyncio.Lock, bool] = {}
        """The answers of `_is_in_large_attribute`."""

        for primitive in live.codec.primitives.followed():  # the saved locks, which the dirty checks have found
            if isinstance(primitive, asyncio.Lock):
                self._was_held_at_start[primitive] = primitive.locked()
        if self._stopped_coroutines():
            for value in _attributes_not_fully_saved(live):
                self._note_locks_in(value)

    def _stopped_coroutines(self) -> list[object]:
        return self._live.scheduler.coroutines_stopped_by(self._call)

    def _note_locks_in(self, value: object) -> None:
        """Notes for each lock inside this attribute whether it is held, and gives up if the attribute is large."""
        for count, inner in enumerate(reachable([value], self._live.actor)):
            if count >= EARLY_SEARCH_OBJECTS_MAX or _item_count(inner) > EARLY_SEARCH_OBJECTS_MAX:
                self._large_attributes.append(value)
                return
            if issubclass(type(inner), asyncio.Lock):  # `isinstance` would run the code of a lazy proxy
                self._was_held_at_start[inner] = inner.locked()

    async def watch[T](self, task: asyncio.Task[T]) -> T:
        """Returns the task's result. Checks for a deadlock meanwhile, unless no other code of the object can hold a
        lock."""
        if any(self._was_held_at_start.values()) or self._stopped_coroutines():
            self._check_later(task, FIRST_CHECK_S)
        try:
            return await task
        finally:
            if self._timer is not None:
                self._timer.cancel()

    def _check_later(self, task: Task, delay_s: float) -> None:
        self._timer = task.get_loop().call_later(delay_s, self._check, task, delay_s, context=Context())

    def _check(self, method_task: Task, delay_s: float) -> None:
        """Cancels the method if it waits for a lock that cannot be released, directly or through tasks that it has
        started. Then schedules the next check."""
        coroutine_by_task = self._live.scheduler.tasks_of(self._call)
        waiters_by_lock: dict[asyncio.Lock, list[Task]] = {}
        for task, coroutine in coroutine_by_task.items():
            lock = cpython.awaited_lock(coroutine)
            if lock is not None:
                waiters_by_lock.setdefault(lock, []).append(task)

        stuck: set[Task] = set()
        for lock, waiters in waiters_by_lock.items():
            if self._is_deadlock(lock, coroutine_by_task.values()):
                stuck.update(waiters)

        if stuck:
            # Cancel every task on the path, because some waits, such as `asyncio.wait`, do not pass a cancellation on.
            # A task that survived would do its work a second time when the message runs again.
            for task in _path_to(method_task, stuck, set(coroutine_by_task)):
                self.has_cancelled = True
                task.cancel()
        self._check_later(method_task, min(2 * delay_s, CHECK_EVERY_S_MAX))

    def _is_deadlock(self, lock: asyncio.Lock, own_coroutines: Iterable[object]) -> bool:
        """Whether the message cannot get this lock before it has ended. `own_coroutines`: those of the message."""
        stopped = self._stopped_coroutines()
        if _is_held_in_with_block(lock, stopped):
            return True  # the holder is stopped, like `say`
        if any(cpython.awaited_lock(coroutine) is lock for coroutine in stopped):
            return True  # the lock goes to that earlier waiter first
        was_seen_free = self._was_held_at_start.get(lock) is False  # None: step 1 has not found this lock
        if not lock.locked() or was_seen_free:
            return False  # whoever takes the lock during the message is not stopped
        if _is_held_in_with_block(lock, [task.get_coro() for task in asyncio.all_tasks()]):
            return False  # the holder keeps running: for example, another entity that shares the lock
        if lock in self._was_held_at_start:
            return True  # held before the method began and held now, with no sign of a holder that keeps running

        # The lock was not found before the method began, as with a global variable, and `acquire()` leaves no trace of
        # its caller. So guess that the holder is a coroutine whose code stands between an `acquire` and a `release`.
        if any(cpython.is_past_acquire(coroutine) for coroutine in own_coroutines):
            return False
        if any(cpython.is_past_acquire(coroutine) for coroutine in stopped):
            return True
        return self._is_in_large_attribute(lock)  # a needless cancellation is better than a hang

    def _is_in_large_attribute(self, lock: asyncio.Lock) -> bool:
        if lock not in self._late_searches:
            contents = reachable(self._large_attributes, self._live.actor, LATE_SEARCH_OBJECTS_MAX)
            self._late_searches[lock] = any(inner is lock for inner in contents)
        return self._late_searches[lock]


def _attributes_not_fully_saved(live: LiveObject) -> Iterator[object]:
    """Yields the attributes that may hold a lock which no dirty check has seen: the transient ones, and those where a
    `__getstate__` may have left a lock out."""
    saved_names = set(live.saved_names)
    for name, value in attributes_of(live.actor).items():
        if name not in saved_names or type(value) is asyncio.Lock or decides_its_pickle(value):
            yield value


def _item_count(value: object) -> int:
    """Returns the length of a built-in container, or else 0. Runs no `__len__` of the user's."""
    for container in (dict, list, tuple, set, frozenset, deque):
        if issubclass(type(value), container):
            return container.__len__(value)  # type: ignore[arg-type]
    return 0


def _is_held_in_with_block(lock: asyncio.Lock, coroutines: Iterable[object]) -> bool:
    return cpython.count_with_blocks(coroutines)[id(lock)] > 0


def _path_to(task: Task, stuck: set[Task], others: set[Task]) -> set[Task]:
    """Returns the tasks through which `task` waits for a task in `stuck`, including both ends. `others`: the tasks that
    may lie in between.

    The result is empty if `task` waits for no stuck task. A task that the method has started without awaiting it causes
    no deadlock: it gets its lock after the message has ended."""
    if task in stuck:
        return {task}
    candidates = others - {task}
    awaited = {other for other in candidates if cpython.waits_for(task, other)}
    remaining = candidates - awaited
    path: set[Task] = set()
    for child in awaited:
        path |= _path_to(child, stuck, remaining)
    if path:
        path.add(task)
    return path
