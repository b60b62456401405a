"""What runs in the caller only: one file for each thing that a user looks for.

A lock is waited for in lock.py. Its commands are encoded in kv/protocol/leases.py, and kv/server/leases.py grants it.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from raft_actors.kv.recipes.barrier import AsyncBarrier, Barrier
    from raft_actors.kv.recipes.counter import AsyncCounter, Counter
    from raft_actors.kv.recipes.election import AsyncElection, Election
    from raft_actors.kv.recipes.lock import AsyncLock, AsyncSemaphore, Lock, Semaphore
    from raft_actors.kv.recipes.queue import AsyncQueue, Queue
    from raft_actors.kv.recipes.rate_limiter import AsyncRateLimiter, RateLimiter
    from raft_actors.kv.recipes.transact import transact_async, transact_blocking
    from raft_actors.kv.recipes.transaction import AsyncTransaction, Transaction
    from raft_actors.kv.recipes.watch import AsyncWatch, Watch, wait_for_value

__all__ = [
    "AsyncBarrier",
    "AsyncCounter",
    "AsyncElection",
    "AsyncLock",
    "AsyncQueue",
    "AsyncRateLimiter",
    "AsyncSemaphore",
    "AsyncTransaction",
    "AsyncWatch",
    "Barrier",
    "Counter",
    "Election",
    "Lock",
    "Queue",
    "RateLimiter",
    "Semaphore",
    "Transaction",
    "Watch",
    "transact_async",
    "transact_blocking",
    "wait_for_value",
]

_MODULES: Final = {
    "AsyncBarrier": "raft_actors.kv.recipes.barrier",
    "AsyncCounter": "raft_actors.kv.recipes.counter",
    "AsyncElection": "raft_actors.kv.recipes.election",
    "AsyncLock": "raft_actors.kv.recipes.lock",
    "AsyncQueue": "raft_actors.kv.recipes.queue",
    "AsyncRateLimiter": "raft_actors.kv.recipes.rate_limiter",
    "AsyncSemaphore": "raft_actors.kv.recipes.lock",
    "AsyncTransaction": "raft_actors.kv.recipes.transaction",
    "AsyncWatch": "raft_actors.kv.recipes.watch",
    "Barrier": "raft_actors.kv.recipes.barrier",
    "Counter": "raft_actors.kv.recipes.counter",
    "Election": "raft_actors.kv.recipes.election",
    "Lock": "raft_actors.kv.recipes.lock",
    "Queue": "raft_actors.kv.recipes.queue",
    "RateLimiter": "raft_actors.kv.recipes.rate_limiter",
    "Semaphore": "raft_actors.kv.recipes.lock",
    "Transaction": "raft_actors.kv.recipes.transaction",
    "Watch": "raft_actors.kv.recipes.watch",
    "transact_blocking": "raft_actors.kv.recipes.transact",
    "transact_async": "raft_actors.kv.recipes.transact",
    "wait_for_value": "raft_actors.kv.recipes.watch",
}


# The client's recipes are imported on first use, so that a task that only puts does not pay for them.
def __getattr__(name: str) -> object:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    globals()[name] = found = getattr(importlib.import_module(_MODULES[name]), name)
    return found
