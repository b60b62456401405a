"""`crash`: simulates the death of a holder, which stops renewing without telling the store."""

from __future__ import annotations

from typing import Any

from raft_actors.kv.client import AsyncClient, Client
from raft_actors.kv.errors import InvalidArgument
from raft_actors.kv.protocol.requests import LeaseToken
from raft_actors.kv.recipes.lease import BaseLease


def crash(holder: LeaseToken | Client | AsyncClient) -> None:
    """Simulates the death of a holder's process: nothing is released, and nothing is renewed any more.

    The store keeps what the holder had until `ttl_s` plus 3 % have passed. Code that continues to use the holder gets
    the error of a lost lease, or `ClientClosed`.

    Args:
        holder: A lease, a permit or a claim. Or a client, to crash everything that it holds and waits for.

    Raises:
        InvalidArgument: `holder` is none of these.
    """
    given: Any = holder
    if isinstance(given, Client | AsyncClient):
        given._calls.close()  # first, so that no release is sent
        given._leases.end_all()
        given._calls.submitted.take_failure()  # a dead process neither waits for its writes nor reports them
    elif isinstance(given, BaseLease):
        given._held.cut_off()
    else:
        raise InvalidArgument(
            f"crash cannot simulate a crash of {given!r:.80}, which holds nothing in a store: pass a lease, a permit, "
            "a claim or a client"
        )
