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
from types import FrameType
from typing import Any, Final

from raft_actors.simulation.places import Place, is_users
from raft_actors.simulation.tasks.variables import FUNCTION_ATTRIBUTES, Variables

CHECKS_PER_STEP: Final = 3
"""From one line to another, in one turn. Each check pickles the outside world, which would make a long loop slow."""


class OutsideChanges:
    """A line counts as one change, and so does a call of an outside object's own method."""

    def __init__(self, outside: Mapping[int, object]) -> None:
        self._outside = outside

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
        """A method may use a `functools.cache`, which belongs to its process and not to the outside world."""
        return Variables({}, counts_caches=False).read(self._outside) if self._outside else None
