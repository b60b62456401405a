"""The parts of the store's features that run in the client: one file each for locks, queues, watches and so on.

For example, lock.py waits for a lock. The lock's commands are encoded in kv/protocol/leases.py, and kv/server/leases.py
grants the lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# These names are imported on first use, so that a task that only calls `put` does not load the recipes.
if TYPE_CHECKING:
    from raft_actors.kv.recipes.barrier import AsyncBarrier as AsyncBarrier
    from raft_actors.kv.recipes.barrier import Barrier as Barrier
    from raft_actors.kv.recipes.counter import AsyncCounter as AsyncCounter
    from raft_actors.kv.recipes.counter import Counter as Counter
    from raft_actors.kv.recipes.election import AsyncElection as AsyncElection
    from raft_actors.kv.recipes.election import Election as Election
    from raft_actors.kv.recipes.lock import AsyncLock as AsyncLock
    from raft_actors.kv.recipes.lock import AsyncSemaphore as AsyncSemaphore
    from raft_actors.kv.recipes.lock import Lock as Lock
    from raft_actors.kv.recipes.lock import Semaphore as Semaphore
    from raft_actors.kv.recipes.queue import AsyncQueue as AsyncQueue
    from raft_actors.kv.recipes.queue import Queue as Queue
    from raft_actors.kv.recipes.rate_limiter import AsyncRateLimiter as AsyncRateLimiter
    from raft_actors.kv.recipes.rate_limiter import RateLimiter as RateLimiter
    from raft_actors.kv.recipes.transact import transact_async as transact_async
    from raft_actors.kv.recipes.transact import transact_blocking as transact_blocking
    from raft_actors.kv.recipes.transaction import AsyncTransaction as AsyncTransaction
    from raft_actors.kv.recipes.transaction import Transaction as Transaction
    from raft_actors.kv.recipes.watch import AsyncWatch as AsyncWatch
    from raft_actors.kv.recipes.watch import Watch as Watch
    from raft_actors.kv.recipes.watch import wait_for_value as wait_for_value
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
