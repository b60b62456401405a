"""Every private name of Ray that this package uses, and what happens when a release of Ray no longer has the name.

For example, only a private function lists the nodes that Ray is draining. If Ray renames that function, the store still
starts, `drain_deadlines_ms` logs one warning and reports no drains, and `raft-kv doctor` says that members stay on
draining nodes.

Each `Ability` below lists the names that it needs, and is followed by the functions that use them. Names are looked up
on first use, so a missing name never breaks an import. A function then either continues after a warning
(`Ability.find`), or raises `UnsupportedEnvironment` (`Ability.require`).

Functions that ask Ray's head also raise `HeadUnreachable` (head.py).
"""

from __future__ import annotations

import importlib
import inspect
import logging
import os
import random
import re
import socket
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import cache, partial, reduce
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any, Final, NamedTuple

import ray

from raft_actors.errors import UnsupportedEnvironment
from raft_actors.network.head import ask_head
from raft_actors.network.names import NAMESPACE

LOG: Final = logging.getLogger(__name__)

TESTED_RAY: Final = "2.61"
"""A release of Ray that has all the names."""
MISSING: Final = object()


class Ability:
    """Something that this package can do only with private names of Ray. A name has one of three forms:

    "ray.module:a.b"        An attribute of a module.
    "@ray.remote:a.b"       An attribute that Ray adds to every actor class.
    "ray/file.py:word"      A word in Ray's source. This form is for strings that we share with Ray, and for Ray's
                            libraries, which take seconds to import and need further packages.
    """

    def __init__(
        self, *names: str, loss: str, is_essential: bool = False, check: Callable[[], bool] | None = None
    ) -> None:
        """`loss` says what a user loses if a name is missing. No group starts without an essential ability.

        `check`: tries a hook that depends on more than names, and returns whether the hook has worked. It runs once in
        a process, and needs no cluster."""
        self._check = check
        self.names, self.loss, self.is_essential = names, loss, is_essential
        ABILITIES.append(self)

    def problem(self) -> str | None:
        """Returns a sentence that says what is missing, what is lost and what to do; None if nothing is lost."""
        if missing := [name for name in self.names if _look_up(name) is MISSING]:
            cause = f"lacks the private name {missing[0]}"
        elif self._check is not None and not _passes(self._check):
            cause = "works differently inside"
        else:
            return None
        return (
            f"Ray {ray.__version__} {cause}, so {self.loss}; "
            f"install Ray {TESTED_RAY}, or a release of raft-actors that supports this Ray"
        )

    def find(self) -> Sequence[Any] | None:
        """Returns the objects with these names, in order. If one is missing, warns once and returns None."""
        return _find(self)

    def require(self) -> Sequence[Any]:
        """Like `find`, but raises `UnsupportedEnvironment` if a name is missing."""
        if (problem := self.problem()) is not None:
            raise UnsupportedEnvironment(problem)
        return [_look_up(name) for name in self.names]


ABILITIES: Final[list[Ability]] = []


def require_essential_abilities() -> None:
    """Raises `UnsupportedEnvironment` if a group cannot run on this release of Ray."""
    for ability in ABILITIES:
        if ability.is_essential:
            ability.require()


@cache
def _find(ability: Ability) -> Sequence[Any] | None:
    try:
        return ability.require()
    except UnsupportedEnvironment as problem:
        LOG.warning("%s", problem)
        return None


@cache
def _passes(check: Callable[[], bool]) -> bool:
    try:
        return check()
    except Exception:  # another release of Ray may raise anything
        LOG.debug("%s has failed", check.__name__, exc_info=True)
        return False


@cache
def _look_up(name: str) -> Any:
    place, _, path = name.partition(":")
    try:
        return reduce(getattr, path.split("."), _load(place))
    except (ImportError, AttributeError, OSError):
        return MISSING


@cache
def _load(place: str) -> Any:
    """Returns an object whose attributes are the names in `place`, which is the part of a name before the colon."""
    if place == "@ray.remote":
        return _sample_actor_class()
    if place.endswith(".py"):
        source = (Path(ray.__file__).parent.parent / place).read_text("utf-8")
        return SimpleNamespace(**{word: word for word in re.findall(r"\w+", source)})
    return importlib.import_module(place)


@cache
def _sample_actor_class() -> Any:
    """Returns the subclass that Ray makes of a small actor class. This needs no connection to Ray."""

    class Sample:
        @ray.method(concurrency_group="sample")  # type: ignore[untyped-decorator]
        def method(self) -> None:
            """Has an option and no parameters."""

    factory = ray.remote(concurrency_groups={"sample": 1})(Sample)
    # Ray derives two classes from `Sample`: the factory's own class, and the one that runs in the actor.
    return next((each for each in Sample.__subclasses__() if each is not type(factory)), Sample)


# -- nodes and packages ------------------------------------------------------------------------------------------------

DRAINS: Final = Ability(
    "ray._private.state:state.get_draining_nodes", loss="members stay on a draining node until the node stops"
)


def drain_deadlines_ms() -> Mapping[str, int]:
    """Returns the deadline of each draining node in Unix milliseconds, by node id. 0 means no deadline."""
    return {} if (found := DRAINS.find()) is None else ask_head(found[0])


HEAD_NODE: Final = Ability(
    "ray/_common/constants.py:__internal_head__",
    loss="the head node may be taken for a worker node when the keeper and the members are placed",
)


def is_head_node(resources: Mapping[str, float]) -> bool:
    HEAD_NODE.find()  # only to warn if Ray has dropped a name that is used below
    return "node:__internal_head__" in resources


IMPLICIT_RESOURCES: Final = Ability(
    "ray._raylet:IMPLICIT_RESOURCE_PREFIX", loss="the keeper cannot ask the autoscaler for a machine"
)


def implicit_resource(name: str) -> str | None:
    """Returns a resource of which every node has one unit, also a node that the autoscaler has yet to launch."""
    found = IMPLICIT_RESOURCES.find()
    return None if found is None else f"{found[0]}{name}"


UPLOADS: Final = Ability(
    "ray._private.runtime_env.py_modules:upload_py_modules_if_needed",
    loss="packages cannot be sent to the nodes that lack them",
)


def upload_modules(paths: Sequence[str], scratch_dir: str, logger: logging.Logger) -> list[str]:
    """Stores these Python files or folders on Ray's head, and returns their URIs for `py_modules`."""
    (upload,) = UPLOADS.require()
    files = {"py_modules": list(paths), "excludes": ["__pycache__"]}
    # A .gitignore file typically excludes compiled extensions.
    uploaded = ask_head(lambda: upload(dict(files), include_gitignore=False, scratch_dir=scratch_dir, logger=logger))
    return list(uploaded["py_modules"])


JOB_VARIABLES: Final = Ability(
    "ray/_private/runtime_env/constants.py:RAY_JOB_CONFIG_JSON_ENV_VAR",
    "ray/_private/ray_constants.py:RAY_RUNTIME_ENV_HOOK",
    "ray/_private/ray_constants.py:RAY_ENABLE_UV_RUN_RUNTIME_ENV",
    loss="a store may inherit the runtime environment of the job that starts it",
)


def without_runtime_env(variables: Mapping[str, str]) -> dict[str, str]:
    """Returns these environment variables, changed so that a new driver gets no runtime environment: neither from its
    parent's job, nor from a hook, nor because it runs under `uv run`."""
    JOB_VARIABLES.find()  # only to warn if Ray has dropped a name that is used below
    dropped = ("RAY_JOB_CONFIG_JSON_ENV_VAR", "RAY_RUNTIME_ENV_HOOK")
    kept = {name: value for name, value in variables.items() if name not in dropped}
    return kept | {"RAY_ENABLE_UV_RUN_RUNTIME_ENV": "0"}


@contextmanager
def outside_the_job() -> Iterator[None]:
    """Wraps the start of a new local Ray. In a submitted job, that Ray would take over the job's runtime environment,
    whose files are on another cluster, and could then run no task."""
    job = os.environ.pop("RAY_JOB_CONFIG_JSON_ENV_VAR", None)
    try:
        yield
    finally:
        if job is not None:
            os.environ["RAY_JOB_CONFIG_JSON_ENV_VAR"] = job


AGENT_PORTS: Final = Ability(
    "ray._private:services",
    "ray._private.services:start_raylet",
    "ray._private.utils:get_dashboard_dependency_error",
    "ray._raylet:persist_port",
    "ray._raylet:DASHBOARD_AGENT_LISTEN_PORT_NAME",
    "ray/_private/services.py:runtime_env_agent_port",
    "ray/_private/services.py:metrics_agent_port",
    "ray/_private/services.py:metrics_export_port",
    loss="the local Ray of the demo or of a test may time out at its start on a busy machine",
)
NO_PORT: Final = -1
"""Ray's port number for a service that is not available."""
AGENT_PORT_RANGE: Final = range(61_000, 65_536)
"""Above the ports that Linux hands out by itself, so a free port very likely stays free until its agent has started."""


@contextmanager
def preassigned_agent_ports() -> Iterator[None]:
    """Wraps the start of a new local Ray without a dashboard, and chooses the ports of the node's agents.

    The node then need not wait for its agents' own choice. No setting of Ray 2.61 makes that wait longer.
    """
    if (found := AGENT_PORTS.find()) is None:
        yield
        return
    services, start_raylet, dashboard_dependency_error, persist_port, http_port_name, *_ = found

    def start_with_ports(*arguments: Any, **options: Any) -> Any:
        has_metrics = dashboard_dependency_error() is None
        free_ports = filter(_is_free, random.SystemRandom().sample(AGENT_PORT_RANGE, 100))
        options["runtime_env_agent_port"] = next(free_ports, 0)  # 0 leaves the choice to the agent
        for name in ("metrics_agent_port", "metrics_export_port"):
            options[name] = next(free_ports, 0) if has_metrics else NO_PORT
        # The node learns its last port only from a file. Only the dashboard would use that port.
        given = inspect.signature(start_raylet).bind(*arguments, **options).arguments
        persist_port(given["session_dir"], given["node_id"], http_port_name, NO_PORT)
        return start_raylet(*arguments, **options)

    services.start_raylet = start_with_ports
    try:
        yield
    finally:
        services.start_raylet = start_raylet


def _is_free(port: int) -> bool:
    try:
        with socket.socket() as probe:
            probe.bind(("", port))
    except OSError:
        return False
    return True


# -- the tables of Ray's head (Ray's public state API needs the dashboard) ---------------------------------------------

HEAD_STORAGE: Final = Ability(
    "ray.experimental.internal_kv:_internal_kv_get",
    "ray.experimental.internal_kv:_internal_kv_put",
    loss="the keeper cannot save its progress on Ray's head, and no store can start",
    is_essential=True,
)


def read_from_head(key: str) -> bytes | None:
    stored: bytes | None = ask_head(head_reader(key))
    return stored


def head_reader(key: str) -> Callable[[], Any]:
    """Returns a function that reads the key, and that a process without raft-actors can unpickle."""
    get, _ = HEAD_STORAGE.require()
    return partial(get, key, namespace=NAMESPACE)


def write_to_head(key: str, value: str | bytes) -> None:
    _, put = HEAD_STORAGE.require()
    ask_head(lambda: put(key, value, namespace=NAMESPACE), once=True)


HEAD_DELETION: Final = Ability(
    "ray.experimental.internal_kv:_internal_kv_del", loss="each call through Ray Client leaves a key on Ray's head"
)


def delete_from_head(key: str) -> None:
    if (found := HEAD_DELETION.find()) is not None:
        ask_head(lambda: found[0](key, namespace=NAMESPACE))


def _fields(message: str, *fields: str) -> list[str]:
    """Returns the names of the constants that protobuf defines for these fields of a message."""
    return [f"ray.core.generated.gcs_pb2:{message}.{field.upper()}_FIELD_NUMBER" for field in fields]


ACTOR_TABLE: Final = Ability(
    "ray._private.state:state._connect_and_get_accessor",
    "ray.core.generated.gcs_pb2:ActorTableData",
    "ray._raylet:GlobalStateAccessor.get_actor_info",
    "ray._raylet:GlobalStateAccessor.get_actor_table",
    "ray.actor:ActorHandle._actor_id",
    *_fields("ActorTableData", "name", "ray_namespace", "state", "node_id", "address", "owner_address", "is_detached"),
    *_fields("ActorTableData", "required_resources", "label_selector", "num_restarts", "max_restarts", "actor_id"),
    loss="the keeper cannot see that a member's actor crashes or waits for a lost node, and durable actors may fail",
)
EARLIER_PROCESSES: Final = Ability(
    *_fields("ActorTableData", "previous_incarnations"),
    loss="it is unknown where a restarted actor ran before, and whether Ray's memory monitor killed it",
)
"""Only the doctor reports this loss, because Ray 2.56 is supported and lacks the field."""
ACTORS_ASKED_SINGLY_MAX: Final = 100


class ActorTableRow(NamedTuple):
    """What Ray's head knows of an actor."""

    name: str
    namespace: str
    state: str
    """ALIVE, PENDING_CREATION, RESTARTING, DEPENDENCIES_UNREADY or DEAD."""
    node_id: str | None
    resources: Mapping[str, float]
    label_selector: Mapping[str, str]
    restarts: int
    max_restarts: int
    earlier_node_ids: frozenset[str]
    ended_worker_ids: Sequence[bytes]
    """The ids of the actor's processes that have ended, oldest first."""
    owner_worker_id: bytes | None
    """The id of the process with which the actor ends. None: the actor is detached."""


def actor_id_of(handle: Any) -> str:
    ACTOR_TABLE.require()
    return str(handle._actor_id.hex())


def actor_row(actor_id: str) -> ActorTableRow | None:
    """Returns None if Ray's head does not know the actor."""
    tables, message, *_ = ACTOR_TABLE.require()
    if (data := ask_head(lambda: tables().get_actor_info(ray.ActorID.from_hex(actor_id)))) is None:
        return None
    return _converted(message.FromString(data))


def actor_rows(actor_ids: Collection[str]) -> dict[str, ActorTableRow | None]:
    """Returns `actor_row` of each id. For many ids, one download of the whole table is quicker than a call for each."""
    if len(actor_ids) <= ACTORS_ASKED_SINGLY_MAX:
        return {actor_id: actor_row(actor_id) for actor_id in actor_ids}
    tables, message, *_ = ACTOR_TABLE.require()
    rows = dict[str, ActorTableRow | None].fromkeys(actor_ids)
    for row in map(message.FromString, ask_head(lambda: tables().get_actor_table(None, None))):
        if (actor_id := row.actor_id.hex()) in rows:
            rows[actor_id] = _converted(row)
    return rows


def _converted(row: Any) -> ActorTableRow:
    state = row.ActorState.Name(row.state)
    earlier = [] if EARLIER_PROCESSES.problem() else list(row.previous_incarnations)
    ended = earlier if state == "ALIVE" else [*earlier, row.address]
    return ActorTableRow(
        name=row.name,
        namespace=row.ray_namespace,
        state=state,
        node_id=row.node_id.hex() or None,
        resources=dict(row.required_resources),
        label_selector=dict(row.label_selector),
        restarts=row.num_restarts,
        max_restarts=row.max_restarts,
        earlier_node_ids=frozenset(process.node_id.hex() for process in earlier),
        ended_worker_ids=list(dict.fromkeys(process.worker_id for process in ended if process.worker_id)),
        owner_worker_id=None if row.is_detached else row.owner_address.worker_id,
    )


def find_actor_row(handle: Any) -> ActorTableRow | None:
    """Like `actor_row`, but also returns None if the table cannot be read with this release of Ray."""
    return None if ACTOR_TABLE.find() is None else actor_row(actor_id_of(handle))


def _sees_new_placement_groups() -> bool:
    """Makes an ordinary and a detached group on a fake worker. The hook has to report only the ordinary one."""
    group_id = ray.PlacementGroupID.of(ray.JobID.from_int(1))
    core_worker = SimpleNamespace(create_placement_group=lambda *_, **__: group_id)
    worker = SimpleNamespace(check_connected=lambda: None, core_worker=core_worker)
    fake_ray = SimpleNamespace(_private=SimpleNamespace(worker=SimpleNamespace(global_worker=worker)))
    # Other threads may be using Ray, so only a copy of Ray's function sees the fake.
    module = _load("ray.util.placement_group")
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


PLACEMENT_GROUPS: Final = Ability(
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
    return _load("ray.util.placement_group").PlacementGroup(ray.PlacementGroupID.from_hex(group_id))


HANDLES: Final = Ability(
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


STAND_INS: Final = Ability(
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


WORKER_TABLE: Final = Ability(
    "ray._private.state:state._connect_and_get_accessor",
    "ray.core.generated.gcs_pb2:WorkerTableData",
    "ray.core.generated.common_pb2:NODE_OUT_OF_MEMORY",
    "ray._raylet:GlobalStateAccessor.get_worker_info",
    *_fields("WorkerTableData", "exit_type", "end_time_ms", "worker_address"),
    loss="kills by Ray's memory monitor are not reported",
)


def out_of_memory_kill(worker_id: bytes) -> tuple[str, float] | None:
    """If Ray's memory monitor killed this process, returns the node's address and the Unix time of the kill."""
    if (found := WORKER_TABLE.find()) is None:
        return None
    tables, message, out_of_memory, *_ = found
    data = ask_head(lambda: tables().get_worker_info(ray.WorkerID(worker_id)))
    if data is None or (row := message.FromString(data)).exit_type != out_of_memory:
        return None
    return row.worker_address.ip_address, row.end_time_ms / 1000


# -- this process ------------------------------------------------------------------------------------------------------

PROCESS_MODE: Final = Ability(
    "ray._private.worker:global_worker",
    "ray._private.worker:global_worker.mode",
    loss="a waiting task keeps its CPU, an exiting worker may keep its locks, and durable objects may share a state",
)


def is_worker_process() -> bool:
    """Whether this process runs tasks or an actor, as opposed to a driver."""
    return (found := PROCESS_MODE.find()) is not None and found[0].mode == ray.WORKER_MODE


DISCONNECT: Final = Ability(
    "ray._private.worker:disconnect", loss="a driver may end with exit code 1 when it shuts Ray down"
)


def wrap_disconnect(decorator: Callable[[Any], Any]) -> None:
    """Decorates the step of `ray.shutdown` that ends the connection. Ray has no hook for its shutdown."""
    if (found := DISCONNECT.find()) is not None:
        _load("ray._private.worker").disconnect = decorator(found[0])


RAY_CLIENT: Final = Ability(
    "ray.util.client:ray",
    "ray.util.client:ray.is_connected",
    loss="a call through Ray Client (ray://) fails without a clear error",
)


def is_ray_client() -> bool:
    return (found := RAY_CLIENT.find()) is not None and bool(found[0].is_connected())


QUIET_GET: Final = Ability(
    "ray._private.worker:blocking_get_inside_async_warned",
    loss="Ray may warn of a blocking call when an async actor connects to a store",
)


@contextmanager
def no_blocking_get_warning() -> Iterator[None]:
    """Within the block, `ray.get` does not use up Ray's one warning about blocking an async actor's event loop."""
    if QUIET_GET.find() is None:
        yield
        return
    worker = _load("ray._private.worker")
    has_warned, worker.blocking_get_inside_async_warned = worker.blocking_get_inside_async_warned, True
    try:
        yield
    finally:
        worker.blocking_get_inside_async_warned = has_warned


# -- actor classes -----------------------------------------------------------------------------------------------------

METHOD_OPTIONS: Final = Ability(
    "@ray.remote:method.__ray_concurrency_group__",
    loss="Raft's messages cannot get their own threads, and no store can start",
    is_essential=True,
)


def method_options(method: object) -> dict[str, Any]:
    """Returns the attributes in which `ray.method` has stored a method's options."""
    METHOD_OPTIONS.find()  # only to warn if Ray has dropped a name that is used below
    return {name: value for name, value in vars(method).items() if is_rays_name(name)}


def is_rays_name(name: str) -> bool:
    """Whether Ray adds an attribute of this name, such as `__ray_ready__`, to an actor's class or methods."""
    return name.startswith("__ray_")


@cache
def added_parameters() -> Sequence[str]:
    """Returns the parameters that Ray adds to the signature of every actor method, such as `_ray_trace_ctx`."""
    return list(inspect.signature(_sample_actor_class().method).parameters)[1:]


ACTOR_CLASSES: Final = Ability("@ray.remote:__ray_actor_class__", loss="durable actors cannot be used")


def is_actor_class(cls: type) -> bool:
    """Whether this is the subclass that Ray makes of the user's class, and instantiates in the actor's process."""
    ACTOR_CLASSES.require()  # a wrong "no" would store a durable actor's state under another key
    return hasattr(cls, "__ray_actor_class__")


def users_class(cls: type) -> type:
    """Returns the class that the user wrote, if `cls` is Ray's subclass of it; otherwise `cls`."""
    original: type = vars(cls).get("__ray_actor_class__", cls)
    return original


FUNCTION_CALLS: Final = Ability(
    "@ray.remote:__ray_call__",
    loss="a function that is sent to a durable actor may return before its changes are saved",
)


def wrap_function_calls(cls: Any, wrap: Callable[[Any], Any]) -> None:
    """Wraps the method of this actor class that runs any function in the actor: `actor.__ray_call__.remote(f)`."""
    if FUNCTION_CALLS.find() is not None and "__ray_call__" in vars(cls):
        cls.__ray_call__ = wrap(cls.__ray_call__)


def is_rays_function(function: object) -> bool:
    """Whether Ray itself has sent this function to an actor, as it does for a compiled graph."""
    return str(getattr(function, "__module__", "")).startswith("ray.")


# -- creating and calling a durable actor ------------------------------------------------------------------------------

ACTOR_CREATION: Final = Ability(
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


CLASS_EXPORT: Final = Ability(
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


OBJECT_SIZES: Final = Ability(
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
    method_class = _load("ray.actor").ActorMethod
    arguments: dict[str, object] = dict.fromkeys(inspect.signature(method_class).parameters)
    arguments["actor"] = SimpleNamespace(_actor_method_call=lambda *_, **options: options["max_task_retries"])
    arguments["decorator"] = factory.__ray_metadata__.method_meta.decorators["method"]
    arguments["max_task_retries"] = default_retries
    # Ray's decorators around `_remote` would start a cluster.
    retries_of_call = partial(inspect.unwrap(method_class._remote), method_class(**arguments))
    retries = [retries_of_call(), retries_of_call(retry_exceptions=True), retries_of_call(max_task_retries=2)]
    return retries == [-1, 0, 2]


CALL_OPTIONS: Final = Ability(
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


ATTEMPTS: Final = Ability(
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


OWN_ACTOR: Final = Ability(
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

DEPLOYMENT_ACTORS: Final = Ability(
    "ray/serve/_private/constants.py:SERVE_DEPLOYMENT_ACTOR",
    loss="a durable class may not be rejected as a deployment actor of Ray Serve, where it would lose its state",
)


def is_deployment_actor(actor_name: str) -> bool:
    DEPLOYMENT_ACTORS.find()  # only to warn if Ray has dropped the name that is used below
    return actor_name.startswith("SERVE_DEPLOYMENT_ACTOR::")


TASK_CONSUMERS: Final = Ability(
    "ray/serve/task_consumer.py:initialize_callable",
    loss="a consumer of Serve tasks may start before its replica is configured, and get no health checks",
)


def is_task_consumer(instance: object) -> bool:
    """Whether the instance's class has Serve's `@task_consumer` decorator."""
    TASK_CONSUMERS.find()  # only to warn if Ray has dropped a name that is used below
    return hasattr(instance, "initialize_callable")


# -- crash tests -------------------------------------------------------------------------------------------------------

CRASH_TESTS: Final = Ability(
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


# -- the command line --------------------------------------------------------------------------------------------------

LOCAL_ADDRESS: Final = Ability(
    "ray._private.services:canonicalize_bootstrap_address",
    loss="raft-kv is slow to report that the Ray cluster on this machine is down",
)


def local_cluster_address() -> str | None:
    """Returns the address that "auto" stands for, or None if the ability is lost. Raises `OSError` or `ValueError` if
    no cluster was started on this machine."""
    return None if (found := LOCAL_ADDRESS.find()) is None else str(found[0]("auto"))


HEAD_PROBE: Final = Ability(
    "ray._raylet:GcsClient",
    "ray._raylet:InnerGcsClient.get_all_node_info",
    *_fields("GcsNodeInfo", "node_manager_address"),
    loss="raft-kv is slow to report a wrong token, or that this machine is not a node",
)


def node_addresses(head_address: str, timeout_s: float) -> list[str]:
    """Asks a head for its nodes without `ray.init`. Raises `RayError`."""
    client, *_ = HEAD_PROBE.require()
    nodes = client(address=head_address).get_all_node_info(timeout=timeout_s)
    return [node.node_manager_address for node in nodes.values()]


TOKEN_MODE: Final = Ability(
    "ray._raylet:get_authentication_mode",
    "ray._raylet:AuthenticationMode.TOKEN",
    loss="raft-kv assumes that Ray sends no token unless RAY_AUTH_MODE is set",
)


def is_token_mode() -> bool:
    if (found := TOKEN_MODE.find()) is None:
        return False
    current_mode, token_mode = found
    return bool(current_mode() == token_mode)


TOKEN_SETUP: Final = Ability(
    "ray._private.authentication.authentication_token_setup:ensure_token_if_auth_enabled",
    loss="Ray's messages about tokens may appear in the output of raft-kv",
)


def create_token_if_needed() -> None:
    (ensure_token,) = TOKEN_SETUP.require()
    ensure_token(create_token_if_missing=True)


def hide_token_hints() -> None:
    """Keeps `ray.init` from suggesting that tokens be disabled."""
    logging.getLogger("ray._private.authentication").setLevel(logging.ERROR)


LOG_FILES: Final = Ability(
    "ray._private.worker:global_worker.get_err_file_path",
    loss="the driver's terminal shows all log lines of the members",
)


def stderr_path() -> str:
    """Returns the file to which Ray sends this worker's stderr; "" if there is none."""
    return "" if (found := LOG_FILES.find()) is None else str(found[0]())


REPORT_FILTER: Final = Ability(
    "ray._private.worker:print_to_stdstream", loss="Ray reports each process that the demo kills on purpose"
)


@contextmanager
def reports_hidden(is_hidden: Callable[[str], bool]) -> Iterator[None]:
    """Within the block, this driver does not print those of Ray's reports for whose text `is_hidden` is true. Ray has
    no option for this: it reports each dead worker, whatever `log_to_driver` says."""
    if REPORT_FILTER.find() is None:
        yield
        return
    worker = _load("ray._private.worker")
    print_report = worker.print_to_stdstream

    def print_unless_hidden(report: Mapping[str, Any], *args: Any, **options: Any) -> None:
        if not is_hidden(" ".join(report["lines"])):
            print_report(report, *args, **options)

    worker.print_to_stdstream = print_unless_hidden
    try:
        yield
    finally:
        worker.print_to_stdstream = print_report
