"""The private names of Ray that only a simulation uses. raft_actors/network/ray_internals.py explains abilities."""

from __future__ import annotations

from typing import Any, Final

from raft_actors.network.ray_internals import Ability

_WORKER: Final = "ray._private.worker:Worker"
_INTERNAL_KV: Final = "ray.experimental.internal_kv:_internal_kv"
_ENTRANCES: Final = {
    "ray.remote_function:RemoteFunction._remote": "RemoteFunction.remote",
    "ray.actor:ActorClass._remote": "ActorClass.remote",
    "ray.actor:ActorHandle._actor_method_call": "an actor of a real Ray",
    f"{_WORKER}.check_connected": "a connection to Ray",
    "ray._private.state:GlobalState._connect_and_get_accessor": "the tables of Ray's head",
    "ray._private.node:Node.__init__": "a node of Ray",
    "ray._private.services:canonicalize_bootstrap_address": "the address of a cluster",
    "ray.util.metrics:Metric._record": "Ray's metrics",
    f"{_INTERNAL_KV}_initialized": "internal_kv_initialized",
    **{f"{_INTERNAL_KV}_{verb}": "Ray's internal_kv" for verb in ("get", "exists", "put", "del", "list")},
}
"""The private functions through which calls reach a cluster, each with its name in gate.py and in messages."""
CONNECTIONS: Final = {"core_worker", "gcs_client"}
"""The attributes of Ray's `Worker` through which its compiled code and its libraries reach a cluster."""
RELEASES: Final = ("remove_object_ref_reference", "remove_actor_handle_reference")
"""What Ray calls on a connection when Python frees a real ref or handle, which may happen in any thread."""

SIMULATED_CALLS: Final = Ability(
    *_ENTRANCES,
    _WORKER,
    *(f"ray/_private/worker.py:{name}" for name in sorted(CONNECTIONS)),
    *(f"ray._raylet:CoreWorker.{name}" for name in RELEASES),
    loss="a simulated task can make no Ray call",
)


def entrances() -> list[tuple[Any, str]]:
    """Returns each entrance that this Ray has, with its name. One missing entrance must not leave the others open."""
    found = SIMULATED_CALLS.available()
    return [(found[name], words) for name, words in _ENTRANCES.items() if name in found]


def worker_class() -> type | None:
    return SIMULATED_CALLS.available().get(_WORKER)
