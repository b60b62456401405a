"""Lets a benchmark fill a store with copies of durable states, in this tree and in a base commit."""

from __future__ import annotations

from raft_actors import kv


def unreserved(store: kv.Client) -> kv.Client:
    """Returns a client that may write under `.durable/`. Before release 2.3, any client may."""
    return store._unreserved() if hasattr(store, "_unreserved") else store
