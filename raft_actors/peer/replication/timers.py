"""When a peer's periodic work is due. This file only computes times: the daemons wait in threads, and a simulation in
virtual time.

| timer | when it fires | what the engine does |
|---|---|---|
| tick | every two heartbeat intervals, or sooner on request | `tick` |
| heartbeat | each heartbeat interval, from the moment when the peer stops being a follower | `heartbeat_due` |
| read | each heartbeat interval, while reads wait | `abandon_read`, for those older than `ASK_TIMEOUT_MS` |

The engine itself names the time of its election timer (`PeerEngine.deadline`).
"""

from __future__ import annotations

from typing import Final

from raft_actors.config import RaftConfig
from raft_actors.core.state import State
from raft_actors.core.types import Role

TICK_S: Final = 0.1
"""Shortest time between two engine ticks. A follower batches entries for its server for this long."""
ASK_TIMEOUT_MS: Final = 1000
"""Default timeout of a question to the leader."""


class PeerTimers:
    """The timers of one peer process. Times are seconds on the caller's monotonic clock."""

    def __init__(self, config: RaftConfig, now_s: float) -> None:
        self.heartbeat_interval_s: Final = config.heartbeat_interval_ms / 1000
        self.read_check_interval_s: Final = self.heartbeat_interval_s
        self.tick_at_s = now_s
        """When the next tick is due. Only the engine thread changes it."""
        self._ticked_s = now_s

    def begin_tick(self, now_s: float) -> None:
        """Schedule the next tick. Call it before `PeerEngine.tick`, which may ask for an earlier one."""
        self._ticked_s, self.tick_at_s = now_s, now_s + 2 * self.heartbeat_interval_s

    def tick_soon(self, now_s: float) -> bool:
        """Move the next tick forward, to `TICK_S` after the previous tick, or to now if that has passed. Returns
        whether `tick_at_s` has changed."""
        at_s = max(now_s, self._ticked_s + TICK_S)
        if at_s >= self.tick_at_s:
            return False
        self.tick_at_s = at_s
        return True


def needs_heartbeats(state: State) -> bool:
    """Whether the heartbeat timer runs: on it a leader broadcasts, and a candidate repeats its requests."""
    return state.role is not Role.FOLLOWER
