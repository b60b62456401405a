"""A smoke test of every public call of the store on real Ray, both blocking and through `aio`.

The tests compare the calls that they made with the public API, so they fail until a new call is added here.
"""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
import ray

import raft_actors
from raft_actors import kv
from tests.support import error_cases
from tests.support.cluster.world import FAST, PATIENCE_S, Tally, shutting_down

pytestmark = pytest.mark.cluster

CONFIG = kv.Config(raft=FAST)
STEADY = raft_actors.RaftConfig(election_timeout_ms_min=2000, election_timeout_ms_max=4000, check_quorum_ms=4000)
"""Long timeouts, so that a stall of a second or two causes no election and no failed transfer."""
CLASSES = [
    "Client",
    "Transaction",
    "Lease",
    "Lock",
    "Semaphore",
    "Permit",
    "Barrier",
    "Election",
    "Queue",
    "Claim",
    "BatchClaim",
    "Counter",
    "RateLimiter",
    "Watch",
]


def calls_of(owner: Any) -> set[str]:
    return {f"{owner.__name__}.{name}" for name, _ in inspect.getmembers(owner, inspect.isfunction) if name[0] != "_"}


class Spy:
    """A proxy for a blocking or an async object, which makes each call awaitable and records its name."""

    def __init__(self, real: Any, called: set[str]) -> None:
        self.real = real
        self._called = called

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any, **options: Any) -> Any:
            self._called.add(f"{getattr(self.real, '__name__', type(self.real).__name__)}.{name}")
            result = getattr(self.real, name)(*arguments, **options)
            if inspect.isawaitable(result):
                result = await result
            elif isinstance(result, Future):
                result = result.result()
            is_ours = type(result).__name__.removeprefix("Async") in (*CLASSES, "Members")
            return Spy(result, self._called) if is_ours else result

        return call


def run_blocking(coroutine: Any) -> None:
    with pytest.raises(StopIteration):  # blocking calls never suspend it
        coroutine.send(None)


async def first(items: Any) -> Any:
    return await anext(items) if hasattr(items, "__anext__") else next(items)


async def keys(store: Spy) -> None:
    version = await store.put("k/a", "1")
    assert await store.append("k/a", "2") > version
    assert await store.get("k/a") == (await store.get_versioned("k/a")).value == "12"
    assert (await store.put_many({"k/b": 1, "k/c": 2})).keys() == {"k/b", "k/c"}
    assert await store.get_many(["k/b", "k/c"]) == await store.scan("k/", start_after="k/a") == {"k/b": 1, "k/c": 2}
    assert await first(await store.scan_iter("k/")) == ("k/a", "12")
    assert (await store.commit(compare=[kv.version_of("k/d") == 0, kv.value_of("k/b") == 1], then={"k/d": 3})).held
    assert await store.delete("k/c")
    await store.put("gone/soon", 1, ttl_s=0.05)
    assert await store.wait_for("gone/soon", lambda value: value is None) is None  # in an idle store
    await store.put("gone/now", 1)
    assert (await store.contains("gone/now"), await store.count("gone/")) == (True, 1)
    assert await store.delete_prefix("gone/") == 1
    assert kv.decode(await store.encode({"a": 1})) == {"a": 1}
    quota = await store.quota()
    assert await store.set_quota(quota.state_bytes_max) == quota
    with error_cases.NO_STORAGE_PATH.raises():  # test_archiving.py has a store with one
        await store.flush()
    with await store.span("job", id=1):
        assert await store.wait_for("k/d") == 3
    watch = await store.watch("k/d")
    assert (await first(watch.real)).value == 3
    await watch.close()


async def transactions(store: Spy) -> None:
    async def body(t: Spy) -> None:
        assert (await t.get("k/b"), await t.get_many(["k/d"]), await t.scan("k/d")) == (1, {"k/d": 3}, {"k/d": 3})
        await t.put("k/e", 4)
        await t.delete("k/d")
        await t.add(store.real.counter("k/n"), 2)
        await t.enqueue(jobs.real, "withdrawn", key="w")
        await t.dequeue(jobs.real, key="w")
        await t.enqueue(jobs.real, "next")
        await t.ack(job.real)

    jobs = await store.queue("k/jobs")
    await jobs.put("first")
    job = await jobs.claim()
    t = await store.transaction()
    if hasattr(t.real, "__aenter__"):
        async with t.real:
            await body(t)
    else:
        with t.real:
            await body(t)
    assert await store.transact(lambda t: t.get_many(["k/d", "k/e", "k/n"])) == {"k/e": 4, "k/n": 2}
    assert await jobs.get_nowait() == "next"
    await jobs.shutdown()


async def leases(store: Spy) -> None:
    for ends_itself in (True, False):
        lease = await store.lease()
        await store.put("leased", 1, lease=lease.real)
        await (lease.end() if ends_itself else store.end_lease(lease.real.id))
        assert await store.get("leased") is None
    for lock in (await store.lock("lock"), await store.semaphore("semaphore", permits=2)):
        for end in ("release", "end", None):
            permit = await lock.acquire()
            assert len(await store.contenders()) == 1
            await (getattr(permit, end)() if end else lock.release())
            assert await store.contenders() == []
        assert not await lock.locked()
        permit = await lock.try_acquire()
        assert await lock.locked() is isinstance(
            lock.real, kv.types.Lock | kv.types.AsyncLock
        )  # the semaphore has another permit
        await permit.release()
        await lock.cancel()
    barrier = await store.barrier("barrier", parties=1)
    assert (await barrier.wait()).rank == 0
    await barrier.cancel()
    for named, settings in ((lock, {"permits": 3}), (barrier, {"parties": 3})):
        await named.configure(**settings)
        assert await named.settings() == settings
        assert await named.delete()
    election = await store.election("election")
    assert await first(await election.observe()) is None
    assert await election.run(lambda term: store.real.put("led", 1, fence=term)) > 0
    term = await (await election.lead()).acquire()
    await term.release()
    await election.cancel()


async def queues(store: Spy) -> None:
    jobs = await store.queue("jobs", 5, tries=1)
    await jobs.put(0)
    await jobs.put_nowait(1)
    await jobs.put_nowait_batch([2, 3, 4])
    assert (await jobs.qsize(), await jobs.size(), await jobs.full(), await jobs.empty()) == (5, 5, True, False)
    assert list((await jobs.peek(limit=2)).values()) == [0, 1]
    assert (await jobs.get(), await jobs.get_nowait(), await jobs.get_nowait_batch(1)) == (0, 1, [2])
    await (await jobs.claim()).ack()
    await (await jobs.claim()).release(count_try=True)
    assert await jobs.retry_dead() == 1
    await (await jobs.claim()).end()
    await (await jobs.claim_many(5)).end()
    await (await jobs.claim_many(5)).release(error="no")
    assert [letter.error for letter in await jobs.dead_letters()] == ["no"]
    assert (await jobs.state()).dead == await jobs.drop_dead() == 1
    assert (await jobs.put(5, key="k"), await jobs.put(5, key="k")) == (True, False)
    await (await jobs.claim_many(5)).ack()
    await jobs.join(timeout_s=PATIENCE_S)
    await jobs.configure(tries=2)
    assert await jobs.settings() == {"maxsize": 5, "tries": 2}
    await jobs.put(6, delay_s=60)
    assert await jobs.clear() == 1
    assert await jobs.delete()
    await jobs.shutdown()
    counter = await store.counter("count")
    assert await counter.add(2) == await counter.get() == 2
    limiter = await store.rate_limiter("limit", per_s=100)
    await limiter.take()
    await limiter.configure(per_s=5)
    assert await limiter.settings() == {"per_s": 5}
    assert await store.names("limit") == [("rate_limiter", "limit", {"per_s": 5})]
    assert await limiter.delete()


async def futures(store: Spy) -> None:
    assert await store.submit_put("f/a", "1") < await store.submit_append("f/a", "2")
    assert await store.submit_get("f/a") == (await store.submit_get_versioned("f/a")).value == "12"
    assert await store.submit_put_many({"f/b": 1})
    assert await store.submit_delete("f/a")
    assert (await store.submit_contains("f/a"), await store.submit_count("f/")) == (False, 1)
    await store.submit_set_quota((await store.submit_quota())[1])
    with error_cases.NO_STORAGE_PATH.raises():
        await store.submit_flush()
    assert (await store.submit_commit(then={"f/c": 2})).held
    assert await store.submit_get_many(["f/b", "f/c"]) == await store.submit_scan("f/") == {"f/b": 1, "f/c": 2}


@pytest.fixture(scope="module")
def running(ray_cluster: None, module_data_dir: str) -> Iterator[str]:
    with shutting_down("every") as name:
        kv.start(name, members=1, data_dir=module_data_dir, config=CONFIG).close()
        yield name


@pytest.mark.quick
@pytest.mark.parametrize("prefix", ["", "Async"], ids=["blocking", "aio"])
def test_every_client_call_works(running: str, prefix: str) -> None:
    called: set[str] = set()
    client = kv.connect(running, timeout_s=PATIENCE_S)
    client.commit(then=dict.fromkeys(client.scan(), kv.MISSING))

    async def tour() -> None:
        store = Spy(client.aio if prefix else client, called)
        for part in (keys, transactions, leases, queues, *(() if prefix else (futures,))):
            await part(store)

    (asyncio.run if prefix else run_blocking)(tour())
    if not prefix:
        asyncio.run(Spy(client.queue("jobs"), called).put_async("a"))
        assert asyncio.run(Spy(client.queue("jobs"), called).get_async()) == "a"
        with client.mark_step(rate=1):
            called.add("Client.mark_step")
    run_blocking(Spy(client, called).close())
    classes = [getattr(kv if name == "Client" else kv.types, prefix + name) for name in CLASSES]
    assert set().union(*map(calls_of, classes)) - called == set()


def test_every_management_call_works(group_name: str, data_dir: str, tmp_path: Path) -> None:
    called = {f"{kv.__name__}.{name}" for name in ("value_of", "version_of")}
    called |= {f"{kv.admin.__name__}.{verb}_archive" for verb in ("inspect", "verify", "delete")}  # these need no Ray
    package, admin, backup = Spy(kv, called), Spy(kv.admin, called), str(tmp_path / "backup")

    async def tour() -> None:
        store = await package.start(group_name, members=2, data_dir=data_dir, config=kv.Config(raft=STEADY))
        with await package.due_at(time.monotonic()):
            await store.put("k", {1, 2})
        assert await package.decode(ray.get(store.real.servers[kv.status(group_name).leader].get.remote("k"))) == {1, 2}
        members = await package.membership(group_name)
        assert await members.add() == 2
        with error_cases.ALREADY_VOTER.raises():
            await members.promote(2)
        assert await members.move_leader(2) == 2
        await members.replace(0)
        await members.wait_for_all()
        assert await members.rebalance() == 1, "this cluster has one machine"
        await members.remove(1)
        assert [member.id for member in await members.list()] == [0, 2]
        assert (await package.status(group_name)).has_quorum
        await store.put("expiring", 1, ttl_s=3600)
        await store.set_quota(1)
        other_quota = kv.Config(raft=STEADY, limits=kv.Limits(state_bytes_max=10**6))
        assert kv.start(group_name, data_dir=data_dir, config=other_quota).quota().state_bytes_max == 1
        assert any(each.state_bytes and each.state_bytes_max == 1 for each in kv.status(group_name).members)
        await admin.save_snapshot(group_name, backup)
        with error_cases.NO_STORAGE_PATH.raises():  # test_restoring.py has a store with one
            await admin.recover_from_archive(group_name)
        await package.shutdown(group_name)
        plan = await admin.plan_recovery(group_name, 2, data_dir=data_dir)
        await admin.recover(plan, force_new_cluster=True, data_dir=data_dir, config=kv.Config(raft=STEADY))
        assert await (await package.connect(group_name)).get("k", timeout_s=PATIENCE_S) == {1, 2}
        await package.shutdown(group_name, delete_data=True)
        restored = await admin.restore_snapshot(backup, group_name, members=1, data_dir=data_dir, config=CONFIG)
        assert await restored.get("k", timeout_s=PATIENCE_S) == {1, 2}
        assert await restored.contains("expiring")
        with pytest.raises(kv.StoreFull):
            await restored.put("more", 1)
        await package.register_types(kv.TypeRule("no_such_module.Secret", reject="keep it out of the store"))

    run_blocking(tour())
    functions = {
        f"{module.__name__}.{name}"
        for module in (kv, kv.admin)
        for name in module.__all__
        if inspect.isfunction(function := getattr(module, name))
        if ".durable_actors." not in function.__module__  # tests/integration/addons uses those
    }
    assert (functions | calls_of(raft_actors.Members)) - called == set()


def test_every_call_of_a_group_works(group_name: str, data_dir: str, tmp_path: Path) -> None:
    called: set[str] = set()
    options = {"members": 1, "data_dir": data_dir, "storage_path": tmp_path / "archive", "config": FAST}
    raft_actors.start(group_name, Tally, **options).close()
    with raft_actors.connect(group_name, timeout_s=PATIENCE_S) as real:

        async def tour(group: Spy) -> None:
            count = await group.submit(b"a")
            assert await group.query(b"") == b'{"a": %s}' % count
            await group.flush()

        asyncio.run(tour(Spy(real.aio, called)))
        run_blocking(tour(blocking := Spy(real, called)))
        assert [member.role for member in real.status()] == ["leader"]
        with real.mark_step(rate=1), real.span("job", id=1):
            called.update({"Group.mark_step", "Group.span"})
        run_blocking(blocking.shutdown())
    called |= {"Group.status", "Group.close"}
    assert (calls_of(raft_actors.Group) | calls_of(raft_actors.AsyncGroup)) - called == set()
