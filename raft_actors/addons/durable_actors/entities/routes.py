"""Finds the hosts of a collection of entities, for the handles of one process.

The hosts are the Ray actors in which the entities run. The collection's plan is the key in the store that names the
present hosts, and lists the methods of the entities' class (collection_keys.py).

For example, `sessions["ann"].say.remote()` asks the collection's `CollectionRoute` for the plan, and then submits the
call to the host that the plan names for "ann". The subclasses reach the hosts on Ray (entities/caller/ray_route.py) and
in a test (entities/caller/in_memory.py). `kv.entities` and `Entities.stop` also use the route, to write a new plan and
to start or end hosts.

A `CollectionRoute` caches the plan, so that a call needs no read of the store. An outdated plan is safe, because a
replaced host forwards its calls. The plan is still read every few seconds, because that host's node may be about to
stop, which would cut a forwarded stream:

    since the last read       a call
    up to 2 s (`REFRESH_S`)   uses the cached plan
    up to 5 s (`TRUSTED_S`)   uses the cached plan, and begins a read in the background
    longer                    waits for a read, and uses the cached plan only if that read fails

A *generation* is one set of hosts. A user's *deployment* starts a new one, and so does a *relocation*, in which host 0
moves the hosts to other nodes. collection_keys.py has an example.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from concurrent.futures import Future, wait
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, Final, NamedTuple

from raft_actors.addons.durable_actors.collection_keys import (
    PLANS,
    PROTOCOL,
    CollectionPlan,
    HostId,
    hosts_in,
    status_prefix,
)
from raft_actors.addons.durable_actors.commit.live import live_object_of
from raft_actors.addons.durable_actors.commit.owner import OUTAGES
from raft_actors.addons.durable_actors.entities.envelopes import CallEnvelope, HostHandle
from raft_actors.addons.durable_actors.entities.order import CallReference, EarlierCalls, OpenCalls
from raft_actors.addons.durable_actors.entities.present_call import present_callers
from raft_actors.addons.durable_actors.layout import ENTITIES, random_name
from raft_actors.addons.durable_actors.scheduling.arguments import Arguments
from raft_actors.addons.durable_actors.scheduling.scheduler import running_object
from raft_actors.addons.durable_actors.store import (
    DEFAULT_TIMEOUT_S,
    MISSING,
    Client,
    EncodedCommit,
    connect,
    time_of_day_ms,
    timeout_of,
)
from raft_actors.client.timeouts import finite_s
from raft_actors.errors import HeadUnreachable, IncompatibleVersion, RaftActorsError
from raft_actors.kv.errors import DurableActorError, InvalidArgument

REFRESH_S: Final = 2.0
"""A cached plan that is older than this many seconds is still used, but is read again in the background."""
TRUSTED_S: Final = 5.0
"""A cached plan that is older than this many seconds is read again before it is used."""
REFRESH_TIMEOUT_S: Final = 2.0
HANDLE_S: Final = 10.0
"""Seconds after which a host's handle is looked up again."""
UNCHECKED_S: Final = 1.0
"""`kv.send` checks its target's method against the plan. If that read of the plan gets no answer, the check is skipped
for this many seconds. So a call that sends 100 messages in an outage waits for one timeout, and not for 100."""


class HostSpec(NamedTuple):
    """What hosts are started from, beside their plan."""

    cls: Any
    """The entities' class. In a host on Ray: its pickle."""
    actor_options: Mapping[str, Any]
    start_timeout_s: float | None


class _CachedHost(NamedTuple):
    generation: str
    handle: HostHandle
    found_s: float
    """When the handle was looked up."""


class CollectionRoute(ABC):
    """One process's way to the hosts of one collection. Thread-safe. Its methods may block briefly, even on an event
    loop, as Ray's own `.remote()` does."""

    def __init__(self, store_name: str, name: str) -> None:
        self.name: Final = name
        self.plan_key: Final = PLANS + name
        self.store_name = store_name
        self.classes: Final[dict[str | int | None, type]] = {}
        """For `to_frame`: the classes that this process has deployed, by deployment, or only passed, by version."""
        self._plan: CollectionPlan | None = None
        self._last_read_s = -math.inf
        """When the last read of the plan began, whether or not it succeeded."""
        self._unchecked_until_s = -math.inf
        self.gives_way_until_s = -math.inf
        """In a host's own route: until when a user's deployment counts as under way. The host advances this time at
        each heartbeat of the deploying process (`HostActor.note_deployment`)."""
        self._lock = threading.RLock()
        self._open_calls = OpenCalls(self._unfinished)
        """This process's unfinished calls of each entity, by which the calls are kept in order (order.py)."""
        self._hosts: dict[int, _CachedHost] = {}
        """By index: the host that was found last."""

    @cached_property
    def store(self) -> Client:
        return connect(self.store_name, allow_pickle=False)

    # -- the plan -----------------------------------------------------------------------------------------------------

    def plan(self, *, is_fresh: bool = False) -> CollectionPlan:
        """Returns the plan, or in an outage the cached plan. `is_fresh`: whether to read the plan now, however new the
        cached plan is. Raises `DurableActorError` if the store has no plan, and the store's error if the read fails and
        no plan is cached."""
        age_s = time.monotonic() - self._last_read_s
        if self._plan is None:
            self._cache_plan(_decoded(self._begin_read(DEFAULT_TIMEOUT_S)))
        elif is_fresh or age_s > TRUSTED_S:
            self._cache_if_read(self._begin_read(REFRESH_TIMEOUT_S))
        elif age_s > REFRESH_S:
            self._begin_read(REFRESH_TIMEOUT_S).add_done_callback(self._cache_if_read)
        plan = self._plan
        if plan is None:
            raise self.no_hosts()
        return plan

    def plan_for_call(self, method: str, *, is_fresh: bool) -> CollectionPlan:
        """Like `plan`, but also raises unless the plan names hosts that can run this method."""
        plan = self.plan(is_fresh=is_fresh)
        if method not in plan.methods:  # the method may be newer than the cached plan
            plan = self.plan(is_fresh=True)
        if method not in plan.methods:
            raise no_method(plan, method)
        if not plan.hosts:
            raise self.no_hosts()
        if plan.protocol != PROTOCOL:  # after a restore on a new cluster, the plan has outlived its hosts
            raise self.other_release() if any(map(self.has_hosts, plan.generations)) else self.no_hosts()
        return plan

    def plan_for_message(self, method: str) -> CollectionPlan | None:
        """Returns the plan against which `kv.send` checks its target, or None if the store does not answer. An outage
        must not fail the sender, whose commit may well succeed. Raises `DurableActorError` if there is no plan."""
        # The cached plan is enough to accept a message to an ordinary method, whose kind is "call".
        plan = self._plan
        if plan is not None and plan.methods.get(method) == "call":
            with contextlib.suppress(*OUTAGES):
                plan = self.plan()
            if plan.methods.get(method) == "call":
                return plan
        if time.monotonic() < self._unchecked_until_s:
            return None
        try:  # the method may be newer than the cached plan, so read the plan before the message is rejected
            plan = _decoded(self._begin_read(DEFAULT_TIMEOUT_S))
            self._cache_plan(plan)
        except OUTAGES:
            self._unchecked_until_s = time.monotonic() + UNCHECKED_S
            return None
        if plan is None:
            raise self.no_hosts()
        return plan

    def _cache_plan(self, plan: CollectionPlan | None) -> None:
        """Caches a plan that has just been read or written."""
        self._plan = plan
        self._last_read_s = time.monotonic()

    def _begin_read(self, timeout_s: float) -> Future[Any]:
        self._last_read_s = time.monotonic()
        return self.store.submit_get(self.plan_key, None, timeout_s=timeout_s)

    def _cache_if_read(self, read: Future[Any]) -> None:
        """Waits for the read, and caches its plan. If the read has failed, the cached plan stays."""
        with contextlib.suppress(RaftActorsError):
            self._cache_plan(_decoded(read))

    def read_plan(self) -> tuple[CollectionPlan | None, int]:
        """Returns the stored plan and its key's version, for `write_plan`. Raises the store's errors."""
        found = self.store.get_versioned(self.plan_key)
        if found is None:
            self._cache_plan(None)
            return None, 0
        plan = CollectionPlan.decode(found.value)
        self._cache_plan(plan)
        return plan, found.version

    def write_plan(self, plan: CollectionPlan, key_version: int) -> bool:
        """Writes the plan and removes the old hosts' statuses, if the plan's key still has this version. Returns
        whether the plan was written.

        The write may exceed the store's quota, because deploying new code may be the only way to free a full store."""
        removals = dict.fromkeys(self.store.scan(status_prefix(self.name)), MISSING)
        changes = {**removals, self.plan_key: plan.encode()}
        commit = EncodedCommit.of(self.store, {self.plan_key: key_version}, changes)
        is_written = commit.send(self.store, may_overdraw=True).held
        if is_written:
            self._cache_plan(plan)
        return is_written

    def is_giving_way(self) -> bool:
        """Whether a user's deployment is under way, so the hosts must not relocate (entities/host/relocator.py)."""
        return time.monotonic() < self.gives_way_until_s

    def _is_start_wanted(self, key_version: int) -> bool:
        """Whether to keep waiting for new hosts. False if another process has written the plan since `key_version`, or
        if this is a relocation and a user's deployment is under way. An outage of the store does not end the wait."""
        if self.is_giving_way():
            return False
        with contextlib.suppress(*OUTAGES):
            found = self.store.get_versioned(self.plan_key, timeout_s=REFRESH_TIMEOUT_S)
            return key_version == (0 if found is None else found.version)
        return True

    # -- calls --------------------------------------------------------------------------------------------------------

    def submit(self, plan: CollectionPlan, entity_id: str, method: str, arguments: Arguments) -> Any:
        """Begins a call, and returns what `.remote()` returns. Raises `DurableActorError` if its host is gone, and
        `PendingCallsLimitExceeded`."""
        host = self.host_of(plan, entity_id)
        is_stream = plan.methods[method] == "stream"
        envelope = CallEnvelope(entity_id, method, time_of_day_ms(self.store) / 1000, callers=present_callers())
        if plan.is_async and plan.max_pending_calls < 0:  # no limit, so the calls are neither ordered nor counted
            return envelope.send(host, arguments, is_stream=is_stream)
        caller = calling_entity()
        with self._lock:
            envelope = envelope._replace(earlier=self.admit_call(plan, host, caller, entity_id))
            answer = envelope.send(host, arguments, is_stream=is_stream)
            self._open_calls.add((caller, entity_id), answer.completed() if is_stream else answer)
        return answer

    def admit_call(self, plan: CollectionPlan, host: HostHandle, caller: str | None, entity_id: str) -> EarlierCalls:
        """Returns what a new call has to wait for. `caller`: from `calling_entity`. Raises `PendingCallsLimitExceeded`.

        A sync class runs one caller's calls in order, but a host is an async actor, for which Ray keeps no order. So
        each call carries references to the caller's unfinished calls of that entity, and the host waits for those."""
        line_key = caller, entity_id
        with self._lock:
            if plan.max_pending_calls > 0:
                self._open_calls.require_below(line_key, plan.max_pending_calls, f"{entity_id!r} of {self.name!r}")
            if plan.is_async:
                return EarlierCalls()
            # `fold` is an empty task that waits for several calls. Its reference replaces theirs in a long list.
            return self._open_calls.earlier(line_key, host.fold.remote)

    def note_open_piece(self, caller: str | None, entity_ids: Iterable[str], reference: CallReference) -> None:
        """Counts a Ray call that an interrupted map has left open as an unfinished call of each of its entities."""
        with self._lock:
            for entity_id in entity_ids:
                self._open_calls.add((caller, entity_id), reference)

    def host_of(self, plan: CollectionPlan, entity_id: str) -> HostHandle:
        """Returns the handle of the entity's host. A cached handle is looked up again after `HANDLE_S`, because the
        host may have been killed, and `kv.entities` then starts a new actor under the same name."""
        index = plan.host_of(entity_id)
        cached = self._hosts.get(index)
        if cached is not None and cached.generation != plan.generation:
            cached = None
        if cached is not None and time.monotonic() < cached.found_s + HANDLE_S:
            return cached.handle
        try:
            host = self.find(HostId(plan.generation, index))
        except HeadUnreachable:
            if cached is None:
                raise
            host = cached.handle  # keep using it while Ray's head node is down
        if host is None:
            raise self.no_hosts()
        self._hosts[index] = _CachedHost(plan.generation, host, time.monotonic())
        return host

    def no_hosts(self) -> DurableActorError:
        return DurableActorError(
            f"the entities {self.name!r} of the store {self.store_name!r} have no running host for this call, so "
            f"nothing was done: start the hosts with kv.entities(YourClass, {self.name!r})",
            outcome="not_done",
        )

    def other_release(self) -> IncompatibleVersion:
        return IncompatibleVersion(
            f"the hosts of the entities {self.name!r} run another release of raft-actors, so nothing was done: end "
            f"them with kv.types.Entities({self.store_name!r}, {self.name!r}).stop(), and call kv.entities"
        )

    # -- the hosts ----------------------------------------------------------------------------------------------------

    def has_hosts(self, generation: tuple[str, int]) -> bool:
        """Whether any host is running. `generation`: the generation's name, and its number of hosts."""
        return any(self.find(host) is not None for host in hosts_in(generation))

    def deploy(
        self,
        plan: CollectionPlan,
        spec: HostSpec,
        old: CollectionPlan | None,
        key_version: int,
        until_s: float,
        check: Callable[[], object] = lambda: None,
    ) -> bool:
        """Replaces the plan `old`, and returns whether that has succeeded. Raises `DurableActorError`.

        1. Start a new generation of hosts, and wait for them until `until_s`, by the monotonic clock.
        2. Call `check`, which may raise to prevent the next step.
        3. Write their plan, if the plan's key still has `key_version`.
        4. Tell the old and the new hosts.

        The new hosts are ended, and the result is False, if another process has written the plan first, a new host has
        ended, or this is a relocation and a user's deployment is under way."""
        old_generations = () if old is None else old.generations
        still_running = tuple(filter(self.has_hosts, old_generations))
        plan = replace(plan, generation=random_name(), earlier=still_running)
        hosts = plan.newest_hosts()
        listeners = list(hosts)
        if old is not None and old.deployment != plan.deployment:
            # This is a user's deployment, because a relocation keeps `deployment`. The old host 0 must not begin a
            # relocation meanwhile, which could hold the very resources that the new hosts wait for.
            listeners.append(HostId(old.generation, 0))
        with self._sending_heartbeats(listeners):
            try:
                has_started = self.start_hosts(plan, spec, key_version, until_s)
                if has_started:
                    check()
                    # If this process has stalled, a new host may have ended for lack of heartbeats.
                    has_started = len(self._running(hosts)) == len(hosts)
            except BaseException:
                self.end_hosts(hosts)
                raise
            # If the write's outcome stays unknown, hosts that no plan names end by themselves.
            if has_started and self.write_plan(plan, key_version):
                self.announce(plan)
                return True
        self.end_hosts(hosts)
        return False

    def start_hosts(self, plan: CollectionPlan, spec: HostSpec, key_version: int, until_s: float) -> bool:
        """Starts the plan's missing hosts, and waits for them while the plan's key has this `key_version`. Returns
        False if no host was missing, or if the wait was abandoned (`_is_start_wanted`). Raises `DurableActorError`."""
        missing = [host for host in plan.newest_hosts() if self.find(host) is None]
        if not missing:
            return False
        has_started = self._create_hosts(plan, spec, missing, until_s, partial(self._is_start_wanted, key_version))
        self._hosts = {}
        return has_started

    def announce(self, plan: CollectionPlan) -> None:
        """Tells the old and the new hosts to read the plan now. Otherwise each would notice it within a second."""
        with contextlib.suppress(HeadUnreachable):
            self.notify(hosts_in(*plan.generations), "refresh")

    def end_hosts(self, hosts: Iterable[HostId]) -> None:
        """Ends these hosts at once, without running their entities' `__ray_shutdown__` hooks."""
        for handle in self._running(hosts):
            self._kill(handle)

    def notify(self, hosts: Iterable[HostId], method: str, *args: Any) -> None:
        """Invokes a method of each of these hosts that is running, and waits for at most the store's default timeout.
        Ignores their errors. Raises `HeadUnreachable`."""
        calls = [getattr(handle, method).remote(*args) for handle in self._running(hosts)]
        self._unfinished(calls, finite_s(timeout_of(self.store)))

    def active_ids(self, plan: CollectionPlan, timeout_s: float) -> dict[HostId, set[str] | None]:
        """Asks the running hosts of all generations for the ids in their memory. None: that host has not answered in
        time. Raises `HeadUnreachable`."""
        handles = {host: self.find(host) for host in hosts_in(*plan.generations)}
        running = {host: handle for host, handle in handles.items() if handle is not None}
        calls = {host: handle.active_ids.remote().future() for host, handle in running.items()}
        wait(calls.values(), timeout_s)
        answers: dict[HostId, set[str] | None] = dict.fromkeys(running)
        for host, call in calls.items():
            if call.done() and call.exception() is None:
                answers[host] = set(call.result())
        return answers

    def stop(self) -> None:
        """Writes a plan without hosts, and then ends the hosts of all generations. That plan lists them, so a second
        `stop` completes an interrupted one. Also ends the hosts that a killed deployment has left.

        The plan is written even if the collection is stopped already. A deployment under way then fails its own write,
        and starts over with other hosts, instead of naming those that are ended here."""
        hosts = set(self._all_hosts())  # before the write, or a later deployment's hosts could be among them
        while True:
            plan, key_version = self.read_plan()
            if plan is None:
                break
            stopped = replace(plan, generation=random_name(), hosts=0, earlier=plan.generations)
            if self.write_plan(stopped, key_version):
                hosts.update(hosts_in(*plan.generations))
                break
        # A host without a process has no entities, and would not answer. A host that hangs is killed without its hooks.
        self.notify([host for host in hosts if not self._waits_for_process(host)], "close")
        self.end_hosts(hosts)

    def _running(self, hosts: Iterable[HostId]) -> list[HostHandle]:
        return [handle for handle in map(self.find, hosts) if handle is not None]

    # -- the transport ------------------------------------------------------------------------------------------------

    @abstractmethod
    def find(self, host: HostId) -> HostHandle | None:
        """Returns the host's handle, or None if the host is not running. Raises `HeadUnreachable`."""

    @abstractmethod
    def _all_hosts(self) -> list[HostId]:
        """Returns the hosts that run or wait for a node, whether or not a plan names them. Raises `HeadUnreachable`."""

    def _waits_for_process(self, host: HostId) -> bool:
        """Whether the host has yet to start or restart, as while it waits for a node. Raises `HeadUnreachable`."""
        return False

    def _sending_heartbeats(self, hosts: list[HostId]) -> contextlib.AbstractContextManager[None]:
        """During the block, keeps telling these hosts that a deployment is under way. A new host that no plan names
        ends when the heartbeats stop, as after this process is killed. Hosts in memory need no heartbeats."""
        return contextlib.nullcontext()

    @abstractmethod
    def _create_hosts(
        self, plan: CollectionPlan, spec: HostSpec, missing: list[HostId], until_s: float, is_wanted: Callable[[], bool]
    ) -> bool:
        """Returns True when these hosts have started, or False once they are not wanted. Raises `DurableActorError`."""

    @abstractmethod
    def _unfinished(self, references: Collection[CallReference], timeout_s: float = 0) -> set[CallReference]:
        """Returns the references that are not ready within that time."""

    @abstractmethod
    def _kill(self, handle: HostHandle) -> None:
        """Ends a host permanently."""


def calling_entity() -> str | None:
    """Returns the key of the entity whose code is running, if any. Its calls are ordered apart from those of the other
    entities in this process, as if each entity were a Ray actor. With one order for the whole host, Ann's call could be
    made to wait for a call of her neighbour Bob, which in turn waits for Ann's call."""
    caller = live_object_of(running_object())
    if caller is not None and caller.current.key.startswith(ENTITIES):
        return caller.current.key
    return None


def no_method(plan: CollectionPlan, method: str) -> InvalidArgument:
    return InvalidArgument(
        f"the deployed {plan.class_name} has no method {method!r}, so nothing was done: correct the name, or "
        "deploy the newer class with kv.entities(..., replace=True)"
    )


def _decoded(read: Future[Any]) -> CollectionPlan | None:
    """Waits for a read of the plan's key, and returns the plan, or None if the store has none."""
    value = read.result()
    return None if value is None else CollectionPlan.decode(value)
