"""The clocks of the tests' members and clients."""

from __future__ import annotations

from raft_actors.simulation.timeline import EventTimeline, MemberClock


def skewed_clock(timeline: EventTimeline, *, start_ms: int, rate: int) -> MemberClock:
    """Returns a clock that has run at `rate` thousandths of the world's time, from `start_ms` when the world began."""
    clock = MemberClock(timeline)
    clock.skew(rate / 1000, start_ms / 1000 + (rate / 1000 - 1) * timeline.now_us / 1e6)
    return clock
