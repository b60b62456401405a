"""The event loop of a simulated process: as much of asyncio as a server needs, on the timeline.

Its callbacks are the process's events, so they wait while the process is paused, and end with it. An exception is not
caught here, and stops the simulation.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Generator
from typing import Any, TypeAlias

from raft_actors.simulation.timeline import Act, EventTimeline, MemberClock, SimulatedProcess

Task: TypeAlias = Coroutine[Any, Any, None]


class LoopFuture:
    """A result for which one coroutine can wait."""

    def __init__(self) -> None:
        self.on_done: Callable[[], object] = lambda: None
        self._is_done = False
        self._result: Any = None

    def done(self) -> bool:
        return self._is_done

    def set_result(self, result: Any) -> None:
        self._is_done, self._result = True, result
        self.on_done()

    def __await__(self) -> Generator[LoopFuture, None, Any]:
        if not self._is_done:
            yield self
        return self._result


class LoopEvent(LoopFuture):
    """A flag for which one coroutine can wait."""

    def is_set(self) -> bool:
        return self.done()

    async def wait(self) -> None:
        await self


class LoopTimer:
    """A scheduled call."""

    def __init__(self, callback: Act, arguments: tuple[Any, ...]) -> None:
        self._callback: Act | None = callback
        self._arguments = arguments

    def cancel(self) -> None:
        self._callback = None

    def fire(self) -> None:
        if self._callback is not None:
            self._callback(*self._arguments)


class LoopProcess(SimulatedProcess):
    """A process with timers and coroutines. Delays are measured on its member's clock."""

    def __init__(self, name: str, timeline: EventTimeline, clock: MemberClock) -> None:
        super().__init__(name)
        self.now_ms = clock.now_ms
        self.now_s = clock.now_s
        self._timeline = timeline
        self._clock = clock
        self._tasks: dict[Task, None] = {}

    def call_later(self, delay_s: float, callback: Act, *arguments: Any) -> LoopTimer:
        timer = LoopTimer(callback, arguments)
        self._clock.at(self._clock.reading_ps(self._clock.delay_us(delay_s)), self, timer.fire)
        return timer

    def create_future(self) -> LoopFuture:
        return LoopFuture()

    async def sleep(self, seconds: float) -> None:
        passed = LoopFuture()
        self.call_later(seconds, passed.set_result, None)
        await passed

    def pass_time(self, delay_us: int) -> LoopFuture:
        """Returns a future that ends after `delay_us` on the timeline."""
        passed = LoopFuture()
        self._timeline.after(delay_us, self, passed.set_result, None)
        return passed

    def spawn(self, coroutine: Task) -> None:
        """Runs the coroutine now, up to its first wait."""
        self._tasks[coroutine] = None
        self._resume(coroutine)

    def end(self) -> None:
        """Ends the process. Closes its coroutines, which the garbage collector would do at an unpredictable time."""
        self.alive = False
        while self._tasks:
            self._tasks.popitem()[0].close()

    def _resume(self, task: Task) -> None:
        try:
            awaited: LoopFuture = task.send(None)
        except StopIteration:
            del self._tasks[task]
        else:
            awaited.on_done = lambda: self._timeline.after(0, self, self._resume, task)
