"""Measures what it costs to observe a store, and a durable actor.

`run_observed_store` calls a plain store and one with faults and a recording, in alternating turns.

`run_recording_cost` measures the CPU time that metrics and a recorded run add to a call of a durable counter, in the
actor's process. One actor switches its observers on and off between short turns, because two processes differ by more
than that cost. The actor calls itself, so that Ray's own cost does not hide the difference. A turn includes sending its
rows. It also measures a span, in its caller's thread.
"""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any, Final

import ray

from benchmarks.shapes.callers import awaited_loop, blocking_loop
from raft_actors import kv
from raft_actors.addons.durable_actors.monitoring.metrics import ActorMetrics
from raft_actors.addons.durable_actors.wrapping.wrappers import instance_of
from raft_actors.client.operation_rows import Records
from raft_actors.recording.writer import RunFacts, RunWriter
from tests.support.measuring.figures import Figure
from tests.support.measuring.stores import fresh_store

BUDGET_US: Final = 100
SPAN_US_MAX: Final = {"unrecorded": 1, "recorded": 10}
SPANS_PER_TURN: Final = 5000
RATIO_MAX: Final = 1.15
"""The most that faults and a recording may multiply the median of a lone call by."""
START_TIMEOUT_S: Final = 300.0
COROUTINES: Final = 256
VALUE: Final = "x" * 100
SHAPES: Final[dict[str, tuple[dict[str, Any], int]]] = {
    "default": ({}, 100),
    "write-behind": ({"write_behind_s": 0.05}, 2000),
}
"""The options of `kv.durable`, and the calls in a turn."""


def _measure(store: str, options: dict[str, Any], call_count: int, turns: int) -> list[list[float]]:
    """Returns, for each turn, the microseconds of a call: bare, with metrics, with the client's rows too, and with all.

    The class and the functions are local, so that Ray pickles them by value."""

    class Counter:
        count = 0

        def add(self) -> int:
            self.count += 1
            return self.count

    def take_turns(counter: Counter) -> list[list[float]]:
        instance: Any = instance_of(counter)
        meter, recorder = instance.live.current.meter, instance.live.current.store._calls.records.recorder
        recording = meter._recording
        metrics = ActorMetrics(store, "Counter")  # the actor has none unless `ray[default]` is installed

        def time_calls(level: int) -> float:
            meter.observers[:], meter._recording, meter.is_recording = [metrics] if level else [], None, False
            recorder.enabled = level >= 2
            if level == 3:
                meter.record_with(recording)
            began_s = time.process_time()
            for _ in range(call_count):
                counter.add()
            recorder.flush()
            return 1e6 * (time.process_time() - began_s) / call_count

        return [[time_calls(level) for level in range(4)] for _ in range(turns + 1)][1:]

    actor: Any = ray.remote(kv.durable(store, **options)(Counter)).remote()
    rows: list[list[float]] = ray.get(actor.__ray_call__.remote(take_turns))
    ray.kill(actor)
    return rows


def _span_us(records: Records) -> float:
    began_s = time.thread_time()
    for number in range(SPANS_PER_TURN):
        with records.marked_span("job", {"id": number}):
            pass
    return 1e6 * (time.thread_time() - began_s) / SPANS_PER_TURN


def span_costs(turns: int) -> list[Figure]:
    """Needs no Ray."""
    with tempfile.TemporaryDirectory() as runs, RunWriter(Path(runs, "run"), RunFacts(cluster_size=1)) as writer:
        sides = Records(None, None), Records(writer, None)
        rows = [list(map(_span_us, sides)) for _ in range(turns)]
    return [
        Figure(name=f"a span with a tag, {name}", value=median(values), unit="µs", at_most=at_most)
        for (name, at_most), values in zip(SPAN_US_MAX.items(), zip(*rows, strict=True), strict=True)
    ]


def run_recording_cost(turns: int, say: Callable[[str], None]) -> list[Figure]:
    figures = span_costs(turns)
    with tempfile.TemporaryDirectory() as runs, fresh_store("recording", members=1, record_dir=runs) as store:
        for shape, (options, call_count) in SHAPES.items():
            say(f"{shape}: {turns} turns")
            rows = _measure(store.group, options, call_count, turns)
            for name, values, at_most in (
                ("a call without either", [row[0] for row in rows], None),
                ("metrics add", [row[1] - row[0] for row in rows], None),
                ("metrics, calls and commits add", [row[1] - row[0] + row[3] - row[2] for row in rows], BUDGET_US),
                ("ops and rpcs add, as in any client", [row[2] - row[1] for row in rows], None),
            ):
                figures.append(Figure(name=f"{shape}: {name}", value=median(values), unit="µs", at_most=at_most))
    return figures


def _put_ms(store: kv.Client, until_s: float) -> float:
    return 1000 * median(blocking_loop(store.put, 0, VALUE, until_s))


def _get_ms(store: kv.Client, until_s: float) -> float:
    return 1000 * median(blocking_loop(store.get, 0, VALUE, until_s))


def _puts_per_s(store: kv.Client, until_s: float) -> float:
    began_s = time.monotonic()
    return len(asyncio.run(awaited_loop(store.aio.put, COROUTINES, VALUE, until_s))) / (time.monotonic() - began_s)


def run_observed_store(turns: int, seconds: float, say: Callable[[str], None]) -> list[Figure]:
    """Each figure is a median over the turns. A ratio compares the two stores within one turn."""
    figures = []
    with (
        tempfile.TemporaryDirectory() as runs,
        fresh_store("plain", start_timeout_s=START_TIMEOUT_S) as plain,
        fresh_store("observed", faults=True, record_dir=runs, start_timeout_s=START_TIMEOUT_S) as observed,
    ):
        for name, measure, unit, at_most in (
            ("a lone put", _put_ms, "ms", RATIO_MAX),
            ("a lone get", _get_ms, "ms", RATIO_MAX),
            (f"puts of {COROUTINES} coroutines", _puts_per_s, "a second", None),  # last: its rows take long to write
        ):
            say(f"{name}: {turns} turns")
            rows = []
            for turn in range(turns + 1):
                order = (plain, observed) if turn % 2 else (observed, plain)
                results = {store.group: measure(store, time.monotonic() + seconds) for store in order}
                rows.append((results[plain.group], results[observed.group]))
            del rows[0]  # it has opened the sessions and sockets
            figures += [
                Figure(name=f"{name}: plain", value=median(row[0] for row in rows), unit=unit),
                Figure(name=f"{name}: with faults and a recording", value=median(row[1] for row in rows), unit=unit),
                Figure(name=f"{name}: ratio", value=median(row[1] / row[0] for row in rows), at_most=at_most),
            ]
    return figures
