"""Limits how long a Serve task consumer waits when the store is too full for its results.

processing.py asks `may_wait` after each rejection. Once the answer is no, it drops the result, so that the queue
drains.
"""

from __future__ import annotations

import math
from typing import Final

OVER_S: Final = 60.0
"""A shortage is over after this many seconds without a rejection. A waiting task retries far more often."""


class Shortage:
    """Measures how long a full store has been rejecting the results of a consumer's tasks.

    All tasks share one timeout. If each task waited for its own timeout, a day's backlog could take years to drain.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._began_s = self._rejected_s = -math.inf  # the times of the shortage's first and latest rejections

    def may_wait(self, now_s: float) -> bool:
        """Records a rejection, and returns whether the shortage has lasted less than the timeout."""
        if now_s - self._rejected_s > OVER_S:
            self._began_s = now_s
        self._rejected_s = now_s
        return now_s - self._began_s < self._timeout_s
