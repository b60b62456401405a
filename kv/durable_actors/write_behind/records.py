"""Remembers the calls of an actor with write-behind, which may answer `keep_calls` calls within two seconds."""

from __future__ import annotations

from raft_actors.kv.durable_actors.commit.remembered_calls import RememberedCalls


class WriteBehindCalls(RememberedCalls):
    """Ray can retry a call long after `keep_calls` further ones. So up to ten times as many calls are kept while they
    are younger than a minute."""

    _KEEP_S_MIN = 60.0
    _KEEP_FACTOR = 10
    _DROPS_ONCE_RESULTS_LAST = True  # even reads have records here
