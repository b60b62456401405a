"""Runs jobs, such as loads and commits, in threads that start on demand and end when they have been idle for a while.

The threads are daemons: an executor's thread would keep the process from exiting while a job waits through an outage.
"""

from __future__ import annotations

import contextlib
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context
from typing import Any, Final, TypeAlias

from raft_actors.common.process import settle

IDLE_S: Final = 2.0
"""Seconds without a job after which a thread ends."""
EAGER_THREADS: Final = 128
"""Up to this many threads, a job that finds no idle thread gets a new one at once."""
STALL_S: Final = 0.02
"""If no job has begun for this many seconds although jobs are waiting, the pool counts as stalled."""

_Job: TypeAlias = tuple[Callable[[], Any], Future[Any]]


class _PoolThread(threading.Thread):
    pass  # a class of its own, so that `outside_pools` can recognise these threads


def outside_pools(threads: list[threading.Thread]) -> list[threading.Thread]:
    """Returns these threads without those of any `WorkerPool`, so that threads.py examines only the user's threads."""
    return [thread for thread in threads if type(thread) is not _PoolThread]


class WorkerPool:
    """Runs jobs side by side. Thread-safe.

    The number of threads has no limit, because a job may wait for a later one, as when one object of the process calls
    another. But beyond `EAGER_THREADS`, a new thread begins only when no job has begun for `STALL_S`. So a burst of
    10,000 short jobs does not start 10,000 threads.

    Idle threads wake up one after another: a thread that takes a job wakes the next if more jobs wait. So 64 jobs that
    block get 64 threads, but a few threads run 64 short jobs, and the others do not compete for the GIL."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._jobs: deque[_Job] = deque()
        self._thread_count = 0
        self._idle_count = 0
        """The threads without a job, including those that are starting."""
        self._sleeping_count = 0
        """The idle threads that are in `_sleep`."""
        self._is_waking = False
        """Whether a sleeping thread was notified, and none has left `_sleep` since."""
        self._has_spare = False
        """Whether there is a spare: a thread beyond `EAGER_THREADS` that takes no job until the pool stalls. There is
        at most one."""
        self._last_begun_s = 0.0
        self._may_linger = True
        """Whether a thread without a job waits `IDLE_S` for another job before it ends."""

    def stop_lingering(self) -> None:
        """From now on, a thread ends as soon as it has no job. For example, a host calls this when it closes."""
        with self._changed:
            self._may_linger = False
            self._changed.notify_all()

    def submit[T](self, job: Callable[[], T]) -> Future[T]:
        """Runs the job in a thread of the pool. Raises `RuntimeError` if the process can start no thread, and the job
        then never runs."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()  # a cancelled future would reject its result, and so end the thread
        with self._changed:
            self._grow_for(len(self._jobs) + 1)
            self._jobs.append((job, future))
            self._wake_one()
        return future

    def _wake_one(self) -> None:
        """Ensures that one sleeping thread, if there is any, will look at the jobs. The caller holds the lock."""
        if self._sleeping_count and not self._is_waking:
            self._changed.notify()
            self._is_waking = True

    def _sleep(self, timeout_s: float) -> None:
        """The caller holds the lock, and must look at the jobs afterwards."""
        self._sleeping_count += 1
        self._changed.wait(timeout_s)
        self._sleeping_count -= 1
        self._is_waking = False

    def _grow_for(self, job_count: int) -> None:
        """Starts one thread if the idle threads are too few for this many waiting jobs. The caller holds the lock."""
        if job_count > self._idle_count and not self._has_spare:
            is_spare = self._thread_count >= EAGER_THREADS
            _PoolThread(target=Context().run, args=(self._run, is_spare), name="kv-durable", daemon=True).start()
            self._has_spare = is_spare
            self._thread_count += 1
            self._idle_count += 1

    def _run(self, is_spare: bool) -> None:
        if is_spare:
            self._wait_for_stall()
        while (job := self._next_job()) is not None:
            settle(*job)
            del job  # an idle thread must not keep the job's result alive, which may be an actor's whole state
            with self._changed:
                self._idle_count += 1

    def _wait_for_stall(self) -> None:
        """Lets the spare thread sleep until no job has begun for `STALL_S`, or no job waits any more."""
        while True:
            with self._changed:
                wait_s = self._last_begun_s + STALL_S - time.monotonic()
                if wait_s <= 0 or not self._jobs:
                    self._has_spare = False
                    return
            time.sleep(wait_s)

    def _next_job(self) -> _Job | None:
        """Waits for a job and returns it. Returns None if no job has come, and this thread has to end."""
        with self._changed:
            until_s = time.monotonic() + IDLE_S
            while not self._jobs and self._may_linger and time.monotonic() < until_s:
                self._sleep(until_s - time.monotonic())
            self._idle_count -= 1
            if not self._jobs:
                self._thread_count -= 1
                return None
            job = self._jobs.popleft()
            if self._jobs:
                self._wake_one()
            self._last_begun_s = time.monotonic()
            with contextlib.suppress(RuntimeError):  # no thread can start, so the jobs wait for an existing one
                self._grow_for(len(self._jobs))
            return job
