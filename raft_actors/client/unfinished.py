"""Tracks writes in flight, so that a release or an acknowledgement can follow them.

The writes form a chain from the newest to the oldest. A waiter attaches itself to the newest unfinished write, and
moves to an older one when that has ended. Writes mostly end in order, so a wait has a constant cost, however many
writes and waiters there are. There is no lock, because a signal handler may write or release.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable
from typing import Final

next_number: Final = itertools.count(1).__next__
"""Returns a number above those of all writes so far, and below those of all later ones."""


class _Link:
    __slots__ = ("is_open", "number", "older", "waiters")

    def __init__(self) -> None:
        self.number, self.is_open = next_number(), True
        self.older: _Link | None = None
        """All writes between that one and this one have ended."""
        self.waiters: Final[list[tuple[Callable[[], object], int]]] = []


class UnfinishedWrites:
    """Some writes in flight, each represented by any hashable object. Thread-safe."""

    def __init__(self) -> None:
        self._links: Final[dict[object, _Link]] = {}
        self._newest: _Link | None = None
        self.finished_count = 0

    def __bool__(self) -> bool:
        return bool(self._links)

    def has_any_since(self, number: int) -> bool:
        return _unfinished(self._newest, number) is not None

    def add(self, write: object) -> None:
        link = self._links[write] = _Link()
        link.older, self._newest = self._newest, link  # without a call, no thread or signal handler comes between

    def finish(self, write: object) -> None:
        """Records the end of a write, whatever its outcome. A repeat does nothing."""
        if (link := self._links.pop(write, None)) is not None:
            self.finished_count += 1
            link.is_open, link.older = False, _unfinished(link.older)
            if link.waiters:
                _move_waiters(link)

    def then(self, callback: Callable[[], object], since: int = 0) -> None:
        """Calls `callback` in any thread, once the writes so far have ended. It ignores those up to number `since`."""
        _attach(self._newest, callback, since)


def _unfinished(link: _Link | None, since: int = 0) -> _Link | None:
    """Returns this link or the next older one that is unfinished, if its number is above `since`."""
    while link is not None and link.number > since:
        if link.is_open:
            return link
        link = link.older
    return None


def _attach(newest: _Link | None, callback: Callable[[], object], since: int) -> None:
    if (link := _unfinished(newest, since)) is None:
        callback()
        return
    link.waiters.append((callback, since))
    if not link.is_open:  # checked second: either `finish` finds the waiter, or this finds the end
        _move_waiters(link)


def _move_waiters(link: _Link) -> None:
    while link.waiters:
        with contextlib.suppress(IndexError):  # another thread has taken the last one
            _attach(link.older, *link.waiters.pop(0))
