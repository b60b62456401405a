"""Starts, finds and calls the hosts of a collection of entities on Ray.

A host is a detached Ray actor that holds some of the entities (host_actor.py). The collection's plan is a key in the
store that says how many hosts there are, and has the random `generation` that is part of their actor names.

For example, `sessions["ann"].say.remote()` reaches `RayRoute.submit`. That method hashes "ann" to the index of a host,
looks the host up by its name, and calls it. routes.py has the base class, which reads the plan, and which describes the
public methods.
"""

from __future__ import annotations

import contextlib
import threading
import time
from typing import Any, Final

import ray
from ray import cloudpickle
from ray.exceptions import RayError

from raft_actors.client.timeouts import finite_s
from raft_actors.errors import HeadUnreachable
from raft_actors.kv.durable_actors.commit.live import live_object_of
from raft_actors.kv.durable_actors.entities.collection_keys import CollectionPlan
from raft_actors.kv.durable_actors.entities.host_actor import NAMESPACE, CallEnvelope, HostActor, HostSetup, host_name
from raft_actors.kv.durable_actors.entities.order import EarlierCalls, OpenCalls
from raft_actors.kv.durable_actors.entities.routes import REFRESH_S, CollectionRoute
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.layout import ENTITIES
from raft_actors.kv.durable_actors.process import package_files
from raft_actors.kv.durable_actors.process.ray_process import find_actor
from raft_actors.kv.durable_actors.scheduling.arguments import Arguments
from raft_actors.kv.durable_actors.scheduling.scheduler import running_object
from raft_actors.kv.durable_actors.store import scope_of, timeout_of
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
        self._lock = threading.RLock()
        self._open_calls = OpenCalls()
        """This process's unfinished calls of each entity, by which the calls are kept in order (order.py)."""
        self._hosts: dict[int, tuple[str, Any, float]] = {}
        """By index: the generation and the handle of the host that was found last, and when it was looked up."""

    def submit(self, plan: CollectionPlan, entity_id: str, method: str, arguments: Arguments) -> Any:
        host, is_stream = self._host_of(plan, entity_id), plan.methods[method] == "stream"
        envelope = CallEnvelope(entity_id, method, time.time())
        if plan.is_async:
            return envelope.send(host, arguments, is_stream=is_stream)
        # A sync class runs one caller's calls in order, but a host is an async actor, for which Ray keeps no order. So
        # each call carries references to the caller's unfinished calls of that entity, and the host waits for those. If
        # the caller is itself an entity, its calls are ordered apart from those of other entities in this process.
        # Otherwise its call could wait for another entity's call, which in turn waits for the calling entity.
        caller = live_object_of(running_object())
        calling_entity = caller.current.key if caller is not None and caller.current.key.startswith(ENTITIES) else None
        line_key = calling_entity, entity_id
        with self._lock:
            # `fold` is an empty task that waits for several calls. Its one reference replaces theirs in a long list.
            earlier = self._open_calls.earlier(line_key, host.fold.remote)
            answer = envelope._replace(earlier=earlier).send(host, arguments, is_stream=is_stream)
            self._open_calls.add(line_key, answer.completed() if is_stream else answer)
        return answer

    def _host_of(self, plan: CollectionPlan, entity_id: str) -> Any:
        """Returns the handle of the entity's host. A cached handle is looked up again after `REFRESH_S`, because the
        host may have been killed, and `kv.entities` then starts a new actor under the same name."""
        index = plan.host_of(entity_id)
        generation, host, found_s = self._hosts.get(index, (None, None, 0.0))
        if generation == plan.generation and time.monotonic() < found_s + REFRESH_S:
            return host
        try:
            host = self._find(plan, index)
        except HeadUnreachable:
            if generation != plan.generation:  # otherwise keep using the cached handle while Ray's head node is down
                raise
        if host is None:
            raise self.no_hosts()
        self._hosts[index] = plan.generation, host, time.monotonic()
        return host

    def _find(self, plan: CollectionPlan, index: int) -> Any:
        """Returns None if the host is not running."""
        with contextlib.suppress(ValueError):
            return find_actor(host_name(self._store_name, self.name, plan, index), NAMESPACE)
        return None

    def has_hosts(self, plan: CollectionPlan) -> bool:
        return any(self._find(plan, index) is not None for index in range(plan.hosts))

    def start_hosts(self, plan: CollectionPlan, cls: type) -> None:
        if not (missing := [index for index in range(plan.hosts) if self._find(plan, index) is None]):
            return
        # The setup is an attribute of the host's class, and no argument of its constructor. Ray keeps a large argument
        # in the object store only while its creator lives, so a detached host could not restart later.
        setup = HostSetup(self._store_name, self.name, plan, cloudpickle.dumps(cls))
        factory: Any = ray.remote(type(f"{cls.__name__}Host", (HostActor,), {"setup": setup}))
        # Send raft-actors along with the class, for nodes that do not have it installed.
        ray_internals.export_class(factory, package_files.with_installer)
        hosts = [_create(factory, host_name(self._store_name, self.name, plan, index), index) for index in missing]
        self._hosts = {}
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

    def retire_hosts(self, plan: CollectionPlan) -> None:
        """Does nothing, because each host reads the plan every second, and notices by itself that it was replaced."""

    def close_hosts(self, plan: CollectionPlan) -> None:
        hosts = [host for index in range(plan.hosts) if (host := self._find(plan, index)) is not None]
        closings = [host.close.remote() for host in hosts]
        with ray_internals.no_blocking_get_warning():  # a host that hangs or restarts is killed without its hooks
            ray.wait(closings, num_returns=len(closings), timeout=finite_s(timeout_of(self.store)))

    def end_hosts(self, plan: CollectionPlan) -> None:
        for index in range(plan.hosts):
            if (host := self._find(plan, index)) is not None:
                ray.kill(host)

    def _end_with_test(self) -> None:
        for plan in self._plans_of_test if connection() == self._connection else ():
            self.end_hosts(plan)


@head_timeout()
def _create(factory: Any, name: str, index: int) -> Any:
    """Creates one host. Raises `HeadUnreachable` instead of hanging if Ray's head node does not answer."""
    return ask_head(lambda: factory.options(name=name, **HOST_OPTIONS).remote(index), once=True)
