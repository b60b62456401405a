"""The simulator's event queue, with processes that can pause or die, and clocks that run fast or slow.

Time is in microseconds. Simultaneous events run in the order in which they were scheduled, so a run is deterministic.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final, TypeAlias

Act: TypeAlias = Callable[..., object]

SECOND_US: Final = 1_000_000


class Process:
    """A simulated process. While it is paused, its events collect in `backlog`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.paused = False
        self.backlog: list[tuple[Act, tuple[Any, ...]]] = []
        """The unhandled events. The code that kills the process must fail the calls among them."""

    def catch_up(self) -> None:
        """Handles the oldest event of the backlog."""
        if self.backlog:
            act, arguments = self.backlog.pop(0)
            act(*arguments)


class Timeline:
    """A heap of scheduled actions. Each belongs to a process, or to None for the simulation itself."""

    def __init__(self) -> None:
        self.now_us = 0
        self._count = 0
        self._halted = False
        self._heap: list[tuple[int, int, Process | None, Act, tuple[Any, ...]]] = []

    def after(self, delay_us: int, process: Process | None, act: Act, *arguments: Any) -> None:
        """Schedules `act(*arguments)` after `delay_us`. It is skipped if the process has died by then."""
        self._count += 1
        heappush(self._heap, (self.now_us + delay_us, self._count, process, act, arguments))

    def play(self, happenings_max: int) -> bool:
        """Runs actions until one calls `halt`. Returns False if the queue empties or the limit is reached first."""
        heap, pop = self._heap, heappop
        self._halted = False
        for _ in range(happenings_max):
            if not heap:
                return False
            self.now_us, _, process, act, arguments = pop(heap)
            if process is None:
                act(*arguments)
            elif process.alive:
                if process.paused:
                    process.backlog.append((act, arguments))
                else:
                    act(*arguments)
            if self._halted:
                return True
        return False

    def play_for(self, delay_us: int, happenings_max: int) -> bool:
        """Like `play`, but halts after `delay_us`."""
        self.after(delay_us, None, self.halt)
        return self.play(happenings_max)

    def halt(self) -> None:
        """Makes `play` return after the current action."""
        self._halted = True

    def resume(self, process: Process) -> None:
        """Resumes the process, which handles its backlog at once and in order."""
        process.paused = False
        for _ in process.backlog:
            self.after(0, process, process.catch_up)


class SkewedClock:
    """A monotonic clock that runs at `rate` thousandths of the world's time."""

    def __init__(self, timeline: Timeline, *, start_ms: int, rate: int) -> None:
        self._timeline = timeline
        self._start = start_ms * SECOND_US
        self._rate = rate

    def set_rate(self, rate: int) -> None:
        """From now on it runs at this rate."""
        self._start += self._timeline.now_us * (self._rate - rate)
        self._rate = rate

    def now_ms(self) -> int:
        return (self._start + self._timeline.now_us * self._rate) // SECOND_US

    def until_us(self, at_ms: int) -> int:
        """How long it is until this clock shows `at_ms`, in the world's time."""
        left = at_ms * SECOND_US - self._start - self._timeline.now_us * self._rate
        return max(0, -(-left // self._rate))
