"""Holds what the entities of one host share, and builds each entity's `Dependencies` (start/dependencies.py).

A host is a Ray actor that holds many entities. Even with 10,000 entities in memory, it has one connection to the store,
and one pool of threads for loads and commits.

An entity runs the same code as an ordinary durable actor, with these differences:

- An entity takes no lease for its reads. Otherwise each load of the entity would have to wait until the lease of the
  previous load had expired (commit/lease.py).
- An entity commits together with the host's other entities, so that 50 calls of 50 entities do not cost 50 store
  commits (group_commit.py).
- The records of an entity's calls expire, because an entity that is not in memory cannot remove them
  (expiring_calls.py).
- An entity's state belongs to no particular Ray actor. Any host may take the state over, and the previous host is not
  barred from loading it again (`StateSuccession`).
- In a recorded run, loading an entity counts as a call, and not as an actor's start (`EntityRecording`).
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
    """The connection of all entities of one host. It sends their commits through one `GroupCommitter`."""

    def __init__(self, settings: DurableSettings) -> None:
        super().__init__(settings)
        self.group_committer: Final = GroupCommitter(self.store)

    def commit(self, commit: EncodedCommit) -> Committed:
        return self.group_committer.commit(commit)


class EntityRecording(ActorRecording):
    """Writes an entity's rows of a recorded run.

    An ordinary durable actor records its start and its load as two events, and briefly waits for the recorder to get
    them. An entity is loaded (activated) far more often. So each load is only one row in the table `calls`."""

    def _record_start(self) -> None:
        """Records no start event and begins no heartbeats. With no waits left, the entity never waits for the
        recorder."""
        self._waits_left = 0

    def call_began(self, call: CallMeasurement) -> None:
        """Does nothing. An ordinary durable actor reports its unfinished calls with its heartbeats to the recorder, and
        an entity sends no heartbeats."""

    def loaded(self, took_s: float, is_first: bool) -> None:
        """Records the load as a call with the name `ACTIVATION`."""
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
    """The connection, the threads and the observers (such as metrics) that one host's entities share. Thread-safe."""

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
        # There is no lock here. In an outage, threads that connected one after another would each wait for a whole
        # timeout in turn. So several threads may connect at once, and all use the connection that was appended first.
        if not self._connections:
            self._connections.append(SharedConnection(self._settings))
        return self._connections[0]

    def dependencies(self, context: EntityContext, class_name: str, entity_id: str, *, is_async: bool) -> Dependencies:
        """Returns the parts with which the code of a durable actor runs one entity."""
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
