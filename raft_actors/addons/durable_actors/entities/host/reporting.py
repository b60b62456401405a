"""Reports on a host of entities to its operator: a status key in the store, metrics, and events of a recorded run.

For example, host 1 of the collection "chat" has 40 entities in memory. Every few seconds the host compares its counts
and warnings with its status key (`HostStatus` in collection_keys.py), and rewrites the key if they differ. `raft-kv
actors` adds up the status keys of all hosts.

Host 0 also reports on the whole collection. It counts the sleeping entities, which are stored but in no host's memory,
and writes the collection's totals into the recorded run, if there is one. Each host records there when it begins and
ends to serve, and sends heartbeats. A beginning without an end is how the run's report finds a death.

A *recorded run* is the set of tables that a store with `record_dir` writes for later analysis, through its *recorder*.
"""

from __future__ import annotations

import asyncio
import math
import threading
import time
from collections import Counter
from collections.abc import Iterable
from typing import Final

from raft_actors.addons.durable_actors.collection_keys import (
    PLANS,
    CollectionPlan,
    HostStatus,
    state_prefix,
    status_prefix,
)
from raft_actors.addons.durable_actors.entities.host.activations import Activations
from raft_actors.addons.durable_actors.layout import ENTITIES, MANIFESTS, ActorNotes
from raft_actors.addons.durable_actors.messages.dispatcher import Dispatcher
from raft_actors.addons.durable_actors.monitoring.metrics import ActorMetrics, are_served
from raft_actors.addons.durable_actors.monitoring.monitor import PERIOD_S
from raft_actors.addons.durable_actors.monitoring.notes import latest_warnings
from raft_actors.addons.durable_actors.monitoring.recording import WAIT_S_MAX
from raft_actors.addons.durable_actors.process.advice import logging_errors
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.store import Client, RemoteRecorder, recorder_of, value_of
from raft_actors.common.process import start_daemon

CHECK_EVERY_S: Final = 1.0
OVERLOADED_ABOVE: Final = 1000
"""The number of open calls above which an entity is reported."""
OVERLOADED_MAX: Final = 3
"""The most such entities in one report."""


class HostReporter:
    """Reports on one host from a thread of its own, because a call that hangs may block the event loop. Thread-safe."""

    def __init__(self, activations: Activations, name: str, plan: CollectionPlan, index: int, process: Process) -> None:
        """`activations`: the host's entities in memory; its `shared` has what they all use, such as the store's client.
        `name`: the collection's. `plan`: the one that the host was started for. `index`: the host's number."""
        self.dispatcher: Dispatcher | None = None
        """Set by host.py while the plan names the host. While it is None, the host reports nothing."""
        self.open_counts: Final = Counter[str | None]()
        """The host counts its open calls here, wherever they wait, by entity. Its other work, such as the delivery of
        messages, is counted under None."""
        self._activations = activations
        self._name = name
        self._plan = plan
        self._index = index
        self._actor_id = process.actor_id
        self._names: dict[str, object] = {"key": ENTITIES + name, "class_name": plan.class_name}
        """The details that identify the collection in each recorded event."""
        self._lock = threading.Lock()
        self._closed = threading.Event()
        self._reported_s = -math.inf
        self._recorded: dict[str, int] = {}
        """The collection's counts that were last written into the recorded run."""
        self._remote: RemoteRecorder | None = None
        """Sends this process's rows to the recorder's actor, in batches. Set when a recorded host begins to serve."""
        self._metrics: ActorMetrics | None = None
        # Only a Ray actor has metrics, unlike a test's host in memory, and only with `prometheus_client` installed.
        if process.has_own_process and are_served():
            self._metrics = ActorMetrics(activations.shared.settings.store, plan.class_name)
            activations.shared.observers.append(self._metrics)  # gets the measurements of calls and commits
        start_daemon("kv-entities-report", self._keep_reporting)

    def close(self) -> None:
        """Lets the reporting thread end."""
        self._closed.set()

    async def send_last_rows(self) -> None:
        """Tells the recorder that no more rows will come. Otherwise the kill that follows would be a gap in the run."""
        if self._remote is not None:
            await asyncio.to_thread(self._remote.sign_off)

    def record_service(self, kind: str) -> None:
        """Records that the host begins or ends to serve. host.py passes the `kind` `HOST_START` when it finds itself in
        the plan, and `HOST_STOP` when the plan no longer names it, or when it closes.

        Waits briefly for the recorder, because the process may be killed next: by its first call, or by `stop`."""
        recorder = recorder_of(self._activations.shared.connection().store)
        if recorder.enabled:
            # "sender" is this process's name in its heartbeats, which show until when the process has lived.
            self._remote = recorder if isinstance(recorder, RemoteRecorder) else None
            details = self._names | {"generation": self._plan.generation, "host": self._index}
            details["sender"] = self._remote.begin_heartbeats() if self._remote else self._actor_id
            recorder.record("events", {"time": recorder.now_ns(), "kind": kind, "details": details})
            if self._remote:
                self._remote.send_now(WAIT_S_MAX)

    def _keep_reporting(self) -> None:
        while not self._closed.wait(CHECK_EVERY_S):
            self.report_if_due()

    def report_if_due(self) -> None:
        """Reports unless the last report is less than `PERIOD_S` old. Blocks."""
        with logging_errors("report", "a host of entities"), self._lock:
            dispatcher = self.dispatcher
            if dispatcher is not None and time.monotonic() >= self._reported_s + PERIOD_S:
                self._reported_s = time.monotonic()
                self.report(dispatcher)

    def report(self, dispatcher: Dispatcher) -> None:
        """Exports the host's metrics, and updates its status key. Blocks, and raises the store's errors."""
        store = self._activations.shared.connection().store
        status = self._present_status(dispatcher)
        if self._metrics is not None:  # before any request, so that an outage does not hide the overdue messages
            # An entity never answers before its commit, so it has no unsaved answers.
            self._metrics.export(unsaved_age_s=0)
            self._metrics.export_collection(self._name, _sums([status]))
        key = f"{status_prefix(self._name)}{self._index}"
        stored = store.scan(status_prefix(self._name))
        if self._index == 0:
            updated = stored | {key: status.encode()}
            self._report_collection(store, map(HostStatus.decode, updated.values()))
        # The commit requires that the collection's plan is still the one that this host was started for. Otherwise a
        # replaced host could overwrite the status of its successor, which has the same key.
        if HostStatus.decode(stored.get(key)) != status:
            is_own_plan = value_of(PLANS + self._name) == self._plan.encode()
            store.commit(compare=is_own_plan, then={key: status.encode()})

    def _present_status(self, dispatcher: Dispatcher) -> HostStatus:
        """Returns the value for the status key. It counts the entities in memory (`live`), the messages that have been
        due for over a minute (`overdue`), and those whose last delivery has raised (`failing`).

        A `hanging` call has given no answer or item for over a minute. `mismatch` is None unless the host's class is
        not the deployed one."""
        notes = ActorNotes(unsaved={}, warnings=latest_warnings())
        live = len(self._activations)
        overdue, failing = dispatcher.counts()
        hanging = tuple(self._activations.hanging_calls())
        overloaded = tuple(self._overloaded_entities())
        mismatch = self._activations.class_mismatch
        return HostStatus(
            self._plan.generation, self._actor_id, live, overdue, failing, notes, hanging, overloaded, mismatch
        )

    def _overloaded_entities(self) -> list[tuple[str, int]]:
        """Returns the ids of the entities with too many open calls, each with that number, the busiest first."""
        open_counts = Counter(dict(self.open_counts))  # `dict` copies in one step, while the event loop counts
        overloaded = []
        for entity_id, count in open_counts.most_common():
            if entity_id and count > OVERLOADED_ABOVE:
                overloaded.append((entity_id, count))
        return overloaded[:OVERLOADED_MAX]

    def _report_collection(self, store: Client, statuses: Iterable[HostStatus | None]) -> None:
        """Reports the numbers of the whole collection. `statuses`: those of all hosts, with None for a damaged one."""
        recorder = recorder_of(store)
        counts = _sums([status for status in statuses if status is not None])
        if self._metrics is None and not recorder.enabled:
            return
        # Each stored entity has one manifest. The statuses are seconds old, so the difference could be negative.
        counts["sleeping"] = max(0, store.count(MANIFESTS + state_prefix(self._name)) - counts["live"])
        if self._metrics is not None:
            self._metrics.export_collection(self._name, {"sleeping": counts["sleeping"]})
        if recorder.enabled and counts != self._recorded:
            self._recorded = counts
            details = self._names | counts
            recorder.record("events", {"time": recorder.now_ns(), "kind": "collection", "details": details})


def _sums(statuses: list[HostStatus]) -> dict[str, int]:
    return {
        "live": sum(status.live for status in statuses),
        "overdue": sum(status.overdue for status in statuses),
        "failing": sum(status.failing for status in statuses),
    }
