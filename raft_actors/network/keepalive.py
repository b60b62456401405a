"""Has the kernel close the connections that lost machines have left open in one of our actors.

Suppose that a follower's machine loses power. No packet says so, and the gRPC server of a Ray worker does not probe a
connection without a call (Ray 2.61). The leader would keep that machine's sockets, two more for each lost machine.
"""

from __future__ import annotations

import contextlib
import socket
from typing import Final

import psutil

from raft_actors.common.system import set_keepalive_idle

IDLE_S: Final = 360
"""Seconds without traffic after which the kernel probes a connection. Ray's callers ping every five minutes while they
wait for a call. So only a connection without a call is probed, and nothing is lost if a short partition closes that
connection."""
PROBE_EVERY_S: Final = 30
PROBES: Final = 4


def probe_idle_connections() -> None:
    """Turns TCP keepalive on for this process's listening sockets, and for the connections that those have accepted.

    Later connections inherit the setting. Does nothing where the system does not list the process's sockets.
    """
    with contextlib.suppress(psutil.Error, OSError):
        connections = psutil.Process().net_connections("tcp")
        ports = {each.laddr.port for each in connections if each.status == psutil.CONN_LISTEN}
        for each in connections:
            if each.laddr and each.laddr.port in ports:
                with contextlib.suppress(OSError):  # Ray has closed the socket meanwhile
                    _turn_keepalive_on(each.fd)


def _turn_keepalive_on(descriptor: int) -> None:
    borrowed = socket.socket(fileno=descriptor)
    try:
        set_keepalive_idle(borrowed, IDLE_S)
        borrowed.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, PROBE_EVERY_S)
        borrowed.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, PROBES)
        borrowed.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    finally:
        borrowed.detach()
