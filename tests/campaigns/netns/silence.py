"""Computes the longest time in which clients got no answer although the network allowed the store to serve.

Time without a connected majority is not counted, because Raft cannot serve then. The clients are on host 0.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Sequence
from itertools import combinations, pairwise, permutations
from operator import itemgetter
from typing import TypeAlias

Cuts: TypeAlias = frozenset[tuple[int, int]]
"""Directions in which nothing arrives, as (from, to)."""
History: TypeAlias = Sequence[tuple[float, Cuts]]
"""From when on which links were cut, in order."""


def can_serve(cuts: Cuts, size: int) -> bool:
    """Whether the hosts that clients reach are a majority, and none of them is held by a leader beyond their reach."""
    linked = {pair for pair in combinations(range(size), 2) if not cuts & {pair, pair[::-1]}}
    reached = {0} | {far for near, far in linked if near == 0}
    beyond = any(len(reached & {*pair}) == 1 for pair in linked)
    return 2 * len(reached) > size and not beyond


def of_lost(hosts: Iterable[int], size: int) -> Cuts:
    """Returns the cuts that stand for hosts that Ray has declared dead."""
    return frozenset(pair for pair in permutations(range(size), 2) if not {*pair}.isdisjoint(hosts))


def merged(one: History, other: History) -> History:
    """Merges two histories. A link is cut while it is cut in either."""
    history: list[tuple[float, Cuts]] = []
    now: dict[int, Cuts] = {}
    changes = [(at_s, source, cuts) for source, each in enumerate((one, other)) for at_s, cuts in each]
    for at_s, source, cuts in sorted(changes, key=itemgetter(0)):
        now[source] = cuts
        history.append((at_s, frozenset().union(*now.values())))
    return history


def longest_silence(answers_s: Sequence[float], history: History, size: int, end_s: float) -> float:
    """The longest time without an answer while the store could serve all the time, in seconds.

    `answers_s`: when somebody was answered, in order. `end_s`: clients asked until then. All by one clock.
    """
    longest_s, since_s = 0.0, None
    for at_s, cuts in [*history, (end_s, None)]:
        serves = cuts is not None and can_serve(cuts, size)
        if serves and since_s is None:
            since_s = at_s
        elif not serves and since_s is not None:
            between = answers_s[bisect_left(answers_s, since_s) : bisect_right(answers_s, at_s)]
            longest_s = max(longest_s, *(later - sooner for sooner, later in pairwise([since_s, *between, at_s])))
            since_s = None
    return longest_s
