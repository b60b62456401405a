"""`raft-kv bench`: measures a running store's throughput and latency, as seen from the machine that runs the command.

A closed loop starts an operation when another one completes, so it sends less to a slow store and measures capacity. An
open loop starts operations on a schedule, as independent users do. Latency is then measured from the scheduled time, so
it includes the time that an operation had to wait because the store stalled.

`load` generates the calls of a workload, and `recorded` takes them from a recorded run. `play` sends and times them.
"""

from __future__ import annotations

import itertools
import math
import random
import secrets
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from typing import Any, Final, NamedTuple

import click

from raft_actors import analysis, kv
from raft_actors.errors import RunError
from raft_actors.kv.cli.options import Common, command_options, say

KEYS_MAX: Final = 1_000
DATA_BYTES_MAX: Final = 4_000_000
"""Bytes of all values of a load together; with large values there are fewer keys."""
ZIPF: Final = 0.99
"""Skew of key popularity, as in YCSB: the n-th key is chosen 1 / n^ZIPF times as often as the first."""
OUTSTANDING_MAX: Final = 10_000
RATE_MAX: Final = 100_000
VALUE_BYTES_MAX: Final = 1_000_000
SECONDS_MAX: Final = 3600.0
P99_COUNT_MIN: Final = 100
"""Minimum number of operations for a p99. With fewer it would be the maximum, or a guess."""
COLUMNS: Final = ("load", "operation", "per_s", "p50_ms", "p99_ms", "max_ms", "failed")
WORKLOADS: Final = {"put": 0.0, "get": 1.0, "ycsb-a": 0.5}
"""The fraction of reads, by workload name."""


class PlannedCall(NamedTuple):
    """An operation that the benchmark will send."""

    operation: str
    """put, get, append or delete."""
    key: str
    value_bytes: int = 0
    due_s: float | None = None
    """Due time in seconds after the first call; None: as soon as a slot is free."""


class Played(NamedTuple):
    """The results of `play`."""

    latencies_ms: dict[str, list[float]]
    """Latencies of the successful calls, by operation."""
    failed: Counter[str]
    """Number of failed calls, by operation."""
    took_s: float


def load(reads: float, keys: Sequence[str], value_bytes: int, rate: float | None) -> Iterator[PlannedCall]:
    """Yields calls endlessly, due at `rate` per second or, with None, as soon as a slot is free."""
    rng = random.Random(1)
    weights = list(itertools.accumulate(1 / number**ZIPF for number in range(1, len(keys) + 1)))
    for number in itertools.count():
        (key,) = rng.choices(keys, cum_weights=weights)
        operation = "get" if rng.random() < reads else "put"
        yield PlannedCall(operation, key, value_bytes, None if rate is None else number / rate)


def recorded(path: Path, prefix: str) -> list[PlannedCall]:
    """Returns a run's single-key operations, with their due times and prefixed keys. Prints how many other operations
    it skips. Raises `RunError`, ImportError."""
    recorded_ops = analysis.load_run(path).ops
    ops = recorded_ops[recorded_ops["op"].isin(("put", "get", "append", "delete")) & recorded_ops["key"].notna()]
    if ops.empty:
        raise RunError(
            f"The run at {path} has no operation on a single key, so there is nothing to replay. Choose another run."
        )
    if left_out := len(recorded_ops) - len(ops):
        say(f"{left_out:,} of {len(recorded_ops):,} operations are not replayed, because they are not on a single key.")
    due = ops["t_intended"].fillna(ops["t_invoke"]).astype("int64")
    first_ns = due.min()
    sizes = ops["value_size"].fillna(0)
    calls = [
        PlannedCall(operation, f"{prefix}{key}", int(size), (due_ns - first_ns) / 1e9)
        for operation, key, size, due_ns in zip(ops["op"], ops["key"], sizes, due, strict=True)
    ]
    return sorted(calls, key=lambda call: call.due_s or 0.0)


def play(store: kv.Client, calls: Iterable[PlannedCall], outstanding_max: int, seconds: float) -> Played:
    """Makes calls for `seconds`, at most `outstanding_max` in flight. Raises the first failure if none succeeded."""
    submitters: dict[str, Callable[[PlannedCall], Future[Any]]] = {
        "put": lambda call: store.submit_put(call.key, "x" * call.value_bytes),
        "get": lambda call: store.submit_get(call.key),
        "append": lambda call: store.submit_append(call.key, "x" * call.value_bytes),
        "delete": lambda call: store.submit_delete(call.key),
    }
    # Each call in flight holds one slot, which `on_done` releases.
    slots, failures = threading.Semaphore(outstanding_max), list[BaseException]()
    latencies_ms: defaultdict[str, list[float]] = defaultdict(list)
    failed: Counter[str] = Counter()

    def on_done(operation: str, since_s: float, future: Future[Any]) -> None:
        if (failure := future.exception()) is None:
            latencies_ms[operation].append((time.perf_counter() - since_s) * 1000)
        else:
            failed[operation] += 1
            failures[:] = failures or [failure]  # keeps only the first failure
        slots.release()

    began_s = time.perf_counter()
    for call in calls:
        due_s = time.perf_counter() if call.due_s is None else began_s + call.due_s
        # Stop when the time is up, or if calls have failed and none has succeeded.
        if due_s > began_s + seconds or (failures and not latencies_ms):
            break
        time.sleep(max(0.0, due_s - time.perf_counter()))
        slots.acquire()
        since_s = time.perf_counter() if call.due_s is None else due_s
        # If the run is recorded, the client stores this scheduled time with the operation.
        due = kv.due_at(None if call.due_s is None else due_s - time.perf_counter() + time.monotonic())
        try:
            with due:
                future = submitters[call.operation](call)
        except kv.OperationError as rejection:  # treated like a call that fails after it was sent
            future = Future()
            future.set_exception(rejection)
        future.add_done_callback(partial(on_done, call.operation, since_s))
    for _ in range(outstanding_max):  # taking all slots waits for the calls in flight
        slots.acquire()
    if failures and not latencies_ms:
        raise failures[0]
    return Played(dict(latencies_ms), failed, time.perf_counter() - began_s)


@click.command()
@command_options
@click.option(
    "--workload",
    "workloads",
    default=("put", "get"),
    show_default=True,
    multiple=True,
    type=click.Choice([*WORKLOADS]),
    help="Operations to measure: put (only writes), get (only reads) or ycsb-a (half of each). Repeat the option to "
    "measure several workloads.",
)
@click.option(
    "--outstanding",
    default=(1, 64),
    show_default=True,
    multiple=True,
    type=click.IntRange(1, OUTSTANDING_MAX),
    help="Number of operations to keep in flight at once. Repeat the option to measure several levels of concurrency.",
)
@click.option(
    "--rate",
    type=click.FloatRange(0, RATE_MAX, min_open=True),
    help="Send this many operations per second, however slowly the store responds. Overrides --outstanding.",
)
@click.option(
    "--replay",
    type=click.Path(path_type=Path),
    help="Instead of a workload, replay the operations of a recorded run with their keys, timing and sizes. Give the "
    "run's directory, from `raft-kv start --record-dir`.",
)
@click.option(
    "--seconds",
    default=3.0,
    show_default=True,
    type=click.FloatRange(min=0, max=SECONDS_MAX, min_open=True),
    help="Seconds to measure each combination of workload and concurrency.",
)
@click.option(
    "--value-bytes",
    default=100,
    show_default=True,
    type=click.IntRange(1, VALUE_BYTES_MAX),
    help="Size of each value that the benchmark writes, in bytes.",
)
def bench(
    common: Common,
    workloads: Sequence[str],
    outstanding: Sequence[int],
    rate: float | None,
    replay: Path | None,
    seconds: float,
    value_bytes: int,
) -> None:
    """Measure the store's throughput and latency.

    The command sends puts and linearizable gets to the running store, so other clients may slow down while it runs. It
    writes only keys under raft-kv-bench/, and deletes them afterwards. With --rate or --replay, latency is measured
    from the time at which an operation was scheduled.

    \b
    Example:
      raft-kv bench --workload ycsb-a --rate 1000 --seconds 10
    """
    prefix = f"raft-kv-bench/{secrets.token_hex(4)}/"
    keys = [f"{prefix}{number}" for number in range(max(1, min(KEYS_MAX, DATA_BYTES_MAX // value_bytes)))]
    loads: list[tuple[str, Iterable[PlannedCall], int]] = []  # (name, calls, most calls in flight)
    if replay is not None:
        try:
            calls = recorded(replay, prefix)
        except (RunError, ImportError) as rejection:
            raise click.ClickException(str(rejection)) from rejection
        keys, seconds = sorted({call.key for call in calls}), math.inf
        loads.append((f"replay of {replay.name}", calls, OUTSTANDING_MAX))
    else:
        for name in workloads:
            calls_of = partial(load, WORKLOADS[name], keys, value_bytes)
            if rate is None:
                loads += [(f"{name}, closed loop of {limit}", calls_of(None), limit) for limit in outstanding]
            else:
                loads.append((f"{name}, open loop, {rate:g} a second", calls_of(rate), OUTSTANDING_MAX))
    rows: list[dict[str, Any]] = []
    with common.store() as store:
        say(f"Measuring {len(loads)} load{'' if len(loads) == 1 else 's'}, on keys that start with {prefix}")
        try:
            if replay is None:
                store.put_many(dict.fromkeys(keys, "x" * value_bytes))
            for name, calls_made, limit in loads:
                rows += _rows(name, play(store, calls_made, limit, seconds))
        finally:
            for deletion in [store.submit_delete(key) for key in keys]:
                deletion.result()
    common.show(rows, COLUMNS)


def _rows(name: str, played: Played) -> Iterator[dict[str, Any]]:
    for operation in sorted({*played.latencies_ms, *played.failed}):
        found = played.latencies_ms.get(operation, [])
        has_p99 = len(found) >= P99_COUNT_MIN
        yield {
            "load": name,
            "operation": operation,
            "per_s": round(len(found) / played.took_s),
            "p50_ms": round(median(found), 2) if found else None,
            "p99_ms": round(quantiles(found, n=100, method="inclusive")[-1], 2) if has_p99 else None,
            "max_ms": round(max(found), 2) if found else None,
            "failed": played.failed[operation],
        }
