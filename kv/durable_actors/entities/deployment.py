"""`kv.entities`: checks a class, and attaches to its hosts or deploys new ones.

A deployment first starts the new hosts, and then writes the plan, on the condition that the plan is unchanged. So a
class that cannot be imported replaces nothing, and of two simultaneous deployments one wins.
"""

from __future__ import annotations

import contextlib
import inspect
import math
from dataclasses import replace as with_fields
from types import CodeType
from typing import Any

from raft_actors.errors import ConfigError, HeadUnreachable
from raft_actors.kv import stand_ins
from raft_actors.kv.durable_actors.entities.collection_keys import (
    PROTOCOL,
    CollectionPlan,
    MethodKind,
    hosts_in,
    state_prefix,
)
from raft_actors.kv.durable_actors.entities.context import is_in_a_host
from raft_actors.kv.durable_actors.entities.handles import ID_BYTES_MAX, Entities, blocking, is_valid_id, route_to
from raft_actors.kv.durable_actors.entities.routes import CollectionRoute
from raft_actors.kv.durable_actors.errors import DurableActorError
from raft_actors.kv.durable_actors.layout import KEYS_AT_ONCE, MANIFESTS, new_generation
from raft_actors.kv.durable_actors.process.advice import warn_once
from raft_actors.kv.durable_actors.process.ray_process import is_actor_factory
from raft_actors.kv.durable_actors.settings import DurableSettings, Method
from raft_actors.kv.durable_actors.state.changes.fingerprints import fingerprint
from raft_actors.kv.durable_actors.wrapping.wrappers import SETTINGS, is_async_class, methods_of


def entities(
    durable_class: type,
    name: str,
    *,
    hosts: int = 2,
    idle_s: float = 300,
    live_max: int = 10_000,
    max_pending_calls: int = -1,
    replace: bool = False,
    graceful_shutdown_timeout_s: float | None = 60,
) -> Entities:
    """Returns a collection of entities: durable objects that are loaded by their id, and share a few processes.

    The entity `collection[id]` is `durable_class(id)`. Its first call creates it, and a call or a message activates
    it. Each entity runs in a *host*, a detached Ray actor. This function starts the hosts unless they are running.
    Inside an entity, this function only returns the collection, which is how a class reaches its neighbours.

    Unlike in a durable actor, sync methods run in changing threads, one call at a time for each entity.

    Args:
        durable_class: A class with `@kv.durable`, and without `@ray.remote`.
        name: The collection's name in the class's store. It has no "/".
        hosts: The number of hosts.
        idle_s: Seconds without a call after which an entity is deactivated: it leaves memory, and stays stored.
        live_max: The most entities in each host's memory. Entities with a call, a task or a thread may exceed it.
        max_pending_calls: The most unfinished calls and streams that one process or entity may have of one entity. A
            further `.remote()` raises Ray's `PendingCallsLimitExceeded`. Messages do not count. -1: no limit.
        replace: Whether to deploy this class and these settings in place of running hosts. Calls continue meanwhile.
            Without it, running hosts keep their class and settings, and a difference is logged.
        graceful_shutdown_timeout_s: Seconds for which an open call may keep its entity in a host that this deployment
            replaces. After that time, the entity's next call or message moves it, and its open calls end as in a crash.
            None: no limit.

    Raises:
        ConfigError: An argument is invalid, the class's `__init__` cannot take the id, or the class has `key=`,
            `across_jobs=` or `write_behind_s=`.
        DurableActorError: The new hosts could not start, or the class has a lower version than both the deployed one
            and a stored entity.
        IncompatibleVersion: Hosts of a release that cannot work with this one are running.

    Example:
        @kv.durable
        class Session:
            def __init__(self, user):
                self.user, self.history = user, []

            def say(self, text):
                self.history.append(text)
                return len(self.history)

        sessions = kv.entities(Session, "chat")
        ray.get(sessions["ann"].say.remote("hi"))
    """
    settings = _checked_settings(durable_class)
    _require_valid(name, hosts, idle_s, live_max, graceful_shutdown_timeout_s)
    if type(limit := max_pending_calls) is not int or (limit < 1 and limit != -1):
        raise ConfigError(f"kv.entities: max_pending_calls={limit!r:.80} must be -1, or a whole number above 0")
    if not is_in_a_host():
        stand_ins.reject_in_crash_test("kv.entities")
        plan = _new_plan(durable_class, hosts, idle_s, live_max, graceful_shutdown_timeout_s)
        plan = with_fields(plan, max_pending_calls=max_pending_calls)
        blocking(lambda: _deploy(route_to(settings.store, name), durable_class, plan, replaces=replace))
    return Entities(settings.store, name)


def _new_plan(cls: Any, hosts: int, idle_s: float, live_max: int, graceful_s: float | None = 60) -> CollectionPlan:
    methods = methods_of(cls)
    return CollectionPlan(
        generation=new_generation(),
        hosts=hosts,
        class_name=cls.__name__,
        version=getattr(cls, SETTINGS).version,
        code=fingerprint([_bytecode(cls.__init__), *(_bytecode(method.function) for method in methods.values())]),
        is_async=is_async_class(cls),
        methods={name: _kind(method) for name, method in methods.items() if not name.startswith("_")},
        transient=tuple(sorted(getattr(cls, SETTINGS).transient)),
        idle_s=idle_s,
        live_max=live_max,
        graceful_shutdown_timeout_s=graceful_s,
        protocol=PROTOCOL,
    )


def _deploy(route: CollectionRoute, cls: type, plan: CollectionPlan, *, replaces: bool) -> None:
    while True:
        old, version = route.read_plan()
        if old is not None and old.protocol != PROTOCOL and any(map(route.has_hosts, old.generations)):
            raise route.other_release()
        if old is not None and not replaces and route.has_hosts((old.generation, old.hosts)):
            _attach(route, cls, plan, old)
            return
        plan = with_fields(plan, earlier=tuple(filter(route.has_hosts, () if old is None else old.generations)))
        _require_no_newer_state(route, plan, old)
        try:
            route.start_hosts(plan, cls)
            _require_no_newer_state(route, plan, old)  # the running hosts have continued to migrate meanwhile
        except BaseException:
            route.end_hosts(plan)
            raise
        if route.write_plan(plan, version):  # if the outcome stays unknown, hosts that no plan names end by themselves
            _announce(route, plan)
            return
        route.end_hosts(plan)
        plan, replaces = with_fields(plan, generation=new_generation()), False


def _announce(route: CollectionRoute, plan: CollectionPlan) -> None:
    """Lets the hosts follow the plan from now on. Otherwise each would notice it within a second."""
    with contextlib.suppress(HeadUnreachable):
        route.notify(hosts_in(*plan.generations), "refresh")


def _require_no_newer_state(route: CollectionRoute, plan: CollectionPlan, old: CollectionPlan | None) -> None:
    """Reads every manifest, but only if the version falls. A state that this check misses is safe too, because each
    load compares the versions, and raises."""
    if old is None or plan.version >= old.version:
        return
    prefix = MANIFESTS + state_prefix(route.name)
    for key, manifest in route.store.scan_iter(prefix, limit=KEYS_AT_ONCE):
        match manifest:  # a damaged manifest fails only its own entity
            case {"version": int(version)} if version > plan.version:
                raise DurableActorError(
                    f"the entity {key.removeprefix(prefix)!r} of {route.name!r} has version {version}, and "
                    f"{plan.class_name} has {plan.version}, so nothing was deployed: pass the newer class to "
                    "kv.entities, or delete each such entity if its state is not needed",
                    outcome="not_done",
                )


def _attach(route: CollectionRoute, cls: type, wanted: CollectionPlan, running: CollectionPlan) -> None:
    if with_fields(wanted, generation=running.generation, earlier=running.earlier) != running:
        warn_once(
            "the running hosts of the entities %r have other code or settings than this call of kv.entities, and keep "
            "them: pass replace=True to deploy yours",
            route.name,
        )
    # A lost host must not come back with other code than its neighbours have.
    is_alike = all(getattr(wanted, x) == getattr(running, x) for x in ("class_name", "version", "is_async", "code"))
    if is_alike and route.start_hosts(running, cls):
        _announce(route, running)


# -- the class --------------------------------------------------------------------------------------------------------


def _checked_settings(cls: Any) -> DurableSettings:
    if is_actor_factory(type(cls)) or not isinstance(cls, type) or not hasattr(cls, SETTINGS):
        raise ConfigError(f"kv.entities cannot use {cls!r:.80}: pass a class with @kv.durable, and without @ray.remote")
    settings: DurableSettings = getattr(cls, SETTINGS)
    for option in ("key", "across_jobs", "write_behind_s"):
        if getattr(settings, option) is not None:
            raise ConfigError(
                "an entity is stored under its id, continues across jobs, and commits each call before its answer: "
                f"remove {option}= from kv.durable of {cls.__name__}"
            )
    try:
        inspect.signature(cls.__init__).bind(None, "id")  # type: ignore[misc]
    except TypeError:
        raise ConfigError(
            f"an entity is created as {cls.__name__}(id): give the class an __init__ that needs only that argument"
        ) from None
    return settings


def _require_valid(name: str, hosts: int, idle_s: float, live_max: int, graceful_s: float | None) -> None:
    if not is_valid_id(name) or "/" in name:
        raise ConfigError(f'kv.entities: name={name!r:.80} must be a str of 1 to {ID_BYTES_MAX} bytes, without "/"')
    for option, count in (("hosts", hosts), ("live_max", live_max)):
        if type(count) is not int or count < 1:
            raise ConfigError(f"kv.entities: {option}={count!r:.80} must be a whole number above 0")
    for option, seconds in (
        ("idle_s", idle_s),
        ("graceful_shutdown_timeout_s", 0 if graceful_s is None else graceful_s),
    ):
        if type(seconds) not in (int, float) or not 0 <= seconds < math.inf:
            raise ConfigError(f"kv.entities: {option}={seconds!r:.80} must be seconds, finite and at least 0")


def _kind(method: Method) -> MethodKind:
    return "stream" if method.is_generator else "resumable" if method.is_resumable else "call"


def _bytecode(function: Any) -> Any:
    """Returns what a function or a code object does, without its file's name and its line numbers."""
    code = function if isinstance(function, CodeType) else getattr(inspect.unwrap(function), "__code__", None)
    if code is None:
        return None
    return code.co_code, code.co_names, [_bytecode(x) if isinstance(x, CodeType) else x for x in code.co_consts]
