"""Shifts the wall clock of this process permanently. Only for the processes of `assert_deterministic`.

Correct code must notice nothing but the other time. So `datetime` stays the same class, and whatever could be pickled
before still can be.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import UTC, date, datetime, tzinfo
from typing import Any

from raft_actors.kv.cpython import set_builtin_attribute


class _TimeFunction:
    """Replaces a function of `time`. Like a built-in function, it is pickled by name, and gets no `self` if it is a
    class attribute."""

    def __init__(self, name: str, function: Callable[..., object]) -> None:
        self.__module__, self.__name__ = "time", name
        self._function = function

    def __call__(self, *arguments: object) -> object:
        return self._function(*arguments)

    def __reduce__(self) -> str:
        return self.__name__


def shift_clock(offset_s: float) -> Callable[[float], None]:
    """Call this before the user's modules are imported, because `from time import time` keeps the function.

    Returns a function that sets the clock to a given time.
    """
    time_ns, gmtime, localtime, ctime = time.time_ns, time.gmtime, time.localtime, time.ctime
    asctime, strftime = time.asctime, time.strftime

    def now_s() -> float:
        return time_ns() / 10**9 + offset_s

    def set_clock(time_s: float) -> None:
        nonlocal offset_s
        offset_s += time_s - now_s()

    functions: dict[str, Callable[..., object]] = {
        "time_ns": lambda: time_ns() + round(offset_s * 10**9),
        "time": now_s,
        "gmtime": lambda seconds=None: gmtime(now_s() if seconds is None else seconds),
        "localtime": lambda seconds=None: localtime(now_s() if seconds is None else seconds),
        "ctime": lambda seconds=None: ctime(now_s() if seconds is None else seconds),
        "asctime": lambda fields=None: asctime(localtime(now_s()) if fields is None else fields),
        "strftime": lambda pattern, fields=None: strftime(pattern, localtime(now_s()) if fields is None else fields),
    }
    for name, function in functions.items():
        setattr(time, name, _TimeFunction(name, function))

    def now(cls: Any, tz: tzinfo | None = None) -> object:
        return cls.fromtimestamp(now_s(), tz)

    def utcnow(cls: Any) -> object:
        return cls.fromtimestamp(now_s(), UTC).replace(tzinfo=None)

    def today(cls: Any) -> object:
        return cls.fromtimestamp(now_s())

    set_builtin_attribute(datetime, "now", classmethod(now))
    set_builtin_attribute(datetime, "utcnow", classmethod(utcnow))
    set_builtin_attribute(date, "today", classmethod(today))
    return set_clock
