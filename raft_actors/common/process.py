"""Process-level utilities for the actors of a member, mostly to keep their pauses short and their memory small.

The parts are independent. In order: threads and CPU priority; calls in the background (`call_until`, `repeating`);
garbage collector tuning; returning freed memory to the system; closing sockets in forked children; and two metrics
(`StallGauge`, `RequestTimes`).
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import socket
import sys
import threading
import time
import weakref
from bisect import bisect_left
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextvars import Context
from typing import Final, NamedTuple

import psutil

SWITCH_INTERVAL_S: Final = 0.0001
"""How long a thread keeps the GIL while another waits. With Python's 5 ms, an answer would wait for a busy thread."""

FREEZE_AFTER: Final = 4
"""After this many collections of the garbage collector's middle generation (about 7,000 objects each),
`freeze_old_objects` calls `gc.freeze`. After 10, Python would begin a full collection."""
YOUNG_MAX: Final = 10_000
"""`freeze_old_objects` runs a collection if the garbage collector's youngest generation has more objects than this."""

GIVE_BACK_S: Final = 60.0
"""The interval at which `give_memory_back` returns freed memory to the system."""
GIVE_BACK_BYTES: Final = 64 * 1024 * 1024
"""Returning less memory than this is not worth pausing all threads."""
GIVE_BACK_SHARE: Final = 4
"""The freed memory must also be a quarter of the memory still in use, because the pause grows with the memory used."""

KEPT_S: Final = 60.0
"""`StallGauge` reports the longest stall for this many seconds, and then restarts its measurement."""


def switch_threads_often() -> None:
    """Lets a thread that has received a message run soon, although another thread of this process is busy."""
    sys.setswitchinterval(SWITCH_INTERVAL_S)


def niceness() -> int:
    """Returns the calling thread's niceness, from -20 to 19; 0 where the system does not say."""
    try:
        return os.getpriority(os.PRIO_PROCESS, 0)
    except OSError:
        return 0


def start_daemon(name: str, job: Callable[..., object], *arguments: object) -> threading.Thread:
    """Starts a thread in an empty context. It might otherwise inherit its starter's locks, transaction and spans."""
    thread = threading.Thread(target=Context().run, args=(job, *arguments), name=name, daemon=True)
    thread.start()
    return thread


def in_thread[T](name: str, call: Callable[[], T]) -> Future[T]:
    """Runs `call` in a new daemon thread. A thread pool would not do, because Python joins its threads at exit."""
    result: Future[T] = Future()
    start_daemon(name, settle, call, result)
    return result


def settle[T](job: Callable[[], T], future: Future[T]) -> None:
    """Runs the job, and gives its result or exception to the future."""
    try:
        future.set_result(job())
    except BaseException as failure:  # `future.result()` raises it again
        future.set_exception(failure)
        del future  # the exception's traceback holds this frame


def call_until(is_done: Callable[[], bool], call: Callable[[], object], *, every_s: float, times: int) -> None:
    """Run `call` now, then retry it in a thread until `is_done`, at most `times` times. Failed retries are logged."""

    def again() -> None:
        for _ in range(times):
            time.sleep(every_s)
            if is_done():
                return
            try:
                call()
            except Exception:
                logging.getLogger("raft_actors").exception(
                    "a retried call failed in the background; it is tried at most %d times, see the traceback", times
                )

    call()
    start_daemon("call until done", again)


@contextlib.contextmanager
def repeating(call: Callable[[], object], *, every_s: float, thread_name: str) -> Iterator[None]:
    """Repeats `call` in a thread during the block. The block's end waits for a call that is in progress."""
    stop = threading.Event()

    def run() -> None:
        while not stop.wait(every_s):
            call()

    thread = start_daemon(thread_name, run)
    try:
        yield
    finally:
        stop.set()
        thread.join()


def freeze_old_objects() -> None:
    """Keep full garbage collections short. Call this a few times a second; it is nearly free.

    A full collection scans every live container and pauses all threads: 130 ms for a million keys. The objects that
    survive two generations here are the log and the state, which have hardly any cycles. So they are frozen before a
    full collection is due. Reference counting still frees them; code that needs frozen cycles freed as well calls
    `collect_all`.

    Young collections need help too. Python counts new objects minus freed ones, so it collects nothing while a state is
    overwritten, and later scans all of it at once: 0.6 s for 500,000 queue items.
    """
    # This is `len(gc.get_objects(0))`, written so that no bytecode runs, and so no other thread, while the list exists.
    # The list refers to other threads' unfinished tuples, and `tuple(generator)` raises SystemError if it has to resize
    # a tuple that something else refers to.
    if sum(map(len, map(gc.get_objects, [0]))) > YOUNG_MAX:
        gc.collect(1)
    if gc.get_count()[2] >= FREEZE_AFTER:  # the middle generation's collections since the last full one or freeze
        gc.collect(1)  # young garbage must not be frozen with the rest
        gc.freeze()


def collect_all() -> None:
    """Run a full collection that includes frozen objects. Slow: use it only while no client is served."""
    gc.unfreeze()
    gc.collect()


def give_memory_back(every_s: float = GIVE_BACK_S) -> threading.Event:
    """Return freed pages to the system periodically, until the returned event is set or the process ends.

    The allocator keeps freed memory for reuse, in separate arenas for many threads. A log that repeatedly grows by tens
    of MiB and is compacted fragments them all, so the process grows although its data does not (the soak test measures
    this). Trimming pauses all threads: a few milliseconds for a peer and its log, a hundred for a 1 GiB state. So
    servers trim only when it pays off (`FreedMemory`).
    """
    stop = threading.Event()

    def run() -> None:
        while not stop.wait(every_s):
            trim_memory()

    if _can_trim():
        start_daemon("give memory back", run)
    return stop


def end_process() -> None:
    """End this process at once. If it is a detached actor's, Ray starts the actor again, without a state."""
    logging.shutdown()
    os._exit(1)


def trim_memory() -> None:
    """Return all freed pages to the system. Does nothing if the allocator cannot trim (musl)."""
    if _can_trim():
        psutil.heap_trim()


def _can_trim() -> bool:
    return hasattr(psutil, "heap_trim")


class FreedMemory:
    """Decides when to return memory to the system: once, after a state has shrunk a lot and stopped shrinking.

    The allocator would keep that memory, and Ray's memory monitor kills actors for their apparent usage.
    """

    def __init__(self) -> None:
        self._largest_bytes = 0
        self._last_bytes = 0

    def is_due(self, held_bytes: int, *, is_kept: bool = False) -> bool:
        """Call this periodically with the state's size. Returns True once after each large drop.

        is_kept: a snapshot still holds the old state in memory, so trimming is postponed.
        """
        is_shrinking = held_bytes < self._last_bytes
        self._last_bytes = held_bytes
        self._largest_bytes = max(self._largest_bytes, held_bytes)
        freed_bytes = self._largest_bytes - held_bytes
        if is_kept or is_shrinking or freed_bytes < max(GIVE_BACK_BYTES, held_bytes // GIVE_BACK_SHARE):
            return False
        self._largest_bytes = held_bytes
        return True


_not_for_forks: Final[weakref.WeakSet[socket.socket]] = weakref.WeakSet()


def keep_from_forks(connection: socket.socket) -> None:
    """Make forked children close their copy of this socket. A connection lives until its last copy is closed, so a
    child, such as a machine's or a user's worker, would otherwise hide this process's exit from the other side."""
    _not_for_forks.add(connection)


def _close_copies() -> None:
    for connection in tuple(_not_for_forks):
        if (descriptor := connection.detach()) >= 0:  # `close` would leave it open for an event loop that holds it, too
            os.close(descriptor)


os.register_at_fork(after_in_child=_close_copies)


class Stall(NamedTuple):
    """How late an iteration of a loop was."""

    ms: int
    cpu_ms: int
    """The process's CPU time since the previous iteration. If it is near `ms`, the process's own work was the cause."""


class StallGauge:
    """The longest recent delay of a loop's iteration. One thread writes it; any thread may read it.

    It distinguishes a starved machine, or work that blocks the loop, from a fault.
    """

    def __init__(self) -> None:
        self.ms_max = 0.0
        self._since_s = time.monotonic()
        self._cpu_s = time.process_time()

    def check(self, due_s: float) -> Stall:
        """Records an iteration of the loop that was due by `due_s` (monotonic seconds). Returns how late it was."""
        now_s = time.monotonic()
        if now_s - self._since_s > KEPT_S:
            self._since_s, self.ms_max = now_s, 0.0
        late_ms = max(0.0, now_s - due_s) * 1000
        self.ms_max = max(self.ms_max, late_ms)
        cpu_before_s, self._cpu_s = self._cpu_s, time.process_time()
        return Stall(ms=round(late_ms), cpu_ms=round((self._cpu_s - cpu_before_s) * 1000))


BOUNDS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)
"""Upper bounds of the buckets; a final bucket is unbounded."""


class RequestTimes:
    """A Prometheus-style histogram of the durations of one kind of request since the process began."""

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """Requests per bucket, not cumulative."""
        self.seconds = 0.0
        self.operations = 0
        """Total operations; one request carries many."""

    def add(self, seconds: float, operations: int) -> None:
        self.counts[bisect_left(BOUNDS_S, seconds)] += 1
        self.seconds += seconds
        self.operations += operations

    def row(self) -> dict[str, list[int] | float | int]:
        return {"counts": self.counts, "seconds": self.seconds, "operations": self.operations}
