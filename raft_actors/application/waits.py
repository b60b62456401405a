"""Calls that wait for an answer, by the number under which it was asked for.

Never:  how a question travels, deadlines.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")


class Waits(Generic[T]):
    """Each callback is called once: with its answer, or with None at the end.

    Any thread may call, and none waits for another: each line that changes the table is one step of the interpreter.
    """

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._ended: dict[int, Callable[[T | None], None]] = {}
        self._is_over = False

    def __len__(self) -> int:
        return len(self._ended)

    def begin(self, ended: Callable[[T | None], None]) -> int:
        """The number to ask under. After `end_all`, `ended` has been called when this returns."""
        number = next(self._numbers)
        self._ended[number] = ended  # before the look: `end_all` ends what stands there when it begins
        if self._is_over:
            self.end(number, None)
        return number

    def end(self, number: int, answer: T | None) -> bool:
        """Returns False, and does nothing, if no call waits under this number."""
        ended = self._ended.pop(number, None)
        if ended is not None:
            ended(answer)
        return ended is not None

    def end_all(self) -> None:
        """Those who wait, and those who come later, get None."""
        self._is_over = True
        for number in list(self._ended):
            self.end(number, None)

    def forget(self, number: int) -> None:
        """Its callback is not called any more."""
        self._ended.pop(number, None)
