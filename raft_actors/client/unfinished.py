"""Tracks writes in flight, so that a release or an acknowledgement can follow them.

The writes form a chain from the newest to the oldest. A waiter attaches itself to the newest unfinished write, and
moves to an older one when that has ended. Writes mostly end in order, so a wait has a constant cost, however many
writes and waiters there are. There is no lock, because a signal handler may write or release.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Final

next_number: Final = itertools.count(1).__next__
"""Returns a number above those of all writes so far, and below those of all later ones."""

type _Waiter = tuple[Callable[[], object], int]


class Link:
    """A write in one chain."""

    is_open = False
    older: Link | None = None
    """All writes between that one and this one have ended."""

    def __init__(self, chain: UnfinishedWrites) -> None:
        self.chain = chain

    def join(self) -> None:
        """Records the start of the write. It is a separate step, so that a caller can `finish` after any Ctrl-C."""
        self.number, self.is_open = next_number(), True
        self.older, self.chain.newest = self.chain.newest, self  # has no call, so no thread or signal comes between

    def finish(self) -> None:
        """Records the end of the write, whatever its outcome, and moves its waiters on. It may be repeated."""
        self.is_open, chain = False, self.chain
        chain.finished_count += 1
        if (older := self.older) is not None and not older.is_open:
            self.older = older = older.older and _unfinished(older)
        if self in chain.waiters:
            _move_on(self, chain.waiters.pop(self, []))


class UnfinishedWrites:
    """A chain of writes in flight. Thread-safe."""

    def __init__(self) -> None:
        self.newest: Link | None = None
        self.waiters: Final[dict[Link, list[_Waiter]]] = {}
        self.finished_count = 0

    def __bool__(self) -> bool:
        return _unfinished(self.newest) is not None

    def then(self, callback: Callable[[], object], since: int = 0) -> None:
        """Calls `callback` in any thread, once the writes so far have ended. It ignores those up to number `since`."""
        _attach(self.newest, callback, since)


def _unfinished(link: Link | None, since: int = 0) -> Link | None:
    """Returns this link or the next older one that is unfinished, if its number is above `since`."""
    while link is not None and link.number > since:
        if link.is_open:
            return link
        link = link.older
    return None


def _attach(newest: Link | None, callback: Callable[[], object], since: int) -> None:
    if (link := _unfinished(newest, since)) is None:
        callback()
        return
    waiters = link.chain.waiters.setdefault(link, [])
    waiters.append((callback, since))
    if not link.is_open:  # checked second: either `finish` finds the waiter, or this finds the end
        _move_on(link, waiters)
        link.finish()  # drops the list


def _move_on(ended: Link, waiters: list[_Waiter]) -> None:
    while True:
        try:
            waiter = waiters.pop(0)
        except IndexError:
            return
        _attach(ended.older, *waiter)
