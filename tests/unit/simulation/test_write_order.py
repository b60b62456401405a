"""A client's writes of one key take effect in the order of the calls, also on a network that loses a fifth of them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

import pytest

import raft_actors
from raft_actors import Simulation, analysis, kv
from raft_actors.analysis.checker.search import judge
from raft_actors.client.sender import NOT_SENT

ROUNDS = 15
Write = Callable[[Any, str], Coroutine[Any, Any, Any]]


@pytest.fixture
def sim() -> Iterator[Simulation[kv.Client]]:
    with raft_actors.simulate(seed=1) as given:
        yield given


def connected(sim: Simulation[kv.Client]) -> kv.Client:
    """Returns a client that has found the leader, and then loses a fifth of its requests."""
    store = sim.connect("writer", timeout_s=60)
    store.put("first", 0)
    sim.faults.drop(request=0.2)
    return store


def test_a_lease_is_renewed_while_writes_with_that_lease_are_held_back(sim: Simulation[kv.Client]) -> None:
    store = sim.connect("writer", timeout_s=60)
    lease = store.lease(ttl_s=5)
    store.put("owner", "writer", lease=lease)
    sim.faults.delay((300, 300), src="writer")
    began_s = sim.now_s
    # With such different timeouts, each write needs a batch of its own.
    pairs = [(store.aio.put("a", 0, lease=lease), store.aio.delete("a", timeout_s=600)) for _ in range(15)]
    sim.gather(*(write for pair in pairs for write in pair))
    assert sim.now_s - began_s > 8
    assert store.get("owner") == "writer"


def test_a_blocking_put_follows_a_submitted_one(sim: Simulation[kv.Client]) -> None:
    store = connected(sim)
    for number in range(ROUNDS):
        early = store.submit_put(f"{number}", "early")
        sim.sleep(0.001)  # so that the two do not share a batch
        assert store.put(f"{number}", "late") > early.result()


async def put(store: Any, key: str) -> None:
    await store.put(key, "x")


LATER_WRITES: dict[str, tuple[Write, object]] = {
    "append": (lambda store, key: store.append(key, "y"), "xy"),
    "delete": (lambda store, key: store.delete(key), None),
    "put_many": (lambda store, key: store.put_many({"other": 0, key: "y"}), "y"),
    "commit": (lambda store, key: store.commit(compare=[], then={key: "y"}), "y"),
    "transact": (lambda store, key: store.transact(lambda tx: _transact(tx, key)), "y"),
    "delete_prefix": (lambda store, key: store.delete_prefix(key[:-1]), None),
}


async def _transact(transaction: Any, key: str) -> None:
    transaction.put(key, "y")


def run_pair(sim: Simulation[kv.Client], early: Coroutine[Any, Any, Any], late: Coroutine[Any, Any, Any]) -> list[Any]:
    """Starts the second call while the first is in flight, and returns both results."""
    first = sim.spawn(early)
    sim.sleep(0.001)
    return sim.gather(first, late)


@pytest.mark.parametrize("name", LATER_WRITES)
def test_every_write_follows_a_put_of_its_key(sim: Simulation[kv.Client], name: str) -> None:
    store, (write, expected) = connected(sim), LATER_WRITES[name]
    keys = [f"{number}/a" for number in range(ROUNDS)]
    for key in keys:
        run_pair(sim, put(store.aio, key), write(store.aio, key))
    assert store.get_many(keys) == ({} if expected is None else dict.fromkeys(keys, expected))


@pytest.mark.parametrize("name", ["delete", "put_many", "commit", "delete_prefix"])
def test_a_put_follows_every_write_of_its_key(sim: Simulation[kv.Client], name: str) -> None:
    store, (write, _) = connected(sim), LATER_WRITES[name]
    keys = [f"{number}/a" for number in range(ROUNDS)]
    for key in keys:
        run_pair(sim, write(store.aio, key), put(store.aio, key))
    assert store.get_many(keys) == dict.fromkeys(keys, "x")


def test_a_commit_follows_a_put_of_a_key_that_it_only_compares(sim: Simulation[kv.Client]) -> None:
    store = connected(sim)
    for key in map(str, range(ROUNDS)):
        run_pair(sim, put(store.aio, key), store.aio.commit(compare=kv.value_of(key) == "x", then={"seen": key}))
        assert store.get("seen") == key


def test_counters_queues_and_settings_keep_the_order(sim: Simulation[kv.Client]) -> None:
    store = connected(sim)
    counter, jobs = store.aio.counter("sum"), store.aio.queue("jobs")
    for number in range(0, 2 * ROUNDS, 2):
        assert run_pair(sim, counter.add(), counter.add()) == [number + 1, number + 2]
        run_pair(sim, jobs.put(number), jobs.put(number + 1))
        run_pair(sim, jobs.configure(tries=1), jobs.configure(tries=2))
        assert store.queue("jobs").settings()["tries"] == 2
    assert store.queue("jobs").get_nowait_batch(2 * ROUNDS) == list(range(2 * ROUNDS))


class TestHeldBack:
    """The put of "a" has been lost, and the network works again. The client has yet to repeat the put."""

    @pytest.fixture
    def store(self, sim: Simulation[kv.Client]) -> kv.Client:
        store = sim.connect()
        store.put("a", "old")
        sim.faults.drop(request=1)
        store.submit_put("a", "early")
        sim.sleep(0.001)
        sim.faults.heal()
        return store

    def test_it_fails_at_its_own_deadline_and_never_happens(self, sim: Simulation[kv.Client], store: kv.Client) -> None:
        began_s = sim.now_s
        with pytest.raises(kv.OperationError, match="earlier writes of the same key: try again") as raised:
            store.put("a", "late", timeout_s=0.03)
        assert (raised.value.outcome, raised.value.retryable) == ("not_done", True)
        assert sim.now_s - began_s == pytest.approx(0.03, abs=0.002)
        store.append("a", "!")
        assert store.get("a") == "early!"

    def test_cancelling_withdraws_it(self, sim: Simulation[kv.Client], store: kv.Client) -> None:
        async def cancelled() -> list[str]:
            late = asyncio.create_task(store.aio.put("a", "late"))
            await asyncio.sleep(0.03)
            late.cancel()
            with pytest.raises(asyncio.CancelledError) as raised:
                await late
            return raised.value.__notes__

        assert sim.gather(cancelled()) == [[NOT_SENT]]
        store.append("a", "!")
        assert store.get("a") == "early!"

    def test_a_close_by_ctrl_c_ends_it_unsent(self, sim: Simulation[kv.Client], store: kv.Client) -> None:
        late = store.submit_put("a", "late")
        sim.sleep(0.03)
        with pytest.raises(KeyboardInterrupt), store:
            raise KeyboardInterrupt
        error = late.exception()
        assert isinstance(error, kv.OperationError)
        assert (type(error).__name__, error.outcome) == ("ClientClosed", "not_done")

    def test_other_keys_and_leases_pass_it(self, sim: Simulation[kv.Client], store: kv.Client) -> None:
        held = [store.submit_append("a", "!") for _ in range(1_100)]  # more than a batch
        lease = store.lease()
        assert not held[0].done()
        assert store.put("b", 0, lease=lease) < held[0].result()
        held[-1].result()
        assert store.get("a") == "early" + "!" * len(held)

    def test_another_key_passes_more_held_keys_than_one_cut_reads(
        self, sim: Simulation[kv.Client], store: kv.Client
    ) -> None:
        large = dict.fromkeys(["a", *map(str, range(5_000))], 0)

        async def put_other() -> float:
            began_s = sim.now_s
            await store.aio.put("b", 0)
            return sim.now_s - began_s

        sim.sleep(0.02)  # the lost call is late by now, so no timer is left before its repeat
        *_, waited_s = sim.gather(store.aio.put_many(large), store.aio.put_many(large), put_other())
        assert waited_s < 0.02


@pytest.mark.slow
def test_many_callers_that_mix_writes_reads_and_delete_prefix_on_one_key_are_decided() -> None:
    async def call(store: kv.AsyncClient, rng: random.Random) -> None:
        for _ in range(10):
            text = f"{rng.random()} "
            calls = (store.put, "k", text), (store.append, "k", text), (store.get, "k"), (store.delete_prefix, "k")
            method, *arguments = rng.choice(calls)
            await method(*arguments)

    with raft_actors.simulate(seed=2) as sim:
        stores = [sim.connect().aio for _ in range(4)]
        sim.gather(*(call(stores[number % 4], random.Random(number)) for number in range(32)))
    (verdict,) = judge(analysis.run_calls(sim.run), steps_max=200_000)
    assert (verdict.judgement, verdict.call_count) == (analysis.Judgement.OK, 320)
