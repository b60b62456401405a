"""`kv.entities`: checks a class, and attaches to its hosts or deploys new ones.

A collection's *plan* is a key in the store that names the class, the settings, and the present *generation*: one set of
hosts that were started together. A `CollectionRoute` reads and writes the plan, and finds and starts the hosts.

A deployment first starts the new hosts, and then writes the plan, on the condition that the plan is unchanged. So a
class that cannot be imported replaces nothing, and of two simultaneous deployments one wins.

To *attach* is to use the running hosts as they are, which is the default. A caller that attaches may be warned that the
hosts keep their code. If some hosts were killed, and the caller has the deployed class, it starts those again.
"""

from __future__ import annotations

import inspect
import time
import weakref
from collections.abc import Callable, Mapping
from dataclasses import fields
from functools import partial
from types import CodeType
from typing import Any, Final

from raft_actors.addons.durable_actors.collection_keys import (
    PROTOCOL,
    CollectionPlan,
    MethodKind,
    StoredParameter,
    state_prefix,
)
from raft_actors.addons.durable_actors.entities.caller.entity_ids import ID_BYTES_MAX, is_valid_id
from raft_actors.addons.durable_actors.entities.caller.handles import Entities, blocking, route_to
from raft_actors.addons.durable_actors.entities.placement import checked_options
from raft_actors.addons.durable_actors.entities.present_call import is_in_a_host
from raft_actors.addons.durable_actors.entities.routes import CollectionRoute, HostSpec
from raft_actors.addons.durable_actors.layout import KEYS_AT_ONCE, MANIFESTS, random_name
from raft_actors.addons.durable_actors.process.advice import LOG, warn_once
from raft_actors.addons.durable_actors.process.ray_process import is_actor_factory
from raft_actors.addons.durable_actors.settings import DurableSettings, Method
from raft_actors.addons.durable_actors.state.changes.fingerprints import fingerprint
from raft_actors.addons.durable_actors.store import backend_named
from raft_actors.addons.durable_actors.wrapping.wrappers import FORWARDS, SETTINGS, is_async_class, methods_of
from raft_actors.client.timeouts import limit_s
from raft_actors.common.checks import DURATION, TIME_LIMIT, checked
from raft_actors.common.signatures import signature_of
from raft_actors.errors import ConfigError
from raft_actors.kv.errors import DurableActorError
from raft_actors.network import ray_internals

_KNOWN_DEPLOYMENTS: Final = weakref.WeakKeyDictionary[type, dict[str, str]]()
"""By class object and collection: the last deployment that this process has made with that class, or has warned of."""


@checked(idle_s=DURATION, graceful_shutdown_timeout_s=TIME_LIMIT, start_timeout_s=TIME_LIMIT)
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
    ray_actor_options: Mapping[str, Any] | None = None,
    start_timeout_s: float | None = 120,
) -> Entities:
    """Returns a collection of entities: durable objects that are loaded by their id, and share a few processes.

    The entity `collection[id]` is `durable_class(id)`. Its first call creates it, and a call or a message activates
    it. Each entity runs in a *host*, a detached Ray actor. This function starts the hosts unless they are running.
    Inside an entity, this function only returns the collection, which is how a class reaches its neighbours.

    Unlike in a durable actor, sync methods run in changing threads, one call at a time for each entity.

    **Deactivation.** A host deactivates an idle entity by dropping its object. The next `.remote()` call loads a new
    one, but a callback such as `future.add_done_callback(self.finish)` still refers to the old object, and raises
    `DurableActorError`. Await the future in a method instead, which keeps the entity active.

    `__ray_shutdown__` runs at a deactivation, and also at a deletion, a deployment or `stop()`, and after a rejected
    commit or a failed load, but not in a killed host. It cannot use `kv.send` or `kv.atomic`, and its exception is only
    logged.

    **Deployments.** Until an entity has moved to a new host, its messages wait, and its new calls depend on what is
    unfinished:

    - With a running sync call, they wait.
    - With an async call from before the deployment, they run on the old class if it has the method, because the
      unfinished call may be waiting for them.
    - With a pending `ObjectRef` in an attribute, they also run on the old class, because the ref's task may call the
      entity.

    At a forced move, a sync method's thread cannot be stopped, but saves nothing more. With a timeout of None, an
    entity that always has a pending `ObjectRef` never moves.

    A restarted host imports your modules again, with any edits. If the class then has another `version=` or `store=`,
    the host loads no entity until you deploy. Its messages wait, and its calls and `raft-kv doctor` say why.

    **Placement.** By default, hosts run round-robin on the nodes of the store's members, so the autoscaler can remove
    all other nodes. If a host uses much memory, Ray's memory monitor may kill the member on its node. So for large
    entities, pass `ray_actor_options` with `memory` or `label_selector` to `kv.entities`. Ray then chooses or launches
    the nodes.

    If the hosts have not started after `start_timeout_s` (default 120 s), the error says what each host needs. If the
    old and new hosts of a deployment do not fit at once, call the collection's `stop()` first.

    When Ray drains a host's node, new hosts replace all the old ones, as in a deployment. No call fails if each call
    and each pending `ObjectRef` takes under half of `graceful_shutdown_timeout_s`, and under half of the time that the
    node has left when the new hosts start. If there are no resources for new hosts, Ray restarts the old host elsewhere
    after its node stops.

    **Size.** An entity above about 2 KiB is stored compressed. The quota counts the compressed size, so only `live_max`
    bounds the memory of a host. Because of the compression, changing random rows of a large table, or rewriting a large
    integer array, takes several times as much CPU time as in a durable actor. Keep such data in a durable actor.

    **Failures.**

    - `__init__` or a migration raises: that entity's calls raise, and `doctor` names the cause.
    - A host keeps dying while the same entity runs: usually after the fourth death, that entity's calls raise for ten
      minutes, or until you deploy or delete the entity. The host's other entities continue.
    - A call or retry begins over nine minutes after `.remote()`: it may raise `kv.Interrupted`, and an earlier attempt
      may have taken effect. If an `ObjectRef` argument can take that long, `ray.wait` for it before the call.
    - A call hangs: `doctor` names the entity after a minute, unless the method is resumable. A deletion, `stop()` or a
      forced move ends the call.
    - Calls pile up: `doctor` names an entity with over 1,000 unfinished calls. `max_pending_calls` bounds each caller's
      calls, but not messages.
    - An entity calls `exit_actor()`: it gets `DurableActorError`, and the host continues.
    - `ray.kill` ends a host: `doctor` names it, and `kv.entities` with the deployed class and options starts it again.
    - A host dies or is replaced: its entities lose their background work, and stay inactive until a call or message.
      Use timers.
    - The store is down: a call of an inactive entity raises after the class's `timeout_s`, but a resumable call waits.
      Until the entity has committed in its current host, any store error has `outcome="unknown"`.

    Args:
        durable_class: A class with `@kv.durable`, and without `@ray.remote`.
        name: The collection's name in the class's store. It has no "/".
        hosts: The number of hosts.
        idle_s: Seconds without a call after which an entity is deactivated: it leaves memory, and stays stored.
        live_max: The most entities in each host's memory. Entities with a call, a task or a thread may exceed it.
        max_pending_calls: The most unfinished calls and streams that one process or entity may have of one entity. A
            further `.remote()` raises Ray's `PendingCallsLimitExceeded`. Messages do not count. -1: no limit.
        replace: Whether to deploy this class and these settings in place of running hosts. Calls continue meanwhile.
            Without it, running hosts keep their class and settings, and a warning says so if a difference is found,
            or if a driver passes a class object that it has not deployed.
        graceful_shutdown_timeout_s: Seconds for which an open call or a pending `ObjectRef` may keep its entity in a
            host that this deployment replaces. After that time, the entity's next call or message moves it, and its
            open calls and pending references end as in a crash. None: no limit.
        ray_actor_options: Ray's options for each host: `num_cpus`, `num_gpus`, `memory`, `resources`, `label_selector`
            and `runtime_env`. Without resources or labels, the hosts run on the nodes of the store's members.
        start_timeout_s: Seconds to wait for new hosts, as while the autoscaler launches their nodes. None: no limit.

    Raises:
        ConfigError: An argument is invalid, the class's `__init__` cannot take the id, or the class has `key=`,
            `across_jobs=` or `write_behind_s=`.
        DurableActorError: The new hosts could not start within `start_timeout_s`, or the class has a lower version than
            both the deployed one and a stored entity. Running hosts are then untouched.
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
    limits = {
        "hosts": hosts,
        "idle_s": idle_s,
        "live_max": live_max,
        "max_pending_calls": max_pending_calls,
        "graceful_shutdown_timeout_s": graceful_shutdown_timeout_s,
    }
    _require_valid(name, hosts=hosts, live_max=live_max, max_pending_calls=max_pending_calls)
    if not is_in_a_host():
        backend_named(settings.store).admit("kv.entities")
        options = checked_options(ray_actor_options) if ray_actor_options else {}
        plan = _new_plan(durable_class, options, **limits)
        spec = HostSpec(durable_class, options, start_timeout_s)
        # The store's client rejects blocking calls on an event loop, so there `blocking` uses another thread.
        blocking(lambda: _deploy(route_to(settings.store, name), plan, spec, replaces=replace))
    route_to(settings.store, name).classes[settings.version] = durable_class
    collection = Entities(settings.store, name)
    if not settings.allow_pickle:
        collection._forbid_pickles()
    return collection


def _new_plan(cls: Any, options: object = None, **limits: Any) -> CollectionPlan:
    """Returns the plan that this call would deploy. `options`: the hosts' Ray options. Only their hash is stored, as a
    part of `code`, because they may hold secrets."""
    methods = methods_of(cls)
    method_codes = [_bytecode(method.function) for method in methods.values()]
    public = {name: method for name, method in methods.items() if not name.startswith("_")}
    return CollectionPlan(
        generation="",  # each attempt gets its own
        deployment=random_name(),
        class_name=cls.__name__,
        version=getattr(cls, SETTINGS).version,
        code=fingerprint([options, _bytecode(cls.__init__), *method_codes]),
        is_async=is_async_class(cls),
        methods={name: _kind(method) for name, method in public.items()},
        parameters={name: _parameters(method) for name, method in public.items()},
        transient=tuple(sorted(getattr(cls, SETTINGS).transient)),
        protocol=PROTOCOL,
        **limits,
    )


def _deploy(route: CollectionRoute, plan: CollectionPlan, spec: HostSpec, *, replaces: bool) -> None:
    """Attaches to the running hosts, or deploys new ones. Starts over if another process writes the plan meanwhile.

    `plan` is the caller's plan. `old` is the stored plan, or None if there is none."""
    until_s = time.monotonic() + limit_s(spec.start_timeout_s)
    first, key_version = route.read_plan()
    old = first
    while True:
        if old is not None:
            # Hosts of an incompatible release can be neither used nor replaced, even those of an earlier generation.
            if old.protocol != PROTOCOL and any(map(route.has_hosts, old.generations)):
                raise route.other_release()
            # `replace=True` replaces only the deployment that this call has found first. If another `kv.entities` has
            # written its plan since, this call attaches to those hosts. A relocation (entities/host/relocator.py) only
            # moves the old class to other nodes, and keeps `deployment`, so its hosts are still replaced.
            is_replaceable = replaces and first is not None and old.deployment == first.deployment
            if not is_replaceable and route.has_hosts((old.generation, old.hosts)):
                _warn_of_kept_code(route.name, spec.cls, plan, old)
                if _may_start_lost_hosts(plan, old):
                    has_started = route.start_hosts(old, spec, key_version, until_s)
                    if has_started:  # false if no host was missing, or the start was abandoned
                        route.announce(old)  # tells the hosts to read the plan now
                return
        # The running hosts may migrate more entities while the new hosts start, so `deploy` repeats the check.
        check = partial(_require_no_newer_state, route, plan, old)
        check()
        if route.deploy(plan, spec, old, key_version, until_s, check):
            _KNOWN_DEPLOYMENTS.setdefault(spec.cls, {})[route.name] = plan.deployment
            route.classes[plan.deployment] = spec.cls
            return
        old, key_version = route.read_plan()


def _require_no_newer_state(route: CollectionRoute, plan: CollectionPlan, old: CollectionPlan | None) -> None:
    """Raises if a stored entity has a higher version than the new class.

    The check reads every entity's *manifest*, the key with its version, so it runs only if the deployment lowers the
    version. A state that the check misses is safe too, because each load compares the versions, and raises."""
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


def _warn_of_kept_code(name: str, cls: type, wanted: CollectionPlan, running: CollectionPlan) -> None:
    """Logs at most one line for a caller that attaches to running hosts.

    Equal plans do not prove equal code: the plan's hash leaves out global variables and helper functions. So a driver
    is told in any case, once for each class object. Ray tasks and Serve replicas attach all the time, so they are told
    only if the plans differ."""
    known = _KNOWN_DEPLOYMENTS.setdefault(cls, {})
    is_news = known.get(name) != running.deployment and not ray_internals.is_worker_process()
    known[name] = running.deployment
    # The three fields that are left out identify hosts and deployments, and say nothing of code or settings.
    compared = [field.name for field in fields(running) if field.name not in ("generation", "deployment", "earlier")]
    differing = [field for field in compared if getattr(wanted, field) != getattr(running, field)]
    has_warned = False
    if differing:
        has_warned = warn_once(
            "the running hosts of the entities %r have other code or settings than this call of kv.entities, and keep "
            "them (the difference is in %s): repeat their arguments, or pass replace=True to deploy yours",
            name,
            ", ".join(differing),
        )
    if is_news and not has_warned:
        LOG.warning(
            "the hosts of the entities %r are already running, and keep their code: if you have edited %s or anything "
            "that it uses, pass replace=True to kv.entities",
            name,
            cls.__name__,
        )


def _may_start_lost_hosts(wanted: CollectionPlan, running: CollectionPlan) -> bool:
    """A lost host must not come back with other code or options than its neighbours have."""
    compared = ("class_name", "version", "is_async", "code")
    return all(getattr(wanted, field) == getattr(running, field) for field in compared)


# -- the class --------------------------------------------------------------------------------------------------------


def _checked_settings(cls: Any) -> DurableSettings:
    """Returns the options of the class's `@kv.durable`. Raises `ConfigError` if the class cannot be an entity."""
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
        signature_of(cls.__init__).bind(None, "id")  # type: ignore[misc]
    except TypeError:
        raise ConfigError(
            f"an entity is created as {cls.__name__}(id): give the class an __init__ that needs only that argument"
        ) from None
    return settings


def _require_valid(name: str, **counts: int) -> None:
    if not is_valid_id(name) or "/" in name:
        raise ConfigError(f'kv.entities: name={name!r:.80} must be a str of 1 to {ID_BYTES_MAX} bytes, without "/"')
    for option, count in counts.items():
        if type(count) is not int or (count < 1 and (option, count) != ("max_pending_calls", -1)):
            raise ConfigError(f"kv.entities: {option}={count!r:.80} must be a whole number above 0")


def _kind(method: Method) -> MethodKind:
    if method.is_generator:
        return "stream"
    if method.is_resumable:
        return "resumable"
    return "call"


def _parameters(method: Method) -> tuple[StoredParameter, ...]:
    definition = getattr(method.function, FORWARDS, method.function)  # an inherited method has a forwarder
    # The outermost function counts, because a decorator may supply arguments of the function that it wraps.
    signature = signature_of(definition, follow_wrapped=False)
    return tuple((each.name, int(each.kind), each.default is not each.empty) for each in signature.parameters.values())


def _bytecode(function: Callable[..., object] | CodeType) -> object:
    """Returns what a function or a code object does, without its file's name and its line numbers."""
    code = function if isinstance(function, CodeType) else getattr(inspect.unwrap(function), "__code__", None)
    if code is None:
        return None
    constants = [_bytecode(constant) if isinstance(constant, CodeType) else constant for constant in code.co_consts]
    return code.co_code, code.co_names, constants
