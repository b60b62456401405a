"""Keeps a durable actor's constructor arguments in Ray's object store, because each restart needs them again.

Ray copies small arguments into the actor's description. It puts a large argument, say of 200 kB, into the object store
instead, and frees that object when the first `__init__` returns. A restart would then fail. So the process that creates
the actor calls `ray.put` for such arguments itself (`put_large`), and holds on to the references (`keep`) until the
actor is dead, or the creator shuts Ray down.

So Ray's warning about such arguments does not apply, unless the actor is detached. A detached actor outlives its
creator, and Ray 2.60 then cannot restart it.
"""

from __future__ import annotations

import contextlib
import threading
import time
import weakref
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

import ray

from raft_actors.addons.durable_actors.process import actor_internals
from raft_actors.common.process import start_daemon
from raft_actors.errors import RaftActorsError
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection, guard_ray_shutdown, head_timeout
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
    passed = []
    references = []
    # Ray's limits for what it copies into the description: for one argument, and for all arguments together.
    argument_bytes_max, free_bytes = actor_internals.inline_limits()
    free_bytes //= 2  # a margin, because Ray also counts the names of the arguments
    for value in values:
        size_bytes, contained = actor_internals.measure(value)
        is_large = size_bytes > min(argument_bytes_max, free_bytes)
        if is_large and not isinstance(value, ray.ObjectRef):
            reference = ray.put(value)
            passed.append(reference)
            references.append(reference)
        else:
            passed.append(value)
            references += contained
            free_bytes -= size_bytes
    return passed, references


def has_reference(values: Iterable[Any]) -> bool:
    """Whether an argument is an `ObjectRef`. creation.py then warns if the actor is detached, because such an actor may
    outlive the process that keeps the argument."""
    return any(isinstance(value, ray.ObjectRef) for value in values)


def keep(handle: Any, references: list[Any]) -> None:
    """Holds the references until the creator has dropped this handle and Ray reports the actor as dead. Dropping the
    handle is not enough, because a copy of the handle in another process may keep the actor alive."""
    guard_ray_shutdown()  # the creator may not have used a store yet
    actor_id = ray_internals.actor_id_of(handle)
    kept = _Kept(weakref.ref(handle), references)
    with _LOCK:
        if not _RUNNING.is_set():
            _RUNNING.set()
            start_daemon("kv-durable-arguments", _release_all)
        _KEPT[actor_id] = kept


def _release_all() -> None:
    """The loop of the thread that `keep` starts. Drops each actor's references once that actor has ended, and returns
    when none are left."""
    while True:
        time.sleep(POLL_S)
        with IN_USE:  # makes `ray.shutdown` wait for this block, since even dropping a reference calls into Ray
            ended_ids = [actor_id for actor_id, kept in _KEPT.copy().items() if _has_ended(actor_id, kept)]
            for actor_id in ended_ids:
                _KEPT.pop(actor_id, None)
        with _LOCK:
            if not _KEPT:
                _RUNNING.clear()
                return


def _has_ended(actor_id: str, kept: _Kept) -> bool:
    """Whether the creator has dropped its handle, and Ray reports the actor as dead. False if Ray does not answer."""
    if kept.handle() is not None or connection() is None:  # the latter: this process is not connected to Ray
        return False
    with contextlib.suppress(RaftActorsError, ray.exceptions.RayError), head_timeout():
        row = ray_internals.actor_row(actor_id)
        return row is not None and row.state == "DEAD"
    return False
