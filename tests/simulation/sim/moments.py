"""Schedules the simulator's faults: by time, by event count, after an election, or during a leader's write.

Most faults start and end by time or by event count, whichever comes first. With time alone, a short simulation would
spend its events on idle heartbeats. With events alone, no timeout would expire.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from raft_actors.core.types import Role
from tests.simulation.sim.trigger import FAULT_EVENTS, FAULT_US, Trigger

if TYPE_CHECKING:
    from tests.simulation.sim.member import FaultyMember
    from tests.simulation.sim.world import Simulation

STRANDED_TIMEOUTS: Final = (1.0, 5.0)
"""How long a leader stays cut off if no successor is elected, in units of the longest election timeout."""
SUCCEEDED_EVENTS: Final = 60
"""The most events that a fault lasts after a successor's election. A first commit takes about 20."""
NEVER: Final = 1 << 60


class Moments:
    """The scheduling part of `Nemesis`."""

    def __init__(self, world: Simulation) -> None:
        self._world = world
        self._rng = world.rng
        self._timeline = world.timeline
        self._options = world.options
        self._by_event: list[tuple[int, int, Trigger]] = []
        self._trigger_count = 0
        self._until_another_leads: list[Trigger] = []
        self._on_write: Trigger | None = None
        """The action to run as soon as a leader has an uncommitted entry."""
        self.due_event = NEVER
        """The event count at which `poll` must be called next."""

    def poll(self) -> None:
        """Schedules the actions that are due at the current event count, to run after this event."""
        while self._by_event and self._by_event[0][0] <= self._world.event_count:
            self.at_time(0, heapq.heappop(self._by_event)[2])
        if self._on_write is not None and any(map(_is_writing, self._leaders())):
            on_write, self._on_write = self._on_write, None
            self.at_time(0, on_write)
        self._set_due()

    def _set_due(self) -> None:
        if self._on_write is not None:
            self.due_event = 0
        else:
            self.due_event = self._by_event[0][0] if self._by_event else NEVER

    def leader_elected(self) -> None:
        """Another member leads now."""
        succeeded, self._until_another_leads = self._until_another_leads, []
        for trigger in succeeded:
            self.at_event(self._rng.randint(0, SUCCEEDED_EVENTS), trigger)

    def _after_a_while(self, act: Callable[..., object], *arguments: object) -> None:
        trigger = Trigger(act, arguments)
        self.at_time(self._rng.randint(0, self._rng.choice(FAULT_US)), trigger)
        self.at_event(self._rng.randint(0, self._rng.choice(FAULT_EVENTS)), trigger)

    def at_time(self, delay_us: int, trigger: Trigger) -> None:
        """Schedules the action after a delay."""
        self._timeline.after(delay_us, None, trigger.happen)

    def at_event(self, delay_events: int, trigger: Trigger) -> None:
        """Schedules the action after a number of events."""
        self._trigger_count += 1
        heapq.heappush(self._by_event, (self._world.event_count + delay_events + 1, self._trigger_count, trigger))
        self._set_due()

    def _at_a_write(self, trigger: Trigger) -> None:
        """Schedules the action for when a leader has an uncommitted entry, in place of any earlier one."""
        self._on_write = trigger
        self._set_due()

    def _until_succeeded(self, act: Callable[..., object], *arguments: object) -> None:
        trigger = Trigger(act, arguments)
        timeouts = self._rng.uniform(*STRANDED_TIMEOUTS)
        self.at_time(int(timeouts * self._options.config.election_timeout_ms_max * 1000), trigger)
        self._until_another_leads.append(trigger)

    def _waits_for_a_leader(self) -> bool:
        """Whether nobody leads, or one that is alone and has no successor yet."""
        return self._leader() is None or any(not trigger.is_over for trigger in self._until_another_leads)

    def _leaders(self) -> list[FaultyMember]:
        members = self._world.everybody()
        return [member for member in members if member.engine and member.engine.state.role is Role.LEADER]

    def _leader(self) -> FaultyMember | None:
        leaders = self._leaders()
        return self._rng.choice(leaders) if leaders else None


def _is_writing(leader: FaultyMember) -> bool:
    state = leader.engine.state if leader.engine else None
    return state is not None and state.commit_index < state.log.last.index
