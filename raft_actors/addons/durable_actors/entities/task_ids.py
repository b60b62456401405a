"""Says in which form, and for how long, an entity's records and its deletion remember the id of a Ray task.

Ray retries a call under the same task id, so the id shows whether the call has already taken effect. To save space, a
record has only a *short id*: "#" and the hash of the task id, in hex.

The deletion of an entity removes its records, but must still recognise the retry of an earlier call. So the deletion
keeps the hashes, as bytes (deletion.py).
"""

from __future__ import annotations

from functools import lru_cache
from typing import Final

from raft_actors.addons.durable_actors.commit.large_calls import hash_of

RECORD_TTL_S: Final = 600.0
"""Seconds for which the store keeps an id. entities/host/expiring_calls.py rejects a retry that comes too late."""
_SHORT: Final = "#"
"""Begins a short id. Neither a task id nor the id of a `kv.once` call begins with it."""


def is_short_id(call_id: str) -> bool:
    return call_id.startswith(_SHORT)


@lru_cache(maxsize=256)  # a call needs its short id three times, and a `map` calls many entities in one task
def short_id(task_id: str) -> str:
    """Returns a task id as records have it. An id that is short already stays as it is."""
    return task_id if is_short_id(task_id) else _SHORT + hash_of(task_id).hex()


def task_hash(task_id: str) -> bytes:
    """Returns the bytes that a deletion keeps. A task id and its short id give equal bytes."""
    return bytes.fromhex(short_id(task_id).removeprefix(_SHORT))
