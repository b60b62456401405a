"""Queues: an item is with one consumer at a time, and there until it is done (schedule 33).

Never:  what consumers do (tests/simulation/sim/consumer.py).
"""

from __future__ import annotations

from collections import Counter
from typing import Protocol

from tests.simulation.sim.checks.violation import Violation


class Consumer(Protocol):
    """Who claims items."""

    @property
    def item(self) -> bytes | None:
        """The one in hand."""
        ...

    @property
    def is_sure(self) -> bool:
        """Whether it takes that for its own."""
        ...


class Queues:
    """The one queue of a world."""

    def __init__(self) -> None:
        self._putting: set[bytes] = set()
        self._there: set[bytes] = set()
        """Those whose put was answered."""
        self._done: dict[bytes, int] = {}
        """How many were done when this one was."""
        self._finishing: Counter[bytes] = Counter()
        """How many have said that they are done with it, and were not told otherwise."""
        self._consumers: dict[Consumer, None] = {}

    @property
    def done_count(self) -> int:
        """How many items are done, as far as consumers were told."""
        return len(self._done)

    def putting(self, item: bytes) -> None:
        """A client asks for it."""
        self._putting.add(item)

    def was_put(self, item: bytes) -> None:
        """A client was told that it is there."""
        self._there.add(item)

    def finishing(self, item: bytes) -> None:
        """Its consumer says that it is done, and may never hear an answer."""
        self._finishing[item] += 1

    def not_done(self, item: bytes) -> None:
        """That did not count."""
        self._finishing[item] -= 1

    def done(self, item: bytes) -> None:
        """Its consumer was told that the store knows."""
        if item in self._done:
            raise Violation("an item is done once", f"{item!r} was acknowledged twice")
        self._done[item] = len(self._done)

    def claimed(self, consumer: Consumer, seen: int) -> None:
        """A consumer got its item. It asked when so many were done."""
        item = consumer.item
        assert item is not None
        if item not in self._putting:
            raise Violation("items are what was put", f"{item!r} was claimed")
        if self._done.get(item, seen) < seen:
            raise Violation("a done item is gone", f"{item!r} was claimed again")
        self._consumers[consumer] = None
        others = [each for each in self._consumers if each is not consumer and each.is_sure and each.item == item]
        if others:
            raise Violation("an item is with one consumer", f"{item!r} was claimed while another one has it")

    def at_rest(self, items: set[bytes]) -> None:
        """What the queue has in the end."""
        if lost := self._there - items - set(+self._finishing):
            raise Violation("no item is lost", f"{sorted(lost)} are gone, and nobody has done them")
        if odd := items & self._done.keys() or items - self._putting:
            raise Violation("a done item is gone", f"{sorted(odd)} are there")
