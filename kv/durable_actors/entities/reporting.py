"""What a host tells its operator: its status in the store, for `raft-kv actors` and `doctor`, and its metrics."""

from __future__ import annotations

import math
import time

from raft_actors.kv.client import Client
from raft_actors.kv.durable_actors.collection_keys import (
    PLANS,
    CollectionPlan,
    HostStatus,
    state_prefix,
    status_prefix,
)
from raft_actors.kv.durable_actors.entities.residents import Residents
from raft_actors.kv.durable_actors.layout import MANIFESTS, ActorNotes
from raft_actors.kv.durable_actors.mail.dispatcher import Dispatcher
from raft_actors.kv.durable_actors.monitoring.metrics import ActorMetrics, are_served
from raft_actors.kv.durable_actors.monitoring.monitor import PERIOD_S
from raft_actors.kv.durable_actors.monitoring.notes import latest_warnings
from raft_actors.kv.protocol.conditions import value_of


class HostReporter:
    """Reports on one host, while the plan names it. One thread at a time uses it."""

    def __init__(self, residents: Residents, name: str, plan: CollectionPlan, index: int, actor_id: str) -> None:
        self._residents, self._name, self._plan, self._index, self._actor_id = residents, name, plan, index, actor_id
        self._reported_s = -math.inf
        self._metrics = ActorMetrics(residents.settings.store, plan.class_name) if are_served() else None
        if self._metrics is not None:
            residents.shared.observers.append(self._metrics)

    def report(self, dispatcher: Dispatcher) -> None:
        """Does nothing more often than every `PERIOD_S`. Blocks, and raises the store's errors."""
        if time.monotonic() < self._reported_s + PERIOD_S:
            return
        self._reported_s = time.monotonic()
        store, notes = self._residents.shared.clients().store, ActorNotes({}, latest_warnings())
        status = HostStatus(self._plan.generation, self._actor_id, len(self._residents), *dispatcher.counts(), notes)
        if self._metrics is not None:
            self._export(self._metrics, store, status)
        # The condition keeps a retired host from overwriting the status of its successor.
        key = f"{status_prefix(self._name)}{self._index}"
        if HostStatus.decode(store.get(key, None)) != status:
            store.commit(compare=value_of(PLANS + self._name) == self._plan.encode(), then={key: status.encode()})

    def _export(self, metrics: ActorMetrics, store: Client, status: HostStatus) -> None:
        counts = {
            "raft_entities_live": status.live,
            "raft_entities_overdue_messages": status.overdue,
            "raft_entities_failing_messages": status.failing,
        }
        if self._index == 0:  # this number belongs to the whole collection
            statuses = map(HostStatus.decode, store.scan(status_prefix(self._name)).values())
            live = sum(each.live for each in statuses if each is not None)
            counts["raft_entities_sleeping"] = max(0, store.count(MANIFESTS + state_prefix(self._name)) - live)
        metrics.export(unsaved_age_s=0)
        metrics.export_collection(self._name, counts)
