"""The parts of the store's features that run in the client: one file each for locks, queues, watches and so on.

For example, lock.py waits for a lock. The lock's commands are encoded in kv/protocol/leases.py, and kv/server/leases.py
grants the lock.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports

# These modules are imported on first use, so that a task that only calls `put` does not load the recipes.
if TYPE_CHECKING:
    from raft_actors.kv.recipes import barrier as barrier
    from raft_actors.kv.recipes import counter as counter
    from raft_actors.kv.recipes import election as election
    from raft_actors.kv.recipes import lock as lock
    from raft_actors.kv.recipes import queue as queue
    from raft_actors.kv.recipes import rate_limiter as rate_limiter
    from raft_actors.kv.recipes import transact as transact
    from raft_actors.kv.recipes import transaction as transaction
    from raft_actors.kv.recipes import watch as watch
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
