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
  barred from loading it again (`StateSuccession`).
- In a recorded run, loading an entity counts as a call, and not as an actor's start (`EntityRecording`).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, TypeVar

from raft_actors.kv.durable_actors.calls.decision import may_have_run
from raft_actors.kv.durable_actors.commit.connection import StoreConnection
from raft_actors.kv.durable_actors.commit.live import LiveObject
from raft_actors.kv.durable_actors.commit.outgoing import Outgoing
from raft_actors.kv.durable_actors.commit.owner import CurrentInstance
from raft_actors.kv.durable_actors.entities.host.answered_results import AnsweredResults
from raft_actors.kv.durable_actors.entities.host.context import Cause, EntityContext
from raft_actors.kv.durable_actors.entities.host.expiring_calls import ExpiringCalls
from raft_actors.kv.durable_actors.entities.host.group_commit import GroupCommitter
from raft_actors.kv.durable_actors.entities.host.group_read import GroupReader
from raft_actors.kv.durable_actors.entities.present_call import NO_CALL
from raft_actors.kv.durable_actors.errors import ActorReplaced, Interrupted, KeyChanged, StateRejected
from raft_actors.kv.durable_actors.head import ActorHead
from raft_actors.kv.durable_actors.layout import ActorKeys, ActorManifest
from raft_actors.kv.durable_actors.messages.dispatcher import is_waiting
from raft_actors.kv.durable_actors.messages.init_messages import prepare_messages
from raft_actors.kv.durable_actors.monitoring.measuring import RUN, ActorMeter, ActorObserver, CallMeasurement
from raft_actors.kv.durable_actors.monitoring.recording import ActorRecording
from raft_actors.kv.durable_actors.process.advice import WARNINGS_MAX, renew_event, warn_of_event
from raft_actors.kv.durable_actors.scheduling.pool import WorkerPool
from raft_actors.kv.durable_actors.settings import DurableSettings
from raft_actors.kv.durable_actors.start.crashes import CrashHistory
from raft_actors.kv.durable_actors.start.dependencies import Dependencies
from raft_actors.kv.durable_actors.start.loading import StoredState
from raft_actors.kv.durable_actors.start.starting import Construction
from raft_actors.kv.durable_actors.start.succession import StateSuccession
from raft_actors.kv.durable_actors.store import time_of_day_ms
from raft_actors.kv.errors import StoreFull
from raft_actors.kv.protocol.conditions import MISSING
from raft_actors.kv.protocol.encoded import Encoded, Versioned
from raft_actors.recording.schema import ACTIVATION

T = TypeVar("T")


class SharedConnection(StoreConnection):
    """The connection of all entities of one host. It joins their commits, and the reads of their states."""

    def __init__(self, settings: DurableSettings, pool: WorkerPool, results: AnsweredResults) -> None:
        super().__init__(settings)
        self.group = GroupCommitter(self.store, pool)
        self._reader = GroupReader(self.store)
        self._results = results

    def read_at_once(self, keys: ActorKeys) -> dict[str, Versioned[Encoded]] | None:
        return self._reader.read(keys)

    def making_space(self, commit: Callable[[], T]) -> T:
        return self._results.making_space(commit)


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
        activation.outcome = "returned"
        activation.seconds[RUN] = took_s
        self.call_ended(activation)


class EntitySuccession(StateSuccession):
    """Decides whether a missing state may be created, and logs the values of `__init__` that a saved state ignores."""

    def __init__(self, context: EntityContext, shared: SharedParts) -> None:
        super().__init__(context)
        self.deployment = shared.deployment
        self._context = context
        self._shared = shared
        self.creator = NO_CALL
        """The call for which the object is being built. call_hooks.py sets this before `__init__`."""
        self._has_had_state = False

    def note_start(self, current: CurrentInstance, *, has_state: bool) -> None:
        self._has_had_state = True

    def admit(self, current: CurrentInstance, head: ActorHead | None, manifest: ActorManifest | None) -> None:
        """Called by a load before it takes the head key. Ends an activation whose state is gone, even if the deletion
        could not tell the host."""
        if manifest is None and self._has_had_state:
            self._context.end(Cause.DELETED)
            raise ActorReplaced(f"the entity {current.key!r} was deleted: call it to create it anew")

    def before_start_commit(
        self, live: LiveObject, stored: StoredState, sent: Sequence[Outgoing], manifest: ActorManifest
    ) -> ActorManifest:
        """Called before the commit that ends a load, and that creates the state if there is none.

        Only a new call or a stored message may create the state: a retry from before Ann's deletion must not bring her
        back. The head key is taken by now, so a deletion that this check misses also fails that commit."""
        if not stored.exists:
            objection = self._objection(live, stored)
            if objection is not None:
                live.current.write({live.current.keys.head: MISSING})
                raise objection
        return prepare_messages(live, stored, sent, manifest)

    def _objection(self, live: LiveObject, stored: StoredState) -> Exception | None:
        """Returns why the `creator` must not create the state, or None if it may."""
        call = self.creator
        if call.message is not None and not is_waiting(live.current.store, call.message):
            return KeyChanged("the message was removed with its entity: send it again if it is needed")
        if call.id is not None and call.sent_s is not None:
            records = ExpiringCalls(
                self._shared.time_of_day_s, self._shared.settings, stored.records, now_s=0, committed_s=None, loaded_s=0
            )
            if records.may_have_forgotten(call.id, call.sent_s):
                return may_have_run(f"{type(live.actor).__name__}.{call.method}")
        return None

    def note_ignored(self, manifest: ActorManifest, names: list[str]) -> None:
        """Logs the attributes whose saved values replace other values of `__init__`, once for each host.

        The entities of this deployment are left out, or `self.created = time.time()` would be logged although no code
        has changed."""
        if manifest.deployment == self.deployment:
            return
        logged = self._shared.ignored
        for name in names:
            if len(logged) >= WARNINGS_MAX:
                return
            token = object()
            is_first = logged.setdefault(name, token) is token  # atomic, so only one of several threads is the first
            if is_first:
                warn_of_event(
                    "an entity of an earlier deployment continues from its saved state, and ignores the new value that "
                    "__init__ gave to %s.%s. If the new value should apply, list the attribute in transient=, or raise "
                    "version= and reset it in a migrate= function",
                    manifest.class_name,
                    name,
                )


class SharedParts:
    """The connection, the threads and the observers (such as metrics) that one host's entities share. Thread-safe."""

    def __init__(self, settings: DurableSettings, deployment: str, clock: Callable[[], float]) -> None:
        """`deployment`: that of the host's plan. `clock`: a monotonic clock, in seconds."""
        self.pool: Final = WorkerPool()
        """The threads for loads and commits. No method runs there, so a commit never queues behind methods."""
        self.method_pool: Final = WorkerPool()
        """The threads for the methods of a sync class, and for a sync `__ray_shutdown__`."""
        self.results: Final = AnsweredResults(lambda: self.connection().store, self.pool, clock)
        self.observers: Final[list[ActorObserver]] = []
        self.settings: Final = settings
        self.deployment: Final = deployment
        self.ignored: Final[dict[str, object]] = {}
        """Has the attributes whose ignored values the host has logged."""
        self._connections: list[SharedConnection] = []
        self._warn_of_load = warn_of_event

    def connection(self) -> SharedConnection:
        """Connects at the first use, because a host may start while its store is down. Raises like `kv.connect`."""
        # There is no lock here. In an outage, threads that connected one after another would each wait for a whole
        # timeout in turn. So several threads may connect at once, and all use the connection that was appended first.
        if not self._connections:
            self._connections.append(SharedConnection(self.settings, self.pool, self.results))
        return self._connections[0]

    def time_of_day_s(self) -> float:
        return time_of_day_ms(self.connection().store) / 1000

    def dependencies(
        self, context: EntityContext, succession: EntitySuccession, construction: Construction, entity_id: str
    ) -> Dependencies:
        """Returns the parts with which the code of a durable actor runs one entity."""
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
            before_start_commit=succession.before_start_commit,
            on_build_failed=partial(self._note_failed_load, context, entity_id),
        )

    def _note_failed_load(self, context: EntityContext, entity_id: str, failure: Exception) -> None:
        """Reports that an entity cannot load. The host's status carries the latest such event to `raft-kv doctor`
        (reporting.py)."""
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
