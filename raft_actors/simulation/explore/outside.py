"""Follows the tasks line by line, to see where they change an object of `sim.outside`.

A kill lands only while a task waits, so a search could not try a crash between two changes in one turn. Only the first
run is traced, so that a debugger works in all others.
"""

from __future__ import annotations

import inspect
import sys
import traceback
from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from types import FrameType, MappingProxyType
from typing import Any, Final

from raft_actors.simulation.places import Place, is_users
from raft_actors.simulation.tasks.variables import CACHE, FUNCTION_ATTRIBUTES, Variables, pickled_parts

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
            if not issubclass(kind, Path):  # its state is on the disk
                with suppress(Exception):
                    return list(thing.items()) if kind is MappingProxyType else pickled_parts(thing)
            self.unreadable = self.unreadable or kind
        return [id(thing)]


class OutsideChanges:
    """A line counts as one change, and so does a call of an outside object's own method."""

    def __init__(self, outside: Mapping[int, object]) -> None:
        self._outside = outside
        self.unreadable: type | None = None
        """The class of a part of the outside world whose changes cannot be seen."""

    def begin_turn(self) -> None:
        self.state, self._steps = self._read(), Counter[object]()
        members = [each for thing in self._outside.values() for _, each in inspect.getmembers_static(thing)]
        wrappers = [each for each in members if type(each) in (staticmethod, classmethod, property)]
        members += [getattr(each, name, None) for each in wrappers for name in FUNCTION_ATTRIBUTES]
        self._methods = {each.__code__ for each in members if inspect.isfunction(each)}
        self._line: Place | None = None
        self.places: list[Place | None] = []
        """The line of each change in this turn; None for the line at which the turn has begun."""

    def trace(self, frame: FrameType, event: str, _: object) -> Any:
        """For `sys.settrace`."""
        if event == "call" and (
            not is_users(sys.modules.get(frame.f_globals.get("__name__", "")))
            or any(each.f_code in self._methods for each, _ in traceback.walk_stack(frame))
        ):
            return None
        line = Place(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name)
        self._steps[self._line, line] += 1
        if self._steps[self._line, line] <= CHECKS_PER_STEP:
            self.check()
        self._line = line
        return self.trace

    def check(self) -> None:
        """Must also follow each turn, whose last line may have made a change before it waits."""
        if (state := self._read()) != self.state:
            self.state = state
            self.places.append(self._line)

    def _read(self) -> object:
        state = (world := _OutsideWorld({})).read(self._outside) if self._outside else None
        if state is not None:  # a string never changes, so it can only name something that does
            is_name = any(isinstance(each, str) for each in self._outside.values())
            self.unreadable = self.unreadable or world.unreadable or (str if is_name else None)
        return state
