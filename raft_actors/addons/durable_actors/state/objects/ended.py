"""Pickles threads, tasks and the futures of executors as ended, because nothing runs them after a restart.

For example, a method stores a running thread in `job.thread`, and the actor crashes. After the restart,
`job.thread.is_alive()` is False and `join` returns at once, so the user's code can start the work again. The functions
that build such objects in a load are in durable_actors/stored_names.py.

reductions.py calls the reducers of this file. Each returns what a `__reduce__` method would.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import threading
import weakref
from collections.abc import Callable
from typing import Any

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.state.objects.unsaveable import Unsaveable
from raft_actors.addons.durable_actors.stored_names import EndedTask, cancelled_future, ended_thread


def reduce_thread(thread: threading.Thread) -> tuple[Any, ...]:
    """Saves a thread as ended, with the attributes that a subclass has added, such as a result."""
    return ended_thread, (type(thread), thread.name, thread.daemon), cpython.added_attributes(thread)


def reduce_future(future: concurrent.futures.Future[Any]) -> Any:
    """Saves a future as cancelled, unless it is done."""
    if future.done():
        return NotImplemented  # pickle's ordinary rules apply
    return cancelled_future, ()


class TaskReducer:
    """Pickles asyncio tasks. A finished task keeps its result or exception, if that can be saved. Any other task comes
    back as cancelled."""

    def __init__(self, try_to_save: Callable[[Any], object]) -> None:
        """`try_to_save`: raises `Unsaveable` if its argument cannot be saved."""
        self._try_to_save = try_to_save
        self._is_saveable: weakref.WeakKeyDictionary[Any, bool] = weakref.WeakKeyDictionary()
        """For each finished task, whether its result or exception can be saved. Each task is tried only once."""

    def reduce(self, task: asyncio.Task[Any]) -> tuple[Any, ...]:
        # The pair (result, exception), or () for a task that comes back as cancelled.
        ending = cpython.result_and_exception(task) if task.done() and not task.cancelled() else ()
        if ending and task not in self._is_saveable:
            self._is_saveable[task] = True  # set before the try, or a result that refers to the task recurses
            try:
                self._try_to_save(ending)
            except Unsaveable:
                self._is_saveable[task] = False
        if not self._is_saveable.get(task):
            ending = ()
        return EndedTask, (task.get_name(),), ending
