"""The fault loop of the chaos and netns campaigns: starts a random fault every few seconds, and ends each in time."""

from __future__ import annotations

import heapq
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Final

from raft_actors.errors import FaultFailed, RaftActorsError, TargetGone
from tests.campaigns.chaos.members import Members, NotNow

APART_S: Final = (3.0, 10.0)
"""The time between the starts of two faults."""
LASTS_S: Final = (2.0, 12.0)
POLL_S: Final = 0.5
"""The pause after a fault found no target."""


def _certainly() -> bool:
    return True


@dataclass(frozen=True, slots=True, kw_only=True)
class Begun:
    """A fault that has started."""

    took_effect: Callable[[], bool] = _certainly
    """Called at the end of the run. The default suits faults that raise if they have no effect."""
    end: Callable[[], object] | None = None
    """Ends the fault. None for an instantaneous fault."""
    hits: frozenset[int] = frozenset()
    """The members that other process and disk faults must spare meanwhile, so that each effect has one cause."""
    lasts_s: tuple[float, float] = LASTS_S


type Kind[S: Members] = Callable[[S], Begun]


def name_of(kind: Callable[..., Begun]) -> str:
    """Returns the name of a kind of fault, for tables."""
    return kind.__name__.replace("_", " ")


class Deck[S: Members]:
    """Deals the kinds of faults like shuffled cards, so that each comes up equally often."""

    def __init__(self, kinds: Sequence[Kind[S]], rng: Random) -> None:
        self._kinds = kinds
        self._rng = rng
        self._cards: list[Kind[S]] = []

    def deal(self) -> Kind[S]:
        """Returns the next kind."""
        if not self._cards:
            self._cards = self._rng.sample(self._kinds, len(self._kinds))
        return self._cards.pop()

    def put_back(self, kind: Kind[S]) -> None:
        """Returns a kind that found no target to the deck."""
        self._cards.insert(self._rng.randint(0, len(self._cards)), kind)


@dataclass(order=True, slots=True)
class _Lasting:
    until_s: float
    name: str = field(compare=False)
    begun: Begun = field(compare=False)


class Disturbance[S: Members]:
    """The fault loop of one segment."""

    def __init__(self, scene: S, kinds: Sequence[Kind[S]]) -> None:
        self._scene = scene
        self._deck = Deck(kinds, scene.rng)
        self._lasting: list[_Lasting] = []
        self._begun: list[tuple[str, Begun]] = []
        self.failures: list[str] = []
        """The errors of faults that could not be started or ended."""
        self.postponed: Counter[str] = Counter()
        """How often each kind of fault was postponed, keyed by "kind: reason"."""

    def run_for(self, seconds: float) -> None:
        """Injects faults for `seconds`, and then ends all that remain."""
        end_s = time.monotonic() + seconds
        next_s = time.monotonic() + self._scene.rng.uniform(*APART_S)
        while (now_s := time.monotonic()) < end_s:
            if self._lasting and self._lasting[0].until_s <= now_s:
                self._end(heapq.heappop(self._lasting))
            elif next_s <= now_s:
                next_s = now_s + self._scene.rng.uniform(*APART_S) if self._begin() else now_s + POLL_S
            else:
                ends_s = self._lasting[0].until_s if self._lasting else end_s
                time.sleep(max(0.0, min(end_s, next_s, ends_s) - now_s))
        while self._lasting:
            self._end(heapq.heappop(self._lasting))

    def effective(self) -> Counter[str]:
        """How often each kind did something."""
        return Counter(name for name, begun in self._begun if begun.took_effect())

    @property
    def count(self) -> int:
        """The number of faults so far."""
        return len(self._begun)

    def _begin(self) -> bool:
        kind = self._deck.deal()
        try:
            begun = kind(self._scene)
        except (NotNow, TargetGone) as reason:
            self.postponed[f"{name_of(kind)}: {reason}"] += 1
            self._deck.put_back(kind)
            return False
        except RaftActorsError as failure:
            self.failures.append(f"{name_of(kind)}: {failure}")
            return True
        self._begun.append((name_of(kind), begun))
        self._scene.hit |= begun.hits
        if begun.end is not None:
            until_s = time.monotonic() + self._scene.rng.uniform(*begun.lasts_s)
            heapq.heappush(self._lasting, _Lasting(until_s, name_of(kind), begun))
        return True

    def _end(self, lasting: _Lasting) -> None:
        assert lasting.begun.end is not None, "only what ends lasts"
        try:
            lasting.begun.end()
        except FaultFailed as failure:
            self.failures.append(f"the end of {lasting.name}: {failure}")
        self._scene.hit -= lasting.begun.hits
