"""The client of a group: sessions, retries, batching, and the sender thread that the clients of a process share.

This package treats commands as opaque bytes. kv/client.py and other callers give them their meaning.

The modules limits, operation, route, pending_operations, outcomes, direct, leader_search, diagnosis and batcher are
deterministic: they get the time (`now_ms`) and a random generator as arguments. The modules sender, futures, stalls and
shared_client add the threads. Calls reach the servers' Ray actors through ray_servers.

The safety argument is in docs/internals/safety.md#the-client.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# This name is imported on first use, so that a client of a group without faults does not load the fault model.
if TYPE_CHECKING:
    from raft_actors.faults.model.wire import subscribe as subscribe
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
