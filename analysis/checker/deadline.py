"""The time limit of a check, which all of its steps share."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf
from typing import Final

from raft_actors.common.clock import TimeLimit


class OutOfTime(Exception):
    """The check's time is over. verdict.py turns this exception into the verdict UNKNOWN."""


class CheckDeadline(TimeLimit):
    """Loops check this deadline for each item, and array code between its steps."""

    def check(self) -> None:
        """Raises `OutOfTime` if the deadline has passed."""
        if self._now_s() >= self.at_s:  # `has_passed`, without a further call for each item
            raise OutOfTime

    def watch[T](self, items: Iterable[T]) -> Iterator[T]:
        """Yields the items, and raises `OutOfTime` once the deadline has passed."""
        for item in items:
            self.check()
            yield item


NO_DEADLINE: Final = CheckDeadline(inf)
