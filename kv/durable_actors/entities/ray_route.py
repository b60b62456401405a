"""Starts, finds and calls the hosts of a collection of entities on Ray.

A host is a detached Ray actor that holds some of the entities (host_actor.py). The collection's plan is a key in the
store that says how many hosts there are, and has the random `generation` that is part of their actor names.

For example, `sessions["ann"].say.remote()` hashes "ann" to the index of a host, looks the host up by its name, and
calls it. routes.py has the base class, which does all that does not depend on Ray.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from typing import Any, Final

import ray
from ray.exceptions import RayError

from raft_actors.kv.durable_actors.entities.collection_keys import CollectionPlan, HostId
from raft_actors.kv.durable_actors.entities.host_actor import NAMESPACE, HostActor, HostSetup, find_host, host_name
from raft_actors.kv.durable_actors.entities.order import EarlierCalls
from raft_actors.kv.durable_actors.entities.routes import CollectionRoute
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.process import package_files
from raft_actors.kv.durable_actors.process.class_pickle import pickled_class
from raft_actors.kv.durable_actors.store import scope_of
from raft_actors.network import ray_internals
from raft_actors.network.actors import connection, head_timeout
from raft_actors.network.head import ask_head

START_S: Final = 120.0
"""Seconds for which `start_hosts` waits until the new hosts answer."""
HOST_OPTIONS: Final[dict[str, Any]] = {
    "namespace": NAMESPACE,
    "lifetime": "detached",
    "get_if_exists": True,
    "num_cpus": 0,
    "scheduling_strategy": "SPREAD",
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
        self._plans_of_test: list[CollectionPlan] = []
        """The plans whose hosts this route has started on a test's store."""

    def find(self, host: HostId) -> Any:
        return find_host(self._store_name, self.name, host)

    def _create_hosts(self, plan: CollectionPlan, cls: type, missing: list[HostId]) -> None:
        # The setup is an attribute of the host's class, and no argument of its constructor. Ray keeps a large argument
        # in the object store only while its creator lives, so a detached host could not restart later.
        setup = HostSetup(self._store_name, self.name, plan, pickled_class(cls))
        factory: Any = ray.remote(type(f"{cls.__name__}Host", (HostActor,), {"setup": setup}))
        # Send raft-actors along with the class, for nodes that do not have it installed.
        ray_internals.export_class(factory, package_files.with_installer)
        hosts = [_create(factory, host_name(self._store_name, self.name, host), host.index) for host in missing]
        if (scope := scope_of(self.store)) is not None:  # a detached host would outlive the test
            self._plans_of_test.append(plan)
            scope.at_end(self, RayRoute._end_with_test)
        try:
            with ray_internals.no_blocking_get_warning():
                # With no calls to wait for, `fold` returns as soon as the host has started.
                ray.get([host.fold.remote(EarlierCalls()) for host in hosts], timeout=START_S)
        except RayError as failure:
            raise DurableActorError(
                f"the hosts of the entities {self.name!r} have not started, and earlier hosts are untouched: check "
                f"that every node can import {cls.__name__} and has free memory. The cause: {failure}",
                outcome="not_done",
            ) from failure

    def _unfinished(self, references: Collection[Any], timeout_s: float = 0) -> set[Any]:
        if not references:
            return set()
        with ray_internals.no_blocking_get_warning() if timeout_s else contextlib.nullcontext():
            return set(ray.wait(list(references), num_returns=len(references), timeout=timeout_s, fetch_local=False)[1])

    def _kill(self, handle: Any) -> None:
        ray.kill(handle)

    def _end_with_test(self) -> None:
        for plan in self._plans_of_test if connection() == self._connection else ():
            self.end_hosts(plan)


@head_timeout()
def _create(factory: Any, name: str, index: int) -> Any:
    """Creates one host. Raises `HeadUnreachable` instead of hanging if Ray's head node does not answer."""
    return ask_head(lambda: factory.options(name=name, **HOST_OPTIONS).remote(index), once=True)
