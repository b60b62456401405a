"""The classes of the handles and results that a store's calls return. You need them for annotations and `isinstance`.

- Handles: `Lock`, `Semaphore`, `Permit`, `Election`, `Barrier`, `Lease`, `Counter`, `RateLimiter`, `Queue`, `Claim`,
  `Watch` and `Transaction`. Each has a twin for coroutines, such as `AsyncLock`.
- `Span`, from `store.span`.
- Results: `Versioned`, `Committed`, `Change`, `QueueState`, `Status` and others.

Example:
    from raft_actors import kv

    def work(jobs: kv.types.Queue) -> None:
        with jobs.claim() as claim:
            print(claim.value)
"""

from __future__ import annotations

TYPE_CHECKING = False  # not imported, because `typing` needs the standard library's `types`: see below

# These names are imported on first use, so that an annotation loads only the class that it names.
if TYPE_CHECKING:
    from raft_actors.addons.durable_actors.admin.listing import DurableState as DurableState
    from raft_actors.addons.durable_actors.entities.caller.handles import AsyncEntities as AsyncEntities
    from raft_actors.addons.durable_actors.entities.caller.handles import Entities as Entities
    from raft_actors.addons.durable_actors.entities.caller.handles import Entity as Entity
    from raft_actors.addons.durable_actors.entities.caller.handles import EntityMethod as EntityMethod
    from raft_actors.client.spans import Span as Span
    from raft_actors.client.timeouts import UseDefault as UseDefault
    from raft_actors.kv.lifecycle import Status as Status
    from raft_actors.kv.protocol.commands import ConditionKind as ConditionKind
    from raft_actors.kv.protocol.conditions import Condition as Condition
    from raft_actors.kv.protocol.encoded import Encoded as Encoded
    from raft_actors.kv.protocol.encoded import ValueKind as ValueKind
    from raft_actors.kv.protocol.encoded import Versioned as Versioned
    from raft_actors.kv.protocol.names import Named as Named
    from raft_actors.kv.protocol.queues import QueueItem as QueueItem
    from raft_actors.kv.protocol.queues import QueueState as QueueState
    from raft_actors.kv.protocol.requests import Fence as Fence
    from raft_actors.kv.protocol.requests import LeaseToken as LeaseToken
    from raft_actors.kv.protocol.results import Committed as Committed
    from raft_actors.kv.protocol.results import Contender as Contender
    from raft_actors.kv.protocol.results import Holder as Holder
    from raft_actors.kv.protocol.results import Quota as Quota
    from raft_actors.kv.recipes.barrier import AsyncBarrier as AsyncBarrier
    from raft_actors.kv.recipes.barrier import Barrier as Barrier
    from raft_actors.kv.recipes.barrier import BarrierResult as BarrierResult
    from raft_actors.kv.recipes.claim import AsyncBatchClaim as AsyncBatchClaim
    from raft_actors.kv.recipes.claim import AsyncClaim as AsyncClaim
    from raft_actors.kv.recipes.claim import BatchClaim as BatchClaim
    from raft_actors.kv.recipes.claim import Claim as Claim
    from raft_actors.kv.recipes.counter import AsyncCounter as AsyncCounter
    from raft_actors.kv.recipes.counter import Counter as Counter
    from raft_actors.kv.recipes.election import AsyncElection as AsyncElection
    from raft_actors.kv.recipes.election import Election as Election
    from raft_actors.kv.recipes.election import Leader as Leader
    from raft_actors.kv.recipes.lease import AsyncLease as AsyncLease
    from raft_actors.kv.recipes.lease import Lease as Lease
    from raft_actors.kv.recipes.lock import AsyncLock as AsyncLock
    from raft_actors.kv.recipes.lock import AsyncPermit as AsyncPermit
    from raft_actors.kv.recipes.lock import AsyncSemaphore as AsyncSemaphore
    from raft_actors.kv.recipes.lock import Lock as Lock
    from raft_actors.kv.recipes.lock import Permit as Permit
    from raft_actors.kv.recipes.lock import Semaphore as Semaphore
    from raft_actors.kv.recipes.queue import AsyncQueue as AsyncQueue
    from raft_actors.kv.recipes.queue import DeadLetter as DeadLetter
    from raft_actors.kv.recipes.queue import Queue as Queue
    from raft_actors.kv.recipes.rate_limiter import AsyncRateLimiter as AsyncRateLimiter
    from raft_actors.kv.recipes.rate_limiter import RateLimiter as RateLimiter
    from raft_actors.kv.recipes.transaction import AsyncTransaction as AsyncTransaction
    from raft_actors.kv.recipes.transaction import Transaction as Transaction
    from raft_actors.kv.recipes.watch import AsyncWatch as AsyncWatch
    from raft_actors.kv.recipes.watch import Change as Change
    from raft_actors.kv.recipes.watch import Watch as Watch
elif __name__ == "types":
    # The folder kv/ is on `sys.path`, as after `cd kv`, where this file would hide the standard library's module.
    import os
    import sys

    del sys.modules["types"]
    sys.path.insert(0, os.path.dirname(os.__file__))
    import types  # noqa: F401

    del sys.path[0]
else:
    from raft_actors._exports import lazy_exports

    __getattr__, __dir__, __all__ = lazy_exports(globals())
