"""Decides whether a restart cancels a task or a `threading.Timer` that `__init__` has put into an attribute.

Suppose that `__init__` sets `self.task = create_task(...)`, and a method later sets `self.task = None`. An attribute
that holds a task of `__init__` is not saved (resources.py), but this one now holds None, and is saved. After a restart,
`__init__` creates the task again. The saved None does not say whether the task should run, since two cases lead to it:

    self.task.cancel(); self.task = None  # the actor has stopped the task, and a restart must not bring it back
    await self.task; self.task = None     # the task has filled a transient attribute, which a restart must fill again

So the actor notes each `cancel()`, and saves the *place* of each cancelled task, such as "task" or "tasks[1]", in a
pseudo-attribute: an extra name (`CANCELLED`) among the saved attributes, which the user's object does not have. A
restart cancels only the tasks in those places. Here, "task" includes the timers.

Cancelling a `gather` of the task counts as cancelling the task. A timeout does not, and neither does cancelling a call
that awaits the task. Only the very task of `__init__` counts. So a `threading.Timer` that starts its own successor
returns at every restart, and periodic work that must stay stopped needs a timer of `kv.send`.
"""

from __future__ import annotations

import asyncio
import re
import sys
import threading
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any, Final, TypeAlias, TypeGuard

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.layout import CANCELLED
from raft_actors.addons.durable_actors.process.advice import warn_once
from raft_actors.addons.durable_actors.state.objects.kinds import TypeKind, kind_of

Cancellable: TypeAlias = "asyncio.Task[object] | threading.Timer"

_ASYNCIO: Final = ("asyncio.tasks", "asyncio.taskgroups", "asyncio.timeouts")
"""These modules cancel a task after a timeout or a failure, which does not mean that the actor wants it stopped."""
_DEFAULT_NAME: Final = re.compile(r"(Task|Thread)-\d+")


def can_be_cancelled(value: object) -> TypeGuard[Cancellable]:
    return kind_of(value) is TypeKind.TASK or isinstance(value, threading.Timer)


class _WatchedTimer:
    """Replaces a timer's `cancel` method, because a finished timer does not show whether it fired or was cancelled."""

    def __init__(self, timer: threading.Timer) -> None:
        self._timer = timer
        self.is_cancelled = False
        timer.cancel = self._cancel  # type: ignore[method-assign]

    def _cancel(self, *args: Any, **kwargs: Any) -> None:
        if not self._timer.finished.is_set():
            self.is_cancelled = True
        return type(self._timer).cancel(self._timer, *args, **kwargs)

    def cancel_again(self) -> None:
        """Repeats an earlier process's cancellation, which stays saved even if the timer has already fired."""
        self.is_cancelled = True
        self._cancel()


class _WatchedTask:
    """Replaces a task's `cancel` method, because a task does not show whether the user's code has cancelled it."""

    def __init__(self, task: asyncio.Task[object]) -> None:
        self._task = task
        self._has_user_request = False
        """Whether the user's code has called `cancel` while the task was unfinished."""
        self._was_cancelled_before_restart = False
        self._seen_requests: set[tuple[int, int]] = set()
        """The cancellations that came from a task which awaits this one (`_note_passed_on_requests`): that task's
        `id()`, and its `cancelling()` count at the time."""
        task.cancel = self._cancel  # type: ignore[method-assign]

    @property
    def is_cancelled(self) -> bool:
        if self._was_cancelled_before_restart:
            return True
        # The timeout of a library, such as anyio, looks like the user's request. But the library then takes its request
        # back, which returns the count `cancelling()` to 0.
        return self._has_user_request and self._task.cancelling() > 0

    def cancel_again(self) -> None:
        """Repeats an earlier process's cancellation, which stays saved even if the task has already ended."""
        self._was_cancelled_before_restart = True
        self._cancel()

    def _cancel(self, *args: Any, **kwargs: Any) -> bool:
        if not self._task.done():
            is_passed_on = self._note_passed_on_requests()
            is_from_asyncio = cpython.module_that_cancels() in _ASYNCIO
            if not is_passed_on and not is_from_asyncio:
                self._has_user_request = True
        return type(self._task).cancel(self._task, *args, **kwargs)

    def _note_passed_on_requests(self) -> bool:
        """Returns whether the present `cancel()` was meant for another task, the waiter, which awaits this task.

        For example, a method runs `await self.task`, and its caller cancels the call. asyncio passes the cancellation
        on to `self.task`, although the actor does not want that task stopped."""
        has_new_request = False
        for waiter in cpython.cancelled_waiters(self._task):
            # If the waiter is a task of `__init__` too, its `cancel` is a bound method of its `_WatchedTask`.
            watcher = getattr(waiter.cancel, "__self__", None)
            if isinstance(watcher, _WatchedTask) and watcher._has_user_request:
                continue  # the user has cancelled another task of `__init__`, and so also what that task awaits
            # A waiter passes each request on once, and then keeps waiting. So only a new request explains this call.
            request = (id(waiter), waiter.cancelling())
            if request not in self._seen_requests:
                self._seen_requests.add(request)
                has_new_request = True
        return has_new_request


_Watched: TypeAlias = _WatchedTask | _WatchedTimer


class InitTasks:
    """Watches the tasks of one run of `__init__`, and saves and restores their cancellations."""

    def __init__(self, class_name: str, resources: Mapping[str, object]) -> None:
        """`resources`: the attributes that `__init__` has filled only with tasks, threads and the like."""
        self._class_name = class_name
        self._places: dict[str, dict[str, list[_Watched]]] = {}
        """The tasks by attribute and place. A place has one task, unless a set holds several tasks of one name."""
        watched: dict[int, _Watched] = {}  # by the task's id, because two attributes may hold the same task
        for name, value in resources.items():
            for place, task in _places_in(name, value):
                if not can_be_cancelled(task):
                    continue
                if id(task) not in watched:
                    watched[id(task)] = _WatchedTimer(task) if isinstance(task, threading.Timer) else _WatchedTask(task)
                places = self._places.setdefault(name, {})
                places.setdefault(place, []).append(watched[id(task)])

    def with_cancellations(self, saved: dict[str, object]) -> dict[str, object]:
        """Returns the attributes to save, with the pseudo-attribute if it would list any place. Each dirty check
        calls this (commit/live.py)."""
        cancelled = []
        for name, places in self._places.items():
            if name not in saved:  # the attribute is rebuilt by `__init__`, so its tasks run again at each start
                continue
            for place, tasks in places.items():
                if all(task.is_cancelled for task in tasks):
                    cancelled.append(place)
        if not cancelled:
            return saved
        # Comparing the state is quicker if an unchanged string is the same object as before.
        return saved | {CANCELLED: sys.intern("\n".join(cancelled))}

    def restore_cancellations(self, saved: Container[str], cancelled: str) -> None:
        """Cancels the tasks that an earlier process has cancelled, and logs what happens to each task whose attribute
        is among the `saved` ones. `cancelled`: the stored value of the pseudo-attribute.

        A start calls this when it installs the saved attributes (start/installing.py)."""
        listed = set(cancelled.split("\n"))
        for name, places in self._places.items():
            if name not in saved:
                continue
            subject = f"{self._class_name}.{name}"
            stopped = [place for place in places if place in listed]
            running = [place for place in places if place not in listed]
            for place in stopped:
                for task in places[place]:
                    task.cancel_again()
            if stopped:
                warn_once(
                    "%s is saved, and the actor had cancelled the task or timer that __init__ puts in %.200s, so this "
                    "start has cancelled that work again. If the work should run at every start, list the attribute "
                    "in transient=",
                    subject,
                    ", ".join(stopped),
                )
            if running:
                warn_once(
                    "%s is saved, but the state records no cancellation of the task or timer that __init__ puts in "
                    "%.200s, so that work runs again, while the attribute has its saved value. Cancelling a later task "
                    "or timer in that attribute does not count, and releases up to 2.0.0 recorded no cancellations. If "
                    "methods must wait for the work, list the attribute in transient=. If the work must not run again, "
                    "let it check a saved attribute first. For periodic work, use kv.send(self.method, delay_s=..., "
                    "timer=NAME), which stays stopped after kv.cancel_timer(NAME)",
                    subject,
                    ", ".join(running),
                )


def _places_in(name: str, value: object) -> Iterator[tuple[str, object]]:
    """Yields each resource of an attribute, with a place that is the same in every run of `__init__`."""
    keyed: Iterable[tuple[object, object]]
    if type(value) is dict:
        keyed = value.copy().items()  # a thread may change the dict
    elif type(value) is list or type(value) is tuple:
        keyed = enumerate(value)
    elif type(value) is set or type(value) is frozenset:
        keyed = _with_stable_keys([member for member in list(value) if can_be_cancelled(member)])
    else:
        yield name, value
        return
    for key, resource in keyed:
        yield f"{name}[{key!r}]", resource


def _with_stable_keys(tasks: list[Cancellable]) -> Iterator[tuple[str | int, Cancellable]]:
    """Yields a key for each task of a set, whose order differs between processes.

    The key is the task's name. But a default name differs too: "Task-7" and "Task-8" may be "Task-2" and "Task-3" in
    the next process. Their order of creation stays, so those two tasks get the keys 0 and 1."""
    names = [task.name if isinstance(task, threading.Timer) else task.get_name() for task in tasks]
    default_names = sorted(filter(_DEFAULT_NAME.fullmatch, names), key=_kind_and_number)
    ranks = {name: rank for rank, name in enumerate(default_names)}
    for name, task in zip(names, tasks, strict=True):
        yield ranks.get(name, name), task


def _kind_and_number(default_name: str) -> tuple[str, int]:
    kind, number = default_name.split("-")
    return kind, int(number)
