"""Keeps the processes that this package starts for itself at the CPU priority of their node.

A Ray worker adds `$RAY_worker_niceness` to its niceness as it starts, by default 15. Beside one busy process, the
worker then gets a thirtieth of a core. Only root can raise a priority again, but any user can ask Ray not to lower it,
by setting the variable in the worker's runtime environment.

The request never depends on the creator's own niceness. For example, the driver of a submitted job has the niceness 0,
and even the variable, although the cluster's workers have neither.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any, Final

from raft_actors.network.actors import inherited_environment

NICENESS_VARIABLE: Final = "RAY_worker_niceness"
LOCAL_RAY_VARIABLE: Final = "RAFT_ACTORS_LOCAL_RAY_NICENESS"
"""Set in all processes of a Ray that local_ray.py has started: the value of `NICENESS_VARIABLE` on its only node."""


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
