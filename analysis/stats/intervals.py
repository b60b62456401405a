"""Searches a run's operations for many faults at once.

An hour of random faults has a thousand faults, and may have a million operations. So these functions sort once, and
then search, instead of scanning all operations for each fault. They take NumPy arrays in any order.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np


def least_from(keys: Any, values: Any, bounds: Any, ceiling: int) -> Any:
    """Returns for each bound the least value among those whose key is at least the bound, and at most `ceiling`.

    For example, with invocations as keys and answers as values: the first answer to an operation invoked from then on.
    """
    order = np.argsort(keys, kind="stable")
    least = np.minimum.accumulate(np.append(values[order], ceiling)[::-1])[::-1]
    return least[np.searchsorted(keys[order], bounds)]


def in_flight(invoked: Any, ended: Any, starts: Any, ends: Any) -> Iterator[tuple[int, Any]]:
    """Yields each period's position, with the positions of the operations that were invoked by the period's end, and
    had not ended before its start. The periods come in the order of their starts."""
    order = np.argsort(invoked, kind="stable")
    firsts, lasts = invoked[order].searchsorted(starts), invoked[order].searchsorted(ends, "right")
    # `earlier` carries the open operations from start to start, so a call that never returns widens no search.
    earlier, seen_count = order[:0], 0
    for period in np.argsort(starts, kind="stable").tolist():
        start, end, first = starts[period], ends[period], firsts[period]
        earlier = np.concatenate([earlier, order[seen_count:first]])
        earlier, seen_count = earlier[ended[earlier] >= start], first
        rows = np.concatenate([earlier, order[first : lasts[period]]])
        yield period, rows[(invoked[rows] <= end) & (ended[rows] >= start)]
