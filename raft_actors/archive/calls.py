"""Deadlines for bucket calls that cannot be interrupted.

A system call on a dead network mount blocks forever, and obstore ignores Ctrl-C. Each call therefore runs in its own
thread, which the caller abandons at the deadline.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, wait
from typing import Final

from raft_actors.common.clock import TimeLimit
from raft_actors.common.process import in_thread
from raft_actors.errors import BucketUnreachable

TIMEOUT_S: Final = 60.0
"""The deadline of one call. It is long enough to transfer one part of a snapshot at 100 kB per second."""
THREADS_MAX: Final = 96
"""The maximum number of unfinished calls to one bucket, including abandoned calls: three batches of reads."""


class BucketCalls:
    """Runs the calls to one bucket, each within `timeout_s` and all within `total_s`. Thread-safe."""

    def __init__(self, uri: str, timeout_s: float, total_s: float = math.inf) -> None:
        self._uri = uri
        self._timeout_s = timeout_s
        self._total = TimeLimit(total_s)
        self._threads = threading.BoundedSemaphore(THREADS_MAX)

    def run[T](self, call: Callable[[], T]) -> T:
        """Returns the call's result. Raises its error, or `BucketUnreachable`."""
        return self.run_all([call])[0]

    def run_all[T](self, calls: Sequence[Callable[[], T]]) -> list[T]:
        """Runs the calls concurrently, and returns their results in order."""
        timeout_s = min(self._timeout_s, self._total.left_s)
        if timeout_s <= 0:
            raise BucketUnreachable(
                f"the timeout expired before the transfer to {self._uri} had finished: pass a longer timeout"
            )
        futures = [self._begin(call) for call in calls]
        if wait(futures, timeout_s).not_done:
            raise self._no_answer(f"within {timeout_s:.3g} s")
        return [future.result() for future in futures]

    def _begin[T](self, call: Callable[[], T]) -> Future[T]:
        if not self._threads.acquire(blocking=False):
            raise self._no_answer(f"to {THREADS_MAX} earlier calls")
        try:
            future = in_thread("bucket call", call)
        except RuntimeError:
            self._threads.release()
            raise BucketUnreachable(
                f"cannot start a thread to access {self._uri}: raise the process limit (ulimit -u)"
            ) from None
        future.add_done_callback(lambda _: self._threads.release())
        return future

    def _no_answer(self, when: str) -> BucketUnreachable:
        return BucketUnreachable(f"{self._uri} gave no answer {when}: check its server and the network")
