"""A simulator check: a queue item has one consumer at a time, and stays until it is acknowledged."""

from __future__ import annotations

from collections import Counter
from typing import Protocol

from tests.simulation.group.checks.violation import Violation


class Consumer(Protocol):
    """A simulated client that claims items."""

    @property
    def item(self) -> bytes | None:
        """The item that the consumer has claimed."""
        ...

    @property
    def is_sure(self) -> bool:
        """Whether the consumer considers its claim valid."""
        ...


class Queues:
    """The one queue of a world."""

    def __init__(self) -> None:
        self._putting: set[bytes] = set()
        self._there: set[bytes] = set()
        """The items whose put succeeded."""
        self._done: dict[bytes, int] = {}
        """The acknowledged items, each with its position in the order of acknowledgements."""
        self._finishing: Counter[bytes] = Counter()
        """By item: the acknowledgements that were sent and may have taken effect."""
        self._consumers: dict[Consumer, None] = {}

    @property
    def done_count(self) -> int:
        """How many items are done, as far as consumers were told."""
        return len(self._done)

    def putting(self, item: bytes) -> None:
        """Records that a put was sent."""
        self._putting.add(item)

    def was_put(self, item: bytes) -> None:
        """Records that a put succeeded."""
        self._there.add(item)

    def finishing(self, item: bytes) -> None:
        """Records that an acknowledgement was sent."""
        self._finishing[item] += 1

    def not_done(self, item: bytes) -> None:
        """Records that an acknowledgement had no effect."""
        self._finishing[item] -= 1

    def done(self, item: bytes) -> None:
        """Records that an acknowledgement succeeded."""
        if item in self._done:
            raise Violation("an item is done once", f"{item!r} was acknowledged twice")
        self._done[item] = len(self._done)

    def claimed(self, consumer: Consumer, seen: int) -> None:
        """Checks a new claim. `seen` is the `done_count` when the claim was sent."""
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
        """Checks the items that remain at the end."""
        if lost := self._there - items - set(+self._finishing):
            raise Violation("no item is lost", f"{sorted(lost)} are gone, and nobody has done them")
        if odd := items & self._done.keys() or items - self._putting:
            raise Violation("a done item is gone", f"{sorted(odd)} are there")
