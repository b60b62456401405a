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
PS_PER_US: Final = 1_000_000
PS_PER_MS: Final = 1000 * PS_PER_US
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

    def reschedule(self, act: Act, delay_us: Callable[..., int]) -> None:
        """Moves each scheduled call of `act` to `delay_us(its first argument)` from now. They keep their order."""
        moved = sorted(event for event in self._heap if event[3] == act)
        self._heap[:] = sorted(event for event in self._heap if event[3] != act)  # a sorted list is a heap
        for _, _, process, _, arguments in moved:
            self.after(delay_us(arguments[0]), process, act, *arguments)


class MemberClock:
    """The monotonic clock of a simulated member, client or task. Its timers follow a change of its rate, and a jump.

    It counts whole picoseconds, so that a rate has six decimals, and no rounding turns it back.
    """

    def __init__(self, timeline: EventTimeline) -> None:
        self._timeline = timeline
        self._offset_ps = 0
        self._ps_per_us = PS_PER_US
        self._periods = [(0, self._offset_ps, self._ps_per_us)]
        """When each skew began, with its offset and its rate."""

    def skew(self, rate: float, jump_s: float = 0) -> None:
        """Moves the clock forward by `jump_s`, and lets it run at `rate` from now on."""
        now_ps, self._ps_per_us = self.reading_ps() + round(jump_s * 1e12), round(rate * PS_PER_US)
        self._offset_ps = now_ps - self._timeline.now_us * self._ps_per_us
        self._periods.append((self._timeline.now_us, self._offset_ps, self._ps_per_us))
        self._timeline.reschedule(self._ring, self._until_us)

    def true_us(self, reading_us: int) -> int:
        """Returns the time on the timeline at which this clock reached a reading; now, if it has yet to."""
        until_us = self._timeline.now_us
        for began_us, offset_ps, ps_per_us in reversed(self._periods):
            if (at_us := (reading_us * PS_PER_US - offset_ps) // ps_per_us) >= began_us:
                return min(at_us, until_us)
            until_us = began_us
        return until_us

    def true_ms_since(self, reading_ms: int) -> int:
        """Returns the milliseconds on the timeline since this clock reached a reading."""
        return self._timeline.now_us // 1000 - self.true_us(1000 * reading_ms) // 1000

    def reading_ps(self, delay_us: int = 0) -> int:
        """Returns what the clock shows after `delay_us` on the timeline, unless it is skewed meanwhile."""
        return self._offset_ps + (self._timeline.now_us + delay_us) * self._ps_per_us

    @property
    def now_us(self) -> int:
        return self.reading_ps() // PS_PER_US

    def now_ms(self) -> int:
        return (self._offset_ps + self._timeline.now_us * self._ps_per_us) // PS_PER_MS

    def now_s(self) -> float:
        return self.now_ms() / 1000

    def delay_us(self, seconds: float) -> int:
        """Returns how long it is until this clock has advanced by `seconds`, rounded to milliseconds."""
        return self.until_us(self.now_ms() + round(seconds * 1000))

    def until_us(self, at_ms: int) -> int:
        """Returns how long it is until this clock shows `at_ms`."""
        return self._until_us(at_ms * PS_PER_MS)

    def at(self, reading_ps: int, process: SimulatedProcess | None, act: Act, *arguments: Any) -> None:
        """Schedules `act(*arguments)` for the moment at which this clock shows `reading_ps`."""
        self._timeline.after(self._until_us(reading_ps), process, self._ring, reading_ps, act, arguments)

    def _until_us(self, reading_ps: int) -> int:
        return max(0, -((self._offset_ps - reading_ps) // self._ps_per_us) - self._timeline.now_us)

    def _ring(self, reading_ps: int, act: Act, arguments: tuple[Any, ...]) -> None:
        act(*arguments)


class TimelineAlarm:
    """Calls `act` once, at the earliest time on the clock that was asked for since the last call."""

    def __init__(self, clock: MemberClock, process: SimulatedProcess, act: Callable[[], object]) -> None:
        self._clock = clock
        self._process = process
        self._act = act
        self._at_ps: int | None = None

    def ring_within(self, delay_us: int) -> None:
        at_ps = self._clock.reading_ps(delay_us)
        if self._at_ps is None or at_ps < self._at_ps:
            self._at_ps = at_ps
            self._clock.at(at_ps, self._process, self._ring, at_ps)

    def _ring(self, at_ps: int) -> None:
        if at_ps == self._at_ps:
            self._at_ps = None
            self._act()
