"""Exponential backoff: the pauses between attempts, and the time of the next attempt.

These classes only compute times. The caller does the waiting: in a thread, on an event loop, or by a timer.
"""

from __future__ import annotations

from random import Random


class Backoff:
    """Pauses that double from `shortest` up to `longest`, in the caller's unit."""

    def __init__(self, shortest: float, longest: float) -> None:
        self._shortest = shortest
        self._longest = longest
        self.pause = shortest
        """What `next_pause` returns next."""

    def next_pause(self) -> float:
        """Returns the current pause, and doubles the following one."""
        pause, self.pause = self.pause, min(2 * self.pause, self._longest)
        return pause

    def reset(self) -> None:
        """Returns to the shortest pause, after a success."""
        self.pause = self._shortest


class RetryTimer:
    """When the next attempt may begin. With `rng` the pauses have jitter, so that callers do not all retry at once."""

    def __init__(self, shortest_ms: int, longest_ms: int, rng: Random | None = None) -> None:
        self._backoff = Backoff(shortest_ms, longest_ms)
        self._rng = rng
        self.until_ms = 0
        """No attempt begins before this time."""

    def grow(self, now_ms: int, least_ms: int = 0) -> None:
        """Begins the next pause, or one of `least_ms` if that is longer. Jitter keeps 50 to 100% of it."""
        share = 1.0 if self._rng is None else self._rng.uniform(0.5, 1.0)
        self.until_ms = now_ms + max(1, round(max(self._backoff.next_pause(), least_ms) * share))

    def shorten(self, until_ms: int) -> None:
        """Ends the current pause by `until_ms` at the latest."""
        self.until_ms = min(self.until_ms, until_ms)

    def reset(self) -> None:
        """Ends the pause and returns to the shortest length, after a success."""
        self._backoff.reset()
        self.until_ms = 0
