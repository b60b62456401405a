"""The load generator of `raft-kv bench`.

A closed loop starts an operation when another one completes, so it sends less to a slow store and measures capacity. An
open loop starts operations on a schedule, as independent users do. Latency is then measured from the scheduled time, so
it includes the time that an operation had to wait because the store stalled.

`load` generates the calls of a workload, and `recorded` takes them from a recorded run. `play` sends and times them. An
experiment takes its numbers from its run instead, and sends with `send_when_due`, which works by any clock.
"""

from __future__ import annotations

import itertools
import math
import random
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from raft_actors import analysis, kv
from raft_actors.client.operation_rows import unchecked_due_at
from raft_actors.errors import RunError
from raft_actors.kv.cli.options import say

KEYS_MAX: Final = 1_000
DATA_BYTES_MAX: Final = 4_000_000
"""Bytes of all values of a load together; with large values there are fewer keys."""
ZIPF: Final = 0.99
"""Skew of key popularity, as in YCSB: the n-th key is chosen 1 / n^ZIPF times as often as the first."""
OUTSTANDING_MAX: Final = 10_000
ANSWER_POLL_S: Final = 0.002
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


SUBMITTERS: Final[dict[str, Callable[[kv.Client, PlannedCall], Future[Any]]]] = {
    "put": lambda store, call: store.submit_put(call.key, "x" * call.value_bytes),
    "get": lambda store, call: store.submit_get(call.key),
    "append": lambda store, call: store.submit_append(call.key, "x" * call.value_bytes),
    "delete": lambda store, call: store.submit_delete(call.key),
}


@dataclass(slots=True)
class Measured:
    """What `play` has measured of one kind of operation. Times are those of `time.monotonic`."""

    began_s: float
    """The first invocation."""
    ended_s: float
    """The last invocation or answer. As in `analysis.summary`, the wait for a last failure does not lower the rate."""
    latencies_ms: list[float] = field(default_factory=list)
    """Infinite for a failure, which ranks as slower than every answer."""


def keys_for(prefix: str, value_bytes: int) -> list[str]:
    """Returns the keys of a workload whose values have this size."""
    return [f"{prefix}{number}" for number in range(max(1, min(KEYS_MAX, DATA_BYTES_MAX // value_bytes)))]


def load(
    reads: float, keys: Sequence[str], value_bytes: int, rate: float | None, seed: int = 0
) -> Iterator[PlannedCall]:
    """Yields calls endlessly, due at `rate` per second or, with None, as soon as a slot is free."""
    rng = random.Random(f"{seed}/load")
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


def prepare_replay(store: kv.Client, calls: Iterable[PlannedCall], prefix: str) -> None:
    """Writes each key that the calls have found before they write it, with its recorded size. Also warms the client
    up, so that no measured call has to find the leader or to open a session."""
    if found := found_keys(calls):
        say(f"Writing the keys that the run has found in the store: {len(found):,}.")
    send_all(store, [PlannedCall("put", prefix, 1), *found])  # the prefix is no recorded key
    store.submit_get(prefix).result()


def found_keys(calls: Iterable[PlannedCall]) -> list[PlannedCall]:
    """Returns a put for each key that the calls have found before they write it, with its recorded size."""
    written, puts = set[str](), list[PlannedCall]()
    for call in calls:
        if call.operation == "get" and call.value_bytes and call.key not in written:
            puts.append(PlannedCall("put", call.key, call.value_bytes))
        if call.operation != "get" or call.value_bytes:
            written.add(call.key)
    return puts


def send_all(store: kv.Client, calls: Sequence[PlannedCall]) -> None:
    """Sends the calls in rounds of a limited size, and waits for each. Raises the first failure."""
    per_round = max(1, min(KEYS_MAX, DATA_BYTES_MAX // max([1, *(call.value_bytes for call in calls)])))
    for start in range(0, len(calls), per_round):
        for future in [SUBMITTERS[call.operation](store, call) for call in calls[start : start + per_round]]:
            future.result()


def length_s(calls: Sequence[PlannedCall]) -> float:
    """Returns the seconds from the first recorded call until it is due again, one mean pause after the last. At least
    1, or a short burst would become an endless flood."""
    return max(1.0, (calls[-1].due_s or 0.0) * len(calls) / max(1, len(calls) - 1))


def repeated(calls: Sequence[PlannedCall], every_s: float) -> Iterator[PlannedCall]:
    """Yields recorded calls again and again."""
    for turn in itertools.count() if calls else ():
        yield from (call._replace(due_s=turn * every_s + (call.due_s or 0.0)) for call in calls)


def send_when_due(store: kv.Client, calls: Iterable[PlannedCall], now_s: Callable[[], float]) -> Iterator[float]:
    """Sends each call at its due time, and ends when all calls have ended.

    Yields the seconds to wait before each step, so that a thread can run it in real time, or a task in virtual time.
    """
    began_s, in_flight = now_s(), set[Future[Any]]()
    for call in calls:
        due_s = began_s + (call.due_s or 0.0)
        yield max(0.0, due_s - now_s())
        while len(in_flight) >= OUTSTANDING_MAX:
            yield ANSWER_POLL_S
        in_flight.add(future := _submit(store, call, due_s))
        future.add_done_callback(in_flight.discard)
    while in_flight:
        yield ANSWER_POLL_S


def _submit(store: kv.Client, call: PlannedCall, due_s: float | None) -> Future[Any]:
    """If the run is recorded, the client stores `due_s` with the operation."""
    try:
        with unchecked_due_at(due_s):
            return SUBMITTERS[call.operation](store, call)
    except kv.OperationError as rejection:  # treated like a call that fails after it was sent
        future: Future[Any] = Future()
        future.set_exception(rejection)
        return future


def play(store: kv.Client, calls: Iterable[PlannedCall], outstanding_max: int, seconds: float) -> dict[str, Measured]:
    """Makes calls for `seconds`, at most `outstanding_max` in flight. Returns the results by operation.

    A failure before the first success ends the load, and is raised if no call succeeds.
    """
    # Each call in flight holds one slot, which `on_done` releases.
    slots, failures, has_answer = threading.Semaphore(outstanding_max), list[BaseException](), threading.Event()
    measured: dict[str, Measured] = {}

    def on_done(of_kind: Measured, since_s: float, future: Future[Any]) -> None:
        if (failure := future.exception()) is None:
            of_kind.ended_s = time.monotonic()
            of_kind.latencies_ms.append((of_kind.ended_s - since_s) * 1000)
            has_answer.set()
        else:
            of_kind.latencies_ms.append(math.inf)
            failures[:] = failures or [failure]  # keeps only the first failure
        slots.release()

    def is_hopeless() -> bool:
        return bool(failures) and not has_answer.is_set()

    began_s = time.monotonic()
    for call in calls:
        due_s = time.monotonic() if call.due_s is None else began_s + call.due_s
        if due_s >= began_s + seconds or is_hopeless():
            break
        time.sleep(max(0.0, due_s - time.monotonic()))
        slots.acquire()
        invoked_s = time.monotonic()
        of_kind = measured.setdefault(call.operation, Measured(invoked_s, invoked_s))
        of_kind.ended_s = invoked_s
        future = _submit(store, call, None if call.due_s is None else due_s)
        future.add_done_callback(partial(on_done, of_kind, invoked_s if call.due_s is None else due_s))
    for _ in range(outstanding_max):  # taking all slots waits for the calls in flight
        slots.acquire()
    if is_hopeless():
        raise failures[0]
    return measured
