"""What locks, queues, counters and the like have in common: each is a handle on something in a store."""

from __future__ import annotations

from typing import ClassVar, Protocol

from raft_actors.kv.calls import Calls, ThreadWaiter, Waiter
from raft_actors.kv.recipes.lease import Leases


class Store(Protocol):
    """A `Client` or an `AsyncClient`, as its handles use it. It can be pickled."""

    _calls: Calls
    _leases: Leases


class Handle:
    """Can be pickled and sent to another process. The copy has the same settings, and holds nothing."""

    _waiter_class: ClassVar[type[Waiter]] = ThreadWaiter

    def __init__(self, store: Store) -> None:
        self._store = store
        self._calls = store._calls
        self._leases = store._leases
        self._requests = store._calls.requests
        self._waiter = self._waiter_class(store._calls)
