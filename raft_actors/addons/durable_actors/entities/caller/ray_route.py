"""Starts, finds and calls the hosts of a collection of entities on Ray.

A host is a detached Ray actor that holds some of the entities (entities/host/host_actor.py). The collection's plan is a
key in the store that says how many hosts there are, and has the random `generation` that is part of their actor names.

For example, `sessions["ann"].say.remote()` hashes "ann" to the index of a host, looks the host up by its name, and
calls it. entities/routes.py has the base class, which does all that does not depend on Ray.

Most of this file serves a deployment. The base class calls `_create_hosts`, which creates the actors (`_submit_hosts`),
and waits until each has imported the right class. Only then does the base class write the plan that names them.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Collection
from functools import partial
from typing import Any, Final

import ray
from ray.exceptions import RayError

from raft_actors.addons.durable_actors.collection_keys import CollectionPlan, HostId, hosts_in
from raft_actors.addons.durable_actors.entities.envelopes import HostHandle
from raft_actors.addons.durable_actors.entities.host.host_actor import HostActor, HostSetup
from raft_actors.addons.durable_actors.entities.order import CallReference
from raft_actors.addons.durable_actors.entities.placement import (
    missing_resources,
    needs_in_words,
    node_of,
    placed_options,
    required_resources,
    waits_for_process,
)
from raft_actors.addons.durable_actors.entities.routes import CollectionRoute, HostSpec
from raft_actors.addons.durable_actors.process import actor_internals, package_files
from raft_actors.addons.durable_actors.process.advice import LOG
from raft_actors.addons.durable_actors.process.class_pickle import pickled_class
from raft_actors.addons.durable_actors.process.ray_process import find_actor
from raft_actors.addons.durable_actors.store import backend_of_client
from raft_actors.common.process import repeating
from raft_actors.errors import RaftActorsError
from raft_actors.kv.errors import DurableActorError
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection, head_timeout
from raft_actors.network.head import ask_head
from raft_actors.network.priority import with_priority

NAMESPACE: Final = "raft-actors-entities"
"""One namespace for all hosts, so that a handle works in every job."""
POLL_S: Final = 1.0
QUIET_S: Final = 5.0
"""Seconds after which a start says that it waits for resources."""
HOST_OPTIONS: Final[dict[str, Any]] = {
    "namespace": NAMESPACE,
    "lifetime": "detached",
    "get_if_exists": True,
    "num_cpus": 0,
    "max_restarts": -1,
    "max_task_retries": -1,
    # A call may wait inside the host for an earlier call. With a low limit, such waiting calls could take all slots,
    # and the earlier call would never begin.
    "max_concurrency": 100_000,
}


class RayRoute(CollectionRoute):
    """Reaches one collection's hosts. Its actor handles are valid for one connection to Ray, so `route_to` (handles.py)
    makes a new route after each `ray.init()`."""

    def __init__(self, store_name: str, name: str) -> None:
        super().__init__(store_name, name)
        self._connection = connection()
        self._started_hosts: set[HostId] = set()

    def find(self, host: HostId) -> HostHandle | None:
        """Returns the host's handle, or None if Ray has no actor of that name. Raises `HeadUnreachable`."""
        with contextlib.suppress(ValueError):
            return find_actor(host_name(self.store_name, self.name, host), NAMESPACE)
        return None

    @head_timeout()
    def _all_hosts(self) -> list[HostId]:
        """Returns the collection's hosts that run or wait for a node, whether or not a plan names them."""
        rows = ask_head(lambda: ray.util.list_named_actors(all_namespaces=True))
        hosts = []
        for row in rows:
            if row["namespace"] != NAMESPACE:
                continue
            collection, *generation_and_index = row["name"].rsplit("/", 2)  # the reverse of `host_name`
            if collection == f"{self.store_name}/{self.name}":
                generation, index = generation_and_index
                hosts.append(HostId(generation, int(index)))
        return hosts

    @head_timeout()
    def _waits_for_process(self, host: HostId) -> bool:
        """Whether Ray has yet to give the host a process."""
        return waits_for_process(self.find(host))

    def _sending_heartbeats(self, hosts: list[HostId]) -> contextlib.AbstractContextManager[None]:
        """During the block, a thread keeps telling these hosts that a deployment is under way. If this process is
        killed, the heartbeats stop, and the new hosts, which no plan names yet, end by themselves."""

        def send() -> None:
            with contextlib.suppress(RaftActorsError, RayError), head_timeout():
                for handle in self._running(hosts):
                    if node_of(handle):  # the calls of a host that waits for a node would pile up
                        handle.note_deployment.remote()

        return repeating(send, every_s=POLL_S, thread_name="kv-entities-start")

    @head_timeout()
    def _create_hosts(
        self, plan: CollectionPlan, spec: HostSpec, missing: list[HostId], until_s: float, is_wanted: Callable[[], bool]
    ) -> bool:
        """Creates the `missing` hosts from `spec`, the user's class and options. Returns True once all have started.

        Returns False once `is_wanted` does, as when another process has written a new plan meanwhile. Raises
        `DurableActorError` if a host lacks the right class, or at the deadline `until_s`."""
        # Find the resources of which the cluster has too little, before the new hosts take their share.
        scarce = missing_resources(spec.actor_options, len(missing))
        hosts = self._submit_hosts(plan, spec, missing)
        needs = needs_in_words(spec.actor_options, scarce)
        warn_at_s = time.monotonic() + QUIET_S if scarce else math.inf
        calls = [host.class_mismatch.remote() for host in hosts]  # a host answers once it has started
        while True:
            left_s = max(0, until_s - time.monotonic())
            waiting = self._unfinished(calls, min(POLL_S, left_s))
            self._require_class_imported(plan, [call for call in calls if call not in waiting])
            if not waiting:
                return True
            if not is_wanted():
                return False
            if time.monotonic() >= until_s:
                raise self._not_started(f"{needs}. {self._advice(plan, spec, scarce)}")
            if time.monotonic() >= warn_at_s:
                LOG.warning("the hosts of the entities %r wait for a node: %s", self.name, needs)
                warn_at_s = math.inf

    def _require_class_imported(self, plan: CollectionPlan, finished: list[CallReference]) -> None:
        """Raises unless these finished calls of `Host.class_mismatch` all say that their host has the right class."""
        try:
            with ray_internals.no_blocking_get_warning():
                mismatches = ray.get(finished)
        except RayError as failure:
            raise self._not_started(f"check that every node can import {plan.class_name}: {failure}") from failure
        for mismatch in mismatches:
            if mismatch is not None:
                raise self._not_started(f"a new host {mismatch}")

    def _submit_hosts(self, plan: CollectionPlan, spec: HostSpec, missing: list[HostId]) -> list[HostHandle]:
        """Asks Ray to create the hosts, and returns their handles without waiting for their start."""
        # `spec.cls` is a pickle already if a host deploys its own successors, as when a node drains
        # (entities/host/relocator.py). That host passes on the pickle from which it was started, because a new pickle
        # of a script's class would include the script's global variables, as that host has changed them.
        if not isinstance(spec.cls, bytes):
            spec = spec._replace(cls=pickled_class(spec.cls))
        # The setup is an attribute of the host's class, and no argument of its constructor. Ray keeps a large argument
        # in the object store only while its creator lives, so a detached host could not restart later.
        setup = HostSetup(partial(RayRoute, self.store_name, self.name), plan, spec)
        factory: Any = ray.remote(type(f"{plan.class_name}Host", (HostActor,), {"setup": setup}))
        # Send raft-actors along with the class, for nodes that do not have it installed.
        actor_internals.export_class(factory, package_files.with_installer)
        self._started_hosts.update(plan.newest_hosts())
        backend_of_client(self.store).at_end(self, RayRoute._end_with_store)  # a detached host would outlive a test
        # Add the process's niceness, and each host's preferred node, to the user's options.
        options = placed_options(self.store_name, self.name, with_priority(spec.actor_options), plan.hosts)
        return [
            _create(factory, host_name(self.store_name, self.name, host), host.index, options[host.index])
            for host in missing
        ]

    def _advice(self, plan: CollectionPlan, spec: HostSpec, scarce: Collection[str]) -> str:
        """Says what to do about hosts that have found no node. `scarce`: the names from `missing_resources`."""
        advice = "Add such nodes, or pass a larger start_timeout_s"
        held: set[str] = set()  # the resources of the old hosts
        for handle in self._running(hosts_in(*plan.earlier)):
            row = ray_internals.find_actor_row(handle)
            if row is not None:
                held.update(row.resources)
        # Stopping the old hosts can help if they hold each scarce resource, and something that the new hosts need. That
        # is so even if no resource is scarce, because the free amounts may be split across nodes.
        would_stop_help = held.issuperset(scarce) and not held.isdisjoint(required_resources(spec.actor_options))
        if would_stop_help:
            advice += (
                ". A deployment needs room for the old and the new hosts at once: to do without it, first call "
                f"kv.types.Entities({self.store_name!r}, {self.name!r}).stop()"
            )
        return advice

    def _not_started(self, why: str) -> DurableActorError:
        return DurableActorError(
            f"the hosts of the entities {self.name!r} have not started, and earlier hosts are untouched: {why}",
            outcome="not_done",
        )

    def _unfinished(self, references: Collection[CallReference], timeout_s: float = 0) -> set[CallReference]:
        """Returns the calls that have not ended within `timeout_s`."""
        if not references:
            return set()
        # Ray warns only once of a blocking wait in an async actor. Leave that warning for the user's own code.
        no_warning = ray_internals.no_blocking_get_warning() if timeout_s else contextlib.nullcontext()
        with no_warning:
            _, waiting = ray.wait(list(references), num_returns=len(references), timeout=timeout_s, fetch_local=False)
        return set(waiting)

    def _kill(self, handle: HostHandle) -> None:
        """Ends a host permanently."""
        ray.kill(handle)

    def _end_with_store(self) -> None:
        """Ends the hosts that this route has started, unless its connection to Ray has ended."""
        if connection() == self._connection:
            self.end_hosts(self._started_hosts.copy())


def host_name(store: str, name: str, host: HostId) -> str:
    return f"{store}/{name}/{host.generation}/{host.index}"


def _create(factory: Any, name: str, index: int, options: dict[str, Any]) -> HostHandle:
    """Creates one host. Raises `HeadUnreachable` instead of hanging if Ray's head node does not answer."""
    return ask_head(lambda: factory.options(name=name, **HOST_OPTIONS | options).remote(index), once=True)
