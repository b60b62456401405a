"""The job queues of a peer: the inbox of the engine, and the queues of the daemon threads.

The *engine* (engine.py) is the peer's Raft logic, and a *job* is a function to run. runtime.py creates the threads.

The engine is not thread-safe, so a mutex in the inbox guards it. The *engine thread* is whichever thread holds that
mutex at the moment.

Handing a job from one Python thread to another costs more than most jobs do, because the receiving thread must wake up
and then wait for the GIL. A request from another peer would pay that cost four times: to the engine, to the disk, back
to the engine, and to the thread that replies. So when a thread submits a job and the mutex is free, the thread takes
the mutex and runs the job itself, after any earlier jobs. A dedicated thread, the *engine daemon*, runs the remaining
jobs: jobs from threads that may only enqueue, and jobs that arrived while another thread held the mutex.

Why this is safe:

- Only the thread that holds the mutex dequeues jobs. So jobs run one at a time, in order of arrival.
- No job does blocking I/O. So the mutex is never held during blocking I/O.
- A thread runs at most the jobs that were queued when it acquired the mutex. So no thread is delayed for long.
- A thread that submits a later job either acquires the mutex itself or wakes the engine daemon. So no job is forgotten.

The inbox needs no size limit: every job holds a resource that is bounded elsewhere, namely a handler thread of the
actor, a slot of the call window, a write in flight, or a timer.

A `WorkQueue` avoids the hand-off in the other direction, from the engine thread to a daemon. If the daemon is idle and
the inbox is empty, the engine thread runs a small job itself. Once there is a backlog, the daemon runs the jobs, in
parallel with the engine. In both cases the queue's jobs run in order, one at a time: only the engine thread submits
them, so no other job can start while the engine thread is running one.
"""

from __future__ import annotations

import queue
import threading
from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from raft_actors.clock import Wakeup
from raft_actors.errors import DaemonFailed
from raft_actors.peer.engine import PeerEngine

Job: TypeAlias = Callable[[PeerEngine], None]
Work: TypeAlias = Callable[[], None]


class Inbox(Wakeup):
    """Runs jobs in order of arrival. No job runs before `begin`, after `close`, or after a job has failed.

    The engine daemon sleeps in `wait`, which returns when another thread has left a job for the daemon.
    """

    def __init__(
        self, on_failure: Callable[[BaseException], None], afterwards: Callable[[], None] = lambda: None
    ) -> None:
        """`on_failure` is called at most once, with a job's exception, in the thread that ran the job.

        `afterwards` is called by each thread that has run jobs, after it releases the mutex, unless the thread passed
        its own callback to `put_and_work`.
        """
        super().__init__()
        self._afterwards = afterwards
        self._on_failure = on_failure
        self._engine: PeerEngine | None = None
        self._jobs: deque[Job] = deque()
        self._mutex = threading.Lock()
        self._closed = False

    def begin(self, engine: PeerEngine) -> None:
        """Start running jobs on this engine."""
        self._engine = engine

    def put(self, job: Job) -> None:
        """Queue a job for the engine daemon. Never blocks, so it suits threads that must not be delayed."""
        if not self._closed:
            self._jobs.append(job)
            self.wake()

    def put_and_work(self, job: Job, afterwards: Callable[[], None] | None = None) -> None:
        """Queue a job; if the mutex is free, run it in the calling thread, after the earlier jobs.

        If this thread acquired the mutex, it calls `afterwards` after releasing it; `afterwards` may block.
        """
        if self._closed:
            return
        self._jobs.append(job)
        holds_mutex = self._mutex.acquire(blocking=False)
        if holds_mutex:
            try:
                self._run_queued()
            finally:
                self._mutex.release()
        if self._jobs:  # another thread held the mutex, or more jobs arrived while this thread held it
            self.wake()
        if holds_mutex:
            (afterwards or self._afterwards)()

    def work(self, timeout_s: float, last_job: Job) -> None:
        """Run the queued jobs, then `last_job`, if the mutex is acquired within `timeout_s`. For the engine daemon."""
        if not self._mutex.acquire(timeout=timeout_s):
            self.wake()  # retry at once
            return
        try:
            self._run_queued()
            if self._engine is not None:
                self._run_job(last_job, self._engine)
        finally:
            self._mutex.release()
        if self._jobs:
            self.wake()
        self._afterwards()

    def close(self, timeout_s: float) -> None:
        """Stop running jobs, and wait at most `timeout_s` for the job in progress."""
        self._closed = True
        if self._mutex.acquire(timeout=timeout_s):
            self._jobs.clear()
            self._mutex.release()

    def __len__(self) -> int:
        return len(self._jobs)

    # -- inside -------------------------------------------------------------------------------------------------------

    def _run_queued(self) -> None:
        """Run the jobs that are queued now. The caller holds the mutex."""
        if self._engine is None:
            return
        for _ in range(len(self._jobs)):
            self._run_job(self._jobs.popleft(), self._engine)

    def _run_job(self, job: Job, engine: PeerEngine) -> None:
        if self._closed:
            return
        try:
            job(engine)
        except BaseException as failure:  # reported as a failure of the engine daemon, whichever thread ran the job
            self._closed = True
            self._on_failure(failure)
            if not isinstance(failure, Exception):
                raise


class WorkQueue:
    """Jobs that the engine thread submits and one daemon runs. The engine thread may run small jobs itself."""

    def __init__(self, name: str, inbox: Inbox, on_failure: Callable[[str, BaseException], None]) -> None:
        """`name` is the daemon's name. The engine thread runs no job itself while `inbox` has jobs waiting.

        A job that fails while the engine thread runs it is reported to `on_failure` under the daemon's name.
        """
        self.name = name
        self._inbox = inbox
        self._on_failure = on_failure
        self._jobs = queue.SimpleQueue[Work]()  # noqa: TID251 - no wait has a timeout
        self._unfinished = 0
        """Number of jobs that are queued for the daemon, or that the daemon is running."""
        self._lock = threading.Lock()
        """Guards `_unfinished`. It is never held while a job runs."""

    def put(self, job: Work, *, direct: bool = False) -> None:
        """Queue the job for the daemon, or run it now.

        Pass `direct=True` if the job is small and cannot block, so that the engine thread may run it.
        """
        with self._lock:
            idle = self._unfinished == 0
            if not (direct and idle and len(self._inbox) == 0):
                self._unfinished += 1
                self._jobs.put(job)
                return
        try:
            job()
        except Exception as failure:  # the peer stops, as it would for the daemon
            self._on_failure(self.name, failure)

    def wake(self) -> None:
        """Wake the daemon to check whether it must stop. Any thread may call this."""
        self.put(lambda: None)

    def run(self, stop: threading.Event) -> None:
        """Run the daemon: execute jobs until `stop` is set. No job waits for a reply."""
        while not stop.is_set():
            job = self._jobs.get()
            try:
                job()
            finally:
                with self._lock:
                    self._unfinished -= 1


class Daemon:
    """A named thread that runs `body(stop)` until it is asked to stop. `stop()` raises the thread's failure, if any.

    `on_failure` is called once, in the failing thread, with the daemon's name and the exception. The whole peer then
    stops, because a peer that only partly works is worse for the group than a stopped peer.

    `wake` interrupts an unbounded wait in the body. It is called after `stop` is set, even if the body is not waiting.
    """

    def __init__(
        self,
        name: str,
        body: Callable[[threading.Event], None],
        on_failure: Callable[[str, BaseException], None],
        wake: Callable[[], None] = lambda: None,
    ) -> None:
        self.name = name
        self._wake = wake
        self._body = body
        self._on_failure = on_failure
        self._stop = threading.Event()
        self._failure: BaseException | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def ask_to_stop(self) -> None:
        """Set the stop event and return at once."""
        self._stop.set()
        self._wake()

    def stop(self, timeout_s: float) -> None:
        """Ask the thread to stop and wait at most `timeout_s`. Raises `DaemonFailed` if it failed or still runs."""
        self.ask_to_stop()
        if threading.current_thread() is not self._thread and self._thread.ident is not None:
            self._thread.join(max(0.0, timeout_s))
            if self._thread.is_alive():
                raise DaemonFailed(
                    f"{self.name}: did not end within {timeout_s:.1f} s after this thread was asked to stop: "
                    "check for a hung disk, then restart the member"
                )
        if self._failure is not None:
            raise DaemonFailed(f"{self.name}: {type(self._failure).__name__}: {self._failure}") from self._failure

    def wait(self) -> None:
        """Wait for the thread to exit, without a timeout. Call this only from a thread that blocks no caller."""
        if self._thread.ident is not None:
            self._thread.join()

    def _run(self) -> None:
        try:
            self._body(self._stop)
        except BaseException as failure:  # stored, reported, and raised again by stop()
            self._failure = failure
            self._on_failure(self.name, failure)
