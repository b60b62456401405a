"""Times the *read lease*, during which a durable actor answers a call that changes nothing without asking the store.

This lease is only a deadline in the memory of a process. It is not one of the store's leases, which hold keys and
locks.

A successor can take the *head*, the key that names the one process which may write the state (owner.py), without
reaching the old process. So the old process trusts its memory only for a short lease, and the successor waits longer:

    0 ms     A sends a commit or a comparison, which finds the head unchanged. A's lease counts from here.
    5 ms     B takes the head. The store applies this write after A's request, so B's wait begins later.
    100 ms   A's lease ends. A's next call asks the store, and finds B.
    155 ms   B's wait ends. Only now does B change anything.

Each process measures a duration on its own clock.

A process that takes a head waits the full time, even if the previous holder is known to be dead. Suppose that B dies at
10 ms, and C takes the head from B at 20 ms. A's lease is then still valid, so C has to wait too.

A deletion or a copy of the state waits in the same way, after writing a mark into the head (outside.py). So does a
restore of the whole store (raft_actors/cluster/restore/restorer.py).

Two cases fall outside this argument. A process of release 1.x does not wait, so an actor that it replaces may answer a
stale read. And an actor on a machine whose clocks all stop while it sleeps takes no lease, and asks the store for each
call.
"""

from __future__ import annotations

from raft_actors.addons.durable_actors.layout import ENTITIES
from raft_actors.addons.durable_actors.store import Client, backend_of_client
from raft_actors.common.clock import NO_LEASE, LeaseTiming


def timing_of(store: Client, key: str) -> LeaseTiming:
    """Returns the timing for the state with this key.

    Actors have leases, and entities do not. The holder of a head and the process that replaces that holder must agree
    on the timing, but a deletion knows only the state's key. So the key's prefix decides, and not the class of the
    object."""
    return NO_LEASE if key.startswith(ENTITIES) else backend_of_client(store).lease_timing
