"""Matches answers to their requests by number, on a connection that has many requests in flight.

The sender registers a callback with `Waits.begin`, and sends the returned number with its request. The thread that
reads the answers calls `end` with that number. If the connection breaks, `end_all` calls every callback with None.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import TypeAlias


class Waits[T]:
    """Calls each callback once: with its answer, or with None after `end_all`.

    Thread-safe without locks: each change to the table is atomic in the interpreter.
    """

    def __init__(self) -> None:
        self._numbers = itertools.count(1)
        self._ended: dict[int, Callable[[T | None], None]] = {}
        """The callback of each request that still waits, by the request's number."""
        self._is_over = False
        """Whether `end_all` has been called."""

    def __len__(self) -> int:
        return len(self._ended)

    def begin(self, ended: Callable[[T | None], None]) -> int:
        """Register `ended` and return its request number. After `end_all`, calls `ended` before returning."""
        number = next(self._numbers)
        self._ended[number] = ended  # before the check: `end_all` ends only the calls registered when it starts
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
        """End all current and future requests with None."""
        self._is_over = True
        for number in list(self._ended):
            self.end(number, None)

    def forget(self, number: int) -> None:
        """Drop this request without calling its callback."""
        self._ended.pop(number, None)


Dropped: TypeAlias = Callable[[float], None]
"""Learns at once that an injected fault has dropped a call, and in how many milliseconds the call will fail. It must
not block."""


def ignore_drop(fails_in_ms: float) -> None:
    """The `Dropped` of a call that is not recorded."""


class CallLost(Exception):
    """A call's request or its reply was lost, so the call may or may not have run."""
