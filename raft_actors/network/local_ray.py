"""Starts a temporary single-node Ray cluster for the demo and for tests, with timeouts that suit a busy machine."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from typing import Any, Final

import ray

from raft_actors.network import local_ray_internals
from raft_actors.network.priority import LOCAL_RAY_VARIABLE, NICENESS_VARIABLE, wanted_niceness

PROCESS_START_S: Final = 300
"""Seconds that Ray's head and each of the node's agents may take to start."""


@contextmanager
def local_ray(**options: Any) -> Iterator[None]:
    """Connects this process to a new Ray for the block, even if `$RAY_ADDRESS` is set. `options` go to `ray.init`.

    All workers keep their normal CPU priority. A variable that the user has set keeps its value.
    """
    with ExitStack() as stack:
        stack.enter_context(_defaults({NICENESS_VARIABLE: wanted_niceness(), LOCAL_RAY_VARIABLE: wanted_niceness()}))
        stack.callback(ray.shutdown)
        with local_ray_internals.outside_the_job(), long_start_timeouts():
            ray.init(address="local", include_dashboard=False, **options)
        yield


@contextmanager
def long_start_timeouts() -> Iterator[None]:
    """Wraps the start of a Ray node without a dashboard. By default, the node exits if an agent needs over 15 s."""
    timeouts = {
        "RAY_gcs_server_port_wait_time_s": str(PROCESS_START_S),
        "RAY_agent_register_timeout_ms": str(PROCESS_START_S * 1000),
    }
    with _defaults(timeouts), local_ray_internals.preassigned_agent_ports():
        yield


@contextmanager
def _defaults(variables: Mapping[str, str]) -> Iterator[None]:
    with ExitStack() as stack:
        for name in variables.keys() - os.environ.keys():
            os.environ[name] = variables[name]
            stack.callback(os.environ.pop, name, None)
        yield
