"""Every kind of command and state that a store has, and what has to be left of it in a later generation.

A later release adds to both. What it adds to `check` holds only for the data of that release and later ones.
"""

from __future__ import annotations

import asyncio
import datetime
import math
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from typing import Any

from raft_actors import kv
from raft_actors.kv.protocol import queue_requests
from raft_actors.kv.protocol.commands import ConditionKind
from raft_actors.kv.protocol.conditions import Condition

YEAR_S = 365 * 86_400
VALUES = {
    "bool": True,
    "bytes": b"\x00\xff",
    "dict": {"a": {"b": [1]}},
    "float": 1.5,
    "inf": math.inf,
    "int": -(2**63),
    "list": [1, "a", b"b", None],
    "none": None,
    "pickled": datetime.date(2020, 1, 2),
    "text": 'héllo\n"x"',
    "tuple": (1, 2),
    "ключ/é": "",
}
TTL_S = 5
"""Of leases: the shortest, so that a renewal comes soon."""


class Workload:
    """Leaves holders and waiters behind. A waiter is a task whose loop has stopped, so it uses no reservation."""

    def __init__(self, store: kv.Client) -> None:
        self._store = store
        self._kept: list[Any] = []
        self._runners = ExitStack()

    def run(self, prefix: str) -> None:
        """Sends every kind of command, with keys and names under `prefix`. For the next second, waiters have
        reservations."""
        self._keys(prefix)
        self._locks(prefix)
        self._queues(prefix)
        self._waiters(prefix, "late")
        time.sleep(TTL_S / 2)  # reservations pass unused, a key expires, and the leases are renewed
        self.reserve(prefix)

    def reserve(self, prefix: str) -> None:
        """Leaves waiters that have reservations for the next second."""
        self._waiters(prefix, "turn")

    def close(self) -> None:
        """Cancels the waiters, and releases what is held."""
        self._runners.close()
        self._store.close()

    def _keys(self, prefix: str) -> None:
        store = self._store
        store.put_many({f"{prefix}value/{key}": value for key, value in VALUES.items()})
        for part in ("a", b"a", ["a"]):
            for _ in range(2):
                store.append(f"{prefix}appended/{type(part).__name__}", part)
        version = store.put(f"{prefix}swapped", 1, if_version=0)
        store.put(f"{prefix}swapped", 2, if_version=version)
        with suppress(kv.VersionMismatch):
            store.put(f"{prefix}swapped", 3, if_version=version)
        store.put_many({f"{prefix}gone/{number}": number for number in range(3)})
        store.delete(f"{prefix}gone/0")
        store.delete_prefix(f"{prefix}gone/")
        store.put(f"{prefix}gone/soon", 1, ttl_s=0.1)
        store.put_many({f"{prefix}expiring": 1}, ttl_s=10 * YEAR_S)  # this passes while the data is stored
        key = f"{prefix}swapped"
        seen, value = kv.version_of(key), kv.value_of(key)
        holds = [seen != 0, seen < 2**62, seen <= 2**62, seen > 1, seen >= 1, value == 2, value == 2.0, value != 3]
        holds += [value == store.encode(2.0), value != store.encode(3)]
        # Only older clients send these two, which compare encodings.
        holds += [Condition(ConditionKind.VALUE_IS, key, 2), Condition(ConditionKind.VALUE_IS_NOT, key, 2.0)]
        store.commit(compare=holds, then={f"{prefix}then": 1})
        store.commit(compare=[seen == 0], then={f"{prefix}then": 2}, otherwise={f"{prefix}otherwise": 1})
        with suppress(kv.errors.TypeMismatch):
            store.commit(compare=kv.value_of(f"{prefix}value/pickled") != 1, then={f"{prefix}then": 3})
        store.counter(f"{prefix}counter").add(5)
        store.set_quota(1)  # not the present size: a key that expires meanwhile would make room
        with suppress(kv.StoreFull):
            store.put(f"{prefix}gone/refused", 1)
        with store.transaction() as transaction:
            transaction._may_overdraw = True  # as in a durable actor's commit
            transaction.put(f"{prefix}gone/overdrawn", 1)
        store.delete(f"{prefix}gone/overdrawn")
        store.set_quota(2**29)

    def _locks(self, prefix: str) -> None:
        store = self._store
        store.lease().end()
        self._kept.append(lease := store.lease(ttl_s=TTL_S))
        store.put(f"{prefix}leased", 1, lease=lease)
        store.counter(f"{prefix}leased").add()
        store.put(f"{prefix}leased/log", "a", lease=lease)
        store.append(f"{prefix}leased/log", "b")
        self._kept.append(held := _in_another_thread(store.lock(f"{prefix}lock").acquire))
        store.put(f"{prefix}fenced", 1, fence=held)
        with suppress(kv.LeaseEnded), store.lock(f"{prefix}outer") as outer:
            store.put(f"{prefix}fenced", 1, fence=held)  # two fences
            store.end_lease(outer.id)
            store.put(f"{prefix}fenced", 2, fence=held)  # which is rejected
        self._wait(lambda: store.aio.lock(f"{prefix}lock", timeout_s=0.1).acquire())
        self._wait(lambda: store.aio.lock(f"{prefix}lock").acquire())
        store.semaphore(f"{prefix}semaphore").configure(permits=2)
        self._kept.append(store.semaphore(f"{prefix}semaphore").acquire())
        self._kept.append(_in_another_thread(store.election(f"{prefix}election").lead().acquire))
        barrier = store.aio.barrier(f"{prefix}barrier", parties=2)
        self._wait(lambda: asyncio.gather(barrier.wait(), barrier.wait()))
        self._wait(barrier.wait)
        store.barrier(f"{prefix}configured").configure(parties=3)
        store.rate_limiter(f"{prefix}limiter").configure(per_s=0.01, burst=2)
        store.rate_limiter(f"{prefix}limiter").take()
        store.rate_limiter(f"{prefix}deleted").configure(per_s=1)
        store.rate_limiter(f"{prefix}deleted").delete()

    def _queues(self, prefix: str) -> None:
        store = self._store
        jobs = store.queue(f"{prefix}jobs", tries=1)
        jobs.put_nowait_batch(["acknowledged", "in a transaction", "dead", "dropped", "claimed"])
        jobs.put("waiting", key="once")
        jobs.put("delayed", delay_s=YEAR_S)
        jobs.put("dequeued", key="dequeued", delay_s=YEAR_S)
        _claim(jobs).ack()
        job = _claim(jobs)
        with store.transaction() as transaction:
            transaction.scan(f"{prefix}value/")
            transaction.ack(job)
            transaction.dequeue(jobs, key="dequeued")
            transaction.enqueue(jobs, "enqueued")
            transaction.add(store.counter(f"{prefix}counter"), 2)
        for _ in range(2):
            _claim(jobs).release(error="no such file")
        jobs.drop_dead(jobs.dead_letters()[1].number)
        self._kept.append(_claim(jobs))
        returned = store.queue(f"{prefix}returned")
        returned.put_nowait_batch(["put back", "behind it"])
        (job := _claim(returned)).ack()
        again = queue_requests.put_back(f"{prefix}returned".encode(), job.id, [*job._held.items])
        store._calls.wait(again)  # as after a cancelled `get`

    def _waiters(self, prefix: str, name: str) -> None:
        """Two consumers wait at an empty queue and two producers at a full one. The first of each gets a
        reservation."""
        store, empty, full = self._store, f"{prefix}{name}/empty", f"{prefix}{name}/full"
        store.queue(full, 1).put("first")
        for _ in range(2):
            self._wait(lambda: store.aio.queue(empty).claim())
            self._wait(lambda: store.aio.queue(full).put("more"))
        store.queue(empty).put("first")
        store.queue(full).get_nowait()

    def _wait(self, call: Callable[[], Awaitable[Any]]) -> None:
        """Runs the call until it waits in the store."""

        async def waiter() -> Any:
            with suppress(TimeoutError):
                return await call()

        loop = self._runners.enter_context(asyncio.Runner(loop_factory=asyncio.new_event_loop)).get_loop()
        self._kept.append(task := loop.create_task(waiter()))
        loop.run_until_complete(asyncio.wait([task], timeout=0.3))


def _in_another_thread[T](acquire: Callable[[], T]) -> T:
    """A lock fences the later commands of the thread that has acquired it, and the log must hold plain ones too."""
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(acquire).result()


def _claim(queue: kv.types.Queue) -> kv.types.Claim:
    claim = queue.claim()
    assert claim is not None
    return claim


def check(store: kv.Client, prefix: str) -> None:
    """Reads what `Workload.run` has left, whether or not its leases have ended yet."""
    assert repr(store.scan(f"{prefix}value/")) == repr({f"{prefix}value/{key}": each for key, each in VALUES.items()})
    assert list(store.scan(f"{prefix}appended/").values()) == [b"aa", ["a", "a"], "aa"]
    numbers = {"swapped": 2, "expiring": 1, "then": 1, "otherwise": 1, "counter": 7, "fenced": 1}
    assert {key: store.get(prefix + key) for key in numbers} == numbers
    assert store.scan(f"{prefix}gone/") == {}
    assert store.quota().state_bytes_max == 2**29
    assert store.semaphore(f"{prefix}semaphore").settings() == {"permits": 2}
    assert store.rate_limiter(f"{prefix}limiter").settings() == {"per_s": 0.01, "burst": 2}
    assert store.names(f"{prefix}deleted") == []
    jobs = store.queue(f"{prefix}jobs")
    assert jobs.settings() == {"tries": 1}
    assert (jobs.dead_letters()[0].value, jobs.dead_letters()[0].error) == ("dead", "no such file")
    assert not jobs.put("again", key="once")
    state = jobs.state()
    assert (state.delayed, state.waiting + state.claimed + state.dead) == (1, 4)
    assert [*store.queue(f"{prefix}returned").peek().values()] in ([], ["put back", "behind it"])  # since 4.0
