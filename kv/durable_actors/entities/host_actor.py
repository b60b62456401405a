"""Runs a host (host.py) as a Ray actor."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import time
from typing import Any, ClassVar, Final, NamedTuple

import ray
from ray import cloudpickle

from raft_actors.kv.durable_actors.entities.collection_keys import CollectionPlan, HostId
from raft_actors.kv.durable_actors.entities.context import IS_HOST_PROCESS
from raft_actors.kv.durable_actors.entities.host import Host
from raft_actors.kv.durable_actors.process.ray_process import RayProcess, find_actor
from raft_actors.network import ray_internals
from raft_actors.network.actors import runtime_context

NAMESPACE: Final = "raft-actors-entities"
"""One namespace for all hosts, so that a handle works in every job."""
GC_THRESHOLD: Final = 20_000
"""The growth in objects after which Python's cycle collector runs in a host's process. Python's default is 700."""


def host_name(store: str, name: str, host: HostId) -> str:
    return f"{store}/{name}/{host.generation}/{host.index}"


def find_host(store: str, name: str, host: HostId) -> Any:
    """Returns the host's handle, or None if the host is not running. Blocks, and raises `HeadUnreachable`."""
    with contextlib.suppress(ValueError):
        return find_actor(host_name(store, name, host), NAMESPACE)
    return None


class HostSetup(NamedTuple):
    """What all hosts of one deployment are started with."""

    store: str
    name: str
    plan: CollectionPlan
    pickled_class: bytes
    """The entities' class. It stays pickled, because Ray unpickles the host's class with this setup in every process
    that has a handle of the host, and such a process may be unable to import the entities' class."""


class HostActor(Host):
    """Each deployment derives a class from this one, to give it the `setup`. Runs on Ray's event loop."""

    setup: ClassVar[HostSetup]

    async def __init__(self, index: int) -> None:  # type: ignore[misc]  # Ray runs it on the event loop
        forbid_exit_actor()
        IS_HOST_PROCESS.set()  # the class's module may call `kv.entities`, which must not start further hosts
        _, name, plan, pickled_class = self.setup
        Host.__init__(self, cloudpickle.loads(pickled_class), name, plan, index, RayProcess(), time.monotonic)
        # The collector would walk through Ray's and the user's modules at each full collection. No entity exists yet,
        # so none is frozen with them.
        gc.collect()
        gc.freeze()
        gc.set_threshold(max(GC_THRESHOLD, gc.get_threshold()[0]))
        self._for_ever = contextlib.ExitStack()
        """Holds a context that is entered for the life of the process, and never left."""
        if not plan.is_async:  # Ray would warn of a `ray.get` in a sync method, which blocks no event loop
            self._for_ever.enter_context(ray_internals.no_blocking_get_warning())

    def _present_task(self) -> tuple[str, bool]:
        return runtime_context().get_task_id(), True  # Ray tells an async actor no attempt number

    async def _find(self, host: HostId) -> Any:
        return await asyncio.to_thread(find_host, self.setup.store, self.setup.name, host)

    def _cancel(self, reference: Any) -> None:
        ray.cancel(reference)

    def _kill(self, handle: Any, *, restarts: bool) -> None:
        ray.kill(runtime_context().current_actor if handle is None else handle, no_restart=not restarts)


def forbid_exit_actor() -> None:
    """Makes `ray.actor.exit_actor` raise in this process. Catching Ray's own exception would not stop the exit.

    The function's code is replaced, and not its name, because an earlier task of this process may have imported it."""
    inspect.unwrap(ray.actor.exit_actor).__code__ = _reject_exit.__code__


def _reject_exit() -> None:
    """Runs with the globals of Ray's module."""
    from raft_actors.kv.durable_actors.errors import DurableActorError  # noqa: PLC0415

    raise DurableActorError(
        "an entity cannot call exit_actor, because it shares its process: return or raise an Exception instead, and "
        "read the entity's state before you call again",
        outcome="unknown",
    )
