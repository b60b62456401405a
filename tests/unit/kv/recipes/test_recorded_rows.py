"""In a recorded run, each row of a limiter, queue, lock, semaphore or barrier has the name and the store's verdict.

A row also has the time that the caller gave to `due_at`.
"""

from __future__ import annotations

import asyncio
import math
import queue
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

import raft_actors
from raft_actors import kv
from raft_actors.client import operation_rows
from raft_actors.common.clock import REAL
from raft_actors.recording.columns import columns_of
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.schema import OPS, Row
from tests.support.kv.recorded import recording_into
from tests.support.kv.waiters import LONG_S, until


@pytest.fixture
def rows() -> list[Row]:
    return []


@pytest.fixture
def store(kv_store: kv.Client, rows: list[Row]) -> Iterator[kv.Client]:
    def record(frame: str, row: Row) -> None:
        if frame != "spans":
            rows.append(Fingerprinter().apply(frame, row))

    recorder: Any = SimpleNamespace(enabled=True, now_ns=int, record=record, flush=int)
    with recording_into(recorder), kv.connect() as client:
        yield client
    columns_of(OPS, rows)  # raises if a row does not fit the schema


def verdicts(rows: list[Row], name: str) -> list[str]:
    assert {row.get("key") for row in rows} <= {name}
    return [f"{row['op']} {row['verdict']}" for row in rows.copy() if "verdict" in row]


def test_a_limiter_rejects_5_of_18_requests(store: kv.Client, rows: list[Row]) -> None:
    limiter = store.rate_limiter("llm", per_s=0.001, burst=13)
    for _ in range(17):
        with suppress(kv.RateExceeded):
            limiter.take(timeout_s=0)
    with pytest.raises(kv.RateExceeded):
        asyncio.run(store.aio.rate_limiter("llm").take(timeout_s=0))
    assert len(verdicts(rows, "llm")) == len(takes := [row for row in rows if row["op"] == "take"])
    assert Counter((row["key"], row["verdict"], row["status"], row["error"]) for row in takes) == {
        ("llm", "granted", "ok", None): 13,
        ("llm", "rejected", "not_done", "RateExceeded"): 5,
    }


@pytest.mark.parametrize("kind", ["lock", "semaphore"])
def test_a_lock_or_semaphore(store: kv.Client, rows: list[Row], kind: str) -> None:
    def acquire(timeout_s: float) -> None:
        lock = store.lock("gpu") if kind == "lock" else store.semaphore("gpu", permits=1)
        with suppress(TimeoutError), lock.acquire(timeout_s=timeout_s):
            pass

    held = store.lock("gpu").acquire() if kind == "lock" else store.semaphore("gpu", permits=1).acquire()
    with ThreadPoolExecutor() as pool:
        pool.submit(acquire, 0).result()
        waiter = pool.submit(acquire, LONG_S)
        until(lambda: "enter waiting" in verdicts(rows, "gpu"))
        held.release()
        waiter.result()
    found = Counter(each for each in verdicts(rows, "gpu") if each != "standing waiting")
    assert found == {
        **dict.fromkeys(["enter granted", "enter rejected", "enter waiting", "standing granted"], 1),
        "end_lease released": 2,
    }


def test_a_barrier(store: kv.Client, rows: list[Row]) -> None:
    store.barrier("start", parties=1).wait()
    assert verdicts(rows, "start")[0] == "enter granted"


def test_a_queue(store: kv.Client, rows: list[Row]) -> None:
    jobs = store.queue("jobs", maxsize=2)
    for key in "aab":
        jobs.put(1, key=key)
    with pytest.raises(queue.Full):
        jobs.put_nowait(1)
    jobs.claim().release(delay_s=LONG_S)
    jobs.claim().ack()
    with pytest.raises(queue.Empty):
        jobs.get_nowait()
    jobs.qsize()
    assert verdicts(rows, "jobs") == [
        *("enqueue added", "enqueue duplicate", "enqueue added", "enqueue rejected"),
        *("claim granted", "end_lease released", "claim granted", "ack released", "claim empty"),
    ]


NOW_S = 300.0


@pytest.fixture
def stopped_clock(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """The clock of `due_at`, on a machine that was booted five minutes ago."""
    clock = SimpleNamespace(monotonic=lambda: NOW_S, monotonic_ns=lambda: int(NOW_S * 1e9))
    monkeypatch.setattr(operation_rows, "time", clock)
    monkeypatch.setattr(REAL, "now_ns", lambda: clock.monotonic_ns())  # noqa: PLW0108 - a test may replace it
    return clock


@pytest.mark.usefixtures("stopped_clock")
def test_every_form_of_call_records_its_due_time(store: kv.Client, rows: list[Row]) -> None:
    async def drive() -> None:
        with kv.due_at(NOW_S - 2):
            task = asyncio.create_task(store.aio.put("task", 1))
        with raft_actors.due_at(NOW_S - 3):
            await store.aio.get("aio")
        await task

    with kv.due_at(NOW_S - 1), ThreadPoolExecutor(1) as pool:
        store.put("blocking", 1)
        with kv.due_at(None):
            store.put("exempt", 1)
        store.submit_put("future", 1).result(LONG_S)
        pool.submit(store.put, "pool", 1).result(LONG_S)
    asyncio.run(drive())
    with kv.due_at(NOW_S + 0.01):
        store.put("early", 1)
    store.put("after", 1)
    until(lambda: len(rows) == 8)
    late_s = {row["key"]: (row["t_invoke"] - row["t_intended"]) / 1e9 for row in rows if row["t_intended"] is not None}
    assert late_s == {"blocking": 1, "future": 1, "task": 2, "aio": 3, "early": 0}


@pytest.mark.parametrize(
    ("now_s", "due_s"),
    [(NOW_S, 1.8e9), (NOW_S, NOW_S + 1), (NOW_S, 0.02), (90_000, 80_000), (NOW_S, math.nan)],
    ids=["time.time()", "not yet due", "since the driver's start", "another machine", "nan"],
)
def test_a_due_time_of_another_clock_is_rejected(stopped_clock: SimpleNamespace, now_s: float, due_s: float) -> None:
    stopped_clock.monotonic = lambda: now_s
    with pytest.raises(kv.ConfigError, match=r"from time\.monotonic"), kv.due_at(due_s):
        pass


def test_the_row_of_an_awaited_put_begins_before_its_value_is_pickled(store: kv.Client, rows: list[Row]) -> None:
    class SlowToPickle:
        def __reduce__(self) -> tuple[Any, ...]:
            time.sleep(0.05)
            return dict, ()

    asyncio.run(store.aio.put("k", SlowToPickle()))
    assert rows[-1]["t_return"] - rows[-1]["t_invoke"] >= 50_000_000
