"""The simulator's event queue, with processes that can pause or die.

Time is in microseconds. Simultaneous events run in the order in which they were scheduled, so a run is deterministic.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, Final, Protocol, TypeAlias

Act: TypeAlias = Callable[..., object]

SECOND_US: Final = 1_000_000
BEGAN_US: Final = 1_800_000_000 * SECOND_US
"""What the wall clock shows when a timeline begins, in microseconds since 1970."""


class ProcessTimeline(Protocol):
    """The timeline, as one process of the user's sees it."""

    @property
    def now_us(self) -> int: ...

    def after(self, delay_us: int, act: Act, *arguments: Any) -> None:
        """Schedules `act(*arguments)` as an event of this process."""


class SimulatedProcess:
    """The owner of events. While it is paused, its events collect in `backlog`."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.alive = True
        self.paused = False
        self.backlog: deque[tuple[Act, tuple[Any, ...]]] = deque()
        """The unhandled events. The code that kills the process must fail the calls among them."""

    def handle(self, act: Act, *arguments: Any) -> None:
        """Runs `act(*arguments)` now, or after the pause."""
        if self.paused:
            self.backlog.append((act, arguments))
        else:
            act(*arguments)

    def catch_up(self) -> None:
        """Handles the oldest event of the backlog."""
        if self.backlog:
            act, arguments = self.backlog.popleft()
            act(*arguments)


class EventTimeline:
    """A heap of scheduled events. Each belongs to a process, or to None for the simulation itself."""

    def __init__(self) -> None:
        self.now_us = 0
        self._count = 0
        self._heap: list[tuple[int, int, SimulatedProcess | None, Act, tuple[Any, ...]]] = []

    def after(self, delay_us: int, process: SimulatedProcess | None, act: Act, *arguments: Any) -> None:
        """Schedules `act(*arguments)` after `delay_us`. It is skipped if the process has died by then."""
        self._count += 1
        heappush(self._heap, (self.now_us + delay_us, self._count, process, act, arguments))

    def play_until(self, until_us: int, done: Callable[[], object] | None = None) -> bool:
        """Runs the events up to the time `until_us`, and leaves the clock there.

        Stops earlier, and returns True, if `done()` is true after an event.
        """
        heap = self._heap
        while heap and heap[0][0] <= until_us:
            self.now_us, _, process, act, arguments = heappop(heap)
            if process is None:
                act(*arguments)
            elif process.alive:
                if process.paused:  # `process.handle`, without the cost of a call
                    process.backlog.append((act, arguments))
                else:
                    act(*arguments)
            if done is not None and done():
                return True
        self.now_us = max(self.now_us, until_us)
        return False

    def resume(self, process: SimulatedProcess) -> None:
        """Resumes the process, which handles its backlog at once and in order."""
        process.paused = False
        for _ in process.backlog:
            self.after(0, process, process.catch_up)


class TimelineAlarm:
    """Calls `act` once, at the earliest time that was asked for since the last call."""

    def __init__(self, timeline: EventTimeline, process: SimulatedProcess, act: Callable[[], object]) -> None:
        self._timeline = timeline
        self._process = process
        self._act = act
        self._at_us: int | None = None

    def ring_within(self, delay_us: int) -> None:
        at_us = self._timeline.now_us + delay_us
        if self._at_us is None or at_us < self._at_us:
            self._at_us = at_us
            self._timeline.after(delay_us, self._process, self._ring, at_us)

    def _ring(self, at_us: int) -> None:
        if at_us == self._at_us:
            self._at_us = None
            self._act()


class MemberClock:
    """The monotonic clock of a simulated member."""

    def __init__(self, timeline: EventTimeline) -> None:
        self._timeline = timeline

    def now_ms(self) -> int:
        return self._timeline.now_us // 1000

    def now_s(self) -> float:
        return self.now_ms() / 1000

    def delay_us(self, seconds: float) -> int:
        """Returns how long it is until this clock has advanced by `seconds`, rounded to milliseconds."""
        return self.until_us(self.now_ms() + round(seconds * 1000))

    def until_us(self, at_ms: int) -> int:
        """Returns how long it is until this clock shows `at_ms`."""
        return max(0, at_ms * 1000 - self._timeline.now_us)
