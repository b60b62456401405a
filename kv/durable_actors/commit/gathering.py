"""Delays a commit briefly, so that concurrent callers share it.

A commit costs ten times what Ray spends on a call. Without this wait, 16 callers would fall into a commit for the
quickest caller and one for the other 15. So the owner of a queue of callers, such as committer.py, calls
`Gathering.wait` before a commit. The wait ends when as many callers have arrived as the last commit has seen, or when
no further caller comes. The wait decides only speed.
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
    """Watches a queue that has an item for each waiting caller. Its owner holds `lock` to change the queue, and to call
    `note_arrival` and `wait`."""

    def __init__(self, queue: Sized, lock: threading.Lock) -> None:
        self._queue, self._complete = queue, threading.Condition(lock)
        self.expected_count = 1
        """The number of callers for which the next commit waits. The owner sets it to the length of the queue at the
        end of a commit, that commit's own callers included. So a single caller never waits."""
        self._gap_s = 0.0
        """The seconds for which `wait` waits for one further caller."""
        self._last_arrival_s = 0.0
        """When the last caller arrived, or when `wait` began if that is later."""

    def note_duration(self, commit_s: float) -> None:
        self._gap_s = min(commit_s, GAP_S_MAX)

    def note_arrival(self) -> None:
        self._last_arrival_s = time.monotonic()
        if len(self._queue) == self.expected_count:
            self._complete.notify()

    def wait(self) -> None:
        """Returns when the expected callers have arrived, or no further caller comes."""
        self._last_arrival_s = time.monotonic()
        deadline_s = self._last_arrival_s + GAPS * self._gap_s
        while len(self._queue) < self.expected_count:
            if (wait_s := min(self._last_arrival_s + self._gap_s, deadline_s) - time.monotonic()) <= 0:
                return
            self._complete.wait(wait_s)
