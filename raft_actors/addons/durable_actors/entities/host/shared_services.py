"""Holds what the entities of one host share, and builds each entity's `Dependencies` (start/dependencies.py).

A host is a Ray actor that holds many entities. Even with 10,000 entities in memory, it has one connection to the store,
and one pool of threads for loads and commits.

An entity runs the same code as an ordinary durable actor, with these differences:

- An entity takes no lease for its reads. Otherwise each load of the entity would have to wait until the lease of the
  previous load had expired (commit/lease.py).
- An entity commits together with the host's other entities, so that 50 calls of 50 entities do not cost 50 store
  commits (group_commit.py). It also reads its state together with them (group_read.py), and takes its head key only
  with its first commit.
- The records of an entity's calls expire, because an entity that is not in memory cannot remove them
  (expiring_calls.py). The host deletes most results sooner (answered_results.py).
- An entity's attributes are stored in compressed bundles, so that more entities fit into a store (commit/bundles.py).
- An entity's state belongs to no particular Ray actor. Any host may take the state over, and the previous host is not
  barred from loading it again (entity_succession.py).
- In a recorded run, loading an entity counts as a call, and not as an actor's start (entity_recording.py).

`SharedServices` also warns of an entity that cannot load (`_note_failed_load`).
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from raft_actors.addons.durable_actors.commit.connection import StoreConnection
from raft_actors.addons.durable_actors.entities.host.answered_results import AnsweredResults
from raft_actors.addons.durable_actors.entities.host.context import EntityContext
from raft_actors.addons.durable_actors.entities.host.entity_recording import EntityRecording
from raft_actors.addons.durable_actors.entities.host.expiring_calls import ExpiringCalls
from raft_actors.addons.durable_actors.entities.host.group_commit import GroupCommitter
from raft_actors.addons.durable_actors.entities.host.group_read import GroupReader
from raft_actors.addons.durable_actors.errors import KeyChanged, StateRejected
from raft_actors.addons.durable_actors.layout import ActorKeys
from raft_actors.addons.durable_actors.monitoring.measuring import ActorObserver
from raft_actors.addons.durable_actors.process.advice import renew_event, warn_of_event
from raft_actors.addons.durable_actors.scheduling.pool import WorkerPool
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.start.crashes import CrashHistory
from raft_actors.addons.durable_actors.start.dependencies import Dependencies, StartHook
from raft_actors.addons.durable_actors.start.starting import Construction
from raft_actors.addons.durable_actors.start.succession import StateSuccession
from raft_actors.addons.durable_actors.store import Encoded, Versioned, time_of_day_ms
from raft_actors.kv.errors import Interrupted, StoreFull


class SharedConnection(StoreConnection):
    """The connection of all entities of one host. It joins their commits, and the reads of their states."""

    def __init__(self, settings: DurableSettings, pool: WorkerPool, results: AnsweredResults) -> None:
        super().__init__(settings)
        self.group = GroupCommitter(self.store, pool)
        self._reader = GroupReader(self.store)
        self._results = results

    def read_at_once(self, keys: ActorKeys) -> dict[str, Versioned[Encoded]] | None:
        """For a load: returns the entity's keys from one query, which other loads share. None: the state is too large
        for one query."""
        return self._reader.read(keys)

    def making_space[T](self, commit: Callable[[], T]) -> T:
        """Calls `commit`. If the store is full, deletes the oldest results of answered calls, and tries again."""
        return self._results.making_space(commit)


class SharedServices:
    """The connection, the threads and the observers (such as metrics) that one host's entities share. Thread-safe."""

    def __init__(self, settings: DurableSettings, deployment: str, clock: Callable[[], float]) -> None:
        """`deployment`: that of the host's plan. `clock`: a monotonic clock, in seconds."""
        self.pool: Final = WorkerPool()
        """The threads for loads and commits. No method runs there, so a commit never queues behind methods."""
        self.method_pool: Final = WorkerPool()
        """The threads for the methods of a sync class, and for a sync `__ray_shutdown__`."""
        self.results: Final = AnsweredResults(lambda: self.connection().store, self.pool, clock)
        """Deletes the stored results of calls that have been answered."""
        self.observers: Final[list[ActorObserver]] = []
        self.settings: Final = settings
        self.deployment: Final = deployment
        self.logged_attributes: Final[dict[str, object]] = {}
        """The attributes that `EntitySuccession.note_ignored` has logged in this host. Only the keys matter."""
        self._connections: list[SharedConnection] = []
        self._warn_of_load = warn_of_event
        """Logs the first failed load. After that, `renew_event` only updates the warning's time and text."""

    def connection(self) -> SharedConnection:
        """Connects at the first use, because a host may start while its store is down. Raises like `kv.connect`."""
        # There is no lock here. In an outage, threads that connected one after another would each wait for a whole
        # timeout in turn. So several threads may connect at once, and all use the connection that was appended first.
        if not self._connections:
            self._connections.append(SharedConnection(self.settings, self.pool, self.results))
        return self._connections[0]

    def time_of_day_s(self) -> float:
        """The clock by which the records of calls expire."""
        return time_of_day_ms(self.connection().store) / 1000

    def dependencies(
        self,
        context: EntityContext,
        succession: StateSuccession,
        start_hook: StartHook,
        construction: Construction,
        entity_id: str,
    ) -> Dependencies:
        """Returns the components with which the code of a durable actor runs one entity.

        `context`: what the entity knows of its process.
        `succession`: decides whether this activation may take or create the state.
        `start_hook`: runs before the commit that ends a load, for the messages that `__init__` has sent.
        `construction`: describes the class whose object is built."""
        return Dependencies(
            process=context,
            history=CrashHistory(context, construction.cls.__name__, is_async=construction.is_async),
            succession=succession,
            connect=lambda _: self.connection(),
            records=partial(ExpiringCalls, self.time_of_day_s),
            uses_bundles=True,
            pool=self.pool,
            observers=self.observers,
            recording=EntityRecording,
            before_start_commit=start_hook,
            on_build_failed=partial(self._note_failed_load, context, entity_id),
        )

    def _note_failed_load(self, context: EntityContext, entity_id: str, failure: Exception) -> None:
        """Reports that an entity cannot load. The host's status carries the latest such event to `raft-kv doctor`
        (reporting.py)."""
        # A load also fails if the activation has to end (`context.cause`), or if the message that it serves was removed
        # (`KeyChanged`). But a `StateRejected`, as for a state that is newer than the class, is always reported.
        was_interrupted = context.cause is not None or isinstance(failure, Interrupted | KeyChanged)
        if was_interrupted and not isinstance(failure, StateRejected):
            return  # the class is not at fault
        # Only the first event is logged, because a broken class fails every call, and each caller gets the error.
        warn = self._warn_of_load
        self._warn_of_load = renew_event
        if isinstance(failure, StoreFull):
            warn("the entity %r cannot load, because the store is full: %s", entity_id, failure)
            return
        warn(
            "the entity %r cannot load, so its calls raise: if the class is at fault, deploy one that fits with "
            "kv.entities(..., replace=True). The cause: %s",
            entity_id,
            failure,
        )
