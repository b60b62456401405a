"""`t.enqueue`, `t.ack` and `t.dequeue` in a transaction commit atomically with its other writes.

`store` is a real client of in-memory servers (tests/unit/kv/conftest.py). Tests with the `api` fixture run twice: with
blocking calls, and with `store.aio`. `await done(x)` awaits `x` only with `store.aio`. `outside(f)` runs `f` outside
the current transaction.
"""

from __future__ import annotations

import pickle
from typing import Any

import pytest
import ray.util.queue

from raft_actors import kv
from raft_actors.kv.protocol import queues, results, transactions
from raft_actors.kv.protocol.commands import CALL_KEYS_MAX, encode_add, encode_commit
from raft_actors.kv.server.machine import KVMachine
from tests.support import error_cases
from tests.support.kv.apis import Api, done, outside
from tests.support.kv.clocks import Clocks
from tests.support.kv.queues import enqueue_of
from tests.support.kv.store import GENEROUS
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.timeout(60)


@pytest.fixture(params=["transact", "block"])
def run(request: pytest.FixtureRequest, api: Api) -> Any:
    """Runs a function as a transaction: once through `transact`, and once in a `with` block."""
    return getattr(api, request.param)


def counts(jobs: kv.types.Queue) -> tuple[int, int]:
    state = jobs.state()
    return state.waiting, state.claimed


def step(store: Any, job: Any, **options: Any) -> Any:
    """Returns a function that makes a write of each kind."""

    async def function(t: Any) -> None:
        t.put("result", 1)
        t.add(store.counter("count"))
        t.enqueue(store.queue("next", **options), "item")
        t.ack(job)

    return function


@pytest.fixture
def job(store: kv.Client, api: Api) -> Any:
    store.queue("jobs").put("job")
    return api.run(api.store.queue("jobs").claim)


def test_all_writes_are_one_entry(store: kv.Client, servers: WatchedServers, api: Api, run: Any, job: Any) -> None:
    before = servers.group.index
    run(step(api.store, job))
    assert servers.group.index == before + 1
    assert (store.scan(), counts(store.queue("jobs")), job.alive) == ({"count": 1, "result": 1}, (0, 0), False)
    assert store.queue("next").get_nowait() == "item"


def test_a_claims_block_sends_no_second_ack(store: kv.Client, servers: WatchedServers, api: Api) -> None:
    store.queue("jobs").put("job")

    async def work() -> int:
        async with await store.aio.queue("jobs").claim() as job:
            await store.aio.transact(step(store.aio, job))
            await store.aio.get("the body is not cancelled")
            return servers.group.index

    if api.store is store:
        with store.queue("jobs").claim() as job:
            api.transact(step(store, job))
            index = servers.group.index
    else:
        index = api.run(work)
    assert (servers.group.index, counts(store.queue("jobs"))) == (index, (0, 0))


@pytest.mark.parametrize("error", [LookupError, kv.Conflict])
def test_after_an_abort_nothing_happened_and_the_claim_is_held(
    store: kv.Client, api: Api, job: Any, error: Any
) -> None:
    async def abort(t: Any) -> None:
        await step(api.store, job)(t)
        await done(t.get("read"))
        if error is LookupError:
            raise error
        outside(store.put, "read", 1)

    with error_cases.raises(error):
        api.block(abort)
    assert (store.get_many(["result", "count"]), counts(store.queue("next")), job.alive) == ({}, (0, 0), True)
    api.run(job.ack)
    assert counts(store.queue("jobs")) == (0, 0)


@pytest.mark.parametrize("write", ["put", "delete"])
def test_a_write_with_another_version_rejects_the_commit(
    store: kv.Client, run: Any, api: Api, job: Any, write: str
) -> None:
    def step_if(version: int) -> Any:
        async def function(t: Any) -> None:
            await done(t.get("other"))
            t.put("known", 2, if_version=version) if write == "put" else t.delete("known", if_version=version)
            t.put("known", 3)
            await step(api.store, job)(t)

        return function

    current = store.put("known", 1)
    for version in (0, current - 1):
        with pytest.raises(kv.VersionMismatch) as caught:
            run(step_if(version))
        assert (caught.value.current, caught.value.expected, caught.value.outcome) == (current, version, "not_done")
    assert (store.scan(), job.alive) == ({"known": 1}, True)
    run(step_if(current))
    assert (store.scan(), counts(store.queue("jobs"))) == ({"count": 1, "known": 3, "result": 1}, (0, 0))


@pytest.mark.parametrize("version", [-1, "1", 2], ids=["negative", "text", "a second one"])
def test_a_bad_version_is_rejected_at_once(store: kv.Client, version: Any) -> None:
    with store.transaction() as t:
        t.put("a", 1, if_version=0)
        with pytest.raises(kv.InvalidArgument):
            t.delete("a", if_version=version)
    assert store.scan() == {"a": 1}


@pytest.mark.long
def test_a_key_that_is_read_and_has_a_version_counts_once(store: kv.Client) -> None:
    keys = [str(number) for number in range(5_001)]
    with store.transaction() as t:
        t.get_many(keys)
        for key in keys:
            t.put(key, 1, if_version=0)
    assert store.count() == len(keys)


def test_a_second_run_writes_once(store: kv.Client, api: Api, job: Any) -> None:
    async def conflict_once(t: Any) -> None:
        await step(api.store, job)(t)
        if await done(t.get("read")) is None:
            outside(store.put, "read", 1)

    api.transact(conflict_once)
    assert (store.get("count"), counts(store.queue("next")), counts(store.queue("jobs"))) == (1, (1, 0), (0, 0))


@pytest.mark.parametrize("is_known", [False, True], ids=["the store knows", "the process knows"])
def test_a_lost_claim_rejects_the_commit(store: kv.Client, api: Api, run: Any, job: Any, is_known: bool) -> None:
    if is_known:
        api.run(job.end)
    else:
        store.end_lease(job.id)
    with pytest.raises(kv.ClaimLost) as caught:
        run(step(api.store, job))
    assert (caught.value.outcome, job.alive) == ("not_done", False)
    assert (store.scan(), counts(store.queue("next")), store.queue("jobs").state().unfinished) == ({}, (0, 0), 1)


def test_a_lost_claim_costs_no_other_claim(store: kv.Client) -> None:
    jobs = store.queue("jobs")
    jobs.put_nowait_batch([1, 2])
    lost, kept = jobs.claim(), jobs.claim()
    store.end_lease(lost.id)
    with pytest.raises(kv.ClaimLost):
        store.transact(lambda t: (t.ack(kept), t.ack(lost)))
    kept.ack()
    assert jobs.state().unfinished == 1


def test_a_full_queue_rejects_the_commit(store: kv.Client, api: Api, run: Any, job: Any) -> None:
    store.queue("next", 1).put("there")
    with pytest.raises(kv.Full) as caught:
        run(step(api.store, job))
    assert isinstance(caught.value, ray.util.queue.Full)
    assert (store.scan(), counts(store.queue("jobs")), job.alive) == ({}, (0, 1), True)


def test_other_settings_reject_the_commit(store: kv.Client, api: Api, job: Any) -> None:
    store.queue("next", tries=2).put("there")
    with error_cases.SETTINGS_DIFFER.raises():
        api.transact(step(api.store, job, tries=3))
    assert (store.scan(), counts(store.queue("next")), job.alive) == ({}, (1, 0), True)


def test_an_ack_frees_its_key_and_capacity_for_an_enqueue(store: kv.Client) -> None:
    jobs = store.queue("jobs", 1)
    jobs.put("first", key="k")
    job = jobs.claim()
    with store.transaction() as t:
        t.enqueue(jobs, "second", key="k")
        t.enqueue(jobs, "duplicate", key="k")
        t.ack(job)
        t.ack(job)
    assert (counts(jobs), jobs.get_nowait()) == ((1, 0), "second")


def test_items_keep_their_order_and_their_delay(store: kv.Client, clocks: Clocks) -> None:
    jobs = store.queue("jobs")
    with store.transaction() as t:
        t.enqueue(jobs, "late", delay_s=3)
        for number, queue in enumerate([jobs, store.aio.queue("jobs"), jobs]):
            t.enqueue(queue, number)
    assert (jobs.get_nowait_batch(3), jobs.state().delayed) == ([0, 1, 2], 1)
    clocks.pass_time(4)
    assert jobs.get_nowait() == "late"


def test_a_batch_is_acknowledged_whole(store: kv.Client) -> None:
    jobs = store.queue("jobs")
    jobs.put_nowait_batch(range(5))
    with jobs.claim_many(5) as batch:
        store.transact(lambda t: (t.add(store.counter("count"), len(batch)), t.ack(batch)))
    assert (store.get("count"), counts(jobs)) == (5, (0, 0))


@pytest.mark.long
def test_an_unknown_outcome_ends_the_claim(store: kv.Client, servers: WatchedServers, api: Api, job: Any) -> None:
    servers.answering = False
    with pytest.raises(kv.OperationError) as caught:
        api.transact(step(api.store, job), timeout_s=0.3)
    servers.answering = True
    assert (caught.value.outcome, job.alive) == ("unknown", False)


def test_bad_input_is_rejected_at_once(store: kv.Client) -> None:
    jobs = store.queue("jobs")
    jobs.put("job")
    job = jobs.claim()
    t: Any
    with store.lease() as lease, store.transaction() as t:
        for call in (
            lambda: t.enqueue("jobs", 1),
            lambda: t.enqueue(kv.Client("other").queue("jobs"), 1),
            lambda: t.enqueue(jobs, 1, delay_s=-1),
            lambda: t.enqueue(jobs, 1, key=""),
            lambda: t.ack(lease),
            lambda: t.ack(pickle.loads(pickle.dumps(job))),
        ):
            with pytest.raises(kv.InvalidArgument):
                call()
    assert counts(jobs) == (0, 1)


def test_keys_and_items_are_bounded_together(store: kv.Client) -> None:
    def too_many(t: kv.Transaction) -> None:
        t.put("a", 1)
        for number in range(CALL_KEYS_MAX):
            t.enqueue(jobs, number)

    jobs = store.queue("jobs")
    with error_cases.TOO_MANY_KEYS.raises():
        store.transact(too_many)
    assert (store.scan(), counts(jobs)) == ({}, (0, 0))


@pytest.mark.parametrize(
    ("adds", "enqueue", "error"),
    [
        ("nn", enqueue_of(1), error_cases.COMMAND_MALFORMED),
        ("n", enqueue_of(1)._replace(is_forced=True), error_cases.COMMAND_MALFORMED),
        ("n", enqueue_of(*range(CALL_KEYS_MAX)), error_cases.TOO_MANY_KEYS),
    ],
    ids=["one counter twice", "forced", "too many"],
)
def test_the_machine_validates_the_command_itself(adds: str, enqueue: queues.Enqueue, error: Any) -> None:
    machine = KVMachine(GENEROUS)
    transact = transactions.Transact(
        encode_commit((), {}, {}, limits=GENEROUS),
        [encode_add(key, 1, limits=GENEROUS) for key in adds],
        enqueues=[queues.encode_enqueue(enqueue, limits=GENEROUS)],
    )
    with error_cases.raises(error):
        results.fields_of(machine.apply(1, transactions.encode_transact(transact, limits=GENEROUS)))
    assert machine.write_count == 0


def test_a_restored_replica_continues_alike(store: kv.Client, servers: WatchedServers, api: Api, job: Any) -> None:
    restored, *others = servers.group.machines
    restored.restore(iter([memoryview(b"".join(restored.snapshot()))]))
    api.transact(step(api.store, job))
    assert {b"".join(each.snapshot()) for each in others} == {b"".join(restored.snapshot())}


def dequeuing(api: Api, *keys: str) -> Any:
    async def function(t: Any) -> None:
        for key in keys:
            t.dequeue(api.store.queue("jobs"), key=key)

    return function


class TestDequeue:
    @pytest.mark.parametrize("delay_s", [0, 60])
    def test_dequeue_removes_one_item_and_frees_its_bytes_in_a_full_store(
        self, store: kv.Client, api: Api, run: Any, delay_s: float
    ) -> None:
        jobs = store.queue("jobs")
        store.queue("other").put("other", key="b")
        jobs.put_nowait_batch(["before"])
        before_bytes = store.quota().state_bytes
        jobs.put(bytes(1000), key="b", delay_s=delay_s)
        added_bytes = store.quota().state_bytes - before_bytes
        jobs.put("after", key="c")
        full_bytes = store.quota().state_bytes
        store.set_quota(1)
        run(dequeuing(api, "b", "b", "missing"))
        assert full_bytes - store.quota().state_bytes == added_bytes
        assert ([item.key for item in jobs.state().items], store.queue("other").qsize()) == ([None, "c"], 1)

    def test_dequeue_removes_a_claimed_item(self, store: kv.Client, api: Api, run: Any) -> None:
        jobs = store.queue("jobs")
        jobs.put("job", key="a")
        claim = jobs.claim()
        run(dequeuing(api, "a"))
        with pytest.raises(kv.ClaimLost):
            claim.ack()
        assert jobs.state().items == []

    def test_dequeue_ignores_a_dead_letter_until_it_is_retried(self, store: kv.Client, api: Api, run: Any) -> None:
        jobs = store.queue("jobs", tries=1)
        jobs.put("older", key="older", delay_s=60)
        jobs.put("job", key="a")
        jobs.claim().release(count_try=True)
        run(dequeuing(api, "a"))
        assert jobs.retry_dead() == 1
        run(dequeuing(api, "a"))
        assert [item.key for item in jobs.state().items] == ["older"]

    @pytest.mark.slow
    def test_dequeue_rejects_a_search_through_a_long_queue(self, store: kv.Client, api: Api) -> None:
        jobs = store.queue("jobs", tries=1)
        jobs.put_nowait_batch(range(CALL_KEYS_MAX))
        jobs.put("older")
        jobs.put("job", key="retried")
        jobs.put("job", key="a")
        older = jobs.claim_many(CALL_KEYS_MAX), jobs.claim()
        jobs.claim().release(count_try=True)
        jobs.retry_dead()
        api.transact(dequeuing(api, "a"))
        with error_cases.TOO_MANY_KEYS.raises():
            api.transact(dequeuing(api, "retried"))
        older[0].ack()
        api.transact(dequeuing(api, "retried"))
        assert counts(jobs) == (0, 1)

    @pytest.mark.parametrize(("order", "left"), [("dequeue enqueue", ["new"]), ("enqueue dequeue", [])])
    def test_dequeue_is_ordered_with_an_enqueue_of_the_same_key(
        self, store: kv.Client, order: str, left: list[str]
    ) -> None:
        jobs = store.queue("jobs", maxsize=1)
        jobs.put("old", key="a")
        with store.transaction() as t:
            for call in order.split():
                getattr(t, call)(jobs, *["new"] * (call == "enqueue"), key="a")
        assert [kv.decode(item.value) for item in jobs.state().items] == left
