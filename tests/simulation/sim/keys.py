"""Chooses the keys of the simulated clients, and retires a key before its history gets too expensive to check.

The linearizability search slows down with the length of a history. Also, each delete of unknown outcome doubles it: all
deletes of a key have the same bytes, so the state machines' record cannot tell which were applied.
"""

from __future__ import annotations

import random
from collections import Counter
from typing import Final

DELETES_IN_DOUBT_MAX: Final = 3
"""The limit for one key's deletes that are in flight or have an unknown outcome."""
CALLS_MAX: Final = 300
"""The limit for one key's calls. A short simulation stays below it."""


PREFIX: Final = "k"


def before(key: str) -> str:
    """Returns a `start_after` for a scan that finds `key`, possibly after some retired keys."""
    return f"{key[:-1]}{chr(ord(key[-1]) - 1)}"


class Keys:
    """The active and the retired keys."""

    def __init__(self, count: int) -> None:
        self.in_use = [f"{PREFIX}{number}" for number in range(count)]
        self.given_up: list[str] = []
        self._calls: Counter[str] = Counter()
        self._deletes_in_doubt: Counter[str] = Counter()

    def draw(self, rng: random.Random) -> str:
        """Returns a random active key."""
        place = rng.randrange(len(self.in_use))
        key = self.in_use[place]
        if self._calls[key] >= CALLS_MAX or self._deletes_in_doubt[key] >= DELETES_IN_DOUBT_MAX:
            self.given_up.append(key)
            key = self.in_use[place] = f"{PREFIX}{place}.{len(self.given_up)}"
        return key

    def within(self, first: str, until: str | None) -> list[str]:
        """Returns the active keys that a scan from `first` covers, up to `until` if the scan stopped there."""
        return [key for key in self.in_use if key > before(first) and (until is None or key <= until)]

    def asked(self, key: str, *, is_delete: bool) -> None:
        """A call on this key begins."""
        self._calls[key] += 1
        self._deletes_in_doubt[key] += is_delete

    def delete_ended(self, key: str) -> None:
        """Records that a delete has ended with a known outcome."""
        self._deletes_in_doubt[key] -= 1
