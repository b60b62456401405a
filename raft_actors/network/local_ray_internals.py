"""The private names of Ray that the demo, the bench and tests need to start a local Ray and keep it quiet.

ray_internals.py explains a `PrivateAPI`.
"""

from __future__ import annotations

import os
import random
import socket
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, Final

from raft_actors.common.signatures import signature_of
from raft_actors.network import ray_internals
from raft_actors.network.ray_internals import PrivateAPI


@contextmanager
def outside_the_job() -> Iterator[None]:
    """Wraps the start of a new local Ray. In a submitted job, Ray 2.61 would give it the job's runtime environment,
    whose files are on another cluster, and could then run no task."""
    job = os.environ.pop("RAY_JOB_CONFIG_JSON_ENV_VAR", None)
    try:
        yield
    finally:
        if job is not None:
            os.environ["RAY_JOB_CONFIG_JSON_ENV_VAR"] = job


AGENT_PORTS: Final = PrivateAPI(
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
        given = signature_of(start_raylet).bind(*arguments, **options).arguments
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


REPORT_FILTER: Final = PrivateAPI(
    "ray._private.worker:print_to_stdstream", loss="Ray reports each process that the demo kills on purpose"
)


@contextmanager
def reports_hidden(is_hidden: Callable[[str], bool]) -> Iterator[None]:
    """Within the block, this driver does not print those of Ray's reports for whose text `is_hidden` is true. Ray has
    no option for this: it reports each dead worker, whatever `log_to_driver` says."""
    if REPORT_FILTER.find() is None:
        yield
        return
    worker = ray_internals.load_place("ray._private.worker")
    print_report = worker.print_to_stdstream

    def print_unless_hidden(report: Mapping[str, Any], *args: Any, **options: Any) -> None:
        if not is_hidden(" ".join(report["lines"])):
            print_report(report, *args, **options)

    worker.print_to_stdstream = print_unless_hidden
    try:
        yield
    finally:
        worker.print_to_stdstream = print_report
