"""The few settings that the core needs."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raft_actors.core.rules import Rules

DEFAULT_RULES: Final = Rules()


@dataclass(frozen=True, slots=True, kw_only=True)
class CoreSettings:
    """Limits and timeouts of the rules; raft_actors/config.py explains the values."""

    election_timeout_ms_min: int = 600
    check_quorum_ms: int = 1200
    appends_in_flight_max: int = 3
    append_bytes_max: int = 1024 * 1024
    append_entries_max: int = 512
    standby_delay_ms: int = 0
    uncommitted_bytes_max: int = 64 * 1024 * 1024
    reads_waiting_max: int = 10_000
    promotion_lag_bytes: int = 256 * 1024
    """Committed bytes that a learner may lack when it is made a voter, unless it cannot get closer (promotion.py)."""
    pre_vote: bool = True
    check_quorum: bool = True
    """Only a simulation switches these two rules off, to show what they are for (election.py)."""
    rules: Rules = DEFAULT_RULES
    """Only a simulation has others."""
