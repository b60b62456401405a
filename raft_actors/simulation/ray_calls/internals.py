"""The private names of Ray that only a simulation uses. raft_actors/network/ray_internals.py explains private APIs."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Mapping
from typing import Any, Final

from raft_actors.network.ray_internals import PrivateAPI

_WORKER: Final = "ray._private.worker:Worker"
_NODE: Final = "ray._private.node:Node"
_INTERNAL_KV: Final = "ray.experimental.internal_kv:_internal_kv"
_ENTRANCES: Final = {
    "ray.remote_function:RemoteFunction._remote": "function.remote",
    "ray.actor:ActorClass._remote": "Actor.remote",
    "ray.actor:ActorHandle._actor_method_call": "an actor of a real Ray",
    "ray.util.client.api:_ClientAPI.call_remote": "an actor of a real Ray",
    f"{_WORKER}.check_connected": "a connection to Ray",
    "ray._private.state:GlobalState._connect_and_get_accessor": "the tables of Ray's head",
    _NODE: "a node of Ray",
    "ray._private.services:canonicalize_bootstrap_address": "the address of a cluster",
    "ray.util.metrics:Metric._record": "Ray's metrics",
    f"{_INTERNAL_KV}_initialized": "internal_kv_initialized",
    **{f"{_INTERNAL_KV}_{verb}": "Ray's internal_kv" for verb in ("get", "exists", "put", "del", "list")},
}
"""What a call has to pass to reach a cluster, each with its name in gate.py and in messages."""
CONNECTIONS: Final = {"core_worker", "gcs_client"}
"""The attributes of Ray's `Worker` through which its compiled code and its libraries reach a cluster."""
RELEASES: Final = ("remove_object_ref_reference", "remove_actor_handle_reference")
"""What Ray calls on a connection when Python frees a real ref or handle, which may happen in any thread."""
METHOD_OPTIONS: Final = ("num_returns", "max_task_retries", "retry_exceptions", "concurrency_group", "tensor_transport")
TERMINATE: Final = "__ray_terminate__"
"""The method with which `Queue.shutdown` ends its actor. Under another name, it would be rejected."""

SIMULATED_CALLS: Final = PrivateAPI(
    _WORKER,
    *_ENTRANCES,
    *(f"ray/_private/worker.py:{name}" for name in sorted(CONNECTIONS)),
    *(f"ray._raylet:CoreWorker.{name}" for name in RELEASES),
    *(f"ray/remote_function.py:{name}" for name in ("_function", "_default_options", "serialized_runtime_env_info")),
    *(f"ray/actor.py:__ray_{name}__" for name in (*METHOD_OPTIONS, "actor_class")),
    loss="a simulated task can make no Ray call, and ignores the retries of its function",
)


def entrances() -> list[tuple[Any, str]]:
    """Returns each entrance that this Ray has, with its name. One missing entrance must not leave the others open."""
    found = SIMULATED_CALLS.available()
    if _NODE in found:
        found[_NODE] = found[_NODE].__init__
    named = [(found[name], words) for name, words in _ENTRANCES.items() if name in found]
    # The module of Ray Client's refs needs gRPC, which is optional. Unless it has been imported, no such ref exists.
    client_ref = getattr(sys.modules.get("ray.util.client.common"), "ClientObjectRef", None)
    return named if client_ref is None else [*named, (client_ref.future, "a ref of a real Ray, as in `await ref`,")]


def worker_class() -> type | None:
    return SIMULATED_CALLS.available().get(_WORKER)


def stated_options(remote_function: Any) -> Mapping[str, Any]:
    """Returns the arguments of the function's `@ray.remote`."""
    return {} if SIMULATED_CALLS.find() is None else remote_function._default_options


def function_and_options(remote_function: Any, options: Mapping[str, Any]) -> tuple[Any, dict[str, Any]]:
    """Takes what `RemoteFunction._remote` gets, and returns the user's function and options."""
    return remote_function._function, {**options, "serialized_runtime_env_info": None}


def plain_class(actor_class: Any) -> Any:
    return actor_class.__ray_actor_class__


def method_options(method: Any) -> dict[str, Any]:
    """Returns the arguments of the method's `@ray.method`. Like Ray, it looks only below all other decorators."""
    return {name: getattr(inspect.unwrap(method), f"__ray_{name}__", None) for name in METHOD_OPTIONS}
