"""Follows the tasks line by line, to see where they change the outside world: files, and `sim.outside` objects.

A kill lands only while a task waits, so a search could not try a crash between two changes in one turn. Only the first
run is traced, so that a debugger works in all others.

*Two changes of `sim.outside` in one turn end the search.* A kill between them would need a trace function in every run
and replay, and only the user knows whether they are atomic. So does an outside object that cannot be read, such as an
open file: a kill would also have to undo its buffers. An audit hook finds the files that are opened by name, and a
listing of the run's new folders finds those of C libraries. With `batch_writes=False` it also lets the task wait around
each operation, so that writing a file and renaming it needs no edit. A profile function counts the real locks that the
task takes, and the task never waits while it holds one, because a kill would not release it. Unwinding the killed task
would, but it would also flush its files and run its `finally` blocks, and so hide bugs.

These are the rules for a scenario. Call `sim.outside` before the task begins, or `explore` may miss changes.

Files and SQLite databases that the scenario or its tasks open for writing, rename or remove belong to the outside world
too, without `sim.outside`. A kill can come before and after each of these operations, and whenever a file grows between
its opening and the task's next wait or file operation. So a kill can leave a file empty or half written. Between any
other two writes, such as two commits to SQLite, call `time.sleep(0)`, or `explore` raises `ConfigError`. Each growth is
one more crash point to try, so keep the files few and small.

`explore` cannot kill a task at a file operation in another thread, under a lock or a semaphore of `threading`, in an
SQLite transaction, or ever after the task has called `flock` or `lockf`. In these cases, two changes without a wait,
such as creating a file and filling it, raise `ConfigError`, so move them into a method of an outside object. Do not
sleep or call the store inside an SQLite transaction, because a simulated kill leaves the database locked, unlike a real
one.

If a subprocess or a C library such as PyArrow writes a file, `explore` sees that only in a folder that the run has
created, as with `tempfile.mkdtemp`. There, two changes without a wait raise `ConfigError`. `explore` cannot see a
server that your code talks to, so let an outside object stand for that. The files of imports and of `logging` do not
count.

If an outside object is or holds an open file or a database's connection, and there is a task to kill, `explore` raises
`ConfigError` after its first run. Keep only the path, or let a list or a dict stand for the file or database.
"""

from __future__ import annotations

import inspect
import os
import sys
import traceback
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from types import FrameType, MappingProxyType
from typing import Any, Final

from raft_actors.simulation.places import Place, is_users
from raft_actors.simulation.tasks import files
from raft_actors.simulation.tasks.variables import CACHE, Variables, pickled_parts
from raft_actors.simulation.threads import this_thread

CHECKS_PER_STEP: Final = 3
"""From one line to another, in one turn. Each check pickles the outside world, which would make a long loop slow."""
STATELESS: Final = ("raft_actors", "ray", "_thread", "_abc", "_contextvars", "weakref", "_struct")
"""The packages whose objects, such as locks and handles, hold nothing of the outside world."""


class _OutsideWorld(Variables):
    """Reads the objects of installed packages too, and notes what it cannot read."""

    unreadable: type | None = None

    def _state_of(self, thing: Any, kind: type) -> list[Any]:
        """A method may use a `functools.cache`, which belongs to its process and not to the outside world."""
        return [thing.__wrapped__] if kind is CACHE else super()._state_of(thing, kind)

    def _state_of_object(self, thing: Any, kind: type) -> list[Any]:
        if str(kind.__module__).partition(".")[0] not in STATELESS:
            with suppress(Exception):
                return list(thing.items()) if kind is MappingProxyType else pickled_parts(thing)
            self.unreadable = self.unreadable or kind
        return [id(thing)]


class OutsideChanges:
    """A line counts as one change, and so does a call of an outside object's own method.

    `scope` is the `note_misuse` of the threads whose files count.
    """

    def __init__(self, outside: Mapping[int, object], scope: object) -> None:
        self._outside, self._files = outside, dict[str, object]()
        self._stop_watching, self._is_stopped = files.watch(scope, self), False
        self._ignored, self._created = set[str](), set[str]()
        """Paths. All that appears in a folder which the run has created counts, even if no event has named it."""
        self.unreadable: type | None = None
        """The class of a part of the outside world whose changes cannot be seen."""
        self.begin_turn()

    def stop(self) -> None:
        self._is_stopped = True
        self._stop_watching()

    def begin_turn(self) -> None:
        self.state, self._steps = self._read(), Counter[object]()
        self._read_files()
        self.has_used_files = False
        self._members = files.members_of(self._outside.values())
        self._line: Place | None = None
        self.places: list[Place | None] = []
        """The line of each change in this turn; None for the line at which the turn has begun."""

    def follow(self) -> None:
        """Traces this task's thread from now on, if there is an outside world."""
        if (self._outside or self._files) and this_thread.task and sys.gettrace() != self._trace:
            sys.settrace(self._trace)
            for frame, _ in reversed(list(traceback.walk_stack(inspect.currentframe()))):
                frame.f_trace = self._trace(frame, "call", None)

    def add_file(self, path: str, counts: bool) -> None:
        """Precedes each operation on the file."""
        if not counts:
            return self._ignored.add(path)
        self.has_used_files = True
        if path not in self._files:
            self._files[path] = files.state_of(path)
        self.follow()

    def note_opening_in_thread(self) -> None:
        """A thread that the task has started cannot wait, so opening a file and filling it are two changes."""
        if not files.is_in_method(inspect.currentframe(), self._members):
            self.places.append(self._line)

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if self._is_stopped:  # if a thread ends while it is traced, Python keeps all code instrumented, and so slower
            return sys.settrace(None)
        if event == "call" and (
            not is_users(sys.modules.get(frame.f_globals.get("__name__", "")))
            or files.is_in_method(frame, self._members)
        ):
            return None
        line = Place(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name)
        self._steps[self._line, line] += 1
        if self._steps[self._line, line] <= CHECKS_PER_STEP:
            self.check()
        self._line = line
        return self._trace

    def check(self) -> None:
        """Must also follow each turn, whose last line may have made a change before it waits."""
        state, changed = self._read(), self._read_files()
        if state != self.state or changed:
            self.state = state
            self.places.append(self._line)
        self.has_used_files |= changed

    def _read_files(self) -> bool:
        """Returns whether any has changed."""
        before = dict(self._files)
        for path in (paths := list(before)):
            self._files[path] = state = files.state_of(path)
            if before.get(path, False) is False:
                self._created.add(path)
            with suppress(OSError):
                for each in os.scandir(path) if state is True and path in self._created else ():
                    if each.path not in before and each.path not in self._ignored and not each.is_symlink():
                        paths.append(each.path)
        return self._files != before

    def _read(self) -> object:
        if not self._outside:
            return None
        state = (world := _OutsideWorld({})).read(self._outside)
        self.unreadable = self.unreadable or world.unreadable
        return state
