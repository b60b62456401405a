"""Keeps a durable actor's constructor arguments in Ray's object store, because each restart needs them again.

Ray copies small arguments into the actor's description. It puts a large argument, say of 200 kB, into the object store
instead, and frees that object when the first `__init__` returns. A restart would then fail. So the process that creates
the actor calls `ray.put` for such arguments itself (`put_large`), and holds on to the references (`keep`) until the
actor is dead, or the creator shuts Ray down.
"""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import ray

from raft_actors.errors import RaftActorsError
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection, head_timeout
from raft_actors.network.disconnecting import IN_USE, before_disconnect

POLL_S: Final = 2.0
"""Seconds between the checks whether an actor is dead. They begin when its creator has dropped the handle."""


class _Kept(NamedTuple):
    handle: weakref.ref[Any]
    references: list[Any]


_KEPT: Final[dict[str, _Kept]] = {}
"""The references that are held for each actor, by the actor's id."""
_RUNNING: Final = threading.Event()
"""Set while the one thread runs `_release_all`, which ends when `_KEPT` is empty."""
_LOCK: Final = threading.Lock()
before_disconnect(_KEPT.clear)


def put_large(values: Iterable[Any]) -> tuple[list[Any], list[Any]]:
    """Returns the arguments with an `ObjectRef` in place of each large one, and all references to keep: the new
    ones, and those that the other arguments are or contain."""
    passed, references = [], []
    # Ray's limits for what it copies into the description: for one argument, and for all arguments together.
    each_bytes, free_bytes = ray_internals.inline_limits()
    free_bytes //= 2  # a margin, because Ray also counts the names of the arguments
    for value in values:
        size_bytes, contained = ray_internals.measure(value)
        if size_bytes > min(each_bytes, free_bytes) and not isinstance(value, ray.ObjectRef):
            passed.append(ray.put(value))
            references.append(passed[-1])
        else:
            passed.append(value)
            references += contained
            free_bytes -= size_bytes
    return passed, references


def has_reference(values: Iterable[Any]) -> bool:
    return any(isinstance(value, ray.ObjectRef) for value in values)


def keep(handle: Any, references: list[Any]) -> None:
    """Holds the references until the creator has dropped this handle and Ray reports the actor as dead. Dropping the
    handle is not enough, because a copy of the handle in another process may keep the actor alive."""
    actor_id, kept = ray_internals.actor_id_of(handle), _Kept(weakref.ref(handle), references)
    with _LOCK:
        if not _RUNNING.is_set():
            _RUNNING.set()
            threading.Thread(target=_release_all, name="kv-durable-arguments", daemon=True).start()
        _KEPT[actor_id] = kept


def _release_all() -> None:
    while True:
        time.sleep(POLL_S)
        with IN_USE:  # makes `ray.shutdown` wait for this block, since even dropping a reference calls into Ray
            for actor_id in [actor_id for actor_id, kept in _KEPT.copy().items() if _has_ended(actor_id, kept)]:
                _KEPT.pop(actor_id, None)
        with _LOCK:
            if not _KEPT:
                _RUNNING.clear()
                return


def _has_ended(actor_id: str, kept: _Kept) -> bool:
    if kept.handle() is None and connection() is not None:
        with contextlib.suppress(RaftActorsError, ray.exceptions.RayError), head_timeout():
            return (row := ray_internals.actor_row(actor_id)) is not None and row.state == "DEAD"
    return False
