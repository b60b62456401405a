"""Draws *stalls*: brief pauses of tasks, which change the order of their calls as a slow start or a busy machine does.

In a simulation, tasks that are started together run in step, so a race that needs another order never shows. A run
therefore stalls one task after one of its calls, and often makes other tasks so late that they act during that stall:

    parent   ..works..........commit [stalled........] put
    child    [stalled..................] get, commit
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from random import Random
from typing import Final, NamedTuple

from raft_actors.faults.random_lists import Entry

STALL_S_MIN: Final = 0.05
"""Enough for a few calls of another task."""
STALL_S_MAX: Final = 2.5
"""On Ray, tasks that were started together can be so far apart. It is shorter than a call's default timeout."""
STALL_LEAD_US: Final = 2_000
"""How long before the end of a call a stall begins, at most. Other stalls shift the call by about that much."""
LATE_TASK_COUNTS: Final = (0, 1, 1, 1, 1, 2)
"""What a run draws."""


class StallPoint(NamedTuple):
    """A moment of the first run, in microseconds since the scenario began: a task's start, or the end of a call."""

    at_us: int
    task: str


def draw_stalls(rng: Random, points: Sequence[StallPoint], length_s: float) -> Iterator[list[Entry]]:
    """Yields lists without end, unless there is no point. Each point has its turn before any has a second one."""
    while points:
        for point in rng.sample(points, len(points)):
            stall_s = round(rng.uniform(STALL_S_MIN, min(STALL_S_MIN + 2 * length_s, STALL_S_MAX)), 3)
            stalls = [(point.at_us / 1e6, stall_s, "pause", point.task)]
            earlier = [each for each in points if each.task != point.task and each.at_us <= point.at_us]
            for _ in range(rng.choice(LATE_TASK_COUNTS)):
                if earlier:
                    late = rng.choice(earlier)
                    earlier = [each for each in earlier if each.task != late.task]
                    late_s = (point.at_us - late.at_us) / 1e6 + rng.uniform(0.2, 0.6) * stall_s
                    stalls.append((late.at_us / 1e6, round(late_s, 3), "pause", late.task))
            yield sorted(stalls)
