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

from typing import Final

from raft_actors.kv.durable_actors.commit.connection import StoreConnection
from raft_actors.kv.durable_actors.entities.context import EntityContext
from raft_actors.kv.durable_actors.entities.expiring_calls import ExpiringCalls
from raft_actors.kv.durable_actors.entities.group_commit import GroupCommitter
from raft_actors.kv.durable_actors.messages.init_messages import prepare_messages
from raft_actors.kv.durable_actors.monitoring.measuring import RUN, ActorMeter, ActorObserver, CallMeasurement
from raft_actors.kv.durable_actors.monitoring.recording import ActorRecording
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


class SharedParts:
    """The connection, the threads and the observers (such as metrics) that one host's entities share. Thread-safe."""

    def __init__(self, settings: DurableSettings) -> None:
        self.pool: Final = WorkerPool()
        """The threads for loads and commits. No method runs there, so a commit never queues behind methods."""
        self.observers: Final[list[ActorObserver]] = []
        self._settings = settings
        self._connections: list[SharedConnection] = []

    def connection(self) -> SharedConnection:
        """Connects at the first use, because a host may start while its store is down. Raises like `kv.connect`."""
        # There is no lock here. In an outage, threads that connected one after another would each wait for a whole
        # timeout in turn. So several threads may connect at once, and all use the connection that was appended first.
        if not self._connections:
            self._connections.append(SharedConnection(self._settings))
        return self._connections[0]

    def dependencies(self, context: EntityContext, class_name: str, *, is_async: bool) -> Dependencies:
        """Returns the parts with which the code of a durable actor runs one entity."""
        return Dependencies(
            process=context,
            history=CrashHistory(context, class_name, is_async=is_async),
            succession=StateSuccession(context),
            connect=lambda _: self.connection(),
            records=ExpiringCalls,
            pool=self.pool,
            observers=self.observers,
            recording=EntityRecording,
            before_start_commit=prepare_messages,
        )
