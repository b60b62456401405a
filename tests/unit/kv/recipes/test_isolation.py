"""Transactions: snapshot reads, progress under contention, counters, and the ban on other writes inside one.

All reads of a transaction see the state at one *read point*. `outside(...)` plays a concurrent writer. `store` is a
real client of in-memory servers (tests/unit/kv/conftest.py). Tests with the `api` fixture run twice: with blocking
calls, and with `store.aio`. `await done(x)` awaits `x` only with `store.aio`.
"""

from __future__ import annotations

import asyncio
import itertools
import pickle
import random
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raft_actors import kv
from raft_actors.client.sender import GroupClient
from raft_actors.kv.protocol.commands import encode_skip
from raft_actors.kv.recipes import transact
from raft_actors.kv.server import past
from tests.support import error_cases
from tests.support.kv.apis import Api, done, outside
from tests.support.kv.waiters import LONG_S, until
from tests.support.kv.watched import WatchedServers

pytestmark = pytest.mark.timeout(120)


@pytest.fixture(params=["transact", "block"])
def run(request: pytest.FixtureRequest, api: Api) -> Any:
    """Runs a function as a transaction: once through `transact`, and once in a `with` block."""
    return getattr(api, request.param)


def lose_points(servers: WatchedServers) -> None:
    """Makes the servers forget their read points, as after a change of leader."""
    for machine in servers.group.machines:
        machine._keys._past = None  # type: ignore[attr-defined]


class TestReads:
    def test_all_reads_see_one_state(self, store: kv.Client, run: Any) -> None:
        store.put_many({"a": 100, "b": 0})
        sums = []

        async def audit(t: Any) -> None:
            a = await done(t.get("a"))
            outside(store.put_many, {"a": 0, "b": 100})
            sums.append(a + await done(t.get("b")))

        run(audit)
        assert sums == [100]

    def test_reads_beside_a_busy_writer_need_no_retry(
        self, store: kv.Client, servers: WatchedServers, run: Any
    ) -> None:
        """The writer replaces the whole list after each read, so each run would find other keys."""
        rounds = itertools.count()

        def relink() -> None:
            names = ["head", *(f"{next(rounds)}" for _ in range(4))]
            then = dict.fromkeys(store.scan(), kv.MISSING) | dict(zip(names, [*names[1:], None], strict=True))
            store.commit(then=then)

        async def follow(t: Any) -> list[str]:
            keys = ["head"]
            while (key := await done(t.get(keys[-1], "missing"))) is not None:
                keys.append(key)
                outside(relink)
            assert sorted(await done(t.scan())) == sorted(keys)
            return keys

        relink()
        assert run(follow, timeout_s=5) == ["head", "0", "1", "2", "3"]

    def test_an_exception_is_not_retried(self, store: kv.Client, api: Api) -> None:
        runs = []

        async def reject(t: Any) -> None:
            runs.append(await done(t.get("a")))
            outside(store.put, "a", 1)
            await done(t.get("b"))
            raise LookupError

        with pytest.raises(LookupError):
            api.transact(reject)
        assert runs == [None]

    @pytest.mark.slow(except_cases=4)
    @pytest.mark.long
    @pytest.mark.parametrize(
        "call", [lambda t: t.get("a"), lambda t: t.get_many(["a"]), lambda t: t.put("a", 1), lambda t: t.delete("a")]
    )
    def test_a_loop_over_cached_reads_ends_at_the_deadline(
        self, store: kv.Client, run: Any, call: Callable[[Any], Any]
    ) -> None:
        async def loop(t: Any) -> None:
            until_s = time.monotonic() + 5
            while time.monotonic() < until_s:
                await done(call(t))
            pytest.fail("the loop has outlived its deadline")

        store.put("b", 1)  # finds the leader, or a deadline during the loop's first read would raise `NoQuorum`
        with pytest.raises(kv.Timeout) as caught:
            run(loop, timeout_s=0.1)
        assert caught.value.outcome == "not_done"

    def test_a_lost_point_is_no_conflict_if_the_reads_hold(
        self, store: kv.Client, servers: WatchedServers, api: Api
    ) -> None:
        async def read(t: Any) -> list[Any]:
            found = [await done(t.get("a")), await done(t.scan("c/"))]
            outside(store.put, "b", 1)
            lose_points(servers)
            found.append(await done(t.get("b")))
            outside(store.put, "d", 1)
            return [*found, await done(t.get("d"))]

        assert api.block(read) == [None, {}, 1, None]

    def test_reads_continue_if_the_server_can_keep_nothing(
        self, store: kv.Client, api: Api, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(past, "BYTES_MAX", 0)

        async def read(t: Any) -> None:
            for key in "abc":
                await done(t.get(key))
                outside(store.put, "other", 1)

        api.block(read)

    @pytest.mark.parametrize("first", [lambda t: t.get("a"), lambda t: t.scan("a")], ids=["get", "scan"])
    @pytest.mark.parametrize("reaction", ["raises", "ignores", "replaces"])
    def test_a_lost_point_with_changed_reads_is_a_conflict_even_if_caught(
        self, store: kv.Client, servers: WatchedServers, api: Api, first: Callable[[Any], Any], reaction: str
    ) -> None:
        store.put_many({"a": 100, "b": 0})
        runs = itertools.count(1)

        async def read(t: Any) -> Any:
            await done(first(t))
            if (number := next(runs)) == 1:
                outside(store.put_many, {"a": 0, "b": 100})
                lose_points(servers)
            try:
                return number, await done(t.get("b"))
            except kv.Conflict:
                if reaction == "replaces":
                    raise LookupError from None
                if reaction == "raises":
                    raise
                return None

        assert api.transact(read) == (2, 100)

    def test_a_point_of_another_generation_is_lost(self, store: kv.Client, servers: WatchedServers, api: Api) -> None:
        store.put_many({"a": 100, "b": 0})
        backup = [b"".join(machine.snapshot()) for machine in servers.group.machines]
        store.put_many({"a": 0, "b": 100})

        async def read(t: Any) -> None:
            await done(t.get("a"))
            for machine, state in zip(servers.group.machines, backup, strict=True):
                machine.restore(iter([memoryview(state)]))
                machine._keys.pin()  # type: ignore[attr-defined]  # another transaction reads before the skip
                machine.apply(1, encode_skip(10**15, from_a_state=True))
            await done(t.get("b"))

        with pytest.raises(kv.Conflict):
            api.block(read)

    def test_concurrent_first_reads_see_one_state(self, store: kv.Client, monkeypatch: pytest.MonkeyPatch) -> None:
        """Both are sent without a point, and a transfer comes between their answers."""
        store.put_many({"a": 100, "b": 0})
        call, sent = store.aio._waiter.call, itertools.count()

        async def main() -> list[int]:
            has_moved = asyncio.Event()

            async def call_in_turn(*arguments: Any) -> Any:
                if next(sent):
                    await has_moved.wait()
                    return await call(*arguments)
                answer = await call(*arguments)
                outside(store.put_many, {"a": 0, "b": 100})
                has_moved.set()
                return answer

            monkeypatch.setattr(store.aio._waiter, "call", call_in_turn)
            async with store.aio.transaction() as t:
                return list(await asyncio.gather(t.get("a"), t.get("b")))

        assert asyncio.run(main()) == [100, 0]

    @pytest.mark.long
    @pytest.mark.parametrize("bytes_max", [past.BYTES_MAX, 8_000])
    def test_any_point_reads_as_the_store_was(
        self, store: kv.Client, monkeypatch: pytest.MonkeyPatch, bytes_max: int
    ) -> None:
        monkeypatch.setattr(past, "BYTES_MAX", bytes_max)
        rng, keys = random.Random(1), ["a", "b", "b/1", "b/2", "c"]
        requests, states, gone_count = store._requests, dict[int, Any](), 0

        def read(point: int | None, request: Any) -> Any:
            return store._calls.wait(requests.read_at(point, request, []))

        for step in range(200):
            key = rng.choice(keys)
            rng.choice([store.put, store.append, lambda key, _: store.delete(key)])(key, str(step))
            now = read(None, requests.page("", None, 10))
            states[now.point] = now.found.items
            point, after = rng.choice(list(states)[-30:]), rng.choice([None, *keys])
            try:
                page = read(point, requests.page("b", after, 2)).found
            except kv.HistoryGone:
                gone_count += 1
                continue
            expected = [each for each in states[point].items() if each[0][0] == "b" and each[0] > (after or "")]
            assert (list(page.items.items()), page.more) == (expected[:2], len(expected) > 2)
            assert read(point, requests.get_encoded(keys)).found == dict.fromkeys(keys) | states[point]
        assert (0 < gone_count < 150) == (bytes_max == 8_000)

    def test_a_server_stops_keeping_values_that_no_reader_can_ask_for(
        self, store: kv.Client, servers: WatchedServers, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(past, "BYTES_MAX", 4_000)
        store.transact(lambda t: t.get("a"))
        store.put_many({f"{number}": number for number in range(20)})
        assert not any(machine._keys._past for machine in servers.group.machines)  # type: ignore[attr-defined]


class TestContention:
    async def add_together(self, store: kv.Client, count: int) -> int:
        """Returns the number of runs."""
        runs = itertools.count()

        async def add(t: kv.AsyncTransaction) -> None:
            next(runs)
            t.put("sum", await t.get("sum", 0) + 1)

        await asyncio.gather(*(store.aio.transact(add, timeout_s=60) for _ in range(count)))
        return next(runs)

    @pytest.mark.long
    def test_500_coroutines_succeed_in_three_runs_each(self, store: kv.Client) -> None:
        assert asyncio.run(self.add_together(store, 500)) <= 3 * 500
        assert store.get("sum") == 500
        assert not transact._wait_queues._queues

    @pytest.mark.long
    def test_50_threads_succeed_in_three_runs_each(self, store: kv.Client) -> None:
        runs, have_read = itertools.count(), threading.Barrier(50)

        def add(t: kv.Transaction) -> None:
            total = t.get("sum", 0)
            if next(runs) < 50:
                have_read.wait(LONG_S)
            t.put("sum", total + 1)

        with ThreadPoolExecutor(50) as threads:
            list(threads.map(lambda _: store.transact(add, timeout_s=60), range(50)))
        assert (store.get("sum"), next(runs)) == (50, 99)

    @pytest.mark.slow
    def test_8_independent_clients_all_succeed(self, store: kv.Client, servers: WatchedServers) -> None:
        """A client of another name stands for another process."""

        def work(name: str) -> None:
            with kv.Client(name, make_client=lambda: GroupClient(name, servers)) as own:
                asyncio.run(self.add_together(own, 60))

        with ThreadPoolExecutor(8) as threads:
            list(threads.map(work, "abcdefgh"))
        assert store.get("sum") == 480

    def test_a_caller_in_a_loop_does_not_starve_a_slow_one(self, store: kv.Client) -> None:
        async def main() -> int:
            runs = itertools.count()

            async def add(t: kv.AsyncTransaction) -> None:
                t.put("sum", await t.get("sum", 0) + 1)

            async def add_slowly(t: kv.AsyncTransaction) -> None:
                next(runs)
                await add(t)
                await asyncio.sleep(0.05)

            slow = asyncio.ensure_future(store.aio.transact(add_slowly, timeout_s=5))
            while not slow.done():
                await store.aio.transact(add)
            await slow
            return next(runs)

        assert asyncio.run(main()) <= 3

    @pytest.mark.long
    def test_a_hanging_retry_blocks_no_other_key_and_no_caller_for_ever(self, store: kv.Client) -> None:
        runs, may_end = itertools.count(1), threading.Event()

        def hang_in_turn(t: kv.Transaction) -> None:
            t.put("a", t.get("a"))
            if next(runs) == 1:
                outside(store.put, "a", 0)
            else:
                may_end.wait(LONG_S)

        with ThreadPoolExecutor(1) as thread:
            hanging = thread.submit(store.transact, hang_in_turn, timeout_s=60)
            until(lambda: bool(transact._wait_queues._queues))
            store.transact(lambda t: t.put("b", t.get("b")), timeout_s=60)
            store.transact(lambda t: t.put("c", t.get("a")), timeout_s=3)
            may_end.set()
            hanging.result(LONG_S)

    def test_cancelled_callers_do_not_block_the_waiting_ones(self, store: kv.Client) -> None:
        async def main() -> None:
            async def add(t: kv.AsyncTransaction) -> None:
                t.put("sum", await t.get("sum", 0) + 1)
                await asyncio.sleep(0.002)

            tasks = [asyncio.ensure_future(store.aio.transact(add, timeout_s=60)) for _ in range(20)]
            while not transact._wait_queues._queues:
                await asyncio.sleep(0)
            for task in tasks[:15]:
                task.cancel()
            await asyncio.wait_for(asyncio.gather(*tasks[15:]), LONG_S)

        asyncio.run(main())
        assert not transact._wait_queues._queues


class TestAdd:
    def test_add_is_part_of_the_commit_and_causes_no_conflict(self, store: kv.Client, api: Api, run: Any) -> None:
        pages = api.store.counter("pages")

        async def count(t: Any) -> Any:
            t.put("a", await done(t.get("b")))
            t.add(pages, 2)
            t.add(pages)
            outside(store.counter("pages").add, 10)
            return t

        versions = run(count).versions
        found = store.get_versioned("pages")
        assert found == kv.types.Versioned(13, versions["a"] + 1)
        assert versions["pages"] == found.version

    def test_add_is_discarded_after_an_abort_or_a_conflict(self, store: kv.Client, api: Api) -> None:
        async def count(t: Any) -> None:
            t.add(store.counter("pages"))
            if await done(t.get("a")):
                raise LookupError
            outside(store.put, "a", 1)

        for error in (kv.Conflict, LookupError):
            with error_cases.raises(error):
                api.block(count)
        assert store.scan() == {"a": 1}

    def test_add_is_ordered_with_the_transactions_own_reads_and_writes(self, store: kv.Client) -> None:
        store.put_many({"read": 1, "put": 1, "deleted": 1, "replaced": 1})
        expected = {"deleted": 5, "new": 5, "put": 15, "read": 6, "replaced": "text"}
        with store.transaction() as t:
            t.put("put", 10)
            t.delete("deleted")
            for key in expected:
                t.add(store.counter(key), 5)
            t.put("replaced", "text")
            assert t.get("read") == 6
            assert t.scan() == expected
        assert store.scan() == expected

    @pytest.mark.parametrize(
        ("stored", "error"), [("text", error_cases.NOT_A_NUMBER), (2**63 - 1, error_cases.COUNTER_OVERFLOW)]
    )
    def test_a_rejected_add_rejects_the_whole_commit(self, store: kv.Client, run: Any, stored: Any, error: Any) -> None:
        store.put("bad", stored)

        async def count(t: Any) -> None:
            t.put("a", 1)
            t.add(store.counter("good"))
            t.add(store.counter("bad"))

        with error_cases.raises(error):
            run(count)
        assert store.scan() == {"bad": stored}

    def test_add_rejects_invalid_arguments_at_once(self, store: kv.Client) -> None:
        counter: Any = store.counter("n")
        with store.transaction() as t:
            for arguments in (("n", 1), (kv.Client("other").counter("n"), 1), (counter, 1.5), (counter, 2**63)):
                with pytest.raises(kv.InvalidArgument):
                    t.add(*arguments)  # type: ignore[arg-type]
        assert store.scan() == {}


WRITES: dict[str, Callable[[Any], Any]] = {
    "put": lambda store: store.put("a", 1),
    "append": lambda store: store.append("a", "x"),
    "delete": lambda store: store.delete("kept"),
    "delete_prefix": lambda store: store.delete_prefix("k"),
    "put_many": lambda store: store.put_many({"a": 1}),
    "commit": lambda store: store.commit(then={"a": 1}),
    "add": lambda store: store.counter("a").add(),
    "queue.put": lambda store: store.queue("jobs").put(2),
    "queue.get": lambda store: store.queue("jobs").get(),
    "queue.claim": lambda store: store.queue("jobs").claim(),
    "transaction": lambda store: store.transaction(),
}


class TestOtherWrites:
    def test_a_direct_write_inside_a_transaction_is_rejected(
        self, store: kv.Client, servers: WatchedServers, api: Api, run: Any
    ) -> None:
        """Also through another client of the store, such as the one that came with a queue in a task's arguments."""
        store.put("kept", 1)
        store.queue("jobs").put(1)

        async def write(t: Any) -> None:
            for client in (api.store, other if api.store is store else other.aio):
                for call in WRITES.values():
                    with error_cases.WRITE_IN_TRANSACTION.raises() as caught:
                        await done(call(client))
                    assert pickle.loads(pickle.dumps(caught.value)).outcome == "not_done"
            with error_cases.WRITE_IN_TRANSACTION.raises():
                store.submit_put("a", 1)

        with kv.Client("test", make_client=lambda: GroupClient("test", servers)) as other:
            run(write)
        assert (store.scan(), store.queue("jobs").get_nowait()) == ({"kept": 1}, 1)

    def test_direct_reads_and_locks_are_allowed(self, store: kv.Client, api: Api, run: Any) -> None:
        async def use(t: Any) -> None:
            assert await done(api.store.get("a")) is None
            permit = await done(api.store.lock("x").acquire())
            await done(permit.release())

        run(use)
        assert store.contenders() == []

    def test_a_token_may_be_taken_and_an_abort_does_not_return_it(self, store: kv.Client, api: Api, run: Any) -> None:
        async def ask(t: Any) -> None:
            assert await done(t.get("answer")) is None
            await done(api.store.rate_limiter("vendor", per_s=0.001, burst=2).take(timeout_s=0))
            t.put("answer", 1)

        async def abort(t: Any) -> None:
            await ask(t)
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            run(abort)
        run(ask)
        assert store.get("answer") == 1
        with pytest.raises(kv.errors.RateExceeded):
            store.rate_limiter("vendor").take(timeout_s=0)

    def test_another_task_may_write(self, store: kv.Client) -> None:
        async def main() -> None:
            writing = asyncio.ensure_future(store.aio.put("a", 1))
            async with store.aio.transaction():
                await writing

        asyncio.run(main())
        assert store.get("a") == 1
