"""With full disks, writes that add data raise `DiskFull`, but deletes, locks and queue consumers keep working.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). They reject every write of the ordinary class
here. `await done(x)` awaits `x` only with `store.aio`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.core.types import WriteClass
from raft_actors.protocol.application_messages import LogFull
from tests.support.kv.apis import Api, done
from tests.support.kv.watched import WatchedServers

Call = Callable[[Any], Any]


async def _delete_in(t: Any) -> None:
    await done(t.get("text"))
    t.delete("text")


async def _put_in(t: Any) -> None:
    t.delete("text")
    t.put("new", 1)


REJECTED: dict[str, Call] = {
    "put": lambda store: store.put("text", ""),
    "append": lambda store: store.append("text", "!"),
    "put_many": lambda store: store.put_many({"new": 1}),
    "a commit that may put": lambda store: store.commit(then={"text": kv.MISSING}, otherwise={"new": 1}),
    "add": lambda store: store.counter("count").add(1),
    "a queue's put": lambda store: store.queue("jobs").put(3),
    "a queue's batch": lambda store: store.queue("jobs").put_nowait_batch([3, 4]),
    "configure": lambda store: store.rate_limiter("llm").configure(per_s=5),
}
PASSING: dict[str, Call] = {
    "get": lambda store: store.get("text"),
    "delete": lambda store: store.delete("text"),
    "delete_prefix": lambda store: store.delete_prefix("t"),
    "a commit that only deletes": lambda store: store.commit(then={"text": kv.MISSING}),
    "set_quota": lambda store: store.set_quota(1 << 20),
    "a queue's get": lambda store: store.queue("jobs").get(),
    "get_nowait_batch": lambda store: store.queue("jobs").get_nowait_batch(2),
    "clear": lambda store: store.queue("jobs").clear(),
    "drop_dead": lambda store: store.queue("jobs").drop_dead(),
    "retry_dead": lambda store: store.queue("jobs").retry_dead(),
    "deleting a queue": lambda store: store.queue("jobs").delete(),
    "a lease": lambda store: store.lease(),
    "a lock": lambda store: store.lock("lock").acquire(),
    "a try": lambda store: store.lock("lock").try_acquire(),
    "a semaphore": lambda store: store.semaphore("gpus", permits=2).acquire(),
    "a barrier": lambda store: store.barrier("start", parties=1).wait(),
    "a limiter": lambda store: store.rate_limiter("llm", per_s=10).take(),
}


@pytest.fixture(autouse=True)
def _full(store: kv.Client, servers: WatchedServers) -> None:
    store.put_many({"text": "twelve bytes", "count": 1})
    store.queue("jobs").put_nowait_batch([1, 2])
    servers.group.rejection = LogFull(is_disk=True, why="the disk of member 1 is full")
    servers.group.rejected_classes = {WriteClass.ORDINARY}


@pytest.mark.parametrize("call", REJECTED)
def test_a_call_that_adds_data_raises_disk_full(api: Api, servers: WatchedServers, call: str) -> None:
    write_count = servers.group.machines[0].write_count
    with pytest.raises(kv.errors.DiskFull, match="the disk of member 1 is full: delete data") as raised:
        api.run(REJECTED[call], api.store)
    assert raised.value.outcome == "not_done"
    assert servers.group.machines[0].write_count == write_count


@pytest.mark.parametrize("call", PASSING)
def test_a_call_that_frees_space_or_coordinates_succeeds(api: Api, call: str) -> None:
    api.run(PASSING[call], api.store)


def test_a_transaction_passes_if_it_only_deletes(api: Api, store: kv.Client) -> None:
    with pytest.raises(kv.errors.DiskFull):
        api.transact(_put_in)
    api.transact(_delete_in)
    assert "text" not in store


def test_a_transaction_passes_if_it_only_acknowledges(store: kv.Client) -> None:
    jobs = store.queue("jobs")
    with jobs.claim() as job:
        with pytest.raises(kv.errors.DiskFull):
            store.transact(lambda t: (t.ack(job), t.enqueue(jobs, 3)))
        store.transact(lambda t: t.ack(job))
    assert jobs.qsize() == 1


def test_deletes_succeed_among_concurrent_rejected_puts(store: kv.Client) -> None:
    store.get("text")
    futures = [(store.submit_put(f"new{n}", n), store.submit_delete(f"old{n}")) for n in range(200)]
    assert {(type(put.exception()), delete.exception()) for put, delete in futures} == {(kv.errors.DiskFull, None)}


def test_disk_full_in_a_claims_block_costs_the_item_no_try(store: kv.Client) -> None:
    jobs = store.queue("jobs")
    with pytest.raises(kv.errors.DiskFull), jobs.claim() as job:
        store.put("result", job.value)
    assert [item.tries for item in jobs.state().items] == [0, 0]
