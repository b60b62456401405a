"""Decides which fault of `Faults.skew_clock` sets each clock's rate, and keeps the rows of those faults.

A clock belongs to a machine, so a skew outlasts the machine's processes. The newest skew of a clock is in force. As
with other faults, one that a list began returns when a newer one of a list ends. It does not jump again.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, cast

from raft_actors.faults.fault_log import Fault, FaultLog, played_length_s
from raft_actors.faults.model.rules import Node, member_of_node, role_params
from raft_actors.recording.schema import SKEW_CLOCK
from raft_actors.simulation.timeline import SECOND_US, EventTimeline, MemberClock

FOREVER_S: Final = 1e12


class SkewedClocks:
    """The skews of one simulation. `now_ns` is the clock of the run."""

    def __init__(self, timeline: EventTimeline, log: FaultLog, now_ns: Callable[[], int]) -> None:
        self._timeline = timeline
        self._log = log
        self._now_ns = now_ns
        self._running: dict[MemberClock, list[tuple[Fault, int]]] = {}
        """By clock: the latest row of each skew, and when the skew ends. The last is in force."""

    def begin(self, clock: MemberClock, node: Node, rate: float, jump_s: float, for_s: float | None) -> None:
        is_played, now_ns = played_length_s() is not None, self._now_ns()
        if rate == 1 and not jump_s and not is_played:
            self.end(clock)
            return
        params = {"rate": rate, "jump_s": jump_s or None, "for_s": for_s, **role_params([node])}
        fault = self._log.begin(SKEW_CLOCK, str(member_of_node(node)), params, now_ns)
        fault.took_effect = True
        waiting = [each for each in self._interrupt(clock, now_ns) if is_played and each[0].is_played]
        if for_s is None:
            for_s = 0 if rate == 1 else FOREVER_S  # a mere jump is over at once
        length_us = round(min(for_s, FOREVER_S) * SECOND_US)
        self._running[clock] = [*waiting, (fault, self._timeline.now_us + length_us)]
        clock.skew(rate, jump_s)
        self._timeline.after(length_us, None, self._end_if_due, clock)

    def end(self, *clocks: MemberClock) -> None:
        """Gives these clocks, or else all, the true rate. None goes back."""
        for clock in clocks or list(self._running):
            self._interrupt(clock, self._now_ns())
            clock.skew(1)

    def _interrupt(self, clock: MemberClock, now_ns: int) -> list[tuple[Fault, int]]:
        """Ends the row in force, and takes the clock's skews out of `_running`."""
        if skews := self._running.pop(clock, []):
            skews[-1][0].ended_ns = now_ns
        return skews

    def _end_if_due(self, clock: MemberClock) -> None:
        now_us = self._timeline.now_us
        if clock not in self._running or now_us < self._running[clock][-1][1]:
            return
        now_ns, rate = self._now_ns(), 1.0
        if waiting := [each for each in self._interrupt(clock, now_ns) if now_us < each[1]]:
            earlier, until_us = waiting.pop()
            params = earlier.params | {"jump_s": None}
            row = self._log.begin(SKEW_CLOCK, earlier.target, params, now_ns, continues=earlier)
            row.took_effect, rate = True, cast("float", row.params["rate"])
            self._running[clock] = [*waiting, (row, until_us)]
        clock.skew(rate)
