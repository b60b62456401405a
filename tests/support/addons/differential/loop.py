"""An event loop that a test runs one callback at a time, with a clock that the test moves."""

from __future__ import annotations

import asyncio
import contextlib
import heapq
import threading
from collections import deque
from collections.abc import Callable, Iterator
from typing import Any


class SteppedLoop(asyncio.BaseEventLoop):
    """A crash is a loop that is never run again: no `finally` block of its tasks runs."""

    _ready: deque[asyncio.Handle]
    _scheduled: list[asyncio.TimerHandle]

    def __init__(self, wake: Callable[[], None] = lambda: None) -> None:
        """`wake` is called when another thread has added a callback."""
        super().__init__()
        self._now_s = 0.0
        self._write_to_self = wake
        self._tasks: list[asyncio.Task[Any]] = []
        self.errors: list[dict[str, Any]] = []
        """What asyncio would log."""
        self.set_exception_handler(lambda _, context: self.errors.append(context))

    def time(self) -> float:
        self._now_s += 1e-7  # so timers of the same length end in the order in which they began
        return self._now_s

    def create_task(self, *args: Any, **kwargs: Any) -> asyncio.Task[Any]:
        self._tasks.append(super().create_task(*args, **kwargs))  # or the garbage collector would run `finally` blocks
        return self._tasks[-1]

    def tick(self) -> None:
        """One second passes."""
        self._now_s += 1.0001  # rounding must not leave a timer that is due
        while self._scheduled and self._scheduled[0].when() <= self._now_s:
            timer = heapq.heappop(self._scheduled)
            timer._scheduled = False
            self._ready.append(timer)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        self._thread_id = threading.get_ident()
        asyncio._set_running_loop(self)
        try:
            yield
        finally:
            asyncio._set_running_loop(None)
            self._thread_id = None

    def run_one(self, handle: asyncio.Handle) -> None:
        if not handle.cancelled():
            with self.running():
                handle._run()

    def run_ready(self) -> None:
        while self._ready:
            self.run_one(self._ready.popleft())

    def dispose(self) -> None:
        """Ends the tasks. This runs their `finally` blocks, so their object must no longer matter."""
        for _ in range(5):
            for task in self._tasks:
                task.cancel()
            self.run_ready()
        for task in self._tasks:
            task._log_destroy_pending = False
            if task.done() and not task.cancelled():
                task.exception()
        self.close()
