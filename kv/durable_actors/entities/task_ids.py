"""Says in which form, and for how long, an entity's records and its deletion remember the id of a Ray task.

A record has only a *short id*: "#" and the hash of the task id, in hex. A deletion keeps the same hash as bytes.
"""

from __future__ import annotations

from typing import Final

from raft_actors.kv.durable_actors.commit.large_calls import hash_of

RECORD_TTL_S: Final = 600.0
_SHORT: Final = "#"
"""Begins a short id. Neither a task id nor the id of a `kv.once` call begins with it."""


def is_short_id(call_id: str) -> bool:
    return call_id.startswith(_SHORT)


def short_id(task_id: str) -> str:
    """Returns a task id as records have it. An id that is short already stays as it is."""
    return task_id if is_short_id(task_id) else _SHORT + hash_of(task_id).hex()


def task_hash(task_id: str) -> bytes:
    """Returns `hash_of` the whole id, even if `task_id` is short."""
    return bytes.fromhex(short_id(task_id).removeprefix(_SHORT))
