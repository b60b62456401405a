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
from raft_actors.simulation.tasks.variables import Variables

CHECKS_PER_LINE: Final = 3
"""In one turn. Each check pickles the outside world, which would make a long loop slow."""


class OutsideChanges:
    """A call of an outside object's own method counts as one change."""

    def __init__(self, outside: Mapping[int, object]) -> None:
        self._outside = outside

    def read(self) -> object:
        return Variables({}).read(self._outside) if self._outside else None

    def begin_turn(self) -> None:
        self._state, self._visits = self.read(), Counter[Place]()
        methods = (each for thing in self._outside.values() for _, each in inspect.getmembers_static(thing))
        self._methods = {each.__code__ for each in methods if inspect.isfunction(each)}
        self.places: list[Place] = []
        """For each change in this turn: the line that ran next, or the last line of a function."""

    def trace(self, frame: FrameType, event: str, _: object) -> Any:
        """For `sys.settrace`."""
        if event == "call" and (
            not is_users(sys.modules.get(frame.f_globals.get("__name__", "")))
            or any(each.f_code in self._methods for each, _ in traceback.walk_stack(frame))
        ):
            return None
        self._visits[place := Place(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_name)] += 1
        if self._visits[place] <= CHECKS_PER_LINE and (state := self.read()) != self._state:
            self._state = state
            self.places.append(place)
        return self.trace
