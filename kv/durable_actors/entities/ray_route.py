"""Starts, finds and calls the hosts of a collection on Ray. host_actor.py is the other end."""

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
HOST_OPTIONS: Final[dict[str, Any]] = {
    "namespace": NAMESPACE,
    "lifetime": "detached",
    "get_if_exists": True,
    "num_cpus": 0,
    "scheduling_strategy": "SPREAD",
    "max_restarts": -1,
    "max_task_retries": -1,
    "max_concurrency": 100_000,  # a call that waits for an earlier one must never keep that one out
}


class RayRoute(CollectionRoute):
    """Belongs to one connection to Ray."""

    def __init__(self, store_name: str, name: str) -> None:
        super().__init__(store_name, name)
        self._connection = connection()
        self._plans_of_test: list[CollectionPlan] = []
        """The plans whose hosts this route has started on a test's store."""
        self._lock = threading.RLock()
        self._open_calls = OpenCalls()
        self._hosts: dict[int, tuple[str, Any, float]] = {}
        """By index: the generation and the handle of the host that was found last, and when it was looked up."""

    def submit(self, plan: CollectionPlan, entity_id: str, method: str, arguments: Arguments) -> Any:
        host, is_stream = self._host_of(plan, entity_id), plan.methods[method] == "stream"
        envelope = CallEnvelope(entity_id, method, time.time())
        if plan.is_async:
            return envelope.send(host, arguments, is_stream=is_stream)
        # Each entity of a host is a caller of its own. Otherwise its call could wait for a neighbour's call that in
        # turn waits for this entity.
        caller = live_object_of(running_object())
        calling_entity = caller.current.key if caller is not None and caller.current.key.startswith(ENTITIES) else None
        line_key = calling_entity, entity_id
        with self._lock:
            earlier = self._open_calls.earlier(line_key, host.fold.remote)
            answer = envelope._replace(earlier=earlier).send(host, arguments, is_stream=is_stream)
            self._open_calls.add(line_key, answer.completed() if is_stream else answer)
        return answer

    def _host_of(self, plan: CollectionPlan, entity_id: str) -> Any:
        """Looks the host up again from time to time, because `kv.entities` gives a killed host's name to a new one."""
        index = plan.host_of(entity_id)
        generation, host, found_s = self._hosts.get(index, (None, None, 0.0))
        if generation == plan.generation and time.monotonic() < found_s + REFRESH_S:
            return host
        try:
            host = self._find(plan, index)
        except HeadUnreachable:
            if generation != plan.generation:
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
        # The setup is part of the host's class, because a detached actor loses a large argument when its creator ends.
        setup = HostSetup(self._store_name, self.name, plan, cloudpickle.dumps(cls))
        factory: Any = ray.remote(type(f"{cls.__name__}Host", (HostActor,), {"setup": setup}))
        ray_internals.export_class(factory, package_files.with_installer)
        hosts = [_create(factory, host_name(self._store_name, self.name, plan, index), index) for index in missing]
        self._hosts = {}
        if (scope := scope_of(self.store)) is not None:  # a detached host would outlive the test
            self._plans_of_test.append(plan)
            scope.at_end(self, RayRoute._end_with_test)
        try:
            with ray_internals.no_blocking_get_warning():
                ray.get([host.fold.remote(EarlierCalls()) for host in hosts], timeout=START_S)
        except RayError as failure:
            raise DurableActorError(
                f"the hosts of the entities {self.name!r} have not started, and earlier hosts are untouched: check "
                f"that every node can import {cls.__name__} and has free memory. The cause: {failure}",
                outcome="not_done",
            ) from failure

    def retire_hosts(self, plan: CollectionPlan) -> None:
        """Each host notices the new plan by itself."""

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
    return ask_head(lambda: factory.options(name=name, **HOST_OPTIONS).remote(index), once=True)
