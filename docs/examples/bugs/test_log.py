"""Two wrong ways to add an entry to a log, and their corrections: pytest --tb=short test_log.py

No entry may be logged twice, and no acknowledged entry may be missing. Each coroutine has its own client, which
names it in the story. `log_with_retries` repeats an append that timed out, which may still take effect; test_log.txt
shows that failure. `log_under_a_lock` reports success after it has lost its lock, although the fence may have
rejected its put.
"""

import asyncio
import contextlib

import raft_actors
from raft_actors import kv


async def log_with_retries(store, entry):
    while True:
        try:
            return await store.append("log", f"{entry} ")
        except kv.OperationError:
            continue


async def log_under_a_lock(store, entry):
    try:
        async with store.lock("log", ttl_s=5):
            log = await store.get("log", "")
            await asyncio.sleep(0.3)  # some work
            await store.put("log", f"{log}{entry} ")
    except kv.LeaseEnded:
        pass  # the lock has expired, so there is nothing to release


async def write_entries(log, store, name):
    acknowledged = []
    for entry in (f"{name}-{number}" for number in range(4)):
        with contextlib.suppress(kv.OperationError):  # a call may fail under faults
            await log(store, entry)
            acknowledged.append(entry)
        await asyncio.sleep(0.2)
    return acknowledged


def check_log(sim, log):  # random faults are already under way
    ann, bob = sim.gather(*(write_entries(log, sim.connect(name).aio, name) for name in ("ann", "bob")))
    sim.faults.heal()  # ends them
    entries = sim.connect().get("log", "").split()
    assert len(entries) == len(set(entries)), "an entry is logged twice"
    assert set(ann + bob) <= set(entries), "an entry is lost"


def with_retries(sim):
    check_log(sim, log_with_retries)


def under_a_lock(sim):
    check_log(sim, log_under_a_lock)


def test_retries():
    raft_actors.explore(with_retries)


def test_lock():
    raft_actors.explore(under_a_lock)


async def log_with_safe_retries(store, entry):
    while True:
        try:
            return await store.append("log", f"{entry} ")
        except kv.OperationError as error:
            if error.outcome != "not_done" or not error.retryable:
                raise


async def log_or_raise(store, entry):
    async with store.lock("log", ttl_s=5):
        log = await store.get("log", "")
        await asyncio.sleep(0.3)  # some work
        await store.put("log", f"{log}{entry} ")


def test_corrected_retries():
    raft_actors.explore(lambda sim: check_log(sim, log_with_safe_retries))


def test_corrected_lock():
    raft_actors.explore(lambda sim: check_log(sim, log_or_raise))
