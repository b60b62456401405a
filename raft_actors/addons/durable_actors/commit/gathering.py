"""Delays a commit briefly, so that concurrent callers share it.

Suppose that 16 callers each call an actor in a loop. A commit answers all 16, and their next calls arrive one by one.
Without a delay, the first call to arrive would get a commit of its own, and the other 15 would wait for a second
commit. That is slow, because a commit costs ten times what Ray spends on a call.

So the code that keeps the queue of waiting callers, such as committer.py, calls `Gathering.wait` before a commit. The
wait ends when the queue is as long as it was at the end of the previous commit, or when callers stop arriving. The wait
affects only speed, and never correctness.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Sized
from typing import Final

GAP_S_MAX: Final = 0.01
"""A commit waits for the next caller for as long as the last commit took, and at most this many seconds."""
GAPS: Final = 6
"""The whole wait before a commit lasts at most this many times as long as the wait for one caller."""


class Gathering:
    """Watches a queue that has an item for each waiting caller. Hold `lock` to change the queue, and to call
    `note_arrival` and `wait`."""

    def __init__(self, queue: Sized, lock: threading.Lock, gap_s_max: float = GAP_S_MAX) -> None:
        self._gap_s_max = gap_s_max
        self._queue = queue
        self._complete = threading.Condition(lock)
        self.expected_count = 1
        """The number of callers for which the next commit waits. The code that commits sets this to the length of the
        queue at the end of a commit, that commit's own callers included. So a single caller never waits."""
        self._gap_s = 0.0
        """The seconds for which `wait` waits for one further caller."""
        self._last_arrival_s = 0.0
        """When the last caller arrived, or when `wait` began if that is later."""

    def note_duration(self, commit_s: float) -> None:
        """Call this after each commit, with the seconds that the commit took."""
        self._gap_s = min(commit_s, self._gap_s_max)

    def note_arrival(self) -> None:
        """Call this after adding a caller to the queue."""
        self._last_arrival_s = time.monotonic()
        if len(self._queue) == self.expected_count:
            self._complete.notify()

    def wait(self) -> None:
        """Returns when the expected callers have arrived, or no further caller comes. Releases `lock` meanwhile."""
        self._last_arrival_s = time.monotonic()
        deadline_s = self._last_arrival_s + GAPS * self._gap_s
        while len(self._queue) < self.expected_count:
            until_s = min(self._last_arrival_s + self._gap_s, deadline_s)
            wait_s = until_s - time.monotonic()
            if wait_s <= 0:
                return
            self._complete.wait(wait_s)
