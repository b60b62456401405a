"""Follows what a scenario and its tasks do to files, through Python's audit events.

A kill lands only while a task waits, so with `batch_writes=False` a task waits before and after each such operation.
An event only names a path. A write to an open file or database has none, so explore/outside.py compares their states.
"""

from __future__ import annotations

import functools
import inspect
import io
import itertools
import os
import stat
import sys
import tempfile
import threading
import traceback
import zlib
from collections import Counter
from collections.abc import Callable, Collection
from contextlib import suppress
from time import time_ns  # the real one, even in a task: it is compared with a file's times
from types import CodeType, FrameType
from typing import Any, Final

from raft_actors.simulation.tasks.variables import FUNCTION_ATTRIBUTES
from raft_actors.simulation.threads import this_thread

PATH_COUNTS: Final = {
    **dict.fromkeys(("open", "os.remove", "os.truncate", "os.mkdir", "os.rmdir", "shutil.rmtree"), 1),
    **dict.fromkeys(("os.rename", "os.link", "os.symlink"), 2),
    "sqlite3.connect": 1,
}
"""The events that may change a file, and how many of their first arguments are paths."""
WRITING: Final = os.O_WRONLY | os.O_RDWR | os.O_CREAT
LOCK_CALLS: Final = {"acquire": 1, "__enter__": 1, "release": -1, "__exit__": -1, "flock": 1, "lockf": 1}
"""How each changes the count of held locks. The end of a file's lock cannot be seen."""
SQLITE_CALLS: Final = frozenset(("execute", "executemany", "executescript", "commit", "rollback", "close", "__exit__"))
SIGNALLERS: Final = ("raft_actors.", "concurrent.futures.")
"""Like `Condition.wait`, these acquire a lock to wait for another thread, and do not release it."""
STEP_S: Final = 1e-5
"""A wait that only lets a kill land."""
READ_BYTES_MAX: Final = 2**20
"""Beyond these, only the time of modification shows a change."""
TICK_NS: Final = 50_000_000
"""Two changes that are closer than this may get the same time of modification."""

_THREADING: Final = vars(threading)
_listeners: Final[dict[object, Any]] = {}


def watch(scope: object, listener: Any) -> Callable[[], object]:
    """Reports to an `OutsideChanges` on the threads whose `note_misuse` is `scope`. Returns what ends this."""
    install_hook()
    _listeners[scope] = listener
    return functools.partial(_listeners.pop, scope)


def state_of(path: str) -> object:
    """Of anything but a readable file, such as a folder or a pipe, the state is only whether it exists."""
    with suppress(OSError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            read = _content if time_ns() - status.st_ctime_ns > TICK_NS else _content.__wrapped__
            return read(path, status.st_size, status.st_ctime_ns)
    return os.path.lexists(path)


@functools.lru_cache(maxsize=4096)
def _content(path: str, size: int, changed_ns: int) -> object:
    with open(path, "rb") as file:
        return size, zlib.crc32(file.read(READ_BYTES_MAX)), size > READ_BYTES_MAX and changed_ns


def members_of(outside: Collection[object]) -> list[Any]:
    """Returns the attributes of the objects of `sim.outside`, with the functions behind properties and the like."""
    things = [each for each in outside if type(each) not in (list, dict, set)]  # listing members is slow
    members = [each for thing in things for _, each in inspect.getmembers_static(thing)]
    wrappers = [each for each in members if type(each) in (staticmethod, classmethod, property)]
    return members + [getattr(each, name, None) for each in wrappers for name in FUNCTION_ATTRIBUTES]


def is_in_method(frame: FrameType | None, members: list[Any]) -> bool:
    """Whether a function among `members` is running. All that it does is one atomic step."""
    methods: set[CodeType] = {each.__code__ for each in members if inspect.isfunction(each)}
    return any(each.f_code in methods for each, _ in traceback.walk_stack(frame))


@functools.cache
def install_hook() -> None:
    """Python cannot remove a hook, so only a process that needs one gets it."""
    with suppress(OSError):
        tempfile.gettempdir()  # its first call writes a file, under a lock
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    # A debugger causes events even while Python exits, when this module's variables are None.
    if event in (PATH_COUNTS or ()) and this_thread.note_misuse and (event != "open" or arguments[2] & WRITING):
        _note(event, arguments[: PATH_COUNTS[event]])


def _note(event: str, arguments: tuple[Any, ...]) -> None:
    names = [os.fsdecode(each) for each in arguments if isinstance(each, str | bytes | os.PathLike)]
    counts = {"": (is_own := _is_the_programs_own(inspect.currentframe()))}
    if event == "sqlite3.connect":  # it takes a URI too, and may commit to a second file
        names = [name.removeprefix("file:").partition("?")[0] for name in names]
        counts |= {"-wal": is_own, "-journal": False, "-shm": False}
    if names and is_own and isinstance(waits := sys.getprofile(), FileWaits):
        waits.before_operation(os.path.abspath(names[0]) if event == "open" else "")
    if listener := _listeners.get(this_thread.note_misuse):
        for name, end in itertools.product(names, counts):
            listener.add_file(os.path.abspath(name + end), counts[end])
        if names and is_own and event == "open" and this_thread.task is None:
            listener.note_opening_in_thread()


class FileWaits:
    """The profile function of a task's thread. It sees each call, and so each lock that the task takes.

    The task never waits while it holds one, since the next task to take that lock would block the simulation forever.
    """

    def __init__(self, task: Any) -> None:
        self._task, self._locks = task, Counter[Any]()
        self._is_in_operation = self._is_waiting = False
        self._path, self._size, self._turn_us = "", 0, 0
        """The file that the task has just opened. Each change of its size is an operation, until the task waits."""

    def before_operation(self, opened_path: str) -> None:
        self._wait()
        self._path, self._is_in_operation = opened_path, True

    def __call__(self, frame: FrameType, step: str, value: Any) -> None:
        if step == "c_return" and value.__name__ in LOCK_CALLS:
            self._count(value.__name__, value.__self__, frame)
        if step == "c_return" and value.__name__ in SQLITE_CALLS:
            self._note_transaction(value.__name__, value.__self__)
        # A semaphore's methods are written in Python.
        elif step == "return" and frame.f_globals is _THREADING and frame.f_code.co_name in ("acquire", "release"):
            self._count(frame.f_code.co_name, None if value is False else frame.f_locals["self"], frame.f_back)
        if self._is_in_operation:  # no event follows the operation, but the next call or return does
            if isinstance(value, io.IOBase) or (step.startswith("c_") and value.__name__ in ("open", "__enter__")):
                return  # until a `with` block owns the file, nothing would close it for a killed task
            self._is_in_operation = False
            self._wait()
        elif self._path and step.endswith("return") and self._task.now_us == self._turn_us:
            has_grown = _size_of(self._path) != self._size
            continuing = frame.f_back if step == "return" else frame  # Ray may have replaced `print` by its own
            if has_grown and not self._holds_lock() and _is_the_programs_own(continuing):
                self._wait()

    def _count(self, name: str, lock: object, caller: Any) -> None:
        is_signal = _module_of(caller).startswith(SIGNALLERS) or caller.f_code.co_qualname == "Condition.wait"
        if not is_signal and (hasattr(lock, "acquire") or inspect.ismodule(lock)):
            self._locks += {lock: LOCK_CALLS[name]}

    def _note_transaction(self, name: str, owner: Any) -> None:
        """It locks its database from its first statement on. With `autocommit=False`, one is always open."""
        if (sqlite := sys.modules.get("_sqlite3")) and issubclass(type(owner), (sqlite.Connection, sqlite.Cursor)):
            connection = getattr(owner, "connection", owner)
            if name.startswith("execute") and connection.in_transaction:
                self._locks[connection] = 1
            elif owner is connection or name != "close":
                self._locks.pop(connection, None)

    def _holds_lock(self) -> bool:
        """A count is too high after a call that has failed to get the lock."""
        return any(not hasattr(each, "locked") or each.locked() for each in self._locks)

    def _wait(self) -> None:
        members = members_of(self._task.ray.outside.values())
        if self._task.is_alive and not self._is_waiting and not is_in_method(inspect.currentframe(), members):
            if not self._holds_lock():
                self._is_waiting = True  # the events during this wait are not profiled, so their locks are unknown
                self._task.wait_until(None, STEP_S)
                self._is_waiting = False
            elif listener := _listeners.get(this_thread.note_misuse):
                listener.check()  # otherwise a line that empties a file and fills it would count as one change
        self._size, self._turn_us = _size_of(self._path), self._task.now_us


def _size_of(path: str) -> int:
    with suppress(OSError):
        return os.stat(path).st_size
    return 0


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_the_programs_own(top: FrameType | None) -> bool:
    """False for the files of an import or of logging, and for ours and Ray's."""
    frames = (frame for frame, _ in traceback.walk_stack(top) if frame.f_globals is not globals())
    modules = itertools.takewhile(lambda name: not name.startswith(("raft_actors.", "ray.")), map(_module_of, frames))
    packages = {name.partition(".")[0] for name in modules}
    is_own = bool(packages - sys.stdlib_module_names) or "concurrent" in packages  # as in `pool.submit(shutil.copy)`
    return is_own and packages.isdisjoint(("importlib", "logging"))
