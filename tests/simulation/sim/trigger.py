"""`Trigger`: a simulator action that runs only once, though it is scheduled both by time and by event count."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

FAULT_US: Final = (10_000, 100_000, 1_000_000, 4_000_000)
"""A fault lasts up to one of these times. Some end before an election, and some outlast several."""
FAULT_EVENTS: Final = (5, 20, 60, 200)
"""A fault also ends after up to one of these numbers of events."""


class Trigger:
    """An action that runs at most once, such as the start or the end of a fault."""

    __slots__ = ("_act", "_arguments", "is_over")

    def __init__(self, act: Callable[..., object], arguments: tuple[object, ...]) -> None:
        self._act, self._arguments = act, arguments
        self.is_over = False

    def happen(self) -> None:
        """Runs the action, unless it has run."""
        if not self.is_over:
            self.is_over = True
            self._act(*self._arguments)
