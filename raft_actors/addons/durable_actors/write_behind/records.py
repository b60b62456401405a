"""Keeps the records of more calls for an actor with write-behind than for an ordinary durable actor.

An actor recognises a retry by the call's record, and normally keeps the records of its last `keep_calls` calls
(commit/remembered_calls.py). With write-behind, an actor may answer that many calls within two seconds. A retry that
Ray sends later than that would find no record, and the call would run twice.

So the actor keeps up to ten times `keep_calls` records for a minute.
"""

from __future__ import annotations

from raft_actors.addons.durable_actors.commit.remembered_calls import RememberedCalls


class WriteBehindCalls(RememberedCalls):
    """Keeps each record for at least a minute, unless later records already hold ten times `keep_calls` calls."""

    _KEEP_S_MIN = 60.0
    _KEEP_FACTOR = 10
    _DROPS_ONCE_RESULTS_LAST = True
    """When the stored results exceed `keep_bytes`, those of `kv.once` calls are dropped last. With write-behind even
    reads have records, and their results would otherwise push the `kv.once` results out."""
