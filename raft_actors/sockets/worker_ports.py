"""Takes a TCP port from Ray's range of worker ports, which a cluster's firewall leaves open, without harming a worker.

The raylet hands the range out in random order, and skips a port that it cannot bind. But a worker binds its port a
moment after it has got it, and aborts if the port is taken by then. So a server takes its port in two steps:

1. It *reserves* the port: it binds with `SO_REUSEADDR`, and does not listen. The raylet binds without that option, and
   so skips the port from now on. A worker binds with it, and so can still use a port that it has already got.
2. It listens once every worker that was starting has bound its port. If one has bound this port, listening fails, and
   the server reserves another.

Drivers get their ports in the same way, but cannot be told from other processes. They have `DRIVER_S` to bind.
"""

from __future__ import annotations

import contextlib
import errno
import random
import socket
import time
from collections.abc import Sequence
from itertools import islice
from typing import Final

import psutil

from raft_actors.common.process import keep_from_forks
from raft_actors.common.system import CAN_RESERVE_PORTS

SPARE_PORTS: Final = 32
"""A server takes a port of the range only if so many others are free, because a worker without a port cannot start."""
DRIVER_S: Final = 1.0
WORKER_S_MAX: Final = 60.0
"""The raylet kills a worker that has not reported its port so many seconds after its start."""
POLL_S: Final = 0.25
_AGENT_NAMES: Final = ("ray::DashboardAgent", "dashboard/agent.py")
"""The title and the script of a child of the raylet that is no worker, and never listens without `ray[default]`."""


def listen_at_worker_port(host: str, backlog: int) -> socket.socket:
    """Returns a listening socket, after about a second if the node has a range. Raises `OSError`.

    The kernel chooses the port if the node has no range, or too few of its ports are free.
    """
    raylet, ports = _find_raylet()
    while True:
        listener = reserve(host, _choose(host, ports))
        try:
            if raylet is not None and ports:
                _await_starting_workers(raylet)
            listener.listen(backlog)
        except OSError as failure:
            listener.close()
            if failure.errno != errno.EADDRINUSE:
                raise
        else:
            return listener


def reserve(host: str, number: int) -> socket.socket:
    """Returns a socket that is bound to this port, and does not listen. Raises `OSError`."""
    reserved = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    keep_from_forks(reserved)
    try:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind((host, number))
    except OSError:
        reserved.close()
        raise
    return reserved


def worker_ports(command: Sequence[str]) -> Sequence[int] | None:
    """Returns the worker ports in a raylet's command line, which may be none. None: it is another program's."""
    options = {name: value for name, _, value in (word.partition("=") for word in command)}
    if "--raylet_socket_name" not in options:
        return None
    if listed := options.get("--worker_port_list"):
        return [int(number) for number in listed.split(",")]
    first, last = (int(options.get(f"--{bound}_worker_port", 0)) for bound in ("min", "max"))
    return range(first, (last or 65535) + 1) if first else ()


def _find_raylet() -> tuple[psutil.Process | None, Sequence[int]]:
    """Returns the raylet that has started this process, and its worker ports. Ray has no API for these."""
    if CAN_RESERVE_PORTS:
        with contextlib.suppress(psutil.Error, ValueError):
            for parent in psutil.Process().parents():
                if (ports := worker_ports(parent.cmdline())) is not None:
                    return parent, ports
    return None, ()


def _choose(host: str, ports: Sequence[int]) -> int:
    """Returns a free port of the range; 0 if the range has none to spare."""
    free = (number for number in random.Random().sample(ports, len(ports)) if _is_free(host, number))
    return next(islice(free, SPARE_PORTS, None), 0)


def _is_free(host: str, number: int) -> bool:
    try:
        reserve(host, number).close()
    except OSError as failure:
        if failure.errno != errno.EADDRINUSE:
            raise
        return False
    return True


def _await_starting_workers(raylet: psutil.Process) -> None:
    """Returns once each present child of the raylet listens at a port, has ended, or is too old to be starting."""
    starting: list[psutil.Process] = []
    with contextlib.suppress(psutil.Error):  # this process ends with its raylet
        starting = raylet.children()
    time.sleep(DRIVER_S)
    for _ in range(round(WORKER_S_MAX / POLL_S)):
        listening = {each.pid for each in psutil.net_connections("tcp") if each.status == psutil.CONN_LISTEN}
        if not (starting := [child for child in starting if _is_starting(child, listening)]):
            return
        time.sleep(POLL_S)


def _is_starting(child: psutil.Process, listening: set[int | None]) -> bool:
    try:
        if child.pid in listening or child.status() == psutil.STATUS_ZOMBIE:
            return False
        if any(word.endswith(_AGENT_NAMES) for word in child.cmdline()):
            return False
        # Under `uv run`, the worker is a child of the raylet's child.
        is_wrapper = any(each.pid in listening for each in child.children(recursive=True))
        return not is_wrapper and time.time() - child.create_time() < WORKER_S_MAX
    except psutil.Error:
        return False
