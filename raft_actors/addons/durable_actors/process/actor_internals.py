"""The private names of Ray that only durable actors use, and what is lost when a release of Ray no longer has one.

Each `PrivateAPI` lists the names that it needs, and is followed by the functions that use them.
raft_actors/network/ray_internals.py explains private APIs, and has those that the store needs too.
"""

from __future__ import annotations

import inspect
import os
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial
from types import FunctionType, SimpleNamespace
from typing import Any, Final

import ray

from raft_actors.common.signatures import signature_of
from raft_actors.network import ray_internals
from raft_actors.network.head import ask_head
from raft_actors.network.ray_internals import ActorTableRow, PrivateAPI

# -- the table of actors -----------------------------------------------------------------------------------------------

ACTORS_ASKED_SINGLY_MAX: Final = 100


def actor_rows(actor_ids: Collection[str]) -> dict[str, ActorTableRow | None]:
    """Returns `actor_row` of each id. For many ids, one download of the whole table is quicker than a call for each."""
    if len(actor_ids) <= ACTORS_ASKED_SINGLY_MAX:
        return {actor_id: ray_internals.actor_row(actor_id) for actor_id in actor_ids}
    tables, message, *_ = ray_internals.ACTOR_TABLE.require()
    rows = dict[str, ActorTableRow | None].fromkeys(actor_ids)
    for row in map(message.FromString, ask_head(lambda: tables().get_actor_table(None, None))):
        if (actor_id := row.actor_id.hex()) in rows:
            rows[actor_id] = ray_internals.to_actor_row(row)
    return rows


# -- placement groups --------------------------------------------------------------------------------------------------


def _sees_new_placement_groups() -> bool:
    """Makes an ordinary and a detached group on a fake worker. The hook has to report only the ordinary one."""
    group_id = ray.PlacementGroupID.of(ray.JobID.from_int(1))
    core_worker = SimpleNamespace(create_placement_group=lambda *_, **__: group_id)
    worker = SimpleNamespace(check_connected=lambda: None, core_worker=core_worker)
    fake_ray = SimpleNamespace(_private=SimpleNamespace(worker=SimpleNamespace(global_worker=worker)))
    # Other threads may be using Ray, so only a copy of Ray's function sees the fake.
    module = ray_internals.load_place("ray.util.placement_group")
    original = inspect.unwrap(module.placement_group)
    make_group = FunctionType(
        original.__code__, original.__globals__ | {"ray": fake_ray}, argdefs=original.__defaults__
    )
    make_group.__kwdefaults__ = original.__kwdefaults__

    for lifetime, is_to_report in ((None, True), ("detached", False)):
        reported: list[str] = []
        with _watching_constructor(module.PlacementGroup, reported.append):
            group = make_group([{"CPU": 1}], lifetime=lifetime)
        if group.id != group_id:  # Ray has bypassed the fake, and has made a real group
            ask_head(lambda: ray.util.remove_placement_group(group))  # noqa: B023 - the loop ends here
            return False
        if (group_id.hex() in reported) != is_to_report:
            return False
    return True


PLACEMENT_GROUPS: Final = PrivateAPI(
    "ray.util.placement_group:PlacementGroup",
    check=_sees_new_placement_groups,
    loss="each restart of a durable actor leaves the placement groups of its __init__ over",
)


@contextmanager
def watching_placement_groups(on_made: Callable[[str], None]) -> Iterator[None]:
    """Calls `on_made` with the id of each placement group that this process makes meanwhile, unless it is detached.

    Ray's head could list an actor's groups only by sending all groups that the cluster has ever had."""
    if (found := PLACEMENT_GROUPS.find()) is None:
        yield
        return
    with _watching_constructor(found[0], on_made):
        yield


@contextmanager
def _watching_constructor(group_class: Any, on_made: Callable[[str], None]) -> Iterator[None]:
    init = group_class.__init__

    def watched_init(group: Any, *args: Any, **kwargs: Any) -> None:
        init(group, *args, **kwargs)
        # `get_placement_group` creates such an object too, for a group that exists.
        caller = getattr(inspect.currentframe(), "f_back", None)
        if caller and caller.f_code.co_name == "placement_group" and caller.f_locals.get("detached") is False:
            on_made(group.id.hex())

    group_class.__init__ = watched_init
    try:
        yield
    finally:
        group_class.__init__ = init


def placement_group_with(group_id: str) -> Any:
    return ray_internals.load_place("ray.util.placement_group").PlacementGroup(ray.PlacementGroupID.from_hex(group_id))


# -- handles -----------------------------------------------------------------------------------------------------------

HANDLES: Final = PrivateAPI(
    "ray.actor:ActorHandle._serialization_helper",
    "ray.actor:ActorHandle._deserialization_helper",
    "ray/actor.py:_ray_original_handle",
    loss="a durable actor cannot save the handle of an actor without a name",
)


def is_creators_handle(handle: Any) -> bool:
    """Whether this is the very object that `Actor.remote()` has returned."""
    return HANDLES.find() is not None and bool(handle._ray_original_handle)


def handle_to_bytes(handle: Any) -> bytes:
    """Serialises an actor handle. Ray's own pickler would keep the actor alive for as long as this process lives."""
    serialize, *_ = HANDLES.require()
    return bytes(serialize(handle)[0])


def handle_from_bytes(data: bytes) -> object:
    """Returns a handle that does not keep its actor alive."""
    _, deserialize, *_ = HANDLES.require()
    return deserialize(data, weak_ref=True)


STAND_INS: Final = PrivateAPI(
    "ray/_private/worker.py:_ray_actor_id", loss="ray.kill rejects a durable actor's saved handle of a dead actor"
)


class HandleStandIn:
    """A base class for objects that `ray.kill` accepts, although Ray has not made them.

    They are an `ActorHandle` only for the `isinstance` in `ray.kill`. Ray sends any other `ActorHandle` that is an
    argument or a result without asking its `__reduce__`, so the receiver would get the handle of `to_kill`."""

    def __init__(self, actor_id: str | None, to_kill: Callable[[], Any]) -> None:
        """`actor_id`: None if it is unknown. `to_kill`: returns the real handle to which `ray.kill` applies."""
        self.__id, self.__to_kill = actor_id, to_kill

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        caller = getattr(inspect.currentframe(), "f_back", None)
        is_kill = caller is not None and caller.f_code is getattr(inspect.unwrap(ray.kill), "__code__", None)
        return ray.actor.ActorHandle if is_kill else type(self)

    @property
    def _actor_id(self) -> Any:
        return ray.ActorID.nil() if self.__id is None else ray.ActorID.from_hex(self.__id)

    @property
    def _ray_actor_id(self) -> Any:
        STAND_INS.find()  # only to warn if `ray.kill` no longer reads this name
        return self.__to_kill()._actor_id


# -- actor classes -----------------------------------------------------------------------------------------------------


@cache
def added_parameters() -> Sequence[str]:
    """Returns the parameters that Ray adds to the signature of every actor method, such as `_ray_trace_ctx`."""
    return list(signature_of(ray_internals.sample_actor_class().method).parameters)[1:]


ACTOR_CLASSES: Final = PrivateAPI("@ray.remote:__ray_actor_class__", loss="durable actors cannot be used")


def is_actor_class(cls: type) -> bool:
    """Whether this is the subclass that Ray makes of the user's class, and instantiates in the actor's process."""
    ACTOR_CLASSES.require()  # a wrong "no" would store a durable actor's state under another key
    return hasattr(cls, "__ray_actor_class__")


def users_class(cls: type) -> type:
    """Returns the class that the user wrote, if `cls` is Ray's subclass of it; otherwise `cls`."""
    original: type = vars(cls).get("__ray_actor_class__", cls)
    return original


FUNCTION_CALLS: Final = PrivateAPI(
    "@ray.remote:__ray_call__",
    loss="a function that is sent to a durable actor may return before its changes are saved",
)


def wrap_function_calls(cls: Any, wrap: Callable[[Any], Any]) -> None:
    """Wraps the method of this actor class that runs any function in the actor: `actor.__ray_call__.remote(f)`."""
    if FUNCTION_CALLS.find() is not None and "__ray_call__" in vars(cls):
        cls.__ray_call__ = wrap(cls.__ray_call__)


# -- creating and calling a durable actor ------------------------------------------------------------------------------

ACTOR_CREATION: Final = PrivateAPI(
    "ray.actor:ActorClass._remote",
    loss="a durable actor needs max_restarts=-1, max_task_retries=-1, small arguments and raft-actors on its node",
)


def wrap_creation(factory_class: Any, wrapper: Callable[..., Any]) -> None:
    """Makes `Actor.remote(...)` return `wrapper(Actor, create, args, kwargs, options)`, where `Actor` is an object of
    `factory_class`. `create(args, kwargs, **options)` creates the actor."""

    def remote(self: Any, args: Any = None, kwargs: Any = None, **options: Any) -> Any:
        create = super(factory_class, self)._remote
        return wrapper(self, create, args or (), kwargs or {}, options)

    CALL_OPTIONS.find()  # only to warn if `resolve_default_retries` does not work
    if ACTOR_CREATION.find() is not None:
        factory_class._remote = remote


CLASS_EXPORT: Final = PrivateAPI(
    "ray._private.worker:global_worker",
    "ray._private.worker:global_worker.function_actor_manager.export_actor_class",
    "ray._private.worker:Worker.current_cluster_and_job",
    "ray._private.auto_init_hook:auto_init_ray",
    *(f"ray/actor.py:{word}" for word in ("__ray_metadata__", "last_export_cluster_and_job", "modified_class")),
    *(f"ray/actor.py:{word}" for word in ("actor_creation_function_descriptor", "method_meta")),
    loss="a durable actor and its callers need raft-actors on their nodes",
)


def export_class(factory: Any, wrap: Callable[[type], object]) -> None:
    """Stores the pickle of `wrap(cls)` on the head, where Ray would store the actor's class. Acts once in each job."""
    if (found := CLASS_EXPORT.find()) is None:
        return
    worker, export, _, connect_if_needed, *_ = found
    connect_if_needed()
    meta = factory.__ray_metadata__
    if meta.last_export_cluster_and_job != worker.current_cluster_and_job:
        export(wrap(meta.modified_class), meta.actor_creation_function_descriptor, meta.method_meta.methods.keys())
        meta.last_export_cluster_and_job = worker.current_cluster_and_job


OBJECT_SIZES: Final = PrivateAPI(
    "ray._private.worker:global_worker.get_serialization_context",
    "ray._raylet:SerializedObject.total_bytes",
    "ray._raylet:SerializedObject.contained_object_refs",
    loss="a durable actor with a large constructor argument cannot be restarted",
)


def inline_limits() -> tuple[int, int]:
    """Returns the most bytes that Ray sends without its object store: of one argument or result, and of one call.
    Ray does not show these settings to Python, so a change through `_system_config` goes unnoticed."""
    each, total = "RAY_max_direct_call_object_size", "RAY_task_rpc_inlined_bytes_limit"
    return int(os.environ.get(each) or (100 * 2**10)), int(os.environ.get(total) or (10 * 2**20))


def measure(value: Any) -> tuple[int, list[Any]]:
    """Returns the bytes that Ray would send for this argument, and the `ObjectRef`s and actors that it refers to."""
    if (found := OBJECT_SIZES.find()) is not None:
        with suppress(TypeError):  # Ray has a better error for an argument that cannot be pickled
            serialized = found[0]().serialize(value)
            return serialized.total_bytes, list(serialized.contained_object_refs)
    return 0, []


def _resolves_default_retries() -> bool:
    """Sends three calls through Ray's code to a fake actor, which returns the number of retries that arrives."""
    default_retries = 7

    class Sample:
        def method(self) -> None:
            """Never runs."""

    resolve_default_retries(Sample.method, default_retries)
    factory: Any = ray.remote(Sample)
    method_class = ray.actor.ActorMethod
    arguments: dict[str, object] = dict.fromkeys(signature_of(method_class).parameters)
    arguments["actor"] = SimpleNamespace(_actor_method_call=lambda *_, **options: options["max_task_retries"])
    arguments["decorator"] = factory.__ray_metadata__.method_meta.decorators["method"]
    arguments["max_task_retries"] = default_retries
    # Ray's decorators around `_remote` would start a cluster.
    retries_of_call = partial(inspect.unwrap(method_class._remote), method_class(**arguments))
    retries = [retries_of_call(), retries_of_call(retry_exceptions=True), retries_of_call(max_task_retries=2)]
    return retries == [-1, 0, 2]


CALL_OPTIONS: Final = PrivateAPI(
    "ray.actor:ActorMethod._remote",
    check=_resolves_default_retries,
    loss="a durable actor's call with retry_exceptions is retried without end, unless it sets max_task_retries",
)


def resolve_default_retries(method: Callable[..., Any], retries: int, *, may_retry: bool = True) -> None:
    """Hooks into every call of this method, through any handle. If the call's `max_task_retries` equals `retries`, it
    becomes -1, which Ray's messages show as "infinite", or 0 without `may_retry` or with `retry_exceptions`."""
    function = inspect.unwrap(method)
    users_hook = getattr(function, "__ray_invocation_decorator__", None)

    # Pickled by value, and without a reference to raft-actors: a plain class may inherit the same function.
    def drop_default_retries(submit: Any) -> Any:
        # Ray creates `submit` for each call, and has the call's options only in that closure.
        cells = dict(zip(submit.__code__.co_freevars, submit.__closure__ or (), strict=True))
        count, exceptions = cells.get("max_task_retries"), cells.get("retry_exceptions")
        if count and exceptions and count.cell_contents == retries:
            count.cell_contents = -1 if may_retry and exceptions.cell_contents in (None, False) else 0
        return submit if users_hook is None else users_hook(submit)

    is_new = getattr(users_hook, "__name__", None) != drop_default_retries.__name__
    if is_new and inspect.isfunction(function):
        vars(function)["__ray_invocation_decorator__"] = drop_default_retries


ATTEMPTS: Final = PrivateAPI(
    "ray._private.worker:global_worker",
    "ray._raylet:CoreWorker.get_current_task_attempt_number",
    loss="a call that kills its durable actor is retried without end",
)


def attempt_number() -> int:
    """Returns how often Ray has sent the running call before. In an async actor this is always 0."""
    if (found := ATTEMPTS.find()) is None:
        return 0
    worker, attempt_number_of = found
    return int(attempt_number_of(worker.core_worker))


OWN_ACTOR: Final = PrivateAPI(
    "ray._private.worker:global_worker",
    "ray._private.worker:global_worker.actors",
    loss="a durable actor's class that is created directly inside another actor uses that actor's key",
)


def is_own_actor(instance: object) -> bool:
    """Whether Ray has created this object as the actor of this process."""
    if (found := OWN_ACTOR.find()) is None:
        return ray.is_initialized() and ray.get_runtime_context().get_actor_id() is not None
    return any(each is instance for each in found[0].actors.values())


# -- Ray Serve ---------------------------------------------------------------------------------------------------------

DEPLOYMENT_ACTORS: Final = PrivateAPI(
    "ray/serve/_private/constants.py:SERVE_DEPLOYMENT_ACTOR",
    loss="a durable class may not be rejected as a deployment actor of Ray Serve, where it would lose its state",
)


def is_deployment_actor(actor_name: str) -> bool:
    DEPLOYMENT_ACTORS.find()  # only to warn if Ray has dropped the name that is used below
    return actor_name.startswith("SERVE_DEPLOYMENT_ACTOR::")


# -- crash tests -------------------------------------------------------------------------------------------------------

CRASH_TESTS: Final = PrivateAPI(
    "ray._private.state:actors",
    "ray/job_config.py:_py_driver_sys_path",
    *(f"ray/actor.py:{word}" for word in ("_default_options", "__ray_metadata__", "modified_class")),
    loss="kv.testing.assert_survives_crashes cannot be used",
)


def class_and_options(factory: Any) -> tuple[type, dict[str, Any]]:
    """For a result of `ray.remote`, returns Ray's subclass of the user's class, and the options that were given."""
    CRASH_TESTS.require()
    return factory.__ray_metadata__.modified_class, dict(factory._default_options)


def job_with_import_path(folders: Sequence[str]) -> Any:
    """Returns a `JobConfig` whose workers also import from these folders, without a runtime environment."""
    CRASH_TESTS.require()
    return ray.job_config.JobConfig(_py_driver_sys_path=list(reversed(folders)))  # a worker puts each one first


def call_function(handle: Any, function: Callable[[Any], Any]) -> Any:
    """Returns the reference to the result of `function(actor)`, which runs in the actor."""
    FUNCTION_CALLS.require()
    return handle.__ray_call__.remote(function)


def actors_of_job(job_id: str) -> dict[str, bool]:
    """Returns the ids of all actors that the job has created, living or dead, each with whether it is detached."""
    actors, *_ = CRASH_TESTS.require()
    rows = ask_head(lambda: actors(job_id=ray.JobID.from_hex(job_id)))
    return {actor_id: row["IsDetached"] for actor_id, row in rows.items()}
