"""The Prometheus metrics that a durable actor exports itself. The host of entities exports its counts through this
file too (`COLLECTION_METRICS`). The metrics about restarts come from the keeper instead.

To stay cheap, a call only adds to sums in memory. Every few seconds a thread (monitor.py) adds those sums to Ray's
counters, and resets the sums. No label holds an actor's key or a call's argument, so the program's classes and methods
bound the number of label values.

Ray's histograms accept only single observations, and no sums. So the histogram of commit times is built from a counter,
with Prometheus's label `le` ("less or equal") for each bucket's upper bound.
"""

from __future__ import annotations

import importlib.util
import threading
from collections.abc import Iterator, Mapping
from itertools import accumulate
from typing import Final, cast

from ray.util.metrics import Counter, Gauge

from raft_actors.addons.durable_actors.monitoring.measuring import (
    COMMIT,
    PICKLE,
    RUN,
    WAIT,
    CallMeasurement,
    CommitMeasurement,
)
from raft_actors.common.process import BOUNDS_S, RequestTimes

UNSAVED_AGE: Final = "raft_durable_unsaved_age_seconds"
ACTOR_METRICS: Final = {
    "raft_durable_calls_total": (
        "Calls that have ended: returned, raised, replayed, interrupted, cancelled or failed.",
        ("method", "outcome"),
    ),
    "raft_durable_call_seconds_total": (
        "Time that calls have spent in the actor, in the phases wait, run, pickle and commit.",
        ("method", "phase"),
    ),
    "raft_durable_commits_total": ("Commits that have written something.", ()),
    "raft_durable_commit_seconds_total": ("Total time of those commits.", ()),
    "raft_durable_commit_seconds_bucket_total": ("Commits that took at most `le` seconds.", ("le",)),
    "raft_durable_written_bytes_total": ("Bytes of attributes and results that commits have written.", ()),
    UNSAVED_AGE: ("Age of the oldest change that a write-behind actor has answered and not yet committed.", ()),
}
"""Each metric's description, and its labels after `group` and `class_name`."""
COLLECTION_METRICS: Final = {
    "live": ("raft_entities_live", "Entities in a host's memory."),
    "sleeping": ("raft_entities_sleeping", "Stored entities in no host's memory, as the first host counts them."),
    "overdue": ("raft_entities_overdue_messages", "Messages that have been due for over a minute."),
    "failing": ("raft_entities_failing_messages", "Messages whose last delivery has failed."),
}
"""The name and the description of the gauge for each count of a collection of entities.
The labels are `group` and `collection`."""
_PHASES: Final = {WAIT: "wait", RUN: "run", PICKLE: "pickle", COMMIT: "commit"}
_CALL_COUNT: Final = len(_PHASES)
"""The position of the number of calls in a list of sums, after the seconds of the phases."""


def are_served() -> bool:
    """Whether Ray can serve metrics here. That needs `prometheus_client`, which comes with `ray[default]`."""
    return importlib.util.find_spec("prometheus_client") is not None


class ActorMetrics:
    """An `ActorObserver` that adds up the measurements since the last export. Thread-safe."""

    def __init__(self, group: str, class_name: str) -> None:
        self._labels = {"group": group, "class_name": class_name}
        self._lock = threading.Lock()
        self._calls: dict[tuple[str, str], list[float]] = {}
        """By method and outcome: the seconds of each phase, and then the number of calls."""
        self._commits = RequestTimes()
        """The number of commits, their total time, and their count in each bucket of `BOUNDS_S`."""
        self._written_bytes = 0
        self._exported: dict[str, Counter | Gauge] = {}

    def call_ended(self, call: CallMeasurement) -> None:
        key = (call.method, call.outcome)
        seconds = call.seconds
        with self._lock:
            sums = self._calls.get(key)
            if sums is None:
                self._calls[key] = [*seconds, 1]
                return
            for phase in _PHASES:
                sums[phase] += seconds[phase]
            sums[_CALL_COUNT] += 1

    def committed(self, commit: CommitMeasurement) -> None:
        with self._lock:
            self._commits.add(commit.took_s, 1)
            self._written_bytes += commit.state_bytes + commit.result_bytes

    def loaded(self, took_s: float, is_first: bool) -> None:
        """Counts nothing: a process in a crash loop does not live until the next export."""

    def export(self, unsaved_age_s: float) -> None:
        """Hands the sums to Ray, and sets the gauge `UNSAVED_AGE`. Only one thread calls this."""
        samples = list(self._take_growth())
        samples.append((UNSAVED_AGE, (), unsaved_age_s))
        for name, label_values, value in samples:
            description, label_names = ACTOR_METRICS[name]
            tags = self._labels | dict(zip(label_names, label_values, strict=True))
            if name not in self._exported:
                metric_class = Gauge if name == UNSAVED_AGE else Counter
                self._exported[name] = metric_class(name, description, tuple(tags))
            metric = self._exported[name]
            if isinstance(metric, Gauge):
                metric.set(value, tags)
            elif value > 0:  # Ray's counters reject an increase of 0
                metric.inc(value, tags)

    def export_collection(self, collection: str, counts: Mapping[str, int]) -> None:
        """Sets the gauges of a collection of entities. `counts`: by the keys of `COLLECTION_METRICS`. Calls of this
        method and of `export` must not overlap."""
        tags = {"group": self._labels["group"], "collection": collection}
        for name, count in counts.items():
            if name not in self._exported:
                metric_name, description = COLLECTION_METRICS[name]
                self._exported[name] = Gauge(metric_name, description, tuple(tags))
            cast("Gauge", self._exported[name]).set(count, tags)

    def _take_growth(self) -> Iterator[tuple[str, tuple[str, ...], float]]:
        """Resets the sums, and yields each counter's name, label values, and increase since the last export."""
        with self._lock:
            calls, self._calls = self._calls, {}
            commits, self._commits = self._commits, RequestTimes()
            written_bytes, self._written_bytes = self._written_bytes, 0
        for (method, outcome), sums in calls.items():
            yield "raft_durable_calls_total", (method, outcome), sums[_CALL_COUNT]
            for phase, phase_name in _PHASES.items():
                yield "raft_durable_call_seconds_total", (method, phase_name), sums[phase]
        yield "raft_durable_commits_total", (), commits.operations
        yield "raft_durable_commit_seconds_total", (), commits.seconds
        yield "raft_durable_written_bytes_total", (), written_bytes
        upper_bounds = [*map(str, BOUNDS_S), "+Inf"]
        for bound, count in zip(upper_bounds, accumulate(commits.counts), strict=True):
            yield "raft_durable_commit_seconds_bucket_total", (bound,), count
