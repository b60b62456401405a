"""Defines `Dependencies`: the components that differ between a durable actor, one with write-behind, and an entity.

The *runtime*, the code that runs one durable object, gets these components as an argument. So the runtime need not know
which kind of object it runs.

For example, a durable actor has its own threads for loads and commits, whereas the entities of one host share theirs.
The runtime just uses `Dependencies.pool`, and imports nothing from entities/.

The defaults are those of a durable actor. wrapping/wrappers.py adds messages and write-behind, and
entities/host/shared_services.py gives an entity what it shares with the other entities of its host.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TypeAlias

from raft_actors.addons.durable_actors.commit.connection import StoreConnection
from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.commit.outgoing import Outgoing
from raft_actors.addons.durable_actors.commit.remembered_calls import RememberedCalls
from raft_actors.addons.durable_actors.layout import ActorManifest
from raft_actors.addons.durable_actors.monitoring.measuring import ActorObserver
from raft_actors.addons.durable_actors.monitoring.recording import ActorRecording
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.scheduling.pool import WorkerPool
from raft_actors.addons.durable_actors.scheduling.waiting import CallWaiter
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.start.crashes import CrashHistory
from raft_actors.addons.durable_actors.start.loading import StoredState
from raft_actors.addons.durable_actors.start.succession import StateSuccession

StartHook: TypeAlias = Callable[[LiveObject, StoredState, Sequence[Outgoing], ActorManifest], ActorManifest]
"""Runs before the commit that ends a start, and may block. messages/init_messages.py uses this hook for the messages
that `__init__` has sent.

The arguments are the new object, the stored state, the outgoing writes of `__init__` (from `kv.send` and `kv.enqueue`),
and the manifest that is about to be committed. The hook returns the manifest to commit, and may add writes to that
commit through `LiveObject.unsent`. After an outage of the store, the hook runs again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Dependencies:
    """The components of one instance that differ between the kinds of durable object."""

    process: Process
    """What the object may ask about its process and its present call."""
    history: CrashHistory
    """What the actor's earlier processes have noted about their crashes."""
    succession: StateSuccession
    """Decides which instance may take the state over."""
    connect: Callable[[DurableSettings], StoreConnection] = StoreConnection
    """Returns the clients and the way to commit. Blocks."""
    records: Callable[..., RememberedCalls] = RememberedCalls
    """Creates the object that keeps the records of past calls, and decides for how long."""
    new_object: Callable[..., LiveObject] = LiveObject
    """Creates the `LiveObject`, which runs the dirty checks and queues the checkpoints. Write-behind has a subclass
    that does so later."""
    uses_bundles: bool = False
    """Whether the attributes are stored in compressed bundles (commit/bundles.py)."""
    pool: WorkerPool | None = None
    """The threads for loads and commits; None: the instance has its own."""
    observers: Sequence[ActorObserver] = ()
    """They receive the object's measurements, as for metrics (monitoring/measuring.py)."""
    recording: type[ActorRecording] = ActorRecording
    """The observer that is added in a recorded run."""
    before_init: Callable[[CallWaiter], Awaitable[None]] | None = None
    """Awaited before each run of `__init__`. An entity waits here for the `__ray_shutdown__` of its last object."""
    before_start_commit: StartHook
    """Adds the messages of `__init__` to the commit that ends a start (see `StartHook`)."""
    on_built: Callable[[LiveObject], None] = lambda _: None
    """Called with each new object, once it has its state."""
    on_build_failed: Callable[[Exception], None] = lambda _: None
    """Called with the error of a build that a call has asked for, unless the store is missing or has another owner. A
    *build* runs `__init__`, and loads the state (starting.py)."""
    before_call: Callable[[], None] = lambda: None
    """Called when a call arrives, before anything else is done for that call."""
