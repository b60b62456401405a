"""One attempt at a restore: what it is doing now, whether it was abandoned, and its retries during a bucket outage.

A step of the restorer (restorer.py) can block for long, for example in a download. Through `RestoreAttempt`, another
thread reads the step's progress, or tells the step to give up.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from raft_actors.cluster.clock import BlockingClock
from raft_actors.config import MIB
from raft_actors.errors import BucketUnreachable

POLL_S: Final = 1.0
REPEAT_S: Final = 60.0
"""Seconds for which a step is retried after the bucket first fails to answer."""


class RestoreAttempt:
    """Lets the restorer's creator watch and abandon a step that blocks in another thread."""

    def __init__(self, clock: BlockingClock) -> None:
        self._now_s = clock.now_s
        self.activity: str | None = None
        """What the current step is doing, for the user who waits: "downloading s3://bucket/store: 3.0 of 8.0 MiB"."""
        self.abandoned = clock.event()
        self._repeat_s = REPEAT_S

    def report_bytes(self, activity: str, read_bytes: int, total_bytes: int) -> None:
        self.activity = f"{activity}: {read_bytes / MIB:.1f} of {total_bytes / MIB:.1f} MiB"

    def pause(self) -> bool:
        """Sleeps between two polls. Returns False, at once, if the attempt is abandoned."""
        return not self.abandoned.wait(POLL_S)

    def with_retries[T](self, step: Callable[[], T]) -> T:
        """Runs `step`. While the bucket is unreachable, retries for up to `REPEAT_S`, and then raises the failure."""
        until_s = math.inf  # the first failure sets this deadline
        while True:
            try:
                return step()
            except BucketUnreachable as failure:
                until_s = min(until_s, self._now_s() + self._repeat_s)
                self.activity = f"trying again: {failure}"
                if self._now_s() >= until_s or not self.pause():
                    raise

    def disable_retries(self) -> None:
        """For a bucket that was unreachable from the beginning. Retries are meant for an outage during the restore."""
        self._repeat_s = 0
