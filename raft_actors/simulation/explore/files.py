"""Finds the files that a scenario and its tasks may change, through Python's audit events.

An event comes before its operation, and only names a path. A write to an open file or database has no event, so
outside.py compares the states of these paths.
"""

from __future__ import annotations

import functools
import inspect
import itertools
import os
import sys
import traceback
import zlib
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from raft_actors.simulation.threads import this_thread

PATH_COUNTS: Final = {
    **dict.fromkeys(("open", "os.remove", "os.truncate", "os.mkdir", "os.rmdir", "shutil.rmtree"), 1),
    **dict.fromkeys(("os.rename", "os.link", "os.symlink"), 2),
    "sqlite3.connect": 1,
}
"""The events that may change a file, and how many of their first arguments are paths."""
READ_BYTES_MAX: Final = 2**20
"""Beyond these, only the time of modification shows a change. It is too coarse to do so alone."""
EMPTY: Final = (0, 0, False)

_listeners: Final[dict[object, Callable[[str], object]]] = {}


def watch(scope: object, listener: Callable[[str], object]) -> Callable[[], object]:
    """Tells `listener` the paths, in the threads whose `note_misuse` is `scope`. Returns a function that ends this."""
    _install_hook()
    _listeners[scope] = listener
    return functools.partial(_listeners.pop, scope)


def state_of(path: str) -> object:
    """Of anything but a readable file, such as a folder or a pipe, the state is only whether it exists."""
    if os.path.isfile(path):
        with suppress(OSError), open(path, "rb") as file:
            size, modified_s = os.path.getsize(path), os.path.getmtime(path)
            return size, zlib.crc32(file.read(READ_BYTES_MAX)), size > READ_BYTES_MAX and modified_s
    return os.path.lexists(path)


@functools.cache
def _install_hook() -> None:
    """Python cannot remove a hook, so only a process that explores gets one."""
    sys.addaudithook(_audit)


def _audit(event: str, arguments: tuple[Any, ...]) -> None:
    if event not in PATH_COUNTS or (listener := _listeners.get(this_thread.note_misuse)) is None:
        return
    if (event != "open" or arguments[2] & (os.O_WRONLY | os.O_RDWR | os.O_CREAT)) and _is_the_programs_own():
        names = [os.fsdecode(x) for x in arguments[: PATH_COUNTS[event]] if isinstance(x, str | bytes | os.PathLike)]
        if event == "sqlite3.connect":  # it takes a URI too, and may commit to a second file
            names = [name.removeprefix("file:").partition("?")[0] + end for name in names for end in ("", "-wal")]
        for name in names:
            listener(os.path.abspath(name))


def _is_the_programs_own() -> bool:
    """False for the files of an import or of logging, and for ours and Ray's."""
    frames = traceback.walk_stack(inspect.currentframe())
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in frames if frame.f_globals is not globals()]
    inner = itertools.takewhile(lambda module: not module.startswith(("raft_actors.", "ray.")), modules)
    packages = {module.partition(".")[0] for module in inner}
    return bool(packages - sys.stdlib_module_names) and packages.isdisjoint(("importlib", "logging"))
