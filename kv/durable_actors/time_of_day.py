"""The time of day for timers and for the age of a state: real time, or the test's clock if the store is in memory."""

from __future__ import annotations

import time

from raft_actors.kv.client import Client
from raft_actors.kv.stand_ins import StandIn


def time_of_day_ms(store: Client) -> int:
    """Returns the milliseconds since 1970."""
    return time.time_ns() // 1_000_000 if (stand_in := stand_in_of(store)) is None else stand_in.time_of_day_ms()


def time_of_day_s(store: Client) -> int:
    """Returns the whole seconds since 1970."""
    return time_of_day_ms(store) // 1000


def stand_in_of(store: Client) -> StandIn | None:
    return None if store._scope is None else store._scope.stand_in
