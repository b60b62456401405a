"""Finds the user's own line in a stack, for messages and for comparing failures."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable
from types import FrameType, FunctionType
from typing import Final, NamedTuple

_NOT_THE_USERS: Final = frozenset({"raft_actors", "ray", *sys.stdlib_module_names})
_INSTALLED: Final = re.compile("(site|dist)-packages")


class Place(NamedTuple):
    """A line of code."""

    file: str
    line: int
    function: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line}, in {self.function}"


def deepest_place(frames: Iterable[tuple[FrameType, int]]) -> Place | None:
    """Returns the first line that is not ours, Ray's or Python's. `frames` begins with the deepest call.

    A line of an installed package is the answer only if there is no other, since the user's code may be installed too.
    """
    places = [
        Place(frame.f_code.co_filename, line, frame.f_code.co_name)
        for frame, line in frames
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _NOT_THE_USERS
    ]
    return min(places, key=lambda place: bool(_INSTALLED.search(place.file)), default=None)


def is_users(thing: object) -> bool:
    """Whether a function, a class or a module belongs neither to us, nor to Python, nor to an installed package."""
    home = sys.modules.get(thing.__module__) if isinstance(thing, type) else thing
    space = thing.__globals__ if isinstance(thing, FunctionType) else getattr(home, "__dict__", {})
    package = str(space.get("__name__")).partition(".")[0]
    return package not in _NOT_THE_USERS and not _INSTALLED.search(str(space.get("__file__")))


def is_called_by_the_store(frames: Iterable[tuple[FrameType, int]]) -> bool:
    """Whether the nearest caller outside Python's own modules is the client's code, as when one call makes another."""
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in frames)
    caller = next((each for each in modules if each.partition(".")[0] not in sys.stdlib_module_names), "")
    return caller.startswith("raft_actors.") and not caller.startswith("raft_actors.simulation.")
