"""The Ray calls with which a durable actor saves and loads the `ObjectRef`s and actor handles in its attributes.

For example, after `self.total = add.remote(1, 2)`, the reference would die with the actor's process. So `outcome_of`
fetches the task's value or error for the saved state, and after a restart `reference_to` puts that outcome into a new
`ObjectRef`. For a handle, `identify` asks Ray's head for the actor's name and whether this actor owns it, and
`decode_handle` rebuilds the handle. If Ray cannot, a `DeadHandle` takes its place. state/objects/references.py and
state/objects/ray_handles.py decide what is saved.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection
from functools import lru_cache
from types import SimpleNamespace
from typing import Any, Final, Literal, NamedTuple, TypeAlias

import ray
from ray.actor import ActorHandle
from ray.exceptions import ActorDiedError, AsyncioActorExit, GetTimeoutError, RayError, RayTaskError

from raft_actors.addons.durable_actors.process import actor_internals, ray_process
from raft_actors.kv.errors import DurableActorError
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection, head_timeout, runtime_context
from raft_actors.network.disconnecting import IN_USE

REGISTRATION_S: Final = 10.0
"""Seconds within which Ray's head must learn of an actor that this process has created."""

ReferenceOutcome: TypeAlias = tuple[Literal["value", "raised", "lost"], Any]
"""What is saved of an `ObjectRef`, in one of three forms:

- ("value", the value)
- ("raised", (the task's exception, Ray's text for it))
- ("lost", the reason why no value was saved)

Ray's own errors, such as `ActorDiedError`, count as values: after `ray.put(error)`, `ray.get` raises such an error
again."""
ACTOR_EXITS: Final = (SystemExit, AsyncioActorExit)
"""What `ray.actor.exit_actor` raises in a sync and in an async actor."""


def cluster_name() -> str | None:
    """Returns a name that no other Ray cluster has, or None if this process is not connected."""
    return runtime_context().get_session_name() if ray.is_initialized() else None


# -- references -------------------------------------------------------------------------------------------------------


@IN_USE  # makes `ray.shutdown` wait for this function
def ready_among(references: list[Any]) -> Collection[Any]:
    """Returns the references that are ready, without waiting. A value counts as ready even if it is on another node."""
    if connection() is None:  # a timer may poll after `ray.shutdown`, and `ray.wait` would then start a new cluster
        return ()
    ready, _ = ray.wait(references, num_returns=len(references), timeout=0, fetch_local=False)
    return set(ready)


def outcome_of(reference: Any, timeout_s: float) -> ReferenceOutcome | None:
    """Fetches a reference that is ready. Returns None if the value does not arrive in time."""
    try:
        with ray_internals.no_blocking_get_warning():
            return "value", ray.get(reference, timeout=timeout_s)
    except RayTaskError as failure:  # first, because the task itself may have raised a `GetTimeoutError`
        return "raised", (failure.cause, str(failure))
    except GetTimeoutError:
        return None
    except RayError as failure:
        return "value", failure.with_traceback(None)


def reference_to(outcome: ReferenceOutcome) -> Any:
    """Returns a new `ObjectRef` with this outcome."""
    kind, content = outcome
    if kind == "value":
        return ray.put(content)
    if kind == "raised":
        cause, text = content
        return ray.put(RayTaskError("", text, cause))
    text = f"this ObjectRef was lost when its durable actor restarted, because {content}: submit the task again"
    return ray.put(RayTaskError("", text, DurableActorError(text, outcome="unknown")))


# -- handles ----------------------------------------------------------------------------------------------------------


class KnownActor(NamedTuple):
    """The facts about an actor that never change."""

    name: tuple[str, str | None] | None
    """The pair (name, namespace), or None if the actor has no name. The namespace is None if it is the random one that
    Ray gives a job without a namespace, because no later job has that namespace."""
    is_owned: bool
    """Whether the durable actor that asks has created that actor, in this or an earlier process, so that the actor ends
    with that process."""


def identify(handle: Any) -> KnownActor:
    """Returns the name and the ownership of the handle's actor. Asks Ray's head once. Raises `HeadUnreachable`."""
    if type(handle) is DeadHandle:
        return KnownActor(handle._name, is_owned=False)
    return _identify(ray_internals.actor_id_of(handle), is_new=actor_internals.is_creators_handle(handle))


@lru_cache(100_000)
def _identify(actor_id: str, *, is_new: bool) -> KnownActor:
    """`is_new`: whether the handle is the one that `Actor.remote()` has returned in this process."""
    context = runtime_context()
    deadline_s = time.monotonic() + REGISTRATION_S
    with head_timeout():
        row = ray_internals.actor_row(actor_id)
        # `Actor.remote()` may return before the head knows of an actor without a name.
        while row is None and is_new and time.monotonic() < deadline_s:
            time.sleep(0.005)
            row = ray_internals.actor_row(actor_id)
        if row is None:
            return KnownActor(None, is_owned=is_new)

        namespace: str | None = row.namespace
        if row.namespace == context.namespace and ray_process.ANONYMOUS_NAMESPACE.fullmatch(row.namespace):
            namespace = None
        name = (row.name, namespace) if row.name else None
        is_owned = row.owner_worker_id in _own_processes(context.get_worker_id())
        return KnownActor(name, is_owned)


@lru_cache(1)
def _own_processes(worker_id: str) -> Collection[bytes]:
    """Returns the worker ids of this process, and of this actor's earlier processes. For example, the actor gives
    a caller the handle of an actor that it has created, and crashes. If the caller passes the handle back, the new
    process must still recognise that actor as its own."""
    worker_ids = {bytes.fromhex(worker_id)}
    actor_id = runtime_context().get_actor_id() if ray_internals.is_worker_process() else None
    if actor_id is not None:
        row = ray_internals.actor_row(actor_id)
        if row is not None:
            worker_ids.update(row.ended_worker_ids)
    return worker_ids


@head_timeout()
def is_alive(handle: Any) -> bool:
    """An actor that Ray's head does not know counts as alive, because it has just been created. Raises
    `HeadUnreachable`."""
    if type(handle) is DeadHandle:
        return False
    row = ray_internals.actor_row(ray_internals.actor_id_of(handle))
    return row is None or row.state != "DEAD"


def encode_handle(handle: Any) -> tuple[str | None, str, bytes]:
    """Returns the cluster's name, the actor's id, and the argument for `decode_handle`."""
    return cluster_name(), ray_internals.actor_id_of(handle), actor_internals.handle_to_bytes(handle)


def decode_handle(actor_id: str, data: bytes) -> object | None:
    """Returns the handle of an actor of this cluster. None: the actor is dead, and Ray can no longer build a handle.
    Raises `HeadUnreachable`."""
    with head_timeout():
        row = ray_internals.actor_row(actor_id)
    if row is None:
        return None
    if row.state != "DEAD":
        return actor_internals.handle_from_bytes(data)
    with contextlib.suppress(Exception):  # Ray 2.61 fails an assertion if it has dropped the class with its job
        return actor_internals.handle_from_bytes(data)
    return None


class DeadHandle(actor_internals.HandleStandIn):
    """Stands for the saved handle of an actor that has ended, or belongs to another Ray cluster.

    As with Ray's handle of a dead actor, calls fail, `ray.kill` does nothing, and all handles of that actor are equal.
    But if a later actor has the name, calls reach that *successor*. A job may create the successor only after the load,
    and then each call looks the name up."""

    def __init__(
        self,
        actor_id: str | None,
        name: tuple[str, str | None] | None,
        reduction: tuple[Any, ...],
        successor: Any = None,
    ) -> None:
        """`actor_id`: None if a release up to 2.0.0 has saved only the name.
        `name`: as in `KnownActor`.
        `reduction`: how the handle was saved, in the form of `__reduce__`.
        `successor`: the successor's handle, if the load has found one."""
        super().__init__(actor_id, lambda: _killed_actor(connection()))
        self._id = actor_id
        self._name = name
        self._reduction = reduction
        self._successor = successor

    def __getattr__(self, method: str) -> Any:
        if method.startswith("__") and method != "__call__" and not ray_internals.is_rays_name(method):
            raise AttributeError(method)  # pickle probes for such names
        if self._name is not None:
            with contextlib.suppress(ValueError):  # no actor has the name
                successor = self._successor or ray_process.find_actor(*self._name)
                return getattr(successor, method)
        # Imitate a method of a dead actor: `.remote()` returns a reference for which `ray.get` raises.
        dead = SimpleNamespace(remote=lambda *_, **__: ray.put(ActorDiedError()))
        dead.options = lambda **_: dead
        return dead

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, ActorHandle | DeadHandle):
            return NotImplemented
        other_id = other._id if type(other) is DeadHandle else ray_internals.actor_id_of(other)
        if self._id is None or other_id is None:
            return self._name == identify(other).name
        return self._id == other_id

    def __hash__(self) -> int:
        if self._id is None:
            return hash(self._name)
        return hash(ray.ActorID.from_hex(self._id))  # as Ray hashes a handle

    def __dir__(self) -> list[str]:
        return []

    def __repr__(self) -> str:
        if self._name is None:
            return f"DeadHandle({self._id!r})"
        name, _ = self._name
        return f"DeadHandle({name!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        return self._reduction


@lru_cache(1)
def _killed_actor(_connection: str | None) -> Any:
    """Returns the handle of an actor that was killed before it got a process. `ray.kill(dead_handle)` must do nothing,
    but Ray raises for any actor of which this process has never had a real handle. So a `DeadHandle` lets Ray kill this
    actor instead. `_connection` is only the cache's key, so that each connection to Ray gets its own actor."""
    options = {"resources": {"raft_actors_never_scheduled": 1}, "scheduling_strategy": "DEFAULT"}
    empty_class = type("StandInForDeadActors", (), {})
    handle = ray.remote(**options)(empty_class).remote()
    ray.kill(handle)
    return handle
