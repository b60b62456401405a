"""The Ray actor of a *relay*, which forwards the calls of one node's clients to remote servers, many in one Ray call.

The group's supervising actor creates it when busy clients ask for it (cluster/keeper/relays.py). It runs one
`Forwarder` per server, and exits when it has been idle.
"""

from __future__ import annotations

import asyncio
from typing import Any, Final

import ray
from ray.exceptions import RayError

from raft_actors.common.process import switch_threads_often
from raft_actors.network.actors import call_with_bytes
from raft_actors.network.logs import set_up_logging
from raft_actors.relay.bundles import relay_address
from raft_actors.relay.forwarder import REPLY_S_MAX, Forwarder

POLL_S: Final = 1.0
"""Seconds between two checks of whether any forwarder is left."""


class Relay:
    """The relay of one group on one node. All methods are coroutines on one loop."""

    def __init__(self, group: str, idle_s: float) -> None:
        """`idle_s`: the relay exits when no client has sent anything for so many seconds."""
        switch_threads_often()
        set_up_logging()
        self._group = group
        self._idle_s = idle_s
        self._addresses: set[str] = set()
        """The socket addresses of the servers that have a forwarder."""

    def __repr__(self) -> str:
        return f"Relay({self._group})"

    async def run(self) -> None:
        """Exits the actor once it has no forwarder. Waits `idle_s` first, because a `serve` call may be on its way."""
        await asyncio.sleep(self._idle_s)
        while self._addresses:
            await asyncio.sleep(POLL_S)
        ray.actor.exit_actor()

    async def serve(self, server: Any) -> None:
        """Forwards calls to this server until it is idle or fails. Returns at once if it already has a forwarder."""
        try:
            address = await asyncio.wait_for(server.client_address.remote(), REPLY_S_MAX)
        except RayError, TimeoutError:  # its clients ask again
            return
        if not address or address in self._addresses:
            return
        self._addresses.add(address)
        try:
            forwarder = Forwarder(lambda bundle: asyncio.wrap_future(call_with_bytes(server, "relayed", bundle)))
            await forwarder.serve(relay_address(address), self._idle_s)
        finally:
            self._addresses.remove(address)
