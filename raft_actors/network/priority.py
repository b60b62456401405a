"""Keeps the processes that this package starts for itself at the CPU priority of their node.

A Ray worker adds `$RAY_worker_niceness` to its niceness as it starts, by default 15. Beside one busy process, the
worker then gets a thirtieth of a core. Only root can raise a priority again, but any user can ask Ray not to lower it,
by setting the variable in the worker's runtime environment. `with_priority` adds that *request*.

The request is costly: Ray's ready workers have no runtime environment, and a new worker with one imports Ray twice. So
a start asks a worker on each node for the variable (`ask_nodes`), and `with_priority_if_needed` leaves the request out
where the nodes have the value already.

The request never depends on the creator's own niceness. For example, the driver of a submitted job has the niceness 0,
and even the variable, although the cluster's workers have neither.

A value in a `runtime_env` takes precedence over the request: the store's `runtime_env` for the members and the keeper,
and the job's for the hosts of entities. The job's value does not apply to the members and the keeper, because they do
not inherit the job's environment. Tasks and actors that an entity creates inherit its host's value.

If all nodes have the variable, a node that joins later needs it too, or a member that Ray restarts there gets niceness
15, which `doctor` lists as a risk. To give our actors another niceness, set the variable in the process that calls
`kv.start` or `kv.entities`. For hosts, a value in `ray_actor_options` overrides all others.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import Any, Final

import ray

from raft_actors.network.actors import answers_of, connection, inherited_environment, only_on
from raft_actors.network.head import ask_head
from raft_actors.network.ray_internals import read_from_head, write_to_head

NICENESS_VARIABLE: Final = "RAY_worker_niceness"
LOCAL_RAY_VARIABLE: Final = "RAFT_ACTORS_LOCAL_RAY_NICENESS"
"""Set in all processes of a Ray that local_ray.py has started: the value of `NICENESS_VARIABLE` on its only node."""
ANSWERS_KEY: Final = "niceness-of-nodes"
"""The key on Ray's head with the nodes' answers. They stay true, because a node that restarts gets a new id."""


def wanted_niceness() -> str:
    """Returns the value that the user has given `NICENESS_VARIABLE` in this process, or else "0"."""
    return os.environ.get(NICENESS_VARIABLE) or "0"


def with_priority(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns these options of an actor or a task, with the request for `wanted_niceness`.

    A niceness in the given or the inherited runtime environment stays in force.
    """
    runtime_env = options.get("runtime_env") or {}
    variables = runtime_env.get("env_vars") or {}
    inherited_variables = inherited_environment().get("env_vars") or {}
    if NICENESS_VARIABLE in variables or NICENESS_VARIABLE in inherited_variables:
        return dict(options)
    if NICENESS_VARIABLE in os.environ and os.environ.get(LOCAL_RAY_VARIABLE) == wanted_niceness():
        return dict(options)  # the request would change nothing, but would make the worker import Ray twice
    variables = {**variables, NICENESS_VARIABLE: wanted_niceness()}
    return {**options, "runtime_env": {**runtime_env, "env_vars": variables}}


def with_priority_if_needed(options: Mapping[str, Any], node_id: str | None = None) -> dict[str, Any]:
    """Like `with_priority`, but leaves a costly request out if this node has the value. Default: every live node.

    Ray restarts an actor with its first options, also on a node that has joined since. So use this only if the actor
    ends with its node, or if `doctor` reports its niceness. Raises `HeadUnreachable`.
    """
    if _is_request_costly(options) and (answers := _stored_answers()):
        node_ids = _live_node_ids() if node_id is None else [node_id]
        if all(answers.get(each) == wanted_niceness() for each in node_ids):
            return dict(options)
    return with_priority(options)


def _is_request_costly(options: Mapping[str, Any]) -> bool:
    """Whether a worker with these options would have a runtime environment only because of the request."""
    has_environment = options.get("runtime_env") or inherited_environment()
    return not has_environment and with_priority(options) != options


def ask_nodes(node_ids: Sequence[str], timeout_s: float) -> None:
    """Asks these nodes for their `NICENESS_VARIABLE`, unless they have answered before.

    Stores the answers on Ray's head, for all processes, and drops those of other nodes. Raises `HeadUnreachable`.
    """
    if not _is_request_costly({}):  # also, an inherited variable would hide that of the node
        return
    stored = _stored_answers()
    answers = {node_id: stored[node_id] for node_id in node_ids if node_id in stored}
    refs = {node_id: _ask(node_id) for node_id in node_ids if node_id not in stored}
    answers |= {node_id: value for node_id, value in answers_of(refs, timeout_s).items() if value is not None}
    write_to_head(ANSWERS_KEY, json.dumps(answers))


def _ask(node_id: str) -> Any:
    return ask_head(lambda: _variable_here.options(**only_on(node_id)).remote(NICENESS_VARIABLE))


@ray.remote(num_cpus=0, max_retries=0)
def _variable_here(name: str) -> str:
    """Runs on a node, which may lack raft-actors. Ray sends this function by value."""
    return os.environ.get(name, "")


def _stored_answers() -> dict[str, str]:
    """Returns the value of `NICENESS_VARIABLE` by node id; "" for a node without the variable."""
    stored = None if connection() is None else read_from_head(ANSWERS_KEY)
    answers: dict[str, str] = json.loads(stored or "{}")
    return answers


def _live_node_ids() -> list[str]:
    return [row["NodeID"] for row in ask_head(ray.nodes) if row["Alive"]]
