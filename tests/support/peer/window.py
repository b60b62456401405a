"""Reads a peer's call window, for tests and for the simulation's checks."""

from __future__ import annotations

from raft_actors.core.types import MemberId
from raft_actors.peer.replication.window import CallWindow


def open_calls_to(window: CallWindow, to: MemberId) -> int:
    """Returns the number of calls that are open to one target."""
    return sum(1 for call in window._calls.values() if call.to == to)
