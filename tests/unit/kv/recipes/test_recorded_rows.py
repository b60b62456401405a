"""In a recorded run, each row of a limiter, queue, lock, semaphore or barrier has the name and the store's verdict."""

from __future__ import annotations

import asyncio
import queue
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.recording.columns import columns_of
from raft_actors.recording.schema import OPS, Row
from tests.support.kv.recorded import recording_into
from tests.support.kv.waiters import LONG_S, until


@pytest.fixture
def rows() -> list[Row]:
    return []


@pytest.fixture
def store(kv_store: kv.Client, rows: list[Row]) -> Iterator[kv.Client]:
    recorder: Any = SimpleNamespace(enabled=True, now_ns=int, record=lambda _, row: rows.append(row), flush=int)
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
