"""Holds what the entities of one host share, and builds each entity's `Dependencies` (start/dependencies.py).

A host with 10,000 activations has one connection to the store, and one pool of threads for loads and commits. An entity
runs the same code as a durable actor, and its `Dependencies` make these differences:

an entity                                  because
takes no lease                             each activation would have to wait for the last (commit/lease.py)
commits together with its neighbours       50 calls of 50 entities should not cost 50 commits (group_commit.py)
has records that expire                    an inactive entity cannot remove them (expiring_calls.py)
belongs to no Ray actor                    any host may take it over, and a deletion or a move is routine
"""

from __future__ import annotations

from functools import partial
from typing import Final

from raft_actors.kv.durable_actors.commit.connection import StoreConnection
from raft_actors.kv.durable_actors.entities.context import EntityContext
from raft_actors.kv.durable_actors.entities.expiring_calls import ExpiringCalls
from raft_actors.kv.durable_actors.entities.group_commit import GroupCommitter
from raft_actors.kv.durable_actors.layout import ActorManifest
from raft_actors.kv.durable_actors.messages.init_messages import prepare_messages
from raft_actors.kv.durable_actors.monitoring.measuring import RUN, ActorMeter, ActorObserver, CallMeasurement
from raft_actors.kv.durable_actors.monitoring.recording import ActorRecording
from raft_actors.kv.durable_actors.process.advice import WARNINGS_MAX, renew_event, warn_of_event
from raft_actors.kv.durable_actors.scheduling.pool import WorkerPool
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.durable_actors.start.crashes import CrashHistory
from raft_actors.kv.durable_actors.start.dependencies import Dependencies
from raft_actors.kv.durable_actors.start.succession import StateSuccession
from raft_actors.kv.durable_actors.store import EncodedCommit
from raft_actors.kv.protocol.results import Committed
from raft_actors.recording.schema import ACTIVATION


class SharedConnection(StoreConnection):
    """The connection of all entities of one host."""

    def __init__(self, settings: DurableSettings) -> None:
        super().__init__(settings)
        self.group_committer: Final = GroupCommitter(self.store)

    def commit(self, commit: EncodedCommit) -> Committed:
        return self.group_committer.commit(commit)


class EntityRecording(ActorRecording):
    """Records an entity. An activation is routine, so it is a row of `calls` instead of two events, and never waits."""

    def _record_start(self) -> None:
        self._waits_left = 0

    def call_began(self, call: CallMeasurement) -> None:
        """An entity has no heartbeats, and so no rows of unfinished calls."""

    def loaded(self, took_s: float, is_first: bool) -> None:
        activation = CallMeasurement(ACTIVATION, ActorMeter())
        activation.outcome, activation.seconds[RUN] = "returned", took_s
        self.call_ended(activation)


class EntitySuccession(StateSuccession):
    """Logs the values of `__init__` that an entity of an earlier deployment ignores. The entities of this deployment
    are left out, or `self.created = time.time()` would be logged although no code has changed."""

    def __init__(self, context: EntityContext, generation: str, logged: dict[str, object]) -> None:
        """`logged`: has the attributes that the host has logged. All its entities share this dict."""
        super().__init__(context)
        self.deployment, self._logged = generation, logged

    def note_ignored(self, manifest: ActorManifest, names: list[str]) -> None:
        for name in names if manifest.deployment != self.deployment else ():
            if len(self._logged) < WARNINGS_MAX and self._logged.setdefault(name, mine := object()) is mine:
                warn_of_event(
                    "an entity of an earlier deployment continues from its saved state, and ignores the new value that "
                    "__init__ gave to %s.%s. If the new value should apply, list the attribute in transient=, or raise "
                    "version= and reset it in a migrate= function",
                    manifest.class_name,
                    name,
                )


class SharedParts:
    """The parts of one host. Thread-safe."""

    def __init__(self, settings: DurableSettings, generation: str) -> None:
        """`generation`: that of the host's plan."""
        self.pool: Final = WorkerPool()
        """The threads for loads and commits. No method runs there, so a commit never queues behind methods."""
        self.observers: Final[list[ActorObserver]] = []
        self._settings, self._generation = settings, generation
        self._ignored: dict[str, object] = {}
        self._connections: list[SharedConnection] = []
        self._warn_of_load = warn_of_event

    def connection(self) -> SharedConnection:
        """Connects at the first use, because a host may start while its store is down. Raises like `kv.connect`."""
        # Several threads may connect at once, or in an outage their timeouts would add up. All use the first result.
        if not self._connections:
            self._connections.append(SharedConnection(self._settings))
        return self._connections[0]

    def dependencies(self, context: EntityContext, class_name: str, entity_id: str, *, is_async: bool) -> Dependencies:
        """Returns what the runtime is handed for one entity."""
        return Dependencies(
            process=context,
            history=CrashHistory(context, class_name, is_async=is_async),
            succession=EntitySuccession(context, self._generation, self._ignored),
            connect=lambda _: self.connection(),
            records=ExpiringCalls,
            pool=self.pool,
            observers=self.observers,
            recording=EntityRecording,
            before_start_commit=prepare_messages,
            on_build_failed=partial(self._note_failed_load, entity_id),
        )

    def _note_failed_load(self, entity_id: str, failure: Exception) -> None:
        """The host's status carries the latest such event to `raft-kv doctor` (reporting.py). Only the first is logged,
        because a broken class fails every call, and each caller gets the error."""
        warn, self._warn_of_load = self._warn_of_load, renew_event
        warn(
            "the entity %r cannot load, so its calls raise: if the class is at fault, deploy one that fits with "
            "kv.entities(..., replace=True). The cause: %s",
            entity_id,
            failure,
        )
