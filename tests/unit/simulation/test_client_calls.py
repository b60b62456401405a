"""Every kind of call of the real client works in virtual time: blocking, with a future, and awaited."""

from __future__ import annotations

import asyncio
import concurrent.futures
import inspect
from collections.abc import Iterator
from typing import Any

import pytest

import raft_actors
from raft_actors import Simulation, kv
from raft_actors.kv.recipes.watch_hub import POLL_S


@pytest.fixture
def sim() -> Iterator[Simulation[kv.Client]]:
    with raft_actors.simulate(seed=1) as given:
        yield given


class Form:
    """Makes calls in one of the three forms, and waits for their results."""

    def __init__(self, sim: Simulation[kv.Client], name: str) -> None:
        self._sim, self._name = sim, name
        self._store = sim.connect()
        self.store: Any = self._store.aio if name == "aio" else self._store
        self.called = set[str]()

    def wait(self, result: Any) -> Any:
        async def awaited() -> Any:
            return await result

        return self._sim.gather(awaited())[0] if inspect.isawaitable(result) else result

    def __call__(self, method: str, *args: Any, **options: Any) -> Any:
        self.called.add(method)
        if self._name == "submit" and hasattr(self.store, f"submit_{method}"):
            return getattr(self.store, f"submit_{method}")(*args, **options).result()
        return self.wait(getattr(self.store, method)(*args, **options))


@pytest.fixture(params=["blocking", "aio"])
def form(request: pytest.FixtureRequest, sim: Simulation[kv.Client]) -> Form:
    return Form(sim, request.param)


async def later(seconds: float, call: Any, *args: Any) -> None:
    await asyncio.sleep(seconds)
    await call(*args)


@pytest.mark.parametrize("name", ["blocking", "submit", "aio"])
def test_every_call_of_the_client(sim: Simulation[kv.Client], name: str) -> None:
    call = Form(sim, name)
    version = call("put", "a", "x")
    assert call("get_versioned", "a").version == version
    call("append", "a", "y")
    assert call("get", "a") == call("get", "a", consistency="lease") == "xy"
    call("put_many", {"b/1": 1, "b/2": 2})
    assert call("get_many", ["b/1", "c"]) == {"b/1": 1}
    assert call("scan", "b/") == {"b/1": 1, "b/2": 2}
    assert (call("count", "b/"), call("contains", "b/1")) == (2, True)
    call("commit", compare=kv.version_of("c") == 0, then={"c": 3})
    assert call("wait_for", "c") == 3
    assert (call("delete", "c"), call("delete_prefix", "b/")) == (True, 2)
    assert call("set_quota", 2**26).state_bytes_max == call("quota").state_bytes_max == 2**26
    permit = call.wait(call("lock", "x").acquire())
    assert [each.lease_id for each in call("contenders")] == [permit.id]
    assert [each.name for each in call("names")] == ["x"]
    assert call("end_lease", permit.id)
    assert kv.decode(call("encode", 5)) == 5
    with pytest.raises(raft_actors.UnsupportedEnvironment, match="on Ray"):
        call("flush")
    sim.sleep(1)
    with call("span", "job"):
        assert call("get", "a", consistency="stale") == "xy"

    tested_below = {"scan_iter", "transact", "transaction", "watch", "lease", "semaphore", "election", "barrier"}
    tested_below |= {"queue", "counter", "rate_limiter"}
    assert {each for each in vars(kv.AsyncClient) if not each.startswith("_")} == call.called | tested_below


def test_a_scan_in_pages(sim: Simulation[kv.Client]) -> None:
    store, values = sim.connect(), {"a": 1, "b": 2, "c": 3}
    store.put_many(values)

    async def scan() -> dict[str, int]:
        return {key: value async for key, value in store.aio.scan_iter(limit=2)}

    assert sim.gather(scan()) == [dict(store.scan_iter(limit=2))] == [values]


def test_a_blocking_call_takes_the_fast_path(sim: Simulation[kv.Client]) -> None:
    store = sim.connect()
    store.put("a", 0)
    sender = store._calls.shared.get()
    fast_path = sender._fast_path
    assert fast_path is not None
    assert not fast_path.has_written
    store.put("a", 1)
    assert fast_path.has_written
    assert sender._fast_path is fast_path


def test_a_call_times_out_in_virtual_time(sim: Simulation[kv.Client], form: Form) -> None:
    for member in sim._world.members.values():
        member.kill()
    began_s = sim.now_s
    with pytest.raises(kv.errors.ServiceUnavailable):
        form("get", "a", timeout_s=100)
    assert sim.now_s - began_s == pytest.approx(100, abs=0.01)


class TestFutures:
    def test_a_wait_for_a_result_has_a_virtual_timeout(self, sim: Simulation[kv.Client]) -> None:
        future, began_s = sim.connect().submit_put("a", 1), sim.now_s
        with pytest.raises(TimeoutError):
            future.result(0.0001)
        assert sim.now_s - began_s == pytest.approx(0.0001)
        assert future.exception() is None

    def test_the_waits_of_the_standard_library_work(self, sim: Simulation[kv.Client]) -> None:
        store = sim.connect()
        futures = [store.submit_put("a", number) for number in range(3)]
        assert not concurrent.futures.wait(futures, timeout=0.0001).done
        assert not concurrent.futures.wait(futures).not_done
        reads = [sim.connect().submit_get("a") for _ in range(3)]
        assert [each.result() for each in concurrent.futures.as_completed(reads)] == [2, 2, 2]

    def test_a_callback_may_call_the_store_outside_the_waiters_transaction(self, sim: Simulation[kv.Client]) -> None:
        store = sim.connect()
        store.submit_put("a", 1).add_done_callback(lambda _: store.put("b", 2))
        with store.transaction():
            sim.sleep(1)
        assert store.get("b") == 2

    def test_a_coroutine_may_await_a_future(self, sim: Simulation[kv.Client]) -> None:
        async def read() -> Any:
            return await asyncio.wrap_future(sim.connect().submit_get("a", 7))

        assert sim.gather(read()) == [7]


class TestRecipes:
    def test_a_key_expires(self, sim: Simulation[kv.Client], form: Form) -> None:
        form("put", "a", 1, ttl_s=10)
        sim.sleep(9)
        assert form("contains", "a")
        sim.sleep(3)
        assert not form("contains", "a")

    def test_transactions_retry_their_conflicts(self, sim: Simulation[kv.Client]) -> None:
        store, attempts = sim.connect(), list[None]()

        async def add(transaction: kv.types.AsyncTransaction) -> None:
            attempts.append(None)
            transaction.put("n", await transaction.get("n", 0) + 1)

        tasks = [sim.spawn(each.aio.transact(add)) for each in (sim.connect(), sim.connect(), store, store)]
        store.transact(lambda transaction: transaction.put("n", transaction.get("n", 0) + 1))
        sim.gather(*tasks)
        assert store.get("n") == 5
        assert len(attempts) > 4

    def test_a_transaction_times_out(self, sim: Simulation[kv.Client]) -> None:
        with pytest.raises(kv.Timeout), sim.connect().transaction(timeout_s=1) as transaction:  # noqa: PT012
            transaction.put("a", 1)
            sim.sleep(2)

    def test_a_lease_is_renewed_until_it_ends(self, sim: Simulation[kv.Client], form: Form) -> None:
        lease = form("lease", ttl_s=5)
        form("put", "a", 1, lease=lease)
        sim.sleep(12)
        assert lease.alive
        assert form("contains", "a")
        form.wait(lease.end())
        assert not form("contains", "a")

    def test_a_lock_that_cannot_be_renewed_cancels_its_block(self, sim: Simulation[kv.Client]) -> None:
        async def hold() -> None:
            async with sim.connect().aio.lock("x", ttl_s=5):
                for member in sim._world.members.values():
                    member.pause()
                await asyncio.sleep(60)

        began_s = sim.now_s
        with pytest.raises(kv.errors.LeaseEnded):
            sim.gather(hold())
        assert sim.now_s - began_s == pytest.approx(5 * 5 / 6, abs=0.1)

    @pytest.mark.parametrize("kind", ["lock", "semaphore"])
    def test_a_waiter_gets_a_released_permit(self, sim: Simulation[kv.Client], form: Form, kind: str) -> None:
        [permit] = sim.gather(getattr(sim.connect().aio, kind)("x").acquire())
        began_s, wanted = sim.now_s, form(kind, "x")
        sim.spawn(later(3, permit.release))
        assert form.wait(wanted.try_acquire()) is None
        with pytest.raises(kv.Timeout):
            form.wait(wanted.acquire(timeout_s=1))
        assert form.wait(wanted.acquire()).alive
        assert sim.now_s - began_s == pytest.approx(3, abs=0.1)

    def test_an_election_has_one_leader_after_another(self, sim: Simulation[kv.Client]) -> None:
        async def lead(label: str) -> None:
            await sim.connect(label).aio.election("x").run(lambda _: asyncio.sleep(2))

        observed = sim.connect().election("x").observe()
        assert next(observed) is None
        sim.spawn(lead("first"))
        sim.spawn(later(1, lead, "second"))
        leaders = [next(observed), next(observed)]
        assert [leader and leader.holder.label for leader in leaders] == ["first", "second"]
        began_s = sim.now_s
        assert sim.connect().election("x").run(lambda _: sim.now_s) - began_s == pytest.approx(2, abs=0.1)

    def test_a_barrier_opens_for_the_last_party(self, sim: Simulation[kv.Client], form: Form) -> None:
        began_s = sim.now_s
        sim.spawn(later(3, sim.connect().aio.barrier("x", parties=2).wait))
        assert form.wait(form("barrier", "x", parties=2).wait()) == 0
        assert sim.now_s - began_s == pytest.approx(3, abs=0.1)

    def test_a_queue_waits_for_items_retries_and_capacity(self, sim: Simulation[kv.Client], form: Form) -> None:
        jobs, other, began_s = form("queue", "jobs", 1), sim.connect().aio.queue("jobs"), sim.now_s
        sim.spawn(later(2, other.put, "first"))
        form.wait(form.wait(jobs.claim()).release(delay_s=3))
        claim = form.wait(jobs.claim())
        assert claim.value == "first"
        assert sim.now_s - began_s == pytest.approx(5, abs=0.5)
        form.wait(claim.ack())
        form.wait(jobs.put("second"))
        sim.spawn(later(2, other.get))
        form.wait(jobs.put("third"))
        assert sim.now_s - began_s == pytest.approx(7, abs=0.5)
        assert form.wait(jobs.get()) == "third"
        form.wait(jobs.join())
        with pytest.raises(kv.errors.Empty):
            form.wait(jobs.get(timeout=1))

    def test_a_rate_limiter_paces_its_callers(self, sim: Simulation[kv.Client], form: Form) -> None:
        limiter, counter, began_s = form("rate_limiter", "x", per_s=1, burst=1), form("counter", "n"), sim.now_s
        for _ in range(4):
            form.wait(limiter.take())
            form.wait(counter.add(1))
        assert form.wait(counter.get()) == 4
        assert sim.now_s - began_s == pytest.approx(3, abs=0.5)

    @pytest.mark.long
    @pytest.mark.parametrize(("burst", "rate"), [(1, 67), (2, 100)])
    def test_the_rates_that_the_guide_gives_for_a_burst(
        self, sim: Simulation[kv.Client], burst: int, rate: int
    ) -> None:
        limiter = sim.connect().rate_limiter("api", per_s=100, burst=burst)
        for _ in range(20):  # the first calls wait for an election, and use up the burst
            limiter.take()
        began_s = sim.now_s
        for _ in range(100):
            limiter.take()
        assert 100 / (sim.now_s - began_s) == pytest.approx(rate, rel=0.05)

    @pytest.mark.long
    def test_idle_watchers_leave_an_isolated_leader_and_miss_no_change(self, sim: Simulation[kv.Client]) -> None:
        async def first_change(delay_s: float) -> object:
            await asyncio.sleep(delay_s)
            async with stores.pop().aio.watch(silence_s=6) as changes:
                return (await anext(changes)).value

        writer, *stores = (sim.connect() for _ in range(13))
        watching = [sim.spawn(first_change(number / 6)) for number in range(12)]
        sim.sleep(5)
        sim.faults.isolate("leader")
        began_s = sim.now_s
        writer.put("a", 1, timeout_s=10)
        assert sim.gather(*watching) == [1] * 12
        assert sim.now_s - began_s < 6

    @pytest.mark.slow
    def test_a_shared_confirmation_does_not_postpone_the_error_of_an_outage(self, sim: Simulation[kv.Client]) -> None:
        """The outage begins just after a confirmation, so the servers answer idle watchers for almost a second more."""

        async def time_of_error(store: kv.Client, delay_s: float) -> float:
            await asyncio.sleep(delay_s)
            async with store.aio.watch("a", silence_s=6) as changes:
                with pytest.raises(kv.NoQuorum):
                    await anext(changes)
            return sim.now_s

        sim.connect().put("b", 1)
        watching = [sim.spawn(time_of_error(sim.connect(), number / 12)) for number in range(24)]
        sim.sleep(5.4)
        sim.faults.partition([0], [1], [2])
        began_s = sim.now_s
        assert max(sim.gather(*watching)) - began_s <= 6 + POLL_S

    def test_watches_see_a_change(self, sim: Simulation[kv.Client]) -> None:
        async def first_change() -> Any:
            async with sim.connect().aio.watch() as changes:
                return await anext(changes)

        watching, began_s = sim.spawn(first_change()), sim.now_s
        sim.spawn(later(10, sim.connect().aio.put, "a", 1))
        with sim.connect().watch() as changes:
            assert next(changes).value == sim.gather(watching)[0].value == 1
        assert sim.now_s - began_s == pytest.approx(10, abs=0.1)

    @pytest.mark.parametrize("timeout_s", [2, 60, None])
    def test_a_watch_gives_up_if_only_its_scan_gets_no_answer(
        self, sim: Simulation[kv.Client], form: Form, timeout_s: float | None
    ) -> None:
        store = sim.connect(timeout_s=timeout_s)
        watch = (store.aio if isinstance(form.store, kv.AsyncClient) else store).watch
        store.put("a", 1)
        sim.faults.drop(reply=1, method="query")

        async def heal() -> None:
            sim.faults.heal()

        sim.spawn(later(12, heal))
        began_s = sim.now_s
        with pytest.raises(kv.NoQuorum, match="has not answered this watch's read of its keys for 7 s"):
            form.wait(watch(silence_s=7))
        assert sim.now_s - began_s == pytest.approx(7, abs=0.1)
        form.wait(watch(silence_s=20)).close()  # this one outlasts the drops

    def test_wait_for(self, sim: Simulation[kv.Client], form: Form) -> None:
        sim.spawn(later(3, sim.connect().aio.put, "a", 1))
        with pytest.raises(kv.Timeout):
            form("wait_for", "a", timeout_s=2)
        assert form("wait_for", "a") == 1


class Tally:
    total = 0

    def apply(self, index: int, command: bytes) -> bytes:
        self.total += int(command)
        return self.query(b"")

    def query(self, request: bytes) -> bytes:
        return b"%d" % self.total

    def snapshot(self) -> Iterator[bytes]:
        return iter([self.query(b"")])

    def restore(self, chunks: Any) -> None:
        self.total = int(b"".join(map(bytes, chunks)))


def test_a_users_state_machine_survives_its_first_leader() -> None:
    with raft_actors.simulate(state_machine=Tally) as sim:
        group = sim.connect()
        assert group.submit(b"5") == b"5"
        sim._world.members[0].kill()
        assert sim.gather(group.aio.submit(b"2")) == [b"7"]
        assert [group.query(b"")] == sim.gather(group.aio.query(b"")) == [b"7"]
        for call in ("flush", "status", "shutdown", "__reduce__", "peers", "servers"):
            with pytest.raises(raft_actors.UnsupportedEnvironment, match="on Ray"):
                getattr(group, call)()
        with pytest.raises(raft_actors.UnsupportedEnvironment, match="on Ray"):
            sim.gather(group.aio.flush())
