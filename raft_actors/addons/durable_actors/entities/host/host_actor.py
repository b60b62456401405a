"""Runs a host (host.py) as a Ray actor.

The base class `Host` runs the entities. This file adds what only Ray has: the way to other hosts, the settings of the
process, and *draining* nodes, which Ray has marked because they will stop soon. The hosts *relocate* away from such a
node (relocator.py).

The collection's *plan* is a key in the store that names the present set of hosts, a *generation*. A deployment or a
relocation starts a new generation, and then writes the plan. So a host is first *new*, then *serving* while the plan
names it, and then *replaced*. `Host._plans` knows which. A host that is not serving ends once it is unused.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import math
import time
from collections.abc import Callable
from typing import ClassVar, Final, NamedTuple

import ray
from ray import cloudpickle

from raft_actors.addons.durable_actors.collection_keys import CollectionPlan, HostId
from raft_actors.addons.durable_actors.entities.envelopes import HostHandle
from raft_actors.addons.durable_actors.entities.host.host import TICK_S, Host
from raft_actors.addons.durable_actors.entities.host.relocator import MARGIN_S, Relocator
from raft_actors.addons.durable_actors.entities.order import CallReference
from raft_actors.addons.durable_actors.entities.placement import required_resources, waits_for_process
from raft_actors.addons.durable_actors.entities.present_call import IS_HOST_PROCESS
from raft_actors.addons.durable_actors.entities.routes import TRUSTED_S, CollectionRoute, HostSpec
from raft_actors.addons.durable_actors.process.ray_process import RayProcess
from raft_actors.cluster.nodes import draining_nodes
from raft_actors.common.process import start_daemon
from raft_actors.network import ray_internals
from raft_actors.network.actors import head_timeout, runtime_context, this_node_id

GIVE_WAY_S: Final = 3.0
"""Seconds after a deployment's last heartbeat until the hosts may relocate again."""
GC_THRESHOLD: Final = 20_000
"""The growth in objects after which Python's cycle collector runs in a host's process. Python's default is 700."""


class HostSetup(NamedTuple):
    """What all hosts of one generation are started with."""

    route: Callable[[], CollectionRoute]
    """Makes a route to the collection's other hosts."""
    plan: CollectionPlan
    spec: HostSpec
    """Has the entities' class as a pickle, because Ray unpickles the host's class with this setup in every process that
    has a handle of the host, and such a process may be unable to import the entities' class."""


class HostActor(Host):
    """Each deployment derives a class from this one, to give it the `setup`. Runs on Ray's event loop."""

    setup: ClassVar[HostSetup]
    _AWAITS_PLAN_S = 30.0
    """Seconds without a call or a heartbeat (`note_deployment`) after which a new host ends. If the deploying process
    is killed, the host must soon free its resources."""

    async def __init__(self, index: int) -> None:  # type: ignore[misc]  # Ray runs it on the event loop
        forbid_exit_actor()
        IS_HOST_PROCESS.set()  # the class's module may call `kv.entities`, which must not start further hosts
        new_route, plan, spec = self.setup
        self._route = new_route()
        self._is_node_about_to_stop = False
        cls = cloudpickle.loads(spec.cls)
        Host.__init__(self, cls, self._route.store_name, self._route.name, plan, index, RayProcess(), time.monotonic)
        self._relocator = Relocator(self._route, plan, spec, lambda: self._plans.is_serving)
        if index == 0:  # only one host relocates, or two draining nodes would start two generations
            start_daemon("kv-entities-relocator", self._relocator.run)
        self._tasks.append(asyncio.create_task(self._end_before_node()))
        _tune_cycle_collector()
        self._for_ever = contextlib.ExitStack()
        """Holds a context that is entered for the life of the process, and never left."""
        if not plan.is_async:  # Ray would warn of a `ray.get` in a sync method, which blocks no event loop
            self._for_ever.enter_context(ray_internals.no_blocking_get_warning())

    async def note_deployment(self) -> None:
        """The heartbeat of a process that is starting hosts. A new host, which no plan names yet, stays alive for it.
        A serving host does not relocate meanwhile, because the new hosts may need the resources."""
        self._last_needed_s = self._clock()  # `_unused_s_max` counts from this time
        if self._plans.is_serving:
            self._route.gives_way_until_s = time.monotonic() + GIVE_WAY_S

    async def close(self) -> None:
        """Deactivates all entities, and waits for any relocation under way. The caller then kills this host."""
        await asyncio.gather(Host.close(self), asyncio.to_thread(self._relocator.close))

    async def _end_before_node(self) -> None:
        """Lets a replaced host end before its draining node stops. Otherwise later hosts would ask it for entities
        until Ray notices the death, and the autoscaler might launch a GPU for its restart."""
        while True:
            await asyncio.sleep(TICK_S)
            with contextlib.suppress(Exception), head_timeout():
                if self._plans.is_replaced:
                    draining = await asyncio.to_thread(draining_nodes)
                    notice_s = draining.get(this_node_id(), math.inf)  # the seconds until this node stops
                    self._is_node_about_to_stop = notice_s < MARGIN_S + 2 * TICK_S
                    # A pending `ObjectRef` may keep its entity in this host for only half of that time.
                    self._note_drain(notice_s)

    def _unused_s_max(self) -> float:
        """Returns the seconds without a call after which this host ends, if the plan does not name it.

        Callers use a cached plan for up to `TRUSTED_S`, so a replaced host has to stay that long. It usually stays for
        a minute, except in the two cases below."""
        if self._is_node_about_to_stop:
            return TRUSTED_S
        # A drained node may stop early. Ray then restarts its replaced host, perhaps on the one spare GPU that the next
        # relocation needs. That process has no entities, and only forwards Ray's retries.
        has_restarted_after_replacement = self._plans.is_replaced and not self._plans.has_served
        if has_restarted_after_replacement and required_resources(self.setup.spec.actor_options):
            return TRUSTED_S
        return Host._unused_s_max(self)

    def _present_task(self) -> tuple[str, bool]:
        """Returns the id of the running Ray task, and whether that task may be a retry."""
        return runtime_context().get_task_id(), True  # Ray tells an async actor no attempt number

    async def _find(self, host: HostId) -> HostHandle | None:
        """Returns another host's handle, or None if that host is not running."""
        return await asyncio.to_thread(self._route.find, host)

    async def _is_restarting(self, handle: HostHandle) -> bool:
        """Whether Ray has yet to give another host a process."""
        with head_timeout():
            return await asyncio.to_thread(waits_for_process, handle)

    def _cancel(self, reference: CallReference) -> None:
        """Cancels a call that this host has sent to another host."""
        ray.cancel(reference)

    def _kill(self, handle: HostHandle | None, *, restarts: bool) -> None:
        """Kills a host's process; with None, this host's. A host that `restarts` gets its open calls again."""
        if handle is None:
            handle = runtime_context().current_actor
        ray.kill(handle, no_restart=not restarts)


def _tune_cycle_collector() -> None:
    """Freezes Ray's and the user's modules, through which the collector would walk at each full collection. Call this
    before any entity exists, so that none is frozen with them."""
    gc.collect()
    gc.freeze()
    threshold, _, _ = gc.get_threshold()
    gc.set_threshold(max(GC_THRESHOLD, threshold))


def forbid_exit_actor() -> None:
    """Makes `ray.actor.exit_actor` raise in this process. Catching Ray's own exception would not stop the exit.

    The function's code is replaced, and not its name, because an earlier task of this process may have imported it."""
    inspect.unwrap(ray.actor.exit_actor).__code__ = _reject_exit.__code__


def _reject_exit() -> None:
    """The new code of `exit_actor`. Runs with the globals of Ray's module, so it has to import the error itself."""
    from raft_actors.kv.errors import DurableActorError  # noqa: PLC0415

    raise DurableActorError(
        "an entity cannot call exit_actor, because it shares its process: return or raise an Exception instead, and "
        "read the entity's state before you call again",
        outcome="unknown",
    )
