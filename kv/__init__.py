"""A replicated, durable key-value store on Ray, with locks, queues and watches for tasks and actors.

When a write returns, it is on the disks of a majority of the store's members. If the leader dies during a call, the
client waits for the next leader and retries, and the call takes effect only once.

Example:
    import ray
    from raft_actors import kv

    ray.init()
    store = kv.start("jobs")  # in any other task or actor: kv.connect("jobs")
    store.put("model", "v1")
    with store.lock("weights") as held:
        store.put("model", "v2", fence=held)
    kv.shutdown("jobs")  # the data stays on disk

Begin with `help(kv.start)` and `help(kv.Client)`. The main names, grouped by purpose:

- Run a store: `start`, `connect`, `status`, `membership`, `shutdown`; `Config` and `Limits` are its settings.
- Persist an actor's state: `durable` and `Table`. Its methods can use `once`, `stale`, `exclusive`, `resumable`,
  `atomic` and `enqueue`. Access the state from outside the actor with `list_durable`, `read_durable` and
  `delete_durable`.
- Read and write: `Client`, and `AsyncClient` (`store.aio`) for coroutines.
- Store a class that has moved, or whose pickle loses something: `TypeRule`, `register_types`.
- Change several keys at once: `Transaction`; `version_of` and `value_of` build the conditions of a commit.
- Coordinate, through methods of the client: `Lock`, `Semaphore`, `Election`, `Barrier`, `Lease`, `Counter`,
  `RateLimiter`.
- Distribute work and follow changes: `Queue`, `Claim`, `Watch`.
- Back up and recover: `save_snapshot`, `restore_snapshot`, `plan_recovery`, `recover`, `recover_from_archive`.
- Examine or delete a store's archive, without Ray: `inspect_archive`, `verify_archive`, `delete_archive`.
- Test your own code: the pytest fixtures kv_store and kv_ray_store, and the crash test in `testing`.
- Handle failures: `RaftActorsError` is the base class of every error. An error's `outcome` is "not_done", or "unknown"
  if the call may have taken effect. Its `retryable` says whether the same call may succeed later.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raft_actors._exports import lazy_exports
from raft_actors._version import __version__ as __version__

if __name__ == "kv":
    raise ImportError(
        "Write `from raft_actors import kv`: `import kv` would load the package a second time, with separate classes."
    )

# These names are imported on first use, so that `raft_actors.kv.server.machine` loads without Ray.
if TYPE_CHECKING:
    from raft_actors.client.timeouts import USE_DEFAULT as USE_DEFAULT
    from raft_actors.client.timeouts import UseDefault as UseDefault
    from raft_actors.errors import AlreadyExists as AlreadyExists
    from raft_actors.errors import ArchiveDamaged as ArchiveDamaged
    from raft_actors.errors import ArchiveInUse as ArchiveInUse
    from raft_actors.errors import ArchiveRejected as ArchiveRejected
    from raft_actors.errors import BackupError as BackupError
    from raft_actors.errors import BucketError as BucketError
    from raft_actors.errors import ClientClosed as ClientClosed
    from raft_actors.errors import ConfigError as ConfigError
    from raft_actors.errors import DiskFull as DiskFull
    from raft_actors.errors import FlushFailed as FlushFailed
    from raft_actors.errors import GenerationChanged as GenerationChanged
    from raft_actors.errors import HeadUnreachable as HeadUnreachable
    from raft_actors.errors import IncompatibleVersion as IncompatibleVersion
    from raft_actors.errors import LogFull as LogFull
    from raft_actors.errors import MembershipError as MembershipError
    from raft_actors.errors import NoQuorum as NoQuorum
    from raft_actors.errors import NotFound as NotFound
    from raft_actors.errors import OperationError as OperationError
    from raft_actors.errors import Overloaded as Overloaded
    from raft_actors.errors import PeerFailed as PeerFailed
    from raft_actors.errors import RaftActorsError as RaftActorsError
    from raft_actors.errors import RecoveryRejected as RecoveryRejected
    from raft_actors.errors import RequestRejected as RequestRejected
    from raft_actors.errors import RunError as RunError
    from raft_actors.errors import ServiceUnavailable as ServiceUnavailable
    from raft_actors.errors import StartFailed as StartFailed
    from raft_actors.errors import StartTimeout as StartTimeout
    from raft_actors.errors import StorageError as StorageError
    from raft_actors.errors import Superseded as Superseded
    from raft_actors.errors import Timeout as Timeout
    from raft_actors.errors import UnknownGroup as UnknownGroup
    from raft_actors.errors import UnsupportedEnvironment as UnsupportedEnvironment
    from raft_actors.kv import testing as testing
    from raft_actors.kv.admin import Status as Status
    from raft_actors.kv.admin import membership as membership
    from raft_actors.kv.admin import shutdown as shutdown
    from raft_actors.kv.admin import start as start
    from raft_actors.kv.admin import status as status
    from raft_actors.kv.archives import ArchiveOwner as ArchiveOwner
    from raft_actors.kv.archives import ArchivePoint as ArchivePoint
    from raft_actors.kv.archives import ArchiveReport as ArchiveReport
    from raft_actors.kv.archives import ArchiveSpan as ArchiveSpan
    from raft_actors.kv.archives import delete_archive as delete_archive
    from raft_actors.kv.archives import inspect_archive as inspect_archive
    from raft_actors.kv.archives import verify_archive as verify_archive
    from raft_actors.kv.backup import plan_recovery as plan_recovery
    from raft_actors.kv.backup import recover as recover
    from raft_actors.kv.backup import recover_from_archive as recover_from_archive
    from raft_actors.kv.backup import restore_snapshot as restore_snapshot
    from raft_actors.kv.backup import save_snapshot as save_snapshot
    from raft_actors.kv.client import AsyncClient as AsyncClient
    from raft_actors.kv.client import Client as Client
    from raft_actors.kv.config import Config as Config
    from raft_actors.kv.config import Limits as Limits
    from raft_actors.kv.discovery import connect as connect
    from raft_actors.kv.durable_actors.confirmation import committed as committed
    from raft_actors.kv.durable_actors.decorator import atomic as atomic
    from raft_actors.kv.durable_actors.decorator import durable as durable
    from raft_actors.kv.durable_actors.decorator import enqueue as enqueue
    from raft_actors.kv.durable_actors.decorator import exclusive as exclusive
    from raft_actors.kv.durable_actors.decorator import once as once
    from raft_actors.kv.durable_actors.decorator import resumable as resumable
    from raft_actors.kv.durable_actors.decorator import stale as stale
    from raft_actors.kv.durable_actors.errors import ActorReplaced as ActorReplaced
    from raft_actors.kv.durable_actors.errors import ChangesLost as ChangesLost
    from raft_actors.kv.durable_actors.errors import DurableActorError as DurableActorError
    from raft_actors.kv.durable_actors.errors import Interrupted as Interrupted
    from raft_actors.kv.durable_actors.inspection import delete_durable as delete_durable
    from raft_actors.kv.durable_actors.inspection import read_durable as read_durable
    from raft_actors.kv.durable_actors.listing import DurableState as DurableState
    from raft_actors.kv.durable_actors.listing import list_durable as list_durable
    from raft_actors.kv.durable_actors.table import Table as Table
    from raft_actors.kv.errors import Cancelled as Cancelled
    from raft_actors.kv.errors import ClaimLost as ClaimLost
    from raft_actors.kv.errors import Conflict as Conflict
    from raft_actors.kv.errors import Empty as Empty
    from raft_actors.kv.errors import Full as Full
    from raft_actors.kv.errors import HistoryGone as HistoryGone
    from raft_actors.kv.errors import InvalidArgument as InvalidArgument
    from raft_actors.kv.errors import LeaseEnded as LeaseEnded
    from raft_actors.kv.errors import NotHeld as NotHeld
    from raft_actors.kv.errors import OperationRejected as OperationRejected
    from raft_actors.kv.errors import RateExceeded as RateExceeded
    from raft_actors.kv.errors import SizeLimitExceeded as SizeLimitExceeded
    from raft_actors.kv.errors import StoreFull as StoreFull
    from raft_actors.kv.errors import TypeMismatch as TypeMismatch
    from raft_actors.kv.errors import UseAio as UseAio
    from raft_actors.kv.errors import ValueUnreadable as ValueUnreadable
    from raft_actors.kv.errors import VersionMismatch as VersionMismatch
    from raft_actors.kv.protocol.commands import ConditionKind as ConditionKind
    from raft_actors.kv.protocol.conditions import MISSING as MISSING
    from raft_actors.kv.protocol.conditions import Condition as Condition
    from raft_actors.kv.protocol.conditions import value_of as value_of
    from raft_actors.kv.protocol.conditions import version_of as version_of
    from raft_actors.kv.protocol.encoded import Encoded as Encoded
    from raft_actors.kv.protocol.encoded import ValueKind as ValueKind
    from raft_actors.kv.protocol.encoded import Versioned as Versioned
    from raft_actors.kv.protocol.names import Named as Named
    from raft_actors.kv.protocol.queues import QueueItem as QueueItem
    from raft_actors.kv.protocol.queues import QueueState as QueueState
    from raft_actors.kv.protocol.requests import LeaseToken as LeaseToken
    from raft_actors.kv.protocol.results import Committed as Committed
    from raft_actors.kv.protocol.results import Contender as Contender
    from raft_actors.kv.protocol.results import Holder as Holder
    from raft_actors.kv.protocol.results import Quota as Quota
    from raft_actors.kv.protocol.type_rules import TypeRule as TypeRule
    from raft_actors.kv.protocol.type_rules import register_types as register_types
    from raft_actors.kv.protocol.values import decode as decode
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
else:
    __getattr__, __dir__, __all__ = lazy_exports(globals())
