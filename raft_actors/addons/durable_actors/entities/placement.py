"""Decides on which Ray nodes the hosts of a collection run, and explains why they cannot start.

For example, a cluster has a head without CPUs, two workers with a member of the store each, and a spot GPU worker.

    `ray_actor_options`     where the hosts run
    none                    round-robin on the two workers, which have to keep running for the members anyway
    {"num_gpus": 1}         wherever Ray finds or launches a GPU

The first row is only a preference, so Ray can restart a host elsewhere if its node dies. entities/host/relocator.py
later moves the host back to a member's node.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any, Final

import ray
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

from raft_actors.cluster.nodes import PIN_AMOUNT, live_nodes
from raft_actors.errors import ConfigError
from raft_actors.network import ray_internals
from raft_actors.network.actors import find_actor, members_with
from raft_actors.network.head import ask_head
from raft_actors.network.names import server_name

ACTOR_OPTIONS: Final = ("num_cpus", "num_gpus", "memory", "resources", "label_selector", "runtime_env")
"""What `ray_actor_options` may have. Other options, such as `max_restarts`, are fixed (caller/ray_route.py)."""
_RESOURCE_OF_OPTION: Final = {"num_cpus": "CPU", "num_gpus": "GPU", "memory": "memory"}


def checked_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the user's `ray_actor_options`, without those that are None. Raises `ConfigError`."""
    try:
        others = options.keys() - set(ACTOR_OPTIONS)
        if others:
            raise ValueError(f"remove {', '.join(sorted(others))}. The hosts take only {', '.join(ACTOR_OPTIONS)}")
        ray.remote(max_restarts=-1, **options)(type("Host", (), {}))  # Ray checks the values, even without a cluster
    except (AttributeError, TypeError, ValueError) as failure:
        raise ConfigError(f"kv.entities: ray_actor_options is no dict of valid options: {failure}") from None
    return {name: value for name, value in options.items() if value is not None}


def required_resources(options: Mapping[str, Any]) -> dict[str, float]:
    """Returns what each host with these `ray_actor_options` reserves, under the names that `ray status` shows."""
    amounts = {resource: options.get(name) for name, resource in _RESOURCE_OF_OPTION.items()}
    amounts = amounts | (options.get("resources") or {})
    return {resource: amount for resource, amount in amounts.items() if amount}


def preferred_nodes(store: str, options: Mapping[str, Any]) -> list[str]:
    """Returns the ids of the nodes for hosts with these options; none if Ray chooses. Raises `HeadUnreachable`."""
    if required_resources(options) or options.get("label_selector"):
        return []
    used = {node_of(find_actor(server_name(store, member))) for member in members_with(store, "server")}
    nodes = [node for node in live_nodes() if node.node_id in used and not node.draining]
    workers = [node for node in nodes if node.has_cpu or not node.is_head]
    if workers:  # a head node without CPUs is the last resort
        nodes = workers
    return [node.node_id for node in nodes]


def node_of(actor: Any) -> str | None:
    """Returns the id of the node on which the actor is alive, or None. Raises `HeadUnreachable`."""
    row = None if actor is None else ray_internals.find_actor_row(actor)
    return row.node_id if row is not None and row.state == "ALIVE" else None


def waits_for_process(actor: Any) -> bool:
    """Whether Ray has yet to start or restart the actor. Raises `HeadUnreachable`."""
    row = None if actor is None else ray_internals.find_actor_row(actor)
    return row is not None and row.state not in ("ALIVE", "DEAD")


def placed_options(store: str, name: str, options: Mapping[str, Any], count: int) -> list[dict[str, Any]]:
    """Returns the user's options for each host of the collection `name`, completed by its placement."""
    nodes = preferred_nodes(store, options)
    # Ray 2.61 ignores the soft affinity of an actor without resources. So each host asks for a little of an *implicit*
    # resource: every node has it, and unlike memory, no other program can use it up.
    resource = ray_internals.implicit_resource("raft_actors_hosts")
    if resource is not None:
        options = {**options, "resources": {resource: PIN_AMOUNT, **options.get("resources", {})}}
    else:
        options = {"memory": 1, **options}
    if not nodes:
        return [{**options, "scheduling_strategy": "SPREAD"}] * count
    first = zlib.crc32(name.encode())  # or all collections with one host would share a node
    chosen = (nodes[(first + index) % len(nodes)] for index in range(count))
    return [{**options, "scheduling_strategy": NodeAffinitySchedulingStrategy(node, soft=True)} for node in chosen]


def missing_resources(options: Mapping[str, Any], count: int) -> dict[str, float]:
    """Returns the free amount of each resource of which the cluster has too little for `count` further hosts."""
    required = required_resources(options)
    if not required:
        return {}
    free = ask_head(ray.available_resources)
    return {name: free.get(name, 0) for name, amount in required.items() if free.get(name, 0) < amount * count}


def needs_in_words(options: Mapping[str, Any], missing: Mapping[str, float]) -> str:
    """Says what a host asks for. `missing`: from `missing_resources`."""
    needs = [f"{amount:g} {name}" for name, amount in required_resources(options).items()]
    labels = options.get("label_selector") or {}
    needs += [f"the label {name}={value}" for name, value in labels.items()]
    if not needs:
        needs = ["free memory"]
    text = f"each host needs a node with {' and '.join(needs)}"
    if missing:
        free = " and ".join(f"{amount:g} {name}" for name, amount in missing.items())
        text += f", and {free} was free"
    return text
