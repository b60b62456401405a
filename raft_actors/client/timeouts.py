"""The one rule for timeouts in the public API (docs/guide/calls.md#timeouts).

A number is seconds, and None means no limit. A parameter whose default comes from the client or the handle has the
default `USE_DEFAULT`. Public calls convert None to `math.inf`, so that the code below them computes with numbers only.

If a call is given no timeout, its default is one of these:

- The client's timeout: 5 s, unless `kv.connect(timeout_s=...)` sets another. This applies to reads, writes,
  transactions, `flush`, `wait_for`, `claim`, and a client's other calls that are not listed below.
- The timeout given to `lock()`, `semaphore()` or `barrier()`. This applies to `acquire`, a barrier's `wait`.
- No limit. This applies to `lock()`, `semaphore()`, `barrier()`; a queue's `join`, and its `put` and `get`, which take
  `timeout=`; a rate limiter's `take`; `map` and `prune` of entities.
- 5 s; on Ray Client, 60 s including a task's start. This applies to `kv.status`; `kv.connect`, which takes
  `connect_timeout_s=`.
- While there is progress. This applies to `kv.start` (`start_timeout_s=`), `kv.shutdown` (`flush_timeout_s=`), backups,
  waiting for a new member.
- The number in the signature. This applies to other membership changes, `@kv.durable`, `wait_until_delivered`.

If your function passes its own `timeout_s` on, give that parameter the default `kv.USE_DEFAULT`, because `None` would
remove the limit. The Serve adapter rejects `None`.

- **With a timeout of 0, a wait tries once.** That applies to a wait for a lock, a barrier, a job, a token or a value.
  Reads and writes raise `ConfigError` for 0. Reads, writes and waits all raise it for a finite timeout above a day.
- **A wait can exceed its timeout in an outage.** `timeout_s` limits the wait for the lock or the job, but the store
  still has the client's timeout to answer each request, or 5 s if that is `None`.
- **A grant just before the deadline is not lost.** A caller whose time is up still succeeds if the store answers that
  it has already granted the lock or opened the barrier.
- **A waiting Ray task gives its CPU back**, as in `ray.get`, so other tasks can run meanwhile. Plain reads and writes
  keep the CPU, as do waits in actors, other threads or coroutines. A waiting task also keeps it while no server runs,
  or beyond 1,024 waiting tasks per server.
- **Give a future's `result` a timeout too.** If the client's background thread stalls, blocking and async calls raise
  `Timeout` about 5 s late, but `future.result()` waits until the stall ends.

A member with a large state may need minutes to load it. Unless you set a timeout, these calls and their `raft-kv`
commands give up only after a time without progress:

- `kv.start`, also at the end of a restore or a recovery: 60 s.
- `kv.shutdown`, for the last snapshot and for the upload: 30 s; your own state machine's snapshot shows no progress,
  and gets 600 s.
- `kv.admin.save_snapshot`: 600 s.
- `add`, `replace`, `rebalance` and `wait_for_all` of `kv.membership`: 300 s.

*Progress* means that a start reaches a new phase, or that a step gets further than it has been during this call. If a
member crashes after loading 900 MB, there is no progress until it has loaded more than that.
"""

from __future__ import annotations

import enum
import math
from typing import Final

CENTURY_S: Final = 100 * 365 * 86_400.0


class UseDefault(enum.Enum):
    """The type of `USE_DEFAULT`, for annotating a function that passes its `timeout_s` on."""

    USE_DEFAULT = "USE_DEFAULT"

    def __repr__(self) -> str:
        return "USE_DEFAULT"


USE_DEFAULT: Final = UseDefault.USE_DEFAULT
"""The value of an omitted `timeout_s`: the call uses the timeout of its client, or of its lock, semaphore or barrier.
`timeout_s=None` is different: it means no limit."""


def limit_s(timeout_s: float | None) -> float:
    """Returns the timeout as a number of seconds: `math.inf` for None."""
    return math.inf if timeout_s is None else timeout_s


def limit_or_default_s(timeout_s: float | UseDefault | None, default_s: float) -> float:
    """Like `limit_s`, for a parameter that may be `USE_DEFAULT`."""
    return default_s if isinstance(timeout_s, UseDefault) else limit_s(timeout_s)


def finite_s(seconds: float) -> float:
    """Returns a century instead of `math.inf`, which neither `int` nor the waits in `threading` accept."""
    return min(seconds, CENTURY_S)
