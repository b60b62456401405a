"""Makes the store named `far` behave as if it were on another machine. Loaded as `sitecustomize` by each process.

Nodes on one machine share the names of Unix sockets, so a second Ray node is not far. Here a server binds another name
than the one that it hands out, and a connection to it is rejected, as on another machine. Its TCP port still works.
"""

from __future__ import annotations

import socket
import sys
from typing import Any, Final

FAR_SERVER: Final = "raft:far:server:"


def is_far_server() -> bool:
    """Whether this process is a server of the store `far`."""
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return False
    context = ray.get_runtime_context()
    return context.get_actor_id() is not None and (context.get_actor_name() or "").startswith(FAR_SERVER)


def claim_another_node() -> None:
    """Makes this server pickle its address with another node than its callers'. Release 4.0 names no node."""
    if (module := sys.modules.get("raft_actors.sockets.handshakes")) is not None:
        module.ServerAddress.__getnewargs__ = lambda address: ("far", "far", address.local, address.port)


def bind(self: socket.socket, address: Any) -> None:
    """Replaces `socket.socket.bind`."""
    is_moved = isinstance(address, str) and address.startswith("\0") and is_far_server()
    if is_moved:
        claim_another_node()
    super(socket.socket, self).bind(f"{address}-far" if is_moved else address)


if __name__ == "sitecustomize":
    socket.socket.bind = bind  # type: ignore[method-assign,assignment]
