"""Lets the path of a durable actor's call be written once, as a coroutine, for both sync and async methods.

A call waits, for the mutex or for its commit, with `await waiter.wait(latch)`. In a sync method the waiter is
`Blocking`, which blocks the thread, so the coroutine never suspends. In an async method it is `Suspending`, which
awaits a future. A `Latch` is a one-time event that wakes both kinds.

Two more classes run work outside the call's own thread or task:

- `BackgroundThread`: a durable actor uses only the store's blocking calls. An async method hands such a call to this
  thread, so the event loop keeps running, and a cancellation never interrupts a commit.
- `Timers`: runs delayed jobs, such as saving the changes of background work.
"""

from __future__ import annotations

import asyncio
import contextlib
import threading
from collections.abc import Callable, Coroutine, Iterable
from concurrent.futures import Future
from contextvars import Context
from typing import Any, Final, Protocol

from raft_actors.addons.durable_actors import cpython
from raft_actors.addons.durable_actors.scheduling.pool import WorkerPool
from raft_actors.addons.durable_actors.store import run
from raft_actors.common.process import settle, start_daemon


class Latch:
    """Opens once, for threads and coroutines alike. Thread-safe.

    When calls overlap, each of them waits for a latch, so a latch has to be cheap. A `Future` costs several times as
    much. It would also wake an event loop once for each call, whereas `open_all` wakes the loop once for all calls of a
    commit.

    No wake-up is lost: a waiter adds itself before it checks `is_open`, and `open_all` sets `is_open` before it takes
    the waiters."""

    __slots__ = ("is_open", "waiters")

    def __init__(self) -> None:
        self.is_open = False
        self.waiters: list[threading.Lock | asyncio.Future[None]] = []
        """A locked `Lock` for each waiting thread, and a future for each waiting coroutine."""

    def open(self) -> None:
        open_all((self,))


def open_all(latches: Iterable[Latch]) -> None:
    """Opens these latches, and wakes each event loop only once. No latch may be open already."""
    by_loop: dict[asyncio.AbstractEventLoop, list[asyncio.Future[None]]] = {}
    for latch in latches:
        latch.is_open = True
        for waiter in latch.waiters.copy():
            if isinstance(waiter, asyncio.Future):
                by_loop.setdefault(waiter.get_loop(), []).append(waiter)
            else:
                waiter.release()
    for loop, futures in by_loop.items():
        with contextlib.suppress(RuntimeError):  # the loop is closed, and its waiters are gone with it
            loop.call_soon_threadsafe(resume, *futures)


def resume(*futures: asyncio.Future[None]) -> None:
    """Wakes the tasks that still wait for these futures. Call this in their event loop."""
    for future in futures:
        if not future.done():
            future.set_result(None)


def is_on_event_loop() -> bool:
    return cpython.running_loop() is not None


class BackgroundThread:
    """Runs jobs in order, one at a time, on a thread of a pool. Thread-safe."""

    def __init__(self, pool: WorkerPool | None = None) -> None:
        """`pool`: None for a pool of its own."""
        self._pool = pool or WorkerPool()
        self._lock = threading.Lock()
        self._jobs: list[tuple[Callable[[], Any], Future[Any]]] = []
        self._is_running = False

    def stop_lingering(self) -> None:
        """From now on, the pool's threads end as soon as they have no job."""
        self._pool.stop_lingering()

    def submit(self, job: Callable[[], Any]) -> Future[Any]:
        """Queues the job. Raises `RuntimeError` if the process can start no thread, and the job then never runs."""
        future: Future[Any] = Future()
        with self._lock:
            if not self._is_running:
                self._pool.submit(self._run)
                self._is_running = True
            self._jobs.append((job, future))
        return future

    def _run(self) -> None:
        while True:
            with self._lock:
                if not self._jobs:
                    self._is_running = False
                    return
                job, future = self._jobs.pop(0)
            settle(job, future)
            del job, future  # the traceback of the job's exception holds this frame


def submit_once(job: Callable[[], Any]) -> Future[Any]:
    """Runs the job in a thread that ends with the job."""
    pool = WorkerPool()
    pool.stop_lingering()
    return pool.submit(job)


class CallWaiter(Protocol):
    """The way in which one call waits."""

    may_call_store: bool
    """Whether the call's own thread may make the store's blocking calls. False in the thread of an event loop."""

    async def wait(self, latch: Latch, timeout_s: float | None = None) -> None:
        """Returns when the latch is open, or the time is up."""


class Blocking:
    """Blocks the thread. Its coroutine never suspends."""

    def __init__(self) -> None:
        self.may_call_store = not is_on_event_loop()

    async def wait(self, latch: Latch, timeout_s: float | None = None) -> None:
        # The second `acquire` blocks until `open_all` releases the lock.
        woken = threading.Lock()
        woken.acquire()
        latch.waiters.append(woken)
        try:
            if not latch.is_open:
                woken.acquire(timeout=-1 if timeout_s is None else timeout_s)
        finally:
            latch.waiters.remove(woken)


class Suspending:
    """Suspends the task."""

    may_call_store = False

    async def wait(self, latch: Latch, timeout_s: float | None = None) -> None:
        loop = asyncio.get_running_loop()
        woken = loop.create_future()
        latch.waiters.append(woken)
        timer = None if timeout_s is None else loop.call_later(timeout_s, resume, woken)
        try:
            if not latch.is_open:
                await woken
        finally:
            latch.waiters.remove(woken)
            if timer is not None:
                timer.cancel()


_TIMER_TASKS: Final[set[asyncio.Task[None]]] = set()
"""Keeps the tasks of running timers alive, because an event loop refers to its tasks only weakly."""


class Timers:
    """The library's delayed jobs for one durable actor or entity, which run outside any call. Unlike the timers of
    `kv.send`, these jobs are not stored. Thread-safe."""

    def __init__(self) -> None:
        self._closed = threading.Event()

    def close(self) -> None:
        """Drops the jobs that have not begun, and all later ones."""
        self._closed.set()

    def run_later(
        self,
        loop: asyncio.AbstractEventLoop | None,
        delay_s: float,
        job: Callable[[CallWaiter], Coroutine[Any, Any, Any]],
    ) -> None:
        """Runs the job after a delay: on the actor's event loop, or in a thread if the actor has none."""

        def run_in_thread() -> None:
            if not self._closed.wait(delay_s):
                run(job(Blocking()))

        def begin_task() -> None:
            if not self._closed.is_set():
                task = asyncio.create_task(job(Suspending()))
                _TIMER_TASKS.add(task)
                task.add_done_callback(_TIMER_TASKS.discard)

        if loop is None:
            start_daemon("kv-durable-timer", run_in_thread)
            return
        with contextlib.suppress(RuntimeError):  # the loop is closed, and the actor's tasks have ended with it
            # With an empty context, the job does not count as part of the call that has set the timer.
            loop.call_soon_threadsafe(loop.call_later, delay_s, begin_task, context=Context())
