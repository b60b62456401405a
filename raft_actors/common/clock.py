"""The machine's clocks, and the interfaces through which tests and the simulator pass in their own.

A member needs only the time, from a `Clock`. A client also waits and starts threads, so it has a `ClientRuntime`.
Leases are timed by a second clock, which keeps running while the machine is suspended. A `TimeLimit` is a
deadline on any clock.

Threads that wait for each other with a timeout use a `Wakeup` or a `TimedQueue`.
"""

from __future__ import annotations

import asyncio
import os
import queue
import random
import socket
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import Context
from functools import partial
from time import clock_gettime, clock_gettime_ns  # a real lease keeps the real clock, even in a simulated task
from typing import Any, Final, NamedTuple, Protocol, TypeAlias

from raft_actors.common.system import clock_that_counts_sleep
from raft_actors.errors import UnsupportedEnvironment


def monotonic_ms() -> int:
    """Returns the machine's monotonic time in milliseconds; only differences mean anything."""
    return time.monotonic_ns() // 1_000_000


_SLEEP_CLOCK: Final = clock_that_counts_sleep()
LEASE_CLOCK: Final = time.CLOCK_MONOTONIC if _SLEEP_CLOCK is None else _SLEEP_CLOCK
"""The clock by which a holder judges its lease or read lease. By a clock that stops while the machine sleeps, a holder
would trust a lease that has ended."""
COUNTS_SLEEP: Final = _SLEEP_CLOCK is not None
"""Whether `LEASE_CLOCK` keeps running while the machine sleeps."""
ACTOR_LEASE_S: Final = 0.1
"""Seconds for which a durable actor answers reads without asking its store (its commit/lease.py)."""
ACTOR_LEASE_WAIT_S: Final = 0.15
"""Seconds to wait for the end of such a lease, which leaves more than `RATE_PERCENT_MAX` demands. Releases work
together only if no lease of one outlasts the wait of another."""


def lease_clock_ms() -> int:
    """Returns the time on `LEASE_CLOCK` in milliseconds."""
    return clock_gettime_ns(LEASE_CLOCK) // 1_000_000


def lease_clock_s() -> float:
    """Returns the time on `LEASE_CLOCK` in seconds."""
    return clock_gettime(LEASE_CLOCK)


class LeaseTiming(NamedTuple):
    """The lengths of a durable actor's read lease and of the wait for its end, and the clock that measures both."""

    lease_s: float
    wait_s: float
    now_s: Callable[[], float] = lease_clock_s
    sleep: Callable[[float], object] = time.sleep

    def sleep_until(self, time_s: float) -> None:
        while (left_s := time_s - self.now_s()) > 0:
            self.sleep(left_s)


NO_LEASE: Final = LeaseTiming(lease_s=0, wait_s=0)


class Clock(Protocol):
    """Monotonic milliseconds; only differences mean anything."""

    def now_ms(self) -> int:
        """Returns the current time."""


class MonotonicClock:
    """The machine's monotonic clock."""

    now_ms = staticmethod(monotonic_ms)


class TimeLimit:
    """The deadline of a call that has several steps. Each step uses the remaining time as its timeout.

    Deadlines that use the same clock can be compared with `<`, so `min` returns the earliest deadline.
    """

    def __init__(self, timeout_s: float, now_s: Callable[[], float] | None = None) -> None:
        """The deadline is `timeout_s` seconds from now. `now_s` is the clock; by default the monotonic one."""
        self._now_s = now_s or time.monotonic
        self.at_s = self._now_s() + timeout_s

    @property
    def left_s(self) -> float:
        """Seconds until the deadline; 0 once it has passed."""
        return max(0.0, self.at_s - self._now_s())

    @property
    def next_timeout_s(self) -> float:
        """Like `left_s`, but at least a millisecond, for a call whose timeout must be positive."""
        return max(0.001, self.left_s)

    @property
    def has_passed(self) -> bool:
        return self._now_s() >= self.at_s

    def shifted(self, seconds: float) -> TimeLimit:
        """Returns a deadline that is so many seconds later, or earlier if they are negative."""
        other = TimeLimit(0.0, self._now_s)
        other.at_s = self.at_s + seconds
        return other

    def __lt__(self, other: TimeLimit) -> bool:
        return self.at_s < other.at_s


# -- waits between threads --------------------------------------------------------------------------------------------


class Wakeup:
    """Lets a thread sleep until another thread wakes it. After each wait, the thread must look for work."""

    def __init__(self) -> None:
        self._gate = threading.Lock()
        """Unlocked while a wake-up is pending."""
        self._gate.acquire()

    def wait(self, timeout_s: float | None) -> bool:
        """Returns True once a wake-up is pending, or False after `timeout_s` seconds. None: no limit."""
        return self._gate.acquire(True, -1 if timeout_s is None else max(0.0, timeout_s))

    def wake(self) -> None:
        """Ends the current wait, or else the next one. It is one step and never blocks, unlike `threading.Event.set`,
        so a signal handler may call or interrupt it."""
        if self._gate.locked():
            try:
                self._gate.release()
            except RuntimeError:  # another thread was quicker
                return


class TimedQueue[T](queue.SimpleQueue[T]):
    """A queue whose every wait has a limit. Thread-safe. Its user must bound its length."""

    def get(self, timeout_s: float) -> T:  # type: ignore[override]
        """Waits for the oldest item. Raises `queue.Empty` after `timeout_s` seconds, which may be negative."""
        return super().get(timeout=max(0.0, timeout_s))


# -- a client's runtime -----------------------------------------------------------------------------------------------

Step: TypeAlias = Callable[[], float | None]
"""One round of background work. Returns the seconds until the next round, or None if the work has ended."""


class Worker(Protocol):
    """Repeats a `Step` in the background, one round at a time."""

    @property
    def is_current(self) -> bool:
        """Whether the calling code runs inside the step."""

    def wake(self) -> None:
        """Makes another round begin soon. Takes no lock, so a signal handler may call it."""

    def join(self, timeout_s: float) -> None:
        """Waits for the end of the work, at most `timeout_s` seconds. Returns at once inside the step."""


class ClientRuntime:
    """What a client takes from its process: the time, waits, background threads and random numbers.

    This class gives the real ones. A simulation passes in a subclass, in which a wait advances virtual time. So the
    client's code never uses `time`, starts a thread or blocks, except through its runtime.
    """

    is_simulated = False
    membership: Any = None
    """That of a simulation."""
    rng: random.Random = random.SystemRandom()
    """It has no state, so a forked child draws other numbers than its parent."""

    def now_s(self) -> float:
        """Returns the monotonic time. `now_ms` and `now_ns` read the same clock."""
        return time.monotonic()

    def now_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def now_ns(self) -> int:
        return time.monotonic_ns()

    def from_monotonic_ns(self, reading_ns: int) -> int:
        """Returns what `now_ns` was at this reading of `time.monotonic`, which a simulated fault may skew."""
        return reading_ns

    def lease_clock_s(self) -> float:
        return lease_clock_s()

    def time_of_day_ns(self) -> int:
        """Returns the time since 1970."""
        return time.time_ns()

    def process_id(self) -> int:
        return os.getpid()

    def host_name(self) -> str:
        return socket.gethostname()

    def start(self, name: str, step: Step) -> Worker:
        """Repeats `step` in a new daemon thread of this name. The first round begins at once."""
        return _Thread(name, step)

    def start_polling(self, name: str, step: Step, delay_s: float) -> Worker:
        """Like `start`, for a worker that is never woken. The first round begins after `delay_s`.

        Its pauses follow the monotonic clock. Some builds of Python time a wait that can be woken by the wall clock, so
        setting that clock back prolongs the wait.
        """
        return _Thread(name, partial(_poll, step, delay_s))

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def acquire(self, lock: threading.Lock, timeout_s: float | None) -> bool:
        """Waits for the lock, and returns whether it was acquired. None: no limit."""
        return lock.acquire(timeout=-1 if timeout_s is None else max(0.0, timeout_s))

    def get[T](self, items: TimedQueue[T], timeout_s: float) -> T:
        """Waits for an item. Raises `queue.Empty`."""
        return items.get(timeout_s)

    def result[T](self, future: Future[T], timeout_s: float) -> T:
        """Waits for the future's result. Raises `TimeoutError`, or the future's exception."""
        return future.result(timeout_s)

    def future_waiters(self) -> list[Any]:
        """Returns an empty list in which `concurrent.futures.wait` and `as_completed` register with a future."""
        return []

    def must_not_block(self, loop: asyncio.AbstractEventLoop) -> bool:
        """Whether code in this running event loop must not block. Notebook cells also run in a loop, but may block."""
        notebook = sys.modules.get("IPython")
        return notebook is None or notebook.get_ipython() is None

    def require_caller(self) -> None:
        """Raises `UnsupportedEnvironment` in a simulation, if the calling thread is not this process's."""

    def require_own_loop(self) -> None:
        """Raises if a wait in the running event loop would never end. In real time, that is a simulation's loop."""
        try:
            loop = asyncio.get_running_loop()
        except RuntimeError:  # `asyncio.wrap_future` can be given a loop that is not running
            return
        if getattr(loop, "is_simulated", False):
            raise UnsupportedEnvironment(
                "a client that keeps the real time was awaited in a coroutine of a simulation, which cannot wait for "
                "it: use a client from sim.connect() there, and call this one outside the simulation's coroutines"
            )

    def require_ray(self, what: str) -> None:
        """Raises `UnsupportedEnvironment` in a simulation, which lacks `what`."""


REAL: Final = ClientRuntime()


def _poll(step: Step, delay_s: float) -> None:
    wait_s: float | None = delay_s
    while wait_s is not None:
        time.sleep(wait_s)
        wait_s = step()


class _Thread:
    """The `Worker` of the real runtime."""

    def __init__(self, name: str, step: Step) -> None:
        self._wakeup = Wakeup()
        # An empty context, or the thread could inherit the locks and spans of the code that happens to start it.
        self._thread = threading.Thread(target=Context().run, args=(self._run, step), name=name, daemon=True)
        self._thread.start()

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    def wake(self) -> None:
        self._wakeup.wake()

    def join(self, timeout_s: float) -> None:
        if not self.is_current:
            self._thread.join(timeout_s)

    def _run(self, step: Step) -> None:
        while (wait_s := step()) is not None:
            self._wakeup.wait(wait_s)
