"""Replaces a few of Python's functions while a task has its turn. In every other thread they behave as before."""

from __future__ import annotations

import asyncio
import os
import pkgutil
import threading
import time
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from raft_actors.simulation.threads import this_thread

REPLACED: Final = (
    *((time, clock + unit) for clock in ("time", "monotonic", "perf_counter", "clock_gettime") for unit in ("", "_ns")),
    *((time, "sleep"), (asyncio, "run")),
    *((os, "_exit"), (os, "getpid"), (os, "kill")),
)
"""A `TaskProcess` has a method for each, such as `time_sleep`."""


def _clock_ids(*prefixes: str) -> frozenset[int]:
    return frozenset(number for name, number in vars(time).items() if name.startswith(prefixes))


WALL_CLOCKS: Final = _clock_ids("CLOCK_REALTIME", "CLOCK_TAI")
MONOTONIC_CLOCKS: Final = _clock_ids("CLOCK_MONOTONIC", "CLOCK_BOOTTIME", "CLOCK_UPTIME")
"""The other clocks of `time.clock_gettime` measure CPU time, and stay real."""

_lock: Final = threading.Lock()
_users: Final[set[object]] = set()
"""The processes that have their turn: one at most for each simulation."""

os.register_at_fork(after_in_child=lambda: setattr(this_thread, "task", None))  # the child has to end in `os._exit`


class _Replacement:
    """Like a built-in function, it is pickled by name, and gets no `self` if it is a class attribute."""

    is_simulated: Final = True
    """Tells `due_at` that the clock does not count from the machine's boot."""

    def __init__(self, module: ModuleType, name: str) -> None:
        self.__module__, self.__name__ = module.__name__, name
        self.original: Callable[..., Any] = getattr(module, name)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        task = this_thread.task
        function = self.original if task is None else getattr(task, f"{self.__module__}_{self.__name__}")
        return function(*arguments, **options)

    def __reduce__(self) -> tuple[Any, ...]:
        return pkgutil.resolve_name, (f"{self.__module__}:{self.__name__}",)


def install(user: object) -> None:
    with _lock:
        _users.add(user)
        for module, name in REPLACED:
            if not isinstance(getattr(module, name), _Replacement):
                setattr(module, name, _Replacement(module, name))


def uninstall(user: object) -> None:
    """Does no harm without an `install`, or after half of one."""
    with _lock:
        _users.discard(user)
        for module, name in () if _users else REPLACED:
            if isinstance(function := getattr(module, name), _Replacement):
                setattr(module, name, function.original)
