"""Capacity limits and timeouts of one client.

The client (batcher.py) sends its users' commands and queries to a server in batches, one batch per call. *Urgent*
commands, such as lease renewals, have reserved capacity so that they never wait behind a backlog.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from raft_actors.config import MIB, RaftConfig, require_positive
from raft_actors.errors import ConfigError
from raft_actors.protocol.codec import FRAGMENT_OVERHEAD_BYTES, ITEMS_MAX

BATCH_FRAMING_BYTES: Final = 4096
"""Bytes that a batch adds to its log entry, rounded up. Includes the commands that a store's server puts before the
batches (`Server.preface`)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientLimits:
    """The limits of one `GroupClient`. Raises `ConfigError` unless all are above 0."""

    commands_max: int = 8_192
    """Maximum number of unfinished commands."""
    window_commands_max: int = 32_768
    """The session's window: the maximum number of commands from its oldest unfinished batch onward. Equal to
    `SessionLimits.commands_max`."""
    urgent_max: int = 8_192
    """Maximum number of unfinished urgent commands. A sixteenth of the session's window is reserved for them."""
    queries_max: int = 8_192
    """Maximum number of unfinished queries."""
    waiting_bytes_max: int = 64 * MIB
    """Maximum bytes of all unfinished commands and queries. A leader accepts the same amount of uncommitted data."""
    attempt_ms: int = 400
    """How long a call may stay unanswered before the client looks for the leader again. The time grows if answers are
    slow (route.py). Ray takes 1.3 to 1.9 s to report a crash, so a missing answer does not show whether the server is
    alive."""
    call_ms: int = 2_000
    """How long a server may take to answer a call. Meanwhile the call occupies one of the few in-flight slots."""
    calls_in_flight_max: int = 2
    """Maximum number of calls of one kind in flight to one server. A distant group may get more (route.py)."""
    calls_overdue_max: int = 128
    """Maximum number of open calls including those presumed lost, and probes, which are sent while all calls to a
    server are overdue. This limits the memory that calls to a frozen server can use. It must allow for the calls that a
    bad network loses in a few seconds, because each of them stays open for that long."""
    probe_ms: int = 1_000
    """Time between two probes of a server whose calls are all overdue."""
    batch_count_max: int = 1_024
    """Commands or queries in one call."""
    batch_keys_max: int = 10_000
    """Keys or items that the operations of one call may touch. An operation with more is sent alone."""
    batch_bytes_max: int = MIB
    """Bytes of commands or queries in one call. A larger operation is sent alone."""
    backoff_ms_min: int = 20
    """Pause after the first rejection."""
    backoff_ms_max: int = 160
    """Longest pause between attempts. It is short compared with an election."""
    suspicion_ms: int = 1_000
    """How long a server that failed to answer is asked last for stale reads."""
    session_idle_ms: int = 1_800_000
    """The client reopens a session that was unused for this long. The group drops an unused session after an hour."""
    session_doubt_ms: int = 10_000
    """The client reopens a session this soon if none of its batches has succeeded yet. The group may meanwhile have
    been restored from a backup, so its log may now end before the index that the session opens with."""

    def __post_init__(self) -> None:
        require_positive(self)
        if self.batch_count_max > ITEMS_MAX:
            raise ConfigError(
                f"batch_count_max={self.batch_count_max} must not be above {ITEMS_MAX}, because servers cannot decode "
                "a larger batch: choose a lower value"
            )


def require_capacity_for_batches(config: RaftConfig) -> None:
    """Raise `ConfigError` unless a log entry can hold the largest batch that a client builds."""
    limits = ClientLimits()
    needed_bytes = limits.batch_bytes_max + limits.batch_count_max * FRAGMENT_OVERHEAD_BYTES + BATCH_FRAMING_BYTES
    if config.proposal_bytes_max < needed_bytes:
        raise ConfigError(
            f"proposal_bytes_max={config.proposal_bytes_max} must be at least {needed_bytes}, so that a log entry can "
            "hold the largest batch of writes that a client sends: raise proposal_bytes_max"
        )
