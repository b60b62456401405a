"""Reports a durable actor's restart or failed start, and runs the threads for its notes and its metrics.

A restarted or failed actor writes a `StartReport` to Ray's head node, where an operator's commands can find it even if
the actor never answers a call. The notes are the actor's warnings and the names of its unsaved attributes, in a key of
the store (notes.py). The metrics are for Prometheus (metrics.py).

The threads end with the actor's process. Each duty has its own thread, so that an outage of the store, in which a write
of the notes waits, does not freeze the metrics.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Final

from raft_actors.addons.durable_actors.commit.live import LiveObject
from raft_actors.addons.durable_actors.monitoring.measuring import ActorMeter
from raft_actors.addons.durable_actors.monitoring.metrics import ActorMetrics, are_served
from raft_actors.addons.durable_actors.monitoring.notes import TEXT_CHARACTERS_MAX, NotesWriter
from raft_actors.addons.durable_actors.process import advice
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.settings import DurableSettings
from raft_actors.addons.durable_actors.store import backend_named
from raft_actors.cluster.start_reports import StartReport, write_report
from raft_actors.common.process import start_daemon
from raft_actors.network.actors import head_timeout

PERIOD_S: Final = 5.0
"""Seconds between two exports of the metrics, and between two checks of the notes. Ray drops a gauge 20 s after its
last `set`."""
NOTES_GAP_S: Final = 0.2
"""The least time between two writes of the notes."""
HEAD_TIMEOUT_S: Final = 2.0
REPEAT_PAUSES_S: Final = (0.1, 1.0, 5.0, 20.0)
"""The longest pauses between the repeats of a start's report. The report is written several times, because another
actor that reports at the same moment may overwrite it."""


class ActorMonitor:
    """Monitors one process of an actor. Does nothing outside Ray, for an entity, or if the store has no operators."""

    def __init__(
        self, settings: DurableSettings, process: Process, class_name: str, key: str | None, meter: ActorMeter
    ) -> None:
        """`key`: the key of the actor's state, or None to ask `Process.default_key` for it."""
        self._key = key
        self._report: StartReport | None = None
        self._settings = settings
        self._process = process
        self._class_name = class_name
        self._is_on = process.has_own_process and backend_named(settings.store).has_operators
        self._live: LiveObject | None = None
        if self._is_on and are_served():  # Ray serves metrics only if `prometheus_client` is installed
            metrics = ActorMetrics(settings.store, class_name)
            meter.observers.append(metrics)
            _in_thread("metrics", lambda: self._export_metrics(metrics))

    def report_start(self, restarts_s: list[int], was_planned: bool, failure: Exception | None = None) -> None:
        """Reports a restart, or the `failure` of a start. Waits up to `HEAD_TIMEOUT_S` for Ray's head node, because
        `__init__` may run next, and kill the process.

        `restarts_s`: the times of the actor's restarts. `was_planned`: the previous process has exited on purpose."""
        if self._is_on:
            with advice.logging_errors("report its start"), head_timeout(HEAD_TIMEOUT_S):
                key = self._key if isinstance(self._key, str) else self._process.default_key()
                reason = None if failure is None else advice.without_secrets(failure)[:TEXT_CHARACTERS_MAX]
                self._report = StartReport(
                    self._process.actor_id, key, self._class_name, restarts_s, was_planned, reason, int(time.time())
                )
                _in_thread("report", self._repeat_report)
                write_report(self._settings.store, self._report)

    def _repeat_report(self) -> None:
        for pause_s in REPEAT_PAUSES_S:
            # A random pause separates actors that restart together. The user may have seeded the global generator.
            time.sleep(random.SystemRandom().uniform(0, pause_s))
            assert self._report is not None
            with advice.logging_errors("report its start"):
                write_report(self._settings.store, self._report)

    def follow(self, live: LiveObject) -> None:
        """Makes the notes and the metrics describe this object. Called whenever the user's object has been built and
        loaded: at the start, and again after a failed commit."""
        if self._is_on:
            earlier = self._live
            self._live = live
            advice.HAS_NEWS.set()  # wakes `_keep_notes`
            if self._report is not None and self._report.failure is not None:  # that failure is over
                self._report = self._report._replace(failure=None)
                _in_thread("report", self._repeat_report)
            if earlier is None:
                _in_thread("notes", self._keep_notes)

    def _keep_notes(self) -> None:
        writer = NotesWriter(self._settings.transient)
        while self._live is not None:
            advice.HAS_NEWS.wait(PERIOD_S)
            advice.HAS_NEWS.clear()
            with advice.logging_errors("store its warnings"):
                if not writer.update(self._live):
                    continue  # nothing was written, so no pause is needed
            time.sleep(NOTES_GAP_S)

    def _export_metrics(self, metrics: ActorMetrics) -> None:
        while True:
            time.sleep(PERIOD_S)
            with advice.logging_errors("export its metrics"):
                metrics.export(0.0 if self._live is None else self._live.unsaved_age_s)


def _in_thread(name: str, job: Callable[[], None]) -> None:
    with advice.logging_errors("start a thread"):
        start_daemon(f"kv-durable-{name}", job)
