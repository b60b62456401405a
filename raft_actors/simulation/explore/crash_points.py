"""A *crash point* is the moment before or after a write of a task or an actor, or before a remote call's reply.

The first run shows them all. Each gets a run that repeats the first, with one kill at that microsecond.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from typing import NamedTuple

from raft_actors.faults.random_lists import RESTART_S, Entry


class KillPoint(NamedTuple):
    """A crash point. `at_us` counts from the scenario's start. The points at one line of code share their `line`."""

    at_us: int
    task: str
    line: Hashable


def kills_at(points: Sequence[KillPoint]) -> list[Entry]:
    """Returns one kill for each point. Every line has its turn before any has another, as a search may stop early."""
    hits, turns = Counter[Hashable](), dict[tuple[int, str], int]()
    for at_us, task, line in points:
        if (at_us, task) not in turns:
            turns[at_us, task] = hits[line]
            hits[line] += 1
    return [(at_us / 1e6, RESTART_S, "kill", task) for at_us, task in sorted(turns, key=turns.__getitem__)]
