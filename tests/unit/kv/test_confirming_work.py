"""What confirms work first waits for that work's submitted writes: a matrix of ways to confirm and of who submits.

A write fails by appending a list to the int at "number". test_submitted_writes.py has the details of a close.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from functools import partial
from typing import Any

import pytest
import ray
from hypothesis import given
from hypothesis import strategies as st

import raft_actors
from raft_actors import kv
from raft_actors.client import submitted
from raft_actors.client.sender import GroupClient
from raft_actors.client.shared_client import end_clients
from raft_actors.client.unfinished import Link, UnfinishedWrites, next_number
from raft_actors.kv import stand_ins, testing
from raft_actors.kv.errors import TypeMismatch
from raft_actors.kv.recipes.holder_writes import HolderWrites
from tests.support.kv.waiters import LONG_S, meanwhile, until
from tests.support.kv.watched import WatchedServers

type Body = Callable[[], Awaitable[object]]


@pytest.fixture
def sim() -> Iterator[Any]:
    with raft_actors.simulate(members=1, seed=1) as simulation:
        yield simulation


def with_jobs(store: kv.Client, count: int = 1) -> kv.Client:
    store.put("number", 1)
    store.queue("jobs").put_nowait_batch(list(range(count)))
    return store


def fail(store: kv.Client, **options: Any) -> Future[int]:
    return store.submit_append("number", [1], **options)


def answers_held_back() -> Any:
    """Returns a context manager during which the store in memory answers no submitted call."""
    backend: Any = stand_ins.scope_of("default")
    return backend.stand_in.lock


def returned_jobs(store: kv.Client) -> int:
    state = store.queue("jobs").state()
    assert not state.claimed
    return state.waiting + state.delayed


# -- ways to confirm --------------------------------------------------------------------------------------------------


async def claim(store: kv.Client) -> Any:
    return await store.aio.queue("jobs").claim()


async def claim_block(store: kv.Client, body: Body) -> None:
    async with await claim(store):
        await body()


async def batch_block(store: kv.Client, body: Body) -> None:
    async with await store.aio.queue("jobs").claim_many(2):
        await body()


async def shielded_ack_in_block(store: kv.Client, body: Body) -> None:
    async with await claim(store) as job:
        await body()
        await asyncio.shield(job.ack())


async def ack(store: kv.Client, body: Body) -> None:
    job = await claim(store)
    await body()
    await job.ack()


async def shielded_ack(store: kv.Client, body: Body) -> None:
    job = await claim(store)
    await body()
    await asyncio.shield(job.ack())


async def transaction(store: kv.Client, body: Body) -> None:
    job = await claim(store)
    await body()
    async with store.aio.transaction() as t:
        t.ack(job)


async def next_claim(store: kv.Client, body: Body) -> None:
    job = await claim(store)
    await body()
    await store.aio.queue("jobs").claim(ack=job, timeout_s=0)


async def lock_block(store: kv.Client, body: Body) -> None:
    async with store.aio.lock("x"):
        await body()


async def release(store: kv.Client, body: Body) -> None:
    held = await store.aio.semaphore("x", permits=2).acquire()
    await body()
    await held.release()


BLOCKS = claim_block, batch_block, shielded_ack_in_block
ACKS = *BLOCKS, ack, shielded_ack, transaction, next_claim
SUBMITTERS = "holder", "finished child", "running child", "stranger", "earlier", "reader", "callback"


@pytest.mark.parametrize("who", SUBMITTERS)
@pytest.mark.parametrize("confirm", [*ACKS, lock_block, release])
def test_only_its_own_unread_failure_is_raised(sim: Any, confirm: Any, who: str) -> None:
    store, futures, heard = with_jobs(sim.connect()), list[Future[int]](), list[object]()
    is_refused = who == "holder" or (who == "finished child" and confirm in (*BLOCKS, lock_block))

    async def submit(after: asyncio.Event | None = None, then_s: float = 0) -> None:
        if after is not None:
            await after.wait()
        futures.append(fail(store))
        if then_s:
            await asyncio.sleep(then_s)

    async def main() -> None:
        asked = asyncio.Event()
        others = [asyncio.create_task(submit(asked))]

        async def body() -> None:
            if who == "stranger":
                asked.set()
                await others[0]
            elif who.endswith("child"):
                others.append(asyncio.create_task(submit(then_s=60 * (who == "running child"))))
                await asyncio.sleep(0)
            elif who != "earlier":
                await submit()
            if who == "reader":
                await asyncio.gather(asyncio.wrap_future(futures[0]), return_exceptions=True)
            elif who == "callback":
                futures[0].add_done_callback(heard.append)

        if who == "earlier":
            await submit()
        words = "nothing was acknowledged" if confirm in ACKS else "nobody has read"
        with pytest.raises(TypeMismatch, match=words) if is_refused else contextlib.nullcontext():
            await confirm(store, body)
        assert futures[0].done()
        assert heard or who != "callback" or confirm not in ACKS
        for task in others:
            task.cancel()

    sim.gather(main())
    assert returned_jobs(store) == (is_refused or confirm not in ACKS)
    assert not store.contenders()
    is_known = is_refused or who in ("reader", "callback")
    with contextlib.nullcontext() if is_known else pytest.raises(kv.OperationError, match="nobody has read"):
        store.close()


class TestAnAck:
    def test_in_a_full_store_the_job_returns_without_using_up_a_try(self, sim: Any) -> None:
        store = with_jobs(sim.connect())
        store.set_quota(store.quota().state_bytes + 10_000)
        with pytest.raises(kv.errors.StoreFull), store.queue("jobs").claim():
            store.submit_put("result", bytes(100_000))
        assert store.queue("jobs").claim(timeout_s=60).tries == 1

    def test_the_errors_advice_lets_it_pass(self, sim: Any) -> None:
        store = with_jobs(sim.connect())
        with store.queue("jobs").claim(), contextlib.suppress(TypeMismatch):
            fail(store).result()
        assert returned_jobs(store) == 0

    def test_a_refused_transaction_writes_nothing(self, sim: Any) -> None:
        store = with_jobs(sim.connect())
        job = store.queue("jobs").claim()
        fail(store)
        with pytest.raises(TypeMismatch):
            store.transact(lambda t: (t.put("done", True), t.ack(job)))
        assert "done" not in store
        with pytest.raises(kv.errors.ClaimLost):
            job.ack()

    @pytest.mark.parametrize("way", ["other client", "to_thread", "fence", "ack in a thread"])
    def test_it_follows_the_work_to_other_clients_and_threads(self, way: str) -> None:
        with testing.memory_store() as store, ThreadPoolExecutor(1) as pool:
            job = with_jobs(store).queue("jobs").claim()
            work = {
                "other client": lambda: fail(kv.connect()),
                "to_thread": lambda: asyncio.run(asyncio.to_thread(fail, store)),
                "fence": lambda: pool.submit(fail, store, fence=job).result(),
                "ack in a thread": lambda: (fail(store), pool.submit(job.ack).result()),
            }[way]
            with pytest.raises(TypeMismatch), job:
                work()
            assert returned_jobs(store) == 1

    def test_a_block_is_not_refused_for_an_earlier_block_of_its_thread(self, sim: Any) -> None:
        store = with_jobs(sim.connect(), 2)
        first, second = (store.queue("jobs").claim() for _ in range(2))
        with pytest.raises(TypeMismatch), first:
            fail(store)
        with second:
            pass
        assert returned_jobs(store) == 1

    def test_a_block_that_has_caught_an_inner_claims_failure_passes(self, sim: Any) -> None:
        store = with_jobs(sim.connect(), 2)
        with store.queue("jobs").claim(), pytest.raises(TypeMismatch), store.queue("jobs").claim():
            fail(store)
        assert returned_jobs(store) == 1

    def test_a_failure_that_was_only_logged_refuses_it(self, caplog: pytest.LogCaptureFixture) -> None:
        def handle() -> None:
            with contextlib.suppress(LookupError), kv.connect() as other:
                fail(other)
                raise LookupError

        with testing.memory_store() as store:
            with pytest.raises(TypeMismatch), with_jobs(store).queue("jobs").claim():
                handle()
            assert ("nobody has read" in caplog.text, returned_jobs(store)) == (True, 1)

    def test_a_block_that_has_caught_the_error_of_a_close_passes(self) -> None:
        with testing.memory_store() as store:
            with with_jobs(store).queue("jobs").claim(), pytest.raises(kv.OperationError), kv.connect() as other:
                fail(other)
            assert returned_jobs(store) == 0

    @pytest.mark.parametrize(("has_ended", "kept_max"), [(False, 1024), (True, 1024), (False, 0)])
    def test_one_in_a_callback_answers_for_its_own_write(
        self, has_ended: bool, kept_max: int, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """A `kept_max` of 0 stands for a thread whose earlier failures have filled its record."""
        monkeypatch.setattr(submitted, "FAILED_MAX", kept_max)
        acked, attached = dict[int, bool](), threading.Event()

        def finish(job: Any, _: object) -> None:
            assert has_ended or attached.wait(LONG_S)
            with contextlib.suppress(TypeMismatch):
                job.ack()
                acked[job.value] = True

        with testing.memory_store() as first, kv.connect() as store:
            with_jobs(store, 2)
            jobs = [first.queue("jobs").claim() for _ in range(2)]
            with contextlib.nullcontext() if has_ended else answers_held_back():
                for job in jobs:
                    future = fail(store) if job.value else store.submit_put("result", 1)
                    if has_ended:
                        until(future.done)
                    future.add_done_callback(partial(finish, job))
            attached.set()
            until(lambda: not first.queue("jobs").state().claimed)
        assert acked == {0: True}

    def test_one_failure_refuses_every_claim_that_may_own_it(self, sim: Any) -> None:
        store = with_jobs(sim.connect(), 2)
        jobs = [store.queue("jobs").claim() for _ in range(2)]
        fail(store)
        for job in jobs:
            with pytest.raises(TypeMismatch):
                job.ack()
        assert returned_jobs(store) == 2

    def test_each_handler_answers_for_itself_however_many_fail(self, sim: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(submitted, "FAILED_MAX", 4)
        store = with_jobs(sim.connect(), 20)

        async def handle(job: Any) -> None:
            store.submit_append("number" if job.value % 2 else "list", [1])
            await asyncio.sleep(20 - job.value)
            await job.ack()

        async def dispatch() -> list[Any]:
            return await asyncio.gather(*[handle(await claim(store)) for _ in range(20)], return_exceptions=True)

        assert [each is None for each in sim.gather(dispatch())[0]] == [True, False] * 10

    def test_failures_with_callbacks_hide_no_other(self, sim: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(submitted, "FAILED_MAX", 4)
        store = with_jobs(sim.connect())
        job = store.queue("jobs").claim()
        fail(store)
        for _ in range(10):
            fail(store).add_done_callback(id)
        with pytest.raises(TypeMismatch):
            job.ack()

    def test_a_write_that_an_outage_has_cost_refuses_it(self, sim: Any) -> None:
        store = with_jobs(sim.connect("worker"))
        job = store.queue("jobs").claim()
        sim.faults.isolate("worker")
        store.submit_put("result", 1, timeout_s=1)
        sim.sleep(2)
        sim.faults.heal()
        with pytest.raises(kv.errors.ServiceUnavailable):
            job.ack()
        assert returned_jobs(store) == 1

    def test_a_cancellation_during_the_wait_returns_the_job_after_the_write(self, sim: Any) -> None:
        store = with_jobs(sim.connect("worker"))
        sim.faults.delay((50, 50), src="worker")

        async def work() -> None:
            async with asyncio.timeout(None) as limit, await claim(store):
                store.submit_put("result", 1)
                limit.reschedule(asyncio.get_running_loop().time() + 0.01)

        with pytest.raises(TimeoutError):
            sim.gather(work())
        sim.sleep(1)
        assert (returned_jobs(store), store.get("result")) == (1, 1)

    def test_a_cancellation_ends_its_wait_in_an_outage(self, sim: Any) -> None:
        store = with_jobs(sim.connect("worker"))

        async def work() -> None:
            async with asyncio.timeout(1), await claim(store):
                sim.faults.isolate("worker")
                store.submit_put("result", 1)

        began_s = sim.now_s
        with pytest.raises(TimeoutError):
            sim.gather(work())
        assert sim.now_s - began_s < 2
        sim.faults.heal()
        sim.sleep(5)
        assert (returned_jobs(store), store.get("result")) == (1, 1)

    def test_ctrl_c_ends_its_wait(self, sim: Any, monkeypatch: pytest.MonkeyPatch) -> None:
        def interrupt(*_: object) -> None:
            monkeypatch.undo()
            raise KeyboardInterrupt

        store = with_jobs(sim.connect("worker"))
        job = store.queue("jobs").claim()
        sim.faults.delay((50, 50), src="worker")
        monkeypatch.setattr(HolderWrites, "wait", interrupt)
        with pytest.raises(KeyboardInterrupt), job:
            future = store.submit_put("result", 1)
        assert not future.done()
        sim.sleep(1)
        assert (returned_jobs(store), store.get("result")) == (1, 1)


@pytest.mark.parametrize("confirm", ["ack", "transaction", "next claim", "close"])
@pytest.mark.parametrize("deleted", ["lock", "queue"])
def test_a_deletion_during_the_wait_is_reported_as_the_write_itself_would(sim: Any, deleted: str, confirm: str) -> None:
    store, other = with_jobs(sim.connect("worker")), sim.connect()
    job, held = store.queue("jobs").claim(), store.lock("x").acquire()
    sim.faults.delay((300, 300), src="worker")
    future = store.submit_put("result", 1, **{"fence": job} if deleted == "queue" else {})
    sim.spawn(other.aio.end_lease(held.id) if deleted == "lock" else other.aio.queue("jobs").delete())
    with pytest.raises(kv.OperationError) as raised:
        {
            "ack": job.ack,
            "transaction": partial(store.transact, lambda t: t.ack(job)),
            "next claim": partial(store.queue("jobs").claim, ack=job),
            "close": store.close,
        }[confirm]()
    failure = raised.value.__cause__ if confirm == "close" else raised.value
    assert type(failure) is type(future.exception()) is (kv.LeaseEnded if deleted == "lock" else kv.NotHeld)
    store.close()
    sim.sleep(2)
    assert ("result" in other, returned_jobs(other), other.contenders()) == (False, deleted == "lock", [])


@pytest.mark.parametrize("confirm", ["ack", "close"])
def test_a_shutdown_ends_the_wait_with_the_writes_error(confirm: str) -> None:
    servers = WatchedServers()
    with kv.Client("test", timeout_s=LONG_S, make_client=lambda: GroupClient("test", servers)) as store:
        job, _ = with_jobs(store).queue("jobs").claim(), store.lock("x").acquire()
        servers.holding = True
        store.submit_put("result", 1, timeout_s=None)
        servers.wait_for_held()
        servers.holding = False
        with meanwhile(0.02, partial(end_clients, "test")), pytest.raises(kv.OperationError) as raised:
            job.ack() if confirm == "ack" else store.close()
        assert isinstance(raised.value.__cause__ if confirm == "close" else raised.value, kv.errors.ClientClosed)
        assert raised.value.outcome == "unknown"


def test_a_cancelled_ray_task_does_not_wait() -> None:
    with testing.memory_store(), kv.connect() as store, answers_held_back():
        future = store.submit_put("result", 1, timeout_s=LONG_S)
        submitted.finish_task(False, KeyboardInterrupt())
        assert not future.done()


def test_a_release_does_not_wait_for_writes_from_before_the_grant(sim: Any) -> None:
    store = sim.connect("writer", timeout_s=60)
    store.put("first", 1)
    sim.faults.delay((20, 20), src="writer")
    backlog = [store.submit_put("checkpoint", bytes(600_000)) for _ in range(20)]
    with store.lock("x"):
        own = store.submit_put("own", 1)
    assert (own.done(), backlog[-1].done()) == (True, False)


class TestCallbacksAtAClose:
    @staticmethod
    def chain(store: kv.Client, numbers: Iterator[int]) -> None:
        if (number := next(numbers, None)) is not None:
            store.submit_put(f"n/{number}", 1).add_done_callback(lambda _: TestCallbacksAtAClose.chain(store, numbers))

    def test_it_waits_for_the_writes_that_they_submit(self, sim: Any) -> None:
        with sim.connect() as store:
            self.chain(store, iter(range(5)))
            store.submit_get("a").add_done_callback(lambda _: store.submit_put("n/read", 1))
        assert sim.connect().count("n/") == 6

    def test_it_reports_a_callbacks_failed_write(self, sim: Any) -> None:
        store = with_jobs(sim.connect())
        store.submit_put("a", 1).add_done_callback(lambda _: fail(store))
        with pytest.raises(kv.OperationError, match="TypeMismatch"):
            store.close()

    def test_one_that_always_submits_again_gets_30_s(self, sim: Any) -> None:
        store, began_s = sim.connect("writer"), sim.now_s
        sim.faults.delay((200, 200), src="writer")
        self.chain(store, itertools.count())
        with pytest.raises(kv.OperationError, match="did not finish within 30 s") as raised:
            store.close()
        assert (raised.value.outcome, 30 < sim.now_s - began_s < 32) == ("unknown", True)

    def test_a_slow_one_is_waited_for(self) -> None:
        heard: list[object] = []
        with testing.memory_store(), kv.connect() as store:
            with_jobs(store)
            store.submit_put("a", 1).add_done_callback(lambda _: time.sleep(0.05))
            fail(store).add_done_callback(lambda future: heard.append((future.exception(), store.get("a"))))
        assert len(heard) == 1

    def test_a_failure_whose_callback_has_not_run_is_unread(self, monkeypatch: pytest.MonkeyPatch) -> None:
        stuck = threading.Event()
        monkeypatch.setattr(submitted, "LEAVING_S", 0.01)
        with testing.memory_store() as first:
            with_jobs(first)
            store = kv.connect()
            ended: Any = store.submit_put("a", 1)
            ended._has_callbacks = True  # so the next callbacks are queued, even if their futures have ended
            ended.add_done_callback(lambda _: stuck.wait())
            failed: Any = fail(store)
            failed._has_callbacks = True
            failed.add_done_callback(id)
            try:
                with pytest.raises(kv.OperationError, match=r"callbacks .* Also, 1 of .* TypeMismatch"):
                    store.close()
            finally:
                stuck.set()

    def test_a_close_in_a_callback_waits_for_no_callback(self, sim: Any) -> None:
        store, closed_s = sim.connect(), list[float]()
        store.submit_put("a", 1).add_done_callback(lambda _: (store.close(), closed_s.append(sim.now_s)))
        store.submit_put("b", 1).add_done_callback(id)
        began_s = sim.now_s
        sim.sleep(40)
        assert closed_s[0] - began_s < 5


def test_a_simulated_ray_task_returns_after_its_writes(sim: Any) -> None:
    @ray.remote
    def write() -> None:
        store = kv.connect()
        for _ in range(5):
            store.submit_append("parts", bytes(150_000))
        store.submit_put_many({"parts": b"", "done": True})

    def job() -> object:
        store = kv.connect()
        store.put("done", False)
        ray.get(write.remote())
        return store.get("done")

    assert sim.gather(sim.task(job)) == [True]


@pytest.mark.parametrize("handler", [signal.SIG_DFL, signal.SIG_IGN, print])
def test_the_users_alarm_is_left_alone(sim: Any, handler: Any) -> None:
    alarms: list[float] = []
    with pytest.MonkeyPatch.context() as patch:
        before = signal.signal(signal.SIGALRM, handler)
        patch.setattr(signal, "getitimer", lambda _: (2.9, 0))
        patch.setattr(signal, "setitimer", lambda _, seconds: alarms.append(seconds))
        try:
            with sim.connect() as store:
                with store.lock("x"):
                    store.submit_put("a", 1)
                store.submit_put("b", 1)
        finally:
            signal.signal(signal.SIGALRM, before)
    assert not alarms


# -- the tracker ------------------------------------------------------------------------------------------------------


@given(st.lists(st.tuples(st.sampled_from(["add", "finish", "wait"]), st.integers(0, 20)), max_size=60))
def test_a_waiter_is_called_exactly_when_the_writes_in_its_range_have_ended(steps: list[tuple[str, int]]) -> None:
    writes, unfinished, marks = UnfinishedWrites(), list[int](), [0]
    awaited: list[set[int]] = []
    called: list[int] = []
    links: dict[int, Link] = {}
    for step, choice in steps:
        if step == "add":
            marks.append(next_number())
            unfinished.append(marks[-1])
            links.setdefault(marks[-1], Link(writes)).join()
        elif step == "finish" and unfinished:
            links[unfinished.pop(choice % len(unfinished))].finish()
        elif step == "wait":
            since = marks[choice % len(marks)]
            awaited.append({write for write in unfinished if write >= since})
            writes.then(partial(called.append, len(awaited) - 1), since)
        assert sorted(called) == [index for index, each in enumerate(awaited) if each.isdisjoint(unfinished)]


@pytest.mark.parametrize("confirm", ["lock", "claim"])
def test_five_times_the_holders_cost_five_times_the_calls(confirm: str) -> None:
    def calls_of(count: int) -> int:
        calls, everyone = itertools.count(), asyncio.Barrier(count)

        async def work(number: int) -> None:
            async with store.aio.lock(f"x{number}") if confirm == "lock" else await claim(store):
                await everyone.wait()
                sys.setprofile(lambda _, event, __: event == "call" and next(calls))
                store.submit_put(f"n/{number}", 1)

        with raft_actors.simulate(members=1, seed=1) as simulation:
            store = with_jobs(simulation.connect(), count)
            try:
                simulation.gather(*map(work, range(count)))
            finally:
                sys.setprofile(None)
            assert store.count("n/") == count
        return next(calls)

    assert calls_of(200) < 6 * calls_of(40)
