"""Decides whether a restart cancels a task or a `threading.Timer` that `__init__` has put into an attribute.

Suppose that `__init__` sets `self.task = create_task(...)`, and a method later sets `self.task = None`. An attribute
that holds a task of `__init__` is not saved (resources.py), but this one now holds None, and is saved. After a restart,
`__init__` creates the task again. The saved None does not say whether the task should run, since two cases lead to it:

    self.task.cancel(); self.task = None  # the actor has stopped the task, and a restart must not bring it back
    await self.task; self.task = None     # the task has filled a transient attribute, which a restart must fill again

So the actor notes each `cancel()`, and saves the *place* of each cancelled task, such as "task" or "tasks[1]", in a
pseudo-attribute: an extra name (`CANCELLED`) among the saved attributes, which the user's object does not have. A
restart cancels only the tasks in those places. Here, "task" includes the timers.
"""

from __future__ import annotations

import re
import sys
import threading
from collections.abc import Container, Iterator, Mapping
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.kv.durable_actors.layout import CANCELLED
from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.state.objects.kinds import TypeKind, kind_of

_ASYNCIO: Final = ("asyncio.tasks", "asyncio.taskgroups", "asyncio.timeouts")
"""These modules cancel a task after a timeout or a failure, which does not mean that the actor wants it stopped."""
_NUMBERED_NAME: Final = re.compile(r"(Task|Thread)-(\d+)")


def can_be_cancelled(value: Any) -> bool:
    return kind_of(value) is TypeKind.TASK or isinstance(value, threading.Timer)


class _WatchedTask:
    """Replaces one task's `cancel` method, to note whether the actor itself has asked for the cancellation. The task
    does not show who has cancelled it, and a timer does not even show whether it has fired or was cancelled."""

    def __init__(self, task: Any) -> None:
        self._task, task.cancel = task, self.cancel
        self._is_timer = isinstance(task, threading.Timer)
        self._has_request = False
        """Whether the actor has called `cancel` while the task was unfinished."""
        self._stays_cancelled = False
        """Whether `cancel_again` was called."""
        self._passed_on: set[tuple[int, int]] = set()
        """The cancellations that `_is_passed_on` has seen: each awaiting task's `id()`, and its `cancelling()`
        count."""

    def cancel(self, *args: Any, **kwargs: Any) -> Any:
        has_ended = self._task.finished.is_set() if self._is_timer else self._task.done()
        if not (has_ended or self._is_passed_on() or cpython.module_that_cancels() in _ASYNCIO):
            self._has_request = True
        return type(self._task).cancel(self._task, *args, **kwargs)

    def _is_passed_on(self) -> bool:
        """Whether the present `cancel()` was meant for another task, the waiter, which awaits this task.

        For example, a method runs `await self.task`, and its caller cancels the call. asyncio passes the cancellation
        on to `self.task`, although the actor does not want that task stopped. There is one exception: if the waiter is
        a task of `__init__` too, and the actor has cancelled it, then both tasks count as cancelled by the actor."""
        requests = {
            (id(waiter), waiter.cancelling())
            for waiter in ([] if self._is_timer else cpython.cancelled_waiters(self._task))
            if not (
                isinstance(watched := getattr(waiter.cancel, "__self__", None), _WatchedTask) and watched._has_request
            )
        }
        is_new = not requests <= self._passed_on  # a waiter passes each request on once, and then keeps waiting
        self._passed_on |= requests
        return is_new

    def cancel_again(self) -> None:
        """Repeats an earlier process's cancellation, which stays saved even if the task has already ended."""
        self._stays_cancelled = True
        self.cancel()

    @property
    def is_cancelled(self) -> bool:
        # The timeout of a library, such as anyio, cancels the task too, and then takes its request back.
        return self._stays_cancelled or (self._has_request and bool(self._is_timer or self._task.cancelling()))


class InitTasks:
    """Watches the tasks of one run of `__init__`, and saves and restores their cancellations."""

    def __init__(self, class_name: str, resources: Mapping[str, Any]) -> None:
        """`resources`: the attributes that `__init__` has filled only with tasks, threads and the like
        (resources.py)."""
        self._class_name = class_name
        self._places: dict[str, dict[str, list[_WatchedTask]]] = {}
        """The tasks by attribute and place. A place has one task, unless a set holds several tasks of one name."""
        watched: dict[int, _WatchedTask] = {}  # two attributes may hold the same task
        for name, value in resources.items():
            for place, task in _places_in(name, value):
                if can_be_cancelled(task):
                    watched[id(task)] = watched.get(id(task)) or _WatchedTask(task)
                    self._places.setdefault(name, {}).setdefault(place, []).append(watched[id(task)])

    def with_cancellations(self, saved: dict[str, Any]) -> dict[str, Any]:
        """Returns the attributes to save, with the pseudo-attribute if it would list any place."""
        if not self._places:
            return saved
        cancelled = [
            place
            for name in self._places
            if name in saved
            for place, tasks in self._places[name].items()
            if all(task.is_cancelled for task in tasks)
        ]
        # A dirty check is quicker if an unchanged string is the same object as before.
        return saved | {CANCELLED: sys.intern("\n".join(cancelled))} if cancelled else saved

    def restore_cancellations(self, saved: Container[str], cancelled: str) -> None:
        """Cancels the tasks that an earlier process has cancelled, and logs what happens to each task whose attribute
        is among the `saved` ones. `cancelled`: the stored value of the pseudo-attribute."""
        listed = set(cancelled.split("\n"))
        for name, places in self._places.items():
            if name not in saved:
                continue
            subject = f"{self._class_name}.{name}"
            if stopped := [place for place in places if place in listed]:
                for task in (task for place in stopped for task in places[place]):
                    task.cancel_again()
                warn_once(
                    "%s is saved, and the actor had cancelled the task or timer that __init__ puts in %.200s, so this "
                    "start has cancelled that work again. If the work should run at every start, list the attribute "
                    "in transient=",
                    subject,
                    ", ".join(stopped),
                )
            if running := [place for place in places if place not in listed]:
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


def _places_in(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yields each resource of an attribute, with a place that is the same in every run of `__init__`."""
    if type(value) in (list, tuple, dict):
        for key, each in value.copy().items() if type(value) is dict else enumerate(value):
            yield f"{name}[{key!r}]", each
    elif type(value) in (set, frozenset):
        # A set's order differs between processes. So a task's place is its name. A default name, such as
        # "Task-7", differs too, but its number grows in the order of creation. Such a task's place is its rank.
        tasks = filter(can_be_cancelled, list(value))
        names = {each: each.name if isinstance(each, threading.Timer) else each.get_name() for each in tasks}
        numbered = sorted((x[1], int(x[2]), x[0]) for x in map(_NUMBERED_NAME.fullmatch, names.values()) if x)
        ranks = {text: rank for rank, (_, _, text) in enumerate(numbered)}
        for each, text in names.items():
            yield f"{name}[{ranks.get(text, text)!r}]", each
    else:
        yield name, value
