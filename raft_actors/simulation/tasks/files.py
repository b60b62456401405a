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
import time
import traceback
import zlib
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from types import CodeType, FrameType
from typing import Any, Final

from raft_actors.kv import cpython
from raft_actors.simulation.tasks.variables import FUNCTION_ATTRIBUTES, LOCKS
from raft_actors.simulation.threads import this_thread

PATH_COUNTS: Final = {
    **dict.fromkeys(("open", "os.remove", "os.truncate", "os.mkdir", "os.rmdir", "shutil.rmtree"), 1),
    **dict.fromkeys(("os.rename", "os.link", "os.symlink"), 2),
    "sqlite3.connect": 1,
    "fcntl.flock": 0,
}
"""The events that may change or lock a file, and how many of their first arguments are paths."""
STEP_S: Final = 1e-5
"""A wait that only lets a kill land."""
READ_BYTES_MAX: Final = 2**20
"""Beyond these, only the time of modification shows a change."""
TICK_NS: Final = 50_000_000
"""Two changes that are closer than this may get the same time of modification."""

Listener = Callable[[str, bool], object]
_listeners: Final[dict[object, Listener]] = {}


def watch(scope: object, listener: Listener) -> Callable[[], object]:
    """Watches the threads whose `note_misuse` is `scope`. Returns a function that ends this.

    `listener` gets each path before its operation, and once more with True when a task is about to fill a new file.
    """
    install_hook()
    _listeners[scope] = listener
    return functools.partial(_listeners.pop, scope)


def state_of(path: str) -> object:
    """Of anything but a readable file, such as a folder or a pipe, the state is only whether it exists."""
    with suppress(OSError):
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            read = _content if time.time_ns() - status.st_ctime_ns > TICK_NS else _content.__wrapped__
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
    if event in PATH_COUNTS and this_thread.note_misuse is not None:
        flags = arguments[2] if event == "open" else os.O_WRONLY
        if flags & (os.O_WRONLY | os.O_RDWR | os.O_CREAT) and _is_the_programs_own():
            _note(event, arguments[: PATH_COUNTS[event]], is_new=bool(flags & (os.O_TRUNC | os.O_EXCL)))


def _note(event: str, arguments: tuple[Any, ...], *, is_new: bool) -> None:
    names = [os.fsdecode(each) for each in arguments if isinstance(each, str | bytes | os.PathLike)]
    if event == "sqlite3.connect":  # it takes a URI too, and may commit to a second file
        names = [name.removeprefix("file:").partition("?")[0] + end for name in names for end in ("", "-wal")]
    paths, task, profiler = list(map(os.path.abspath, names)), this_thread.task, sys.getprofile()

    def notify_listener(*, is_filling: bool) -> None:
        if listener := _listeners.get(this_thread.note_misuse):
            for path in paths:
                listener(path, is_filling)

    def after(_: FrameType, step: str, value: Any) -> None:
        if isinstance(value, io.IOBase) or (step.startswith("c_") and value.__name__ in ("open", "__enter__")):
            return  # until a `with` block owns the file, nothing would close it for a killed task
        sys.setprofile(profiler)
        if _may_wait(task):
            task.wait_until(None, STEP_S)
            notify_listener(is_filling=is_new)

    if task is not None and event == "fcntl.flock":
        task.has_locked_file = True
    if paths and task is not None and _may_wait(task):
        task.wait_until(None, STEP_S)
        sys.setprofile(after)  # no event follows the operation, but the next call or return does
    notify_listener(is_filling=False)


def _may_wait(task: Any) -> bool:
    """Not under a real lock that tasks share: the next one to take it would block the simulation forever."""
    if task.ray.batch_writes or not task.is_alive or task.has_locked_file:
        return False
    members = members_of(task.ray.outside.values())
    things = (*task.ray.variables.locks, *task.ray.outside.values(), *members, *_in_reach())
    is_locked = any(each.locked() for each in things if type(each) in LOCKS)
    return not is_locked and not is_in_method(inspect.currentframe(), members)


def _in_reach() -> list[Any]:
    """Returns the variables of the running functions, and their attributes. A library keeps its own lock there."""
    scopes = {id(scope): scope for frame in _programs_frames() for scope in (frame.f_locals, frame.f_globals)}
    variables = [each for scope in scopes.values() for each in list(scope.values())]
    owners = [each for each in variables if type(each) not in (list, tuple, dict, set)]  # those may be large
    return variables + cpython.attribute_values(*owners, *map(type, owners))


def _programs_frames() -> Iterator[FrameType]:
    """The frames of this thread, from the one that has caused the event to the nearest of ours or Ray's."""
    frames = (frame for frame, _ in traceback.walk_stack(inspect.currentframe()) if frame.f_globals is not globals())
    return itertools.takewhile(lambda frame: not _module_of(frame).startswith(("raft_actors.", "ray.")), frames)


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _is_the_programs_own() -> bool:
    """False for the files of an import or of logging, and for ours and Ray's."""
    packages = {_module_of(frame).partition(".")[0] for frame in _programs_frames()}
    return bool(packages - sys.stdlib_module_names) and packages.isdisjoint(("importlib", "logging"))
