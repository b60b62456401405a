"""Computes bounds on the wall-clock time from several members, so that one wrong clock cannot expire keys early.

Each server asks the members' peers for their wall clocks now and then, and keeps each answer as an offset from its own
lease clock, which nobody sets. A *reading* is the earliest and the latest time by all these clocks and its own. If any
of them is right, the true time is between the two. The leader's server puts a reading before the commands of an entry,
and the state machine counts a stop from one start's latest time to the next start's earliest (key_clock.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from raft_actors.core.configuration import majority
from raft_actors.core.log_time import SERVED_MS
from raft_actors.core.types import MemberId
from raft_actors.kv.protocol.commands import NO_READING, WALL_MS_MAX, ClockReading

REUSE_MS: Final = 250
"""For how long one reading serves, so that a busy store logs only a few in a second."""
ANSWER_VALID_MS: Final = 300_000
"""For how long an answer is used. Clocks drift apart meanwhile."""
PROMPT_MS: Final = 100
ATTEMPTS_MAX: Final = 3
"""An answer is only as exact as its round trip. So a question that took longer than `PROMPT_MS` is repeated."""
LAST_PEERS_MS: Final = 2_000
"""For how long a new server waits for the other peers after a majority has answered, which may share one machine."""
PATIENCE_MS: Final = 10_000
"""For how long a new server under a leader rejects writes if no majority answers. It then logs `NO_READING`."""


class _Answer(NamedTuple):
    """How far a peer's wall clock is ahead of this machine's lease clock, and when it answered."""

    least_ms: int
    most_ms: int
    at_ms: int


class WallClocks:
    """What one server knows of the members' wall clocks. Used on one event loop."""

    def __init__(self, start_id: int, now_ms: Callable[[], int], wall_ms: Callable[[], int]) -> None:
        self._start_id, self._now_ms, self._wall_ms = start_id, now_ms, wall_ms
        self._answers: dict[MemberId, _Answer] = {}
        self._member_count = 0
        """The size of the group, as a running peer has last told it; 0 before."""
        self._has_leader = self._is_ready = False
        self._ready_at_ms = math.inf
        """When the server stops waiting for answers."""
        self._delay_ms = SERVED_MS
        """The log time that can pass between a reading and its entry, if the server stalls (core/log_time.py)."""
        self._reading, self._read_ms, self._read_wall_ms = NO_READING, 0, 0
        """The reading that may be reused, and this machine's two clocks when it was taken."""

    def note_election_timeout(self, election_ms: int) -> None:
        """Takes the peer's shortest election timeout."""
        self._delay_ms, self._reading = max(SERVED_MS, election_ms), NO_READING

    def note_leader(self) -> None:
        """Records that the group has a leader, so that a majority of the peers should answer."""
        self._has_leader = True

    def _wait_at_most(self, wait_ms: int) -> None:
        self._ready_at_ms = min(self._ready_at_ms, self._now_ms() + wait_ms)

    def admits_write(self, logged_start_id: int = 0) -> bool:
        """Whether the server may take a write. If a start's first write had no reading, its stop would not count.

        The patience begins only with a write, because a restored group has a leader long before its other members.

        `logged_start_id` is the start that took the log's last reading. If that is this start, the stop is counted
        already, so the server waits only for a majority. A dead member must not hold up the renewals of leases.
        """
        if not self._is_ready:
            if self._has_leader:
                self._wait_at_most(PATIENCE_MS)
            self._is_ready = self._now_ms() >= self._ready_at_ms
        return self._is_ready or (logged_start_id == self._start_id and self.reading() != NO_READING)

    def reading(self) -> ClockReading:
        """Returns the bounds on the present time, or `NO_READING` unless a majority of the peers has answered."""
        now_ms, wall_ms = self._now_ms(), self._wall_ms()
        # Only the wall clock may show that a virtual machine was frozen.
        if self._reading == NO_READING or max(now_ms - self._read_ms, wall_ms - self._read_wall_ms) >= REUSE_MS:
            self._reading, self._read_ms, self._read_wall_ms = self._read(now_ms, wall_ms), now_ms, wall_ms
        return self._reading

    def _read(self, now_ms: int, wall_ms: int) -> ClockReading:
        answers = [each for each in self._answers.values() if now_ms - each.at_ms <= ANSWER_VALID_MS]
        if not self._member_count or len(answers) < majority(self._member_count):
            return NO_READING
        earliest_ms = min(wall_ms, now_ms + min(each.least_ms for each in answers))
        latest_ms = max(wall_ms, now_ms + max(each.most_ms for each in answers)) + REUSE_MS + self._delay_ms
        return ClockReading(self._start_id, *(min(max(0, each), WALL_MS_MAX) for each in (earliest_ms, latest_ms)))

    async def ask(self, member_id: MemberId, peer: Any) -> None:
        """Asks one peer for its wall clock. Waits while that peer is paused or restarting, and raises Ray's errors."""
        for _ in range(ATTEMPTS_MAX):
            sent_ms = self._now_ms()
            wall_ms, member_count = await peer.wall_clock.remote()
            if (now_ms := self._now_ms()) - sent_ms <= PROMPT_MS:
                break
        self._answers[member_id] = _Answer(wall_ms - now_ms, wall_ms - sent_ms, now_ms)
        self._member_count, self._reading = member_count or self._member_count, NO_READING
        if self.reading() != NO_READING:
            self._wait_at_most(0 if len(self._answers) >= self._member_count else LAST_PEERS_MS)

    def awaits_answers(self) -> bool:
        return self._now_ms() < self._ready_at_ms or self.reading() == NO_READING
